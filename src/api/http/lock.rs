//! Locks: `/v1/locks`. Elections share the handlers that acquire, renew and release, and other writes share the fence.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::response::Response;
use bytes::Bytes;
use http::StatusCode;
use serde::de::IgnoredAny;
use tokio::time::Instant;

use super::call::{HttpCall, Reply};
use super::error::{ApiError, Problem};
use super::json::{self, invalid};
use super::page::PageToken;
use super::params::Params;
use super::respond;
use crate::api::{Acquired, Claim, Context, Dialect, EntryId, Fence, KeySpan, KeyValue, Lock, MAX_KEY_BYTES, MAX_TTL, Queue, Tenure};
use crate::v1::seconds;

/// Upper limit of `?wait=`.
const MAX_WAIT: Duration = Duration::from_secs(24 * 3600);
/// TTL of a lock without `?ttl=` and `?lease=`.
const DEFAULT_TTL: Duration = Duration::from_secs(60);
/// The key of an entry has the name, a slash and up to 16 digits.
const MAX_NAME_BYTES: usize = MAX_KEY_BYTES - 17;
/// Number of entries of a queue in a response: the holder and 100 waiters.
const SHOWN_ENTRIES: usize = 101;
/// Default and maximum number of locks per page.
const DEFAULT_LIMIT: u64 = 100;
const MAX_LIMIT: u64 = 1000;
/// Other APIs have these in the path or in the body.
const VERBS: &str = "acquire lock campaign keepalive renew refresh proclaim release unlock resign observe";
const OPTIONS: [&str; 4] = ["ttl", "wait", "lease", "fencing_token"];

/// `POST /v1/locks/{name}` and `POST /v1/elections/{name}`
pub(super) async fn acquire(call: &mut HttpCall<'_>) -> Reply {
    let context = call.context()?;
    let wait = call.params.duration("wait", true, MAX_WAIT)?;
    let ttl = call.params.duration("ttl", false, MAX_TTL)?;
    let lease = lease(&mut call.params)?;
    let raw = call.params.flag("raw")?;
    let has_options = wait.is_some() || ttl.is_some() || lease.is_some();
    call.params.finish()?;
    call.reject_conditions()?;
    let lock = lock(call, &context)?;
    let retry_key = call.idempotency(None, b"")?.map(|idempotency| idempotency.key);
    let tenure = match (lease, ttl) {
        (Some(_), Some(_)) => return Err(invalid("`ttl` and `lease` exclude each other")),
        (Some(id), None) => Tenure::Lease(id),
        (None, ttl) => Tenure::Ttl {
            ttl_ms: (ttl.unwrap_or(DEFAULT_TTL).as_millis() as u64).max(1),
            retry_key,
        },
    };
    let value = read_value(call, &context).await?;
    if !has_options {
        reject_misplaced_request(&call.argument, value.as_deref().unwrap_or_default())?;
    }
    // Excludes the wait from the slow request log.
    call.stages.note(|times| times.waited = wait.is_some());
    let until = Some(Instant::now() + wait.unwrap_or_default());
    let acquired = lock.acquire(Claim { tenure, value, until }).await?;
    if raw {
        let token = respond::text(format!("{}\n", acquired.entry.create_revision));
        return Ok(respond::at_revision(token, acquired.revision));
    }
    Ok(respond_with_holder(&call.argument, &acquired))
}

/// Rejects a POST without options that has them in its body, or a verb at the end of its name. It would acquire an unintended lock.
fn reject_misplaced_request(name: &[u8], value: &[u8]) -> Result<(), ApiError> {
    let last = name.rsplit(|byte| *byte == b'/').next().filter(|last| last.len() < name.len());
    if let Some(verb) = VERBS.split(' ').find(|verb| last == Some(verb.as_bytes())) {
        return Err(invalid(format!(
            "`/{verb}` would be a part of the name: without it, POST acquires, and PUT and DELETE with `?fencing_token=` renew and release. To \
             acquire the lock with this name, add `?ttl=60s`"
        )));
    }
    let object = serde_json::from_slice::<BTreeMap<String, IgnoredAny>>(value).unwrap_or_default();
    let is_in_form = |option: &str| {
        let mut fields = value.split(|byte| *byte == b'&');
        fields.any(|field| field.strip_prefix(option.as_bytes()).is_some_and(|rest| rest.starts_with(b"=")))
    };
    match OPTIONS
        .into_iter()
        .find(|option| object.contains_key(*option) || is_in_form(option))
    {
        Some(option) => Err(invalid(format!(
            "`{option}` belongs in the URL, as in `?ttl=30s&wait=1m`. The body only describes the holder: to store this one, add `?ttl=60s`"
        ))),
        None => Ok(()),
    }
}

/// `PUT /v1/locks/{name}` and `PUT /v1/elections/{name}`
pub(super) async fn renew(call: &mut HttpCall<'_>) -> Reply {
    let context = call.context()?;
    let token = call.params.revision("fencing_token")?;
    // A request that was meant to acquire gets the more useful error.
    let is_acquisition = token.is_none() && ["ttl", "wait"].into_iter().any(|name| call.params.has(name));
    if !is_acquisition {
        call.params.finish()?;
    }
    call.reject_conditions()?;
    let lock = lock(call, &context)?;
    let token = token.ok_or_else(|| {
        invalid("PUT renews and requires `fencing_token`. To acquire or campaign, use POST. To write a key with this path, put `/v1/kv` before it")
    })?;
    let value = read_value(call, &context).await?;
    Ok(respond_with_holder(&call.argument, &Box::pin(lock.renew(token, value)).await?))
}

/// `DELETE /v1/locks/{name}` and `DELETE /v1/elections/{name}`
pub(super) async fn release(call: &mut HttpCall<'_>) -> Reply {
    let context = call.context()?;
    let (token, lease) = (call.params.revision("fencing_token")?, lease(&mut call.params)?);
    call.params.finish()?;
    call.reject_conditions()?;
    let lock = lock(call, &context)?;
    let id = match (token, lease) {
        (Some(token), None) => EntryId::Token(token),
        (None, Some(lease)) => EntryId::Lease(lease),
        (Some(_), Some(_)) | (None, None) => {
            return Err(invalid(
                "exactly one of `fencing_token` and `lease` is required in the URL, as in `?fencing_token=17`; a GET of this path shows the holder",
            ));
        }
    };
    let released = Box::pin(lock.release(id, call.idempotency(None, b"")?)).await?;
    Ok(respond::applied(&released, respond::empty(StatusCode::NO_CONTENT)))
}

/// `GET /v1/locks/{name}`
pub(super) async fn show(call: &mut HttpCall<'_>) -> Reply {
    let context = call.finish_read_params()?;
    let name = name(call.argument.clone())?;
    let queue = call.app.api.queue(&context, &name, Dialect::Native, SHOWN_ENTRIES).await?;
    let mut body = Vec::with_capacity(256);
    json::write_number(&mut body, "{\"revision\":", queue.revision);
    body.push(b',');
    write_queue(&mut body, &queue);
    body.push(b'}');
    Ok(respond_with_json(body, queue.revision))
}

/// `GET /v1/locks`
pub(super) async fn list(call: &mut HttpCall<'_>) -> Reply {
    let context = call.read_context()?;
    let prefix = Bytes::from(call.params.bytes("prefix").unwrap_or_default());
    let limit = call.params.number("limit")?.unwrap_or(DEFAULT_LIMIT);
    let after = call.params.bytes("after");
    call.params.finish()?;
    if !(1..=MAX_LIMIT).contains(&limit) {
        return Err(invalid(format!("`limit` must be 1 to {MAX_LIMIT}")));
    }
    let span = KeySpan::prefix(&prefix);
    let after = after.map(|after| PageToken::decode(&after, &span, false)).transpose()?;
    let after = Bytes::from(after.map(|token| token.last_key).unwrap_or_default());
    let page = call.app.api.locks(&context, prefix, after, limit as usize, SHOWN_ENTRIES).await?;
    let mut body = Vec::with_capacity(256);
    json::write_number(&mut body, "{\"revision\":", page.revision);
    json::write_list(&mut body, ",\"locks\":", &page.queues, |out, queue| {
        out.push(b'{');
        write_queue(out, queue);
        out.push(b'}');
    });
    match page.queues.last().filter(|_| page.more) {
        Some(last) => {
            let next = PageToken {
                revision: page.revision,
                count: 0,
                last_key: last.name.to_vec(),
            };
            body.extend_from_slice(b",\"more\":true,\"next\":");
            json::write_text(&mut body, &next.encode(&span, false));
        }
        None => body.extend_from_slice(b",\"more\":false,\"next\":null"),
    }
    body.push(b'}');
    Ok(respond_with_json(body, page.revision))
}

/// Reads `?lock=` and `?fencing_token=` of a write.
pub(super) fn fence(params: &mut Params) -> Result<Option<Fence>, ApiError> {
    match (params.bytes("lock"), params.revision("fencing_token")?) {
        (None, None) => Ok(None),
        (Some(lock), Some(token)) => Ok(Some(Fence {
            name: name(lock.into())?,
            token,
        })),
        (Some(_), None) | (None, Some(_)) => Err(invalid("`lock` and `fencing_token` require each other")),
    }
}

/// Validates the name of a lock or election.
pub(super) fn name(name: Bytes) -> Result<Bytes, ApiError> {
    if name.is_empty() || name.ends_with(b"/") {
        let detail = "the name of a lock or election must not be empty or end with `/`; to list them, use `/v1/locks?prefix=`";
        return Err(Problem::InvalidKey(detail.to_owned()).into());
    }
    if name.len() > MAX_NAME_BYTES {
        let detail = format!("the name has {} bytes, at most {MAX_NAME_BYTES} are allowed", name.len());
        return Err(Problem::InvalidKey(detail).into());
    }
    Ok(name)
}

fn lock(call: &HttpCall<'_>, context: &Context<'_>) -> Result<Lock, ApiError> {
    Ok(call.app.api.lock(context, name(call.argument.clone())?, Dialect::Native))
}

fn lease(params: &mut Params) -> Result<Option<u64>, ApiError> {
    match params.number("lease")? {
        Some(0) => Err(invalid("`lease` must be a lease ID")),
        lease => Ok(lease),
    }
}

async fn read_value(call: &mut HttpCall<'_>, context: &Context<'_>) -> Result<Option<Bytes>, ApiError> {
    Ok(Some(call.read_value(context.deadline).await?).filter(|value| !value.is_empty()))
}

fn respond_with_holder(name: &[u8], acquired: &Acquired) -> Response {
    let mut body = vec![b'{'];
    json::write_bytes(&mut body, "name", name);
    body.push(b',');
    write_entry_fields(&mut body, &acquired.entry);
    body.extend_from_slice(format!(",\"ttl\":{}}}", seconds(acquired.ttl_ms)).as_bytes());
    respond_with_json(body, acquired.revision)
}

pub(super) fn respond_with_json(body: Vec<u8>, revision: u64) -> Response {
    respond::at_revision(respond::with_body(StatusCode::OK, respond::JSON, body), revision)
}

/// Appends the fields `name`, `holder`, `waiters` and `waiting`.
fn write_queue(out: &mut Vec<u8>, queue: &Queue) {
    json::write_bytes(out, "name", &queue.name);
    out.extend_from_slice(b",\"holder\":");
    write_entry(out, queue.entries.first());
    let waiters = queue.entries.iter().take(queue.with_values).skip(1);
    json::write_list(out, ",\"waiters\":", waiters, |out, entry| write_entry(out, Some(entry)));
    json::write_number(out, ",\"waiting\":", queue.entries.len().saturating_sub(1) as u64);
}

/// Appends an entry of a queue, or `null`.
pub(super) fn write_entry(out: &mut Vec<u8>, entry: Option<&KeyValue>) {
    let Some(entry) = entry else {
        return out.extend_from_slice(b"null");
    };
    out.push(b'{');
    write_entry_fields(out, entry);
    out.push(b'}');
}

fn write_entry_fields(out: &mut Vec<u8>, entry: &KeyValue) {
    json::write_bytes(out, "key", &entry.key);
    out.push(b',');
    json::write_bytes(out, "value", &entry.value);
    json::write_number(out, ",\"fencing_token\":", entry.create_revision);
    if entry.lease != 0 {
        json::write_number(out, ",\"lease\":\"", entry.lease);
        out.push(b'"');
    }
}

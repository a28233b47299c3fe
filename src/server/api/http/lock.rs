//! Locks: `/v1/locks`. Elections share the handlers that acquire, renew and release, and other writes share the fence.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::Json;
use axum::extract::{FromRequestParts, State};
use axum::response::Response;
use bytes::Bytes;
use http::StatusCode;
use http::request::Parts;
use metcd_client::v1::seconds;
use serde::Serialize;
use serde::de::IgnoredAny;
use tokio::time::Instant;

use super::error::{ApiError, Problem, Reply};
use super::extract::{Description, FromQuery, Idempotency, NoQuery, Query, Reader, Requester, Unconditional};
use super::json::invalid;
use super::objects::{BytesField, LockEntry};
use super::page::PageToken;
use super::params::Params;
use super::respond;
use super::state::HandlerState;
use crate::api::{Acquired, Api, Claim, Dialect, EntryId, Fence, KeySpan, MAX_KEY_BYTES, MAX_TTL, Queue, Tenure};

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

/// The name of a lock or election in the path.
pub(crate) struct LockName(pub(super) Bytes);

impl FromRequestParts<HandlerState> for LockName {
    type Rejection = ApiError;

    async fn from_request_parts(_: &mut Parts, HandlerState(state): &HandlerState) -> Result<Self, ApiError> {
        Ok(LockName(name(state.target.argument.clone())?))
    }
}

pub(crate) struct AcquireOptions {
    wait: Option<Duration>,
    ttl: Option<Duration>,
    lease: Option<u64>,
    raw: bool,
    keep_place: bool,
}

impl FromQuery for AcquireOptions {
    fn from_query(params: &mut Params) -> Result<Self, ApiError> {
        let options = AcquireOptions {
            wait: params.duration("wait", true, MAX_WAIT)?,
            ttl: params.duration("ttl", false, MAX_TTL)?,
            lease: lease(params)?,
            raw: params.flag("raw")?,
            keep_place: params.flag("keep_place")?,
        };
        params.finish()?;
        if options.lease.is_some() && options.ttl.is_some() {
            return Err(invalid("`ttl` and `lease` exclude each other"));
        }
        Ok(options)
    }
}

/// `POST /v1/locks/{name}` and `POST /v1/elections/{name}`
pub(crate) async fn acquire(
    State(api): State<Api>,
    LockName(name): LockName,
    caller: Requester,
    Query(options): Query<AcquireOptions>,
    _: Unconditional,
    idempotency: Idempotency,
    Description(value): Description,
) -> Reply {
    let AcquireOptions { wait, ttl, lease, .. } = options;
    let context = caller.context();
    if wait.is_none() && ttl.is_none() && lease.is_none() {
        reject_misplaced_request(&name, value.as_deref().unwrap_or_default())?;
    }
    let tenure = match lease {
        Some(id) => Tenure::Lease(id),
        None => Tenure::Ttl {
            ttl_ms: (ttl.unwrap_or(DEFAULT_TTL).as_millis() as u64).max(1),
            retry_key: idempotency.key().map(|idempotency| idempotency.key),
        },
    };
    // Excludes the wait from the slow request log.
    context.stages.note(|times| times.waited = wait.is_some());
    let lock = api.lock(&context, name.clone(), Dialect::Native);
    let until = Some(Instant::now() + wait.unwrap_or_default());
    let claim = Claim { tenure, value, until };
    let acquired = if options.keep_place {
        lock.poll(claim).await?
    } else {
        lock.acquire(claim).await?
    };
    if options.raw {
        let token = respond::text(format!("{}\n", acquired.entry.create_revision));
        return Ok(respond::at_revision(token, acquired.revision));
    }
    Ok(respond_with_holder(&name, &acquired))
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

pub(crate) struct RenewOptions {
    fencing_token: u64,
}

impl FromQuery for RenewOptions {
    fn from_query(params: &mut Params) -> Result<Self, ApiError> {
        if let Some(fencing_token) = params.revision("fencing_token")? {
            return Ok(RenewOptions { fencing_token });
        }
        // A request that was meant to acquire gets the more useful error.
        if !params.has("ttl") && !params.has("wait") {
            params.finish()?;
        }
        Err(invalid(
            "PUT renews and requires `fencing_token`. To acquire or campaign, use POST. To write a key with this path, put `/v1/kv` \
             before it",
        ))
    }
}

/// `PUT /v1/locks/{name}` and `PUT /v1/elections/{name}`
pub(crate) async fn renew(
    State(api): State<Api>,
    LockName(name): LockName,
    caller: Requester,
    Query(options): Query<RenewOptions>,
    _: Unconditional,
    Description(value): Description,
) -> Reply {
    let lock = api.lock(&caller.context(), name.clone(), Dialect::Native);
    Ok(respond_with_holder(&name, &lock.renew(options.fencing_token, value).await?))
}

impl FromQuery for EntryId {
    fn from_query(params: &mut Params) -> Result<Self, ApiError> {
        let token = params.revision("fencing_token")?;
        let lease = lease(params)?;
        params.finish()?;
        match (token, lease) {
            (Some(token), None) => Ok(EntryId::Token(token)),
            (None, Some(lease)) => Ok(EntryId::Lease(lease)),
            (Some(_), Some(_)) | (None, None) => Err(invalid(
                "exactly one of `fencing_token` and `lease` is required in the URL, as in `?fencing_token=17`; a GET of this path shows \
                 the holder",
            )),
        }
    }
}

/// `DELETE /v1/locks/{name}` and `DELETE /v1/elections/{name}`
pub(crate) async fn release(
    State(api): State<Api>,
    LockName(name): LockName,
    caller: Requester,
    Query(entry): Query<EntryId>,
    _: Unconditional,
    idempotency: Idempotency,
) -> Reply {
    let lock = api.lock(&caller.context(), name, Dialect::Native);
    let released = lock.release(entry, idempotency.key()).await?;
    Ok(respond::applied(&released, StatusCode::NO_CONTENT))
}

/// `GET /v1/locks/{name}`
pub(crate) async fn show(State(api): State<Api>, LockName(name): LockName, caller: Reader, _: NoQuery) -> Reply {
    let queue = api.queue(&caller.context(), &name, Dialect::Native, SHOWN_ENTRIES).await?;
    let body = LockJson {
        revision: queue.revision,
        queue: describe(&queue),
    };
    Ok(respond::at_revision(Json(body), queue.revision))
}

pub(crate) struct ListOptions {
    prefix: Bytes,
    limit: u64,
    after: Option<Vec<u8>>,
}

impl FromQuery for ListOptions {
    fn from_query(params: &mut Params) -> Result<Self, ApiError> {
        Ok(ListOptions {
            prefix: params.bytes("prefix").unwrap_or_default().into(),
            limit: params.number("limit")?.unwrap_or(DEFAULT_LIMIT),
            after: params.bytes("after"),
        })
    }
}

/// `GET /v1/locks`
pub(crate) async fn list(State(api): State<Api>, caller: Reader, Query(options): Query<ListOptions>) -> Reply {
    let ListOptions { prefix, limit, after } = options;
    if !(1..=MAX_LIMIT).contains(&limit) {
        return Err(invalid(format!("`limit` must be 1 to {MAX_LIMIT}")));
    }
    let span = KeySpan::prefix(&prefix);
    let after = after.map(|after| PageToken::decode(&after, &span, false)).transpose()?;
    let after = Bytes::from(after.map(|token| token.last_key).unwrap_or_default());
    let page = api.locks(&caller.context(), prefix, after, limit as usize, SHOWN_ENTRIES).await?;
    let mut next = None;
    if page.more
        && let Some(last) = page.queues.last()
    {
        let token = PageToken {
            revision: page.revision,
            count: 0,
            last_key: last.name.to_vec(),
        };
        next = Some(token.encode(&span, false));
    }
    let body = PageJson {
        revision: page.revision,
        locks: page.queues.iter().map(describe).collect(),
        more: next.is_some(),
        next,
    };
    Ok(respond::at_revision(Json(body), page.revision))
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
fn name(name: Bytes) -> Result<Bytes, ApiError> {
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

fn lease(params: &mut Params) -> Result<Option<u64>, ApiError> {
    match params.lease()? {
        Some(0) => Err(invalid("`lease` must be a lease ID")),
        lease => Ok(lease),
    }
}

#[derive(Serialize)]
struct HolderJson<'a> {
    #[serde(flatten)]
    name: BytesField<'a>,
    #[serde(flatten)]
    entry: LockEntry<'a>,
    ttl: serde_json::Number,
}

#[derive(Serialize)]
struct QueueJson<'a> {
    #[serde(flatten)]
    name: BytesField<'a>,
    holder: Option<LockEntry<'a>>,
    waiters: Vec<LockEntry<'a>>,
    waiting: usize,
}

#[derive(Serialize)]
struct LockJson<'a> {
    revision: u64,
    #[serde(flatten)]
    queue: QueueJson<'a>,
}

#[derive(Serialize)]
struct PageJson<'a> {
    revision: u64,
    locks: Vec<QueueJson<'a>>,
    more: bool,
    next: Option<String>,
}

fn respond_with_holder(name: &[u8], acquired: &Acquired) -> Response {
    let body = HolderJson {
        name: BytesField("name", name),
        entry: LockEntry::of(&acquired.entry),
        ttl: seconds(acquired.ttl_ms),
    };
    respond::at_revision(Json(body), acquired.revision)
}

fn describe(queue: &Queue) -> QueueJson<'_> {
    QueueJson {
        name: BytesField("name", &queue.name),
        holder: queue.entries.first().map(LockEntry::of),
        waiters: queue.entries.iter().skip(1).map(LockEntry::of).collect(),
        waiting: queue.length.saturating_sub(1),
    }
}

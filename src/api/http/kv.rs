//! Single-key requests: PUT, GET, HEAD, DELETE and long polls.

use std::time::Duration;

use axum::response::Response;
use http::{HeaderValue, StatusCode, header};
use tokio::time::Instant;

use super::accept::{Form, negotiate};
use super::call::{HttpCall, Reply};
use super::conditions::{ConditionHeaders, Tags};
use super::error::ApiError;
use super::json::{self, invalid};
use super::{lock, respond};
use crate::api::{self, CommandError, Delete, GetResult, KeyValue, MAX_TTL, Put, RequestError, WriteResult};

/// Upper limit of `?wait=`.
const MAX_WAIT: Duration = Duration::from_secs(600);

/// `PUT /{key}`
pub(super) async fn put(call: &mut HttpCall<'_>) -> Reply {
    api::check_key(&call.argument)?;
    let context = call.context()?;
    let ttl = call.params.duration("ttl", false, MAX_TTL)?;
    let lease = call.params.number("lease")?;
    let want_prev = call.params.flag("prev")?;
    let fence = lock::fence(&mut call.params)?;
    call.params.finish()?;
    match (lease, ttl) {
        (Some(_), Some(_)) => return Err(invalid("`ttl` and `lease` exclude each other")),
        (Some(0), None) => return Err(invalid("`lease` must be a lease ID; omit it for a key without a lease")),
        _ => {}
    }
    if call.headers().contains_key(header::CONTENT_RANGE) {
        // RFC 9110 §14.5: ignoring the header would replace the value with a fragment.
        return Err(invalid("`Content-Range` is not supported: send the complete value"));
    }
    let given = ConditionHeaders::parse(call.headers())?;
    let conditions = given.to_command();
    // Validate the header before the client uploads the body.
    call.idempotency(conditions.as_ref(), b"")?;
    let value = call.read_value(context.deadline).await?;
    let idempotency = call.idempotency(conditions.as_ref(), &value)?;
    let put = Put {
        key: call.argument.clone(),
        value,
        conditions,
        lease: lease.unwrap_or(0),
        ttl_ms: ttl.map_or(0, |ttl| u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX)),
        want_prev,
        ..Put::default()
    };
    let api = &call.app.api;
    let put = match &fence {
        None => api.put(&context, put, idempotency).await.map_err(ApiError::from),
        Some(fence) => Box::pin(api.fenced_put(&context, fence, put, idempotency))
            .await
            .map_err(ApiError::from),
    };
    let applied = put.map_err(|error| given.explain(error))?;
    let mut response = match (want_prev, applied.result.created) {
        (true, _) => with_prev(&applied, applied.result.prev.as_ref()),
        (false, true) => respond::empty(StatusCode::CREATED),
        (false, false) => respond::empty(StatusCode::NO_CONTENT),
    };
    // The revision of the put is the new mod_revision of the key.
    response.headers_mut().insert(header::ETAG, respond::etag(applied.revision, false));
    Ok(respond::applied(&applied, response))
}

/// `DELETE /{key}`
pub(super) async fn delete(call: &mut HttpCall<'_>) -> Reply {
    api::check_key(&call.argument)?;
    let context = call.context()?;
    let want_prev = call.params.flag("prev")?;
    let fence = lock::fence(&mut call.params)?;
    call.params.finish()?;
    let given = ConditionHeaders::parse(call.headers())?;
    let conditions = given.to_command();
    let idempotency = call.idempotency(conditions.as_ref(), b"")?;
    let delete = Delete {
        key: call.argument.clone(),
        conditions,
        want_prev,
    };
    let api = &call.app.api;
    let deleted = match &fence {
        None => api.delete(&context, delete, idempotency).await.map_err(ApiError::from),
        Some(fence) => Box::pin(api.fenced_delete(&context, fence, delete, idempotency))
            .await
            .map_err(ApiError::from),
    };
    let applied = deleted.map_err(|error| given.explain(error))?;
    let response = if want_prev {
        with_prev(&applied, applied.result.prev.as_ref())
    } else {
        respond::empty(StatusCode::NO_CONTENT)
    };
    Ok(respond::applied(&applied, response))
}

/// `{"revision":…,"prev":<KV object or null>}`
fn with_prev<T>(applied: &WriteResult<T>, prev: Option<&KeyValue>) -> Response {
    let mut body = Vec::with_capacity(256);
    json::write_number(&mut body, "{\"revision\":", applied.revision);
    body.extend_from_slice(b",\"prev\":");
    match prev {
        Some(prev) => json::write_kv(&mut body, prev, true),
        None => body.extend_from_slice(b"null"),
    }
    body.push(b'}');
    respond::with_body(StatusCode::OK, respond::JSON, body)
}

/// `GET /{key}` and `HEAD /{key}`
pub(super) async fn get(call: &mut HttpCall<'_>) -> Reply {
    api::check_key(&call.argument)?;
    let mut context = call.read_context()?;
    let revision = call.params.revision("revision")?;
    let wait = call.params.duration("wait", true, MAX_WAIT)?;
    let after = call.params.number("after")?;
    let raw = call.params.flag("raw")?;
    call.params.finish()?;
    if wait.is_some() && revision.is_some() {
        return Err(invalid("`wait` and `revision` exclude each other"));
    }
    if wait.is_none() && after.is_some() {
        return Err(invalid("`after` requires `wait`"));
    }
    let conditions = ConditionHeaders::parse(call.headers())?;
    let form = if raw {
        Form::Raw
    } else {
        negotiate(call.headers(), Form::Raw, Form::Json)
    };
    context.consistency.follow(after.unwrap_or(0));
    let (api, key) = (&call.app.api, &call.argument);
    let mut seen = api.get(&context, key, revision).await?;
    let Some(wait) = wait else {
        return respond_with_key(seen, &conditions, form);
    };
    let until = Instant::now() + wait;
    if let Some(after) = after {
        let seen = api.change_after(&context, key, after, seen, until).await?;
        return respond_with_key(seen, &conditions, form);
    }
    let known = conditions.if_none_match.as_ref();
    if !conditions.if_match_holds(seen.kv.as_ref()) || known.is_some_and(|tags| !still_names(tags, seen.kv.as_ref())) {
        return respond_with_key(seen, &conditions, form);
    }
    while let Some(changed) = api.next_change(&context, key, seen.revision, until).await? {
        seen = changed;
        // `*` or a list can match the new revision too. Keep waiting instead of returning 304 early.
        if !known.is_some_and(|tags| still_names(tags, seen.kv.as_ref())) {
            return respond_with_key(seen, &conditions, form);
        }
    }
    Ok(not_modified(api.revision().max(seen.revision), seen.kv.as_ref(), form))
}

/// Returns whether the key exists and its revision matches the client's tags.
fn still_names(tags: &Tags, kv: Option<&KeyValue>) -> bool {
    kv.is_some_and(|kv| tags.names(kv.mod_revision))
}

fn respond_with_key(GetResult { revision: at, kv }: GetResult, conditions: &ConditionHeaders, form: Form) -> Reply {
    let Some(kv) = kv else {
        return Err(ApiError::at(RequestError::State(CommandError::NotFound), at));
    };
    if !conditions.if_match_holds(Some(&kv)) {
        let failed = RequestError::State(CommandError::PreconditionFailed {
            current: Some(kv.mod_revision),
        });
        return Err(conditions.explain(ApiError::at(failed, at)));
    }
    if conditions
        .if_none_match
        .as_ref()
        .is_some_and(|tags| tags.matches_form(kv.mod_revision, form == Form::Json))
    {
        return Ok(not_modified(at, Some(&kv), form));
    }
    let response = if form == Form::Json {
        let mut body = Vec::with_capacity(kv.value.len() + kv.key.len() + 128);
        json::write_kv(&mut body, &kv, true);
        respond::with_body(StatusCode::OK, respond::JSON, body)
    } else {
        let mut response = respond::with_body(StatusCode::OK, respond::RAW, kv.value.clone());
        // If a browser renders the value, it must not get this server's origin.
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_SECURITY_POLICY, HeaderValue::from_static("sandbox"));
        response
    };
    Ok(tagged(response, at, Some(&kv), form))
}

fn not_modified(at: u64, kv: Option<&KeyValue>, form: Form) -> Response {
    tagged(respond::empty(StatusCode::NOT_MODIFIED), at, kv, form)
}

fn tagged(response: Response, at: u64, kv: Option<&KeyValue>, form: Form) -> Response {
    let mut response = respond::at_revision(response, at);
    let headers = response.headers_mut();
    if let Some(kv) = kv {
        headers.insert(header::ETAG, respond::etag(kv.mod_revision, form == Form::Json));
        // Caches can store the response but must revalidate it.
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    }
    headers.insert(header::VARY, HeaderValue::from_static("Accept"));
    response
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::http::conditions::Tag;

    fn kv() -> Option<KeyValue> {
        Some(KeyValue {
            key: "k".into(),
            value: "v".into(),
            create_revision: 2,
            mod_revision: 7,
            version: 3,
            lease: 0,
        })
    }

    fn seen(kv: Option<KeyValue>) -> GetResult {
        GetResult { revision: 9, kv }
    }

    fn names(revision: u64) -> Option<Tags> {
        Some(Tags::List(vec![Tag {
            revision,
            json: false,
            weak: false,
        }]))
    }

    #[test]
    fn each_representation_has_a_distinct_tag() {
        let none = ConditionHeaders::default();
        let raw = respond_with_key(seen(kv()), &none, Form::Raw).unwrap();
        assert_eq!(
            (&raw.headers()["etag"], &raw.headers()["content-type"]),
            (&"\"7\"".parse().unwrap(), &respond::RAW)
        );
        assert_eq!(raw.headers()["metcd-revision"], "9");
        assert_eq!(raw.headers()["vary"], "Accept");
        let json = respond_with_key(seen(kv()), &none, Form::Json).unwrap();
        assert_eq!(json.headers()["etag"], "\"7-json\"");
    }

    #[test]
    fn conditions_of_a_get() {
        let same = ConditionHeaders {
            if_match: None,
            if_none_match: names(7),
        };
        let unchanged = respond_with_key(seen(kv()), &same, Form::Raw).unwrap();
        assert_eq!(
            (unchanged.status().as_u16(), unchanged.headers()["etag"].to_str().unwrap()),
            (304, "\"7\"")
        );
        let other = ConditionHeaders {
            if_match: names(8),
            if_none_match: None,
        };
        assert_eq!(
            respond_with_key(seen(kv()), &other, Form::Raw).unwrap_err(),
            ApiError::at(RequestError::State(CommandError::PreconditionFailed { current: Some(7) }), 9)
        );
        assert_eq!(
            respond_with_key(seen(None), &other, Form::Raw).unwrap_err(),
            ApiError::at(RequestError::State(CommandError::NotFound), 9)
        );
    }

    #[test]
    fn a_deleted_key_matches_no_tag() {
        assert!(!still_names(&Tags::Any, None));
        assert!(still_names(&Tags::Any, kv().as_ref()));
        assert!(!still_names(&names(6).unwrap(), kv().as_ref()));
    }
}

//! Single-key requests: PUT, GET, HEAD, DELETE and long polls.

use std::time::Duration;

use axum::Json;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use http::{HeaderValue, StatusCode, header};
use serde::Serialize;
use tokio::time::Instant;

use super::accept::Form;
use super::conditions::{ConditionHeaders, Tags};
use super::error::{ApiError, Reply};
use super::extract::{AcceptedForm, FromQuery, Idempotency, Key, Query, Reader, Requester, Value};
use super::json::{self, invalid};
use super::objects::Kv;
use super::params::Params;
use super::{lock, respond};
use crate::api::{Api, CommandError, Context, Delete, Fence, GetResult, KeyValue, MAX_TTL, Put, PutResult, RequestError, WriteResult};

/// Upper limit of `?wait=`.
const MAX_WAIT: Duration = Duration::from_secs(600);

/// `PUT /{key}`. The operation [`Api::put`] checks the limits and permissions, and the node sends the command into the proposal channel
/// ([`Node::propose_as`](crate::api::node::Node::propose_as)).
pub(crate) async fn put(
    State(api): State<Api>,
    Key(key): Key,
    caller: Requester,
    Query(options): Query<PutOptions>,
    conditions: ConditionHeaders,
    idempotency: Idempotency,
    Value(value): Value,
) -> Reply<Stored> {
    let context = caller.context();
    let put = Put {
        key,
        value,
        conditions: conditions.to_command(),
        lease: options.lease.unwrap_or(0),
        ttl_ms: options.ttl.map_or(0, |ttl| ttl.as_millis() as u64),
        want_prev: options.prev,
        ..Put::default()
    };
    let idempotency = idempotency.key_for(put.conditions.as_ref(), &put.value);
    let written = match &options.fence {
        None => api.put(&context, put, idempotency).await.map_err(ApiError::from),
        Some(fence) => Box::pin(api.fenced_put(&context, fence, put, idempotency))
            .await
            .map_err(ApiError::from),
    };
    Ok(Stored {
        applied: written.map_err(|error| conditions.explain(error))?,
        with_prev: options.prev,
    })
}

pub(crate) struct PutOptions {
    ttl: Option<Duration>,
    lease: Option<u64>,
    prev: bool,
    fence: Option<Fence>,
}

impl FromQuery for PutOptions {
    fn from_query(params: &mut Params) -> Result<Self, ApiError> {
        let options = PutOptions {
            ttl: params.duration("ttl", false, MAX_TTL)?,
            lease: params.lease()?,
            prev: params.flag("prev")?,
            fence: lock::fence(params)?,
        };
        params.finish()?;
        if options.lease.is_some() && options.ttl.is_some() {
            return Err(invalid("`ttl` and `lease` exclude each other"));
        }
        if options.lease == Some(0) {
            return Err(invalid("`lease` must be a lease ID; omit it for a key without a lease"));
        }
        Ok(options)
    }
}

/// The response to a PUT.
pub(crate) struct Stored {
    applied: WriteResult<PutResult>,
    with_prev: bool,
}

impl IntoResponse for Stored {
    fn into_response(self) -> Response {
        let applied = &self.applied;
        let mut response = if self.with_prev {
            with_prev(applied, applied.result.prev.as_ref())
        } else if applied.result.created {
            respond::empty(StatusCode::CREATED)
        } else {
            respond::empty(StatusCode::NO_CONTENT)
        };
        // The revision of the put is the new mod_revision of the key.
        response.headers_mut().insert(header::ETAG, respond::etag(applied.revision, false));
        respond::applied(applied, response)
    }
}

pub(crate) struct DeleteOptions {
    prev: bool,
    fence: Option<Fence>,
}

impl FromQuery for DeleteOptions {
    fn from_query(params: &mut Params) -> Result<Self, ApiError> {
        Ok(DeleteOptions {
            prev: params.flag("prev")?,
            fence: lock::fence(params)?,
        })
    }
}

/// `DELETE /{key}`
pub(crate) async fn delete(
    State(api): State<Api>,
    Key(key): Key,
    caller: Requester,
    Query(options): Query<DeleteOptions>,
    conditions: ConditionHeaders,
    idempotency: Idempotency,
) -> Reply {
    let context = caller.context();
    let delete = Delete {
        key,
        conditions: conditions.to_command(),
        want_prev: options.prev,
    };
    let idempotency = idempotency.key_for(delete.conditions.as_ref(), b"");
    let deleted = match &options.fence {
        None => api.delete(&context, delete, idempotency).await.map_err(ApiError::from),
        Some(fence) => Box::pin(api.fenced_delete(&context, fence, delete, idempotency))
            .await
            .map_err(ApiError::from),
    };
    let applied = deleted.map_err(|error| conditions.explain(error))?;
    let response = if options.prev {
        with_prev(&applied, applied.result.prev.as_ref())
    } else {
        respond::empty(StatusCode::NO_CONTENT)
    };
    Ok(respond::applied(&applied, response))
}

/// The response to a write with `?prev`.
#[derive(Serialize)]
struct Previous<'a> {
    revision: u64,
    prev: Option<Kv<'a>>,
}

fn with_prev<T>(applied: &WriteResult<T>, prev: Option<&KeyValue>) -> Response {
    let previous = Previous {
        revision: applied.revision,
        prev: prev.map(|prev| Kv::of(prev, true)),
    };
    Json(previous).into_response()
}

pub(crate) struct GetOptions {
    revision: Option<u64>,
    wait: Option<Duration>,
    after: Option<u64>,
    raw: bool,
}

impl FromQuery for GetOptions {
    fn from_query(params: &mut Params) -> Result<Self, ApiError> {
        let options = GetOptions {
            revision: params.revision("revision")?,
            wait: params.duration("wait", true, MAX_WAIT)?,
            after: params.number("after")?,
            raw: params.flag("raw")?,
        };
        params.finish()?;
        if options.wait.is_some() && options.revision.is_some() {
            return Err(invalid("`wait` and `revision` exclude each other"));
        }
        if options.wait.is_none() && options.after.is_some() {
            return Err(invalid("`after` requires `wait`"));
        }
        Ok(options)
    }
}

/// `GET /{key}` and `HEAD /{key}`
pub(crate) async fn get(
    State(api): State<Api>,
    Key(key): Key,
    caller: Reader,
    Query(options): Query<GetOptions>,
    conditions: ConditionHeaders,
    AcceptedForm(form): AcceptedForm,
) -> Reply {
    let form = if options.raw { Form::Raw } else { form };
    let mut context = caller.context();
    context.consistency.follow(options.after.unwrap_or(0));
    let Some(wait) = options.wait else {
        let seen = api.get_to_send(&context, &key, options.revision, form != Form::Json).await?;
        return respond_with_key(seen, &conditions, form);
    };
    let seen = api.get(&context, &key, options.revision).await?;
    let until = Instant::now() + wait;
    if let Some(after) = options.after {
        let seen = Box::pin(api.change_after(&context, &key, after, seen, until)).await?;
        return respond_with_key(seen, &conditions, form);
    }
    Box::pin(long_poll(&api, &context, &key, seen, conditions, form, until)).await
}

/// Waits until the key differs from the version that the client has.
async fn long_poll(
    api: &Api,
    context: &Context<'_>,
    key: &Bytes,
    mut seen: GetResult,
    conditions: ConditionHeaders,
    form: Form,
    until: Instant,
) -> Reply {
    let known = conditions.if_none_match.as_ref();
    if !conditions.if_match_holds(seen.kv.as_ref()) || known.is_some_and(|tags| !still_names(tags, seen.kv.as_ref())) {
        return respond_with_key(seen, &conditions, form);
    }
    while let Some(changed) = api.next_change(context, key, seen.revision, until).await? {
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

//! `GET /v1/elections/{name}`: the leader of an election, once or as a stream.

use std::convert::Infallible;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::State;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use http::{HeaderMap, HeaderValue, StatusCode, header};
use serde::Serialize;
use tokio::time::Instant;

use super::accept::{Form, negotiate};
use super::error::{ApiError, Problem, Reply};
use super::extract::{FromQuery, Query, Reader};
use super::json::invalid;
use super::lock::LockName;
use super::objects::{self, BytesField, LockEntry, StreamError};
use super::params::Params;
use super::{respond, watch};
use crate::api::{Api, Dialect, KeyValue, Lock, Queue};

/// Idle time after which an observer confirms the leader with a quorum and sends an empty message.
const CONFIRM_EVERY: Duration = Duration::from_secs(10);

pub(crate) struct LeaderOptions {
    raw: bool,
    observe: bool,
}

impl FromQuery for LeaderOptions {
    fn from_query(params: &mut Params) -> Result<Self, ApiError> {
        Ok(LeaderOptions {
            raw: params.flag("raw")?,
            observe: params.flag("observe")?,
        })
    }
}

/// `GET /v1/elections/{name}`
pub(crate) async fn leader(
    State(api): State<Api>,
    LockName(name): LockName,
    caller: Reader,
    Query(LeaderOptions { raw, observe }): Query<LeaderOptions>,
    headers: HeaderMap,
) -> Reply {
    let context = caller.context();
    if observe && (raw || context.consistency.serializable) {
        return Err(invalid("`observe` excludes `raw` and `consistency=serializable`"));
    }
    let election = api.lock(&context, name.clone(), Dialect::Native);
    let mut queue = api.queue(&context, &name, Dialect::Native, 1).await?;
    let revision = queue.revision;
    if observe {
        let form = negotiate(&headers, Form::EventStream, Form::Ndjson);
        let observer = Observer {
            election,
            form,
            seen: queue,
        };
        let first = stream::iter([observer.message()]);
        let changes = stream::unfold(Some(observer), async |observer| Some(observer?.next().await));
        let body = Body::from_stream(first.chain(changes).map(Ok::<_, Infallible>));
        return Ok(respond::at_revision(watch::respond_with(form, body), revision));
    }
    if !raw {
        return Ok(respond::at_revision(Json(describe(&queue, queue.entries.first())), revision));
    }
    let leader = queue.entries.pop().ok_or(ApiError {
        revision: Some(revision),
        ..Problem::NoElectedLeader.into()
    })?;
    let mut response = respond::with_body(StatusCode::OK, respond::RAW, leader.value);
    // If a browser renders the value, it must not get this server's origin.
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_SECURITY_POLICY, HeaderValue::from_static("sandbox"));
    Ok(respond::at_revision(response, revision))
}

#[derive(Serialize)]
struct ElectionJson<'a> {
    revision: u64,
    #[serde(flatten)]
    name: BytesField<'a>,
    leader: Option<LockEntry<'a>>,
}

fn describe<'a>(queue: &'a Queue, leader: Option<&'a KeyValue>) -> ElectionJson<'a> {
    ElectionJson {
        revision: queue.revision,
        name: BytesField("name", &queue.name),
        leader: leader.map(LockEntry::of),
    }
}

/// The state of a stream.
struct Observer {
    election: Lock,
    form: Form,
    seen: Queue,
}

impl Observer {
    /// Returns the next chunk, and the observer unless the chunk is the last.
    async fn next(mut self) -> (Bytes, Option<Observer>) {
        let until = Instant::now() + CONFIRM_EVERY;
        loop {
            let queue = match self.election.queue_after(&self.seen, until).await {
                Ok(queue) => queue,
                Err(failed) => return (self.error(&Problem::Refused(failed.rejection)), None),
            };
            let has_changed = leader_of(&queue) != leader_of(&self.seen);
            self.seen = queue;
            if has_changed {
                return (self.message(), Some(self));
            }
            if Instant::now() >= until {
                let idle = if self.form == Form::Ndjson {
                    "\n".into()
                } else {
                    watch::comment("no change")
                };
                return (idle, Some(self));
            }
        }
    }

    /// Omits the lease, which changes when a waiter becomes the leader.
    fn message(&self) -> Bytes {
        let leader = self.seen.entries.first().map(|leader| KeyValue {
            lease: 0,
            ..leader.clone()
        });
        let json = objects::encode(&describe(&self.seen, leader.as_ref()));
        if self.form == Form::Ndjson {
            return format!("{json}\n").into();
        }
        format!("event: leader\ndata: {json}\n\n").into()
    }

    fn error(&self, problem: &Problem) -> Bytes {
        let error = StreamError::of(problem);
        if self.form == Form::Ndjson {
            return format!("{}\n", serde_json::json!({"error": error})).into();
        }
        format!("event: error\ndata: {}\n\n", objects::encode(&error)).into()
    }
}

/// Returns the fencing token and the value of the leader.
fn leader_of(queue: &Queue) -> Option<(u64, &Bytes)> {
    queue.entries.first().map(|leader| (leader.create_revision, &leader.value))
}

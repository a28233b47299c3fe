//! `GET /v1/elections/{name}`: the leader of an election, once or as a stream.

use std::convert::Infallible;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use http::{HeaderValue, StatusCode, header};
use tokio::time::Instant;

use super::accept::{Form, negotiate};
use super::call::{HttpCall, Reply};
use super::error::{ApiError, Problem};
use super::json::{self, invalid};
use super::{lock, respond, watch};
use crate::api::{Dialect, KeyValue, Lock, Queue};

/// Idle time after which an observer confirms the leader with a quorum and sends an empty message.
const CONFIRM_EVERY: Duration = Duration::from_secs(10);

/// `GET /v1/elections/{name}`
pub(super) async fn leader(call: &mut HttpCall<'_>) -> Reply {
    let context = call.read_context()?;
    let (raw, observe) = (call.params.flag("raw")?, call.params.flag("observe")?);
    call.params.finish()?;
    if observe && (raw || context.consistency.serializable) {
        return Err(invalid("`observe` excludes `raw` and `consistency=serializable`"));
    }
    let name = lock::name(call.argument.clone())?;
    let election = call.app.api.lock(&context, name.clone(), Dialect::Native);
    let mut queue = call.app.api.queue(&context, &name, Dialect::Native, 1).await?;
    queue.entries.truncate(1);
    let revision = queue.revision;
    if observe {
        let form = negotiate(call.headers(), Form::EventStream, Form::Ndjson);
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
        return Ok(lock::respond_with_json(encode(&queue, queue.entries.first()), revision));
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

fn encode(queue: &Queue, leader: Option<&KeyValue>) -> Vec<u8> {
    let mut out = Vec::with_capacity(256);
    json::write_number(&mut out, "{\"revision\":", queue.revision);
    out.push(b',');
    json::write_bytes(&mut out, "name", &queue.name);
    out.extend_from_slice(b",\"leader\":");
    lock::write_entry(&mut out, leader);
    out.push(b'}');
    out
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
            let mut queue = match self.election.queue_after(&self.seen, until).await {
                Ok(queue) => queue,
                Err(failed) => return (self.error(&Problem::Refused(failed.rejection)), None),
            };
            queue.entries.truncate(1);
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
        let json = encode(&self.seen, leader.as_ref());
        match self.form == Form::Ndjson {
            true => [&json[..], b"\n"].concat().into(),
            false => [b"event: leader\ndata: ", &json[..], b"\n\n"].concat().into(),
        }
    }

    fn error(&self, problem: &Problem) -> Bytes {
        let error = serde_json::json!({"code": problem.code(), "detail": problem.detail()});
        match self.form == Form::Ndjson {
            true => format!("{{\"error\":{error}}}\n").into(),
            false => format!("event: error\ndata: {error}\n\n").into(),
        }
    }
}

/// Returns the fencing token and the value of the leader.
fn leader_of(queue: &Queue) -> Option<(u64, &Bytes)> {
    queue.entries.first().map(|leader| (leader.create_revision, &leader.value))
}

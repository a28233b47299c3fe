//! Call metadata: credentials, deadline and the require-leader flag.

use std::future::Future;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use http::header::AUTHORIZATION;
use http::request::Parts;
use http::{HeaderMap, HeaderName};
use tokio::time::{Instant, sleep_until, timeout_at};

use super::message::{ResponseFrames, Stream};
use super::paths::without_version;
use super::status::Status;
use super::{Handlers, error};
use crate::api::{Api, Caller, ClaimedUser, Consistency, Context, Credentials, Stages};
use crate::listener::Remote;

static GRPC_TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");
static TOKEN: HeaderName = HeaderName::from_static("token");
static HAS_LEADER: HeaderName = HeaderName::from_static("hasleader");

/// Metadata and client address of a call.
#[derive(Clone, Copy)]
pub(super) struct Head<'a> {
    pub(super) headers: &'a HeaderMap,
    pub(super) address: Option<SocketAddr>,
    pub(super) claimed_user: Option<&'a ClaimedUser>,
    /// `false` for the JSON gateway.
    pub(super) is_grpc: bool,
    certificate_user: Option<&'a Arc<Credentials>>,
}

impl<'a> Head<'a> {
    /// `headers` are the request headers or, for JSON, their translation to gRPC metadata.
    pub(super) fn of(parts: &'a Parts, headers: &'a HeaderMap) -> Head<'a> {
        let remote = parts.extensions.get::<Remote>();
        Head {
            headers,
            address: remote.map(|remote| remote.addr),
            claimed_user: parts.extensions.get(),
            is_grpc: without_version(parts.uri.path()).is_none(),
            certificate_user: remote.and_then(|remote| remote.certificate_user.as_ref()),
        }
    }

    /// Returns the unverified caller. A token takes precedence over the client certificate.
    pub(super) fn caller(&self) -> Caller {
        token_caller(self.headers).or_certificate(self.certificate_user)
    }
}

/// Per-call state of a handler.
pub(super) struct RpcCall {
    pub(super) caller: Caller,
    address: Option<SocketAddr>,
    deadline: Instant,
    stages: Stages,
}

/// Returns the unverified caller of a gRPC call.
pub(crate) fn caller_of(parts: &Parts) -> Caller {
    Head::of(parts, &parts.headers).caller()
}

/// A malformed token yields invalid credentials and is never treated as anonymous.
fn token_caller(headers: &HeaderMap) -> Caller {
    let Some(value) = headers.get(&TOKEN).or_else(|| headers.get(AUTHORIZATION)) else {
        return Caller::Anonymous;
    };
    let text = value.to_str().unwrap_or_default().trim();
    let token = match text.split_once(' ') {
        Some((scheme, token)) if scheme.eq_ignore_ascii_case("bearer") => token,
        _ => text,
    };
    Caller::Known(Arc::new(Credentials::new(None, token)))
}

/// Timeout and require-leader flag set by the client.
#[derive(Debug, Clone, Copy)]
pub(super) struct Bounds {
    pub(super) arrived: Instant,
    timeout: Option<Duration>,
    needs_leader: bool,
}

impl Bounds {
    /// Parses the headers. Fails if the call requires a leader and the member has none.
    pub(super) fn of(api: &Api, headers: &HeaderMap) -> Result<Bounds, Status> {
        let timeout = match headers.get(&GRPC_TIMEOUT) {
            Some(text) => Some(parse_timeout(text.as_bytes()).ok_or_else(|| Status::internal("malformed grpc-timeout header"))?),
            None => None,
        };
        let needs_leader = headers.get(&HAS_LEADER).is_some_and(|value| value == "true");
        if needs_leader && api.leader_id().is_none() {
            return Err(error::no_leader());
        }
        Ok(Bounds {
            arrived: Instant::now(),
            timeout,
            needs_leader,
        })
    }

    fn end(&self) -> Option<Instant> {
        self.timeout.and_then(|timeout| self.arrived.checked_add(timeout))
    }

    /// Applies the client's deadline to a unary or streaming response. A stream that requires a leader also ends if the leader is lost.
    pub(super) async fn bound(
        self,
        api: &Api,
        response: impl Future<Output = Result<ResponseFrames, Status>>,
    ) -> Result<ResponseFrames, Status> {
        let response = match self.end() {
            None => response.await?,
            Some(end) => timeout_at(end, response).await.map_err(|_elapsed| error::deadline_exceeded())??,
        };
        let is_bounded = self.timeout.is_some() || self.needs_leader;
        Ok(match response {
            ResponseFrames::Many(frames) if is_bounded => ResponseFrames::Many(until(frames, self.over(api.clone())).boxed()),
            ResponseFrames::Many(_) | ResponseFrames::One(_) | ResponseFrames::Large(_) => response,
        })
    }

    /// Ends the wait for a lock or an election like a stream, if it requires a leader.
    pub(super) async fn while_led<T>(self, api: &Api, wait: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
        tokio::select! {
            biased;
            result = wait => result,
            () = api.leader_lost(), if self.needs_leader => Err(error::no_leader()),
        }
    }

    /// Resolves with the final status when the stream must end.
    async fn over(self, api: Api) -> Status {
        let end = self.end();
        tokio::select! {
            () = sleep_until(end.unwrap_or_else(Instant::now)), if end.is_some() => error::deadline_exceeded(),
            () = api.leader_lost(), if self.needs_leader => error::no_leader(),
        }
    }
}

/// Forwards `items` until `over` resolves, then ends with its status.
fn until<T: Send + 'static>(
    items: Stream<T>,
    over: impl Future<Output = Status> + Send + 'static,
) -> impl futures_util::Stream<Item = Result<T, Status>> + Send {
    stream::unfold(Some((items, Box::pin(over))), |going_on| async {
        let (mut items, mut over) = going_on?;
        tokio::select! {
            biased;
            status = &mut over => Some((Err(status), None)),
            item = items.next() => item.map(|item| (item, Some((items, over)))),
        }
    })
}

/// Parses a `grpc-timeout` value: at most eight digits and a unit.
fn parse_timeout(text: &[u8]) -> Option<Duration> {
    let (unit, digits) = text.split_last()?;
    if digits.is_empty() || digits.len() > 8 || !digits.iter().all(u8::is_ascii_digit) {
        return None;
    }
    let number: u64 = std::str::from_utf8(digits).ok()?.parse().ok()?;
    Some(match unit {
        b'H' => Duration::from_secs(number * 3600),
        b'M' => Duration::from_secs(number * 60),
        b'S' => Duration::from_secs(number),
        b'm' => Duration::from_millis(number),
        b'u' => Duration::from_micros(number),
        b'n' => Duration::from_nanos(number),
        _ => return None,
    })
}

impl Handlers {
    /// Creates a call with the client's deadline.
    pub(super) fn call(&self, bounds: Bounds) -> RpcCall {
        let deadline = self.api.deadline(bounds.arrived, bounds.timeout);
        let stages = Stages::default();
        // A timeout above `limits.max_timeout` is enforced by `Bounds::bound`.
        if bounds.end() == Some(deadline) {
            stages.note(|times| times.has_client_deadline = true);
        }
        RpcCall {
            caller: self.caller.clone(),
            address: self.address,
            deadline,
            stages,
        }
    }

    /// Like [`call`](Self::call), with a default timeout that outlasts an election.
    pub(super) fn forwarded_call(&self, bounds: Bounds) -> RpcCall {
        match bounds.timeout {
            Some(_) => self.call(bounds),
            None => self.call_until(self.forwarding_deadline(bounds.arrived)),
        }
    }

    /// Creates a call with the default timeout, for one step of a stream.
    pub(super) fn call_now(&self) -> RpcCall {
        self.call_until(self.api.deadline(Instant::now(), None))
    }

    pub(super) fn call_until(&self, deadline: Instant) -> RpcCall {
        RpcCall {
            caller: self.caller.clone(),
            address: self.address,
            deadline,
            stages: Stages::default(),
        }
    }
}

impl RpcCall {
    /// Returns the context for a write or a linearizable read.
    pub(super) fn context(&self) -> Context<'_> {
        self.read(false)
    }

    /// Returns the context for a read with the given consistency.
    pub(super) fn read(&self, serializable: bool) -> Context<'_> {
        Context {
            caller: self.caller.clone(),
            address: self.address.map(|address| address.ip()),
            deadline: self.deadline,
            consistency: Consistency {
                serializable,
                min_revision: 0,
            },
            stages: &self.stages,
        }
    }
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    #[test]
    fn token_is_accepted_in_both_headers_with_optional_scheme() {
        let caller = |name: &'static str, value| {
            token_caller(&HeaderMap::from_iter([(
                HeaderName::from_static(name),
                HeaderValue::from_static(value),
            )]))
        };
        let known = Caller::Known(Arc::new(Credentials::new(None, "mct_7_aa")));
        for (name, value) in [
            ("token", "mct_7_aa"),
            ("authorization", "mct_7_aa"),
            ("authorization", "Bearer mct_7_aa"),
        ] {
            assert_eq!(caller(name, value), known, "{name}: {value}");
        }
        assert_eq!(caller("token", "nonsense"), Caller::Known(Arc::new(Credentials::unreadable())));
        assert_eq!(caller("x", "mct_7_aa"), Caller::Anonymous);
    }

    #[test]
    fn parses_grpc_timeouts() {
        assert_eq!(parse_timeout(b"500m"), Some(Duration::from_millis(500)));
        assert_eq!(parse_timeout(b"99999999H"), Some(Duration::from_secs(99_999_999 * 3600)));
        for wrong in ["", "5", "m", "123456789S", "-1S", "1.5S", "5x"] {
            assert_eq!(parse_timeout(wrong.as_bytes()), None, "{wrong}");
        }
    }
}

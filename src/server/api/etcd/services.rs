//! Dispatches calls to their handlers.

use std::future::Future;
use std::pin::pin;

use bytes::Bytes;
use futures_util::StreamExt as _;
use prost::Message;

use super::call::{Bounds, Head};
use super::call_metrics::Call;
use super::lease::forwarded::is_forwarded;
use super::message::{ResponseFrames, Stream, decode, decode_all, encode_all, frame};
use super::status::{Code, Status};
use super::temporary::Method;
use super::{Etcd, Handlers, error, health, lists, maintenance};
use crate::api::Caller;
use crate::telemetry::AUDIT_TARGET;
use crate::telemetry::admit_rejection;

impl Etcd {
    /// Serves a method such as `etcdserverpb.KV/Range` within the client's deadline.
    pub(super) async fn answer(&self, name: &str, head: Head<'_>, messages: Stream<Bytes>) -> Result<ResponseFrames, Status> {
        let handlers = Handlers {
            caller: head.caller(),
            address: head.address,
            claimed_user: head.claimed_user.cloned(),
            ..self.handlers.clone()
        };
        let counted = self.calls.start(name);
        let answer = match Bounds::of(&handlers.api, head.headers) {
            Ok(bounds) => {
                // The future is large. Pinning avoids copies in `bound`.
                let served = pin!(async {
                    if !name.starts_with("grpc.health.") {
                        handlers.api.settle().await;
                    }
                    let served = pin!(handlers.serve(name, bounds, messages, counted.as_ref()));
                    // The authentication of the caller can wait for a leader too.
                    if is_forwarded(name) {
                        return handlers.unless_leaderless(bounds.arrived, served).await?;
                    }
                    served.await
                });
                bounds.bound(&handlers.api, served).await
            }
            Err(status) => Err(status),
        };
        let answer = Method::of(name, head.is_grpc).report_in(answer);
        let answer = answer.map(|answer| handlers.keep_token_alive(answer));
        let answer = answer.inspect_err(|status| handlers.note_failure(name, status));
        match counted {
            Some(counted) => counted.finish(answer),
            None => answer,
        }
    }
}

/// Methods that start without authentication. `Watch` reports authentication errors in a response message.
const OPEN: [&str; 5] = [
    "etcdserverpb.Auth/AuthStatus",
    "etcdserverpb.Auth/Authenticate",
    "etcdserverpb.Watch/Watch",
    "grpc.health.v1.Health/Check",
    "grpc.health.v1.Health/Watch",
];

/// Maximum request size of the [`OPEN`] methods. It fits a name and a password, or two keys.
pub(super) const MAX_OPEN_BYTES: usize = 64 << 10;

/// Messages may exceed `etcd.max_request_bytes` by this margin, so that a write just above the limit gets etcd's error message.
const MESSAGE_MARGIN_BYTES: usize = 576 << 10;
/// Lowest message limit. It covers the default send limit of etcd's clients, 2 MiB.
const MIN_MESSAGE_LIMIT: usize = (2 << 20) + (64 << 10);

/// Returns whether a method takes a stream of requests.
pub(super) fn has_request_stream(name: &str) -> bool {
    matches!(name, "etcdserverpb.Watch/Watch" | "etcdserverpb.Lease/LeaseKeepAlive")
}

/// Category of a method, for authentication and the audit log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Needs no credentials.
    Open,
    /// Needs no token and logs a user in.
    SignIn,
    /// Reads or writes data.
    Ordinary,
    /// Changes the cluster.
    Administration,
}

impl Kind {
    /// Returns the category of a gRPC or JSON path.
    pub(crate) fn of(path: &str) -> Kind {
        let name = super::paths::named(path).or_else(|| path.strip_prefix('/')?.split_once('/'));
        match name {
            Some(("etcdserverpb.Auth", "Authenticate")) => Kind::SignIn,
            Some(("etcdserverpb.Auth", "AuthStatus") | ("grpc.health.v1.Health", _)) => Kind::Open,
            Some(("etcdserverpb.Cluster", "MemberList")) => Kind::Ordinary,
            Some(
                ("etcdserverpb.Cluster" | "etcdserverpb.Auth", _)
                | ("etcdserverpb.KV", "Compact")
                | ("etcdserverpb.Maintenance", "MoveLeader"),
            ) => Kind::Administration,
            Some(_) | None => Kind::Ordinary,
        }
    }

    /// Returns whether anonymous callers are served.
    pub(crate) fn is_open(self) -> bool {
        matches!(self, Kind::Open | Kind::SignIn)
    }

    /// Returns whether successful calls are also written to the audit log.
    pub(crate) fn is_remembered(self) -> bool {
        matches!(self, Kind::SignIn | Kind::Administration)
    }
}

impl Handlers {
    /// Returns the maximum request size of a method.
    pub(super) fn max_message_bytes(&self, name: &str) -> usize {
        if OPEN.contains(&name) {
            return MAX_OPEN_BYTES;
        }
        MIN_MESSAGE_LIMIT.max(self.config.etcd.max_request_bytes as usize + MESSAGE_MARGIN_BYTES)
    }

    /// Returns whether the local state authenticates the caller, or authentication is disabled.
    pub(super) fn accepts(&self, caller: &Caller) -> bool {
        !self.api.is_auth_enabled() || self.api.knows(caller)
    }

    /// Renews the caller's token while a stream is open, because streams outlive the token's idle timeout.
    fn keep_token_alive(&self, answer: ResponseFrames) -> ResponseFrames {
        let ResponseFrames::Many(frames) = answer else { return answer };
        let Some(stays) = self.api.keep_token_alive(&self.caller) else {
            return ResponseFrames::Many(frames);
        };
        let frames = frames.map(move |frame| {
            let _until_it_ends = &stays;
            frame
        });
        ResponseFrames::Many(frames.boxed())
    }

    /// Audits permission errors of locks and elections. The HTTP layer cannot recognize them by their code.
    pub(super) fn note_failure(&self, name: &str, status: &Status) {
        if matches!(status.code, Code::Unknown | Code::Unavailable) && error::is_permission_error(status) {
            self.audit_rejection(name);
        }
    }

    /// Audits a rejection that is not visible in the response status.
    pub(super) fn audit_rejection(&self, name: &str) {
        let Handlers { api, caller, address, .. } = self;
        let client = address.map(tracing::field::display);
        let (user, token) = (api.name_of(caller), caller.token());
        if !admit_rejection(address.map(|address| address.ip()), user.as_deref()) {
            return;
        }
        tracing::info!(target: AUDIT_TARGET, client, user, token, route = format!("/{name}"), refused = true);
    }

    async fn serve(&self, name: &str, bounds: Bounds, messages: Stream<Bytes>, counted: Option<&Call>) -> Result<ResponseFrames, Status> {
        let call = &if is_forwarded(name) {
            self.forwarded_call(bounds)
        } else {
            self.call(bounds)
        };
        if !self.api.is_auth_state_current() && !name.starts_with("grpc.health.") {
            let context = call.read(name == "etcdserverpb.Maintenance/Status");
            Box::pin(self.api.wait_for_auth_state(&context)).await.map_err(error::refused)?;
        }
        if self.api.is_auth_enabled() && !OPEN.contains(&name) {
            // The credentials are a token or a certificate, so authentication returns the same caller.
            self.api.authenticate_caller(&call.context()).await.map_err(error::refused)?;
        }
        let messages = Requests {
            handlers: self,
            name,
            stream: messages,
            counted,
        };
        match name {
            "etcdserverpb.KV/Range" => self.range(call, first(messages).await?).await,
            "etcdserverpb.KV/RangeStream" => Ok(encode_all(self.range_stream(call, first(messages).await?).await?)),
            "etcdserverpb.KV/Put" => one(messages, |request| self.put(call, request)).await,
            "etcdserverpb.KV/DeleteRange" => one(messages, |request| self.delete_range(call, request)).await,
            "etcdserverpb.KV/Txn" => self.txn(call, first_encoded(messages).await?).await,
            "etcdserverpb.KV/Compact" => one(messages, |request| self.compact(call, request)).await,
            "etcdserverpb.Watch/Watch" => Ok(ResponseFrames::Many(self.watch(decode_all(messages.into_stream())))),
            "etcdserverpb.Lease/LeaseGrant" => one(messages, |request| self.lease_grant(call, request)).await,
            "etcdserverpb.Lease/LeaseRevoke" => one(messages, |request| self.lease_revoke(call, request)).await,
            "etcdserverpb.Lease/LeaseKeepAlive" => Ok(encode_all(self.renew_leases(decode_all(messages.into_stream())))),
            "etcdserverpb.Lease/LeaseTimeToLive" => one(messages, |request| self.lease_time_to_live(call, request)).await,
            "etcdserverpb.Lease/LeaseLeases" => one(messages, |request| self.lease_leases(call, request)).await,
            "etcdserverpb.Cluster/MemberAdd" => one(messages, |request| self.member_add(call, request)).await,
            "etcdserverpb.Cluster/MemberRemove" => one(messages, |request| self.member_remove(call, request)).await,
            "etcdserverpb.Cluster/MemberUpdate" => one(messages, |request| self.member_update(call, request)).await,
            "etcdserverpb.Cluster/MemberList" => one(messages, |request| self.member_list(call, request)).await,
            "etcdserverpb.Cluster/MemberPromote" => one(messages, |request| self.member_promote(call, request)).await,
            "etcdserverpb.Maintenance/Alarm" => one(messages, |request| self.alarm(call, request)).await,
            "etcdserverpb.Maintenance/Status" => one(messages, |request| self.status(call, request)).await,
            "etcdserverpb.Maintenance/Defragment" => one(messages, |request| self.defragment(call, request)).await,
            "etcdserverpb.Maintenance/Hash" => one(messages, |request| self.hash(call, request)).await,
            "etcdserverpb.Maintenance/HashKV" => one(messages, |request| self.hash_kv(call, request)).await,
            "etcdserverpb.Maintenance/MoveLeader" => one(messages, |request| self.move_leader(call, request)).await,
            "etcdserverpb.Maintenance/Snapshot" => Ok(encode_all(self.snapshot(call, first(messages).await?).await?)),
            "etcdserverpb.Maintenance/Downgrade" => Err(maintenance::reject_downgrade(&first(messages).await?)),
            "v3lockpb.Lock/Lock" => one(messages, |request| Box::pin(bounds.while_led(&self.api, self.lock(request)))).await,
            "v3lockpb.Lock/Unlock" => one(messages, |request| self.unlock(call, request)).await,
            "v3electionpb.Election/Campaign" => {
                one(messages, |request| Box::pin(bounds.while_led(&self.api, self.campaign(request)))).await
            }
            "v3electionpb.Election/Proclaim" => one(messages, |request| self.proclaim(request)).await,
            "v3electionpb.Election/Leader" => one(messages, |request| self.leader(request)).await,
            "v3electionpb.Election/Observe" => Ok(encode_all(self.observe(first(messages).await?))),
            "v3electionpb.Election/Resign" => one(messages, |request| self.resign(request)).await,
            "grpc.health.v1.Health/Check" => one(messages, |request| health::check(Some(&self.api), request)).await,
            "grpc.health.v1.Health/Watch" => Ok(encode_all(self.watch_health(first(messages).await?))),
            _ => match name.strip_prefix("etcdserverpb.Auth/") {
                Some(method) => self.answer_auth(call, method, messages).await,
                None => Err(Status::unimplemented(format!("unknown method {name}"))),
            },
        }
    }
}

/// The request messages of a call.
pub(super) struct Requests<'a> {
    handlers: &'a Handlers,
    name: &'a str,
    stream: Stream<Bytes>,
    counted: Option<&'a Call>,
}

impl Requests<'_> {
    fn into_stream(self) -> Stream<Bytes> {
        match self.counted {
            Some(counted) => counted.receiving(self.stream),
            None => self.stream,
        }
    }
}

/// Reads the single request message of a call.
pub(super) async fn first<Q: Message + Default>(messages: Requests<'_>) -> Result<Q, Status> {
    decode(first_encoded(messages).await?)
}

async fn first_encoded(mut messages: Requests<'_>) -> Result<Bytes, Status> {
    let message = tokio::select! {
        biased;
        message = messages.stream.next() => message,
        status = messages.handlers.idle() => return Err(status),
    };
    let message = message.ok_or_else(|| Status::internal("the request has no message"))??;
    if let Some(counted) = messages.counted {
        counted.received(&message);
    }
    lists::check(messages.name, &message, &messages.handlers.config)?;
    Ok(message)
}

/// Serves a unary call.
pub(super) async fn one<Q, A, F>(messages: Requests<'_>, handle: impl FnOnce(Q) -> F) -> Result<ResponseFrames, Status>
where
    Q: Message + Default,
    A: Message,
    F: Future<Output = Result<A, Status>>,
{
    let answer = handle(first(messages).await?).await?;
    Ok(ResponseFrames::One(frame(&answer)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kind_is_derived_from_grpc_and_json_paths() {
        for (path, kind) in [
            ("/etcdserverpb.Cluster/MemberAdd", Kind::Administration),
            ("/v3/cluster/member/add", Kind::Administration),
            ("/v3beta/kv/compaction", Kind::Administration),
            ("/etcdserverpb.Cluster/MemberList", Kind::Ordinary),
            ("/v3/kv/range", Kind::Ordinary),
            ("/etcdserverpb.Auth/Authenticate", Kind::SignIn),
            ("/grpc.health.v1.Health/Check", Kind::Open),
            ("/nonsense", Kind::Ordinary),
        ] {
            assert_eq!(Kind::of(path), kind, "{path}");
        }
    }
}

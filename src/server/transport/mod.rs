//! Peer transport: HTTP POST requests over `reqwest` to a dedicated listener. Every message is validated before Raft steps it.
//!
//! Sending: [`Transport`] has two [streams](stream) per peer, each with a bounded queue, a task and its own connections. The *control*
//! stream carries small messages that can be reordered (heartbeats, votes, append responses, read indexes). The *append* stream carries
//! large messages in order (appends, forwarded proposals). A stream sends its batches in one [`duplex`] request, or else each in
//! a `POST /raft`. The pure [`sender`] makes its decisions.
//!
//! Receiving: [`PeerServer`] is a service for [`crate::listener`]. It checks sender and receiver, decodes and validates the messages,
//! and queues them for the replica.
//!
//! *Invariants*
//! - `send` never blocks. If the queue is full or the peer is down or rejects the sender, messages are dropped. Raft retransmits
//!   as needed.
//! - Appends are in flight on only one connection, so they arrive in order.
//! - A stream times out if it makes no progress. That discards all connections to the peer ([`link`]).
//! - Headers, bodies and frames have a [`checksum`] (rule 8).
//! - A body is sent at most once (rule 17). There are no retries, redirects or proxies ([`http`]).
//! - `200` means queued, not persisted. The response can carry piggybacked messages, which are validated like a request ([`ride`]).
//! - A request is accepted only with a known sender, the correct receiver and cluster, and a bounded size (rule 27).
//! - Messages of 0.3.0 and earlier never reach Raft, and the probes of these releases get a response ([`checksum`]).
//! - The result of each snapshot transfer is reported exactly once (rule 28).

mod addresses;
mod checksum;
mod duplex;
mod error;
mod first_start;
pub(crate) mod fuzzing;
mod http;
mod inbound;
mod link;
mod outbound;
mod queue;
mod resolve;
mod response;
mod ride;
mod snapshot_in;
mod snapshot_out;
mod stream;
#[cfg(test)]
mod tests;
mod validate;
mod wire;

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use metcd_core::replica::{LeaderError, LeaderReply, LeaderRequest};
use raft::eraftpb::Message;

pub(crate) use error::FetchError;
pub(crate) use first_start::{FirstStartServer, FirstStartService, NO_CLUSTER};
pub(crate) use inbound::PeerServer;
pub(crate) use outbound::PeerMetrics;
pub(crate) use outbound::Transport;
pub(crate) use queue::StreamMetrics;

pub(crate) use metcd_core::replica::admission::{MEMBER_REMOVED, Peer, PeerRejection, SenderIdentity};

/// Identity that this member presents to its peers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Identity {
    pub cluster_id: u64,
    /// Member ID. It is 0 until an ID is assigned, and only [`Transport::fetch_members`] works until then.
    pub member: u64,
    /// Identifies the data directory.
    pub incarnation: u64,
    /// Boot ID. It increases with every start.
    pub boot: u64,
    /// Advertised peer URL. It is sent with every request, so that a peer that does not know this member can fetch its member table.
    pub peer_url: Arc<str>,
}

/// Notifications from the transport to the replica. Implementations must only enqueue.
pub(crate) trait PeerEvents: Send + Sync + 'static {
    /// Messages to the peer were lost, or it is still unreachable. See `RawNode::report_unreachable`.
    fn unreachable(&self, peer: u64);
    /// A peer refuses connections, and its outage has just begun. A port that has been closed for longer is no sign of a crash.
    fn connection_refused(&self, _peer: u64) {}
    /// Called exactly once per snapshot transfer. See `RawNode::report_snapshot`.
    fn snapshot_sent(&self, peer: u64, ok: bool);
    /// Validated messages arrived piggybacked on a response. They are dropped if the sender is not admitted or the queue is full.
    fn answered(&self, sender: &SenderIdentity<'_>, messages: Vec<Message>);
    /// The peer reports that it has been unable to reach this member for `age`. `None` means that it has recovered.
    fn unreached(&self, peer: u64, age: Option<Duration>);
    /// A peer reports that this member was removed. The member must log this and stop.
    fn removed(&self, detail: String);
    /// A peer rejected this member (`412`) for another reason. Called for each rejection. The transport logs once per peer and code.
    fn refused(&self, peer: u64, code: &str, detail: String);
}

/// Error code of a member that is stopping because it was started from an older copy of its data directory.
const OUTDATED: &str = "member_outdated";

/// The replica's queue is full. The response is `429`, and the sender reports this member as unreachable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the member's queue of peer messages is full")]
pub(crate) struct Busy;

/// Interface from the peer listener to the member. The cluster ID and the receiver are checked before each call.
pub(crate) trait PeerService: Send + Sync + 'static {
    /// Checks that the sender is a member with this incarnation. Called for every request, so it must be cheap.
    fn admit(&self, sender: &SenderIdentity<'_>) -> Result<(), PeerRejection>;
    /// Notes a rejected request from another cluster for its member `to`. A probe has the receiver 0.
    fn foreign_request(&self, _sender: &SenderIdentity<'_>, _to: u64) {}
    /// Returns whether this member can have the address of `member` without a mistake, because that member is removed or being replaced.
    fn may_succeed(&self, _member: u64) -> bool {
        false
    }
    /// Stops this member and returns `true` if its data directory predates `known`, a boot ID that a peer has seen.
    fn end_if_outdated(&self, known: u64) -> bool;
    /// Resolves when the member takes no more messages. This ends the duplex requests, which would delay the shutdown.
    fn stopped(&self) -> BoxFuture<'static, ()> {
        Box::pin(std::future::pending())
    }
    /// Enqueues validated messages. Their commit indexes have *not* been checked against the log.
    fn step(&self, from: u64, messages: Vec<Message>) -> Result<(), Busy>;
    /// Executes a relayed request if this member is the leader.
    fn call(&self, from: u64, request: LeaderRequest, deadline: Duration) -> BoxFuture<'static, Result<LeaderReply, LeaderError>>;
    /// Returns the local member table for `GET /raft/members`.
    fn members(&self) -> serde_json::Value;
    /// Returns the directory for incoming snapshots. Leftover `incoming-*.tmp` files can be deleted at startup.
    fn snapshot_dir(&self) -> PathBuf;
    /// Verifies a complete received snapshot. Runs on a blocking thread.
    fn verify_snapshot(&self, message: &Message, file: &Path) -> Result<(), String>;
    /// Enqueues a verified, durable snapshot and takes ownership of its file.
    fn snapshot_received(&self, from: u64, message: Message, file: PathBuf) -> Result<(), Busy>;
}

/// Data of an outgoing snapshot. It is read on a blocking thread, a few chunks ahead of the network.
pub(crate) trait SnapshotSource: Send + 'static {
    /// Returns the next chunk, ideally 64 KiB to 1 MiB, or `None` at the end.
    fn next_chunk(&mut self) -> io::Result<Option<Bytes>>;
    /// Returns the estimated size, or 0 if it is unknown. The receiver checks its disk space with it.
    fn estimated_bytes(&self) -> u64 {
        0
    }
}

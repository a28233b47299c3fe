//! Connects the transport to the member: admits peer requests and forwards transport events.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use metcd_core::replica::admission::{Introduction, MemberTable, REINCARNATED};
use metcd_core::replica::{self, Fatal, LeaderError, LeaderReply, LeaderRequest};
use metcd_core::state::reader::Admission;
use metcd_setup::config::advice::{JOIN_EMPTY_WITH_NEW_ID, REMOVE_UNKNOWN_ID};
use metcd_storage::snapshot::{self, SnapshotError};
use raft::eraftpb::Message;
use serde::{Deserialize as _, Serialize};
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::cluster_check::Signals;
use crate::api::node::{Alarms, Node};
use crate::raft_loop::{CheckReport, Event, NodeShared, PeerReport, Queued};
use crate::transport::{Busy, PeerEvents, PeerRejection, PeerService, SenderIdentity, Transport};

/// Limit of queued peer messages. Above it, the sender gets `429` and treats this member as unreachable.
const MAX_QUEUED_MESSAGES: usize = 16_384;

/// The complete response of `GET /raft/members`.
#[derive(Serialize)]
struct MembersResponse {
    #[serde(flatten)]
    table: MemberTable,
    check: CheckReport,
    version: &'static str,
    alarms: Alarms,
    history_budget: u64,
    is_led: bool,
    is_current: bool,
    /// `null` without a backup. Peers take a missing field for an older release.
    backup: Option<PeerReport>,
}

impl PeerEvents for Intake {
    fn unreachable(&self, peer: u64) {
        self.shared.send(Event::Replica(replica::Event::Unreachable(peer)));
    }

    fn connection_refused(&self, peer: u64) {
        self.shared.send(Event::Replica(replica::Event::ConnectionRefused(peer)));
    }

    fn snapshot_sent(&self, peer: u64, ok: bool) {
        self.shared.send(Event::Replica(replica::Event::SnapshotSent { to: peer, ok }));
    }

    fn answered(&self, sender: &SenderIdentity<'_>, messages: Vec<Message>) {
        // Rejected messages are dropped. Raft retransmits them if necessary.
        if self.admit(sender).is_ok() {
            let _ = self.step(messages);
        }
    }

    fn unreached(&self, peer: u64, age: Option<Duration>) {
        self.shared.unreached.note(peer, age);
    }

    fn removed(&self, detail: String) {
        tracing::debug!(detail, "a peer reports that this member was removed");
        self.shared.send(Event::Replica(replica::Event::RemovalNotice));
    }

    fn refused(&self, peer: u64, code: &str, detail: String) {
        self.shared.unreached.rejections.note(peer, self.shared.id, code);
        // The transport logs rejections. Only an incarnation mismatch is fatal.
        if code == REINCARNATED {
            self.shared.fail(Fatal::new(format!(
                "{detail}. The cluster knows this ID with another data directory: \
                 {REMOVE_UNKNOWN_ID}, then {JOIN_EMPTY_WITH_NEW_ID}"
            )));
        }
    }
}

const ASK_INTERVAL: Duration = Duration::from_secs(1);

/// Asks the leader whether removed members that contact this follower can exit.
pub(crate) async fn ask_who_departed(shared: Arc<NodeShared>, transport: Transport) {
    loop {
        tokio::time::sleep(ASK_INTERVAL).await;
        if !shared.admissions.lock().take_wish_for_departed() {
            continue;
        }
        let leader = shared.view().leader.and_then(|leader| shared.reader.member(leader));
        let Some(url) = leader.map(|leader| leader.peer_url) else {
            continue;
        };
        match fetch_table(&transport, &url, ASK_INTERVAL).await {
            Ok(table) => shared.admissions.lock().learn_departed(&table),
            Err(error) => tracing::debug!(url, error, "cannot get the departed members from the leader"),
        }
    }
}

/// Minimum interval between requests to unknown peers.
const INTRODUCTION_INTERVAL: Duration = Duration::from_millis(200);
const INTRODUCTION_TIMEOUT: Duration = Duration::from_secs(1);

/// A sender that is not in the local member table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct UnknownPeer {
    member: u64,
    incarnation: u64,
    peer_url: String,
}

/// Fetches the member tables of unknown peers, sequentially and at a limited rate.
pub(crate) async fn ask_unknown_peers(shared: Arc<NodeShared>, transport: Transport, mut unknown_peers: mpsc::Receiver<UnknownPeer>) {
    while let Some(peer) = unknown_peers.recv().await {
        match fetch_table(&transport, &peer.peer_url, INTRODUCTION_TIMEOUT).await {
            Ok(table) => introduce(&shared, &peer, table),
            Err(error) => tracing::debug!(?peer, error, "cannot get the member table of an unknown peer"),
        }
        tokio::time::sleep(INTRODUCTION_INTERVAL).await;
    }
}

/// Gets the member table of a peer.
pub(super) async fn fetch_table(transport: &Transport, url: &str, timeout: Duration) -> Result<MemberTable, String> {
    let response = transport.fetch_members(url, timeout).await.map_err(|error| error.to_string())?;
    MemberTable::deserialize(response).map_err(|error| error.to_string())
}

fn introduce(shared: &NodeShared, peer: &UnknownPeer, table: MemberTable) {
    let from = (peer.member, peer.incarnation);
    let applied_index = table.applied_index;
    match shared.admissions.lock().introduce(&shared.reader, from, table) {
        Introduction::Accepted => tracing::info!(?peer, applied_index, "learned of newer members"),
        Introduction::Removed => {
            tracing::info!(?peer, "newer members report that this member was removed");
            shared.send(Event::Replica(replica::Event::RemovalNotice));
        }
        Introduction::Refused(why) => tracing::debug!(?peer, why, "ignored the member table of an unknown peer"),
    }
}

/// Admission control and queue limit for peer messages in requests and responses.
pub(crate) struct Intake {
    shared: Arc<NodeShared>,
    /// The queue of [`ask_unknown_peers`]. If it is full, the peer is queued with its next message.
    unknown_peers: mpsc::Sender<UnknownPeer>,
    queued: Arc<AtomicUsize>,
}

impl Intake {
    pub(crate) fn new(shared: Arc<NodeShared>, unknown_peers: mpsc::Sender<UnknownPeer>) -> Intake {
        Intake {
            shared,
            unknown_peers,
            queued: Arc::default(),
        }
    }

    fn admit(&self, sender: &SenderIdentity<'_>) -> Result<(), PeerRejection> {
        self.maybe_meet(sender);
        let shared = &self.shared;
        match shared.reader.admission(sender.member) {
            // Fast path without a lock.
            Admission::Member { incarnation } if incarnation != 0 && incarnation == sender.incarnation => Ok(()),
            Admission::Member { .. } | Admission::Uninitialized | Admission::Removed | Admission::Unknown => {
                let admitted = shared.admissions.lock().admit(&shared.reader, sender, || shared.view());
                admitted.inspect_err(|rejection| shared.unreached.rejections.note(shared.id, sender.member, rejection.code))
            }
        }
    }

    fn maybe_meet(&self, sender: &SenderIdentity<'_>) {
        let shared = &self.shared;
        let is_led = shared.is_led();
        if is_led && shared.applied_index() > 0 {
            return;
        }
        if shared.admissions.lock().wants_introduction(&shared.reader, sender, is_led)
            && let Some(peer_url) = sender.peer_url
        {
            let peer = UnknownPeer {
                member: sender.member,
                incarnation: sender.incarnation,
                peer_url: peer_url.to_owned(),
            };
            let _ = self.unknown_peers.try_send(peer);
        }
    }

    fn step(&self, messages: Vec<Message>) -> Result<(), Busy> {
        let queued = Queued::count(&self.queued, messages.len(), MAX_QUEUED_MESSAGES).ok_or(Busy)?;
        self.shared.send(Event::Messages { messages, queued });
        Ok(())
    }
}

/// Handles the requests of the peer listener.
pub(crate) struct Service {
    node: Node,
    intake: Arc<Intake>,
    snapshot_dir: PathBuf,
    check: Arc<Signals>,
}

impl Service {
    pub(crate) fn new(node: Node, intake: Arc<Intake>, snapshot_dir: PathBuf, check: Arc<Signals>) -> Service {
        Service {
            node,
            intake,
            snapshot_dir,
            check,
        }
    }
}

impl PeerService for Service {
    fn admit(&self, sender: &SenderIdentity<'_>) -> Result<(), PeerRejection> {
        self.intake.admit(sender)
    }

    fn foreign_request(&self, sender: &SenderIdentity<'_>, to: u64) {
        self.check.contacts.note(sender, to);
    }

    fn may_succeed(&self, member: u64) -> bool {
        let shared = self.node.shared();
        // A joining member has no member table until its first snapshot.
        let Some(own) = shared.reader.member(shared.id) else { return true };
        (own.replaces != 0 && own.replaces == member) || shared.reader.is_removed(member)
    }

    fn end_if_outdated(&self, known: u64) -> bool {
        self.node.shared().end_if_outdated(known)
    }

    fn stopped(&self) -> BoxFuture<'static, ()> {
        let node = self.node.clone();
        async move { node.shared().life.over().await }.boxed()
    }

    fn step(&self, _from: u64, messages: Vec<Message>) -> Result<(), Busy> {
        self.intake.step(messages)
    }

    fn call(&self, from: u64, request: LeaderRequest, deadline: Duration) -> BoxFuture<'static, Result<LeaderReply, LeaderError>> {
        let node = self.node.clone();
        async move { node.execute_relayed(from, request, Instant::now() + deadline).await }.boxed()
    }

    fn members(&self) -> serde_json::Value {
        let shared = self.node.shared();
        let stopping = !shared.life.is_running();
        // Read before the table, which is then at least as new.
        let is_current = shared.applied_index() >= shared.view().last_index || (shared.is_led() && shared.has_state().is_ok());
        let table = shared.admissions.lock().table(&shared.reader, || shared.view(), stopping);
        let response = MembersResponse {
            table,
            check: shared.cluster_check.report(),
            version: env!("CARGO_PKG_VERSION"),
            alarms: self.node.alarms(),
            history_budget: shared.own_history_budget(),
            is_led: shared.is_led(),
            is_current,
            backup: shared.backup.get().map(|backup| backup.report_for_peers()),
        };
        serde_json::to_value(response).unwrap_or_default()
    }

    fn snapshot_dir(&self) -> PathBuf {
        self.snapshot_dir.clone()
    }

    fn verify_snapshot(&self, message: &Message, file: &Path) -> Result<(), String> {
        let meta = match snapshot::verify_file(file) {
            Err(error @ SnapshotError::TooNew { .. }) => {
                // The cluster will not send an older format.
                self.node.shared().fail(Fatal::new(error.to_string()));
                return Err(error.to_string());
            }
            verified => verified.map_err(|error| error.to_string())?,
        };
        let own_cluster = self.node.shared().reader.cluster_id();
        if own_cluster != 0 && meta.cluster_id != own_cluster {
            return Err(format!("the file belongs to cluster {:016x}", meta.cluster_id));
        }
        let announced = message.get_snapshot().get_metadata();
        if (meta.applied.index, meta.applied.term) != (announced.index, announced.term) {
            return Err(format!(
                "the file has index {}, but the message has index {}",
                meta.applied.index, announced.index
            ));
        }
        Ok(())
    }

    fn snapshot_received(&self, _from: u64, message: Message, file: PathBuf) -> Result<(), Busy> {
        self.node
            .shared()
            .send(Event::Replica(replica::Event::SnapshotReceived { message, file }));
        Ok(())
    }
}

//! Tests of a member without listeners. They use the real threads, a WAL with fault injection and a snapshot directory.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::Duration;

use bytes::Bytes;
use metcd_core::consensus::{self, Consensus};
use metcd_core::kv_store::{KeyRange, KvStore, MemoryStore, Order, StoreError, Table, Visitor, WriteBatch};
use metcd_core::replica::admission::Admissions;
use metcd_core::replica::{self, Advertised, AdvertisedInfo, LeaderRequest, Replica};
use metcd_core::sender::TransportLimits;
use metcd_core::state::State;
use metcd_core::state::command::{Body, LeaseGrant, LeaseRevoke, MemberRecord, Put};
use metcd_core::wal::{LogStart, Recovered, Wal, WalBatch, WalError, WalStats};
use metcd_setup::tls::Security;
use metcd_storage::snapshot::{self, files as snapshot_files};
use metcd_storage::wal::memory::{self, Disk, FaultAt, MemoryWal};
use parking_lot::Mutex;
use raft::eraftpb::{Entry, HardState, Message, MessageType};
use tokio::runtime::Handle;
use tokio::sync::mpsc::unbounded_channel;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::renewals::{MAX_OVERLAPPING, Renewal, Renewals};
use super::{Event, NodeShared, Options, Phase, ProposeError, SharedParts, Stages, Threads, TimeoutCause, Unavailable, start};
use crate::api::node::Node;
use crate::transport::{Identity, PeerEvents, SenderIdentity, Transport};

const SNAPSHOT_ENTRIES: u64 = 5;
const TIMEOUT: Duration = Duration::from_secs(60);
/// Watchdog timeout for the hang tests. Long enough for any in-memory operation on a busy machine.
const HANG_TIMEOUT: Duration = Duration::from_secs(10);

struct NoEvents;

impl PeerEvents for NoEvents {
    fn unreachable(&self, _peer: u64) {}
    fn snapshot_sent(&self, _peer: u64, _ok: bool) {}
    fn answered(&self, _sender: &SenderIdentity<'_>, _messages: Vec<Message>) {}
    fn unreached(&self, _: u64, _: Option<std::time::Duration>) {}
    fn removed(&self, _detail: String) {}
    fn refused(&self, _peer: u64, _code: &str, _detail: String) {}
}

/// For each log compaction, its index and the index of the newest complete snapshot at that time.
type Compactions = Arc<Mutex<Vec<(u64, Option<u64>)>>>;

/// A WAL that inspects the snapshot directory before each compaction.
struct WatchedWal {
    wal: MemoryWal,
    snapshots: PathBuf,
    compactions: Compactions,
    /// Appends block while a test holds this lock.
    gate: Arc<Mutex<()>>,
    /// Simulates a failed background write.
    is_broken_behind: Arc<AtomicBool>,
}

impl Wal for WatchedWal {
    fn recovered(&self) -> &Recovered {
        self.wal.recovered()
    }
    fn append(&mut self, batch: &WalBatch) -> Result<(), WalError> {
        drop(self.gate.lock());
        self.wal.append(batch)
    }
    fn entries(&self, low: u64, high: u64, max_bytes: u64) -> Result<Vec<Entry>, WalError> {
        self.wal.entries(low, high, max_bytes)
    }
    fn compact(&mut self, to: LogStart) -> Result<(), WalError> {
        let newest = || snapshot_files::newest(&self.snapshots).ok().flatten();
        let complete = loop {
            let found = newest();
            let verified = found.as_ref().and_then(|(_, file)| snapshot::verify_file(file).ok());
            // A newer snapshot may have replaced the file concurrently.
            if verified.is_some() || found == newest() {
                break verified;
            }
        };
        self.compactions.lock().push((to.index, complete.map(|meta| meta.applied.index)));
        self.wal.compact(to)
    }
    fn reset(&mut self, start: LogStart, hard_state: &HardState) -> Result<(), WalError> {
        self.wal.reset(start, hard_state)
    }
    fn check_background(&self) -> Result<(), WalError> {
        match self.is_broken_behind.load(Ordering::Relaxed) {
            true => Err(WalError::Engine("the background write failed".to_owned())),
            false => self.wal.check_background(),
        }
    }
    fn close(&mut self) -> Result<(), WalError> {
        self.wal.close()
    }
    fn stats(&self) -> WalStats {
        self.wal.stats()
    }
    fn engine(&self) -> &'static str {
        self.wal.engine()
    }
}

/// A store whose writes block while a test holds `gate`.
struct GatedStore {
    store: MemoryStore,
    gate: Arc<Mutex<()>>,
}

impl KvStore for GatedStore {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Arc<[u8]>>, StoreError> {
        self.store.get(table, key)
    }
    fn scan(&self, table: Table, range: KeyRange<'_>, order: Order, visit: Visitor<'_>) -> Result<(), StoreError> {
        self.store.scan(table, range, order, visit)
    }
    fn write(&self, batch: WriteBatch) -> Result<(), StoreError> {
        drop(self.gate.lock());
        self.store.write(batch)
    }
    fn sync(&self) -> Result<(), StoreError> {
        self.store.sync()
    }
    fn survives_crashes(&self) -> bool {
        self.store.survives_crashes()
    }
    fn keeps_records(&self) -> bool {
        self.store.keeps_records()
    }
    fn clear(&self) -> Result<(), StoreError> {
        self.store.clear()
    }
    fn bytes(&self) -> u64 {
        self.store.bytes()
    }
    fn backend(&self) -> &'static str {
        self.store.backend()
    }
}

/// The member under test.
struct Member {
    node: Node,
    transport: Transport,
    disk: Disk,
    /// Log appends block while a test holds this lock.
    log_gate: Arc<Mutex<()>>,
    /// Simulates a failed background write of the log.
    is_log_broken_behind: Arc<AtomicBool>,
    /// Store writes block while a test holds this lock.
    store_gate: Arc<Mutex<()>>,
    compactions: Compactions,
    snapshots: tempfile::TempDir,
    threads: Threads,
}

fn begin() -> Member {
    start_among(&[1], TIMEOUT)
}

/// Bootstraps a state with the given initial members.
fn bootstrapped(store: Arc<dyn KvStore>, initial_members: &[u64]) -> State {
    let mut state = State::open(store).expect("opens");
    let initial_member = |&id: &u64| MemberRecord {
        id,
        ..MemberRecord::default()
    };
    state
        .bootstrap(1, &initial_members.iter().map(initial_member).collect::<Vec<_>>())
        .expect("founds");
    state
}

fn replica_options(tick: Duration) -> replica::Options {
    replica::Options {
        id: 1,
        boot: 1,
        incarnation: 1,
        feature_level: 1,
        tick_ms: tick.as_millis() as u64,
        heartbeat_ticks: 1,
        election_ticks: 1_000,
        snapshot_entries: SNAPSHOT_ENTRIES,
        keep_entries: 0,
        offer_ticks: 100,
        store_survives_crashes: false,
        applies_unsynced: true,
        retain_history_ms: 3_600_000,
        retain_small_history_ms: 3_600_000,
        retain_revisions: 1_000_000,
        compaction_interval_ms: 0,
        retain_idempotency_ms: 600_000,
        own: AdvertisedInfo {
            name: "one".into(),
            client_url: "http://127.0.0.1:2".into(),
            peer_url: None,
        },
        advertised: Advertised::default(),
    }
}

/// Starts member 1 of a cluster with the given initial members.
fn start_among(initial_members: &[u64], hang_timeout: Duration) -> Member {
    let disk = Disk::new();
    let snapshots = tempfile::tempdir().expect("a directory");
    let (log_gate, store_gate) = (Arc::<Mutex<()>>::default(), Arc::<Mutex<()>>::default());
    let store = Arc::new(GatedStore {
        store: MemoryStore::new(),
        gate: store_gate.clone(),
    });
    let state = bootstrapped(store.clone(), initial_members);
    let mut wal = memory::open(&disk).expect("opens");
    let applied = state.applied();
    let image = metcd_storage::replay::reconcile(&mut wal, &applied, Some(1), u64::MAX, &mut |_| {
        Ok::<_, metcd_core::wal::WalError>(())
    })
    .expect("reconciles");
    let options = consensus::Options {
        id: 1,
        boot: 1,
        heartbeat_ticks: 1,
        // A long timeout prevents repeated proposals. A sole voter is elected without waiting for it.
        election_ticks: 1_000,
        max_inflight: 64,
        max_message_bytes: 1 << 20,
        linger_ticks: 100,
        max_unapplied_bytes: 1 << 20,
        batch_delay_ms: 0,
        seed: 1,
        witness: false,
    };
    let core = Consensus::start(options, image, applied, 0, &slog::Logger::root(slog::Discard, slog::o!())).expect("starts");
    #[expect(clippy::disallowed_methods, reason = "as in the server, each producer is bounded")]
    let (events_tx, events_rx) = unbounded_channel();
    let tick = Duration::from_millis(10);
    let shared = Arc::new(NodeShared::new(SharedParts {
        id: 1,
        boot: 1,
        reader: state.reader(),
        store,
        events: events_tx,
        view: core.view(),
        max_waiting: 100,
        tick,
        serve_from_index: 1,
        max_store_bytes: 0,
        has_history_budget: false,
        wal_engine: "memory",
        admissions: Admissions::new(1, 1, 1),
    }));
    let identity = Identity {
        cluster_id: 1,
        member: 1,
        incarnation: 1,
        boot: 1,
        peer_url: "http://127.0.0.1:1".into(),
    };
    let transport = Transport::start(
        identity,
        TransportLimits::default(),
        Arc::new(NoEvents),
        Handle::current(),
        Security::None,
    )
    .expect("a transport");
    let compactions = Compactions::default();
    let is_log_broken_behind = Arc::<AtomicBool>::default();
    let wal = WatchedWal {
        wal,
        snapshots: snapshots.path().to_owned(),
        compactions: compactions.clone(),
        gate: log_gate.clone(),
        is_broken_behind: is_log_broken_behind.clone(),
    };
    let options = Options {
        tick,
        election_timeout: 1_000 * tick,
        data_dir: snapshots.path().to_owned(),
        snapshot_dir: snapshots.path().to_owned(),
        hang_timeout,
    };
    let replica = Replica::new(core, state.reader(), replica_options(tick), 1);
    let runtime = Handle::current();
    let threads = start(
        replica,
        Box::new(wal),
        state,
        shared.clone(),
        transport.clone(),
        options,
        (events_rx, &runtime),
    )
    .expect("threads");
    Member {
        node: Node::new(shared, transport.clone()),
        transport,
        disk,
        log_gate,
        is_log_broken_behind,
        store_gate,
        compactions,
        snapshots,
        threads,
    }
}

/// Holds a gate's lock until dropped.
struct Held {
    open: Option<SyncSender<()>>,
    holder: Option<std::thread::JoinHandle<()>>,
}

fn hold(gate: Arc<Mutex<()>>) -> Held {
    let (holds, held) = sync_channel::<()>(1);
    let (open, opened) = sync_channel::<()>(1);
    let holder = std::thread::spawn(move || {
        let _hangs = gate.lock();
        let _ = holds.send(());
        let _ = opened.recv();
    });
    held.recv().expect("held");
    Held {
        open: Some(open),
        holder: Some(holder),
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.open = None;
        if let Some(holder) = self.holder.take() {
            holder.join().expect("the lock thread exits");
        }
    }
}

async fn put_value(node: Node, value: Bytes) -> Result<(), ProposeError> {
    let put = Put {
        key: "k".into(),
        value,
        ..Put::default()
    };
    node.propose(Body::Put(put), None, Instant::now() + TIMEOUT, &Stages::default())
        .await
        .map(drop)
}

impl Member {
    async fn put(&self) -> Result<(), ProposeError> {
        put_value(self.node.clone(), "v".into()).await
    }

    /// Waits until a put succeeds and the member has advertised its name. All later log entries come from the test.
    async fn settled(&self) {
        self.put().await.expect("a healthy disk");
        let deadline = Instant::now() + TIMEOUT;
        while self.node.reader().members().iter().all(|member| member.name.is_empty()) {
            assert!(Instant::now() < deadline, "the member did not advertise its name");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// Starts a put and returns once it is in the log as a separate entry.
    async fn begin_put(&self, value: Bytes) -> JoinHandle<Result<(), ProposeError>> {
        let last_index = self.node.status().last_index;
        let put = tokio::spawn(put_value(self.node.clone(), value));
        let deadline = Instant::now() + TIMEOUT;
        while self.node.status().last_index == last_index {
            assert!(Instant::now() < deadline, "the put was not appended to the log");
            tokio::task::yield_now().await;
        }
        assert_eq!(self.node.status().last_index, last_index + 1);
        put
    }

    fn has_failed_with(&self, reason: &str) {
        let phase = self.node.shared().phases().borrow().clone();
        let Phase::Failed(fatal) = phase else {
            panic!("the member did not fail: {phase:?}");
        };
        assert!(fatal.reason.contains(reason), "{}", fatal.reason);
    }

    /// Writes until the log has been compacted `times` times.
    async fn compacted(&self, times: usize) {
        let deadline = Instant::now() + TIMEOUT;
        while self.compactions.lock().len() < times {
            assert!(Instant::now() < deadline, "the log is never compacted");
            self.put().await.expect("a healthy disk");
        }
    }

    async fn end(self) {
        self.node.shared().send(Event::Stop);
        self.threads.join().await;
    }
}

#[tokio::test]
async fn rule_11_log_is_compacted_only_up_to_a_complete_snapshot() {
    let member = begin();
    member.compacted(5).await;
    for (to, snapshot) in member.compactions.lock().iter() {
        assert!(
            snapshot.is_some_and(|index| index >= *to),
            "compacted up to {to}, the newest snapshot is {snapshot:?}"
        );
    }
    // If snapshots cannot be written, the log must retain all entries.
    let begun = Instant::now();
    while let Err(error) = std::fs::remove_dir_all(member.snapshots.path()) {
        // A snapshot is being written concurrently.
        let is_filled = error.kind() == std::io::ErrorKind::DirectoryNotEmpty;
        assert!(is_filled && begun.elapsed() < TIMEOUT, "not removed: {error}");
    }
    // Compaction for a previously completed snapshot can still be pending.
    let last_index = member.node.status().last_index;
    for _ in 0..10 * SNAPSHOT_ENTRIES {
        member.put().await.expect("a healthy disk");
    }
    for (to, _) in member.compactions.lock().iter() {
        assert!(
            *to <= last_index,
            "compacted up to {to}, but the last snapshot index is at most {last_index}"
        );
    }
    member.end().await;
}

#[tokio::test]
async fn installed_snapshot_replaces_the_older_file() {
    let initial_members = [1, 2];
    let member = start_among(&initial_members, TIMEOUT);
    let dir = member.snapshots.path();
    let mut leaders = bootstrapped(Arc::new(MemoryStore::new()), &initial_members);
    let older = snapshot_files::path_of(dir, 1);
    snapshot::write_file(leaders.snapshot_view(), &older).expect("written");
    let entry = Entry {
        index: 2,
        term: 2,
        ..Entry::default()
    };
    leaders.apply(&[entry]).expect("applies");
    let received = dir.join("incoming-2-2.tmp");
    snapshot::write_file(leaders.snapshot_view(), &received).expect("written");

    let mut message = Message::default();
    message.set_msg_type(MessageType::MsgSnapshot);
    (message.from, message.to, message.term) = (2, 1, 2);
    let metadata = message.mut_snapshot().mut_metadata();
    (metadata.index, metadata.term) = (2, 2);
    metadata.set_conf_state(leaders.applied().conf_state);
    member
        .node
        .shared()
        .send(Event::Replica(replica::Event::SnapshotReceived { message, file: received }));

    let deadline = Instant::now() + TIMEOUT;
    while older.exists() {
        assert!(Instant::now() < deadline, "the older snapshot was not removed");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let newer = snapshot_files::path_of(dir, 2);
    assert_eq!(snapshot_files::newest(dir).expect("listed"), Some((2, newer)));
    assert_eq!(member.node.shared().reader.applied_index(), 2);
    member.end().await;
}

/// Each batch stays in flight until the test yields.
#[tokio::test]
async fn relayed_renewals_wait_only_for_busy_processors_or_their_limit() {
    let member = begin();
    let shared = member.node.shared();
    let relay = |renewals: &mut Renewals, collects_until: Option<u64>| {
        let renewal = Renewal {
            ticket: 1,
            attempt: 1,
            to: 2,
            request: LeaderRequest::KeepAlive { lease: 7, left_ms: None },
            within_ms: 1_000,
        };
        renewals.add(renewal, shared, &member.transport);
        let deadline_ms = renewals.send_due(|_| collects_until, shared, &member.transport);
        (renewals.waiting(), deadline_ms)
    };
    let mut renewals = Renewals::default();
    assert_eq!(relay(&mut renewals, Some(5)), (0, None), "a single client never waits");
    assert_eq!(relay(&mut renewals, Some(5)), (1, Some(5)));
    for _ in 1..MAX_OVERLAPPING {
        assert_eq!(relay(&mut renewals, None), (0, None));
    }
    assert_eq!(relay(&mut renewals, None), (1, None));
    renewals.send(shared, &member.transport);
    assert_eq!(renewals.waiting(), 0, "a tick ends the wait");
    assert_eq!(relay(&mut renewals, None), (1, None), "the batches of earlier ticks count");
    // The batches fail at once, because the transport knows no peer.
    for _ in 0..100 {
        tokio::task::yield_now().await;
    }
    for _ in 0..MAX_OVERLAPPING {
        assert_eq!(relay(&mut renewals, None), (0, None), "finished batches do not count");
    }
    member.end().await;
}

#[tokio::test]
async fn stopping_member_accepts_writes_until_it_gives_up() {
    let member = begin();
    member.settled().await;
    member.node.shared().life.begin_stop();
    member.put().await.expect("writes succeed during graceful shutdown");
    member.node.shared().give_up();
    assert_eq!(member.put().await, Err(Unavailable::ShuttingDown.into()));
    member.end().await;
}

async fn ends_at(fault: FaultAt, named: &str) {
    let member = begin();
    member.settled().await;
    member.disk.fail(fault, 0, std::io::ErrorKind::Other);
    assert_eq!(
        member.put().await,
        Err(Unavailable::Timeout(TimeoutCause::Command).into()),
        "the outcome of a proposed command is unknown"
    );
    member.has_failed_with(named);
    // The sync is not retried and requests fail: a successful second fdatasync would not prove durability.
    let syncs = member.disk.syncs();
    assert_eq!(member.put().await, Err(Unavailable::ShuttingDown.into()));
    let (disk, shared) = (member.disk.clone(), member.node.shared().clone());
    member.end().await;
    assert_eq!(disk.syncs(), syncs);
    assert!(matches!(*shared.phases().borrow(), Phase::Failed(_)));
}

#[tokio::test]
async fn rule_5_failed_sync_is_fatal_and_not_retried() {
    ends_at(FaultAt::Sync, "fdatasync").await;
}

#[tokio::test]
async fn rule_5_failed_write_is_fatal() {
    ends_at(FaultAt::Write, "write").await;
}

#[tokio::test]
async fn rule_5_failed_background_sync_is_fatal_on_an_idle_member() {
    let member = begin();
    member.put().await.expect("a healthy disk");
    member.is_log_broken_behind.store(true, Ordering::Relaxed);
    let mut phases = member.node.shared().phases();
    let failed = phases.wait_for(|phase| matches!(phase, Phase::Failed(_)));
    let ended = tokio::time::timeout(TIMEOUT, failed).await;
    assert!(ended.is_ok_and(|phase| phase.is_ok()), "the member did not fail");
    member.has_failed_with("the background write failed");
    member.end().await;
}

/// Checks that the error names the hung component and that the command is not reported as `not_applied`.
async fn ends_when_hung(gate: impl Fn(&Member) -> Arc<Mutex<()>>, named: &str) {
    let member = start_among(&[1], HANG_TIMEOUT);
    member.settled().await;
    let held = hold(gate(&member));
    assert_eq!(
        member.put().await,
        Err(Unavailable::Timeout(TimeoutCause::Command).into()),
        "the outcome of a proposed command is unknown"
    );
    member.has_failed_with(named);
    drop(held);
    member.end().await;
}

#[tokio::test]
async fn hung_log_is_fatal() {
    ends_when_hung(|member| member.log_gate.clone(), "the log has not finished a write").await;
}

#[tokio::test]
async fn hung_store_is_fatal() {
    ends_when_hung(|member| member.store_gate.clone(), "the store has not finished a write").await;
}

/// The first lease has a waiting renewal. The renewal of the second lease arrives after the slow write, as it does if its permission check
/// waits for apply.
#[tokio::test]
async fn slow_apply_does_not_expire_renewed_leases() {
    const TTL_MS: u64 = 1_000;
    let member = begin();
    member.settled().await;
    let deadline = Instant::now() + TIMEOUT;
    let renew = |lease| {
        let node = member.node.clone();
        tokio::spawn(async move { node.call_leader(LeaderRequest::KeepAlive { lease, left_ms: None }, deadline).await })
    };
    let grant = async |id| {
        let grant = Body::LeaseGrant(LeaseGrant { ttl_ms: TTL_MS, id });
        member
            .node
            .propose(grant, None, deadline, &Stages::default())
            .await
            .expect("granted");
    };
    tokio::join!(grant(1), grant(2), grant(3));
    let held = hold(member.store_gate.clone());
    let put = member.begin_put("v".into()).await;
    let waiting = renew(1);
    tokio::time::sleep(Duration::from_millis(2 * TTL_MS)).await;
    drop(held);
    put.await.expect("no panic").expect("a healthy disk");
    for renewal in [renew(2), waiting] {
        renewal.await.expect("no panic").expect("the lease exists");
    }
    let reader = member.node.reader();
    let expired = tokio::time::timeout_at(deadline, reader.wait_until(|| reader.lease(3).is_none()));
    expired.await.expect("a lease without renewals expires");
    member.end().await;
}

#[tokio::test]
async fn renewal_waits_only_for_the_apply_of_entries_about_its_lease() {
    let member = begin();
    member.settled().await;
    let deadline = Instant::now() + TIMEOUT;
    let renew = |lease| member.node.call_leader(LeaderRequest::KeepAlive { lease, left_ms: None }, deadline);
    for id in [1, 2] {
        let grant = Body::LeaseGrant(LeaseGrant { ttl_ms: 600_000, id });
        let granted = member.node.propose(grant, None, deadline, &Stages::default()).await;
        granted.expect("granted");
        renew(id).await.expect("the lease exists");
    }
    let held = hold(member.store_gate.clone());
    let (node, applied_index) = (member.node.clone(), member.node.reader().applied_index());
    let revocation = tokio::spawn(async move {
        let revoke = Body::LeaseRevoke(LeaseRevoke { id: 2 });
        node.propose(revoke, None, deadline, &Stages::default()).await.map(drop)
    });
    while member.node.status().commit_index <= applied_index {
        assert!(Instant::now() < deadline, "the revocation was not committed");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let (revoked, ()) = tokio::join!(biased; renew(2), async {
        renew(1).await.expect("no entry changes this lease");
        drop(held);
    });
    assert_eq!(revoked, Err(replica::LeaderError::LeaseNotFound { id: 2 }));
    revocation.await.expect("no panic").expect("revoked");
    member.end().await;
}

/// Value size at which a put is proposed immediately. Smaller puts are batched while an entry is in flight.
const LONG_VALUE_BYTES: usize = 256 << 10;
/// The total size stays below the limit for one sync.
const PUTS_AT_ONCE: usize = 20;

#[tokio::test]
async fn entries_queued_during_a_sync_share_the_next_sync() {
    let member = begin();
    member.settled().await;
    let held = hold(member.log_gate.clone());
    let incompressible: bytes::Bytes = rand::random_iter().take(LONG_VALUE_BYTES).collect();
    let mut puts = Vec::new();
    for _ in 0..PUTS_AT_ONCE {
        puts.push(member.begin_put(incompressible.clone()).await);
    }
    let syncs = member.disk.syncs();
    drop(held);
    for put in puts {
        put.await.expect("the task completes").expect("a healthy disk");
    }
    let syncs = member.disk.syncs() - syncs;
    // At most one sync each for the blocked entry, the remaining entries and a compaction.
    assert!((1..=3).contains(&syncs), "{syncs} syncs for {PUTS_AT_ONCE} entries");
    member.end().await;
}

/// Uses two threads so that a blocked event loop fails the test instead of hanging it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn event_loop_runs_while_the_log_is_blocked() {
    let member = begin();
    member.settled().await;
    let held = hold(member.log_gate.clone());
    let put = member.begin_put("v".into()).await;
    let syncs = member.disk.syncs();
    for _ in 0..10 {
        let read = member.node.read_barrier(Instant::now() + TIMEOUT).await;
        assert_eq!(read, Ok(()), "reads need no disk");
    }
    assert!(!put.is_finished(), "a put is acknowledged only when it is durable");
    assert_eq!(member.disk.syncs(), syncs);
    drop(held);
    assert_eq!(put.await.expect("the task completes"), Ok(()));
    member.end().await;
}

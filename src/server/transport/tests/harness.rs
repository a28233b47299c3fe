//! Test members without Raft: a peer server that records its input, and a transport.

use std::{
    collections::HashMap,
    future::Future,
    io,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    },
    time::{Duration, Instant},
};

use metcd_setup::tls::Security;

use crate::listener::{Acceptor, ServeLimits, serve};
use crate::transport::{
    Busy, Identity, Peer, PeerEvents, PeerRejection, PeerServer, PeerService, SenderIdentity, SnapshotSource, Transport,
};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use metcd_core::replica::{LeaderError, LeaderReply, LeaderRequest};
use metcd_core::sender::TransportLimits;
use parking_lot::Mutex;
use raft::eraftpb::{Entry, Message, MessageType};
use tokio::{net::TcpListener, sync::oneshot, task::JoinHandle};

pub const CLUSTER: u64 = 0xc1a5;
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the default limits with long timeouts, so that a busy machine causes no message loss.
pub fn long_timeouts() -> TransportLimits {
    TransportLimits {
        connect_timeout: TIMEOUT,
        control_timeout: TIMEOUT,
        append_timeout: TIMEOUT,
        snapshot_idle_timeout: TIMEOUT,
        ..TransportLimits::default()
    }
}

/// Waits until `holds` returns true, and panics after the timeout.
pub async fn eventually(what: &str, mut holds: impl FnMut() -> bool) {
    let begin = Instant::now();
    while !holds() {
        assert!(begin.elapsed() < TIMEOUT, "timed out waiting for: {what}");
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

/// Recorded transport events.
#[derive(Default)]
pub struct Events {
    pub unreachable: Mutex<HashMap<u64, u64>>,
    pub closed_ports: Mutex<Vec<u64>>,
    pub snapshots: Mutex<Vec<(u64, bool)>>,
    pub removed: Mutex<Vec<String>>,
    pub refused: Mutex<Vec<(u64, String)>>,
    pub answered: Mutex<Vec<Message>>,
    pub unreached: Mutex<Vec<(u64, Option<Duration>)>>,
}

impl Events {
    pub fn unreachable_count(&self, peer: u64) -> u64 {
        self.unreachable.lock().get(&peer).copied().unwrap_or(0)
    }
}

impl PeerEvents for Events {
    fn unreachable(&self, peer: u64) {
        *self.unreachable.lock().entry(peer).or_default() += 1;
    }
    fn connection_refused(&self, peer: u64) {
        self.closed_ports.lock().push(peer);
    }
    fn snapshot_sent(&self, peer: u64, ok: bool) {
        self.snapshots.lock().push((peer, ok));
    }
    fn answered(&self, _: &SenderIdentity<'_>, messages: Vec<Message>) {
        self.answered.lock().extend(messages);
    }
    fn unreached(&self, peer: u64, age: Option<Duration>) {
        self.unreached.lock().push((peer, age));
    }
    fn removed(&self, detail: String) {
        self.removed.lock().push(detail);
    }
    fn refused(&self, peer: u64, code: &str, _detail: String) {
        self.refused.lock().push((peer, code.to_owned()));
    }
}

/// A peer service that records its input.
pub struct Recorder {
    pub id: u64,
    pub stepped: Mutex<Vec<Message>>,
    pub snapshots: Mutex<Vec<(u64, u64, Vec<u8>)>>,
    pub refusal: Mutex<Option<PeerRejection>>,
    /// Boot ID. Any other known boot ID counts as later.
    pub boot: Mutex<u64>,
    pub full: AtomicBool,
    pub calls: AtomicU64,
    pub directory: tempfile::TempDir,
}

impl Recorder {
    fn new(id: u64) -> Recorder {
        Recorder {
            id,
            stepped: Mutex::default(),
            snapshots: Mutex::default(),
            refusal: Mutex::default(),
            boot: Mutex::new(1),
            full: AtomicBool::new(false),
            calls: AtomicU64::new(0),
            directory: tempfile::tempdir().expect("a directory"),
        }
    }

    pub fn indexes(&self) -> Vec<u64> {
        self.stepped.lock().iter().map(|message| message.index).collect()
    }

    pub fn files(&self) -> usize {
        std::fs::read_dir(self.directory.path()).expect("readable").count()
    }
}

impl PeerService for Recorder {
    fn admit(&self, _: &SenderIdentity<'_>) -> Result<(), PeerRejection> {
        self.refusal.lock().clone().map_or(Ok(()), Err)
    }
    fn end_if_outdated(&self, known: u64) -> bool {
        known != *self.boot.lock()
    }
    fn step(&self, _: u64, messages: Vec<Message>) -> Result<(), Busy> {
        if self.full.load(SeqCst) {
            return Err(Busy);
        }
        self.stepped.lock().extend(messages);
        Ok(())
    }
    fn call(&self, _from: u64, request: LeaderRequest, deadline: Duration) -> BoxFuture<'static, Result<LeaderReply, LeaderError>> {
        self.calls.fetch_add(1, SeqCst);
        Box::pin(async move {
            match request {
                LeaderRequest::KeepAlive { lease, .. } => Ok(LeaderReply::Lease {
                    ttl_ms: lease,
                    remaining_ms: deadline.as_millis() as u64,
                }),
                LeaderRequest::Promote { id } => Err(LeaderError::MemberNotFound { id }),
                // These requests never complete.
                LeaderRequest::TimeToLive { .. }
                | LeaderRequest::AddMember(_)
                | LeaderRequest::Remove { .. }
                | LeaderRequest::Replace { .. }
                | LeaderRequest::ReplaceLost(_)
                | LeaderRequest::Transfer { .. }
                | LeaderRequest::Progress => std::future::pending().await,
            }
        })
    }
    fn members(&self) -> serde_json::Value {
        serde_json::json!({ "answered_by": self.id })
    }
    fn snapshot_dir(&self) -> PathBuf {
        self.directory.path().to_owned()
    }
    fn verify_snapshot(&self, _: &Message, file: &Path) -> Result<(), String> {
        let bytes = std::fs::read(file).map_err(|err| err.to_string())?;
        if bytes.ends_with(b"end") { Ok(()) } else { Err("no end".into()) }
    }
    fn snapshot_received(&self, from: u64, message: Message, file: PathBuf) -> Result<(), Busy> {
        let bytes = std::fs::read(&file).expect("the file exists");
        self.snapshots
            .lock()
            .push((from, message.get_snapshot().get_metadata().index, bytes));
        std::fs::remove_file(file).expect("removable");
        Ok(())
    }
}

/// A member with a peer listener.
pub struct Node {
    pub recorder: Arc<Recorder>,
    pub address: SocketAddr,
    stop: Option<oneshot::Sender<()>>,
    task: Option<JoinHandle<()>>,
}

pub fn identity(id: u64) -> Identity {
    Identity {
        cluster_id: CLUSTER,
        member: id,
        incarnation: 100 + id,
        boot: 1,
        peer_url: format!("http://127.0.0.1:{id}").into(),
    }
}

pub fn peer_at(id: u64, url: String) -> Peer {
    Peer { id, url, boot: 0 }
}

/// Listens on a free loopback port.
pub async fn listen() -> TcpListener {
    TcpListener::bind("127.0.0.1:0").await.expect("bind")
}

impl Node {
    pub async fn start(id: u64) -> Node {
        Node::start_at(listen().await, id, long_timeouts())
    }

    /// Rejects all further Raft requests.
    pub fn reject_with(&self, code: &'static str, detail: &str) {
        let detail = detail.to_owned();
        *self.recorder.refusal.lock() = Some(PeerRejection { code, detail });
    }

    pub fn start_at(listener: TcpListener, id: u64, limits: TransportLimits) -> Node {
        Node::answering(listener, id, limits, None)
    }

    /// Starts a member that can piggyback messages on its responses.
    pub fn answering(listener: TcpListener, id: u64, limits: TransportLimits, transport: Option<Transport>) -> Node {
        Node::over(listener, None, id, limits, transport)
    }

    pub fn over(listener: TcpListener, tls: Option<Arc<Acceptor>>, id: u64, limits: TransportLimits, transport: Option<Transport>) -> Node {
        let address = listener.local_addr().expect("address");
        let recorder = Arc::new(Recorder::new(id));
        let (stop, stopped) = oneshot::channel::<()>();
        let server = PeerServer::new(recorder.clone(), identity(id), limits, transport);
        let task = tokio::spawn(serve(
            listener,
            tls,
            server,
            ServeLimits {
                shutdown_grace: Duration::ZERO,
                ..ServeLimits::default()
            },
            Arc::default(),
            async {
                let _ = stopped.await;
            },
        ));
        Node {
            recorder,
            address,
            stop: Some(stop),
            task: Some(task),
        }
    }

    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    pub fn peer(&self) -> Peer {
        peer_at(self.recorder.id, self.url())
    }

    /// Stops the listener and frees its port.
    pub async fn stop(mut self) -> SocketAddr {
        drop(self.stop.take());
        self.task.take().expect("runs").await.expect("no panic");
        self.address
    }
}

pub fn transport(id: u64, limits: TransportLimits, peers: Vec<Peer>) -> (Transport, Arc<Events>) {
    start(id, limits, Security::None, peers)
}

pub fn transport_over(id: u64, security: Security, peers: Vec<Peer>) -> (Transport, Arc<Events>) {
    start(id, long_timeouts(), security, peers)
}

/// Starts a transport without peers.
pub fn transport_as(identity: Identity, limits: TransportLimits, security: Security) -> (Transport, Arc<Events>) {
    let events = Arc::new(Events::default());
    let transport = Transport::start(identity, limits, events.clone(), tokio::runtime::Handle::current(), security).expect("a transport");
    (transport, events)
}

fn start(id: u64, limits: TransportLimits, security: Security, peers: Vec<Peer>) -> (Transport, Arc<Events>) {
    let (transport, events) = transport_as(identity(id), limits, security);
    transport.set_peers(peers);
    (transport, events)
}

pub fn message(kind: MessageType, from: u64, to: u64, index: u64) -> Message {
    let mut message = Message {
        from,
        to,
        term: 3,
        index,
        ..Message::default()
    };
    message.set_msg_type(kind);
    message
}

pub fn append(from: u64, to: u64, index: u64, bytes: usize) -> Message {
    let mut message = message(MessageType::MsgAppend, from, to, index);
    message.log_term = 3;
    message.mut_entries().push(Entry {
        index: index + 1,
        term: 3,
        data: vec![index as u8; bytes].into(),
        ..Entry::default()
    });
    message
}

pub fn snapshot_message(from: u64, to: u64, index: u64) -> Message {
    let mut message = message(MessageType::MsgSnapshot, from, to, 0);
    let metadata = message.mut_snapshot().mut_metadata();
    (metadata.index, metadata.term) = (index, 3);
    metadata.mut_conf_state().voters = vec![1, 2, 3];
    message
}

/// A snapshot source with a configurable ending.
pub struct Chunks {
    pub left: usize,
    pub size: usize,
    pub then: Ending,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Ending {
    /// Ends with the marker that the recorder verifies.
    Whole,
    Corrupt,
    Failure,
}

impl Chunks {
    /// Returns a valid snapshot of `count` chunks with `size` bytes each.
    pub fn whole(count: usize, size: usize) -> Chunks {
        Chunks {
            left: count,
            size,
            then: Ending::Whole,
        }
    }
}

impl SnapshotSource for Chunks {
    fn next_chunk(&mut self) -> io::Result<Option<Bytes>> {
        if self.left > 0 {
            self.left -= 1;
            return Ok(Some(vec![self.left as u8; self.size].into()));
        }
        match std::mem::replace(&mut self.then, Ending::Corrupt) {
            Ending::Whole => Ok(Some(Bytes::from_static(b"end"))),
            Ending::Corrupt => Ok(None),
            Ending::Failure => Err(io::Error::other("the disk failed")),
        }
    }
}

/// Runs `future`, at most for [`TIMEOUT`].
pub async fn in_time<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(TIMEOUT, future).await.expect("in time")
}

/// Returns a plain HTTP client.
pub fn client() -> reqwest::Client {
    let plain = metcd_setup::tls::no_server_config();
    let client = reqwest::Client::builder().tls_backend_preconfigured(plain).no_proxy().build();
    client.expect("a client")
}

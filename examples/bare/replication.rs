//! Replication with a fixed leader, one TCP connection per follower and one batch in flight.

use std::collections::{HashMap, VecDeque};
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::SyncSender;
use std::time::Duration;

use bytes::{BufMut as _, Bytes};
use parking_lot::Mutex;
use prost::Message;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::proto::etcdserverpb::PutRequest;
use crate::proto::mvccpb::{Event, KeyValue};
use crate::{Error, log};

const LEADER: u32 = 0;
const LENGTH_BYTES: usize = 4;
/// Idle time after which the leader announces its last commit. It is longer than the batch intervals of the benchmarks.
const IDLE_AFTER: Duration = Duration::from_millis(10);

/// The puts of one revision.
#[derive(Message)]
struct Command {
    #[prost(uint32)]
    origin: u32,
    #[prost(message, repeated)]
    puts: Vec<PutRequest>,
}

/// A message between the leader and a follower.
#[derive(Message)]
struct Packet {
    /// The next batch of the leader, or the proposals of a follower.
    #[prost(message, repeated)]
    commands: Vec<Command>,
    /// Number of batches that the leader has committed or that a follower has flushed.
    #[prost(uint64)]
    batches: u64,
    /// Number of a read round of the sender, or 0.
    #[prost(uint64)]
    read_round: u64,
    /// Number of a read round of the receiver, or 0.
    #[prost(uint64)]
    confirmed_round: u64,
}

impl Packet {
    fn new(commands: Vec<Command>, batches: u64) -> Packet {
        Packet {
            commands,
            batches,
            ..Packet::default()
        }
    }

    fn frame(&self) -> Bytes {
        let length = self.encoded_len();
        let mut frame = Vec::with_capacity(LENGTH_BYTES + length);
        frame.put_u32(length as u32);
        self.encode_raw(&mut frame);
        frame.into()
    }

    async fn read(socket: &mut BufReader<OwnedReadHalf>) -> Result<(Packet, Bytes), Error> {
        let mut body = vec![0; socket.read_u32().await? as usize];
        socket.read_exact(&mut body).await?;
        let body = Bytes::from(body);
        Ok((Packet::decode(body.clone())?, body))
    }
}

type Watcher = Box<dyn Fn(&KeyValue) + Send>;

#[derive(Default)]
pub(crate) struct State {
    pub(crate) keys: HashMap<Bytes, KeyValue>,
    /// All events in the order of their revisions.
    pub(crate) history: Vec<Event>,
    /// The watches of single keys.
    pub(crate) watchers: HashMap<Bytes, Vec<Watcher>>,
    proposals: Vec<Command>,
    /// The callers of this member's commands, in the order of the commands.
    writers: VecDeque<oneshot::Sender<i64>>,
    readers: Vec<oneshot::Sender<()>>,
}

pub(crate) struct Member {
    pub(crate) state: Mutex<State>,
    pub(crate) revision: watch::Sender<i64>,
    index: u32,
    /// Minimum time between two batches.
    interval: Duration,
    has_proposals: Notify,
    has_readers: Notify,
    /// Number of durable batches of this member, and on the leader also of the followers.
    durable: watch::Sender<[u64; 3]>,
    confirmed_round: watch::Sender<u64>,
    peers: tokio::sync::Mutex<Vec<OwnedWriteHalf>>,
    log: SyncSender<Bytes>,
}

/// Connects the members and starts the tasks of this member.
pub(crate) async fn start(index: u32, leader: &str, log_file: &Path, interval: Duration) -> Result<Arc<Member>, Error> {
    let sockets = if index == LEADER {
        let listener = TcpListener::bind(leader).await?;
        vec![listener.accept().await?.0, listener.accept().await?.0]
    } else {
        vec![timeout(Duration::from_secs(30), connect(leader)).await?]
    };
    sockets.iter().try_for_each(|socket| socket.set_nodelay(true))?;
    let (readers, writers): (Vec<_>, Vec<_>) = sockets.into_iter().map(TcpStream::into_split).unzip();
    let durable = watch::Sender::new([0; 3]);
    let member = Arc::new(Member {
        state: Mutex::default(),
        revision: watch::Sender::new(1),
        index,
        interval,
        has_proposals: Notify::new(),
        has_readers: Notify::new(),
        durable: durable.clone(),
        confirmed_round: watch::Sender::new(0),
        peers: writers.into(),
        log: log::spawn(log_file, move |count| durable.send_modify(|durable| durable[0] = count))?,
    });
    for (peer, reader) in readers.into_iter().enumerate() {
        let reader = BufReader::with_capacity(64 << 10, reader);
        match index {
            LEADER => spawn(member.clone().receive_from_follower(peer, reader)),
            _ => spawn(member.clone().receive_from_leader(reader)),
        }
    }
    spawn(member.clone().confirm_reads());
    if index == LEADER {
        spawn(member.clone().replicate());
    } else {
        spawn(member.clone().forward());
        spawn(member.clone().acknowledge());
    }
    Ok(member)
}

async fn connect(address: &str) -> TcpStream {
    loop {
        match TcpStream::connect(address).await {
            Ok(socket) => return socket,
            Err(_) => sleep(Duration::from_millis(50)).await,
        }
    }
}

fn spawn(task: impl Future<Output = Result<(), Error>> + Send + 'static) {
    tokio::spawn(async { task.await.expect("replication failed") });
}

impl Member {
    /// Returns the revision of the puts after they are applied.
    pub(crate) async fn write(&self, puts: Vec<PutRequest>) -> Result<i64, Error> {
        let (writer, applied) = oneshot::channel();
        {
            let mut state = self.state.lock();
            state.proposals.push(Command { origin: self.index, puts });
            state.writers.push_back(writer);
        }
        self.has_proposals.notify_one();
        Ok(applied.await?)
    }

    /// Waits for the next read round.
    pub(crate) async fn read_barrier(&self) -> Result<(), Error> {
        let (reader, confirmed) = oneshot::channel();
        self.state.lock().readers.push(reader);
        self.has_readers.notify_one();
        Ok(confirmed.await?)
    }

    async fn confirm_reads(self: Arc<Self>) -> Result<(), Error> {
        let (mut confirmed, mut round) = (self.confirmed_round.subscribe(), 0);
        loop {
            self.has_readers.notified().await;
            let readers = std::mem::take(&mut self.state.lock().readers);
            if readers.is_empty() {
                continue;
            }
            round += 1;
            let request = Packet {
                read_round: round,
                ..Packet::default()
            };
            // This member and one peer are a quorum.
            self.send_to(0, &request).await?;
            confirmed.wait_for(|confirmed| *confirmed >= round).await?;
            for reader in readers {
                // The client may have disconnected.
                let _ = reader.send(());
            }
        }
    }

    async fn handle_read_rounds(&self, peer: usize, packet: &Packet) -> Result<(), Error> {
        if packet.confirmed_round > 0 {
            self.confirmed_round.send_replace(packet.confirmed_round);
        }
        if packet.read_round > 0 {
            let confirmation = Packet {
                confirmed_round: packet.read_round,
                ..Packet::default()
            };
            self.send_to(peer, &confirmation).await?;
        }
        Ok(())
    }

    async fn send_to(&self, peer: usize, packet: &Packet) -> Result<(), Error> {
        Ok(self.peers.lock().await[peer].write_all(&packet.frame()).await?)
    }

    async fn send(&self, frame: &[u8]) -> Result<(), Error> {
        for peer in self.peers.lock().await.iter_mut() {
            peer.write_all(frame).await?;
        }
        Ok(())
    }

    /// Returns the queued proposals, no earlier than one interval after the last batch.
    async fn next_batch(&self, last: &mut Instant) -> Vec<Command> {
        while self.state.lock().proposals.is_empty() {
            self.has_proposals.notified().await;
        }
        if !self.interval.is_zero() {
            sleep_until(*last + self.interval).await;
            *last = Instant::now();
        }
        std::mem::take(&mut self.state.lock().proposals)
    }

    fn apply(&self, commands: Vec<Command>) {
        let (mut state, mut revision) = (self.state.lock(), *self.revision.borrow());
        for command in commands {
            revision += 1;
            for PutRequest { key, value, .. } in command.puts {
                let stored = state.keys.entry(key.clone()).or_default();
                let kv = KeyValue {
                    create_revision: if stored.version == 0 { revision } else { stored.create_revision },
                    mod_revision: revision,
                    version: stored.version + 1,
                    key,
                    value,
                    lease: 0,
                };
                let previous = std::mem::replace(stored, kv.clone());
                for watcher in state.watchers.get(&kv.key).into_iter().flatten() {
                    watcher(&kv);
                }
                state.history.push(Event {
                    kv: Some(kv),
                    prev_kv: Some(previous).filter(|previous| previous.version > 0),
                    ..Event::default()
                });
            }
            if command.origin == self.index
                && let Some(writer) = state.writers.pop_front()
            {
                // The client may have disconnected.
                let _ = writer.send(revision);
            }
        }
        self.revision.send_replace(revision);
    }

    // ---- leader

    async fn replicate(self: Arc<Self>) -> Result<(), Error> {
        let (mut durable, mut last, mut committed) = (self.durable.subscribe(), Instant::now(), 0);
        loop {
            if let Ok(commands) = timeout(IDLE_AFTER, self.next_batch(&mut last)).await {
                let is_local = commands.iter().all(|command| command.origin == LEADER);
                let packet = Packet::new(commands, committed);
                let frame = packet.frame();
                self.log.send(frame.clone())?;
                self.send(&frame).await?;
                committed += 1;
                let has_quorum = |durable: &[u64; 3]| durable.iter().filter(|count| **count >= committed).count() >= 2;
                durable.wait_for(has_quorum).await?;
                self.apply(packet.commands);
                if is_local {
                    // The next batch announces the commit.
                    continue;
                }
            }
            self.send(&Packet::new(Vec::new(), committed).frame()).await?;
        }
    }

    async fn receive_from_follower(self: Arc<Self>, peer: usize, mut socket: BufReader<OwnedReadHalf>) -> Result<(), Error> {
        loop {
            let (packet, _) = Packet::read(&mut socket).await?;
            if packet.batches > 0 {
                self.durable.send_modify(|durable| durable[1 + peer] = packet.batches);
            } else if packet.commands.is_empty() {
                self.handle_read_rounds(peer, &packet).await?;
            } else {
                self.state.lock().proposals.extend(packet.commands);
                self.has_proposals.notify_one();
            }
        }
    }

    // ---- follower

    async fn forward(self: Arc<Self>) -> Result<(), Error> {
        let mut last = Instant::now();
        loop {
            let commands = self.next_batch(&mut last).await;
            self.send(&Packet::new(commands, 0).frame()).await?;
        }
    }

    async fn acknowledge(self: Arc<Self>) -> Result<(), Error> {
        let mut durable = self.durable.subscribe();
        loop {
            durable.changed().await?;
            let batches = durable.borrow_and_update()[0];
            self.send(&Packet::new(Vec::new(), batches).frame()).await?;
        }
    }

    async fn receive_from_leader(self: Arc<Self>, mut socket: BufReader<OwnedReadHalf>) -> Result<(), Error> {
        let (mut uncommitted, mut applied) = (VecDeque::new(), 0);
        loop {
            let (packet, body) = Packet::read(&mut socket).await?;
            self.handle_read_rounds(0, &packet).await?;
            if !packet.commands.is_empty() {
                self.log.send(body)?;
                uncommitted.push_back(packet.commands);
            }
            while applied < packet.batches {
                self.apply(uncommitted.pop_front().ok_or("the commit precedes its batch")?);
                applied += 1;
            }
        }
    }
}

//! Fault-injecting proxies between peers. Each member advertises its proxy, which identifies the sender from a connection's first request.
//! Each direction of a link can therefore be blocked separately. With peer TLS, the proxies share the peer secret.

use std::collections::{HashMap, HashSet};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, split};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::{TlsAcceptor, TlsConnector};

/// Both ends of peer TLS.
pub type PeerTls = (TlsAcceptor, TlsConnector);

/// (from, to)
pub type Link = (u64, u64);

/// Blocked and slow links.
pub struct Links {
    cut: watch::Sender<HashSet<Link>>,
    /// Delay per chunk on all links to and from a member.
    slow: Mutex<HashMap<u64, Duration>>,
    /// The members of a second site, and the round trip between the sites.
    remote_site: Mutex<(Vec<u64>, Duration)>,
    /// Members that receive no appends, but all other messages.
    starved: Mutex<HashSet<u64>>,
    /// The forwarded bytes of all links, during [`Links::record`].
    recording: Mutex<Option<Vec<u8>>>,
    ports: Mutex<HashMap<u64, u16>>,
    tls: Option<PeerTls>,
}

trait Connection: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Connection for T {}

impl Links {
    pub fn new(tls: Option<PeerTls>) -> Arc<Links> {
        Arc::new(Links {
            tls,
            cut: watch::Sender::new(HashSet::new()),
            slow: Mutex::default(),
            remote_site: Mutex::default(),
            starved: Mutex::default(),
            recording: Mutex::default(),
            ports: Mutex::default(),
        })
    }

    /// Starts the proxy for member `id` and returns the URL to advertise.
    pub fn listen(self: &Arc<Links>, id: u64, target: u16) -> String {
        let listener = std::net::TcpListener::bind(SocketAddrV4::new(Ipv4Addr::LOCALHOST, crate::free_port())).unwrap();
        listener.set_nonblocking(true).unwrap();
        let port = listener.local_addr().unwrap().port();
        self.ports.lock().insert(id, port);
        let listener = TcpListener::from_std(listener).unwrap();
        let links = self.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(links.clone().carry(stream, id, target));
            }
        });
        format!("http://127.0.0.1:{port}")
    }

    /// Blocks all links of `id` in both directions.
    pub fn isolate(&self, id: u64, others: &[u64]) {
        self.cut.send_modify(|cut| {
            for &other in others.iter().filter(|&&other| other != id) {
                cut.insert((id, other));
                cut.insert((other, id));
            }
        });
    }

    /// Blocks one direction.
    pub fn cut_one_way(&self, from: u64, to: u64) {
        self.cut.send_modify(|cut| {
            cut.insert((from, to));
        });
    }

    /// Blocks these directions and heals all other links.
    pub fn cut_exactly(&self, links: HashSet<Link>) {
        self.cut.send_replace(links);
    }

    pub fn heal(&self) {
        self.cut.send_modify(HashSet::clear);
    }

    /// Delays all links of a member. [`Duration::ZERO`] removes the delay.
    pub fn slow_down(&self, id: u64, delay: Duration) {
        self.slow.lock().insert(id, delay);
    }

    /// Adds latency between these members and all other members. Unlike [`slow_down`](Self::slow_down), it does not limit the throughput.
    pub fn set_remote_site(&self, ids: &[u64], round_trip: Duration) {
        *self.remote_site.lock() = (ids.to_vec(), round_trip);
    }

    /// Returns the time at which data that is sent now arrives. `None` within a site.
    fn arrival(&self, (from, to): Link) -> Option<Instant> {
        let (ids, round_trip) = &*self.remote_site.lock();
        (ids.contains(&from) != ids.contains(&to)).then(|| Instant::now() + *round_trip / 2)
    }

    /// Breaks the append streams to exactly these members. Heartbeats, votes and reads still pass.
    pub fn starve(&self, ids: &[u64]) {
        *self.starved.lock() = ids.iter().copied().collect();
    }

    /// Returns the traffic of all links during `action`. The chunks of different connections are interleaved.
    pub async fn record(&self, action: impl Future<Output = ()>) -> String {
        *self.recording.lock() = Some(Vec::new());
        action.await;
        let bytes = self.recording.lock().take().unwrap();
        String::from_utf8_lossy(&bytes).into_owned()
    }

    fn note_traffic(&self, chunk: &[u8]) {
        if let Some(bytes) = self.recording.lock().as_mut() {
            bytes.extend_from_slice(chunk);
        }
    }

    fn is_starved(&self, to: u64) -> bool {
        self.starved.lock().contains(&to)
    }

    fn delay(&self, (from, to): Link) -> Duration {
        let slow = self.slow.lock();
        let of = |id| slow.get(&id).copied().unwrap_or_default();
        of(from).max(of(to))
    }

    /// Forwards one direction until either side closes.
    async fn pump(&self, link: Link, has_appends: bool, from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) {
        // A link within a site buffers almost nothing, so that a slow receiver still slows down the sender.
        let (sender, mut in_flight) = mpsc::channel(if self.arrival(link).is_some() { 256 } else { 1 });
        let deliver = async move {
            while let Some((arrival, chunk)) = in_flight.recv().await {
                wait_until(arrival).await;
                if to.write_all(Vec::as_slice(&chunk)).await.is_err() || to.flush().await.is_err() {
                    return;
                }
            }
            // The other side may have closed already.
            let _ = to.shutdown().await;
        };
        tokio::join!(self.take(link, has_appends, from, sender), deliver);
    }

    /// Reads chunks and schedules their arrival.
    async fn take(
        &self,
        link: Link,
        has_appends: bool,
        mut from: impl AsyncRead + Unpin,
        in_flight: mpsc::Sender<(Option<Instant>, Vec<u8>)>,
    ) {
        let mut chunk = vec![0; 64 * 1024];
        while let Ok(count @ 1..) = from.read(&mut chunk).await {
            if has_appends && self.is_starved(link.1) {
                break;
            }
            self.note_traffic(&chunk[..count]);
            let delay = self.delay(link);
            if !delay.is_zero() {
                tokio::time::sleep(delay).await;
            }
            if in_flight.send((self.arrival(link), chunk[..count].to_vec())).await.is_err() {
                return;
            }
        }
    }

    async fn accepted(&self, socket: TcpStream) -> std::io::Result<Box<dyn Connection>> {
        socket.set_nodelay(true)?;
        Ok(match &self.tls {
            Some((acceptor, _)) => Box::new(acceptor.accept(socket).await?),
            None => Box::new(socket),
        })
    }

    async fn connected(&self, target: u16) -> std::io::Result<Box<dyn Connection>> {
        let socket = TcpStream::connect(SocketAddrV4::new(Ipv4Addr::LOCALHOST, target)).await?;
        socket.set_nodelay(true)?;
        Ok(match &self.tls {
            Some((_, connector)) => {
                let name = ServerName::from(std::net::IpAddr::from(Ipv4Addr::LOCALHOST));
                Box::new(connector.connect(name, socket).await?)
            }
            None => Box::new(socket),
        })
    }

    async fn carry(self: Arc<Links>, socket: TcpStream, to: u64, target: u16) {
        let Ok(mut inbound) = self.accepted(socket).await else { return };
        let mut head = Vec::new();
        let from = loop {
            if let Some(from) = sender(&head).filter(|_| head.windows(4).any(|end| end == b"\r\n\r\n")) {
                break from;
            }
            if head.len() > 16 * 1024 || !matches!(inbound.read_buf(&mut head).await, Ok(1..)) {
                return;
            }
        };
        let mut cut = self.cut.subscribe();
        if cut.borrow().contains(&(from, to)) {
            return black_hole(inbound).await;
        }
        // A connection belongs to one stream.
        let has_appends = String::from_utf8_lossy(&head).contains("metcd-stream:");
        if has_appends && self.is_starved(to) {
            return;
        }
        wait_until(self.arrival((from, to))).await;
        let Ok(mut outbound) = self.connected(target).await else { return };
        self.note_traffic(&head);
        if outbound.write_all(&head).await.is_err() || outbound.flush().await.is_err() {
            return;
        }
        let (inbound_read, inbound_write) = split(inbound);
        let (outbound_read, outbound_write) = split(outbound);
        let there = self.pump((from, to), has_appends, inbound_read, outbound_write);
        let back = self.pump((to, from), false, outbound_read, inbound_write);
        tokio::select! {
            _ = async { tokio::join!(there, back) } => {}
            _ = cut.wait_for(|cut| cut.contains(&(from, to))) => {}
        }
    }
}

async fn wait_until(time: Option<Instant>) {
    if let Some(time) = time {
        tokio::time::sleep_until(time).await;
    }
}

/// Discards all input without responding.
async fn black_hole(mut stream: impl AsyncRead + Unpin) {
    let mut sink = [0; 4096];
    while matches!(stream.read(&mut sink).await, Ok(1..)) {}
}

fn sender(head: &[u8]) -> Option<u64> {
    let text = String::from_utf8_lossy(head);
    let (_, rest) = text.split_once(";from=")?;
    let (from, _) = rest.split_once(';')?;
    from.parse().ok()
}

//! A proxy in front of one member, with the faults of a network.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use crate::transport::Peer;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use super::harness::{Node, eventually};

#[derive(Default)]
pub struct Faults {
    /// Sent instead of forwarding a duplex request.
    pub duplex_response: Option<&'static str>,
    pub duplex_requests: usize,
    /// Delay for each chunk of a duplex request.
    pub duplex_delay: Duration,
    /// From the first duplex request on, all requests have that delay, as on a link that has filled up.
    pub delays_all: bool,
    /// Duplex requests that their sender has closed.
    pub closed_duplex_requests: usize,
    /// The next occurrence of this text loses a bit of its last byte.
    pub corrupts: Option<&'static str>,
    /// Delay for each 16 KiB of appends.
    pub append_delay: Duration,
    pub holds_appends: bool,
    /// Silences all connections without appends.
    pub passes_only_appends: bool,
    connections: usize,
    /// The connections up to this number are silent.
    forgotten: usize,
}

pub struct Proxy {
    pub peer: Peer,
    pub faults: Arc<Mutex<Faults>>,
}

impl Proxy {
    pub async fn start(node: &Node) -> Proxy {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let faults = Arc::new(Mutex::new(Faults::default()));
        let shared = faults.clone();
        let address = node.address;
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await
                && let Ok(node) = TcpStream::connect(address).await
            {
                let mut faults = shared.lock();
                faults.connections += 1;
                tokio::spawn(carry(client, node, faults.connections, shared.clone()));
            }
        });
        let peer = Peer { url, ..node.peer() };
        Proxy { peer, faults }
    }

    /// Silences the open connections, like a firewall that has lost its state.
    pub fn forget_connections(&self) {
        let mut faults = self.faults.lock();
        faults.forgotten = faults.connections;
    }
}

impl Faults {
    fn corrupt(&mut self, chunk: &mut [u8]) {
        if let Some(text) = self.corrupts
            && let Some(at) = find(chunk, text)
        {
            chunk[at + text.len() - 1] ^= 1;
            self.corrupts = None;
        }
    }
}

fn find(chunk: &[u8], text: &str) -> Option<usize> {
    chunk.windows(text.len()).position(|part| part == text.as_bytes())
}

async fn carry(mut client: TcpStream, mut node: TcpStream, number: usize, faults: Arc<Mutex<Faults>>) -> io::Result<()> {
    client.set_nodelay(true)?;
    node.set_nodelay(true)?;
    let mut request = vec![0; 16 << 10];
    let mut response = vec![0; 16 << 10];
    let mut has_appends = false;
    let mut is_duplex = false;
    loop {
        let chunk = tokio::select! {
            biased;
            length = node.read(&mut response) => {
                let chunk = &mut response[..length?];
                if chunk.is_empty() {
                    return Ok(());
                }
                faults.lock().corrupt(chunk);
                client.write_all(chunk).await?;
                continue;
            }
            length = client.read(&mut request) => &mut request[..length?],
        };
        has_appends = has_appends || find(chunk, "metcd-stream:").is_some();
        if chunk.is_empty() && is_duplex {
            faults.lock().closed_duplex_requests += 1;
        }
        if chunk.is_empty() || number <= faults.lock().forgotten {
            break;
        }
        if chunk.starts_with(b"POST /raft/stream") {
            is_duplex = true;
            faults.lock().duplex_requests += 1;
            let response = faults.lock().duplex_response;
            if let Some(response) = response {
                client.write_all(response.as_bytes()).await?;
                break;
            }
        }
        let delay = faults.lock().duplex_delay;
        let is_link_full = faults.lock().delays_all;
        let has_seen_duplex = faults.lock().duplex_requests > 0;
        if (is_duplex || (is_link_full && has_seen_duplex)) && !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        if has_appends {
            eventually("the release of the appends", || !faults.lock().holds_appends).await;
            let delay = faults.lock().append_delay;
            if !delay.is_zero() {
                tokio::time::sleep(delay).await;
            }
        } else if faults.lock().passes_only_appends {
            break;
        }
        faults.lock().corrupt(chunk);
        node.write_all(chunk).await?;
    }
    tokio::io::copy(&mut client, &mut tokio::io::sink()).await.map(drop)
}

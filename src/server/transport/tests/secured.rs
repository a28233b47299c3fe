//! Peer TLS with a shared secret, and senders without that secret.

use std::sync::Arc;

use metcd_setup::tls::{Gauge, PeerKeys, PeerSecret, Security};

use crate::listener::Acceptor;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use super::duplex::{check_arrival, duplex_batches, keep_busy};
use super::harness::*;

/// The keys of a new secret.
fn keys() -> Arc<PeerKeys> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), PeerSecret::random().reveal()).unwrap();
    PeerKeys::open(file.path()).unwrap()
}

fn security(keys: &Arc<PeerKeys>, plain: Option<Gauge>) -> Security {
    Security::ByKeys {
        config: keys.client_config().unwrap(),
        keys: keys.clone(),
        plain,
    }
}

async fn secured_node(id: u64, keys: &Arc<PeerKeys>) -> Node {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let acceptor = Arc::new(Acceptor::new(keys.server_config().unwrap(), false));
    Node::over(listener, Some(acceptor), id, long_timeouts(), None)
}

#[tokio::test]
async fn peer_tls_rejects_wrong_secrets_plaintext_and_replays() {
    let keys_of_members = keys();
    let node = secured_node(2, &keys_of_members).await;
    // Record the sender's first connection in a proxy.
    let way = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("https://{}", way.local_addr().unwrap());
    let (recorded, address) = (Arc::new(Mutex::new(Vec::new())), node.address);
    let record = recorded.clone();
    tokio::spawn(async move {
        let (client, _) = way.accept().await.unwrap();
        let ((mut from, mut back), server) = (client.into_split(), TcpStream::connect(address).await.unwrap());
        let (mut responses, mut to) = server.into_split();
        tokio::spawn(async move { tokio::io::copy(&mut responses, &mut back).await });
        let mut buffer = [0; 4096];
        while let Ok(length @ 1..) = from.read(&mut buffer).await {
            record.lock().extend_from_slice(&buffer[..length]);
            to.write_all(&buffer[..length]).await.unwrap();
        }
    });
    let peer = peer_at(2, url);
    let (transport, _) = transport_over(1, security(&keys_of_members, None), vec![peer]);
    transport.send(vec![append(1, 2, 7, 10)]);
    eventually("the message", || node.recorder.indexes() == [7]).await;

    let mut again = TcpStream::connect(address).await.unwrap();
    let bytes = recorded.lock().clone();
    again.write_all(&bytes).await.unwrap();
    // The replay fails with a TLS alert or a reset.
    let _ = in_time(again.read_to_end(&mut Vec::new())).await;

    let (stranger, events) = transport_over(1, security(&keys(), None), vec![node.peer()]);
    stranger.send(vec![append(1, 2, 8, 10)]);
    eventually("the wrong secret to be rejected", || events.unreachable_count(2) > 0).await;
    let (plain, events) = transport_over(1, Security::None, vec![node.peer()]);
    plain.send(vec![append(1, 2, 9, 10)]);
    eventually("plaintext HTTP to be rejected", || events.unreachable_count(2) > 0).await;
    assert_eq!(node.recorder.indexes(), [7]);
}

#[tokio::test]
async fn plaintext_is_used_only_if_allowed() {
    // Simulates a member without TLS or a downgrade attempt.
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let heard = Arc::new(Mutex::new(Vec::new()));
    let hear = heard.clone();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut first = [0; 4];
            if stream.read_exact(&mut first).await.is_ok() {
                hear.lock().push(first);
            }
            let _ = stream
                .write_all(b"HTTP/1.1 400 Bad Request\r\ncontent-length: 0\r\nconnection: close\r\n\r\n")
                .await;
        }
    });
    let peer = || vec![peer_at(2, url.clone())];
    let (strict, events) = transport_over(1, security(&keys(), None), peer());
    for index in 0.. {
        strict.send(vec![append(1, 2, index, 10)]);
        tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        if events.unreachable_count(2) > 3 && heard.lock().len() > 2 {
            break;
        }
    }
    assert!(heard.lock().iter().all(|first| first[0] == 22), "{:?}", heard.lock());
    strict.set_peers(Vec::new());

    let plain = Gauge::default();
    let (lenient, _) = transport_over(1, security(&keys(), Some(plain)), peer());
    lenient.send(vec![append(1, 2, 1, 10)]);
    eventually("a plaintext request", || heard.lock().contains(b"POST")).await;
}

#[tokio::test]
async fn duplex_requests_use_peer_tls() {
    let keys = keys();
    let node = secured_node(2, &keys).await;
    let (transport, _) = transport_over(1, security(&keys, None), vec![node.peer()]);
    let sent = keep_busy(&transport, "a duplex request", || duplex_batches(&transport) > 50).await;
    check_arrival(&node, &transport, sent).await;
}

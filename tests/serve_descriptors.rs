//! Exhaustion of file descriptors. These tests have their own binary because the limit is per process.

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use axum::{Router, routing::get};
use metcd_harness::eventually;
use metcd_server::listener::{OpenFiles, ServeLimits, ServeStats, serve};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    time::timeout,
};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Serializes the tests, because they share the descriptor table.
static TURN: Mutex<()> = Mutex::new(());

fn alone(test: impl Future<Output = ()>) {
    let _turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.expect("a runtime").block_on(test);
}

#[test]
fn listener_recovers_from_descriptor_exhaustion() {
    alone(out_of_descriptors());
}

#[test]
fn connections_near_the_descriptor_limit_get_429() {
    alone(few_descriptors());
}

fn open_descriptors() -> u64 {
    std::fs::read_dir("/proc/self/fd").expect("procfs").count() as u64
}

/// Sets the soft limit of this process.
fn limit_descriptors(soft: u64) {
    let maximum = getrlimit(Resource::Nofile).maximum;
    let limit = Rlimit {
        current: Some(soft),
        maximum,
    };
    setrlimit(Resource::Nofile, limit).expect("a limit may be lowered");
}

fn serve_hello(listener: TcpListener, limits: ServeLimits) -> Arc<ServeStats> {
    let stats = Arc::new(ServeStats::default());
    let router = Router::new().route("/", get(|| async { "hello" }));
    tokio::spawn(serve(listener, None, router, limits, stats.clone(), std::future::pending()));
    stats
}

async fn out_of_descriptors() {
    let before = getrlimit(Resource::Nofile).current.expect("a limit");
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
    let address = listener.local_addr().expect("address");
    let mut clients = Vec::new();
    for _ in 0..30 {
        clients.push(TcpStream::connect(address).await.expect("queued in the backlog"));
    }
    limit_descriptors(open_descriptors() + 10);
    let stats = serve_hello(listener, ServeLimits::default());
    let begin = Instant::now();
    let has_failed = async || (stats.view().accept_errors >= 3).then_some(());
    eventually("the listener to run out of descriptors", TIMEOUT, has_failed).await;
    assert!(
        begin.elapsed() >= Duration::from_millis(200),
        "the listener retries without a delay"
    );
    // Closing the accepted connections frees descriptors.
    clients.drain(..20);
    let client = clients.last_mut().expect("some are left");
    client
        .write_all(b"GET / HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n")
        .await
        .expect("sent");
    let mut response = String::new();
    timeout(TIMEOUT, client.read_to_string(&mut response))
        .await
        .expect("in time")
        .expect("a response");
    assert!(response.ends_with("hello"), "{response}");
    limit_descriptors(before);
}

/// Sends a request and returns the first bytes of the response.
async fn ask(client: &mut TcpStream) -> String {
    let request = b"GET / HTTP/1.1\r\nhost: a\r\n\r\n";
    // The connection may already be closed.
    let _ = client.write_all(request).await;
    let mut response = vec![0; 4096];
    let read = timeout(TIMEOUT, client.read(&mut response)).await.expect("in time");
    String::from_utf8_lossy(&response[..read.unwrap_or(0)]).into_owned()
}

async fn few_descriptors() {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
    let address = listener.local_addr().expect("address");
    let serving = open_descriptors() + 20;
    let limits = ServeLimits {
        open_files: OpenFiles {
            serving,
            answering: serving + 10,
        },
        ..ServeLimits::default()
    };
    let stats = serve_hello(listener, limits);
    // Each connection uses two descriptors of this process.
    let (mut served, mut rejected) = (Vec::new(), 0);
    for _ in 0..20 {
        let mut client = TcpStream::connect(address).await.expect("connect");
        let response = ask(&mut client).await;
        if response.ends_with("hello") {
            served.push(client);
        } else {
            assert!(
                response.starts_with("HTTP/1.1 429 ") && response.contains("overloaded"),
                "{response}"
            );
            rejected += 1;
        }
    }
    assert!((5..=12).contains(&served.len()) && rejected >= 8, "{} served", served.len());
    assert_eq!(stats.view().turned_away, rejected);
    // With more open files, rejected connections are closed without lingering.
    let files: Vec<_> = (0..20).map(|_| std::fs::File::open("/dev/null").expect("a file")).collect();
    let mut client = TcpStream::connect(address).await.expect("connect");
    let response = ask(&mut client).await;
    assert!(response.is_empty() || response.starts_with("HTTP/1.1 429 "), "{response}");
    drop((files, client));
    assert!(
        ask(&mut served[0]).await.ends_with("hello"),
        "existing connections are still served"
    );
    served.clear();
    eventually("a response after all connections were closed", TIMEOUT, async || {
        let mut client = TcpStream::connect(address).await.expect("connect");
        ask(&mut client).await.ends_with("hello").then_some(())
    })
    .await;
}

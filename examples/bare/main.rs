//! A control for the benchmarks: three processes that do only the I/O of a replicated key-value server.
//!
//! A write is sent to both followers, flushed by each member, and acknowledged after two flushes. A read or a renewal waits for one
//! round trip. The program has no Raft, validation, authentication, checksums, snapshots or recovery, and member 0 is always the leader.
//! Each member has one network thread and one log thread. The difference from metcd is therefore the cost of metcd's own code.
//!
//! usage: bare INDEX CLIENT_ADDRESS LEADER_ADDRESS LOG_FILE BATCH_INTERVAL_MS

mod log;
#[path = "../../src/etcd_proto/mod.rs"]
mod proto;
mod replication;
mod service;

use std::sync::Arc;
use std::time::Duration;

use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use tokio::net::TcpListener;

type Error = Box<dyn std::error::Error + Send + Sync>;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [index, client_address, leader_address, log_file, interval_ms] = &arguments[..] else {
        return Err("usage: bare INDEX CLIENT_ADDRESS LEADER_ADDRESS LOG_FILE BATCH_INTERVAL_MS".into());
    };
    let interval = Duration::from_millis(interval_ms.parse()?);
    let member = replication::start(index.parse()?, leader_address, log_file.as_ref(), interval).await?;
    let listener = TcpListener::bind(client_address).await?;
    loop {
        let (socket, _) = listener.accept().await?;
        socket.set_nodelay(true)?;
        let member = Arc::clone(&member);
        let service = service_fn(move |request| service::respond(member.clone(), request));
        tokio::spawn(async move {
            let builder = auto::Builder::new(TokioExecutor::new());
            builder.serve_connection(TokioIo::new(socket), service).await
        });
    }
}

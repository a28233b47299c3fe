//! gRPC connections: pauses, unusual requests that etcd accepts, and resource limits.

mod client;
mod leaderless;
mod limits;
mod new_watches;
mod pauses;
mod requests;

use metcd_harness::{Cluster, Setup};

use self::client::Client;

const OK: Option<u8> = Some(0);
const INVALID_ARGUMENT: Option<u8> = Some(3);
const DEADLINE_EXCEEDED: Option<u8> = Some(4);
const RESOURCE_EXHAUSTED: Option<u8> = Some(8);
const UNIMPLEMENTED: Option<u8> = Some(12);
const INTERNAL: Option<u8> = Some(13);
const UNAVAILABLE: Option<u8> = Some(14);

/// A range or put request for the key `a`.
const KEY_A: &[u8] = b"\x0a\x01a";
/// A request that creates a watch of the key `a`.
const WATCH_A: &[u8] = b"\x0a\x03\x0a\x01a";
/// A request that grants lease 7 for an hour.
const GRANT_7: &[u8] = b"\x08\x90\x1c\x10\x07";
const RENEW_7: &[u8] = b"\x08\x07";

/// Returns whether the gRPC service `readiness` is `SERVING`.
pub fn is_ready(port: u16) -> bool {
    match &Client::connect(port).call(client::HEALTH, &client::field(1, b"readiness")).messages[..] {
        [status] => status == b"\x08\x01",
        other => panic!("{other:?}"),
    }
}

/// Starts a cluster without TLS and connects to member 1.
async fn start(setup: Setup) -> (Cluster, Client) {
    let mut cluster = Cluster::start(setup.set("limits.request_timeout=60s")).await;
    let client = Client::connect(cluster.node(1).client_port);
    (cluster, client)
}

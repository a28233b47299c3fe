//! With authentication, a new watch neither ends nor delays the other watches of its stream, and misses no revocation.

use std::time::Duration;

use metcd_harness::{SOON, eventually};
use reqwest::Method;
use serde_json::{Value, json};

use super::client::*;
use super::limits::{connect, enable_authentication};
use super::*;

const WATCH_B: &[u8] = b"\x0a\x03\x0a\x01b";
/// Like [`WATCH_A`], from revision 1.
const WATCH_HISTORY_OF_A: &[u8] = b"\x0a\x05\x0a\x01a\x18\x01";
const REQUEST_PROGRESS: &[u8] = b"\x1a\x00";

#[derive(prost::Message)]
struct WatchResponse {
    #[prost(bool, tag = "3")]
    created: bool,
    #[prost(bool, tag = "4")]
    canceled: bool,
    #[prost(bytes = "vec", repeated, tag = "11")]
    events: Vec<Vec<u8>>,
}

/// Takes the next message of the stream, and returns its kind.
fn next(client: &mut Client, stream: u32) -> &'static str {
    if client.wait(stream, |response| !response.messages.is_empty()).messages.is_empty() {
        return "end";
    }
    let message = client.responses.get_mut(&stream).unwrap().messages.remove(0);
    match prost::Message::decode(&message[..]).unwrap() {
        WatchResponse { canceled: true, .. } => "canceled",
        WatchResponse { created: true, .. } => "created",
        WatchResponse { events, .. } if events.is_empty() => "progress",
        WatchResponse { .. } => "events",
    }
}

/// Repeats a request until it succeeds.
async fn administer(cluster: &Cluster, member: u64, root: &str, path: &str, body: Value) {
    eventually(path, SOON, async || {
        let request = cluster.http.request(Method::POST, format!("{}/v3/{path}", cluster.url(member)));
        let request = request.header("authorization", root).header("grpc-timeout", "60S");
        request.json(&body).send().await.ok()?.error_for_status().ok()
    })
    .await;
}

/// Member 2 leads, the key `a` exists, and `guest` can read it. Returns the tokens of `root` and `guest`.
async fn prepare(cluster: &Cluster) -> [String; 2] {
    cluster.have_lead(2, 2).await;
    let [root, guest] = enable_authentication(cluster).await;
    for (path, body) in [
        ("auth/role/add", json!({ "name": "reader" })),
        ("auth/role/grant", json!({ "name": "reader", "perm": { "key": "YQ==" } })),
        ("auth/user/grant", json!({ "user": "guest", "role": "reader" })),
        ("kv/put", json!({ "key": "YQ==" })),
    ] {
        administer(cluster, 1, &root, path, body).await;
    }
    [root, guest]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_watch_on_an_isolated_member_keeps_the_others() {
    let mut cluster = Cluster::start(Setup::of(3).proxied().set("limits.request_timeout=3s")).await;
    let [root, guest] = prepare(&cluster).await;
    let mut client = connect(&mut cluster, Some(&guest));
    cluster.links.isolate(1, &[2, 3]);
    let stream = client.open(WATCH);
    let history = client.open(WATCH);
    for (stream, request) in [(stream, WATCH_A), (history, WATCH_HISTORY_OF_A)] {
        client.send(stream, request);
        assert_eq!(next(&mut client, stream), "created");
    }

    // Member 1 does not know this permission, and must not reject the watch.
    administer(
        &cluster,
        2,
        &root,
        "auth/role/grant",
        json!({ "name": "reader", "perm": { "key": "Yg==" } }),
    )
    .await;
    client.send(stream, WATCH_B);
    client.send(stream, REQUEST_PROGRESS);
    assert_eq!(next(&mut client, stream), "progress");
    // A stream without another watch ends, which shows that the request timeout has passed.
    let other = client.open(WATCH);
    client.send(other, WATCH_B);
    assert_eq!(client.wait(other, |_| false).status, UNAVAILABLE);
    // The member could have missed a revocation.
    client.expect_messages(history, 0);

    cluster.links.heal();
    assert_eq!(next(&mut client, history), "events");
    assert_eq!(next(&mut client, stream), "created");
    administer(&cluster, 2, &root, "kv/put", json!({ "key": "YQ==" })).await;
    assert_eq!(next(&mut client, stream), "events");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_watch_on_a_lagging_member_gets_no_event_after_a_revocation() {
    let mut cluster = Cluster::start(Setup::of(3).proxied().steady()).await;
    let [root, guest] = prepare(&cluster).await;
    let mut client = connect(&mut cluster, Some(&guest));
    cluster.links.set_remote_site(&[1], Duration::from_secs(1));
    administer(&cluster, 2, &root, "auth/user/revoke", json!({ "name": "guest", "role": "reader" })).await;
    let stream = client.open(WATCH);
    client.send(stream, WATCH_HISTORY_OF_A);
    let mut messages = std::iter::repeat_with(|| next(&mut client, stream));
    assert_eq!(messages.find(|kind| *kind != "created"), Some("canceled"));
    let is_audit = |line: &str| line.contains("Watch/Watch") && line.contains("refused");
    eventually("the audit record", metcd_harness::SOON, async || {
        cluster.node(1).log_text().lines().any(is_audit).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn progress_request_is_served_when_the_watches_have_caught_up() {
    let (_cluster, mut client) = start(Setup::of(1)).await;
    assert_eq!(client.call(PUT, KEY_A).status, OK);
    // The member handles the request before or after the event, at random.
    for _ in 0..50 {
        let stream = client.open(WATCH);
        for request in [WATCH_B, WATCH_HISTORY_OF_A, REQUEST_PROGRESS] {
            client.send(stream, request);
        }
        let messages = [(); 4].map(|()| next(&mut client, stream));
        assert_eq!(messages, ["created", "created", "events", "progress"]);
    }

    // A watch that starts at revision 99 delays the response until it is canceled.
    let stream = client.open(WATCH);
    for request in [&b"\x0a\x05\x0a\x01b\x18\x63"[..], WATCH_A, REQUEST_PROGRESS] {
        client.send(stream, request);
    }
    assert_eq!([(); 2].map(|()| next(&mut client, stream)), ["created"; 2]);
    assert_eq!(client.call(PUT, KEY_A).status, OK);
    assert_eq!(next(&mut client, stream), "events");
    client.send(stream, b"\x12\x00");
    assert_eq!([(); 2].map(|()| next(&mut client, stream)), ["canceled", "progress"]);
}

//! Per-user shares of the proposal queue.

use metcd_harness::{Cluster, Setup};
use reqwest::Method;
use serde_json::json;
use tokio::task::JoinSet;

#[tokio::test]
async fn pending_writes_of_one_user_do_not_block_other_users() {
    let mut cluster = Cluster::start(Setup::of(2).set("raft.proposal_queue=8")).await;
    let admin = async |method, path: &str, body| {
        let (status, response) = cluster.call(method, 1, &format!("/v1/auth{path}?timeout=60s"), Some(body)).await;
        assert!((200..300).contains(&status), "{path}: {response}");
        response
    };
    admin(
        Method::PUT,
        "/roles/app",
        json!({"permissions": [{"access": "write", "prefix": ""}]}),
    )
    .await;
    let mut tokens = Vec::new();
    for (user, role) in [("alice", "app"), ("guest", "monitor"), ("bob", "app"), ("root", "root")] {
        admin(Method::PUT, &format!("/users/{user}"), json!({"roles": [role]})).await;
        let created = admin(Method::POST, "/tokens", json!({"user": user})).await;
        tokens.push(created["token"].as_str().unwrap().to_owned());
    }
    admin(Method::PUT, "", json!({"enabled": true})).await;
    let [alice, guest, bob, root] = <[String; 4]>::try_from(tokens).unwrap();

    // Without a quorum, accepted proposals stay pending until their timeout.
    cluster.node(2).kill();
    let grant = |token: &str, timeout: &str| {
        let request = cluster.http.post(format!("{}/v1/leases?timeout={timeout}", cluster.url(1)));
        let sent = request.bearer_auth(token).json(&json!({"ttl": 60})).send();
        async move { sent.await.unwrap().status().as_u16() }
    };
    let mut pending: JoinSet<u16> = (0..20).map(|_| grant(&alice, "60s")).collect();
    for _ in 0..10 {
        assert_eq!(pending.join_next().await.unwrap().unwrap(), 429);
    }
    assert_eq!(grant(&guest, "60s").await, 429);
    for token in [bob, root] {
        let status = grant(&token, "500ms").await;
        assert!(matches!(status, 503 | 504), "the proposal must be queued: {status}");
    }
}

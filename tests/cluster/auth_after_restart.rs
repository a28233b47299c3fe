//! A restarted member never serves requests with an authentication state that an acknowledged change has replaced.

use std::time::Duration;

use futures_util::future::join_all;
use metcd_harness::{Cluster, Setup, soon};
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::users::{admin, ask, token};

const READ: &str = "GET /secret?consistency=serializable";

/// Starts a cluster with one key and the user `root`. Returns the cluster and the token of `root`.
async fn cluster_with_root(setup: Setup) -> (Cluster, String) {
    let cluster = Cluster::start(setup).await;
    admin(&cluster, "", "PUT /secret?timeout=60s", json!(1)).await;
    admin(&cluster, "", "PUT /v1/auth/users/root?timeout=60s", json!({ "roles": ["root"] })).await;
    let root = token(&cluster, "", "root").await;
    (cluster, root)
}

/// Kills both members. Checks that member 1 rejects `credentials`, first without a quorum and then with a quorum.
async fn assert_rejected_after_crash(cluster: &mut Cluster, credentials: &str, expected: u16) {
    cluster.node(1).kill();
    cluster.node(2).kill();
    cluster.node(1).start();
    let requests = [
        (READ, Value::Null),
        ("GET /v1/snapshot?consistency=serializable", Value::Null),
        ("GET /v1/watch?key=secret&consistency=serializable", Value::Null),
        ("GET /status", Value::Null),
        ("GET /metrics", Value::Null),
        ("PUT /debug/log", json!("debug")),
    ];
    soon("member 1 to finish its start", async || {
        let (status, body) = ask(cluster, 1, credentials, READ, &Value::Null).await;
        assert_ne!(status, 200);
        // A later entry may have made the commit index durable.
        status == expected || body.to_string().contains("authentication change")
    })
    .await;
    let range = cluster.http.post(format!("{}/v3/kv/range", cluster.url(1)));
    let range = range.header("authorization", credentials).header("grpc-timeout", "1S");
    let range = range.json(&json!({ "key": "c2VjcmV0", "serializable": true }));
    // If the change is applied, a request that is not serializable waits for a leader before its credentials are rejected.
    let responses = requests.iter().map(|(request, body)| ask(cluster, 1, credentials, request, body));
    let responses = join_all(responses.map(|response| timeout(Duration::from_secs(5), response)));
    let (responses, range) = tokio::join!(responses, range.send());
    assert!(!range.unwrap().status().is_success());
    for ((request, _), response) in requests.iter().zip(responses) {
        let Ok((status, body)) = response else { continue };
        assert!(status == expected || body["code"] == "not_ready", "{request}: {status} {body}");
    }
    assert_eq!(ask(cluster, 1, "", "GET /livez", &Value::Null).await.0, 200);
    cluster.node(2).start();
    cluster.all_ready().await;
    assert_eq!(ask(cluster, 1, credentials, READ, &Value::Null).await.0, expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_31_the_last_authentication_change_survives_a_crash_of_all_members() {
    let (mut cluster, root) = cluster_with_root(Setup::of(2)).await;
    admin(&cluster, "", "PUT /v1/auth", json!({ "enabled": true })).await;
    assert_rejected_after_crash(&mut cluster, "", 401).await;

    admin(&cluster, &root, "PUT /v1/auth/users/alice", json!({ "roles": ["root"] })).await;
    let [revoked, kept] = [token(&cluster, &root, "alice").await, token(&cluster, &root, "alice").await];
    let revoke = format!("DELETE /v1/auth/tokens/{}", revoked.split('_').nth(1).unwrap());
    admin(&cluster, &root, &revoke, Value::Null).await;
    assert_rejected_after_crash(&mut cluster, &revoked, 401).await;

    admin(&cluster, &root, "DELETE /v1/auth/users/alice", Value::Null).await;
    assert_rejected_after_crash(&mut cluster, &kept, 401).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_31_an_authentication_change_with_a_durable_commit_index_survives_a_crash() {
    let (mut cluster, root) = cluster_with_root(Setup::of(2)).await;
    admin(&cluster, "", "PUT /v1/auth", json!({ "enabled": true })).await;
    let revoked = token(&cluster, &root, "root").await;
    let revoke = format!("DELETE /v1/auth/tokens/{}", revoked.split('_').nth(1).unwrap());
    admin(&cluster, &root, &revoke, Value::Null).await;
    // The append of this write stores the commit index of the change.
    admin(&cluster, &root, "PUT /later", json!(1)).await;
    assert_rejected_after_crash(&mut cluster, &revoked, 401).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_was_stopped_during_a_change_catches_up_before_it_serves() {
    let (mut cluster, _) = cluster_with_root(Setup::of(3).proxied()).await;
    cluster.have_lead(1, 1).await;
    cluster.same_content(&[1, 3]).await;
    cluster.node(3).shut_down().await;
    admin(&cluster, "", "PUT /v1/auth?timeout=60s", json!({ "enabled": true })).await;
    cluster.links.isolate(3, &[1, 2]);
    // The member waits for two election timeouts, which must be longer than this test.
    cluster.node(3).set("raft.election_ticks=1000");
    cluster.node(3).start();
    for code in ["no_leader", "unauthenticated"] {
        soon(code, async || {
            let (status, body) = ask(&cluster, 3, "", &format!("{READ}&timeout=100ms"), &Value::Null).await;
            assert_ne!(status, 200);
            body["code"] == code
        })
        .await;
        cluster.links.heal();
    }
}

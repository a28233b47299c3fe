//! Locks while members crash, hang or are isolated, and the lock, election and local copy of the Rust client.

use std::time::Duration;

use metcd::client::{Client, Condition, Lock, LockError, PutOptions, Range, Waited};
use metcd_harness::{Cluster, SOON, Setup, client, eventually, in_time, until};
use reqwest::Method;
use serde_json::{Value, json};
use tokio::task::JoinHandle;

const LONG: Duration = Duration::from_secs(600);

/// Sends a request with an `Idempotency-Key` in the background. Aborting the task closes the connection.
fn send(cluster: &Cluster, id: u64, path: &str, retry_key: &str, body: &str) -> JoinHandle<Option<(u16, Value)>> {
    let request = client().post(format!("{}{path}", cluster.url(id))).timeout(LONG);
    let request = request.header("idempotency-key", retry_key).body(body.to_owned());
    tokio::spawn(async move {
        let response = request.send().await.ok()?;
        Some((response.status().as_u16(), response.json().await.ok()?))
    })
}

async fn response(request: JoinHandle<Option<(u16, Value)>>) -> (u16, Value) {
    in_time("a response", request).await.unwrap().expect("a response")
}

async fn acquire(cluster: &Cluster, id: u64, name: &str) -> Value {
    let (status, acquired) = cluster.call(Method::POST, id, &format!("/v1/locks/{name}?ttl=1h"), None).await;
    assert_eq!(status, 200, "{acquired}");
    acquired["fencing_token"].clone()
}

async fn release(cluster: &Cluster, id: u64, name: &str, token: &Value) {
    let path = format!("/v1/locks/{name}?fencing_token={token}");
    assert_eq!(cluster.delete(id, &path).await.0, 204);
}

/// Waits for a number of waiters, and returns the token of the last.
async fn last_of(cluster: &Cluster, id: u64, name: &str, waiting: usize) -> Value {
    eventually(&format!("{waiting} waiters of {name}"), SOON, async || {
        let queue = cluster.get_json(id, &format!("/v1/locks/{name}")).await?;
        (queue["waiting"] == waiting).then(|| queue["waiters"][waiting - 1]["fencing_token"].clone())
    })
    .await
}

async fn leader_and_follower(cluster: &Cluster) -> (u64, u64) {
    let leader = cluster.leader().await;
    (leader, leader % 3 + 1)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_a_crash_a_retry_keeps_its_place_and_an_abandoned_place_expires() {
    let mut cluster = Cluster::start(Setup::of(3).engines("raft-engine", "sled")).await;
    let (leader, survivor) = leader_and_follower(&cluster).await;
    let holder = acquire(&cluster, leader, "job").await;
    let path = "/v1/locks/job?ttl=1h&wait=10m";
    let _abandoned = send(&cluster, leader, path, "abandoned", "");
    last_of(&cluster, leader, "job", 1).await;
    let _interrupted = send(&cluster, leader, path, "retried", "");
    let place = last_of(&cluster, leader, "job", 2).await;
    let undisturbed = send(&cluster, survivor, path, "undisturbed", "");
    let last_place = last_of(&cluster, leader, "job", 3).await;

    cluster.node(leader).kill();
    let retry = send(&cluster, survivor, path, "retried", "");
    release(&cluster, survivor, "job", &holder).await;
    let (_, acquired) = response(retry).await;
    assert_eq!((&acquired["fencing_token"], &acquired["ttl"]), (&place, &json!(3600)));
    release(&cluster, survivor, "job", &place).await;
    assert_eq!(response(undisturbed).await.1["fencing_token"], last_place);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_resumed_member_does_not_release_the_lock_that_a_retry_has_acquired() {
    let mut cluster = Cluster::start(Setup::of(3).steady()).await;
    let (leader, paused) = leader_and_follower(&cluster).await;
    cluster.post(leader, "/v1/leases", json!({"ttl": 600, "id": 1000})).await;
    let requests = [
        ("ttl", "/v1/locks/ttl?ttl=1h&wait=10m", ""),
        ("lease", "/v1/locks/lease?lease=1000&wait=10m", ""),
        ("etcd", "/v3/lock/lock", r#"{"name":"ZXRjZA==","lease":1000}"#),
        ("control", "/v1/locks/control?lease=1000&wait=10m", ""),
    ];
    let mut attempts = Vec::new();
    for (name, path, body) in requests {
        let holder = acquire(&cluster, leader, name).await;
        let attempt = send(&cluster, paused, path, "k", body);
        attempts.push((holder, attempt, last_of(&cluster, leader, name, 1).await));
    }
    cluster.node(paused).pause();
    attempts.iter().for_each(|(_, attempt, _)| attempt.abort());
    for ((name, path, body), (holder, ..)) in requests.iter().zip(&attempts).take(3) {
        release(&cluster, leader, name, holder).await;
        assert_eq!(response(send(&cluster, leader, path, "k", body)).await.0, 200, "{name}");
    }
    cluster.node(paused).resume();
    // The member has noticed the disconnects when it has deleted the entry without a retry.
    eventually("the resumed member to delete a waiter", SOON, async || {
        (cluster.get_json(leader, "/v1/locks/control").await?["waiting"] == 0).then_some(())
    })
    .await;
    cluster.put(paused, "after", "").await.unwrap();
    for ((name, ..), (_, _, place)) in requests.iter().zip(&attempts).take(3) {
        let queue = cluster.get_json(leader, &format!("/v1/locks/{name}")).await.unwrap();
        assert_eq!(&queue["holder"]["fencing_token"], place, "{queue}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_isolated_member_sends_its_waiter_to_another_member() {
    let cluster = Cluster::start(Setup::of(3).proxied()).await;
    let (leader, isolated) = leader_and_follower(&cluster).await;
    cluster.post(leader, "/v1/leases", json!({"ttl": 600, "id": 1000})).await;
    let holder = acquire(&cluster, leader, "job").await;
    let path = "/v1/locks/job?lease=1000&wait=10m";
    let attempt = send(&cluster, isolated, &format!("{path}&timeout=2s"), "k", "");
    let place = last_of(&cluster, isolated, "job", 1).await;
    cluster.links.isolate(isolated, &cluster.ids());
    release(&cluster, leader, "job", &holder).await;
    let (status, problem) = response(attempt).await;
    assert!(matches!(status, 503 | 504) && problem["outcome"] == "unknown", "{problem}");
    assert_eq!(response(send(&cluster, leader, path, "k", "")).await.1["fencing_token"], place);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_rust_client_locks_fences_and_observes() {
    let cluster = Cluster::start(Setup::of(1)).await;
    let client = Client::new(cluster.urls()).unwrap().with_timeout(SOON);
    let mut observer = client.observe(b"job").await.unwrap();
    let mut observed = async || in_time("a leader", observer.next()).await.unwrap().map(|leader| leader.value);
    assert_eq!(observed().await, None);
    client.put(b"job/result", "data").await.unwrap();
    // Data that has the key of a contender is not overwritten, and blocks no other contender.
    let mut lock = Lock::prepare(&client, b"job", LONG).await.unwrap();
    let taken = format!("job/{:x}", lock.lease());
    client.put(taken.as_bytes(), "data").await.unwrap();
    assert_eq!(lock.join("".into()).await.unwrap_err().code(), Some("precondition_failed"));
    drop(lock);
    let lock = in_time("the lock", client.lock(b"job", LONG)).await.unwrap();
    assert!(client.try_lock(b"job", LONG).await.unwrap().is_none());
    lock.release().await.unwrap();
    assert!(client.delete(taken.as_bytes(), Condition::Always).await.unwrap().is_some());

    let ann = client.campaign(b"job", "ann", LONG).await.unwrap();
    while observed().await.as_deref() != Some(b"ann") {}
    assert_eq!(cluster.call(Method::POST, 1, "/v1/locks/job", None).await.0, 409);
    let campaign = |value: &'static str| {
        let client = client.clone();
        tokio::spawn(async move { client.campaign(b"job", value, LONG).await })
    };
    let quitter = campaign("quitter");
    last_of(&cluster, 1, "job", 1).await;
    let bob = campaign("bob");
    let place = last_of(&cluster, 1, "job", 2).await;
    quitter.abort();
    assert_eq!(last_of(&cluster, 1, "job", 1).await, place);

    ann.proclaim(b"ann 2").await.unwrap();
    assert_eq!(observed().await.unwrap(), b"ann 2");
    let fenced = ann.fenced();
    fenced.put(b"state", "1").await.unwrap();
    ann.release().await.unwrap();
    assert_eq!(fenced.put(b"state", "2").await.unwrap_err().code(), Some("lock_lost"));
    assert_eq!(
        fenced.delete(b"state", Condition::Always).await.unwrap_err().code(),
        Some("lock_lost")
    );

    let bob = in_time("the lock", bob).await.unwrap().unwrap();
    assert_eq!(observed().await.unwrap(), b"bob");
    release(&cluster, 1, "job", &place).await;
    assert_eq!(
        in_time("the loss of the lock", bob.lost()).await,
        LockError::KeyDeleted(bob.key().to_vec())
    );
    assert!(bob.proclaim(b"bob 2").await.is_err());
    assert_eq!(observed().await, None);
    assert!(matches!(bob.release().await, Err(LockError::KeyDeleted(_))));

    let lease = client.keep_lease(LONG).await.unwrap();
    let attached = PutOptions {
        lease: Some(lease.id()),
        ..PutOptions::default()
    };
    let key = client.key("instance");
    let put = key.put_with("", &attached).await.unwrap();
    drop(lease);
    assert_eq!(key.wait(Some(put.revision), SOON).await.unwrap(), Waited::Absent);
}

/// The runtime has one thread, so the copy cannot make progress while the test blocks it.
#[tokio::test]
async fn a_local_copy_stays_current_across_a_failover_and_a_compaction() {
    let mut cluster = Cluster::start(Setup::of(3)).await;
    let client = Client::new(cluster.urls()).unwrap().with_timeout(SOON);
    client.put(b"config/deleted", "1").await.unwrap();
    let mut copy = client.local_copy(Range::Prefix(b"config/".to_vec())).await.unwrap();
    client.put(b"config/changed", "1").await.unwrap();
    in_time("a change", copy.changed()).await.unwrap();
    assert_eq!(
        (copy.entries().len(), copy.get(b"config/changed").unwrap().value),
        (2, b"1".to_vec())
    );

    // All members stop, because the copy can use any of them.
    cluster.kill_all();
    [2, 3].into_iter().for_each(|id| cluster.node(id).start());
    let port = cluster.node(2).client_port;
    for (line, body) in [("DELETE /config/deleted", ""), ("PUT /config/changed", "2"), ("PUT /other", "")] {
        until(line, || {
            let response = metcd_harness::request(port, line, body).unwrap_or_default();
            response.starts_with("HTTP/1.1 20") || response.starts_with("HTTP/1.1 404")
        });
    }
    let compaction = json!({"revision": copy.revision() + 3}).to_string();
    assert!(
        metcd_harness::request(port, "POST /v1/compact", &compaction)
            .unwrap()
            .starts_with("HTTP/1.1 200")
    );
    in_time("a change", copy.changed()).await.unwrap();
    let entries: Vec<_> = copy.entries().into_iter().map(|kv| (kv.key, kv.value)).collect();
    assert_eq!(entries, [(b"config/changed".to_vec(), b"2".to_vec())]);
    client.put(b"config/new", "3").await.unwrap();
    in_time("a change", copy.changed()).await.unwrap();
    assert!(copy.get(b"config/new").is_some());
}

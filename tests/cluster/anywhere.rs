//! Guarantees for retries, watches and leases across members, leader changes and restarts.

use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use metcd_harness::{Cluster, SOON, Setup, client, eventually};
use reqwest::Method;
use serde_json::json;

const LEASE: Duration = Duration::from_secs(4);

/// Sends a PUT with an idempotency key. Returns the status, the revision and whether the response is a replay.
async fn keyed_put(cluster: &Cluster, id: u64, key: &str, value: &str) -> (u16, String, bool) {
    let response = client()
        .put(format!("{}/{key}?timeout=60s", cluster.url(id)))
        .header("idempotency-key", "retry-1")
        .body(value.to_owned())
        .send()
        .await
        .unwrap();
    let header = |name: &str| {
        let value = response.headers().get(name).and_then(|value| value.to_str().ok());
        value.unwrap_or_default().to_owned()
    };
    (
        response.status().as_u16(),
        header("metcd-revision"),
        header("idempotent-replayed") == "true",
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_14_idempotency_key_works_across_members_leaders_and_restarts() {
    let mut cluster = Cluster::start(Setup::of(3)).await;
    let leader = cluster.leader().await;
    let (status, revision, replayed) = keyed_put(&cluster, leader, "k", "first").await;
    assert_eq!((status, replayed), (201, false));
    cluster.node(leader).kill();
    let other = leader % 3 + 1;
    assert_eq!(keyed_put(&cluster, other, "k", "first").await, (201, revision.clone(), true));
    // That member also rejects a different request with the same key.
    assert_eq!(keyed_put(&cluster, other, "k", "second").await.0, 422);
    cluster.node(leader).start();
    cluster.all_ready().await;
    cluster.kill_each(1..=3);
    cluster.start_each(1..=3);
    cluster.all_ready().await;
    for id in 1..=3 {
        assert_eq!(
            keyed_put(&cluster, id, "k", "first").await,
            (201, revision.clone(), true),
            "on {id}"
        );
    }
    assert_eq!(cluster.get(1, "k").await, (200, "first".into()));
}

/// Watches a prefix after revision `last` and returns the revisions up to `upto`.
async fn watch(cluster: &Cluster, id: u64, last: u64, upto: u64) -> Vec<u64> {
    let response = client()
        .get(format!("{}/v1/watch?prefix=w", cluster.url(id)))
        .header("last-event-id", last.to_string())
        .send()
        .await
        .unwrap();
    assert_eq!(response.status(), 200);
    let (mut stream, mut text, mut seen) = (response.bytes_stream(), String::new(), Vec::new());
    loop {
        let chunk = stream
            .next()
            .await
            .expect("the stream stays open")
            .expect("the stream is not aborted");
        text.push_str(std::str::from_utf8(&chunk).expect("text"));
        while let Some(end) = text.find("\n\n") {
            let message: String = text.drain(..end + 2).collect();
            if message.contains("event: change") {
                let id = message.lines().find_map(|line| line.strip_prefix("id: ")).expect("an id");
                seen.push(id.parse().expect("a revision"));
                if seen.last() == Some(&upto) {
                    return seen;
                }
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_29_watch_resumes_on_any_member() {
    let mut cluster = Cluster::start(Setup::of(3).steady()).await;
    for n in 0..60 {
        assert!(cluster.put(n % 3 + 1, &format!("w{n}"), "v").await.unwrap().is_success());
    }
    // An empty store is at revision 1.
    let first = watch(&cluster, 1, 1, 21).await;
    let second = watch(&cluster, 2, 21, 41).await;
    let leader = cluster.leader().await;
    cluster.node(leader).kill();
    let third = watch(&cluster, leader % 3 + 1, 41, 61).await;
    assert_eq!([first, second, third].concat(), (2..=61).collect::<Vec<_>>());
}

/// Opens a watch and returns the revision in its `open` event.
async fn opens_after(cluster: &Cluster, id: u64) -> u64 {
    let url = format!("{}/v1/watch?prefix=w", cluster.url(id));
    let mut response = client().get(url).send().await.unwrap();
    assert_eq!(response.status(), 200);
    let mut text = String::new();
    // Without a leader a comment comes first.
    while !text.contains("event: ") || !text.ends_with("\n\n") {
        let chunk = response
            .chunk()
            .await
            .expect("the stream is not aborted")
            .expect("the stream stays open");
        text.push_str(std::str::from_utf8(&chunk).expect("text"));
    }
    let field = |name: &str| text.lines().find_map(|line| line.strip_prefix(name));
    assert_eq!(field("event: "), Some("open"), "{text}");
    field("id: ").expect("an id").parse().expect("a revision")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_watch_starts_after_all_writes_acknowledged_by_any_member() {
    let cluster = Cluster::start(Setup::of(3)).await;
    for round in 0..30 {
        let writer = round % 3 + 1;
        // Alternate between the two other members.
        let watched = (writer + round / 3 % 2) % 3 + 1;
        let put = client().put(format!("{}/w", cluster.url(writer))).body(format!("v{round}"));
        let put = put.send().await.unwrap();
        assert!(put.status().is_success(), "{put:?}");
        let revision: u64 = put.headers()["metcd-revision"].to_str().unwrap().parse().unwrap();
        let opened = opens_after(&cluster, watched).await;
        assert!(
            opened >= revision,
            "member {watched} opens after {opened}, member {writer} had acknowledged {revision}"
        );
    }
}

/// Waits until member `id` reports less than half of the TTL or an expired lease. Returns whether the lease exists.
async fn is_half_over(cluster: &Cluster, id: u64, path: &str) -> bool {
    eventually("half of the lease to pass", SOON, async || {
        let (status, lease) = cluster.call(Method::GET, id, path, None).await;
        assert!(status == 200 || status == 404, "{status} {lease}");
        let is_there = status == 200;
        let few = lease["remaining"].as_f64().is_some_and(|left| left < LEASE.as_secs_f64() / 2.0);
        (few || !is_there).then_some(is_there)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_leader_resets_the_ttl_and_the_lease_then_expires_on_every_member() {
    let mut cluster = Cluster::start(Setup::of(3)).await;
    let leader = cluster.leader().await;
    let (other, third) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    // On a stalled machine, the lease can expire before its keys are attached. Retry with a new lease.
    let (mut begun, path, revision) = eventually("a lease with two keys", SOON, async || {
        // No leader can start the TTL before this time.
        let begun = Instant::now();
        let (status, lease) = cluster.post(other, "/v1/leases", json!({ "ttl": LEASE.as_secs() })).await;
        assert_eq!(status, 201, "{lease}");
        let lease = lease["id"].as_str().unwrap();
        let put = |key: &str| json!({ "put": { "key": key, "value": "v", "lease": lease } });
        let body = json!({ "then": [put("held/a"), put("held/b")] });
        let (status, response) = cluster.post(third, "/v1/txn", body).await;
        assert!(status == 200 || response["code"] == "lease_not_found", "{status} {response}");
        Some((begun, format!("/v1/leases/{lease}"), response["revision"].as_u64()?))
    })
    .await;

    // Kill the leader, then transfer leadership. On a stalled machine, the lease can expire legitimately before either step.
    if is_half_over(&cluster, other, &path).await {
        begun = Instant::now();
        cluster.node(leader).kill();
        let second = cluster.leader_of(&[other, third]).await;
        let last = if second == other { third } else { other };
        if is_half_over(&cluster, other, &path).await {
            let requested = Instant::now();
            cluster.have_lead(other, last).await;
            // If the lease expired before the transfer, keep measuring from the previous leader change.
            if cluster.call(Method::GET, other, &path, None).await.0 == 200 {
                begun = requested;
            }
        }
    }
    let lived = eventually("the lease to expire", SOON, async || {
        let (status, _) = cluster.get(other, "held/a").await;
        assert!(status == 200 || status == 404, "{status}");
        (status == 404).then(|| begun.elapsed())
    })
    .await;
    println!("FIG a lease of {LEASE:?} expired {lived:?} after the last leader change");
    assert!(lived >= LEASE, "the lease expired after only {lived:?}");

    if !cluster.node(leader).is_running() {
        cluster.node(leader).start();
    }
    cluster.all_ready().await;
    for id in cluster.ids() {
        for key in ["held/a", "held/b"] {
            assert_eq!(cluster.get(id, key).await.0, 404, "{key} on member {id}");
        }
        let (status, response) = cluster.call(Method::GET, id, &path, None).await;
        assert_eq!(
            (status, response["code"].as_str()),
            (404, Some("lease_not_found")),
            "on member {id}"
        );
        assert_eq!(
            cluster.status(id).await["revision"],
            revision + 1,
            "both keys are deleted in one revision"
        );
    }
    cluster.same_content(&cluster.ids()).await;
}

/// Sends a mutation. Returns the status, headers and body, and whether the response is a replay.
async fn answer_to(cluster: &Cluster, id: u64, (method, path, condition, body): &Mutation, key: &str) -> (Vec<String>, bool) {
    let mut request = client()
        .request(method.clone(), format!("{}{path}", cluster.url(id)))
        .header("idempotency-key", key)
        .body(*body);
    if !condition.is_empty() {
        request = request.header("if-match", *condition);
    }
    let response = request.send().await.unwrap();
    let header = |name: &str| {
        let value = response.headers().get(name).map(|value| value.to_str().unwrap());
        format!("{name}: {}", value.unwrap_or_default())
    };
    let replayed = response.headers().contains_key("idempotent-replayed");
    let mut seen: Vec<String> = ["metcd-revision", "etag", "location"].iter().map(|&name| header(name)).collect();
    seen.insert(0, response.status().as_u16().to_string());
    seen.push(response.text().await.unwrap());
    (seen, replayed)
}

/// Method, target, `If-Match` and body.
type Mutation = (Method, &'static str, &'static str, &'static str);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_14_every_mutation_replays_its_response_after_all_members_were_killed() {
    let mut cluster = Cluster::start(Setup::of(3).snapshots(5, 1)).await;
    for key in ["old", "gone", "range/1", "range/2"] {
        assert!(cluster.put(1, key, "v").await.unwrap().is_success());
    }
    let txn = r#"{"compare":[{"key":"old","target":"version","op":"=","value":1}],"then":[{"put":{"key":"txn","value":"v"}},{"get":{"key":"old"}}]}"#;
    let mutations: [(Mutation, &str); 9] = [
        ((Method::PUT, "/new", "", "v"), "201"),
        ((Method::PUT, "/new?ttl=10m&prev=true", "", "v2"), "200"),
        ((Method::POST, "/v1/txn", "", txn), "200"),
        ((Method::PUT, "/old", "*", "v2"), "204"),
        ((Method::PUT, "/absent", "*", "v"), "412"),
        ((Method::DELETE, "/gone", "", ""), "204"),
        ((Method::DELETE, "/never", "", ""), "404"),
        ((Method::DELETE, "/v1/kv?prefix=range/", "", ""), "200"),
        ((Method::POST, "/v1/leases", "", r#"{"ttl":600}"#), "201"),
    ];
    let mut first = Vec::new();
    for (n, (mutation, status)) in mutations.iter().enumerate() {
        let (response, replayed) = answer_to(&cluster, n as u64 % 3 + 1, mutation, &format!("once-{n}")).await;
        assert_eq!((response[0].as_str(), replayed), (*status, false), "{mutation:?} {response:?}");
        first.push(response);
    }
    let (_, before) = cluster.call(Method::GET, 1, "/v1/hash", None).await;
    cluster.kill_all();
    cluster.start_all().await;
    for (n, (mutation, _)) in mutations.iter().enumerate() {
        let (requested, key) = ((n as u64 + 1) % 3 + 1, format!("once-{n}"));
        let again = answer_to(&cluster, requested, mutation, &key).await;
        assert_eq!(again, (first[n].clone(), true), "{mutation:?} on member {requested}");
        // Send a different mutation with the same key.
        let (another, _) = &mutations[(n + mutations.len() - 1) % mutations.len()];
        let (rejected, replayed) = answer_to(&cluster, requested, another, &key).await;
        assert_eq!((rejected[0].as_str(), replayed), ("422", false), "{another:?}");
        assert!(rejected[4].contains("\"idempotency_key_reused\""), "{rejected:?}");
    }
    for id in cluster.ids() {
        assert_eq!(
            cluster.call(Method::GET, id, "/v1/hash", None).await.1,
            before,
            "nothing changed on member {id}"
        );
        let (_, leases) = cluster.call(Method::GET, id, "/v1/leases", None).await;
        // One lease was granted explicitly and one through `?ttl=`.
        assert_eq!(leases["leases"].as_array().unwrap().len(), 2, "{leases}");
    }
}

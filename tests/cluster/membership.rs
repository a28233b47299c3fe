//! Membership changes under load. Replacements are tested in `replacing.rs`.

use std::time::Duration;

use metcd_harness::load::{Record, Writers, check};
use metcd_harness::{Cluster, SOON, Setup, eventually, free_port, in_time, nowhere, soon};
use reqwest::Method;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

async fn roles(cluster: &Cluster, requested: u64) -> Option<Vec<(u64, String)>> {
    let table = cluster.get_json(requested, "/members").await?;
    let roles = table["members"].as_array()?.iter();
    Some(
        roles
            .filter_map(|m| Some((m["id"].as_u64()?, m["role"].as_str()?.to_owned())))
            .collect(),
    )
}

/// Waits until the member list of `asked` consists of exactly these voters.
pub async fn voters_are(cluster: &Cluster, requested: u64, voters: &[u64]) {
    let wanted: Vec<(u64, String)> = voters.iter().map(|&id| (id, "voter".to_owned())).collect();
    eventually(&format!("voters {voters:?}"), SOON, async || {
        let mut found = roles(cluster, requested).await?;
        found.sort_unstable();
        (found == wanted).then_some(())
    })
    .await;
}

fn assert_unharmed(record: &Record) {
    assert!(record.refused.is_empty(), "rejected {:?}", record.refused.first());
    assert!(record.unknown.is_empty(), "unknown {:?}", record.unknown.first());
}

/// Removes a member. Retries on `unsafe_change`, because a peer can be briefly unresponsive.
pub async fn remove(cluster: &Cluster, requested: u64, id: u64) -> (u16, Value) {
    eventually(&format!("a response to the removal of {id}"), SOON, async || {
        let (status, response) = cluster.delete(requested, &format!("/members/{id}")).await;
        (response["code"] != "unsafe_change").then_some((status, response))
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_grows_to_five_and_shrinks_to_three_under_load() {
    let mut cluster = Cluster::start(Setup::routine(1)).await;
    let initial_members = Writers::start_slow(&[cluster.url(1)], 8, "v", Duration::from_millis(5));
    initial_members.progress(100).await;

    // Join with only --join, with and without an ID.
    cluster.join(2).await;
    let joining = cluster.joiner(None);
    joining.start();
    let client_port = joining.client_port;
    let id = eventually("the assigned id", SOON, async || {
        // The harness lists the member under the ID 0 so far.
        cluster.status(0).await["id"].as_u64().filter(|&id| id != 0)
    })
    .await;
    assert_eq!(id, 3);
    cluster.nodes.last_mut().unwrap().id = 3;
    // Responses to malformed HTTP also carry the ID, although it was assigned after the listener started.
    let mut stream = TcpStream::connect(("127.0.0.1", client_port)).await.unwrap();
    stream.write_all(b"no request\r\n\r\n").await.unwrap();
    let mut response = String::new();
    in_time("a response", stream.read_to_string(&mut response)).await.unwrap();
    assert!(
        response.starts_with("HTTP/1.1 400 ") && response.contains("metcd-member: 3\r\n"),
        "{response}"
    );
    voters_are(&cluster, 1, &[1, 2, 3]).await;

    // Avoid member 1, which is removed later.
    let writers = Writers::start_slow(&[cluster.url(2), cluster.url(3)], 16, "w", Duration::from_millis(5));
    initial_members.progress(50).await;
    let founding = initial_members.stop().await;
    assert_unharmed(&founding);
    writers.progress(100).await;

    // Add the members manually, then start them with --join.
    for id in [4, 5] {
        let peer_url = cluster.joiner(Some(id)).peer_url.clone();
        let body = json!({ "id": id, "peer_url": peer_url });
        let (status, response) = cluster.post(2, "/members", body.clone()).await;
        assert_eq!((status, response["id"].as_u64()), (201, Some(id)), "{response}");
        let (status, response) = cluster.post(3, "/members", body).await;
        assert_eq!(
            (status, response["id"].as_u64()),
            (200, Some(id)),
            "a repeated request is idempotent: {response}"
        );
        cluster.start_member(id).await;
    }
    voters_are(&cluster, 3, &[1, 2, 3, 4, 5]).await;
    check_all_members_named(&cluster).await;

    // Remove the leader and one follower.
    let (leader, second, requested) = (1, 5, 2);
    cluster.have_lead(requested, leader).await;
    for gone in [leader, second] {
        let (status, response) = remove(&cluster, requested, gone).await;
        assert_eq!(status, 200, "{response}");
        writers.progress(100).await;
        let ended = cluster.node(gone).ended(SOON).await;
        assert_eq!(ended.code(), Some(1), "a removed member exits with status 1");
        let log = cluster.node(gone).log_text();
        assert!(log.contains(&format!("member {gone} was removed from the cluster")), "{log}");
        assert!(!log.contains("fatal error"), "{log}");
    }
    let rest: Vec<u64> = cluster.ids().into_iter().filter(|&id| id != leader && id != second).collect();
    voters_are(&cluster, requested, &rest).await;
    let record = writers.stop().await;
    assert_unharmed(&record);
    println!(
        "membership walk: {} writes, longest gap {:?}",
        record.acknowledged.len(),
        record.longest_gap()
    );
    for id in &rest {
        check(&cluster, *id, "v", &founding).await;
        check(&cluster, *id, "w", &record).await;
    }

    // Neither a removed ID nor an existing ID can be added.
    let body = json!({ "id": leader, "peer_url": nowhere() });
    let (status, response) = cluster.post(requested, "/members", body).await;
    assert_eq!((status, response["code"].as_str()), (409, Some("member_id_used")));
    let body = json!({ "id": requested, "peer_url": nowhere() });
    let (status, response) = cluster.post(requested, "/members", body).await;
    assert_eq!((status, response["code"].as_str()), (409, Some("member_exists")));
    assert_eq!(remove(&cluster, requested, leader).await.0, 404);

    // A removed member exits again after a restart.
    assert_eq!(cluster.node(second).run_to_exit().await, Some(1));

    // A restart uses the stored membership instead of the initial member list.
    cluster.kill_each(rest.iter().copied());
    cluster.start_each(rest.iter().copied());
    for &id in &rest {
        cluster.ready(id).await;
    }
    voters_are(&cluster, requested, &rest).await;
    cluster.same_content(&rest).await;
}

async fn check_all_members_named(cluster: &Cluster) {
    eventually("every member's name and client URL", SOON, async || {
        let table = cluster.get_json(2, "/members").await?;
        let members = table["members"].as_array()?;
        let named =
            |m: &Value| m["name"].as_str().is_some_and(|s| !s.is_empty()) && m["client_url"].as_str().is_some_and(|s| !s.is_empty());
        let healthy = |m: &Value| m["healthy"].as_bool() == Some(true);
        (members.len() == 5 && members.iter().all(|m| named(m) && healthy(m))).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_24_removing_the_last_voter_or_the_reachable_quorum_is_rejected() {
    let mut cluster = Cluster::start(Setup::of(3).steady()).await;
    let leader = cluster.leader().await;
    let dead = leader % 3 + 1;
    let alive = dead % 3 + 1;
    cluster.node(dead).kill();
    // This read gives any in-flight response of the killed member time to arrive.
    cluster.get(leader, "k").await;
    // The leader must not count the killed member as reachable, even immediately after the crash.
    let (status, response) = cluster.delete(leader, &format!("/members/{alive}")).await;
    assert_eq!((status, response["code"].as_str()), (409, Some("unsafe_change")), "{response}");
    // The killed member and one more voter can be removed, but not the last voter.
    let (status, response) = remove(&cluster, leader, dead).await;
    assert_eq!(status, 200, "{response}");
    voters_are(&cluster, leader, &{
        let mut rest = [leader, alive];
        rest.sort_unstable();
        rest
    })
    .await;
    let (status, response) = remove(&cluster, leader, alive).await;
    assert_eq!(status, 200, "{response}");
    cluster.node(alive).ended(SOON).await;
    for (query, why) in [("", "it is the last voter"), ("?force=true", "not even by force")] {
        let path = format!("/members/{leader}{query}");
        let (status, response) = cluster.delete(leader, &path).await;
        assert_eq!(
            (status, response["code"].as_str()),
            (409, Some("unsafe_change")),
            "{why}: {response}"
        );
    }
    assert!(cluster.put(leader, "k", "v").await.unwrap().is_success());
}

/// Returns the numbers of the log lines that contain `text`.
fn lines_with(log: &str, text: &str) -> Vec<usize> {
    let lines = log.lines().enumerate();
    lines.filter_map(|(at, line)| line.contains(text).then_some(at)).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_24_leader_transfers_leadership_before_its_removal_and_no_request_fails() {
    let mut cluster = Cluster::start(Setup::routine(3).steady()).await;
    let leader = cluster.leader().await;
    let rest: Vec<u64> = cluster.ids().into_iter().filter(|&id| id != leader).collect();
    let urls: Vec<String> = rest.iter().map(|&id| cluster.url(id)).collect();
    let writers = Writers::start(&urls, 8, "w");
    writers.progress(200).await;
    let (status, response) = remove(&cluster, rest[0], leader).await;
    assert_eq!(status, 200, "{response}");
    writers.progress(200).await;
    let record = writers.stop().await;
    println!("removal of the leader: longest gap {:?}", record.longest_gap());
    assert_unharmed(&record);
    assert_eq!(cluster.node(leader).ended(SOON).await.code(), Some(1));
    voters_are(&cluster, rest[0], &rest).await;
    check(&cluster, rest[1], "w", &record).await;

    // No election timeout was needed: the member transferred leadership and was removed as a follower.
    let log = cluster.node(leader).log_text();
    let led = *lines_with(&log, "became leader").last().expect("the member was leader");
    let removed = lines_with(&log, "this member was removed")[0];
    let followed = lines_with(&log, "following a leader");
    assert!(followed.iter().any(|&at| led < at && at < removed), "{log}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_24_force_removes_a_member_that_the_reachable_quorum_needs() {
    let mut cluster = Cluster::start(Setup::routine(3).steady()).await;
    let leader = cluster.leader().await;
    let (dead, alive) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    assert!(cluster.put(leader, "k", "v").await.unwrap().is_success());
    cluster.node(dead).kill();
    // This read gives any in-flight response of the killed member time to arrive.
    cluster.get(leader, "k").await;
    let (status, response) = cluster.delete(leader, &format!("/members/{alive}")).await;
    assert_eq!((status, response["code"].as_str()), (409, Some("unsafe_change")), "{response}");
    let (status, response) = cluster.delete(leader, &format!("/members/{alive}?force=true")).await;
    assert_eq!(status, 200, "{response}");
    // One of the two remaining voters is down, so there is no quorum until it restarts.
    cluster.start_member(dead).await;
    let mut rest = [leader, dead];
    rest.sort_unstable();
    voters_are(&cluster, dead, &rest).await;
    assert_eq!(cluster.node(alive).ended(SOON).await.code(), Some(1));
    assert_eq!(cluster.get(dead, "k").await, (200, "v".to_owned()));
    assert!(cluster.put(leader, "k", "w").await.unwrap().is_success());
    cluster.same_content(&rest).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreachable_learner_is_not_promoted() {
    let cluster = Cluster::start(Setup::of(3)).await;
    let body = json!({ "id": 4, "peer_url": nowhere(), "role": "learner" });
    let (status, response) = cluster.post(1, "/members", body).await;
    assert_eq!(status, 201, "{response}");
    for requested in 1..=3 {
        let (status, response) = cluster.call(Method::POST, requested, "/members/4/promote", None).await;
        assert_eq!((status, response["code"].as_str()), (409, Some("unsafe_change")), "{response}");
    }
    let mut roles = roles(&cluster, 1).await.unwrap();
    roles.sort_unstable();
    let voter = |id| (id, "voter".to_owned());
    assert_eq!(roles, [voter(1), voter(2), voter(3), (4, "learner".to_owned())]);
}

/// The leader reports the replicated log position of each peer, and the last known position of a crashed peer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn match_index_tracks_replication() {
    let mut cluster = Cluster::start(Setup::routine(3).steady()).await;
    let leader = cluster.leader().await;
    let others: Vec<u64> = cluster.ids().into_iter().filter(|&id| id != leader).collect();
    let (dead, alive) = (others[0], others[1]);
    let match_index = |table: &Value, id: u64| {
        let members = table["members"].as_array().unwrap();
        members.iter().find(|member| member["id"] == id).unwrap()["match_index"].as_u64()
    };
    cluster.node(dead).kill();
    // Either member can be the leader after an election.
    let mut before = 0;
    for id in [leader, alive] {
        before = before.max(cluster.status(id).await["wal"]["last_index"].as_u64().unwrap());
    }
    for n in 0..20 {
        assert!(cluster.put(leader, "k", &n.to_string()).await.unwrap().is_success());
    }
    let written = cluster.status(leader).await["applied_index"].as_u64().unwrap();
    assert!(written >= before + 20);
    eventually("the running follower to catch up", SOON, async || {
        let table = cluster.get_json(alive, "/members").await?;
        assert!(match_index(&table, dead)? <= before, "{table}");
        (match_index(&table, alive)? >= written).then_some(())
    })
    .await;
    cluster.start_member(dead).await;
    eventually("the restarted follower to catch up", SOON, async || {
        let table = cluster.get_json(leader, "/members").await?;
        (match_index(&table, dead)? >= written).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn healthy_members_are_reported_healthy_continuously() {
    let cluster = Cluster::start(Setup::routine(3)).await;
    let are_healthy = async || {
        let table = cluster.get_json(1, "/members").await.unwrap();
        table["members"]
            .as_array()
            .is_some_and(|members| members.iter().all(|member| member["healthy"] == true))
    };
    soon("the first responses of all members", async || are_healthy().await).await;
    // Retry, because a machine stall of one second makes members unhealthy.
    eventually("all members to be healthy for a while", SOON, async || {
        // Raft clears its activity flags once per election timeout, so sample for three timeouts.
        for _ in 0..150 {
            cluster.unless_overloaded(are_healthy().await, "a member was reported as unhealthy")?;
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        Some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_21_concurrent_changes_take_effect_or_are_rejected() {
    let cluster = Cluster::start(Setup::of(3)).await;
    for round in 0..3 {
        let adding = (1..=8).map(|n| {
            let id = 10 * (round + 1) + n;
            // No process listens at these URLs, so the members remain inactive learners.
            let body = json!({ "id": id, "peer_url": format!("http://127.0.0.1:{}", 1_000 + id), "role": "learner" });
            // Half of the requests are too short to wait for other changes.
            let timeout = if n % 2 == 0 { "20s" } else { "60ms" };
            let path = format!("/members?timeout={timeout}");
            let cluster = &cluster;
            async move { (id, cluster.post(id % 3 + 1, &path, body).await) }
        });
        let responses = futures_util::future::join_all(adding).await;
        let present: Vec<u64> = roles(&cluster, 1).await.unwrap().into_iter().map(|(id, _)| id).collect();
        assert!(responses.iter().any(|(_, (status, _))| *status == 201), "{responses:?}");
        for (id, (status, response)) in responses {
            match status {
                201 => assert!(present.contains(&id), "{id} was added, but is missing: {response}"),
                409 => assert!(!present.contains(&id), "{id} was rejected, but exists: {response}"),
                // The change was not started, or its outcome is unknown.
                503 | 504 => {}
                other => panic!("{other} {response}"),
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_21_change_blocked_until_its_deadline_is_rejected_without_effect() {
    let cluster = Cluster::start(Setup::of(3).steady().proxied()).await;
    let leader = cluster.leader().await;
    // Make a commit take longer than the timeout of the second request.
    for id in cluster.ids().into_iter().filter(|&id| id != leader) {
        cluster.links.slow_down(id, Duration::from_millis(150));
    }
    let mut next = 10;
    let rejected = eventually("two changes to overlap", SOON, async || {
        let add = |id: u64, timeout: &str| {
            let body = json!({ "id": id, "peer_url": format!("http://127.0.0.1:{}", 1_000 + id), "role": "learner" });
            let path = format!("/members?timeout={timeout}");
            let cluster = &cluster;
            async move { cluster.post(leader, &path, body).await }
        };
        let (first, second) = (next, next + 1);
        next += 2;
        let (one, two) = tokio::join!(add(first, "20s"), add(second, "100ms"));
        assert_eq!(one.0, 201, "{}", one.1);
        // The request with the short timeout may have started first.
        (two.0 == 409).then_some((second, two.1))
    })
    .await;
    for id in cluster.ids() {
        cluster.links.slow_down(id, Duration::ZERO);
    }
    let (id, response) = rejected;
    assert_eq!(response["code"], "change_in_progress", "{response}");
    let present = roles(&cluster, leader).await.unwrap();
    assert!(present.iter().all(|(there, _)| *there != id), "{id} was rejected: {present:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_21_concurrent_additions_never_share_an_id() {
    let cluster = Cluster::start(Setup::of(3)).await;
    let add = async |n: u64, id: Option<u64>| {
        let mut body = json!({ "peer_url": format!("http://127.0.0.1:{}", 1_000 + n), "role": "learner" });
        if let Some(id) = id {
            body["id"] = json!(id);
        }
        cluster.post(n % 3 + 1, "/members?timeout=60s", body).await
    };
    // The same id for different addresses.
    let responses = futures_util::future::join_all((1..=6).map(|n| add(n, Some(50)))).await;
    let (added, rejected): (Vec<_>, Vec<_>) = responses.iter().partition(|(status, _)| *status == 201);
    assert_eq!(added.len(), 1, "{responses:?}");
    assert!(rejected.iter().all(|(status, _)| *status == 409), "{rejected:?}");
    // Without an ID, each request gets a distinct ID.
    let responses = futures_util::future::join_all((11..=16).map(|n| add(n, None))).await;
    let mut ids: Vec<u64> = responses
        .iter()
        .map(|(status, response)| if *status == 201 { response["id"].as_u64().unwrap() } else { 0 })
        .collect();
    ids.sort_unstable();
    ids.dedup();
    assert!(ids.len() == 6 && !ids.contains(&0), "{responses:?}");
}

/// An out-of-range ID would break automatic ID assignment.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_ids_are_range_checked() {
    let cluster = Cluster::start(Setup::of(1)).await;
    let add = async |body: Value| cluster.post(1, "/members", body).await;
    let highest = (1u64 << 53) - 1;
    for id in [0, highest + 1, u64::MAX] {
        let (status, response) = add(json!({ "id": id, "peer_url": nowhere(), "role": "learner" })).await;
        assert_eq!((status, &response["code"]), (400, &json!("invalid_request")), "{response}");
    }
    let (status, response) = add(json!({ "id": highest, "peer_url": nowhere(), "role": "learner" })).await;
    assert_eq!(status, 201, "{response}");
    let (status, response) = add(json!({ "peer_url": nowhere(), "role": "learner" })).await;
    assert_eq!((status, &response["id"]), (201, &json!(2)), "{response}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn learner_needs_an_explicit_promotion_and_stops_when_removed() {
    let mut cluster = Cluster::start(Setup::routine(1)).await;
    for id in [2, 3] {
        let peer_url = cluster.joiner(Some(id)).peer_url.clone();
        let body = json!({ "id": id, "peer_url": peer_url, "role": "learner" });
        assert_eq!(cluster.post(1, "/members", body).await.0, 201);
        cluster.start_member(id).await;
    }
    assert!(cluster.put(2, "k", "through a learner").await.unwrap().is_success());
    assert_eq!(cluster.get(3, "k").await, (200, "through a learner".to_owned()));
    tokio::time::sleep(Duration::from_secs(2)).await;
    let roles = roles(&cluster, 1).await.unwrap();
    assert_eq!(roles.iter().filter(|(_, role)| role == "learner").count(), 2, "{roles:?}");

    soon("a learner that is caught up to be promoted", async || {
        let (status, response) = cluster.call(Method::POST, 3, "/members/2/promote", None).await;
        // The learner can be briefly unresponsive.
        assert!(status == 200 || response["code"] == "unsafe_change", "{status} {response}");
        status == 200
    })
    .await;
    let (status, response) = cluster.call(Method::POST, 3, "/members/2/promote", None).await;
    assert_eq!((status, response["code"].as_str()), (409, Some("not_a_learner")));
    assert_eq!(cluster.call(Method::POST, 3, "/members/9/promote", None).await.0, 404);

    let (status, response) = cluster.patch(2, "/members/3", json!({ "name": "third" })).await;
    assert_eq!(status, 200, "{response}");
    let table = cluster.get_json(1, "/members").await.unwrap();
    assert!(table["members"].as_array().unwrap().iter().any(|m| m["name"] == "third"), "{table}");

    assert_eq!(remove(&cluster, 1, 3).await.0, 200);
    assert_eq!(cluster.node(3).ended(SOON).await.code(), Some(1));
}

/// Longer than three of the longest election timeouts, each of 1 to 1.4 s.
const SECONDS_WITHOUT_A_LEADER: f64 = 5.0;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_26_joining_member_without_a_leader_neither_serves_nor_campaigns() {
    // Retry, because a machine stall of one second also causes an election.
    eventually("a join without an election", SOON, joins_without_an_election).await;
}

/// Joins a member that the leader cannot reach at first. Returns `None` if an election occurred.
async fn joins_without_an_election() -> Option<()> {
    let mut cluster = Cluster::start(Setup::of(3).proxied()).await;
    assert!(cluster.put(1, "k", "v").await.unwrap().is_success());
    let term = cluster.status(1).await["term"].clone();
    for id in 1..=3 {
        cluster.links.cut_one_way(id, 4);
    }
    cluster.joiner(Some(4)).start();
    let requested = [
        "/k?timeout=200ms",
        "/k?consistency=serializable",
        "/v1/kv?prefix=&consistency=serializable",
    ];
    let begun = eventually("the joining member to run", SOON, async || {
        cluster.status(4).await["uptime_seconds"].as_f64()
    })
    .await;
    eventually("three election timeouts to pass", SOON, async || {
        for path in requested {
            let (status, response) = cluster.call(Method::GET, 4, path, None).await;
            assert_eq!((status, response["code"].as_str()), (503, Some("not_ready")), "{path}: {response}");
        }
        let response = cluster.send_put(4, "k?timeout=200ms", "w").await.unwrap();
        let status = response.status().as_u16();
        let problem: Value = response.json().await.unwrap();
        assert_eq!((status, problem["outcome"].as_str()), (503, Some("not_applied")), "{problem}");
        let uptime = cluster.status(4).await["uptime_seconds"].as_f64()?;
        (uptime >= begun + SECONDS_WITHOUT_A_LEADER).then_some(())
    })
    .await;
    let learner = (4, "learner".to_owned());
    eventually("the member to be registered as a learner", SOON, async || {
        roles(&cluster, 1).await?.contains(&learner).then_some(())
    })
    .await;
    let mut is_calm = true;
    for id in 1..=3 {
        is_calm &= cluster.status(id).await["term"] == term;
    }
    cluster.links.heal();
    cluster.ready(4).await;
    assert_eq!(cluster.get(4, "k").await, (200, "v".to_owned()));
    // Healing the links must not cause an election either.
    cluster.unless_overloaded(is_calm && cluster.status(1).await["term"] == term, "the join caused an election")
}

/// A supervisor must not consider the process dead while it waits for an unavailable cluster.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_waits_to_join_is_alive_and_not_ready() {
    let mut cluster = Cluster::start(Setup::of(1)).await;
    let elsewhere = format!("http://127.0.0.1:{}", free_port());
    let node = cluster.joiner(Some(2));
    node.set_arg("--join", &elsewhere);
    node.start();
    let url = cluster.url(2);
    eventually("the process to respond", SOON, async || {
        let response = cluster.http.get(format!("{url}/livez")).send().await.ok()?;
        assert_eq!(
            (response.status().as_u16(), response.headers()["metcd-member"].to_str().unwrap()),
            (200, "2")
        );
        Some(())
    })
    .await;
    for path in ["/readyz", "/health", "/k?timeout=50ms"] {
        let response = cluster.http.get(format!("{url}{path}")).send().await.unwrap();
        assert_eq!(response.status(), 503, "{path}");
        assert!(response.headers().contains_key("retry-after"));
        let problem: Value = response.json().await.unwrap();
        assert_eq!((&problem["code"], problem.get("outcome")), (&json!("not_ready"), None), "{path}");
    }
    let put = cluster.http.put(format!("{url}/k?timeout=50ms")).body("v").send().await.unwrap();
    assert_eq!(put.json::<Value>().await.unwrap()["outcome"], "not_applied");
    let node = cluster.node(2);
    node.terminate();
    assert!(node.ended(SOON).await.success());
    node.drop_args("--join");
    let first = cluster.url(1);
    cluster.node(2).add_args(&["--join", &first]);
    cluster.start_member(2).await;

    cluster.stop(2).await;
    cluster.node(2).start();
    eventually("the process to respond", SOON, async || {
        cluster.http.get(format!("{url}/livez")).send().await.ok()
    })
    .await;
    // A request during startup waits instead of failing.
    let put = cluster.http.put(format!("{url}/k?timeout=60s")).body("v").send().await.unwrap();
    assert_eq!(put.status(), 201);
}

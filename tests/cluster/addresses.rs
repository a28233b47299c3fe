//! Members with wrong or changed addresses.

use std::time::{Duration, Instant};

use metcd_harness::{Cluster, Node, SOON, Setup, eventually, free_port, nowhere, soon};
use reqwest::Method;
use serde_json::json;

use crate::membership::voters_are;

/// Sets the listen port, advertised URL and member list for the member's next start.
fn set_peer_flags(node: &mut Node, listen_port: u16, advertised: Option<&str>, members: &[String]) {
    for flag in ["--listen-peer", "--advertise-peer-url", "--member"] {
        node.drop_args(flag);
    }
    node.add_args(&["--listen-peer", &format!("127.0.0.1:{listen_port}")]);
    if let Some(url) = advertised {
        node.add_args(&["--advertise-peer-url", url]);
    }
    for member in members {
        node.add_args(&["--member", member]);
    }
    node.peer_port = listen_port;
}

async fn registered(cluster: &Cluster, requested: u64, id: u64) -> Option<String> {
    let table = cluster.get_json(requested, "/members").await?;
    let member = table["members"].as_array()?.iter().find(|member| member["id"] == id)?.clone();
    member["peer_url"].as_str().map(str::to_owned)
}

async fn registered_becomes(cluster: &Cluster, requested: u64, id: u64, url: &str) {
    eventually(&format!("member {id} to be registered at {url}"), SOON, async || {
        (registered(cluster, requested, id).await? == url).then_some(())
    })
    .await;
}

async fn warns_with_remedy(node: &Node, warning: &str) {
    soon("a warning with the remedy", async || {
        let log = node.log_text();
        log.contains(warning) && log.contains("--advertise-peer-url")
    })
    .await;
}

/// The leader reaches the joining member and gets piggybacked responses, but the member's own requests fail. Promoting it to second voter
/// would cause a quorum loss.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn joining_member_is_promoted_only_once_it_reaches_the_leader() {
    let mut cluster = Cluster::prepare(Setup::of(1)).await;
    let port = cluster.node(1).peer_port;
    set_peer_flags(cluster.node(1), port, Some(&nowhere()), &[]);
    cluster.start_member(1).await;
    cluster.joiner(Some(2)).start();
    warns_with_remedy(cluster.node(1), "cannot reach this member").await;
    // At first, the error can be that the member lags or has not responded yet.
    soon("reachability to be the only obstacle", async || {
        let (status, response) = cluster.call(Method::POST, 1, "/members/2/promote", None).await;
        assert_eq!((status, response["code"].as_str()), (409, Some("unsafe_change")), "{response}");
        let detail = response["detail"].as_str().unwrap();
        let reason = "cannot reach the leader, member 1, at http://127.0.0.1:";
        detail.contains(reason)
    })
    .await;
    let body = json!({ "remove": 1, "add": { "id": 2, "peer_url": cluster.node(2).peer_url } });
    let (status, response) = cluster.post(1, "/members/replace?timeout=1s", body).await;
    assert_ne!(status, 200, "{response}");
    let table = cluster.get_json(1, "/members").await.unwrap();
    assert_eq!(table["members"][1]["role"], "learner", "{table}");
    assert!(cluster.put(1, "k", "v").await.unwrap().is_success());

    // A sole voter registers its new address immediately at startup.
    cluster.stop(1).await;
    let right = format!("http://127.0.0.1:{port}");
    set_peer_flags(cluster.node(1), port, None, &[]);
    cluster.start_member(1).await;
    voters_are(&cluster, 1, &[1, 2]).await;
    assert_eq!(registered(&cluster, 1, 1).await.as_ref(), Some(&right));
    assert!(cluster.put(2, "k", "w").await.unwrap().is_success());
}

/// No peer can report the wrong address to the member, so it must warn on its own. A restart with the correct port fixes it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreachable_joining_member_warns_and_joins_after_its_address_is_fixed() {
    let mut cluster = Cluster::start(Setup::of(1)).await;
    let (port, url) = (cluster.joiner(Some(2)).peer_port, cluster.node(2).peer_url.clone());
    set_peer_flags(cluster.node(2), port, Some(&nowhere()), &[]);
    cluster.node(2).start();
    warns_with_remedy(cluster.node(2), "no leader has reached this member").await;
    cluster.stop(2).await;
    set_peer_flags(cluster.node(2), port, Some(&url), &[]);
    cluster.start_member(2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn plaintext_join_at_either_tls_port_advises_the_url_that_works() {
    let mut cluster = Cluster::start(Setup::of(1).secured(true)).await;
    for (id, port) in [(2, cluster.node(1).peer_port), (3, cluster.node(1).client_port)] {
        let node = cluster.joiner(Some(id));
        node.set_arg("--join", &format!("http://127.0.0.1:{port}"));
        assert_ne!(node.run_to_exit().await, Some(0));
        let log = node.log_text();
        let advised = log.split("set --join to ").nth(1).and_then(|rest| rest.split(". ").next());
        node.set_arg("--join", advised.expect(&log));
        cluster.start_member(id).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sender_warns_of_a_peer_url_that_leads_to_another_member() {
    let mut cluster = Cluster::start(Setup::of(1)).await;
    let own = format!("http://localhost:{}", cluster.node(1).peer_port);
    assert_eq!(cluster.post(1, "/members", json!({"id": 2, "peer_url": own})).await.0, 201);
    let is_warning = |line: &str| line.contains("WARN") && line.contains("peer=2 code=\"wrong_receiver\"");
    soon("the warning", async || cluster.node(1).log_text().lines().any(is_warning)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_killed_right_after_startup_advertises_its_new_client_url() {
    let mut cluster = Cluster::start(Setup::of(1)).await;
    let node = cluster.node(1);
    node.kill();
    node.client_port = free_port();
    let listen = format!("127.0.0.1:{}", node.client_port);
    node.set_arg("--listen-client", &listen);
    node.start();
    cluster.ready(1).await;
    let url = cluster.url(1);
    eventually("the new client URL", SOON, async || {
        (cluster.get_json(1, "/leader").await?["client_url"] == *url).then_some(())
    })
    .await;
}

/// A default `metcd serve` is later exposed to the network. A manually set URL is kept until the flags change.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sole_member_updates_its_address_at_startup() {
    let mut cluster = Cluster::start(Setup::of(1)).await;
    let first = cluster.node(1).peer_url.clone();
    cluster.stop(1).await;
    let port = free_port();
    let second = format!("http://127.0.0.1:{port}");
    set_peer_flags(cluster.node(1), port, None, &[]);
    cluster.start_member(1).await;
    registered_becomes(&cluster, 1, 1, &second).await;
    let advertised = cluster.node(1).data_dir.join("advertised.toml");
    eventually("advertised.toml to be updated", SOON, async || {
        std::fs::read_to_string(&advertised).ok()?.contains(&second).then_some(())
    })
    .await;
    let (status, response) = cluster.patch(1, "/members/1", json!({ "peer_url": first })).await;
    assert_eq!(status, 200, "{response}");
    cluster.stop(1).await;
    cluster.start_member(1).await;
    // Once another member has joined, any startup update of member 1 has been applied.
    cluster.joiner(Some(2)).start();
    eventually("another member", SOON, async || registered(&cluster, 1, 2).await).await;
    assert_eq!(registered(&cluster, 1, 1).await, Some(first));
}

/// Starts two voters and moves member 1 away from its registered address. Member 2 can only piggyback responses.
async fn two_voters_of_whom_one_does_not_reach_the_other() -> (Cluster, Vec<String>) {
    let mut cluster = Cluster::start(Setup::of(2)).await;
    let members = cluster.node(1).values_of("--member");
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    set_peer_flags(cluster.node(1), free_port(), None, &members);
    cluster.nodes.iter_mut().for_each(|node| node.start());
    warns_with_remedy(cluster.node(1), "cannot reach this member").await;
    (cluster, members)
}

async fn both_write(cluster: &mut Cluster) {
    for id in [1, 2] {
        cluster.ready(id).await;
        cluster.put_soon(id, "k", "v").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreachable_voter_recovers_after_a_restart_with_the_correct_address() {
    let (mut cluster, members) = two_voters_of_whom_one_does_not_reach_the_other().await;
    cluster.node(1).kill();
    let port = cluster.node(1).peer_port;
    let right = format!("http://127.0.0.1:{port}");
    set_peer_flags(cluster.node(1), port, Some(&right), &members);
    cluster.node(1).start();
    both_write(&mut cluster).await;
    registered_becomes(&cluster, 2, 1, &right).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreachable_voter_becomes_leader_so_its_address_can_be_corrected() {
    let (mut cluster, _) = two_voters_of_whom_one_does_not_reach_the_other().await;
    let right = format!("http://127.0.0.1:{}", cluster.node(1).peer_port);
    soon("the correction", async || {
        let body = Some(json!({ "peer_url": right }));
        cluster.call(Method::PATCH, 1, "/members/1", body).await.0 == 200
    })
    .await;
    both_write(&mut cluster).await;
}

/// Returns new peer ports for all members and the matching `--member` values.
fn new_addresses(cluster: &Cluster) -> (Vec<u16>, Vec<String>) {
    let ports: Vec<u16> = cluster.nodes.iter().map(|_| free_port()).collect();
    let members = cluster.nodes.iter().zip(&ports);
    let members = members.map(|(node, port)| format!("{}=http://127.0.0.1:{port}", node.id)).collect();
    (ports, members)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_restarts_after_all_addresses_change() {
    let mut cluster = Cluster::start(Setup::of(3)).await;
    assert!(cluster.put(1, "k", "from before").await.unwrap().is_success());
    cluster.kill_all();
    let (ports, members) = new_addresses(&cluster);
    for (id, &port) in (1..).zip(&ports) {
        set_peer_flags(cluster.node(id), port, None, &members);
        cluster.node(id).start();
    }
    cluster.all_ready().await;
    assert_eq!(cluster.get(2, "k").await, (200, "from before".to_owned()));
    for (id, port) in (1..).zip(&ports) {
        registered_becomes(&cluster, 1, id, &format!("http://127.0.0.1:{port}")).await;
    }
    // The addresses are now replicated, so the list is no longer needed.
    for (id, &port) in (1..).zip(&ports) {
        cluster.node(id).kill();
        set_peer_flags(cluster.node(id), port, None, &[]);
        cluster.node(id).start();
    }
    cluster.all_ready().await;
    assert!(cluster.put(3, "k", "after").await.unwrap().is_success());
}

/// Members that forget their new addresses cannot elect the leader that would tell them the commit index.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_peer_url_is_used_after_a_crash_without_a_leader() {
    for (wal, store) in [("sled", "memory"), ("raft-engine", "sled")] {
        let mut cluster = Cluster::start(Setup::of(3).engines(wal, store)).await;
        let url = nowhere();
        let (status, response) = cluster.patch(1, "/members/3", json!({ "peer_url": url })).await;
        assert_eq!(status, 200, "{response}");
        cluster.kill_all();
        let start = cluster.node(1).log_text().len();
        cluster.node(1).start();
        let line = eventually("member 3 to be reported as unreachable", SOON, async || {
            let log = cluster.node(1).log_text();
            let is_report = |line: &&str| line.contains("peer is unreachable") && line.contains("peer=3");
            log[start..].lines().find(is_report).map(str::to_owned)
        })
        .await;
        assert!(line.contains(&url), "{wal}, {store}, {url}: {line}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_can_swap_addresses_and_move_one_at_a_time() {
    let mut cluster = Cluster::start(Setup::of(3)).await;
    let before: Vec<u16> = cluster.nodes.iter().map(|node| node.peer_port).collect();
    // Each member takes the port of the next member, so all must stop first.
    let ports = [before[1], before[2], before[0]];
    let members: Vec<String> = (1..).zip(ports).map(|(id, port)| format!("{id}=http://127.0.0.1:{port}")).collect();
    for id in cluster.ids() {
        cluster.stop(id).await;
    }
    for (id, port) in (1..).zip(ports) {
        set_peer_flags(cluster.node(id), port, None, &members);
        cluster.node(id).start();
    }
    cluster.all_ready().await;
    for (id, port) in (1..).zip(ports) {
        registered_becomes(&cluster, 1, id, &format!("http://127.0.0.1:{port}")).await;
    }
    // Move one member at a time while the cluster has a leader, changing only that member's address.
    for id in cluster.ids() {
        cluster.stop(id).await;
        let port = free_port();
        let url = format!("http://127.0.0.1:{port}");
        set_peer_flags(cluster.node(id), port, Some(&url), &members);
        cluster.start_member(id).await;
        registered_becomes(&cluster, id % 3 + 1, id, &url).await;
        assert!(cluster.put(id, "k", "v").await.unwrap().is_success());
    }
}

/// The initial member list can stay in the configuration for years.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn outdated_member_list_does_not_revert_an_address_update() {
    let mut cluster = Cluster::start(Setup::of(3).proxied()).await;
    // The member is reachable both directly and through the proxy that it advertises.
    let direct = format!("http://127.0.0.1:{}", cluster.node(2).peer_port);
    let (status, response) = cluster.patch(1, "/members/2", json!({ "peer_url": direct })).await;
    assert_eq!(status, 200, "{response}");
    cluster.stop(2).await;
    cluster.start_member(2).await;
    let until = Instant::now() + Duration::from_secs(6);
    while Instant::now() < until {
        assert_eq!(registered(&cluster, 1, 2).await.as_ref(), Some(&direct));
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

/// In a container, the listen address differs from the host name that peers use.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_advertises_its_entry_in_the_member_list_at_every_start() {
    let mut cluster = Cluster::prepare(Setup::of(1)).await;
    let port = cluster.node(1).peer_port;
    let named = format!("http://localhost:{port}");
    set_peer_flags(cluster.node(1), port, None, &[format!("1={named}")]);
    for _ in 0..3 {
        cluster.start_member(1).await;
        assert_eq!(registered(&cluster, 1, 1).await.as_ref(), Some(&named));
        cluster.stop(1).await;
    }
    let log = cluster.node(1).log_text();
    assert_eq!(log.matches(&format!("peer={named}")).count(), 3, "{log}");
    assert!(!log.contains("has moved"), "{log}");
}

//! Members that return after membership changes.

use metcd_harness::{Cluster, SOON, Setup, eventually, nowhere};
use serde_json::json;

use crate::membership::{remove, voters_are};
use crate::replacing::replace;
use crate::support::cluster_id_of;

/// Starts members 1, 2 and 3, then replaces 2 and 3 with 4 and 5 while 1 is down.
async fn all_but_one_replaced(setup: Setup) -> Cluster {
    let mut cluster = Cluster::start(setup.snapshots(50, 5)).await;
    assert!(cluster.put(1, "before", "v").await.unwrap().is_success());
    cluster.node(1).kill();
    for (old, new, requested) in [(2, 4, 3), (3, 5, 4)] {
        let peer_url = cluster.joiner(Some(new)).peer_url.clone();
        cluster.node(new).start();
        replace(&cluster, requested, old, (new, &peer_url)).await;
        voters_are(&cluster, new, &if new == 4 { [1, 3, 4] } else { [1, 4, 5] }).await;
        assert_eq!(cluster.node(old).ended(SOON).await.code(), Some(1));
    }
    for number in 0..100 {
        assert!(cluster.put(4, &format!("while-away-{number}"), "v").await.unwrap().is_success());
    }
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_28_a_member_catches_up_although_every_peer_it_knew_was_replaced() {
    let mut cluster = all_but_one_replaced(Setup::routine(3)).await;
    cluster.start_member(1).await;
    assert_eq!(cluster.get(1, "while-away-99").await, (200, "v".to_owned()));
    cluster.same_content(&[1, 4, 5]).await;
    // Member 1 counts toward the quorum.
    cluster.node(5).kill();
    cluster.put_soon(1, "after", "v").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_28_the_vote_of_a_member_whose_peers_were_all_replaced_counts() {
    let mut cluster = all_but_one_replaced(Setup::routine(3)).await;
    cluster.node(4).kill();
    cluster.node(5).kill();
    // Member 4 needs the vote of member 1, which does not know it.
    cluster.node(4).start();
    cluster.node(1).start();
    assert_eq!(cluster.leader_of(&[1, 4]).await, 4, "member 1 lacks committed entries");
    cluster.ready(1).await;
    assert_eq!(cluster.get(1, "while-away-99").await, (200, "v".to_owned()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_member_records_its_removal_on_disk() {
    let mut cluster = Cluster::start(Setup::of(3)).await;
    let leader = cluster.leader().await;
    let gone = leader % 3 + 1;
    let (status, response) = remove(&cluster, leader, gone).await;
    assert_eq!(status, 200, "{response}");
    assert_eq!(cluster.node(gone).ended(SOON).await.code(), Some(1));
    cluster.kill_all();
    // No peer is running that could send a removal notice.
    let first_run = cluster.node(gone).log_text().len();
    assert_eq!(cluster.node(gone).run_to_exit().await, Some(1));
    let log = cluster.node(gone).log_text().split_off(first_run);
    assert!(log.contains("was removed from the cluster: to rejoin"), "{log}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn manually_added_id_is_bound_to_its_peer_url() {
    let mut cluster = Cluster::start(Setup::of(1)).await;
    let peer_url = cluster.joiner(Some(2)).peer_url.clone();
    let (status, response) = cluster.post(1, "/members", json!({ "id": 2, "peer_url": peer_url })).await;
    assert_eq!(status, 201, "{response}");
    // A process with this ID and another address is rejected both at registration and on the peer port.
    let impostor = cluster.joiner(Some(2));
    impostor.start();
    assert_eq!(impostor.ended(SOON).await.code(), Some(1));
    let cluster_id = cluster_id_of(&cluster).await;
    let (http, peer_port) = (cluster.http.clone(), cluster.node(1).peer_port);
    let speak = |url: String| {
        let request = http.post(format!("http://127.0.0.1:{peer_port}/raft"));
        let sender = format!("cluster={cluster_id};from=2;incarnation=0000000000000009;to=1");
        let request = request.header("metcd-header-checksum", crc32c::crc32c(format!("{sender}{url}").as_bytes()));
        let request = request.header("metcd-peer", sender);
        request.header("metcd-peer-url", url).send()
    };
    assert_eq!(speak(nowhere()).await.unwrap().status(), 412);
    cluster.nodes.pop();

    cluster.start_member(2).await;
    assert_eq!(
        speak(peer_url).await.unwrap().status(),
        412,
        "the URL is not sufficient once the data directory is registered"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended: a rejection must last for 5 s"]
async fn rejected_voter_is_named_in_the_status_and_the_log() {
    let mut cluster = all_but_one_replaced(Setup::routine(3).permitting("rejects the messages of member 4")).await;
    cluster.node(4).kill();
    cluster.node(5).kill();
    // Member 1 cannot fetch the member table of member 4.
    let peer_url = cluster.node(4).peer_url.clone();
    let start_at = |cluster: &mut Cluster, url: &str| {
        cluster.node(4).set_arg("--advertise-peer-url", url);
        cluster.node(4).start();
    };
    start_at(&mut cluster, &nowhere());
    cluster.node(1).start();
    let reason = "member 1 rejects the messages of member 4 (unknown_member): check that the peer URL";
    for id in [1, 4] {
        eventually("the reason in the status and the log", SOON, async || {
            let status = cluster.get_json(id, "/status").await?;
            let is_logged = cluster.node(id).log_text().contains(reason);
            (is_logged && status["not_ready_reason"].as_str()?.contains(reason)).then_some(())
        })
        .await;
    }
    cluster.node(4).kill();
    start_at(&mut cluster, &peer_url);
    cluster.ready(1).await;
    assert_eq!(cluster.get(1, "while-away-99").await, (200, "v".to_owned()));
}

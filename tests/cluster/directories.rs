//! Members with a lost or copied data directory are rejected.

use metcd_harness::{Cluster, SOON, Setup, assert_contains, copy_dir, eventually};
use serde_json::Value;

use crate::membership::{remove, voters_are};
use crate::support::until_named;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_9_initial_member_without_its_data_does_not_start() {
    let mut cluster = Cluster::start(Setup::of(3).steady()).await;
    for id in 1..=3 {
        assert!(cluster.put(id, "k", "v").await.unwrap().is_success());
    }
    let wiped = cluster.leader().await;
    bound(&cluster).await;
    cluster.wipe(wiped);
    assert_eq!(cluster.node(wiped).run_to_exit().await, Some(1));
    let log = cluster.node(wiped).log_text();
    assert_contains(&log, &["another data directory", "--join"]);
    // The failed start did not bootstrap a cluster.
    assert_eq!(cluster.node(wiped).run_to_exit().await, Some(1));

    // Apply the remedy from the message.
    let requested = wiped % 3 + 1;
    let (status, response) = remove(&cluster, requested, wiped).await;
    assert_eq!(status, 200, "{response}");
    cluster.join(4).await;
    assert_eq!(cluster.get(4, "k").await, (200, "v".to_owned()));
}

/// Two empty members are a majority of the original member list.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_9_empty_members_form_no_second_cluster_after_a_recovery() {
    let mut cluster = Cluster::start(Setup::of(3)).await;
    assert!(cluster.put(1, "k", "v").await.unwrap().is_success());
    cluster.kill_each(1..=3);
    let recovered = cluster.node(1).recover();
    assert_eq!(recovered.code, 0, "{}", recovered.stderr);
    cluster.start_member(1).await;
    for id in [2, 3] {
        std::fs::remove_dir_all(&cluster.node(id).data_dir).unwrap();
        cluster.node(id).start();
    }
    for id in [2, 3] {
        assert_eq!(cluster.node(id).ended(SOON).await.code(), Some(1));
        let log = cluster.node(id).log_text();
        assert_contains(&log, &["restored or recovered", "--join"]);
    }
    assert_eq!(cluster.get(1, "k").await, (200, "v".to_owned()));
}

/// Waits until every member's data directory is known to all.
async fn bound(cluster: &Cluster) {
    until_named("every member to be bound to its directory", cluster, cluster.ids()[0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_9_joined_member_without_its_data_is_rejected() {
    let mut cluster = Cluster::start(Setup::of(1)).await;
    cluster.join(2).await;
    voters_are(&cluster, 1, &[1, 2]).await;
    cluster.join(3).await;
    voters_are(&cluster, 1, &[1, 2, 3]).await;
    bound(&cluster).await;
    cluster.wipe(3);
    assert_eq!(cluster.node(3).run_to_exit().await, Some(1));
    let log = cluster.node(3).log_text();
    assert!(log.contains("data directory"), "{log}");
    assert!(cluster.put(1, "k", "v").await.unwrap().is_success());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copied_directory_is_not_a_second_member() {
    let mut cluster = Cluster::start(Setup::of(3)).await;
    bound(&cluster).await;
    // The identity file rejects another member ID.
    cluster.node(2).shut_down().await;
    let (from, to) = (cluster.node(2).data_dir.clone(), cluster.dir().join("copy"));
    copy_dir(&from, &to);
    let members: Vec<String> = cluster.nodes.iter().map(|node| format!("{}={}", node.id, node.peer_url)).collect();
    let copy = cluster.joiner(Some(9));
    copy.drop_args("--join");
    copy.set_arg("--data-dir", &to.display().to_string());
    for member in &members {
        copy.add_args(&["--member", member]);
    }
    copy.start();
    let code = copy.ended(SOON).await.code();
    assert!(matches!(code, Some(1 | 2)), "{code:?} {}", copy.log_text());
    let log = copy.log_text();
    assert!(!log.contains("serving"), "{log}");
    cluster.start_member(2).await;
}

/// The copy lacks acknowledged entries and must not count for a quorum.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_9_member_on_an_older_copy_exits_with_the_remedy() {
    let mut cluster = Cluster::start(Setup::of(3).steady()).await;
    bound(&cluster).await;
    let leader = cluster.leader().await;
    let member = cluster.ids().into_iter().find(|&id| id != leader).unwrap();
    let (own, copy) = (cluster.node(member).data_dir.clone(), cluster.dir().join("older"));
    cluster.node(member).shut_down().await;
    copy_dir(&own, &copy);
    cluster.start_member(member).await;
    for number in 0..20 {
        assert!(cluster.put(member, &format!("k{number}"), "v").await.unwrap().is_success());
    }
    cluster.node(member).shut_down().await;
    std::fs::remove_dir_all(&own).unwrap();
    std::fs::rename(&copy, &own).unwrap();
    // Without writes, the first message is a heartbeat.
    assert_eq!(cluster.node(member).run_to_exit().await, Some(1));
    let log = cluster.node(member).log_text();
    assert!(log.contains(&format!("metcd member remove {member}")), "{log}");
    assert!(cluster.put(leader, "k", "v").await.unwrap().is_success());
    cluster.node(member).start();
    assert_eq!(cluster.node(member).ended(SOON).await.code(), Some(1), "the next start also fails");
}

/// The heartbeats of a new leader do not reveal the missing entries, but the cluster knows the later boot ID.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_9_older_copy_is_detected_by_its_boot_id_after_a_leader_change() {
    let mut cluster = Cluster::start(Setup::of(3).steady()).await;
    bound(&cluster).await;
    let leader = cluster.leader().await;
    let others: Vec<u64> = cluster.ids().into_iter().filter(|&id| id != leader).collect();
    let (member, successor) = (others[0], others[1]);
    let (own, copy) = (cluster.node(member).data_dir.clone(), cluster.dir().join("older"));
    cluster.node(member).shut_down().await;
    copy_dir(&own, &copy);
    // Each term starts with an empty entry.
    let entries_of_members = |status: &Value| Some(status["applied_index"].as_u64()? - status["term"].as_u64()?);
    let before = entries_of_members(&cluster.status(successor).await).unwrap();
    cluster.start_member(member).await;
    eventually("the boot ID to be published", SOON, async || {
        (entries_of_members(&cluster.status(successor).await)? > before).then_some(())
    })
    .await;
    assert!(cluster.put(leader, "k", "v").await.unwrap().is_success());
    cluster.node(member).shut_down().await;
    std::fs::remove_dir_all(&own).unwrap();
    std::fs::rename(&copy, &own).unwrap();
    cluster.have_lead(leader, successor).await;
    assert_eq!(cluster.node(member).run_to_exit().await, Some(1));
    let log = cluster.node(member).log_text();
    assert_contains(&log, &["older copy", &format!("metcd member remove {member}")]);
    // Restarts by a supervisor must not raise the boot count past the known one.
    for _ in 0..3 {
        assert_eq!(cluster.node(member).run_to_exit().await, Some(1));
    }
    assert!(cluster.put(successor, "k", "w").await.unwrap().is_success());
}

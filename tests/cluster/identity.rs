//! Members whose data directory and configuration describe different clusters.

use std::path::{Path, PathBuf};

use metcd_harness::{Cluster, SOON, Setup, copy_dir, eventually, metcd_path, nowhere, program, run, soon, succeeds};

use crate::membership::voters_are;

/// Runs a command that must succeed. Returns stdout followed by stderr.
pub fn metcd(args: &[&str]) -> String {
    let done = succeeds(program(metcd_path()).env_clear().args(args));
    done.text() + &done.stderr
}

fn member_flags(cluster: &mut Cluster, ids: &[u64]) -> Vec<String> {
    ids.iter()
        .flat_map(|&id| ["--member".to_owned(), format!("{id}={}", cluster.node(id).peer_url)])
        .collect()
}

/// Restarts a member with this member list.
pub fn start_with(cluster: &mut Cluster, id: u64, list: &[u64]) {
    let flags = member_flags(cluster, list);
    let node = cluster.node(id);
    node.kill();
    node.drop_args("--member");
    flags.iter().for_each(|flag| node.add_args(&[flag]));
    node.start();
}

pub fn join(cluster: &mut Cluster, id: u64, through: u64) {
    let url = cluster.url(through);
    cluster.node(id).set_arg("--join", &url);
    start_with(cluster, id, &[]);
}

/// Starts a single-member cluster with the key `k`.
pub async fn standalone(cluster: &mut Cluster, id: u64, value: &str) {
    start_with(cluster, id, &[]);
    cluster.ready(id).await;
    assert!(cluster.put(id, "k", value).await.unwrap().is_success());
}

/// Saves a backup of member 1 and deletes that member.
pub fn back_up(cluster: &mut Cluster, name: &str) -> PathBuf {
    let file = cluster.dir().join(name);
    metcd(&[
        "snapshot",
        "save",
        file.to_str().unwrap(),
        "--endpoints",
        &cluster.url(1),
        "--timeout",
        "60s",
    ]);
    cluster.wipe(1);
    file
}

pub fn restore(cluster: &mut Cluster, id: u64, file: &Path, list: &[u64]) {
    let flags = member_flags(cluster, list);
    let (node, id) = (cluster.node(id), id.to_string());
    let mut args = vec!["snapshot", "restore", file.to_str().unwrap(), "--id", &id];
    args.extend([
        "--data-dir",
        node.data_dir.to_str().unwrap(),
        "--advertise-peer-url",
        &node.peer_url,
    ]);
    args.extend(flags.iter().map(String::as_str));
    let kept = ["--set", "--store", "--wal"].map(|flag| (flag, node.values_of(flag)));
    args.extend(
        kept.iter()
            .flat_map(|(flag, values)| values.iter().flat_map(|value| [*flag, value])),
    );
    metcd(&args);
}

pub fn recover(cluster: &mut Cluster, id: u64) {
    let node = cluster.node(id);
    node.kill();
    metcd(&["recover", "--force-new-cluster", "--data-dir", node.data_dir.to_str().unwrap()]);
}

/// Waits until `/readyz?verbose` has this status and text, then checks the log and `metcd status`.
async fn reports(cluster: &mut Cluster, id: u64, status: u16, text: &str) {
    soon(&format!("member {id} to report {status} {text}"), async || {
        let (found, body) = cluster.get(id, "readyz?verbose").await;
        found == status && body.contains(text)
    })
    .await;
    cluster.logs(id, text).await;
    soon("the conflict in `metcd status`", async || {
        let done = run(
            program(metcd_path()).env_clear().args(["status", "--endpoints", &cluster.url(id)]),
            b"",
        );
        (done.text() + &done.stderr).contains(text)
    })
    .await;
}

/// Waits until a member without a cluster reports this reason.
pub async fn waits(cluster: &mut Cluster, id: u64, text: &str) {
    soon(&format!("member {id} to wait with {text}"), async || {
        let (status, body) = cluster.get(id, "readyz").await;
        status == 503 && body.contains(text)
    })
    .await;
    cluster.logs(id, text).await;
    assert_eq!(cluster.put(id, "k?timeout=100ms", "split").await.unwrap(), 503);
    assert_eq!(cluster.get(id, "livez").await.0, 200);
}

pub async fn is_blocked(cluster: &mut Cluster, id: u64, text: &str) {
    reports(cluster, id, 503, text).await;
    assert_eq!(cluster.put(id, "k", "split").await.unwrap(), 503);
    for path in ["k", "k?consistency=serializable", "health"] {
        assert_eq!(cluster.get(id, path).await.0, 503, "{path}");
    }
    assert_eq!(cluster.get(id, "livez").await.0, 200);
}

pub async fn serves_with_a_warning(cluster: &mut Cluster, id: u64) {
    reports(cluster, id, 200, "different cluster").await;
    assert!(cluster.put(id, "other", "v").await.unwrap().is_success());
}

#[tokio::test]
async fn members_restored_without_a_member_list_accept_no_write() {
    let mut cluster = Cluster::prepare(Setup::of(3)).await;
    standalone(&mut cluster, 1, "v").await;
    let file = back_up(&mut cluster, "backup");
    for id in 1..=3 {
        restore(&mut cluster, id, &file, &[]);
        start_with(&mut cluster, id, &[1, 2, 3]);
        let first = eventually("the first response", SOON, async || cluster.put(id, "k", "split").await.ok()).await;
        assert_eq!(first, 503);
        is_blocked(&mut cluster, id, "complete --member list").await;
    }
    let status = metcd(&["status", "--timeout", "60s", "--endpoints", &cluster.urls().join(",")]);
    assert!(status.contains("3 different clusters"), "{status}");
}

#[tokio::test]
async fn single_member_with_a_longer_list_is_blocked_until_a_member_joins() {
    let mut cluster = Cluster::prepare(Setup::of(3)).await;
    standalone(&mut cluster, 1, "v").await;
    cluster.node(1).kill();
    // Member 1 creates a second cluster with an empty directory, and then returns to its first one.
    let (data_dir, aside) = (cluster.node(1).data_dir.clone(), cluster.dir().join("aside"));
    std::fs::rename(&data_dir, &aside).unwrap();
    for id in 1..=3 {
        start_with(&mut cluster, id, &[1, 2, 3]);
    }
    cluster.all_ready().await;
    cluster.wipe(1);
    std::fs::rename(&aside, &data_dir).unwrap();
    cluster.node(1).start();
    is_blocked(&mut cluster, 1, "--join instead of --member").await;
    serves_with_a_warning(&mut cluster, 2).await;
    assert_eq!(cluster.get(1, "v1/snapshot").await.0, 200);

    // In the opposite start order, the empty member exits.
    cluster.wipe(2);
    cluster.wipe(3);
    assert_eq!(cluster.node(2).run_to_exit().await, Some(1));
    cluster.logs(2, "--join CLIENT_URL").await;

    for id in [2, 3] {
        join(&mut cluster, id, 1);
        cluster.ready(id).await;
    }
    voters_are(&cluster, 1, &[1, 2, 3]).await;
    cluster.ready(1).await;
    start_with(&mut cluster, 1, &[1, 2, 3]);
    cluster.ready(1).await;
    for id in 1..=3 {
        assert_eq!(cluster.get(id, "k").await, (200, "v".to_owned()));
    }
}

#[tokio::test]
async fn join_with_the_directory_of_another_cluster_fails_in_both_start_orders() {
    let mut cluster = Cluster::prepare(Setup::of(2)).await;
    standalone(&mut cluster, 2, "trial").await;
    join(&mut cluster, 2, 1);
    is_blocked(&mut cluster, 2, "remove --join").await;
    standalone(&mut cluster, 1, "v").await;
    assert_eq!(cluster.node(2).ended(SOON).await.code(), Some(1));
    assert_eq!(cluster.node(2).run_to_exit().await, Some(1));
    let directory = format!("with data directory {}", cluster.node(2).data_dir.display());
    cluster.logs(2, &directory).await;

    // A member may list its own URL, and the rejected starts kept its data.
    join(&mut cluster, 2, 2);
    cluster.ready(2).await;
    assert_eq!(cluster.get(2, "k").await, (200, "trial".to_owned()));

    let both = cluster.joiner(Some(3));
    both.start();
    assert_eq!(both.ended(SOON).await.code(), Some(2));
    cluster.logs(3, "lists different clusters").await;
}

#[tokio::test]
async fn reused_join_url_is_a_warning_and_a_new_foreign_url_is_an_error() {
    let mut cluster = Cluster::prepare(Setup::of(4)).await;
    standalone(&mut cluster, 1, "v").await;
    for id in [2, 3] {
        join(&mut cluster, id, 1);
        cluster.ready(id).await;
    }
    voters_are(&cluster, 2, &[1, 2, 3]).await;
    voters_are(&cluster, 3, &[1, 2, 3]).await;
    cluster.wipe(1);
    // Only the client address is reused. The cluster would claim its peer address.
    cluster.give_new_address(1);
    standalone(&mut cluster, 1, "other").await;
    start_with(&mut cluster, 2, &[]);
    reports(&mut cluster, 2, 200, "at a --join URL").await;
    assert_eq!(cluster.get(2, "k").await, (200, "v".to_owned()));

    standalone(&mut cluster, 4, "other").await;
    join(&mut cluster, 3, 4);
    assert_eq!(cluster.node(3).ended(SOON).await.code(), Some(1));
    cluster.logs(3, "cannot change its cluster").await;
}

#[tokio::test]
async fn typo_in_the_first_member_list_is_corrected_by_a_restart() {
    let mut cluster = Cluster::prepare(Setup::of(3)).await;
    let correct = std::mem::replace(&mut cluster.node(3).peer_url, nowhere());
    start_with(&mut cluster, 1, &[1, 2, 3]);
    cluster.node(3).peer_url = correct;
    cluster.node(2).start();
    waits(&mut cluster, 1, "Member 2 has another ID, cluster.name or cluster.members").await;
    waits(&mut cluster, 2, "Member 1 has another ID, cluster.name or cluster.members").await;
    cluster.node(3).start();
    waits(&mut cluster, 2, "Missing members: 1.").await;
    start_with(&mut cluster, 1, &[1, 2, 3]);
    cluster.all_ready().await;
}

#[tokio::test]
async fn members_restored_from_different_backups_report_the_cause() {
    let mut cluster = Cluster::prepare(Setup::of(3)).await;
    standalone(&mut cluster, 1, "old").await;
    let old = back_up(&mut cluster, "old");
    standalone(&mut cluster, 1, "new").await;
    let new = back_up(&mut cluster, "new");
    for (id, file) in [(1, &old), (2, &new)] {
        restore(&mut cluster, id, file, &[1, 2, 3]);
        start_with(&mut cluster, id, &[1, 2, 3]);
    }
    for id in [1, 2] {
        waits(&mut cluster, id, "restore all members from one backup").await;
    }
    restore(&mut cluster, 3, &new, &[1, 2, 3]);
    cluster.start_member(3).await;
    assert_eq!(cluster.get(3, "k").await, (200, "new".to_owned()));
    waits(&mut cluster, 1, "does not belong to the cluster").await;
    assert_eq!(cluster.get(1, "k?consistency=serializable&timeout=200ms").await.0, 503);
}

#[tokio::test]
async fn two_clusters_cannot_be_merged_by_a_common_member_list() {
    let mut cluster = Cluster::prepare(Setup::of(4).set("log.level=info,metcd_server::startup=debug")).await;
    for pair in [[1, 2], [3, 4]] {
        pair.iter().for_each(|&id| start_with(&mut cluster, id, &pair));
    }
    cluster.all_ready().await;
    // Only a cluster that has passed its check blocks another member.
    for id in [1, 2] {
        cluster.logs(id, "cluster check passed").await;
    }
    start_with(&mut cluster, 3, &[1, 2, 3, 4]);
    is_blocked(&mut cluster, 3, "does not belong to the cluster").await;
    assert!(cluster.put(1, "k", "v").await.unwrap().is_success());
}

async fn recovered_member_1() -> Cluster {
    let mut cluster = Cluster::start(Setup::of(3)).await;
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    recover(&mut cluster, 1);
    cluster
}

#[tokio::test]
async fn old_members_do_not_serve_next_to_a_recovered_cluster() {
    let mut cluster = recovered_member_1().await;
    std::fs::remove_dir_all(cluster.node(1).data_dir.join("before-recovery-1")).unwrap();
    cluster.start_member(1).await;
    cluster.node(2).start();
    cluster.node(3).start();
    for id in [2, 3] {
        is_blocked(&mut cluster, id, "has replaced the cluster").await;
    }
    start_with(&mut cluster, 1, &[1, 2, 3]);
    serves_with_a_warning(&mut cluster, 1).await;
    is_blocked(&mut cluster, 2, "has replaced the cluster").await;

    recover(&mut cluster, 2);
    cluster.node(2).start();
    is_blocked(&mut cluster, 2, "more than one member").await;
    serves_with_a_warning(&mut cluster, 1).await;
}

#[tokio::test]
async fn recovery_of_one_member_does_not_stop_a_healthy_majority() {
    let mut cluster = Cluster::start(Setup::of(3).steady().set("log.level=info,metcd_server::startup=debug")).await;
    for id in [2, 3] {
        cluster.logs(id, "cluster check passed").await;
    }
    recover(&mut cluster, 1);
    cluster.leader_of(&[2, 3]).await;
    cluster.node(1).start();
    waits(&mut cluster, 1, "does not belong to the cluster").await;
    assert!(cluster.put(2, "k", "v").await.unwrap().is_success());
}

#[tokio::test]
async fn unrelated_cluster_at_outdated_addresses_is_only_a_warning() {
    let mut cluster = recovered_member_1().await;
    // Release 0.1.0 did not write these files.
    for name in ["origin.toml", "first-start.toml"] {
        std::fs::remove_file(cluster.node(1).data_dir.join(name)).unwrap();
    }
    for id in [2, 3] {
        cluster.wipe(id);
        start_with(&mut cluster, id, &[2, 3]);
    }
    cluster.all_ready().await;
    cluster.node(1).start();
    serves_with_a_warning(&mut cluster, 1).await;
    assert!(cluster.put(2, "k", "v").await.unwrap().is_success());
}

/// A copied directory has this effect, and so has the default configuration of 0.2.0 on two hosts.
#[tokio::test]
async fn single_members_with_the_same_cluster_id_are_different_clusters() {
    let mut cluster = Cluster::prepare(Setup::of(2)).await;
    let peer_url = cluster.node(1).peer_url.clone();
    for (flag, value) in [("--id", "1"), ("--advertise-peer-url", &peer_url)] {
        cluster.node(2).drop_args(flag);
        cluster.node(2).add_args(&[flag, value]);
    }
    standalone(&mut cluster, 1, "v").await;
    cluster.node(1).kill();
    copy_dir(&cluster.node(1).data_dir.clone(), &cluster.node(2).data_dir);
    // The second start of member 2 rules out equal boot IDs.
    for id in [1, 2, 2] {
        standalone(&mut cluster, id, "v").await;
    }
    assert_eq!(cluster.status(1).await["cluster_id"], cluster.status(2).await["cluster_id"]);
    let status = metcd(&["status", "--timeout", "60s", "--endpoints", &cluster.urls().join(",")]);
    assert!(status.contains("different clusters"), "{status}");
    join(&mut cluster, 2, 1);
    assert_eq!(cluster.node(2).ended(SOON).await.code(), Some(1));
    cluster.logs(2, "cannot change its cluster").await;

    // Another name of this member is not another cluster.
    let alias = cluster.url(1).replace("127.0.0.1", "localhost");
    cluster.node(1).add_args(&["--join", &alias]);
    start_with(&mut cluster, 1, &[]);
    cluster.ready(1).await;
}

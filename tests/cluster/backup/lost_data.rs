//! A cluster that starts empty next to the backup of its predecessor.

use metcd_harness::{Cluster, Setup, assert_contains, soon};

use super::bucket::Content;
use super::store::{Fault, Store};
use super::successors::{move_top_level, write};
use super::{caught_up, live_hash, put, status_where};

/// Waits until the member reports the backup instead of serving.
async fn refuses(cluster: &Cluster, id: u64) {
    soon(&format!("member {id} to name the backup"), async || {
        let (status, body) = cluster.get(id, "readyz?verbose").await;
        assert_ne!(status, 200, "member {id} serves an empty cluster");
        body.contains("`metcd backup restore`") && body.contains("set backup.url")
    })
    .await;
}

/// Stops a member, and runs `metcd backup restore` with its flags.
async fn restore_as_advised(cluster: &mut Cluster, store: &Store, id: u64) {
    let node = cluster.node(id);
    node.kill();
    let mut args = vec!["backup".to_owned(), "restore".to_owned()];
    for flag in [
        "--id",
        "--data-dir",
        "--advertise-peer-url",
        "--member",
        "--store",
        "--wal",
        "--set",
    ] {
        args.extend(node.values_of(flag).iter().map(|value| format!("{flag}={value}")));
    }
    let output = store.metcd(&Vec::from_iter(args.iter().map(String::as_str))).await;
    assert!(output.status.success(), "{output:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_empty_member_serves_only_after_a_restore_or_with_a_new_url() {
    let (store, unused) = (Store::directory().encrypted(), Store::directory());
    let mut cluster = Cluster::prepare(store.configure(Setup::of(1))).await;
    write(&mut cluster, "first").await;
    cluster.wipe(1);
    let (key_file, objects) = (store.key_file.as_ref().unwrap(), store.top_level().await);
    let key = std::fs::read_to_string(key_file).unwrap();
    for key in [metcd_setup::tls::PeerSecret::random().reveal(), key] {
        std::fs::write(key_file, key).unwrap();
        cluster.node(1).restart();
        refuses(&cluster, 1).await;
    }
    cluster.logs(1, "`metcd backup restore`").await;
    restore_as_advised(&mut cluster, &store, 1).await;
    cluster.start_member(1).await;
    assert_eq!(cluster.get(1, "k").await.1, "first");
    caught_up(&cluster).await;
    assert_eq!(store.top_level().await, objects);

    // Only the directory of the restored cluster remains.
    cluster.wipe(1);
    for name in objects.keys() {
        store.replace(name, None).await;
    }
    cluster.node(1).start();
    refuses(&cluster, 1).await;
    cluster.node(1).kill();
    cluster.node(1).set_arg("--set", &format!("backup.url={}", unused.url));
    cluster.start_member(1).await;
    assert_eq!(cluster.get(1, "k").await.0, 404);
    caught_up(&cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_member_that_finds_the_backup_stops_a_majority() {
    let store = Store::simulated(Content::default()).await;
    let mut cluster = Cluster::prepare(store.configure(Setup::of(3))).await;
    cluster.node(2).add_env("AWS_ACCESS_KEY_ID", "member2");
    cluster.node(3).set("node.witness=true");
    cluster.start_all().await;
    put(&cluster, "k", "v").await;
    caught_up(&cluster).await;
    cluster.wipe_each(1..=3);
    store.bucket().denied.insert("member2".to_owned());
    cluster.start_each(1..=3);
    for id in 1..=3 {
        refuses(&cluster, id).await;
    }
    store.bucket().denied.clear();
    cluster.kill_all();
    for id in 1..=3 {
        restore_as_advised(&mut cluster, &store, id).await;
    }
    cluster.start_all().await;
    assert_eq!(cluster.get(2, "k").await.1, "v");
    caught_up(&cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_etcds_flags_a_late_member_joins_and_an_empty_majority_waits() {
    let store = Store::directory();
    let mut cluster = Cluster::prepare(store.configure(Setup::of(3).engines("sled", "memory"))).await;
    for id in 1..=3 {
        cluster.use_etcds_flags(id);
        cluster.node(id).add_env("METCD__BACKUP__URL", &store.url);
    }
    cluster.start_each(1..=2);
    put(&cluster, "k", "v").await;
    let revision = live_hash(&cluster, None).await.0;
    soon("the upload", async || store.restore(&[]).await.is_ok_and(|end| end.0 == revision)).await;
    cluster.start_member(3).await;
    assert_eq!(cluster.get(3, "k").await.1, "v");

    cluster.wipe_each(1..=3);
    cluster.start_each(1..=2);
    for id in 1..=2 {
        refuses(&cluster, id).await;
    }
    cluster.kill_all();
    let members = Vec::from_iter(cluster.nodes.iter().map(|node| format!("--member={}={}", node.id, node.peer_url)));
    for node in &cluster.nodes {
        let (id, data_dir) = (node.id.to_string(), node.data_dir.to_str().unwrap());
        let mut args = vec!["--id", &id, "--data-dir", data_dir, "--advertise-peer-url", &node.peer_url];
        args.extend(members.iter().map(String::as_str));
        store.backup("restore", &args).await.unwrap();
    }
    cluster.start_all().await;
    assert_eq!(cluster.get(3, "k").await.1, "v");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_joins_a_restored_cluster_continues_its_backup() {
    let mut store = Store::directory();
    let mut cluster = Cluster::prepare(store.configure(Setup::of(1))).await;
    write(&mut cluster, "first").await;
    cluster.wipe(1);
    restore_as_advised(&mut cluster, &store, 1).await;
    // The directory of the cluster does not exist until the new member leads.
    store.inject(Some(Fault::Unavailable));
    cluster.start_member(1).await;
    cluster.join(2).await;
    cluster.have_lead(1, 2).await;
    store.inject(None);
    put(&cluster, "k", "later").await;
    caught_up(&cluster).await;
    cluster.join(3).await;
    let cluster_id = cluster.status(3).await["cluster_id"].as_str().unwrap().to_owned();
    assert_eq!(store.restore_cluster(&cluster_id).await, Ok(live_hash(&cluster, None).await));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_that_started_during_an_outage_reports_the_backup_and_uploads_nothing() {
    let store = Store::simulated(Content::default()).await;
    let mut cluster = Cluster::prepare(store.configure(Setup::of(1))).await;
    write(&mut cluster, "first").await;
    cluster.wipe(1);
    let objects = store.bucket().objects.clone();
    store.bucket().is_silent = true;
    cluster.start_member(1).await;
    cluster.logs(1, "without a search for an earlier backup").await;
    store.bucket().is_silent = false;
    for _ in 0..2 {
        let status = status_where(&cluster, "the error", |status| {
            status["error"].to_string().contains("another cluster")
        })
        .await;
        let advice = "stop all members, move their data directories away, and run `metcd backup restore`";
        assert_contains(&status["error"].to_string(), &[advice, "set backup.url"]);
        assert!(cluster.get(1, "metrics").await.1.contains("metcd_backup_failing 1"));
        assert!(store.backup("verify", &["--endpoints", &cluster.url(1)]).await.is_err());
        cluster.stop(1).await;
        cluster.start_member(1).await;
    }
    assert_eq!(store.bucket().objects, objects);

    cluster.stop(1).await;
    let data_dir = &cluster.node(1).data_dir;
    std::fs::rename(data_dir, data_dir.with_extension("away")).unwrap();
    restore_as_advised(&mut cluster, &store, 1).await;
    cluster.start_member(1).await;
    assert_eq!(cluster.get(1, "k").await.1, "first");
    caught_up(&cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_that_was_created_empty_stays_in_its_directory() {
    let mut store = Store::directory();
    let mut cluster = Cluster::prepare(store.configure(Setup::of(1))).await;
    write(&mut cluster, "first").await;
    cluster.wipe(1);
    let (top, away) = (std::path::PathBuf::from(&store.url), store.dir.path().join("disk/away"));
    move_top_level(&top, &away);
    let cluster_id = write(&mut cluster, "second").await.cluster_id;
    cluster.node(1).kill();
    // The layout that 0.9.0 has created.
    move_top_level(&top, &top.join(&cluster_id));
    move_top_level(&away, &top);
    let objects = store.top_level().await;
    let later = write(&mut cluster, "later").await;
    assert_eq!(store.restore_cluster(&cluster_id).await, Ok(later.end));
    assert_eq!(store.top_level().await, objects);
}

//! Later clusters and histories in the destination of their predecessor.

use std::path::Path;

use metcd_harness::{Cluster, SOON, Setup, assert_contains, copy_dir, eventually};

use super::store::Store;
use super::{caught_up, live_hash, put, status_where};
use crate::identity::{back_up, metcd, recover, restore};

/// A cluster, and the revision and the hash at the end of its backup.
pub(super) struct Written {
    pub(super) cluster_id: String,
    pub(super) end: (u64, String),
}

/// Starts member 1, and waits until a new value is in its backup.
pub(super) async fn write(cluster: &mut Cluster, value: &str) -> Written {
    cluster.node(1).start();
    put(cluster, "k", value).await;
    caught_up(cluster).await;
    let cluster_id = cluster.status(1).await["cluster_id"].as_str().unwrap().to_owned();
    let end = live_hash(cluster, None).await;
    Written { cluster_id, end }
}

/// Moves one history to another directory.
pub(super) fn move_top_level(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for name in ["owner", "full", "parts", "changes", "checks"] {
        if from.join(name).exists() {
            std::fs::rename(from.join(name), to.join(name)).unwrap();
        }
    }
}

/// Returns the URLs that `backup list` prints, the newest last. Each other command must reject the plain URL, and print the same URLs.
async fn listed_urls(store: &Store) -> Vec<String> {
    let listed = store.backup("list", &[]).await.unwrap();
    let histories = listed["histories"].as_array().unwrap().iter();
    let urls = Vec::from_iter(histories.map(|history| history["url"].as_str().unwrap().to_owned()));
    for error in [
        store.restore(&[]).await.unwrap_err(),
        store.restore(&["--revision", "2"]).await.unwrap_err(),
        store.backup("verify", &["--offline"]).await.unwrap_err(),
    ] {
        let printed = error
            .lines()
            .filter_map(|line| line.split_once("  from revision ")?.0.split(' ').next_back());
        assert_eq!(Vec::from_iter(printed), urls, "{error}");
    }
    urls
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_later_cluster_continues_the_backup_in_a_directory() {
    later_clusters(Store::directory().encrypted()).await;
}

pub(super) async fn later_clusters(mut store: Store) {
    let mut cluster = Cluster::prepare(store.configure(Setup::of(1))).await;
    let mut written = vec![write(&mut cluster, "first").await];
    let file = back_up(&mut cluster, "first.snap");
    let objects = store.top_level().await;

    let node = cluster.node(1);
    let flags = [
        "--data-dir",
        node.data_dir.to_str().unwrap(),
        "--advertise-peer-url",
        &node.peer_url,
    ];
    store.backup("restore", &flags).await.unwrap();
    written.push(write(&mut cluster, "from the backup").await);
    recover(&mut cluster, 1);
    written.push(write(&mut cluster, "recovered").await);
    cluster.wipe(1);
    restore(&mut cluster, 1, &file, &[]);
    written.push(write(&mut cluster, "from a snapshot").await);
    assert_eq!(store.top_level().await, objects);

    let urls = listed_urls(&store).await;
    assert_eq!(urls.len(), written.len(), "{urls:?}");
    for (url, one) in urls.into_iter().zip(&written) {
        assert_eq!(store.restore_at(url).await.as_ref(), Ok(&one.end));
    }
    for one in &written {
        assert_eq!(store.restore_cluster(&one.cluster_id).await.as_ref(), Ok(&one.end));
    }
    assert!(store.restore_cluster("00000000000000c1").await.is_err());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_printed_url_selects_one_history_at_any_depth() {
    let mut store = Store::directory();
    let mut cluster = Cluster::prepare(store.configure(Setup::of(1))).await;
    let cluster_id = write(&mut cluster, "first").await.cluster_id;
    let (top, later) = (Path::new(&store.url).to_owned(), format!("{cluster_id}-2"));
    let mut ends = Vec::new();
    // A rollback to 0.8.0 can fill both the top level and the directory. A confirmed history contains the later ones.
    for directory in [
        cluster_id.clone(),
        later.clone(),
        format!("{later}/{later}"),
        format!("{later}/{later}/{later}"),
    ] {
        ends.push(live_hash(&cluster, None).await);
        cluster.node(1).kill();
        let copy = store.dir.path().join("disk").join(ends.len().to_string()).join(directory);
        move_top_level(&top, &copy);
        write(&mut cluster, &ends.len().to_string()).await;
    }
    ends.push(live_hash(&cluster, None).await);
    cluster.node(1).kill();
    for number in 1..ends.len() {
        let copy = store.dir.path().join("disk").join(number.to_string()).join(".");
        assert!(
            std::process::Command::new("cp")
                .arg("-r")
                .args([&copy, &top])
                .status()
                .unwrap()
                .success()
        );
    }
    std::fs::write(top.join("00000000000000c1"), "no directory").unwrap();

    let urls = listed_urls(&store).await;
    assert_eq!(urls.len(), ends.len(), "{urls:?}");
    for (url, end) in urls.iter().zip(&ends) {
        assert_eq!(store.restore_at(url.clone()).await.as_ref(), Ok(end), "{url}");
    }
    for (name, count) in [(cluster_id.clone(), 5), (format!("{cluster_id}-1"), 2), (later, 3)] {
        assert_contains(&store.restore_cluster(&name).await.unwrap_err(), &[&format!("of {count} clusters")]);
    }
    // As a setting, the URL includes the directories that its members can create.
    let setting = format!("--set=backup.url={}", urls[4]);
    let output = store.metcd(&["backup", "restore", &setting, "--file=restored.snap"]).await;
    assert_contains(&String::from_utf8_lossy(&output.stderr), &["of 5 clusters"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rehearsal_does_not_disturb_the_backup_of_the_running_cluster() {
    let (store, unused) = (Store::directory(), Store::directory());
    let mut cluster = Cluster::prepare(store.configure(Setup::of(1))).await;
    write(&mut cluster, "original").await;
    let (url, trial) = (cluster.url(1), cluster.joiner(Some(2)));
    trial.drop_args("--join");
    let flags = [
        "--id=2",
        "--data-dir",
        trial.data_dir.to_str().unwrap(),
        "--advertise-peer-url",
        &trial.peer_url,
    ];
    store.backup("restore", &flags).await.unwrap();
    trial.start();
    let good = put(&cluster, "k", "later").await.to_string();
    caught_up(&cluster).await;
    cluster.ready(2).await;
    let rehearsal_id = cluster.status(2).await["cluster_id"].as_str().unwrap().to_owned();
    assert!(cluster.put(2, "k", "rehearsal").await.unwrap().is_success());
    cluster.nodes.swap(0, 1);
    caught_up(&cluster).await;
    cluster.nodes.swap(0, 1);
    let verified = store.backup("verify", &["--endpoints", &url]).await.unwrap();
    assert_eq!(verified["hash"], live_hash(&cluster, None).await.1);

    put(&cluster, "k", "a mistake").await;
    let undo = [
        "--prefix=k",
        "--include-neighbors",
        "--revision",
        &good,
        "--into",
        &url,
        "--timeout=60s",
    ];
    store.backup("restore", &undo).await.unwrap();
    assert_eq!(cluster.get(1, "k").await.1, "later");

    // The printed URL of the first cluster is valid as its setting.
    cluster.node(2).kill();
    cluster.nodes.truncate(1);
    caught_up(&cluster).await;
    let own = listed_urls(&store).await.pop().unwrap();
    cluster.node(1).kill();
    cluster.node(1).set_arg("--set", &format!("backup.url={own}"));
    let written = write(&mut cluster, "with the printed URL").await;
    cluster.node(1).kill();
    let output = store.metcd(&["backup", "verify", &own, "--offline", "--output=json"]).await;
    let verified: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(
        [&verified["url"], &verified["cluster_id"], &verified["hash"]],
        [&own, &written.cluster_id, &written.end.1]
    );

    // No check passes for the rehearsal while anything remains of the production backup.
    for directory in ["parts", "owner", "full"] {
        std::fs::remove_dir_all(Path::new(&store.url).join(directory)).unwrap();
        assert!(store.backup("verify", &["--offline"]).await.is_err(), "{directory}");
        assert_contains(&store.backup("list", &[]).await.unwrap_err(), &[&format!("metcd: in {own}: ")]);
    }

    // If nothing remains, only a URL that names the rehearsal selects it.
    let rehearsal = store.url_of(&format!("{rehearsal_id}/."));
    std::fs::remove_dir_all(Path::new(&store.url).join("changes")).unwrap();
    cluster.node(1).set_arg("--set", &format!("backup.url={}", unused.url));
    cluster.start_member(1).await;
    let error = store.backup("verify", &["--endpoints", &url]).await.unwrap_err();
    assert_contains(
        &error,
        &[
            &format!("does not belong to the cluster {}", written.cluster_id),
            &format!("the URL {rehearsal}"),
        ],
    );
    for plain in [store.url.clone(), format!("{}/", store.url)] {
        let output = store.metcd(&["backup", "verify", &plain, "--offline"]).await;
        assert!(!output.status.success(), "{output:?}");
        assert_contains(
            &String::from_utf8_lossy(&output.stderr),
            &[&format!("--offline and the URL {rehearsal}")],
        );
    }
    for named in [rehearsal, store.url_of(&rehearsal_id)] {
        let output = store.metcd(&["backup", "verify", &named, "--offline"]).await;
        assert!(output.status.success(), "{output:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn later_clusters_need_neither_the_key_nor_the_objects_of_the_first() {
    let mut store = Store::directory().encrypted();
    let mut cluster = Cluster::prepare(store.configure(Setup::of(1))).await;
    write(&mut cluster, "first").await;
    let key_file = store.key_file.clone().unwrap();
    let (old_key, new_key) = (std::fs::read_to_string(&key_file).unwrap(), metcd(&["cert", "secret"]));
    let new_key = new_key.lines().next().unwrap();

    // A wrong key does not look like another cluster.
    cluster.node(1).kill();
    std::fs::write(&key_file, new_key).unwrap();
    cluster.node(1).start();
    status_where(&cluster, "the wrong key", |status| {
        status["error"].to_string().contains("another key")
    })
    .await;

    recover(&mut cluster, 1);
    std::fs::write(&key_file, format!("{new_key}\n{old_key}")).unwrap();
    let second = write(&mut cluster, "second").await;
    recover(&mut cluster, 1);
    std::fs::write(&key_file, new_key).unwrap();
    let third = write(&mut cluster, "third").await;
    assert!(store.restore(&[]).await.unwrap_err().contains("a cluster with another key"));
    assert_eq!(store.restore_cluster(&third.cluster_id).await, Ok(third.end));

    cluster.node(1).kill();
    for name in store.top_level().await.keys() {
        store.replace(name, None).await;
    }
    std::fs::remove_dir_all(store.url_of(&second.cluster_id)).unwrap();
    let restarted = write(&mut cluster, "restarted").await;
    assert!(store.top_level().await.is_empty());
    assert_eq!(store.restore(&[]).await, Ok(restarted.end));
    let verified = store.backup("verify", &["--endpoints", &cluster.url(1)]).await.unwrap();
    assert_eq!(verified["cluster_id"], restarted.cluster_id);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_rollback_of_all_members_continues_the_backup_in_a_directory() {
    let mut store = Store::directory();
    let mut cluster = Cluster::start(store.configure(Setup::of(3))).await;
    let cluster_id = cluster.status(1).await["cluster_id"].as_str().unwrap().to_owned();
    let history = |number: usize| format!("{cluster_id}-{number}");
    caught_up(&cluster).await;
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    for node in &cluster.nodes {
        copy_dir(&node.data_dir, &node.data_dir.with_extension("copy"));
    }
    let mut ends = Vec::new();
    for (number, value) in (1..).zip(["abandoned", "abandoned again", "current"]) {
        for node in &mut cluster.nodes {
            node.kill();
        }
        for node in &mut cluster.nodes {
            std::fs::remove_dir_all(&node.data_dir).unwrap();
            copy_dir(&node.data_dir.with_extension("copy"), &node.data_dir);
            node.start();
        }
        put(&cluster, "k", value).await;
        let end = live_hash(&cluster, None).await;
        let is_stored = async || (store.restore_cluster(&history(number)).await.as_ref() == Ok(&end)).then_some(());
        eventually("the backup of the new history", SOON, is_stored).await;
        ends.push(end);
    }

    // Another leader and a restarted member find the directory.
    let (objects, leader) = (store.top_level().await, cluster.leader().await);
    cluster.node(leader).kill();
    cluster.node(leader).start();
    put(&cluster, "k", "later").await;
    ends[2] = live_hash(&cluster, None).await;
    let current_url = store.url_of(&history(3));
    for id in cluster.ids() {
        let is_reported = async || {
            let status = &cluster.status(id).await["backup"];
            let names_url = status["error"]
                .to_string()
                .contains(&format!("continues in {current_url}: set backup.url"));
            (names_url && status["revision"] == ends[2].0 && status["verification"] == "passed").then_some(())
        };
        eventually("each member to report the backup and its directory", SOON, is_reported).await;
    }
    assert_eq!(store.top_level().await, objects);
    for (number, end) in (1..).zip(&ends) {
        assert_eq!(store.restore_cluster(&history(number)).await.as_ref(), Ok(end));
    }

    let url = cluster.url(1);
    for error in [
        store.restore(&[]).await.unwrap_err(),
        store.restore_cluster(&cluster_id).await.unwrap_err(),
        store
            .backup("restore", &["--prefix=k", "--include-neighbors", "--revision=2", "--into", &url])
            .await
            .unwrap_err(),
        store.backup("verify", &["--endpoints", &url]).await.unwrap_err(),
    ] {
        assert_contains(&error, &["3 clusters or histories", &store.url_of("."), &history(2), &history(3)]);
    }

    // The advice ends the error, and the backup continues.
    for node in &mut cluster.nodes {
        node.kill();
        node.set_arg("--set", &format!("backup.url={current_url}"));
    }
    cluster.nodes.iter_mut().for_each(|node| node.start());
    put(&cluster, "k", "confirmed").await;
    caught_up(&cluster).await;
    assert_eq!(store.restore_cluster(&history(3)).await, Ok(live_hash(&cluster, None).await));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn later_history_with_a_retired_key_does_not_stop_the_backup_of_the_original() {
    let mut store = Store::directory().encrypted();
    let mut cluster = Cluster::prepare(store.configure(Setup::of(1))).await;
    write(&mut cluster, "retired key").await;
    cluster.wipe(1);
    let retired = store.dir.path().join("retired");
    copy_dir(store.url.as_ref(), &retired);
    for name in store.top_level().await.keys() {
        store.replace(name, None).await;
    }
    std::fs::write(store.key_file.as_ref().unwrap(), metcd(&["cert", "secret"])).unwrap();
    let cluster_id = write(&mut cluster, "before the clone").await.cluster_id;

    cluster.node(1).kill();
    copy_dir(&retired, store.url_of(&format!("{cluster_id}-2")).as_ref());
    let later = write(&mut cluster, "after the clone").await;
    assert_eq!(store.restore_cluster(&format!("{cluster_id}-1")).await, Ok(later.end));
}

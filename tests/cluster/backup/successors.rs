//! Later clusters and histories in the destination of their predecessor.

use metcd_harness::{Cluster, SOON, Setup, assert_contains, copy_dir, eventually};

use super::store::Store;
use super::{caught_up, live_hash, put, status_where};
use crate::identity::{back_up, metcd, recover, restore};

/// A cluster, and the revision and the hash at the end of its backup.
struct Written {
    cluster_id: String,
    end: (u64, String),
}

/// Starts member 1, and waits until a new value is in its backup.
async fn write(cluster: &mut Cluster, value: &str) -> Written {
    cluster.node(1).start();
    put(cluster, "k", value).await;
    caught_up(cluster).await;
    let cluster_id = cluster.status(1).await["cluster_id"].as_str().unwrap().to_owned();
    let end = live_hash(cluster, None).await;
    Written { cluster_id, end }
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
    cluster.wipe(1);
    written.push(write(&mut cluster, "empty by mistake").await);
    assert_eq!(store.top_level().await, objects);

    for moment in [&[][..], &["--revision", "2"]] {
        let error = store.restore(moment).await.unwrap_err();
        let lines: Vec<&str> = error.lines().filter(|line| line.contains(" from revision ")).collect();
        assert_eq!(lines.len(), written.len(), "{error}");
        for (line, one) in lines.iter().zip(&written) {
            let end = format!("to revision {} (20", one.end.0);
            assert!(line.contains(&store.url_of(&one.cluster_id)) && line.contains(&end), "{error}");
        }
    }
    for one in &written {
        assert_eq!(store.restore_cluster(&one.cluster_id).await.as_ref(), Ok(&one.end));
    }
    assert!(store.restore_cluster("00000000000000c1").await.is_err());

    // The newest backup is the default of the commands that change no key.
    let newest = &written[written.len() - 1].end;
    assert_eq!(store.windows().await.last().unwrap().1, newest.0);
    assert_eq!(store.backup("verify", &["--offline"]).await.unwrap()["hash"], newest.1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rehearsal_does_not_disturb_the_backup_of_the_running_cluster() {
    let store = Store::directory();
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
    assert!(cluster.put(2, "k", "rehearsal").await.unwrap().is_success());
    cluster.nodes.swap(0, 1);
    caught_up(&cluster).await;
    cluster.nodes.swap(0, 1);
    let verified = store.backup("verify", &["--endpoints", &url]).await.unwrap();
    assert_eq!(verified["hash"], live_hash(&cluster, None).await.1);

    put(&cluster, "k", "a mistake").await;
    let undo = ["--prefix=k", "--revision", &good, "--into", &url, "--timeout=60s"];
    store.backup("restore", &undo).await.unwrap();
    assert_eq!(cluster.get(1, "k").await.1, "later");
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
            .backup("restore", &["--prefix=k", "--revision=2", "--into", &url])
            .await
            .unwrap_err(),
    ] {
        assert_contains(&error, &["3 clusters or histories", &history(1), &history(2), &history(3)]);
    }
    assert_eq!(store.backup("verify", &["--endpoints", &url]).await.unwrap()["hash"], ends[2].1);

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

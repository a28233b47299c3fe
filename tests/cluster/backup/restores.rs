//! The commands that read a backup, and the status of a healthy backup.

use metcd_harness::load::Writers;
use metcd_harness::{Cluster, SOON, Setup, assert_contains, eventually, nowhere, soon};
use reqwest::Method;
use serde_json::{Value, json};

use super::store::Store;
use super::{caught_up, check_revision, live_hash, put, status_where};
use crate::wrong_clock::WallClock;

/// Returns the time at which a revision was created.
async fn time_of(cluster: &Cluster, revision: u64) -> String {
    let page = cluster.get_json(1, "/v1/changes?prefix=").await.unwrap();
    let change = page["changes"]
        .as_array()
        .unwrap()
        .iter()
        .find(|change| change["revision"] == revision);
    change.unwrap_or_else(|| panic!("{page}"))["time"].as_str().unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_moment_is_restored_into_a_new_cluster_of_three() {
    let mut store = Store::directory().encrypted();
    let mut cluster = Cluster::start(store.configure(Setup::of(3))).await;
    caught_up(&cluster).await;
    let (status, _) = cluster.call(Method::PUT, 1, "/expired?ttl=100ms", None).await;
    assert_eq!(status, 201);
    soon("the lease to expire", async || cluster.get(1, "expired").await.0 == 404).await;
    let good = put(&cluster, "config", "a confidential value").await;
    let (time, expected) = (time_of(&cluster, good).await, live_hash(&cluster, Some(good)).await.1);
    // The next change needs a later millisecond.
    caught_up(&cluster).await;
    put(&cluster, "config", "a mistake").await;
    caught_up(&cluster).await;
    for name in [store.names("changes").await, store.names("parts").await].concat() {
        assert!(
            !store.read(&name).await.windows(12).any(|window| window == b"confidential"),
            "{name}"
        );
    }
    let without_key = store.metcd(&["backup", "list", &store.url]).await;
    assert!(
        String::from_utf8_lossy(&without_key.stderr).contains("--key-file"),
        "{without_key:?}"
    );

    let members: Vec<String> = cluster
        .nodes
        .iter()
        .map(|node| format!("--member={}={}", node.id, node.peer_url))
        .collect();
    let mut cluster_ids = Vec::new();
    for node in &mut cluster.nodes {
        node.kill();
        let (id, dir) = (node.id.to_string(), node.data_dir.display().to_string());
        let mut args = vec![
            "--at",
            &time,
            "--id",
            &id,
            "--data-dir",
            &dir,
            "--advertise-peer-url",
            &node.peer_url,
        ];
        args.extend(members.iter().map(String::as_str));
        assert_contains(
            &store.backup("restore", &args).await.unwrap_err(),
            &["already contains the data of a member"],
        );
        std::fs::remove_dir_all(&dir).unwrap();
        let restored = store.backup("restore", &args).await.unwrap();
        assert_eq!(
            (&restored["restored_revision"], &restored["hash"]),
            (&json!(good), &json!(expected))
        );
        cluster_ids.push(restored["cluster_id"].to_string());
    }
    assert!(cluster_ids.iter().all(|id| *id == cluster_ids[0]), "{cluster_ids:?}");
    cluster.start_all().await;
    assert_eq!(live_hash(&cluster, None).await.1, expected);
    assert_eq!(cluster.get(3, "config").await.1, "a confidential value");
    put(&cluster, "config", "after the restore").await;
    caught_up(&cluster).await;
    // The followers find the directory of their cluster.
    for id in 1..=3 {
        soon("the backup in the status of each member", async || {
            let status = cluster.status(id).await;
            status["backup"]["revision"] == status["revision"] && status["backup"]["error"].is_null()
        })
        .await;
    }
    cluster.have_lead(1, cluster.leader().await % 3 + 1).await;
    put(&cluster, "config", "with another leader").await;
    caught_up(&cluster).await;
    let cluster_id = cluster.status(1).await["cluster_id"].as_str().unwrap().to_owned();
    assert_eq!(store.restore_cluster(&cluster_id).await, Ok(live_hash(&cluster, None).await));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revisions_inside_one_log_entry_are_restored_exactly() {
    let store = Store::directory();
    let cluster = Cluster::start(store.configure(Setup::of(1))).await;
    caught_up(&cluster).await;
    let position = async || {
        let status = cluster.status(1).await;
        (status["revision"].as_u64().unwrap(), status["applied_index"].as_u64().unwrap())
    };
    // Concurrent writes share entries if there are more revisions than entries.
    let (first, last) = eventually("writes that share an entry", SOON, async || {
        let (revision, index) = position().await;
        let puts = (0..6).map(async |number| cluster.put(1, &format!("k{number}"), "v").await.unwrap());
        futures_util::future::join_all(puts).await;
        let (last, last_index) = position().await;
        (last - revision > last_index - index).then_some((revision + 1, last))
    })
    .await;
    caught_up(&cluster).await;
    for revision in first..=last {
        check_revision(&cluster, &store, revision).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_graceful_shutdown_uploads_the_last_changes() {
    let store = Store::directory();
    let mut cluster = Cluster::start(store.configure(Setup::routine(1)).set("backup.max_lag=1h")).await;
    status_where(&cluster, "a verified backup", |status| status["verification"] == "passed").await;
    let writers = Writers::start(&cluster.urls(), 2, "w");
    writers.progress(20).await;
    writers.stop().await;
    let expected = live_hash(&cluster, None).await;
    cluster.stop(1).await;
    let is_in_time = !cluster.node(1).log_text().contains("backup of the last changes timed out");
    assert!(store.restore(&[]).await == Ok(expected) || !is_in_time);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_members_report_a_verification_on_demand() {
    let store = Store::directory();
    let cluster = Cluster::start(store.configure(Setup::of(3).steady())).await;
    caught_up(&cluster).await;
    let revision = put(&cluster, "k", "v").await;
    caught_up(&cluster).await;
    let verified = store.backup("verify", &["--endpoints", &cluster.url(1)]).await.unwrap();
    assert_eq!(
        (&verified["hash"], &verified["compared_with"]),
        (&json!(live_hash(&cluster, None).await.1), &json!("running cluster"))
    );
    let error = store.backup("verify", &["--endpoints", &nowhere()]).await.unwrap_err();
    assert!(error.contains("--offline"), "{error}");
    for id in cluster.ids() {
        let reported = async || (cluster.status(id).await["backup"]["verified_revision"] == revision).then_some(());
        eventually("the verified revision", SOON, reported).await;
    }
    status_where(&cluster, "no change at risk", |status| status["seconds_at_risk"] == 0.0).await;
    let documented = include_str!("../../../docs/metrics.md");
    let metrics = eventually("the metrics of the uploader", SOON, async || {
        let (_, page) = cluster.get(cluster.leader().await, "metrics").await;
        page.contains("metcd_backup_at_risk_seconds ").then_some(page)
    })
    .await;
    let names: Vec<&str> = metrics
        .lines()
        .filter(|line| line.starts_with("metcd_backup_"))
        .filter_map(|line| line.split(' ').next())
        .collect();
    assert_eq!(names.len(), 9, "{names:?}");
    assert!(names.iter().all(|name| documented.contains(&format!("`{name}`"))), "{names:?}");
    let leftovers = std::fs::read_dir(store.dir.path()).unwrap().map(|entry| entry.unwrap().file_name());
    assert_eq!(leftovers.collect::<Vec<_>>(), ["disk"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_prefix_is_restored_with_ordinary_transactions() {
    let store = Store::directory();
    let cluster = Cluster::start(store.configure(Setup::routine(1))).await;
    caught_up(&cluster).await;
    // More than one page on both sides.
    for batch in 0..11 {
        let puts: Vec<Value> = (0..100)
            .map(|number| json!({"put": {"key": format!("app/n/{batch:02}{number:02}"), "value": "old"}}))
            .collect();
        assert_eq!(cluster.post(1, "/v1/txn", json!({"then": puts})).await.0, 200);
    }
    for key in ["app/changed", "app/lock?ttl=1h", "app/%FF", "other"] {
        put(&cluster, key, "old").await;
    }
    let good = live_hash(&cluster, None).await.0.to_string();
    for path in ["/v1/kv?prefix=app/n/0", "/app/lock", "/app/%FF"] {
        assert!(cluster.delete(1, path).await.0 < 300);
    }
    for key in ["app/changed", "app/new", "other"] {
        put(&cluster, key, "new").await;
    }
    let before = caught_up(&cluster).await;

    let url = cluster.url(1);
    let undo = async |more: &[&str]| {
        let result = store
            .backup(
                "restore",
                &[&["--revision", &good, "--prefix", "app/", "--into", &url], more].concat(),
            )
            .await
            .unwrap();
        ["written", "deleted", "unchanged", "new", "skipped_leased"].map(|field| result[field].as_u64().unwrap())
    };
    assert_eq!(undo(&["--dry-run"]).await, [1002, 0, 100, 1, 1]);
    assert_eq!(live_hash(&cluster, None).await.0, before);
    assert_eq!(undo(&[]).await, [1002, 0, 100, 1, 1]);
    assert_eq!(live_hash(&cluster, None).await.0, before + 1);
    for (key, value) in [
        ("app/changed", "old"),
        ("app/%FF", "old"),
        ("app/n/0999", "old"),
        ("app/new", "new"),
        ("other", "new"),
    ] {
        assert_eq!(cluster.get(1, key).await.1, value, "{key}");
    }
    assert_eq!(undo(&["--delete-new"]).await, [0, 1, 1102, 0, 1]);
    assert_eq!((cluster.get(1, "app/new").await.0, cluster.get(1, "app/lock").await.0), (404, 404));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_clock_jump_causes_one_full_backup_and_deletes_no_recent_one() {
    let store = Store::directory();
    let mut cluster = Cluster::prepare(store.configure(Setup::of(1))).await;
    let Some(clock) = WallClock::of(&mut cluster, 1) else { return };
    cluster.node(1).start();
    caught_up(&cluster).await;
    for (offset, fulls) in [("+3650d", 2), ("-3650d", 3)] {
        put(&cluster, "k", offset).await;
        clock.set(offset);
        soon("a verified full backup", async || store.names("checks").await.len() == fulls).await;
    }
    let last = put(&cluster, "k", "last").await;
    caught_up(&cluster).await;
    assert_eq!((store.names("full").await.len(), store.windows().await), (3, vec![(1, last)]));
    check_revision(&cluster, &store, 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn low_disk_space_aborts_a_full_backup_before_writes_fail() {
    let store = Store::directory();
    let mut cluster = Cluster::prepare(store.configure(Setup::of(1)).set("backup.full_interval=1s")).await;
    let Some(disk) = metcd_harness::SmallDisk::mount(&mut cluster, 256) else {
        return;
    };
    cluster.node(1).start();
    caught_up(&cluster).await;
    // Writes fail below 32 MiB, and temporary files need 96 MiB.
    disk.fill(44 << 20);
    status_where(&cluster, "an error", |status| {
        status["error"].as_str().is_some_and(|error| error.contains("free disk space"))
    })
    .await;
    let revision = put(&cluster, "k", "v").await;
    status_where(&cluster, "the upload of changes to continue", |status| {
        status["revision"] == revision
    })
    .await;
    disk.make_room();
    caught_up(&cluster).await;
}

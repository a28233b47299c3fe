//! Limited and misconfigured destinations, and the reports about them.

use std::time::Duration;

use metcd_harness::{Cluster, SOON, Setup, assert_contains, copy_dir, eventually, in_time, soon};
use serde_json::{Value, json};

use super::bucket::Content;
use super::store::Store;
use super::{caught_up, check_revision, live_hash, put, status_where};

/// Waits until a field of the backup status of a member contains a text.
async fn reports(cluster: &Cluster, id: u64, field: &str, text: &str) {
    let has_text = |status: Value| status["backup"][field].as_str()?.contains(text).then_some(());
    eventually(&format!("member {id} to report {text:?}"), SOON, async || {
        has_text(cluster.status(id).await)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_with_another_or_no_destination_are_reported_and_a_follower_uploads() {
    let (store, other) = (Store::directory(), Store::directory());
    let mut cluster = Cluster::prepare(Setup::of(3).steady().set("backup.max_lag=200ms")).await;
    cluster.node(2).add_env("METCD__BACKUP__URL", &store.url);
    cluster.start_all().await;
    cluster.have_lead(1, 1).await;
    reports(&cluster, 2, "error", "backup.url is not set on member 1 and member 3").await;
    assert!(cluster.get(2, "metrics").await.1.contains("metcd_backup_failing 1"));
    let table = store.metcd(&["status", "--endpoints", &cluster.url(2)]).await;
    assert!(
        String::from_utf8_lossy(&table.stdout).contains("backup.url is not set"),
        "{table:?}"
    );

    let revision = put(&cluster, "k", "v").await;
    let is_uploaded = async || (cluster.status(2).await["backup"]["revision"] == revision).then_some(());
    eventually("the upload by a follower", SOON, is_uploaded).await;
    check_revision(&cluster, &store, revision).await;

    cluster.node(3).kill();
    cluster.node(3).add_env("METCD__BACKUP__URL", &other.url);
    cluster.node(3).start();
    reports(&cluster, 3, "error", "lacks the backup that member 2 writes").await;

    // The backup of another cluster in the wrong destination is no reason for a restore.
    cluster.node(3).kill();
    let foreign = Store::directory();
    caught_up(&Cluster::start(foreign.configure(Setup::of(1))).await).await;
    cluster.node(3).add_env("METCD__BACKUP__URL", &foreign.url);
    cluster.node(3).start();
    let advice = format!(
        "{} on this member lacks the backup that member 2 writes: set backup.url to the same",
        foreign.url
    );
    reports(&cluster, 3, "error", &advice).await;
    cluster.node(3).kill();
    cluster.node(3).add_env("METCD__BACKUP__URL", &store.url);
    cluster.start_member(3).await;
    let is_following = async || {
        let status = &cluster.status(3).await["backup"];
        let error = status["error"].to_string();
        (status["revision"] == revision && !error.contains("lacks the backup")).then_some(())
    };
    eventually("the end of the error", SOON, is_following).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_cluster_lists_once_per_check_and_reports_read_only_credentials() {
    let read_only = ["member3".to_owned()].into();
    let store = Store::simulated(Content {
        read_only,
        ..Content::default()
    })
    .await;
    let mut cluster = Cluster::prepare(store.configure(Setup::of(3).steady())).await;
    cluster.node(3).add_env("AWS_ACCESS_KEY_ID", "member3");
    cluster.start_all().await;
    cluster.have_lead(1, 1).await;
    caught_up(&cluster).await;
    reports(&cluster, 3, "error", "AccessDenied").await;
    store.bucket().read_only.clear();
    // Each check of the uploader has two HEAD requests. An election or a write starts the measurement again.
    soon("three checks with one listing each", async || {
        store.bucket().requests.clear();
        soon("three checks", async || store.bucket().count("head") >= 6).await;
        store.bucket().count("list") <= 3
    })
    .await;

    // An archived owner record is no sign of another destination.
    let owners = store.bucket().names("owner/");
    store.bucket().archived.extend(owners);
    reports(&cluster, cluster.leader().await % 3 + 1, "error", "is unreadable").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_member_uploads_the_rest_at_its_shutdown() {
    // The upload has a short time limit, which a busy machine can miss. An upload that hangs misses it each time.
    for _ in 0..4 {
        if shutdown_uploads_in_time().await {
            return;
        }
    }
    panic!("the last upload timed out at each shutdown");
}

/// Stops the last member of a cluster. Unless it reports a timeout, the backup must be complete.
async fn shutdown_uploads_in_time() -> bool {
    let store = Store::directory();
    let mut cluster = Cluster::start(store.configure(Setup::of(3).steady()).set("backup.max_lag=1h")).await;
    status_where(&cluster, "a verified backup", |status| status["verification"] == "passed").await;
    put(&cluster, "k", "v").await;
    let (expected, leader) = (live_hash(&cluster, None).await, cluster.leader().await);
    let follower = leader % 3 + 1;
    assert_eq!(cluster.get(follower, "k").await.1, "v");
    for node in cluster.nodes.iter_mut().filter(|node| node.id != follower) {
        node.kill();
    }
    cluster.stop(follower).await;
    if cluster.node(follower).log_text().contains("backup of the last changes timed out") {
        return false;
    }
    assert_eq!(store.restore(&[]).await, Ok(expected));
    true
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failing_retention_is_reported_and_abandoned_parts_make_room() {
    let content = Content {
        is_locked: true,
        denies_deletes: true,
        rejects_checksums: true,
        ..Content::default()
    };
    let store = Store::simulated(content).await;
    let mut setup = store.configure(Setup::of(1)).set("backup.full_interval=1s");
    setup.envs.push(("AWS_REQUEST_CHECKSUM_CALCULATION", "WHEN_REQUIRED"));
    let mut cluster = Cluster::start(setup).await;
    reports(&cluster, 1, "retention_error", "AccessDenied").await;
    assert!(cluster.get(1, "metrics").await.1.contains("metcd_backup_retention_failing 1"));
    caught_up(&cluster).await;

    // An object lock is no failure.
    store.bucket().denies_deletes = false;
    status_where(&cluster, "the end of the error", |status| status["retention_error"].is_null()).await;
    assert!(cluster.get(1, "metrics").await.1.contains("metcd_backup_retention_failing 0"));

    // An archived manifest does not stop the retention.
    let first = store.bucket().names("full/")[..2].to_vec();
    store.bucket().archived.insert(first[1].clone());
    store.bucket().is_locked = false;
    let exists = |name: &String| store.bucket().objects.contains_key(name);
    soon("a deletion", async || !exists(&first[1])).await;
    assert!(exists(&first[0]));

    cluster.node(1).kill();
    let abandoned = "parts/0000009999-1-1-1/000000".to_owned();
    store.bucket().objects.insert(abandoned.clone(), vec![0; 1 << 20].into());
    store.bucket().capacity = Some(1 << 20);
    cluster.node(1).start();
    put(&cluster, "k", "v").await;
    caught_up(&cluster).await;
    assert!(!store.bucket().objects.contains_key(&abandoned));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn foreign_objects_and_a_short_outage_do_not_affect_a_restore() {
    let (store, other) = (
        Store::simulated(Content::default()).await,
        Store::simulated(Content::default()).await,
    );
    let mut foreign = {
        let cluster = Cluster::start(other.configure(Setup::of(1))).await;
        for _ in 0..2 {
            for number in 0..10 {
                put(&cluster, "other", &number.to_string()).await;
            }
            caught_up(&cluster).await;
            other.bucket().objects.retain(|name, _| !name.starts_with("full/"));
        }
        // The retention deletes the changes before a verified full backup.
        let late_objects = async || {
            put(&cluster, "other", "late").await;
            let bucket = other.bucket();
            let has_both = !bucket.names("full/").is_empty() && !bucket.names("changes/").is_empty();
            has_both.then(|| bucket.objects.clone())
        };
        eventually("a late full backup, and changes", SOON, late_objects).await
    };
    let mut cluster = Cluster::start(store.configure(Setup::of(1))).await;
    put(&cluster, "k", "v").await;
    caught_up(&cluster).await;
    cluster.node(1).kill();
    foreign.retain(|name, _| !name.starts_with("owner/"));
    foreign.extend(["changes//a", "full/../b", "owner/c"].map(|name| (name.to_owned(), "text".into())));
    store.bucket().objects.extend(foreign.clone());
    cluster.node(1).start();
    put(&cluster, "k", "later").await;
    caught_up(&cluster).await;
    let expected = live_hash(&cluster, None).await;
    cluster.node(1).kill();
    // More than the retries of one request.
    store.bucket().overloaded = 6;
    assert_eq!(store.restore(&[]).await, Ok(expected));

    // Changes of another cluster are sufficient to protect a destination.
    foreign.retain(|name, _| name.starts_with("changes/"));
    store.bucket().objects = foreign.clone();
    cluster.node(1).start();
    reports(&cluster, 1, "error", "contains the backup of another cluster").await;
    assert_eq!(store.bucket().objects, foreign);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn objects_of_two_histories_form_no_chain() {
    let (store, clone) = (Store::directory(), Store::directory());
    // The memory store replays its log at each start. A new object can repeat the replayed entries, and then fills the intended gap.
    let setup = Setup::of(1).engines("sled", "sled");
    let mut cluster = Cluster::start(store.configure(setup).set("backup.max_lag=1h")).await;
    status_where(&cluster, "a verified backup", |status| status["verification"] == "passed").await;
    let (data_dir, volume) = (cluster.node(1).data_dir.clone(), cluster.dir().join("volume"));
    // Each run of the member yields one object with changes.
    let mut run = async |keys: &[&str]| {
        if !cluster.node(1).is_running() {
            cluster.node(1).start();
        }
        for key in keys {
            match *key {
                // An entry without a revision.
                "lease" => drop(cluster.post(1, "/v1/leases", json!({"ttl": 600})).await),
                key => _ = put(&cluster, key, "v").await,
            }
        }
        cluster.stop(1).await;
    };
    run(&["base"]).await;
    copy_dir(&data_dir, &volume);
    copy_dir(store.url.as_ref(), clone.url.as_ref());
    // The number of entries after a start varies. This object must end inside the last object of the other history.
    run(&["lost", "lease", "lease"]).await;
    let lost = store.names("changes").await.pop().unwrap();
    let lost_content = store.read(&lost).await;
    store.replace(&lost, None).await;
    for name in store.names("owner").await.iter().skip(clone.names("owner").await.len()) {
        store.replace(name, None).await;
    }
    std::fs::remove_dir_all(&data_dir).unwrap();
    std::fs::rename(&volume, &data_dir).unwrap();
    run(&["other"]).await;
    let replaced = store.names("changes").await.pop().unwrap();
    run(&["a", "b", "c", "d"]).await;
    assert_eq!(store.restore(&["--revision", "4"]).await.unwrap().0, 4);

    store.replace(&replaced, None).await;
    let error = store.backup("list", &[]).await.unwrap_err();
    assert!(error.contains("the end of the backup cannot be restored"), "{error}");
    store.replace(&lost, Some(&lost_content)).await;
    let error = store.restore(&["--revision", "4"]).await.unwrap_err();
    assert_contains(&error, &["another history", "--revision 3"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_comparison_without_history_and_a_time_without_timestamps_are_errors() {
    let store = Store::directory();
    let setup = store
        .configure(Setup::of(1))
        .set("cluster.feature_level=1")
        .set("backup.max_lag=1h");
    let mut cluster = Cluster::start(setup).await;
    status_where(&cluster, "a verified backup", |status| status["verification"] == "passed").await;
    put(&cluster, "k", "good").await;
    let now = || metcd_server::backup::format_time(std::time::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64);
    let moment = now();
    soon("a later millisecond", async || now() != moment).await;
    put(&cluster, "k", "bad").await;
    assert_eq!(cluster.post(1, "/v1/compact", json!({"revision": 3})).await.0, 200);
    let error = store.backup("verify", &["--endpoints", &cluster.url(1)]).await.unwrap_err();
    assert_contains(&error, &["compacted", "--offline"]);
    cluster.stop(1).await;
    let error = store.restore(&["--at", &moment]).await.unwrap_err();
    assert_contains(&error, &["feature level 1", "--revision 1"]);
    assert_eq!(store.restore(&["--at", &now()]).await.unwrap().0, 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_bucket_lock_of_r2_is_no_failure() {
    for checksums in ["when_supported", "when_required"] {
        let content = Content {
            is_locked: true,
            is_r2: true,
            denies_deletes: true,
            ..Content::default()
        };
        let store = Store::simulated(content).await;
        let mut setup = store.configure(Setup::of(1)).set("backup.full_interval=1s");
        setup.envs.push(("AWS_REQUEST_CHECKSUM_CALCULATION", checksums));
        let cluster = Cluster::start(setup).await;
        reports(&cluster, 1, "retention_error", "AccessDenied").await;
        store.bucket().denies_deletes = false;
        status_where(&cluster, "the end of the error", |status| status["retention_error"].is_null()).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn objects_are_deleted_singly_only_if_the_store_rejects_checksums() {
    for rejects_checksums in [false, true] {
        let content = Content {
            rejects_checksums,
            ..Content::default()
        };
        let store = Store::simulated(content).await;
        let mut setup = store.configure(Setup::of(1)).set("backup.full_interval=1s");
        setup.envs.push(("AWS_REQUEST_CHECKSUM_CALCULATION", "when_required"));
        let cluster = Cluster::start(setup).await;
        put(&cluster, "k", "v").await;
        let has_deleted = || store.bucket().deleted > 0;
        soon("a deletion", async || has_deleted()).await;
        assert_eq!(store.bucket().single_deletions > 0, rejects_checksums);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_listing_continues_while_it_makes_progress() {
    let store = Store::simulated(Content::default()).await;
    let mut cluster = Cluster::start(store.configure(Setup::of(1))).await;
    put(&cluster, "k", "v").await;
    caught_up(&cluster).await;
    let expected = live_hash(&cluster, None).await;
    cluster.node(1).kill();
    let restore = async |fault: &dyn Fn(&mut Content)| {
        let copy = store.frozen().await;
        fault(&mut copy.bucket());
        in_time("the restore", copy.restore(&[])).await
    };
    let with_markers = async |directory, pages, seconds| {
        restore(&|bucket| _ = bucket.empty_pages.insert(directory, (pages, Duration::from_secs(seconds)))).await
    };
    // The top level is the first listing of a restore. Each of these is listed once.
    let (many, top, checks, changes, lost, silent) = tokio::join!(
        with_markers("changes/", 33, 1),
        with_markers("", 1, 33),
        with_markers("checks/", 1, 33),
        with_markers("changes/", 1, 33),
        restore(&|bucket| bucket.lost_listings = 1),
        restore(&|bucket| bucket.is_silent = true),
    );
    for restored in [many, top, checks, changes, lost] {
        assert_eq!(restored.as_ref(), Ok(&expected));
    }
    assert_contains(&silent.unwrap_err(), &["within 30 s"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn odd_names_and_a_slow_top_level_do_not_stop_the_backup() {
    let odd = [
        "/a",
        "//a",
        "./a",
        "../a",
        "owner/notes",
        "full//a",
        "00000000000000c1",
        "00000000000000c2//a",
    ];
    let content = Content {
        objects: odd.map(|name| (name.to_owned(), "text".into())).into(),
        has_delimiter: true,
        ..Content::default()
    };
    let store = Store::simulated(content).await;
    let mut cluster = Cluster::start(store.configure(Setup::of(1))).await;
    put(&cluster, "k", "v").await;
    caught_up(&cluster).await;
    cluster.node(1).kill();
    store.bucket().empty_pages.insert("", (1, Duration::from_secs(3600)));
    cluster.start_member(1).await;
    let revision = put(&cluster, "k", "later").await;
    status_where(&cluster, "the upload", |status| status["revision"] == revision).await;
    store.bucket().empty_pages.clear();
    assert_eq!(store.restore(&[]).await, Ok(live_hash(&cluster, None).await));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bucket_sees_the_user_agent_of_earlier_releases() {
    let store = Store::simulated(Content::default()).await;
    let cluster = Cluster::start(store.configure(Setup::of(1))).await;
    put(&cluster, "k", "v").await;
    caught_up(&cluster).await;
    assert_eq!(store.bucket().agent, "object_store/0.14.2");
}

//! Failures of the destination, of the uploader and of the configuration.

use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use metcd_harness::load::Writers;
use metcd_harness::{Cluster, SOON, Setup, assert_contains, copy_dir, eventually, noise, soon};
use reqwest::Method;
use serde_json::json;

use super::s3::S3Server;
use super::store::{Fault, Store};
use super::{caught_up, check_random_revisions, check_revision, live_hash, put, status_where};
use crate::Seed;
use crate::membership::{remove, voters_are};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn directory_outages_delay_the_backup_or_cause_a_reported_gap() {
    outages(Store::directory()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "release: the test of S3 has the same scenario"]
async fn directory_with_corrupted_objects_offers_an_intact_point() {
    corrupted_objects(Store::directory()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "release: the test of S3 has the same scenario"]
async fn directory_backup_survives_kills_and_changes_of_leaders_members_and_users() {
    kills_and_changes(Store::directory()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_copies_of_a_cluster_get_separate_backups() {
    let mut store = Store::directory();
    let mut cluster = Cluster::start(store.configure(Setup::of(1))).await;
    caught_up(&cluster).await;
    cluster.node(1).kill();
    let original = cluster.node(1).data_dir.clone();
    let copy = cluster.joiner(Some(1));
    copy.drop_args("--join");
    copy_dir(&original, &copy.data_dir);
    cluster.nodes.iter_mut().for_each(|node| node.start());
    let mut ends = BTreeSet::new();
    for value in ["original", "copy"] {
        cluster.ready(1).await;
        put(&cluster, "k", value).await;
        ends.insert(live_hash(&cluster, None).await);
        cluster.nodes.swap(0, 1);
    }
    let cluster_id = cluster.status(1).await["cluster_id"].as_str().unwrap().to_owned();
    eventually("a backup of each copy", SOON, async || {
        let first = store.restore_cluster(&format!("{cluster_id}-1")).await.ok()?;
        let second = store.restore_cluster(&format!("{cluster_id}-2")).await.ok()?;
        (BTreeSet::from([first, second]) == ends).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_directory_is_freed_by_a_shorter_retention() {
    let mut store = Store::directory();
    if !store.faults().contains(&Fault::Full) {
        // The failed mount has printed NOT TESTED.
        return;
    }
    let mut cluster = Cluster::start(store.configure(Setup::of(1))).await;
    caught_up(&cluster).await;
    for number in 0..8 {
        put(&cluster, "k", &number.to_string()).await;
        caught_up(&cluster).await;
    }
    cluster.node(1).kill();
    cluster.node(1).add_env("METCD__BACKUP__FULL_INTERVAL", "1s");
    cluster.node(1).start();
    status_where(&cluster, "a second verified backup", |status| status["verified_revision"] == 9).await;
    cluster.node(1).kill();
    store.inject(Some(Fault::Full));
    cluster.node(1).add_env("METCD__BACKUP__KEEP_HOURLY", "0");
    cluster.node(1).start();
    let revision = put(&cluster, "k", "new").await;
    status_where(&cluster, "an upload", |status| status["revision"] == revision).await;
    let mode = std::fs::metadata(format!("{}/changes", store.url)).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o700);
}

/// One test for all scenarios, because the server takes seconds to start.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn s3_backup_survives_all_failures() {
    let Some(server) = S3Server::start().await else { return };
    outages(Store::s3(&server, "backups", "outages").await).await;
    corrupted_objects(Store::s3(&server, "backups", "corrupted").await.encrypted()).await;
    super::successors::later_clusters(Store::s3(&server, "backups", "second").await).await;
    kills_and_changes(Store::s3(&server, "backups", "a/b").await.encrypted()).await;
    object_lock(&server).await;
}

async fn outages(mut store: Store) {
    let cluster = Cluster::start(store.configure(Setup::of(1)).set("backup.buffer_bytes=64KiB")).await;
    caught_up(&cluster).await;
    for &fault in store.faults() {
        store.inject(Some(fault));
        let revision = put(&cluster, "k", &format!("{fault:?}")).await;
        if matches!(fault, Fault::Unavailable | Fault::Full) {
            let status = status_where(&cluster, "an error", |status| {
                status["error"].is_string() && status["seconds_at_risk"].as_f64() > Some(0.2)
            })
            .await;
            assert!(status["revision"].as_u64() < Some(revision), "{fault:?}: {status}");
            store.inject(None);
        }
        caught_up(&cluster).await;
        store.inject(None);
    }
    let before = caught_up(&cluster).await;
    assert_eq!(store.windows().await, [(1, before)]);

    // A long outage differs from a short one only in the amount of changes.
    store.inject(Some(Fault::Unavailable));
    status_where(&cluster, "an error", |status| status["error"].is_string()).await;
    let mut revision = 0;
    for number in 0..8 {
        revision = put(&cluster, "large", &format!("{number}{}", noise(20_000))).await;
    }
    status_where(&cluster, "a gap", |status| status["gaps"] == 1).await;
    let (status, _) = cluster.post(1, "/v1/compact", json!({"revision": revision})).await;
    assert_eq!(status, 200);
    store.inject(None);
    let last = put(&cluster, "k", "after the gap").await;
    caught_up(&cluster).await;
    let windows = store.windows().await;
    assert!(
        matches!(windows[..], [(1, end), (start, _)] if end == before && start >= revision),
        "{windows:?}"
    );
    let error = store.restore(&["--revision", &(before + 1).to_string()]).await.unwrap_err();
    assert!(error.contains(&format!("--revision {before}")), "{error}");
    check_revision(&cluster, &store, last).await;
}

/// Returns the revision in the name of an object with changes.
fn revision_of(name: &str) -> u64 {
    name.split('-').nth(2).unwrap().parse().unwrap()
}

async fn corrupted_objects(store: Store) {
    let mut cluster = Cluster::start(store.configure(Setup::of(1))).await;
    let mut hashes = vec![String::new()];
    for number in 0..4 {
        caught_up(&cluster).await;
        hashes.push(live_hash(&cluster, None).await.1);
        put(&cluster, "k", &number.to_string()).await;
    }
    caught_up(&cluster).await;
    let end = live_hash(&cluster, None).await;
    cluster.node(1).kill();

    let changes = store.names("changes").await;
    let name = changes.iter().find(|name| revision_of(name) == 4).unwrap();
    let intact = store.read(name).await;
    let mut altered = intact.clone();
    altered[intact.len() / 2] ^= 1;
    let mut with_other_key_id = intact.clone();
    with_other_key_id[10] ^= 1;
    for (content, named) in [
        (Some(&intact[..intact.len() - 1]), &name[..]),
        (Some(&altered), name),
        (Some(&with_other_key_id), name),
        (None, "are missing before the object changes/"),
    ] {
        store.replace(name, content).await;
        let error = store.restore(&[]).await.unwrap_err();
        assert_contains(&error, &[named, "--revision 3"]);
    }
    assert_eq!(store.restore(&["--revision", "3"]).await, Ok((3, hashes[3].clone())));

    // A failed verification makes the cluster write a new full backup.
    store.replace(name, Some(&altered)).await;
    let error = store.backup("verify", &["--offline"]).await.unwrap_err();
    assert!(error.contains(name.as_str()), "{error}");
    store.replace(name, Some(&intact)).await;
    let first = store.names("full").await;
    cluster.node(1).add_args(&[
        "--set",
        "backup.keep_hourly=0",
        "--set",
        "backup.keep_daily=0",
        "--set",
        "backup.keep_weekly=0",
    ]);
    cluster.node(1).start();
    let only_full = async |other_than: &[String]| {
        let full = eventually("one new full backup", SOON, async || {
            Some(store.names("full").await).filter(|full| full.len() == 1 && full != other_than)
        })
        .await;
        soon("the old parts to be deleted", async || store.names("parts").await.len() == 1).await;
        full
    };
    let second = only_full(&first).await;
    assert_eq!(store.restore(&[]).await, Ok(end));

    // The cluster notices a lost object without a verification.
    let revision = put(&cluster, "k", "lost").await;
    caught_up(&cluster).await;
    let name = store
        .names("changes")
        .await
        .into_iter()
        .find(|name| revision_of(name) == revision)
        .unwrap();
    store.replace(&name, None).await;
    let third = only_full(&second).await;
    check_revision(&cluster, &store, revision).await;
    store.replace(&store.names("parts").await[0], None).await;
    only_full(&third).await;
    check_revision(&cluster, &store, revision).await;

    cluster.node(1).kill();
    let part = store.names("parts").await.remove(0);
    store.replace(&part, Some(b"")).await;
    for result in [
        store.backup("list", &[]).await,
        store.backup("restore", &["--file", "unused"]).await,
    ] {
        let error = result.unwrap_err();
        assert!(error.contains(&part), "{error}");
    }
}

async fn kills_and_changes(store: Store) {
    let mut seed = Seed(34);
    let mut cluster = Cluster::start(store.configure(Setup::of(3)).set("backup.full_interval=1s")).await;
    caught_up(&cluster).await;
    let writers = Writers::start_slow(&cluster.urls(), 8, "w", Duration::from_millis(20));
    for _ in 0..2 {
        let leader = cluster.leader().await;
        writers.progress(20 + seed.below(100) as usize).await;
        cluster.node(leader).kill();
        writers.progress(20).await;
        cluster.start_member(leader).await;
    }
    let (status, response) = cluster.call(Method::PUT, 1, "/v1/auth/users/alice", Some(json!({}))).await;
    assert_eq!(status, 201, "{response}");
    cluster.joiner(Some(4)).start();
    voters_are(&cluster, 1, &[1, 2, 3, 4]).await;
    cluster.have_lead(1, 4).await;
    soon("member 3 to be removed", async || {
        matches!(remove(&cluster, 1, 3).await.0, 200..300 | 404)
    })
    .await;
    writers.progress(20).await;
    writers.stop().await;
    let revision = caught_up(&cluster).await;
    let restorable = check_random_revisions(&cluster, &store, 5, &mut seed).await;
    assert!(restorable > 20, "{:?}", store.windows().await);

    // The revision that the status reports survives the loss of all members.
    let expected = live_hash(&cluster, Some(revision)).await;
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    assert_eq!(store.restore(&["--revision", &revision.to_string()]).await, Ok(expected));
    let snapshot = std::fs::read(store.dir.path().join("restored.snap")).unwrap();
    assert!(snapshot.windows(5).any(|window| window == b"alice"), "the user is restored");
}

async fn object_lock(server: &S3Server) {
    let rule = "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule><DefaultRetention><Mode>COMPLIANCE</Mode>\
                <Days>1</Days></DefaultRetention></Rule></ObjectLockConfiguration>";
    assert!(
        server
            .curl("locked", &["-XPUT", "-H", "x-amz-bucket-object-lock-enabled: true"])
            .status
            .success()
    );
    assert!(
        server
            .curl("locked?object-lock=", &["-XPUT", "-H", "content-type: application/xml", "-d", rule])
            .status
            .success()
    );
    let store = Store::s3(server, "locked", "metcd").await;
    let cluster = Cluster::start(store.configure(Setup::of(1))).await;
    caught_up(&cluster).await;
    let revision = put(&cluster, "k", "v").await;
    caught_up(&cluster).await;
    for directory in ["full", "parts", "changes"] {
        let path = format!("locked/metcd/{}", store.names(directory).await[0]);
        let headers = String::from_utf8(server.curl(&path, &["-I"]).stdout).unwrap().to_lowercase();
        let version = headers.lines().find_map(|line| line.strip_prefix("x-amz-version-id: ")).unwrap();
        assert!(headers.contains("x-amz-object-lock-mode: compliance"), "{headers}");
        assert!(
            !server.curl(&format!("{path}?versionId={version}"), &["-XDELETE"]).status.success(),
            "{path}"
        );
    }
    check_revision(&cluster, &store, revision).await;
}

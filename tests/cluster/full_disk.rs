//! Disks that are full, nearly full, or small.

use std::time::{Duration, Instant};

use metcd_harness::{Cluster, SOON, Setup, SmallDisk, attach_strace, copy_dir, eventually, noise, soon};
use reqwest::Method;
use serde_json::json;

use crate::engines::{STORES, built, is_sampled, stores_on_disk};
use crate::figures::sample;

pub async fn status_of_put(cluster: &Cluster, key: &str) -> Option<u16> {
    Some(cluster.put(1, key, "v").await.ok()?.as_u16())
}

/// Number of 1 MiB values that are deleted on a full disk.
const BULK: u64 = 40;

/// Returns `metcd_disk_full` of member 1.
async fn disk_full(cluster: &Cluster) -> String {
    let (status, page) = cluster.get(1, "metrics").await;
    let line = page.lines().find_map(|line| line.strip_prefix("metcd_disk_full "));
    line.unwrap_or_else(|| panic!("{status}: {page}")).to_owned()
}

/// On a nearly full disk, writes fail with 507 while deletes and compaction work. On a completely full disk, a member starts and serves
/// reads. In both cases, writes resume when space is freed.
async fn lives_through_a_full_disk(file_system: &str, wal: &'static str, store: &'static str) {
    let setup = Setup::of(1)
        .engines(wal, store)
        .set("limits.min_free_disk=128MiB")
        .set("raft.snapshot_entries=20")
        .set("raft.keep_entries=5");
    let mut cluster = Cluster::prepare(setup).await;
    let Some(disk) = SmallDisk::mount_as(file_system, &mut cluster, 512) else {
        return;
    };
    cluster.start_member(1).await;
    for key in ["k", "stays"] {
        assert_eq!(status_of_put(&cluster, key).await, Some(201));
    }

    // The member then compacts its log, which frees 18 MiB with RocksDB. The disk must stay below the limit.
    disk.fill(96 << 20);
    eventually("writes to be rejected", SOON, async || {
        (status_of_put(&cluster, "k2").await? == 507).then_some(())
    })
    .await;
    assert_eq!(disk_full(&cluster).await, "1");
    assert_eq!(cluster.get(1, "k").await.0, 200);
    let deleted = cluster.http.delete(format!("{}/k", cluster.url(1))).send().await.unwrap();
    assert_eq!(deleted.status(), 204);
    let (status, response) = cluster.post(1, "/v1/compact", json!({ "revision": 3 })).await;
    assert_eq!(status, 200, "{response}");
    disk.make_room();
    eventually("writes to resume", SOON, async || {
        (status_of_put(&cluster, "k3").await? == 201).then_some(())
    })
    .await;
    assert_eq!(disk_full(&cluster).await, "0");

    deletes_make_room(&cluster, &disk).await;
    if store == "sled" {
        // A rebuild from an earlier snapshot needs the space of the deleted keys again (docs/sizing.md).
        let snapshots = cluster.node(1).data_dir.join("snapshots");
        soon("a snapshot without them", async || {
            metcd_storage::disk::used_bytes(&snapshots) < 1 << 20
        })
        .await;
    }

    cluster.node(1).kill();
    disk.fill(0);
    cluster.start_member(1).await;
    assert_eq!(cluster.get(1, "stays").await, (200, "v".to_owned()));
    assert_eq!(cluster.get(1, "k").await.0, 404);
    eventually("writes to be rejected", SOON, async || {
        (status_of_put(&cluster, "k4").await? == 507).then_some(())
    })
    .await;
    assert_eq!(disk_full(&cluster).await, "1");
    disk.make_room();
    eventually("writes to resume", SOON, async || {
        (status_of_put(&cluster, "k5").await? == 201).then_some(())
    })
    .await;
    assert_eq!(disk_full(&cluster).await, "0");
    cluster.node(1).kill();
    drop(disk);
}

/// On a nearly full disk, deletes and compaction free space without further writes or operator action.
async fn deletes_make_room(cluster: &Cluster, disk: &SmallDisk) {
    let mut seed = crate::Seed(5);
    for n in 0..BULK {
        let put = cluster.http.put(format!("{}/bulk/{n}", cluster.url(1)));
        let value: Vec<u8> = (0..1 << 17).flat_map(|_| seed.draw().to_le_bytes()).collect();
        assert_eq!(put.body(value).send().await.unwrap().status(), 201);
    }
    eventually("writes to be rejected", SOON, async || {
        // Refill each time, because a snapshot in progress can release space.
        disk.fill(120 << 20);
        (status_of_put(cluster, "k3").await? == 507).then_some(())
    })
    .await;
    let (status, deleted) = cluster.call(Method::DELETE, 1, "/v1/kv?prefix=bulk/", None).await;
    assert_eq!((status, &deleted["deleted"]), (200, &BULK.into()), "{deleted}");
    let revision = &deleted["revision"];
    let (status, response) = cluster.post(1, "/v1/compact", json!({ "revision": revision })).await;
    assert_eq!(status, 200, "{response}");
    eventually("writes to resume", SOON, async || {
        (status_of_put(cluster, "k3").await? == 204).then_some(())
    })
    .await;
    disk.make_room();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sled_survives_a_full_disk() {
    lives_through_a_full_disk("tmpfs", "sled", "memory").await;
    lives_through_a_full_disk("tmpfs", "sled", "sled").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sled_survives_a_full_xfs() {
    lives_through_a_full_disk("xfs", "sled", "memory").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "release: a further file system"]
async fn sled_survives_a_full_btrfs() {
    lives_through_a_full_disk("btrfs", "sled", "memory").await;
}

async fn put_large(cluster: &Cluster, key: &str, value: &str) -> u16 {
    cluster.put(1, &format!("{key}?timeout=60s"), value).await.unwrap().as_u16()
}

/// A deletion appends a row to the history.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deletes_work_on_a_completely_full_disk_with_a_store_on_disk() {
    for store in stores_on_disk() {
        let mut cluster = Cluster::prepare(Setup::of(1).engines("sled", store)).await;
        let Some(disk) = SmallDisk::mount(&mut cluster, 320) else { return };
        cluster.start_member(1).await;
        crate::stores::fill(&cluster, 0..200, "v").await;
        cluster.stop(1).await;
        cluster.start_member(1).await;
        // A flush that loses its space to the filler stops RocksDB until space is freed, which other tests cover.
        cluster.node(1).pause();
        std::fs::remove_file(cluster.node(1).data_dir.join("reserve")).unwrap();
        disk.fill(0);
        cluster.node(1).resume();
        for n in 0..200 {
            let (status, response) = cluster.call(Method::DELETE, 1, &format!("/k/{n:04}"), None).await;
            assert_eq!(status, 204, "{response}");
        }
        cluster.node(1).kill();
    }
}

/// A block that two files share cannot be overwritten on a full disk.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deletes_work_on_a_completely_full_xfs_after_a_restart_and_after_a_copy() {
    const VALUES: usize = 20;
    let mut cluster = Cluster::prepare(Setup::of(1).engines("sled", "memory")).await;
    let Some(disk) = SmallDisk::mount_as("xfs", &mut cluster, 320) else {
        return;
    };
    let data_dir = cluster.node(1).data_dir.clone();
    cluster.start_member(1).await;
    let value = noise(1_000_000);
    for n in 0..VALUES {
        assert_eq!(put_large(&cluster, &format!("k{n}"), &value).await, 201);
    }
    for (is_copied, keys) in [(false, 0..VALUES / 2), (true, VALUES / 2..VALUES)] {
        cluster.stop(1).await;
        if is_copied {
            let mut copy = std::process::Command::new("cp");
            copy.current_dir(&data_dir).args(["-r", "--reflink=always", "wal", "copy"]);
            assert!(copy.status().unwrap().success());
        }
        cluster.start_member(1).await;
        disk.fill(0);
        for n in keys {
            let (status, response) = cluster.call(Method::DELETE, 1, &format!("/k{n}"), None).await;
            assert_eq!(status, 204, "{response}");
        }
        disk.make_room();
    }
    cluster.node(1).kill();
    drop(disk);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "release: an optional engine"]
async fn raft_engine_survives_a_full_disk() {
    lives_through_a_full_disk("tmpfs", "raft-engine", "memory").await;
}

#[cfg(feature = "rocksdb")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rocksdb_survives_a_full_disk() {
    lives_through_a_full_disk("tmpfs", "rocksdb", "rocksdb").await;
}

/// Varies the free space so that startup fails at different steps. No failed start may block the next start. The reserve file is removed,
/// as after a start on a full disk.
async fn starts_without_room(wal: &'static str, store: &'static str, step: usize) {
    const MOST: u64 = 128 << 10;
    const KEYS: usize = 50;
    let mut cluster = Cluster::prepare(Setup::of(1).engines(wal, store).set("limits.min_free_disk=0")).await;
    let Some(disk) = SmallDisk::mount(&mut cluster, 128) else { return };
    cluster.start_member(1).await;
    for n in 0..KEYS {
        assert_eq!(status_of_put(&cluster, &format!("k{n}")).await, Some(201));
    }
    cluster.node(1).kill();
    let (mut failed, mut length) = (0, cluster.node(1).log_text().len());
    for room in (0..=MOST).step_by(step) {
        let _ = std::fs::remove_file(cluster.node(1).data_dir.join("reserve"));
        disk.fill(room);
        cluster.node(1).start();
        let served = eventually("the member to serve or exit", SOON, async || {
            if !cluster.node(1).is_running() {
                return Some(false);
            }
            let response = cluster.http.get(format!("{}/readyz", cluster.url(1))).send().await.ok()?;
            response.status().is_success().then_some(true)
        });
        if served.await {
            assert_eq!(cluster.get(1, "k7").await.0, 200);
        } else {
            failed += 1;
            let reported = cluster.node(1).log_text()[length..].to_owned();
            assert!(
                reported.contains("No space left") && !reported.contains("remove"),
                "{room} bytes: {reported}"
            );
        }
        cluster.node(1).kill();
        length = cluster.node(1).log_text().len();
        disk.make_room();
    }
    cluster.start_member(1).await;
    assert_eq!(cluster.all(1, "k").await.len(), KEYS);
    println!("{wal}, {store}: {failed} starts failed for lack of space");
    cluster.node(1).kill();
    drop(disk);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_start_on_a_full_disk_loses_no_data() {
    starts_without_room("sled", "memory", 4 << 10).await;
    if is_sampled() {
        return;
    }
    starts_without_room("sled", "sled", 16 << 10).await;
    starts_without_room("raft-engine", "memory", 16 << 10).await;
    #[cfg(feature = "rocksdb")]
    starts_without_room("rocksdb", "rocksdb", 16 << 10).await;
}

/// Fills the disk and deletes all keys. The log holds most of the data and must be compacted without further writes.
async fn takes_writes_again_when_all_is_deleted(wal: &'static str, store: &'static str) {
    let setup = Setup::of(1).engines(wal, store).set("limits.min_free_disk=96MiB");
    let mut cluster = Cluster::prepare(setup).await;
    let Some(disk) = SmallDisk::mount(&mut cluster, 256) else { return };
    cluster.start_member(1).await;
    let mut seed = crate::Seed(6);
    let mut written = 0;
    loop {
        let value: Vec<u8> = (0..25_000).flat_map(|_| seed.draw().to_le_bytes()).collect();
        let put = cluster.http.put(format!("{}/bulk/{written}", cluster.url(1))).body(value);
        match put.send().await.unwrap().status().as_u16() {
            201 => written += 1,
            507 => break,
            status => panic!("{status}"),
        }
    }
    let (status, deleted) = cluster.call(Method::DELETE, 1, "/v1/kv?prefix=bulk/", None).await;
    assert_eq!((status, &deleted["deleted"]), (200, &written.into()), "{deleted}");
    let compact = json!({ "revision": deleted["revision"] });
    assert_eq!(cluster.post(1, "/v1/compact", compact).await.0, 200);
    // On a full disk, checkpoints are at least 10 s apart.
    eventually("writes to resume", 3 * SOON, async || {
        (status_of_put(&cluster, "k").await? == 201).then_some(())
    })
    .await;
    println!("{wal}, {store}: {written} values");
    cluster.node(1).kill();
    drop(disk);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn small_disk_accepts_writes_after_all_keys_are_deleted() {
    takes_writes_again_when_all_is_deleted("sled", "memory").await;
    if is_sampled() {
        return;
    }
    takes_writes_again_when_all_is_deleted("raft-engine", "memory").await;
    #[cfg(feature = "rocksdb")]
    takes_writes_again_when_all_is_deleted("rocksdb", "rocksdb").await;
}

/// Puts about 1 MB in one transaction.
async fn put_batch(cluster: &Cluster, batch: u64, value_bytes: usize) -> u16 {
    let text = noise(1 << 20);
    let values = text.as_bytes().chunks_exact(value_bytes).take(128).enumerate();
    let puts = values.map(|(n, value)| json!({"put": {"key": format!("bulk/{n}/{batch}"), "value": str::from_utf8(value).unwrap()}}));
    let body = json!({"then": Vec::from_iter(puts)});
    cluster.post(1, "/v1/txn?timeout=60s", body).await.0
}

async fn start_on_small_disk(store: &'static str, megabytes: u64) -> Option<(Cluster, SmallDisk)> {
    let mut cluster = Cluster::prepare(Setup::of(1).engines("sled", store)).await;
    let disk = SmallDisk::mount(&mut cluster, megabytes)?;
    cluster.start_member(1).await;
    for key in ["stays", "goes"] {
        assert_eq!(status_of_put(&cluster, key).await, Some(201));
    }
    Some((cluster, disk))
}

async fn serves_reads_and_deletes(cluster: &Cluster) {
    assert_eq!(cluster.call(Method::DELETE, 1, "/goes?timeout=60s", None).await.0, 204);
    assert_eq!(cluster.get(1, "stays").await, (200, "v".to_owned()));
}

pub async fn keeps_its_keys_after_a_crash(mut cluster: Cluster) {
    let expected = cluster.get_json(1, "/v1/hash").await.unwrap();
    cluster.node(1).kill();
    cluster.start_member(1).await;
    assert_eq!(cluster.get_json(1, "/v1/hash").await, Some(expected));
    cluster.node(1).kill();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_store_on_disk_frees_a_disk_that_its_keys_have_filled() {
    for store in stores_on_disk() {
        let value_bytes = if store == "sled" { 100_000 } else { 20_000 };
        let Some((cluster, disk)) = start_on_small_disk(store, 256).await else {
            return;
        };
        // A checkpoint frees the log, so the first rejection does not last.
        let mut batch = 0;
        let mut accepted_at = Instant::now();
        while accepted_at.elapsed() < Duration::from_secs(12) {
            match put_batch(&cluster, batch, value_bytes).await {
                200 => (batch, accepted_at) = (batch + 1, Instant::now()),
                507 => tokio::time::sleep(Duration::from_millis(500)).await,
                status => panic!("{store}: {status}"),
            }
        }
        let status = cluster.status(1).await;
        assert!(
            status["writes_refused"].to_string().contains("delete keys and compact the history"),
            "{status}"
        );
        serves_reads_and_deletes(&cluster).await;
        crate::identity::metcd(&["del", "--prefix", "bulk/", "--batches", "--endpoints", &cluster.url(1)]);
        let compact = json!({ "revision": cluster.status(1).await["revision"] });
        assert_eq!(cluster.post(1, "/v1/compact", compact).await.0, 200);
        eventually("the space of the store", 3 * SOON, async || {
            let is_freed = disk.free_bytes() > (64 << 20);
            (is_freed && status_of_put(&cluster, "k").await? == 201).then_some(())
        })
        .await;
        keeps_its_keys_after_a_crash(cluster).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_store_outlasts_another_program_that_fills_the_disk_during_writes() {
    for store in built(&STORES) {
        let Some((mut cluster, disk)) = start_on_small_disk(store, 2048).await else {
            return;
        };
        let log = cluster.node(1).log.clone();
        for batch in 0..12 {
            assert_eq!(put_batch(&cluster, batch, 20_000).await, 200, "{store}");
        }
        let filling = tokio::task::spawn_blocking(move || {
            disk.fill(0);
            disk
        });
        let writes = async {
            let mut batch = 12;
            loop {
                let is_filled = filling.is_finished();
                match put_batch(&cluster, batch, 20_000).await {
                    200 => batch += 1,
                    507 if is_filled => return,
                    507 => tokio::time::sleep(Duration::from_millis(50)).await,
                    status => panic!("{store}: {status}"),
                }
                assert!(batch < 1000, "{store}: the full disk accepts all writes");
            }
        };
        // A write that needs more than the reserve waits until the other program frees the disk.
        let wait = eventually("a rejection or a wait", 4 * SOON, async || {
            let text = std::fs::read_to_string(&log).unwrap();
            (filling.is_finished() && text.contains("a write waits for space")).then_some(())
        });
        tokio::select! {
            () = writes => {}
            () = wait => {}
        }
        let disk = filling.await.unwrap();
        disk.make_room();
        eventually("writes to resume", SOON, async || {
            matches!(status_of_put(&cluster, "k").await?, 201 | 204).then_some(())
        })
        .await;
        serves_reads_and_deletes(&cluster).await;
        for batch in 1000..1020 {
            assert_eq!(put_batch(&cluster, batch, 20_000).await, 200, "{store}");
        }
        keeps_its_keys_after_a_crash(cluster).await;
    }
}

pub async fn start_with_short_logs(store: &'static str) -> Cluster {
    let setup = Setup::of(3).engines("sled", store).proxied();
    Cluster::start(setup.set("raft.snapshot_entries=20").set("raft.keep_entries=5")).await
}

/// Waits until the leader knows that member 1 has a new entry. From then on, it sends each entry to that member immediately.
async fn replicate_to_member_1(cluster: &Cluster) {
    cluster.put_soon(1, "small", "v").await;
    let written = cluster.status(1).await["wal"]["last_index"].as_u64().unwrap();
    soon("the acknowledgment of member 1", async || {
        let table = cluster.get_json(1, "/members").await.unwrap_or_default();
        let mut members = table["members"].as_array().into_iter().flatten();
        members.any(|member| member["id"] == 1 && member["match_index"].as_u64() >= Some(written))
    })
    .await;
}

/// Isolates member 1 until it needs a snapshot. Returns the first index that it lacks.
pub async fn isolate_beyond_the_log(cluster: &Cluster) -> u64 {
    // After a restart of member 1, the leader can still await its response to one append. It would then send no entry that can fail.
    replicate_to_member_1(cluster).await;
    cluster.links.isolate(1, &[2, 3]);
    cluster.leader_of(&[2, 3]).await;
    // RocksDB installs a snapshot of this size in steps.
    for n in 0..6 {
        let status = cluster.put(2, &format!("k/{n}?timeout=60s"), &noise(1 << 20)).await;
        assert_eq!(status.unwrap(), 201);
    }
    let wal = async |id, field: &str| cluster.status(id).await["wal"][field].as_u64().unwrap();
    let next_index = wal(1, "last_index").await + 1;
    eventually("the log compaction", 3 * SOON, async || {
        cluster.put(2, "small", "v").await.ok()?;
        (wal(2, "first_index").await.min(wal(3, "first_index").await) > next_index).then_some(())
    })
    .await;
    // After a short isolation, the leader can still deliver the compacted entries from its queue. A failed request empties that queue.
    let leader = cluster.leader_of(&[2, 3]).await;
    let failures = async || sample(cluster, leader, r#"metcd_peer_send_failures_total{id="1",lane="append"}"#).await;
    let earlier = eventually("the leader's metrics", SOON, &failures).await;
    eventually("the loss of the queued entries", SOON, async || {
        (failures().await? > earlier).then_some(())
    })
    .await;
    next_index
}

/// A rename needs space only if its directory must grow, so strace injects the error.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended: needs strace and root"]
async fn renames_of_the_log_and_of_a_received_snapshot_wait_for_space() {
    let mut cluster = start_with_short_logs("memory").await;
    isolate_beyond_the_log(&cluster).await;
    let trace = cluster.dir().join("trace");
    let renames = ["-f", "-e", "trace=/^rename", "-e", "inject=/^rename(at)?$:error=ENOSPC:when=1+2"];
    // The first exchange is a trial.
    let options = [&renames[..], &["-e", "inject=renameat2:error=ENOSPC:when=2+2"]].concat();
    let mut strace = attach_strace(&options, &cluster.node(1).pid().to_string(), &trace).await;
    let has_line = |parts: &[&str]| {
        let text = std::fs::read_to_string(&trace).unwrap();
        text.lines().any(|line| parts.iter().all(|part| line.contains(part)))
    };
    cluster.links.heal();
    cluster.same_content(&[1, 2, 3]).await;
    assert!(has_line(&["incoming"]) && has_line(&["INJECTED"]));
    eventually("the exchange of a journal half", 3 * SOON, async || {
        assert_eq!(put_large(&cluster, "k/0", &noise(1 << 20)).await, 204);
        has_line(&["renameat2", "INJECTED"]).then_some(())
    })
    .await;
    cluster.same_content(&[1, 2, 3]).await;
    cluster.stop(1).await;
    strace.0.wait().unwrap();
    cluster.start_member(1).await;
    cluster.same_content(&[1, 2, 3]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended: needs strace and root"]
async fn rule_5_installation_does_not_wait_for_space_after_a_failed_sync_of_its_directory() {
    let mut cluster = start_with_short_logs("memory").await;
    isolate_beyond_the_log(&cluster).await;
    let trace = cluster.dir().join("trace");
    let mut strace = cluster.node(1).trace_thread("apply", "fsync", "error=ENOSPC:when=1", &trace).await;
    cluster.links.heal();
    assert!(!cluster.node(1).ended(SOON).await.success());
    strace.0.wait().unwrap();
    let log = cluster.node(1).log_text();
    assert!(log.contains("No space left") && !log.contains("waits for space"), "{log}");
    let calls = std::fs::read_to_string(&trace).unwrap();
    assert_eq!(calls.matches("fsync(").count(), 1, "{calls}");
    cluster.start_member(1).await;
    cluster.same_content(&[1, 2, 3]).await;
}

/// Only the store is on the full disk, so that the snapshot still arrives.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_installation_outlasts_a_completely_full_disk() {
    for store in stores_on_disk() {
        let mut cluster = start_with_short_logs(store).await;
        let data_dir = cluster.node(1).data_dir.clone();
        cluster.stop(1).await;
        let saved = cluster.dir().join("saved");
        copy_dir(&data_dir.join("store"), &saved);
        let Some(disk) = SmallDisk::mount_at(data_dir.join("store"), 128) else {
            return;
        };
        copy_dir(&saved, &data_dir.join("store"));
        cluster.start_member(1).await;
        let next_index = isolate_beyond_the_log(&cluster).await;

        disk.fill(0);
        cluster.links.heal();
        let snapshot = eventually("the wait for space", SOON, async || {
            assert!(cluster.node(1).is_running(), "{store}");
            let (index, path) = metcd_storage::snapshot::files::newest(&data_dir.join("snapshots")).unwrap()?;
            (index >= next_index && cluster.node(1).log_text().contains("a write waits for space")).then_some(path)
        })
        .await;
        assert_eq!(cluster.get(1, "metrics").await.0, 200, "{store}");
        // Each link lets a later write of the installation fail once.
        let mut links = vec![data_dir.join("store/STORE.tmp")];
        if store == "rocksdb" {
            links.push(snapshot.with_extension("installed.tmp"));
        }
        links.iter().for_each(|link| std::os::unix::fs::symlink("/dev/full", link).unwrap());
        disk.make_room();
        cluster.same_content(&[1, 2, 3]).await;
        assert!(links.iter().all(|link| !link.is_symlink()), "{store}");
        keeps_its_keys_after_a_crash(cluster).await;
    }
}

/// The first entries above 1 KiB need a new file.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn log_creates_a_segment_on_a_completely_full_xfs() {
    let mut cluster = Cluster::prepare(Setup::of(1)).await;
    let Some(disk) = SmallDisk::mount_as("xfs", &mut cluster, 320) else {
        return;
    };
    cluster.start_member(1).await;
    let segments = cluster.node(1).data_dir.join("wal/segments");
    assert_eq!(segments.read_dir().unwrap().count(), 0);
    disk.fill(0);
    let long_key = format!("/{}?timeout=60s", noise(2000));
    eventually("the segment", SOON, async || {
        for _ in 0..20 {
            assert_eq!(cluster.call(Method::DELETE, 1, &long_key, None).await.0, 404);
        }
        segments.read_dir().unwrap().next()
    })
    .await
    .unwrap();
    assert!(cluster.node(1).log_text().contains("a write waits for space"));
    disk.make_room();
    keeps_its_keys_after_a_crash(cluster).await;
}

/// The log holds only current values, so only a snapshot of the remaining values can free it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn small_disk_warns_and_recovers_after_half_of_the_keys_are_deleted() {
    const MEGABYTES: u64 = 400;
    // `metcd status` of earlier releases recognizes the whole text.
    const WARNING: &str = "the disk is too small for a snapshot of the keys, so the log will fill it: enlarge the disk";
    let mut cluster = Cluster::prepare(Setup::of(1).engines("sled", "memory")).await;
    let Some(disk) = SmallDisk::mount(&mut cluster, MEGABYTES) else {
        return;
    };
    cluster.start_member(1).await;
    let value = noise(1 << 20);
    for number in 0..MEGABYTES / 2 + 15 {
        // A snapshot in progress can take the free space for a moment.
        soon("a put", async || {
            put_large(&cluster, &format!("{}/{number}", number % 2), &value).await == 201
        })
        .await;
    }
    cluster.logs(1, WARNING).await;
    let status = cluster.status(1).await;
    assert!(status["store_warning"].as_str().unwrap().contains(WARNING), "{status}");
    assert_eq!(status["store_warning_details"]["kind"], "small_disk", "{status}");
    assert!(cluster.get(1, "metrics").await.1.contains("metcd_disk_too_small 1\n"));
    let printed = crate::identity::metcd(&["status", "--endpoints", &cluster.url(1)]);
    assert!(printed.contains(WARNING) && printed.contains("disk too small"), "{printed}");
    eventually("a write after the warning", SOON, async || {
        (status_of_put(&cluster, "k").await? == 201).then_some(())
    })
    .await;
    // The log retains 64 MiB of the 108 MiB that are deleted.
    let expected_bytes = disk.free_bytes() + (24 << 20);
    let (status, deleted) = cluster.call(Method::DELETE, 1, "/v1/kv?prefix=0/", None).await;
    assert_eq!(status, 200, "{deleted}");
    let compact = json!({ "revision": deleted["revision"] });
    assert_eq!(cluster.post(1, "/v1/compact", compact).await.0, 200);
    eventually("the space of the deleted values", 3 * SOON, async || {
        (disk.free_bytes() > expected_bytes).then_some(())
    })
    .await;
    soon("the end of the warning", async || {
        cluster.status(1).await["store_warning"].is_null()
    })
    .await;
    cluster.node(1).kill();
    drop(disk);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn small_disk_accepts_writes_unless_min_free_disk_is_too_high() {
    let mut cluster = Cluster::prepare(Setup::of(1)).await;
    let Some(disk) = SmallDisk::mount(&mut cluster, 200) else { return };
    cluster.start_member(1).await;
    // Free space is checked every second.
    let begun = Instant::now();
    while begun.elapsed() < Duration::from_secs(2) {
        assert!(matches!(status_of_put(&cluster, "k").await, Some(201 | 204)));
    }
    assert_eq!(cluster.get(1, "health").await, (200, r#"{"health":true}"#.to_owned()));
    assert!(cluster.get(1, "readyz?verbose").await.1.contains("writes: ok"));
    cluster.node(1).kill();

    cluster.node(1).add_args(&["--set", "limits.min_free_disk=256MiB"]);
    cluster.start_member(1).await;
    eventually("writes to be rejected", SOON, async || {
        (status_of_put(&cluster, "k").await? == 507).then_some(())
    })
    .await;
    let why = "lower or unset limits.min_free_disk";
    let rejected = cluster.http.put(format!("{}/k", cluster.url(1))).body("v").send().await.unwrap();
    assert!(rejected.text().await.unwrap().contains(why));
    assert!(cluster.node(1).log_text().contains(why));
    for page in ["health", "readyz?verbose"] {
        let (status, text) = cluster.get(1, page).await;
        assert!(status == 200 && text.contains(why), "{page}: {status} {text}");
    }
    cluster.node(1).kill();
    drop(disk);
}

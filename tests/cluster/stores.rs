//! A change of `store.backend`, and a member whose store is corrupted.

use std::ops::Range;
use std::path::PathBuf;

use metcd_harness::{Cluster, SOON, Setup, SmallDisk, binary, eventually, noise, soon};
use reqwest::Method;
use serde_json::{Value, json};

use crate::engines::{STORES, built};

pub fn start_with(cluster: &mut Cluster, id: u64, store: &str) {
    let node = cluster.node(id);
    node.set_arg("--store", store);
    node.start();
}

/// Starts three members with different stores.
pub async fn start_with_each_store(cluster: &mut Cluster) {
    let third = if cfg!(feature = "rocksdb") { "rocksdb" } else { "memory" };
    for (id, store) in [(1, "memory"), (2, "sled"), (3, third)] {
        start_with(cluster, id, store);
    }
    cluster.all_ready().await;
}

pub async fn fill(cluster: &Cluster, numbers: Range<u32>, value: &str) {
    for number in numbers {
        assert!(cluster.put(1, &format!("k/{number:04}"), value).await.unwrap().is_success());
    }
}

fn store_files(cluster: &mut Cluster) -> Vec<String> {
    let entries = std::fs::read_dir(cluster.node(1).data_dir.join("store")).unwrap();
    let mut names = Vec::from_iter(entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()));
    // A running RocksDB store replaces STORE at each checkpoint.
    names.retain(|name| name != "STORE.tmp");
    names.sort();
    names
}

/// Returns the hash, an old revision, the users and the identity of member 1.
async fn content(cluster: &Cluster) -> Vec<Value> {
    let mut content = Vec::new();
    for path in ["/v1/hash", "/v1/kv?prefix=&revision=4", "/v1/auth/users"] {
        let (status, body) = cluster.call(Method::GET, 1, path, None).await;
        assert_eq!(status, 200, "{path}: {body}");
        content.push(body);
    }
    let status = cluster.status(1).await;
    content.extend(["id", "cluster_id", "leases"].map(|field| status.get(field).expect(field).clone()));
    content
}

async fn logs_after(cluster: &mut Cluster, offset: usize, text: &str) {
    soon(text, async || cluster.node(1).log_text()[offset..].contains(text)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_member_changes_its_store_in_each_direction() {
    let setup = Setup::of(1).engines("sled", "memory").set("raft.snapshot_entries=20");
    let mut cluster = Cluster::start(setup.set("raft.keep_entries=5")).await;
    assert!(cluster.put(1, "leased?ttl=1h", "v").await.unwrap().is_success());
    let user = json!({"password": "long enough password"});
    assert_eq!(cluster.call(Method::PUT, 1, "/v1/auth/users/app", Some(user)).await.0, 201);
    for is_killed in [false, true] {
        for store in built(&["sled", "rocksdb", "memory", "rocksdb", "sled", "memory"]) {
            fill(&cluster, 0..25, store).await;
            let expected = content(&cluster).await;
            match is_killed {
                true => cluster.node(1).kill(),
                false => cluster.stop(1).await,
            }
            // The second start follows a crash of the new store.
            for _ in 0..2 {
                if cluster.node(1).is_running() {
                    cluster.node(1).kill();
                }
                start_with(&mut cluster, 1, store);
                cluster.ready(1).await;
                assert_eq!(content(&cluster).await, expected, "{store}");
            }
            let files = store_files(&mut cluster);
            assert!(files.iter().all(|name| name == "STORE" || name.starts_with(store)), "{files:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_change_their_stores_one_after_the_other() {
    let mut cluster = Cluster::start(Setup::of(3).engines("sled", "memory")).await;
    for (id, store) in (1..=3).zip(Vec::from_iter(built(&STORES[1..])).into_iter().cycle()) {
        cluster.stop(id).await;
        assert!(cluster.put(id % 3 + 1, &format!("k{id}"), store).await.unwrap().is_success());
        start_with(&mut cluster, id, store);
        cluster.ready(id).await;
        assert_eq!(cluster.get(id, &format!("k{id}")).await, (200, store.to_owned()));
    }
    cluster.same_content(&[1, 2, 3]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_without_a_setting_keeps_its_store() {
    for store in built(&STORES[1..]) {
        let mut cluster = Cluster::start(Setup::of(1).engines("sled", store)).await;
        fill(&cluster, 0..5, "v").await;
        let expected = content(&cluster).await;
        cluster.node(1).drop_args("--store");
        for args in [&[][..], &["--config", concat!(env!("CARGO_MANIFEST_DIR"), "/config/metcd.toml")]] {
            cluster.stop(1).await;
            let offset = cluster.node(1).log_text().len();
            cluster.node(1).add_args(args);
            cluster.start_member(1).await;
            logs_after(&mut cluster, offset, &format!("keeps the {store} store")).await;
            assert_eq!(cluster.status(1).await["store"]["backend"], store);
            assert_eq!(content(&cluster).await, expected);
        }
        let shown = crate::identity::metcd(&["config", "show", "--data-dir", cluster.node(1).data_dir.to_str().unwrap()]);
        assert!(shown.contains(&format!("backend = \"{store}\"  # the data directory")), "{shown}");
    }
}

/// Raises the durability record of the RocksDB store, as 0.6.0 could during the installation of a snapshot.
#[cfg(feature = "rocksdb")]
fn raise_durability_record(cluster: &mut Cluster) {
    let path = cluster.node(1).data_dir.join("store/STORE");
    let text = std::fs::read_to_string(&path).unwrap();
    let body = format!("{}fence 999999", text.split_once("fence ").unwrap().0);
    std::fs::write(path, format!("{body}\ncrc32c {:08x}\n", crc32c::crc32c(body.as_bytes()))).unwrap();
}

#[cfg(feature = "rocksdb")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wrong_durability_record_is_corrected_and_a_real_loss_is_detected() {
    const CORRECTED: &str = "the record is corrected";
    let setup = Setup::of(1).engines("sled", "rocksdb").set("raft.snapshot_entries=20");
    let mut cluster = Cluster::start(setup.set("raft.keep_entries=5")).await;
    fill(&cluster, 0..30, "old").await;
    let expected = content(&cluster).await;
    cluster.stop(1).await;
    raise_durability_record(&mut cluster);
    for _ in 0..2 {
        cluster.start_member(1).await;
        assert_eq!(content(&cluster).await, expected);
        cluster.stop(1).await;
    }
    assert_eq!(cluster.node(1).log_text().matches(CORRECTED).count(), 1);

    let engine = store_files(&mut cluster).swap_remove(1);
    let (engine, older) = (cluster.node(1).data_dir.join("store").join(engine), cluster.dir().join("older"));
    metcd_harness::copy_dir(&engine, &older);
    cluster.start_member(1).await;
    let applied_index = cluster.status(1).await["applied_index"].as_u64().unwrap();
    eventually("a log that starts after the older store", SOON, async || {
        fill(&cluster, 0..30, "new").await;
        (cluster.status(1).await["wal"]["first_index"].as_u64()? > applied_index + 1).then_some(())
    })
    .await;
    cluster.stop(1).await;
    std::fs::remove_dir_all(&engine).unwrap();
    std::fs::rename(older, engine).unwrap();
    for attempt in 1..=2 {
        cluster.node(1).start();
        assert!(!cluster.node(1).ended(SOON).await.success());
        assert_eq!(
            cluster.node(1).log_text().matches("lost data: it recovered to batch").count(),
            attempt
        );
    }
}

/// The log can continue such a store, because the applied index is in the first table of a snapshot.
#[cfg(feature = "rocksdb")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn store_with_a_part_of_its_tables_is_a_real_loss() {
    use metcd_core::kv_store::{Order, Table, WriteBatch};
    use metcd_storage::store;
    use std::ops::{Bound, ControlFlow};
    // The last tables of a snapshot. Without current keys, the hash does not show their loss.
    let tables = [Table::Member, Table::Auth, Table::Index, Table::Revision];
    for lost in [&tables[3..], &tables[2..], &tables[..]] {
        let mut cluster = Cluster::start(Setup::of(1).engines("sled", "rocksdb")).await;
        fill(&cluster, 0..5, "v").await;
        assert_eq!(cluster.call(Method::DELETE, 1, "/v1/kv?prefix=k/", None).await.0, 200);
        cluster.stop(1).await;
        let store = store::open(metcd_storage::store::StoreBackend::RocksDb, &cluster.node(1).data_dir.join("store")).unwrap();
        let mut batch = WriteBatch::default();
        for &table in lost {
            let delete = &mut |key: &[u8], _: &[u8]| {
                batch.delete(table, key);
                ControlFlow::Continue(())
            };
            store.scan(table, (Bound::Unbounded, Bound::Unbounded), Order::Asc, delete).unwrap();
        }
        store.write(batch).and_then(|()| store.close()).unwrap();
        drop(store);
        raise_durability_record(&mut cluster);
        cluster.node(1).start();
        assert!(!cluster.node(1).ended(SOON).await.success());
        let log = cluster.node(1).log_text();
        assert!(log.contains("lost data"), "{lost:?}: {log}");
    }
}

/// Follows the changelog for a stopped member of this build: the previous release rejects its store on disk, but can change a memory store.
pub async fn prepare_rollback(cluster: &mut Cluster, id: u64, old: &std::ffi::OsString) {
    let node = cluster.node(id);
    let mut markers = ["store/STORE", "member/snap/db/store/STORE"].into_iter();
    let marker = markers.find_map(|path| std::fs::read_to_string(node.data_dir.join(path)).ok());
    if marker.unwrap().contains("engine memory") {
        return;
    }
    node.run_as(old.clone());
    node.start();
    assert!(!node.ended(SOON).await.success());
    node.run_as(binary());
    let store = node.replace_store("memory");
    cluster.start_member(id).await;
    cluster.stop(id).await;
    cluster.node(id).replace_store(&store);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "upgrade: needs METCD_OLD"]
async fn previous_release_opens_a_changed_store() {
    let old = std::env::var_os("METCD_OLD").expect("METCD_OLD");
    let setup = Setup::of(1).engines("sled", "memory").set("raft.snapshot_entries=20");
    let mut cluster = Cluster::prepare(setup.set("raft.keep_entries=5")).await;
    cluster.node(1).run_as(old.clone());
    cluster.start_member(1).await;
    fill(&cluster, 0..25, "first").await;
    for store in built(&["rocksdb", "rocksdb", "sled", "memory"]) {
        for program in [binary(), old.clone()] {
            let expected = content(&cluster).await;
            let (_, value) = cluster.get(1, "k/0007").await;
            cluster.stop(1).await;
            if program == old {
                prepare_rollback(&mut cluster, 1, &old).await;
            }
            cluster.node(1).run_as(program);
            start_with(&mut cluster, 1, store);
            cluster.ready(1).await;
            assert_eq!(content(&cluster).await, expected, "{store}");
            assert_eq!(cluster.get(1, "k/0007").await, (200, value.clone()), "{store}");
            fill(&cluster, 0..25, &format!("{value}+")).await;
        }
    }
}

/// strace kills the member before the nth call that changes a directory.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn change_of_the_store_survives_a_kill_at_each_rename() {
    use std::os::unix::fs::PermissionsExt as _;
    let large = built(&STORES).last().unwrap();
    for (from, to) in [("memory", "sled"), (large, "memory")] {
        let setup = Setup::of(1).engines("sled", from).set("raft.snapshot_entries=20");
        let mut cluster = Cluster::start(setup.set("raft.keep_entries=5")).await;
        fill(&cluster, 0..50, "v").await;
        let expected = content(&cluster).await;
        let (script, program) = (cluster.dir().join("killed"), binary());
        let text = format!(
            "#!/bin/sh\nexec strace -D -o /dev/null -e trace=/^rename -e inject=/^rename:signal=KILL:when=$NTH {program:?} \"$@\"\n"
        );
        std::fs::write(&script, text).unwrap();
        std::fs::set_permissions(&script, std::fs::Permissions::from_mode(0o700)).unwrap();
        for nth in 1.. {
            cluster.stop(1).await;
            let node = cluster.node(1);
            let offset = node.log_text().len();
            node.run_as(script.clone().into());
            node.add_env("NTH", nth.to_string());
            start_with(&mut cluster, 1, to);
            let node = cluster.node(1);
            let is_complete = eventually("the kill", SOON, async || {
                let is_complete = node.log_text()[offset..].contains("changed the store");
                (is_complete || !node.is_running()).then_some(is_complete)
            })
            .await;
            if node.is_running() {
                node.kill();
            }
            node.run_as(program.clone());
            start_with(&mut cluster, 1, from);
            cluster.ready(1).await;
            assert_eq!(content(&cluster).await, expected, "{from} to {to}, rename {nth}");
            let files = store_files(&mut cluster);
            assert!(files.iter().all(|name| name == "STORE" || name.starts_with(from)), "{files:?}");
            assert!(nth < 40, "the change never completes: is strace installed?");
            if is_complete {
                assert!(nth > 4, "strace has not killed the member");
                break;
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn change_without_disk_space_keeps_the_old_store() {
    let mut cluster = Cluster::prepare(Setup::of(1).engines("sled", "memory")).await;
    let Some(disk) = SmallDisk::mount(&mut cluster, 400) else { return };
    cluster.start_member(1).await;
    fill(&cluster, 0..40, &noise(1_000_000)).await;
    let expected = content(&cluster).await;
    cluster.stop(1).await;
    disk.fill(60 << 20);
    for store in built(&STORES[1..]) {
        let offset = cluster.node(1).log_text().len();
        start_with(&mut cluster, 1, store);
        assert!(!cluster.node(1).ended(SOON).await.success());
        let log = cluster.node(1).log_text().split_off(offset);
        assert!(log.contains("disk space") && log.contains("store.backend = \"memory\""), "{log}");
        assert_eq!(store_files(&mut cluster), ["STORE"]);
    }
    start_with(&mut cluster, 1, "memory");
    cluster.ready(1).await;
    assert!(content(&cluster).await == expected);
    cluster.node(1).kill();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stop_signal_ends_a_long_replay() {
    let mut cluster = Cluster::start(Setup::of(1).engines("sled", "sled")).await;
    fill(&cluster, 0..50, &noise(1_000_000)).await;
    let expected = content(&cluster).await;
    // The replay can end before the signal arrives.
    soon("a signal during the replay", async || {
        cluster.node(1).kill();
        let offset = cluster.node(1).log_text().len();
        cluster.node(1).start();
        logs_after(&mut cluster, offset, "not closed cleanly").await;
        cluster.stop(1).await;
        let has_served = cluster.node(1).log_text()[offset..].contains("serving");
        cluster.start_member(1).await;
        assert!(content(&cluster).await == expected);
        !has_served
    })
    .await;
}

/// Corrupts the value of `k/0100` in the files of a member, and waits until a read meets it.
async fn corrupt(cluster: &mut Cluster, id: u64) {
    use std::os::unix::fs::FileExt as _;
    assert_eq!(cluster.get(id, "k/0199").await.0, 200);
    // The restart empties the caches.
    cluster.stop(id).await;
    cluster.start_member(id).await;
    cluster.have_lead(id, id).await;
    let list = |dir: PathBuf| std::fs::read_dir(dir).into_iter().flatten().map(|entry| entry.unwrap().path());
    let value = noise(1900);
    for path in list(cluster.node(id).data_dir.join("store")).flat_map(list) {
        let bytes = std::fs::read(&path).unwrap_or_default();
        for (at, _) in bytes
            .windows(16)
            .enumerate()
            .filter(|(_, part)| *part == &value.as_bytes()[1500..1516])
        {
            let file = std::fs::File::options().write(true).open(&path).unwrap();
            file.write_all_at(b"\0\0\0\0", at as u64).unwrap();
        }
    }
    let (status, error) = cluster.get(id, "k/0100").await;
    assert!(status == 503 && error.contains("cannot read its store"), "{status} {error}");
}

async fn with_keys(members: u64, store: &'static str) -> Cluster {
    let setup = Setup::of(members).engines("sled", store);
    let cluster = Cluster::start(setup).await;
    fill(&cluster, 0..100, &noise(1000)).await;
    fill(&cluster, 100..101, &noise(1900)).await;
    fill(&cluster, 101..200, &noise(1000)).await;
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_with_a_corrupted_store_is_not_ready_and_does_not_lead() {
    for store in built(&STORES[1..]) {
        let mut cluster = with_keys(3, store).await;
        for id in [1, 2] {
            corrupt(&mut cluster, id).await;
        }
        soon("the intact leader", async || cluster.leader().await == 3).await;
        for id in [1, 2] {
            assert_eq!(cluster.get(id, "readyz").await.0, 503);
            assert_eq!(cluster.get(id, "readyz/data_corruption").await.0, 503);
            let status = cluster.status(id).await;
            assert!(status["not_ready_reason"].as_str().unwrap().contains("replace"), "{status}");
            assert!(cluster.get(id, "metrics").await.1.contains("metcd_store_read_failed 1\n"));
            // A stream would fail after its status, which no client retries.
            assert_eq!(cluster.get(id, "v1/snapshot").await.0, 503);
            // Clients of etcd do not retry a write.
            assert!(cluster.put(id, "new", "v").await.unwrap().is_success());
        }
        assert_eq!(cluster.all(3, "k/").await.len(), 200);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_member_with_a_corrupted_store_serves_its_intact_keys() {
    for store in built(&STORES[1..]) {
        let mut cluster = with_keys(1, store).await;
        for number in 0..4 {
            assert!(
                cluster
                    .put(1, &format!("a{number}"), &"x".repeat(1_000_000))
                    .await
                    .unwrap()
                    .is_success()
            );
        }
        corrupt(&mut cluster, 1).await;
        assert_eq!(cluster.all(1, "k/000").await.len(), 10);
        // This list is sent in chunks. It must end, because a retry on this member cannot succeed.
        let list = cluster
            .http
            .post(format!("{}/v3/kv/range", cluster.url(1)))
            .json(&json!({"key": "YQ==", "range_end": "bA=="}));
        let body = list.timeout(SOON).send().await.unwrap().text().await;
        assert!(body.is_err_and(|error| !error.is_timeout()));
        assert_eq!(cluster.get(1, "readyz").await.0, 200);
        let status = cluster.status(1).await;
        assert!(status["store_warning"].as_str().unwrap().contains("restore"), "{status}");
        assert_eq!(status["store_warning_details"]["kind"], "failed_read", "{status}");
        // A write can make sled move the corrupted leaf. The member then exits, and rebuilds its store.
        if store == "sled" {
            cluster.node(1).kill();
            cluster.start_member(1).await;
            assert_eq!(cluster.get(1, "k/0100").await, (200, noise(1900)));
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn graceful_restart_rebuilds_a_corrupted_sled_store_only_from_an_intact_snapshot() {
    let mut cluster = with_keys(1, "sled").await;
    // sled verifies its last segment at each start, so the keys must be in an earlier one.
    cluster.stop(1).await;
    cluster.start_member(1).await;
    fill(&cluster, 200..206, &String::from_iter(noise(1_000_000).chars().rev())).await;
    corrupt(&mut cluster, 1).await;
    let status = cluster.status(1).await;
    assert!(
        status["store_warning"]
            .as_str()
            .unwrap()
            .contains("A restart rebuilds a sled store")
    );
    cluster.stop(1).await;
    let snapshots = std::fs::read_dir(cluster.node(1).data_dir.join("snapshots")).unwrap();
    let snapshot = snapshots.map(|entry| entry.unwrap().path()).max().unwrap();
    let intact = std::fs::read(&snapshot).unwrap();
    let mut corrupted = intact.clone();
    corrupted[intact.len() - 10] ^= 1;
    std::fs::write(&snapshot, corrupted).unwrap();
    cluster.start_member(1).await;
    assert!(cluster.node(1).log_text().contains("the corrupted store is kept"));
    assert_eq!(cluster.all(1, "k/000").await.len(), 10);
    assert_eq!(cluster.get(1, "k/0100").await.0, 503);

    cluster.stop(1).await;
    std::fs::write(&snapshot, intact).unwrap();
    cluster.start_member(1).await;
    assert_eq!(cluster.get(1, "k/0100").await, (200, noise(1900)));
    assert_eq!(cluster.all(1, "k/").await.len(), 206);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sled_store_that_lacks_a_file_of_its_history_is_rebuilt() {
    let mut cluster = with_keys(1, "sled").await;
    let expected = content(&cluster).await;
    cluster.stop(1).await;
    std::fs::remove_dir_all(cluster.node(1).data_dir.join("store/sled-history")).unwrap();
    cluster.start_member(1).await;
    assert_eq!(content(&cluster).await, expected);
    assert_eq!(cluster.get(1, "k/0100").await, (200, noise(1900)));
}

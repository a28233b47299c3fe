//! A member waits for disk space only while it lacks that space, and then resumes.

use std::process::Command;
use std::time::Duration;

use metcd_harness::{Cluster, SOON, Setup, SmallDisk, eventually, soon};
use reqwest::Method;

use crate::full_disk::{keeps_its_keys_after_a_crash, status_of_put};

const WAIT: &str = "a write waits for space";

async fn start_on(file_system: &str, megabytes: u64, setup: Setup) -> Option<(Cluster, SmallDisk)> {
    let mut cluster = Cluster::prepare(setup).await;
    let disk = SmallDisk::mount_as(file_system, &mut cluster, megabytes)?;
    cluster.start_member(1).await;
    assert_eq!(status_of_put(&cluster, "stays").await, Some(201));
    Some((cluster, disk))
}

async fn put_returns(cluster: &Cluster, status: u16) {
    eventually(&format!("a put to return {status}"), SOON, async || {
        (status_of_put(cluster, "stays").await? == status).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn root_deletes_with_the_blocks_that_ext4_reserves_for_it() {
    let Some((mut cluster, disk)) = start_on("ext4", 3072, Setup::of(1)).await else {
        return;
    };
    disk.fill(0);
    // The file of the log's index grows by several steps.
    let delete = async |n| {
        let path = format!("/{n:08}{}?timeout=20s", "k".repeat(850));
        assert_eq!(cluster.call(Method::DELETE, 1, &path, None).await.0, 404);
    };
    for round in 0..100 {
        futures_util::future::join_all((0..30).map(|n| delete(30 * round + n))).await;
    }
    put_returns(&cluster, 507).await;
    assert!(!cluster.node(1).log_text().contains(WAIT));
    cluster.node(1).kill();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended: needs strace and root"]
async fn log_outlasts_a_briefly_exceeded_quota() {
    let mut cluster = Cluster::start(Setup::of(1)).await;
    let trace = cluster.dir().join("trace");
    let strace = cluster
        .node(1)
        .trace_thread("log", "pwrite64", "error=EDQUOT:when=1..5", &trace)
        .await;
    assert_eq!(cluster.put(1, "k?timeout=60s", "v").await.unwrap(), 201);
    assert!(cluster.node(1).log_text().contains(WAIT));
    drop(strace);
    keeps_its_keys_after_a_crash(cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reserve_returns_also_if_it_was_released_directly_after_its_creation() {
    let mut cluster = Cluster::start(Setup::of(1)).await;
    let reserve = cluster.node(1).data_dir.join("reserve");
    for _ in 0..3 {
        std::fs::remove_file(&reserve).unwrap();
        // The pause after a failed attempt is 60 s.
        eventually("the new reserve", Duration::from_secs(50), async || reserve.exists().then_some(())).await;
    }
}

/// btrfs omits its quotas from the free space.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "release: a further file system"]
async fn start_releases_the_reserve_if_a_quota_is_exceeded() {
    let Some((mut cluster, _disk)) = start_on("btrfs", 2048, Setup::of(1)).await else {
        return;
    };
    cluster.node(1).kill();
    let data_dir = cluster.node(1).data_dir.clone();
    let btrfs = |args: &[&str]| {
        let output = Command::new("btrfs").args(args).arg(&data_dir).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    btrfs(&["filesystem", "sync"]);
    btrfs(&["quota", "enable"]);
    btrfs(&["quota", "rescan", "-w"]);
    let groups = btrfs(&["qgroup", "show", "--sync", "--raw"]);
    let used_bytes = groups.split_whitespace().skip_while(|word| *word != "0/5").nth(1).unwrap();
    btrfs(&["qgroup", "limit", used_bytes]);

    cluster.start_member(1).await;
    assert_eq!(cluster.call(Method::DELETE, 1, "/stays", None).await.0, 204);
    let reserve = data_dir.join("reserve");
    assert!(!reserve.exists());
    btrfs(&["qgroup", "limit", "none"]);
    soon("the new reserve", async || reserve.exists()).await;
    cluster.node(1).kill();
}

#[cfg(feature = "rocksdb")]
mod rocksdb {
    use super::*;
    use crate::full_disk::{isolate_beyond_the_log, start_with_short_logs};
    use metcd_harness::attach_strace;
    use std::path::PathBuf;

    fn database(cluster: &mut Cluster) -> PathBuf {
        let entries = cluster.node(1).data_dir.join("store").read_dir().unwrap();
        let mut paths = entries.map(|entry| entry.unwrap().path());
        paths.find(|path| path.is_dir() && !path.ends_with("rocksdb-history")).unwrap()
    }

    /// Lets the next flush of member 1 fail for lack of space, and repeats `work` until that has happened.
    async fn fail_one_flush(cluster: &mut Cluster, work: impl AsyncFn(&Cluster)) {
        let trace = cluster.dir().join("trace");
        let node = cluster.node(1);
        // A flush also syncs the history, whose failure is fatal.
        let names = (1..5).flat_map(|generation| (1..200).map(move |number| format!("store/rocksdb-{generation}/{number:06}.sst")));
        let tables = Vec::from_iter(names.map(|name| node.data_dir.join(name)));
        let _strace = node
            .trace_thread_on("rocksdb:high", "fdatasync", "error=ENOSPC:when=1", &tables, &trace)
            .await;
        soon("the failed flush", async || {
            work(cluster).await;
            std::fs::read_to_string(&trace).unwrap().contains("INJECTED")
        })
        .await;
    }

    /// Each failed flush postpones RocksDB's recovery by a second, so the member must request no further one.
    async fn resumes_without_further_failures(cluster: &mut Cluster, writer: u64) {
        let log = eventually("the recovery of RocksDB", SOON, async || {
            // RocksDB buffers its last lines until the next flush.
            put_through(cluster, writer).await;
            let log = std::fs::read_to_string(database(cluster).join("LOG")).ok()?;
            log.contains("Successfully resumed DB").then_some(log)
        })
        .await;
        assert_eq!(log.matches("Waiting after background flush error").count(), 1);
    }

    /// Does not wait for the store of member 1.
    async fn put_through(cluster: &Cluster, id: u64) {
        cluster.put(id, "k?timeout=500ms", "v").await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "extended: needs strace and root"]
    async fn follower_resumes_after_a_flush_without_space() {
        let mut cluster = start_with_short_logs("rocksdb").await;
        cluster.have_lead(1, 2).await;
        fail_one_flush(&mut cluster, async |cluster| put_through(cluster, 2).await).await;
        resumes_without_further_failures(&mut cluster, 2).await;
        cluster.same_content(&[1, 2, 3]).await;
        keeps_its_keys_after_a_crash(cluster).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "extended: needs strace and root"]
    async fn installation_resumes_after_a_flush_without_space() {
        let mut cluster = start_with_short_logs("rocksdb").await;
        isolate_beyond_the_log(&cluster).await;
        // The replaced database would flush its memtable first.
        cluster.stop(1).await;
        cluster.node(1).start();
        eventually("the start", SOON, async || cluster.status(1).await["applied_index"].as_u64()).await;
        fail_one_flush(&mut cluster, async |cluster| cluster.links.heal()).await;
        resumes_without_further_failures(&mut cluster, 2).await;
        cluster.same_content(&[1, 2, 3]).await;
        keeps_its_keys_after_a_crash(cluster).await;
    }

    /// After an earlier error, a member reopens RocksDB when its disk is nearly full.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "extended: needs strace and root"]
    async fn reopening_waits_for_space_and_serves_reads() {
        let setup = Setup::of(1).engines("sled", "rocksdb").set("raft.snapshot_entries=20");
        let Some((mut cluster, disk)) = start_on("tmpfs", 512, setup).await else {
            return;
        };
        fail_one_flush(&mut cluster, async |cluster| put_through(cluster, 1).await).await;
        resumes_without_further_failures(&mut cluster, 1).await;
        let waits = cluster.node(1).log_text().matches(WAIT).count();
        // Only an opening for writes needs the lock file.
        let trace = cluster.dir().join("trace of the lock");
        let lock = database(&mut cluster).join("LOCK");
        let options = [
            "-f",
            "-e",
            "trace=openat",
            "-e",
            "inject=openat:error=ENOSPC",
            "-P",
            lock.to_str().unwrap(),
        ];
        let strace = attach_strace(&options, &cluster.node(1).pid().to_string(), &trace).await;
        let has_traced = |text| std::fs::read_to_string(&trace).unwrap().contains(text);
        disk.fill(56 << 20);
        soon("the wait", async || {
            assert!(cluster.node(1).is_running(), "{}", cluster.node(1).log_text());
            has_traced("INJECTED") && cluster.node(1).log_text().matches(WAIT).count() > waits
        })
        .await;
        let (status, list) = cluster.get(1, "v1/kv?prefix=&consistency=serializable").await;
        assert!(status == 200 && list.contains("stays"), "{status} {list}");
        drop(strace);
        disk.make_room();
        put_returns(&cluster, 204).await;
        keeps_its_keys_after_a_crash(cluster).await;
    }
}

/// A store that no member serves must not wait for space. RocksDB would, if a job fails while a write or a sync waits for that job.
#[cfg(feature = "rocksdb")]
mod rocksdb_of_a_tool {
    use super::*;
    use metcd_core::kv_store::{KvStore, StoreError, Table, WriteBatch};
    use metcd_storage::store::{self, StoreBackend};
    use std::sync::{Arc, mpsc};

    /// Returns the error of `work` on a small disk. The outer result is `None` without permission to mount.
    fn error_on_disk(megabytes: u64, work: fn(&dyn KvStore, &SmallDisk) -> Result<(), StoreError>) -> Option<Option<String>> {
        let root = tempfile::tempdir().unwrap();
        let disk = Arc::new(SmallDisk::mount_at(root.path().join("disk"), megabytes)?);
        let store = store::open(StoreBackend::RocksDb, &root.path().join("disk/store")).unwrap();
        let ((sender, result), shared) = (mpsc::channel(), Arc::clone(&disk));
        std::thread::spawn(move || {
            let error = work(&*store, &shared).err().map(|error| format!("{error:?}"));
            drop((store, shared));
            sender.send(error)
        });
        Some(result.recv_timeout(SOON).expect("the store still waits"))
    }

    fn noise(bytes: usize) -> Arc<[u8]> {
        Arc::from_iter((0..bytes).map(|_| rand::random::<u8>()))
    }

    #[test]
    fn failed_flush_ends_a_stopped_write() {
        let Some(error) = error_on_disk(4, |store, _| {
            // The first flush compresses zeros for a while, and then lacks space. Each further batch fills a memtable.
            let (mut batch, zeros, noise) = (WriteBatch::default(), Arc::<[u8]>::from([0; 4096]), noise(8 << 20));
            (0..20_000_u32).for_each(|number| batch.put(Table::Idempotency, number.to_be_bytes(), zeros.clone()));
            (0..100_u8).try_for_each(|number| {
                batch.put(Table::Idempotency, [0xff, number], noise.clone());
                store.write(std::mem::take(&mut batch))
            })
        }) else {
            return;
        };
        assert!(error.as_ref().is_some_and(|error| error.contains("StorageFull")), "{error:?}");
    }

    #[test]
    fn failed_compaction_stops_no_sync() {
        let Some(error) = error_on_disk(16, |store, disk| {
            let sync_with = |key: u8, value: Arc<[u8]>| {
                let mut batch = WriteBatch::default();
                batch.put(Table::Idempotency, [key], value);
                // All files overlap, so a compaction must rewrite the large value.
                [0, 0xff].into_iter().for_each(|key| batch.put(Table::Idempotency, [key], noise(1)));
                store.write(batch).and_then(|()| store.sync())
            };
            sync_with(1, noise(3700 << 10))?;
            disk.fill(3 << 20);
            // RocksDB stops syncs at 20 new files. The compaction can take the space of a flush for a moment.
            (2..26).try_for_each(|key| {
                while let Err(error) = sync_with(key, noise(64 << 10)) {
                    if !format!("{error:?}").contains("StorageFull") {
                        return Err(error);
                    }
                    std::thread::sleep(Duration::from_millis(50));
                }
                Ok(())
            })
        }) else {
            return;
        };
        assert_eq!(error, None);
    }
}

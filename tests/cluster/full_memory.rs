//! Members under a memory limit that the kernel enforces.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;

use futures_util::future::join_all;
use reqwest::Method;
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::harness::{Cluster, SOON, Setup, binary, eventually};
use crate::noise::noise;
use crate::program::program;
use crate::small_disk::SmallDisk;
use crate::stores::{fill, start_with, stop};

/// A control group below that of this process.
struct Group(PathBuf);

impl Group {
    /// Limits the later starts of a member.
    fn limit(cluster: &mut Cluster, id: u64, mebibytes: u64) -> Option<Group> {
        let Some(group) = Group::create(cluster.node(id).client_port, mebibytes << 20) else {
            let _ = writeln!(
                std::io::stderr(),
                "!!! NOT TESTED: an enforced memory limit. It needs a writable memory controller"
            );
            return None;
        };
        let script = cluster.dir().join(format!("limited{id}"));
        let text = format!(
            "#!/bin/sh\necho $$ >{:?} && exec {:?} \"$@\"\n",
            group.0.join("cgroup.procs"),
            binary()
        );
        fs::write(&script, text).unwrap();
        fs::set_permissions(&script, fs::Permissions::from_mode(0o700)).unwrap();
        cluster.node(id).run_as(script.into());
        Some(group)
    }

    fn create(port: u16, bytes: u64) -> Option<Group> {
        let own = fs::read_to_string("/proc/self/cgroup").ok()?;
        let after = |mark: &str| own.lines().find_map(|line| Some(line.split_once(mark)?.1));
        let (parent, limit, (swap_limit, swap)) = match after(":memory:") {
            Some(path) => (
                format!("/memory{path}"),
                "memory.limit_in_bytes",
                ("memory.memsw.limit_in_bytes", bytes),
            ),
            None => (after("0::")?.to_owned(), "memory.max", ("memory.swap.max", 0)),
        };
        let group = Group(format!("/sys/fs/cgroup{parent}/metcd-test-{}-{port}", std::process::id()).into());
        fs::create_dir(&group.0).ok()?;
        fs::metadata(group.0.join(limit)).ok()?;
        fs::write(group.0.join(limit), bytes.to_string()).ok()?;
        // A kernel without swap accounting lacks this file.
        let _ = fs::write(group.0.join(swap_limit), swap.to_string());
        Some(group)
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.0);
    }
}

/// The fields are dropped in this order, because only an empty group can be removed.
struct Limited {
    cluster: Cluster,
    _groups: Vec<Group>,
}

async fn start(members: u64, mebibytes: u64) -> Option<Limited> {
    let setup = Setup::of(members).engines("sled", "memory").steady().alone();
    let mut cluster = Cluster::prepare(setup.set("limits.max_txn_ops=500")).await;
    let mut groups = Vec::new();
    for id in 1..=members {
        groups.push(Group::limit(&mut cluster, id, mebibytes)?);
        cluster.node(id).start();
    }
    cluster.all_ready().await;
    Some(Limited { cluster, _groups: groups })
}

fn run(cluster: &Cluster, args: &[&str]) -> std::process::Output {
    let mut command = program(binary());
    command.env("METCD_ENDPOINTS", cluster.url(1)).env("METCD_TIMEOUT", "60s");
    command.args(args).output().unwrap()
}

async fn compact(cluster: &Cluster) {
    let revision = cluster.get_json(1, "/v1/hash").await.unwrap()["revision"].take();
    assert_eq!(
        cluster
            .call(Method::POST, 1, "/v1/compact", Some(json!({"revision": revision})))
            .await
            .0,
        200
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_members_survive_large_reads_and_the_advised_deletion() {
    let Some(mut limited) = start(3, 192).await else { return };
    let cluster = &limited.cluster;
    for round in 0.. {
        let write = |id: u64| {
            let put = |n| json!({"put": {"key": format!("k/{round:05}{id}{n:03}"), "value": "v".repeat(100)}});
            cluster.call(
                Method::POST,
                id,
                "/v1/txn",
                Some(json!({"then": Vec::from_iter((0..500).map(put))})),
            )
        };
        let results = join_all([1, 2, 3].map(write)).await;
        assert!(results.iter().all(|(status, _)| [200, 507].contains(status)), "{results:?}");
        if results[0].0 == 507 {
            break;
        }
    }
    for (order, min_revision, expected) in [("KEY", 0, 200), ("KEY", 1, 429), ("MOD", 0, 429), ("VALUE", 0, 429)] {
        let range = json!({"key": "aw==", "range_end": "bA==", "keys_only": true, "sort_target": order, "min_mod_revision": min_revision});
        let request = cluster.http.post(format!("{}/v3/kv/range", cluster.url(1))).json(&range);
        let response = request.send().await.unwrap();
        assert_eq!(response.status(), expected, "{order}");
        response.bytes().await.unwrap();
    }
    // A transaction that writes selects its keys on each member.
    let sorted = json!({"request_range": {"key": "aw==", "range_end": "ay8wMDA2Ng==", "keys_only": true, "sort_target": "MOD"}});
    let txn = json!({"success": [{"request_delete_range": {"key": "eA=="}}, sorted]});
    let (status, error) = cluster.call(Method::POST, 1, "/v3/kv/txn", Some(txn)).await;
    assert_eq!(status, 429, "{:.200}", error.to_string());
    let (status, error) = cluster.call(Method::DELETE, 1, "/v1/kv?start=k/&end=k/00066", None).await;
    assert!(status == 507 && error.to_string().contains("--batches"), "{status} {error}");

    let run = |args: &[&str]| run(cluster, args);
    for round in 0.. {
        let output = run(&["del", "--prefix", "k/", "--batches"]);
        if output.status.success() {
            break;
        }
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(round < 20, "{error}");
        assert_eq!(
            cluster.call(Method::DELETE, 1, "/missing", None).await.0,
            404,
            "small deletions continue"
        );
        assert!(!cluster.status(1).await.to_string().contains("prefix_quota"));
        let advice = error.split('`').find(|part| part.starts_with("metcd compact ")).expect(&error);
        assert!(run(&Vec::from_iter(advice.split(' ').skip(1))).status.success(), "{advice}");
        eventually("writes to resume", SOON, async || {
            cluster.put(1, "x", "v").await.ok()?.is_success().then_some(())
        })
        .await;
    }
    compact(cluster).await;
    assert!(cluster.all(1, "k/").await.is_empty());
    cluster.same_content(&[1, 2, 3]).await;
    assert!((1..=3).all(|id| limited.cluster.node(id).is_running()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_member_survives_many_large_responses() {
    let Some(limited) = start(1, 192).await else { return };
    let cluster = &limited.cluster;
    let value = noise(1_000_000);
    for number in 0.. {
        if !cluster.put(1, &format!("k/{number:04}"), &value).await.unwrap().is_success() {
            break;
        }
    }
    let sorted = json!({"request_range": {"key": "aw==", "range_end": "bA==", "limit": 1, "sort_target": "VALUE"}});
    let txn = json!({"success": [{"request_delete_range": {"key": "eA=="}}, sorted]});
    assert_eq!(cluster.call(Method::POST, 1, "/v3/kv/txn", Some(txn)).await.0, 429);
    let txn = json!({"then": Vec::from_iter((0..5).map(|number| json!({"get": {"key": format!("k/{number:04}")}})))});
    let read_slowly = async |_| {
        let request = cluster.http.post(format!("{}/v1/txn", cluster.url(1))).json(&txn);
        let response = request.timeout(4 * SOON).send().await.unwrap();
        tokio::time::sleep(std::time::Duration::from_millis(500)).await;
        assert!(response.bytes().await.unwrap().len() > 5_000_000);
    };
    join_all((0..24).map(read_slowly)).await;
}

/// Expects that a restore of the deleted keys writes nothing.
async fn expect_no_restore(cluster: &Cluster, restore: &[&str], remedy: &str) {
    for flags in [&["--dry-run"][..], &[]] {
        let error = String::from_utf8(run(cluster, &[restore, flags].concat()).stderr).unwrap();
        assert!(error.contains(remedy), "{error}");
        assert!(cluster.all(1, "k/").await.is_empty());
    }
    assert!(cluster.put(1, "bystander", "v").await.unwrap().is_success());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_that_exceeds_the_memory_writes_nothing() {
    let Some(mut limited) = start(1, 256).await else { return };
    let cluster = &mut limited.cluster;
    fill(cluster, 0..105, &noise(1_000_000)).await;
    assert!(run(cluster, &["del", "--prefix", "k/"]).status.success());
    let restore = ["restore", "--prefix", "k/", "--revision", "106"];
    expect_no_restore(cluster, &restore, "add memory").await;
    stop(cluster, 1).await;
    cluster.node(1).run_as(binary());
    cluster.node(1).start();
    cluster.ready(1).await;
    assert!(run(cluster, &restore).status.success());
    assert_eq!(cluster.get(1, "k/0104").await.0, 200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_that_exceeds_the_disk_writes_nothing() {
    let mut cluster = Cluster::prepare(Setup::of(1).set("limits.min_free_disk=64MiB")).await;
    let Some(disk) = SmallDisk::mount(&mut cluster, 400) else { return };
    cluster.node(1).start();
    cluster.ready(1).await;
    fill(&cluster, 0..30, &noise(1_000_000)).await;
    assert!(run(&cluster, &["del", "--prefix", "k/"]).status.success());
    disk.fill(84 << 20);
    eventually("the measurement", SOON, async || {
        (cluster.status(1).await["free_disk_bytes"].as_u64()? < 25 << 20).then_some(())
    })
    .await;
    let restore = ["restore", "--prefix", "k/", "--revision", "31"];
    expect_no_restore(&cluster, &restore, "free disk space").await;
    fs::remove_file(cluster.node(1).data_dir.join(crate::small_disk::FILLER)).unwrap();
    eventually("the restore", SOON, async || run(&cluster, &restore).status.success().then_some(())).await;
    assert_eq!(cluster.get(1, "k/0029").await.0, 200);
    cluster.node(1).kill();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn history_of_a_slow_list_stops_no_write() {
    let Some(limited) = start(1, 256).await else { return };
    let (cluster, value) = (&limited.cluster, noise(1_000_000));
    fill(cluster, 0..30, &value).await;
    let range = r#"{"key": "aw==", "range_end": "bA=="}"#;
    let mut readers = Vec::new();
    for request in [
        format!(
            "POST /v3/kv/range HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: {}\r\n\r\n{range}",
            range.len()
        ),
        "GET /v1/kv?prefix=k/ HTTP/1.1\r\nHost: 127.0.0.1\r\nAccept: application/x-ndjson\r\n\r\n".to_owned(),
    ] {
        let mut reader = tokio::net::TcpStream::connect(("127.0.0.1", cluster.nodes[0].client_port))
            .await
            .unwrap();
        reader.write_all(request.as_bytes()).await.unwrap();
        let mut head = [0; 12];
        reader.read_exact(&mut head).await.unwrap();
        assert_eq!(&head, b"HTTP/1.1 200");
        readers.push(reader);
    }
    for _ in 0..25 {
        fill(cluster, 0..10, &value).await;
        compact(cluster).await;
        for reader in &mut readers {
            // The list can fail.
            let _ = reader.read_exact(&mut vec![0; 200_000]).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn change_to_a_memory_store_that_does_not_fit_keeps_the_old_store() {
    let store = crate::engines::built(&crate::engines::STORES).last().unwrap();
    let mut cluster = Cluster::start(Setup::of(1).engines("sled", store)).await;
    fill(&cluster, 0..220, &noise(1_000_000)).await;
    let hash = cluster.get_json(1, "/v1/hash").await.unwrap();
    stop(&mut cluster, 1).await;
    let Some(_group) = Group::limit(&mut cluster, 1, 220) else { return };
    start_with(&mut cluster, 1, "memory");
    assert_eq!(cluster.node(1).ended(SOON).await.code(), Some(1));
    assert!(cluster.node(1).log_text().contains("does not fit into 220 MiB of memory"));
    cluster.node(1).run_as(binary());
    start_with(&mut cluster, 1, store);
    cluster.ready(1).await;
    assert_eq!(cluster.get_json(1, "/v1/hash").await.unwrap(), hash);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg(target_os = "linux")]
async fn member_declines_transparent_huge_pages() {
    let mut cluster = Cluster::start(Setup::of(1)).await;
    let status = fs::read_to_string(format!("/proc/{}/status", cluster.node(1).pid())).unwrap();
    assert!(status.contains("THP_enabled:\t0"), "{status}");
}

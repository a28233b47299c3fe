//! Members under a memory limit. The kernel enforces it if this process can create a control group, which version 2 usually prevents.
//! Otherwise, a member only sees the files of a group, and the test compares its peak memory with the limit.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

use futures_util::future::join_all;
use metcd_harness::{Cluster, SOON, Setup, SmallDisk, binary, eventually, noise, not_tested, program, soon};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::engines::{STORES, built, stores_or};
use crate::stores::{fill, start_with};

const NAMESPACES: [&str; 3] = ["--map-root-user", "--mount", "--cgroup"];

/// The limit of one member, until it is dropped.
struct Limit {
    _group: Option<Group>,
    _peak: Option<PeakCheck>,
}

impl Limit {
    /// Limits the later starts of a member.
    fn set(cluster: &mut Cluster, id: u64, mebibytes: u64) -> Option<Limit> {
        let script = cluster.dir().join(format!("limited{id}"));
        let group = Group::create(cluster.node(id).client_port, mebibytes << 20);
        let (pid_file, wrapper) = match &group {
            Some(group) => (group.0.join("cgroup.procs"), String::new()),
            None => (
                script.with_extension("pid"),
                emulate(&script.with_extension("groups"), mebibytes << 20)?,
            ),
        };
        let text = format!("#!/bin/sh\necho $$ >{pid_file:?} && exec {wrapper} {:?} \"$@\"\n", binary());
        fs::write(&script, text).unwrap();
        fs::set_permissions(&script, fs::Permissions::from_mode(0o700)).unwrap();
        cluster.node(id).run_as(script.into());
        Some(Limit {
            _peak: group.is_none().then(|| PeakCheck::start(pid_file, mebibytes)),
            _group: group,
        })
    }
}

/// Returns a wrapper whose command sees a limit in both versions of control groups, without swap space.
fn emulate(dir: &Path, bytes: u64) -> Option<String> {
    let status = Command::new("unshare").args(NAMESPACES).arg("true").status();
    if !status.is_ok_and(|status| status.success()) {
        not_tested("a memory limit. It needs a writable memory controller, or `unshare -rmC`");
        return None;
    }
    fs::create_dir_all(dir.join("memory")).unwrap();
    for file in ["memory.max", "memory/memory.limit_in_bytes", "memory/memory.memsw.limit_in_bytes"] {
        fs::write(dir.join(file), bytes.to_string()).unwrap();
    }
    fs::write(dir.join("memory.swap.max"), "0").unwrap();
    let namespaces = NAMESPACES.join(" ");
    Some(format!(
        r#"unshare {namespaces} sh -ec 'mount --bind "$0" /sys/fs/cgroup; exec "$@"' {dir:?}"#
    ))
}

/// Fails on drop if the kernel would have killed the member.
struct PeakCheck {
    stop: Sender<()>,
    peak: Option<JoinHandle<u64>>,
    max_mebibytes: u64,
}

impl PeakCheck {
    fn start(pid_file: PathBuf, max_mebibytes: u64) -> PeakCheck {
        let (stop, stopped) = channel();
        let measure = move || {
            let status = fs::read_to_string(format!("/proc/{}/status", fs::read_to_string(&pid_file).ok()?.trim())).ok()?;
            // The kernel could reclaim mapped files, which the peak in `VmHWM` includes.
            let kib: u64 = status.split_once("RssAnon:")?.1.split_whitespace().next()?.parse().ok()?;
            Some(kib >> 10)
        };
        let peak = std::thread::spawn(move || {
            let mut peak = 0;
            while stopped.recv_timeout(Duration::from_millis(10)) == Err(RecvTimeoutError::Timeout) {
                peak = peak.max(measure().unwrap_or(0));
            }
            peak
        });
        PeakCheck {
            stop,
            peak: Some(peak),
            max_mebibytes,
        }
    }
}

impl Drop for PeakCheck {
    fn drop(&mut self) {
        self.stop.send(()).unwrap();
        let (peak, max) = (self.peak.take().unwrap().join().unwrap(), self.max_mebibytes);
        println!("the member has used {peak} of {max} MiB");
        assert!((1..=max).contains(&peak) || std::thread::panicking(), "{peak} of {max} MiB");
    }
}

/// A control group below that of this process.
struct Group(PathBuf);

impl Group {
    fn create(port: u16, bytes: u64) -> Option<Group> {
        if std::env::var_os("METCD_TEST_EMULATE_LIMIT").is_some() {
            return None;
        }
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
pub struct Limited {
    pub cluster: Cluster,
    _limits: Vec<Limit>,
}

async fn start(members: u64, mebibytes: u64) -> Option<Limited> {
    start_as(Setup::of(members), mebibytes).await
}

pub async fn start_as(setup: Setup, mebibytes: u64) -> Option<Limited> {
    start_exactly(setup.set("limits.max_txn_ops=500"), mebibytes).await
}

async fn start_exactly(setup: Setup, mebibytes: u64) -> Option<Limited> {
    let mut cluster = Cluster::prepare(setup.steady().alone()).await;
    let mut limits = Vec::new();
    for id in cluster.ids() {
        limits.push(Limit::set(&mut cluster, id, mebibytes)?);
        cluster.node(id).start();
    }
    cluster.all_ready().await;
    Some(Limited { cluster, _limits: limits })
}

pub fn run(cluster: &Cluster, args: &[&str]) -> std::process::Output {
    let mut command = program(binary());
    command.env("METCD_ENDPOINTS", cluster.url(1)).env("METCD_TIMEOUT", "60s");
    command.args(args).current_dir(cluster.dir()).output().unwrap()
}

async fn compact(cluster: &Cluster) {
    let revision = cluster.get_json(1, "/v1/hash").await.unwrap()["revision"].take();
    assert_eq!(cluster.post(1, "/v1/compact", json!({"revision": revision})).await.0, 200);
}

/// The second burst has 1.2 GB of bodies. Its comparisons are false, so that the store stays empty.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bursts_of_400_large_transactions_fit_into_the_smallest_member_or_get_429() {
    let Some(limited) = start_exactly(Setup::of(1), 512).await else {
        return;
    };
    let cluster = &limited.cluster;
    let puts = |count, value: String| Vec::from_iter((0..count).map(|key: u32| json!({"put": {"key": key.to_string(), "value": value}})));
    let never = json!([{"key": "a", "target": "version", "op": "=", "value": 1}]);
    for txn in [
        json!({"then": puts(10_000, String::new())}),
        json!({"compare": never, "then": puts(3, noise(1_000_000))}),
    ] {
        let body = bytes::Bytes::from(txn.to_string());
        let send = async |_| {
            // The last ones wait for their turn until this timeout.
            let request = cluster.http.post(format!("{}/v1/txn?timeout=20s", cluster.url(1)));
            request
                .timeout(SOON)
                .body(body.clone())
                .send()
                .await
                .map(|response| response.status().as_u16())
        };
        // A client can lose the rejection of a body that it is still sending.
        let statuses = Vec::from_iter(join_all((0..400).map(send)).await.into_iter().flatten());
        // The timeout can also end an upload, or come just after a turn.
        assert!(
            statuses.iter().all(|status| [200, 408, 429, 503, 504].contains(status)),
            "{statuses:?}"
        );
        assert!(statuses.contains(&200), "{statuses:?}");
        assert!(cluster.put(1, "bystander", "1").await.unwrap().is_success());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_members_survive_large_reads_and_the_advised_deletion() {
    let Some(mut limited) = start(3, 192).await else { return };
    let cluster = &limited.cluster;
    for n in 0..17 {
        assert!(cluster.put(1, &format!("a/{n}"), &"v".repeat(1 << 20)).await.unwrap().is_success());
    }
    for round in 0.. {
        let write = |id: u64| {
            let put = |n| json!({"put": {"key": format!("k/{round:05}{id}{n:03}"), "value": "v".repeat(100)}});
            cluster.post(id, "/v1/txn", json!({"then": Vec::from_iter((0..500).map(put))}))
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
    let selecting = json!([{"request_delete_range": {"key": "eA=="}}, sorted]);
    // The result of the other branch does not hide them.
    let large = json!([{"request_range": {"key": "YS8=", "range_end": "YTA="}}]);
    let never = json!([{"key": "eA==", "target": "VERSION", "version": 7}]);
    for txn in [
        json!({"success": selecting}),
        json!({"compare": never, "success": large, "failure": selecting}),
    ] {
        let (status, error) = cluster.post(1, "/v3/kv/txn", txn).await;
        assert_eq!(status, 429, "{:.200}", error.to_string());
    }
    let (status, error) = cluster.delete(1, "/v1/kv?start=k/&end=k/00066").await;
    assert!(status == 507 && error.to_string().contains("--batches"), "{status} {error}");

    let run = |args: &[&str]| run(cluster, args);
    for round in 0.. {
        let output = run(&["del", "--prefix", "k/", "--batches"]);
        if output.status.success() {
            break;
        }
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(round < 20, "{error}");
        assert_eq!(cluster.delete(1, "/missing").await.0, 404, "small deletions continue");
        assert!(!cluster.status(1).await.to_string().contains("prefix_quota"));
        let advice = error.split('`').find(|part| part.starts_with("metcd compact ")).expect(&error);
        assert!(run(&Vec::from_iter(advice.split(' ').skip(1))).status.success(), "{advice}");
        cluster.put_soon(1, "x", "v").await;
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
    assert_eq!(cluster.post(1, "/v3/kv/txn", txn).await.0, 429);
    let txn = json!({"then": Vec::from_iter((0..5).map(|number| json!({"get": {"key": format!("k/{number:04}")}})))});
    let read_slowly = async |_| {
        let request = cluster.http.post(format!("{}/v1/txn", cluster.url(1))).json(&txn);
        let response = request.timeout(4 * SOON).send().await.unwrap();
        tokio::time::sleep(Duration::from_millis(500)).await;
        assert!(response.bytes().await.unwrap().len() > 5_000_000);
    };
    join_all((0..24).map(read_slowly)).await;
}

/// Returns the response headers of a list of `k/` in etcd's API.
async fn begin_list(cluster: &Cluster, options: Value, timeout: &str) -> reqwest::Response {
    let mut range = json!({"key": "ay8=", "range_end": "azA="});
    range.as_object_mut().unwrap().extend(options.as_object().unwrap().clone());
    let request = cluster.http.post(format!("{}/v3/kv/range", cluster.url(1))).json(&range);
    request.header("grpc-timeout", timeout).timeout(4 * SOON).send().await.unwrap()
}

async fn list_status(cluster: &Cluster, options: Value, timeout: &str) -> u16 {
    let response = begin_list(cluster, options, timeout).await;
    let status = response.status().as_u16();
    response.bytes().await.unwrap();
    status
}

pub async fn fill_with_keys(cluster: &Cluster, count: u64, suffix: &str) {
    for first in (0..count).step_by(500) {
        let put = |number| json!({"put": {"key": format!("k/{number:05}{suffix}"), "value": "v"}});
        let txn = json!({"then": Vec::from_iter((first..first + 500).map(put))});
        assert_eq!(cluster.post(1, "/v1/txn", txn).await.0, 200);
    }
}

async fn memory_rejections(cluster: &Cluster) -> u64 {
    let (_, metrics) = cluster.get(1, "metrics").await;
    let (_, rest) = metrics.split_once("metcd_limit_rejections_total{limit=\"memory\"} ").unwrap();
    rest.lines().next().unwrap().parse().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_lists_take_turns_and_fail_only_if_one_exceeds_the_memory() {
    for store in stores_or("rocksdb") {
        let Some(limited) = start_as(Setup::of(1).engines("sled", store), 384).await else {
            return;
        };
        let (cluster, value) = (&limited.cluster, noise(1_000_000));
        fill(cluster, 0..70, &value).await;
        let _stuck = begin_list(cluster, json!({"sort_target": "VALUE"}), "1H").await;
        let sorted = || list_status(cluster, json!({"sort_target": "VALUE", "keys_only": true}), "1H");
        let get = json!({"request_range": {"key": "ay8=", "range_end": "azA=", "limit": 1, "sort_target": "VALUE"}});
        let read = json!({"success": [get]});
        let write = json!({"success": [{"request_put": {"key": "eA=="}}, get]});
        let txn = async |txn: &Value| cluster.post(1, "/v3/kv/txn", txn.clone()).await.0;
        let statuses = tokio::join!(
            join_all((0..8).map(|_| sorted())),
            join_all([&read, &write, &read, &write].map(&txn))
        );
        assert_eq!(statuses, (vec![200; 8], vec![200; 4]), "{store}");
        assert_eq!(memory_rejections(cluster).await, 0);

        fill(cluster, 70..190, &value).await;
        assert_eq!([sorted().await, txn(&read).await, txn(&write).await], [429; 3], "{store}");
        assert_eq!(memory_rejections(cluster).await, 3);
        assert_eq!(cluster.status(1).await["exhausted_limits"][0]["limit"], "memory");
        assert_eq!(
            list_status(cluster, json!({"sort_target": "MOD", "keys_only": true}), "1H").await,
            200
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sort_by_value_does_not_copy_the_values() {
    let mut cluster = Cluster::start(Setup::of(1)).await;
    fill(&cluster, 0..100, &noise(1_000_000)).await;
    cluster.node(1).forget_peak();
    let (before, ..) = cluster.node(1).figures();
    let sorted = json!({"sort_target": "VALUE", "keys_only": true});
    assert_eq!(list_status(&cluster, sorted, "1H").await, 200);
    let (_, peak, _) = cluster.node(1).figures();
    assert!(peak < before + (40 << 20), "from {before} to {peak} bytes");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_deletions_that_fit_alone_are_not_rejected() {
    let Some(limited) = start(1, 192).await else { return };
    let cluster = &limited.cluster;
    fill_with_keys(cluster, 40_000, "").await;
    let delete = json!({"request_delete_range": {"key": "ay8=", "range_end": "azA="}});
    for compare in [json!([{"key": "eA==", "target": "VERSION", "version": 7}]), json!([])] {
        let txn = json!({"compare": compare, "success": [delete]});
        let results = join_all((0..16).map(|_| cluster.post(1, "/v3/kv/txn", txn.clone()))).await;
        assert!(results.iter().all(|(status, _)| *status == 200), "{results:?}");
    }
    assert!(cluster.all(1, "k/").await.is_empty());
}

/// Without a quorum, a deletion stays in the log, and can be applied at any time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deletion_keeps_its_turn_after_a_timeout_and_delays_no_small_request() {
    let Some(mut limited) = start(3, 192).await else { return };
    let cluster = &mut limited.cluster;
    fill_with_keys(cluster, 40_000, "").await;
    cluster.have_lead(1, 1).await;
    let sorted = |limit: u64| json!({"sort_target": "MOD", "keys_only": true, "serializable": true, "limit": limit});
    [2, 3].into_iter().for_each(|id| cluster.node(id).pause());
    let delete = async |range: &str| cluster.delete(1, &format!("/v1/kv?{range}&timeout=1s")).await;
    assert_eq!(delete("start=k/1&end=k/3").await.0, 504);
    let (large, medium, small, large_list, small_list) = tokio::join!(
        delete("start=k/0&end=k/2"),
        delete("prefix=k/300"),
        delete("prefix=k/3100"),
        list_status(cluster, sorted(0), "1S"),
        list_status(cluster, sorted(1), "1H"),
    );
    assert_eq!((large.0, large.1["outcome"].as_str()), (429, Some("not_applied")));
    assert!(
        [medium.0, small.0].iter().all(|status| [503, 504].contains(status)),
        "{medium:?} {small:?}"
    );
    assert_eq!((large_list, small_list), (429, 200));

    let get = |options: &str| format!(r#"{{"request_range": {{"key": "ay8=", "range_end": "azA=", "serializable": true, {options}}}}}"#);
    let put = r#"{"request_put": {"key": "eA=="}}"#;
    for ops in [
        get(r#""keys_only": true"#),
        format!("{put}, {}", get(r#""limit": 1, "sort_target": "VALUE""#)),
    ] {
        let request = cluster
            .http
            .post(format!("{}/v3/kv/txn", cluster.url(1)))
            .header("grpc-timeout", "1S");
        assert_eq!(
            request.body(format!(r#"{{"success": [{ops}]}}"#)).send().await.unwrap().status(),
            429,
            "{ops}"
        );
    }

    [2, 3].into_iter().for_each(|id| cluster.node(id).resume());
    assert_eq!(list_status(cluster, sorted(0), "1H").await, 200);
    assert_eq!(cluster.delete(1, "/v1/kv?start=k/0&end=k/2").await.0, 200);
}

/// The history exceeds the memory for lists, and the later writes exceed the space that the store had left.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn list_survives_the_compaction_of_older_history() {
    let Some(limited) = start_as(Setup::of(1).set("limits.max_store_bytes=130MiB"), 384).await else {
        return;
    };
    let (cluster, value) = (&limited.cluster, noise(1_000_000));
    fill(cluster, 0..30, &value).await;
    for _ in 0..100 {
        fill(cluster, 0..1, &value).await;
    }
    let list = begin_list(cluster, json!({}), "1H").await;
    let stream = cluster.http.get(format!("{}/v1/kv?prefix=k/", cluster.url(1)));
    let stream = stream
        .header("accept", "application/x-ndjson")
        .timeout(4 * SOON)
        .send()
        .await
        .unwrap();
    fill(cluster, 30..31, "v").await;
    compact(cluster).await;
    fill(cluster, 31..111, &value).await;
    assert_eq!(list.json::<Value>().await.unwrap()["kvs"].as_array().unwrap().len(), 30);
    assert_eq!(stream.text().await.unwrap().matches("\"k/00").count(), 30);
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
    cluster.stop(1).await;
    cluster.node(1).run_as(binary());
    cluster.start_member(1).await;
    assert!(run(cluster, &restore).status.success());
    assert_eq!(cluster.get(1, "k/0104").await.0, 200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_that_exceeds_the_memory_succeeds_through_the_advised_snapshot() {
    let Some(limited) = start(1, 256).await else { return };
    let (cluster, value) = (&limited.cluster, noise(1_000_000));
    fill(cluster, 0..105, &value).await;
    assert!(run(cluster, &["del", "--prefix", "k/"]).status.success());
    let error = String::from_utf8(run(cluster, &["restore", "--prefix", "k/", "--revision", "106"]).stderr).unwrap();
    let (_, advice) = error.split_once("Alternatively").expect(&error);
    let commands = Vec::from_iter(advice.split('`').filter_map(|part| part.strip_prefix("metcd ")));
    assert_eq!(commands.len(), 5, "{advice}");
    let succeeds = |command: &str| {
        let output = run(cluster, &Vec::from_iter(command.split(' ')));
        println!("{command}: {}", String::from_utf8_lossy(&output.stderr));
        output.status.success()
    };
    assert!(commands[..4].iter().all(|command| succeeds(command)));
    // The advice permits a repetition of this command, and the compaction frees the memory in the background.
    eventually("the restore", 4 * SOON, async || succeeds(commands[4]).then_some(())).await;
    let restored = cluster.all(1, "k/").await;
    assert!(restored.len() == 105 && restored.values().all(|(found, _)| *found == value));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_that_exceeds_the_disk_writes_nothing() {
    let mut cluster = Cluster::prepare(Setup::of(1).set("limits.min_free_disk=64MiB")).await;
    let Some(disk) = SmallDisk::mount(&mut cluster, 400) else { return };
    cluster.start_member(1).await;
    fill(&cluster, 0..30, &noise(1_000_000)).await;
    assert!(run(&cluster, &["del", "--prefix", "k/"]).status.success());
    disk.fill(84 << 20);
    eventually("the measurement", SOON, async || {
        (cluster.status(1).await["free_disk_bytes"].as_u64()? < 25 << 20).then_some(())
    })
    .await;
    let restore = ["restore", "--prefix", "k/", "--revision", "31"];
    expect_no_restore(&cluster, &restore, "free disk space").await;
    fs::remove_file(cluster.node(1).data_dir.join(metcd_harness::FILLER)).unwrap();
    soon("the restore", async || run(&cluster, &restore).status.success()).await;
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

/// strace keeps the snapshot in its first sync. The seeds of `heavy-writes` check the memory.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended: needs strace and root"]
async fn catch_up_outlasts_a_snapshot_that_hangs() {
    let setup = Setup::of(3).proxied().set("raft.snapshot_entries=100");
    let Some(mut limited) = start_as(setup, 256).await else { return };
    let cluster = &mut limited.cluster;
    cluster.have_lead(1, 2).await;
    let trace = cluster.dir().join("trace");
    let strace = cluster
        .node(1)
        .trace_thread("checkpoints", "fsync,fdatasync", "delay_enter=900s", &trace)
        .await;
    eventually("the snapshot", 3 * SOON, async || {
        cluster.put(2, "small", "v").await.ok()?;
        fs::read_to_string(&trace).unwrap().contains("sync(").then_some(())
    })
    .await;
    miss_overwrites(cluster).await;
    cluster.same_content(&[1, 2, 3]).await;
    cluster.ready(1).await;
    drop(strace);
}

/// Isolates member 1 while the leader, member 2, overwrites and compacts 44 MiB.
async fn miss_overwrites(cluster: &Cluster) {
    let value = noise(1 << 20);
    cluster.links.isolate(1, &[2, 3]);
    for _ in 0..44 {
        assert!(cluster.put(2, "k?timeout=60s", &value).await.unwrap().is_success());
        let compact = json!({"revision": cluster.status(2).await["revision"]});
        assert_eq!(cluster.post(2, "/v1/compact?timeout=60s", compact).await.0, 200);
    }
    cluster.links.heal();
}

/// strace keeps the apply thread in its wait for work.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended: needs strace and root"]
async fn commit_needs_only_the_log_of_a_returning_member() {
    let Some(mut limited) = start_as(Setup::of(3).proxied(), 256).await else {
        return;
    };
    let cluster = &mut limited.cluster;
    cluster.have_lead(1, 2).await;
    let trace = cluster.dir().join("trace");
    let strace = cluster.node(1).trace_thread("apply", "futex", "delay_enter=900s", &trace).await;
    miss_overwrites(cluster).await;
    cluster.node(3).kill();
    // An append that the partition has swallowed is repeated only after its timeout, which is long in this cluster.
    cluster.put_soon(2, "last", "v").await;
    assert!(cluster.status(1).await["revision"].as_u64().unwrap() < 10);
    drop(strace);
    cluster.same_content(&[1, 2]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn change_to_a_memory_store_that_does_not_fit_keeps_the_old_store() {
    let store = built(&STORES).last().unwrap();
    let mut cluster = Cluster::start(Setup::of(1).engines("sled", store)).await;
    fill(&cluster, 0..220, &noise(1_000_000)).await;
    let hash = cluster.get_json(1, "/v1/hash").await.unwrap();
    cluster.stop(1).await;
    let Some(_limit) = Limit::set(&mut cluster, 1, 220) else { return };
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

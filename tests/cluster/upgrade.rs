//! Rolling upgrades and rollbacks without downtime. Run by `scripts/upgrade`.

use std::ffi::OsString;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use metcd::client::Client;
use metcd_core::state::divergence::HASH_REPORT_INTERVAL;
use metcd_harness::load::Writers;
use metcd_harness::{Cluster, Node, SOON, Setup, binary, eventually, program, soon};
use parking_lot::Mutex;
use reqwest::Method;
use tokio::task::JoinSet;

use crate::membership::{remove, voters_are};
use crate::stores::prepare_rollback;

const WITNESS: u64 = 3;
const AS_WITNESS: [&str; 2] = ["--set", "node.witness=true"];
/// Two clients per member, so that each member is a preferred endpoint.
const CLIENTS: u64 = 6;
/// Time limit for reaching the next hash comparison on a busy machine.
const COMPARED_WITHIN: Duration = Duration::from_secs(600);

/// Clients that write keys and read them back with `metcd::client`, which fails over when a member stops.
pub struct Load {
    stop: Arc<AtomicBool>,
    errors: Arc<Mutex<Vec<String>>>,
    written: Arc<AtomicU64>,
    clients: JoinSet<u64>,
}

impl Load {
    pub fn start(urls: &[String], clients: u64) -> Load {
        let mut load = Load {
            stop: Arc::default(),
            errors: Arc::default(),
            written: Arc::default(),
            clients: JoinSet::new(),
        };
        for number in 0..clients {
            let mut urls = urls.to_vec();
            let first = number as usize % urls.len();
            urls.rotate_left(first);
            let client = Client::new(urls).unwrap().with_timeout(SOON);
            let (stop, errors, written) = (load.stop.clone(), load.errors.clone(), load.written.clone());
            load.clients.spawn(async move {
                let mut last = 0;
                while !stop.load(Ordering::Relaxed) {
                    let next = last + 1;
                    let key = format!("load/{number}/{next}");
                    let done = async {
                        client.put(key.as_bytes(), next.to_string()).await?;
                        client.get(key.as_bytes()).await
                    };
                    match done.await {
                        Ok(Some(kv)) if kv.value == next.to_string().as_bytes() => {
                            written.fetch_add(1, Ordering::Relaxed);
                            last = next;
                        }
                        Ok(other) => errors.lock().push(format!("{key} is {other:?} after it was written")),
                        Err(error) => errors.lock().push(format!("{key}: {error}")),
                    }
                }
                last
            });
        }
        load
    }

    /// Waits until `more` further writes are read back, and asserts that no request failed.
    pub async fn progress(&self, more: u64) {
        let goal = self.written.load(Ordering::Relaxed) + more;
        soon("writes", async || self.written.load(Ordering::Relaxed) >= goal).await;
        assert_eq!(*self.errors.lock(), Vec::<String>::new());
    }

    /// Stops the clients, asserts that no request failed and returns the number of acknowledged writes.
    pub async fn end(mut self) -> u64 {
        self.stop.store(true, Ordering::Relaxed);
        let mut acknowledged = 0;
        while let Some(last) = self.clients.join_next().await {
            acknowledged += last.unwrap();
        }
        assert_eq!(*self.errors.lock(), Vec::<String>::new());
        acknowledged
    }
}

/// Restarts a member gracefully with another binary.
async fn change(cluster: &mut Cluster, load: &Load, id: u64, program: &OsString) {
    load.progress(100).await;
    let begun = Instant::now();
    cluster.stop(id).await;
    let is_rollback = std::env::var_os("METCD_OLD").as_ref() == Some(program) && cluster.node(id).runs()[0].program == binary();
    if is_rollback {
        prepare_rollback(cluster, id, program).await;
    }
    cluster.node(id).run_as(program.clone());
    cluster.start_member(id).await;
    load.progress(100).await;
    println!("member {id} runs {} after {:?}", program.display(), begun.elapsed());
}

async fn none_quarantined(cluster: &Cluster) {
    for id in cluster.ids() {
        assert_eq!(cluster.status(id).await["quarantined"], serde_json::Value::Null, "member {id}");
    }
}

/// Also permits the rebuild of a sled store, but only after a kill or in an older release, which may not read the escaped keys.
fn assert_no_new_warnings(cluster: &Cluster) {
    let runs = cluster.nodes.iter().flat_map(Node::runs);
    let can_rebuild = runs.filter(|run| run.follows_kill || run.program != binary());
    let logs = String::from_iter(can_rebuild.map(|run| run.log));
    let mut unexpected = cluster.unexpected_warnings();
    unexpected.retain(|line| !(line.contains("the sled store was not closed cleanly") && logs.contains(line)));
    assert_eq!(unexpected, [""; 0]);
}

/// Writes until the members have compared their hashes with the current mix of releases.
async fn compared(cluster: &Cluster, load: &Load) {
    let applied = async |id| cluster.status(id).await["applied_index"].as_u64();
    let from = applied(1).await.unwrap();
    // The reports are appended after the index that they cover.
    let until = (from / HASH_REPORT_INTERVAL + 1) * HASH_REPORT_INTERVAL + 100;
    let more = Writers::start(&cluster.urls(), 64, "more/");
    eventually("the next comparison of the members' states", COMPARED_WITHIN, async || {
        let mut all = true;
        for id in cluster.ids() {
            all &= applied(id).await? >= until;
        }
        all.then_some(())
    })
    .await;
    let more = more.stop().await;
    assert_eq!((more.refused, more.unknown), (vec![], vec![]));
    load.progress(100).await;
    none_quarantined(cluster).await;
    println!("the states of all members were compared at index {}", until - 100);
}

/// Returns the log and the store that `scripts/upgrade` has selected.
fn engines() -> (&'static str, &'static str) {
    match std::env::var("METCD_UPGRADE_ENGINES").as_deref() {
        Ok("raft-engine") => ("raft-engine", "sled"),
        Ok("rocksdb") => ("rocksdb", "rocksdb"),
        Ok(_) | Err(_) => ("sled", "memory"),
    }
}

/// Starts three members of the older release. Returns the cluster, the older program and this build.
pub async fn start_old(has_witness: bool) -> (Cluster, OsString, OsString) {
    let old = std::env::var_os("METCD_OLD").expect("METCD_OLD names the older program");
    let (wal, store) = engines();
    // Low thresholds also exercise snapshot creation and transfer.
    let setup = Setup::of(3).engines(wal, store).snapshots(2000, 100);
    let mut cluster = Cluster::prepare(setup).await;
    if has_witness {
        cluster.node(WITNESS).add_args(&AS_WITNESS);
    }
    for node in &mut cluster.nodes {
        node.run_as(old.clone());
        node.start();
    }
    cluster.all_ready().await;
    (cluster, old, binary())
}

/// Asserts that each of the members has exactly the acknowledged keys of a load.
async fn assert_load_is_stored(cluster: &Cluster, ids: &[u64], acknowledged: u64) {
    for &id in ids {
        assert_eq!(cluster.all(id, "load/").await.len() as u64, acknowledged, "member {id}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "special: scripts/upgrade"]
async fn locks_work_under_a_leader_of_the_older_release() {
    let (mut cluster, old, new) = start_old(false).await;
    cluster.node(1).kill();
    cluster.node(1).run_as(new);
    cluster.start_member(1).await;
    cluster.have_lead(1, 2).await;
    let (status, acquired) = cluster.call(Method::POST, 1, "/v1/locks/lock/job?ttl=10m", None).await;
    assert_eq!(status, 200, "{acquired}");
    let token = &acquired["fencing_token"];
    let (held, fenced) = (
        format!("/v1/locks/lock/job?fencing_token={token}"),
        format!("/k?lock=lock/job&fencing_token={token}"),
    );

    let mut old_command = program(old);
    old_command.args([
        "lock",
        "lock/job",
        "--endpoints",
        &cluster.url(2),
        "--timeout",
        "60s",
        "--wait",
        "0s",
        "--",
        "true",
    ]);
    assert_eq!(old_command.output().unwrap().status.code(), Some(3));
    let client = Client::new([cluster.url(3)]).unwrap().with_timeout(SOON);
    assert!(client.try_lock(b"lock/job", SOON).await.unwrap().is_none());
    for (method, path, status) in [(Method::PUT, &held, 200), (Method::PUT, &fenced, 201), (Method::DELETE, &held, 204)] {
        assert_eq!(cluster.call(method, 1, path, None).await.0, status, "{path}");
    }
    let _lock = client.lock(b"lock/job", SOON).await.unwrap();
    assert_eq!(cluster.call(Method::PUT, 1, &fenced, None).await.0, 412);
    assert_eq!(old_command.output().unwrap().status.code(), Some(3));
    cluster.same_content(&cluster.ids()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "upgrade: needs METCD_OLD"]
async fn rolling_upgrade_and_rollback_fail_no_request() {
    let (mut cluster, old, new) = start_old(false).await;
    let load = Load::start(&cluster.urls(), CLIENTS);

    change(&mut cluster, &load, 1, &new).await;
    change(&mut cluster, &load, 2, &new).await;
    // Two members run the new release and one runs the old release.
    compared(&cluster, &load).await;
    // Membership changes work in a mixed cluster.
    let joiner = cluster.joiner(Some(4));
    joiner.run_as(old.clone());
    joiner.start();
    cluster.ready(4).await;
    let (status, answer) = remove(&cluster, 1, 4).await;
    assert_eq!(status, 200, "{answer}");
    cluster.node(4).ended(SOON).await;
    cluster.nodes.retain(|node| node.id != 4);
    change(&mut cluster, &load, 1, &old).await;
    change(&mut cluster, &load, 1, &new).await;

    // Each release can install a snapshot from the other release.
    for (behind, program) in [(3, &old), (1, &new)] {
        let other = if behind == 3 { 2 } else { 3 };
        cluster
            .http
            .post(format!("{}/leader", cluster.url(other)))
            .json(&serde_json::json!({ "id": other }))
            .send()
            .await
            .unwrap();
        cluster.stop(behind).await;
        let last = cluster.status(behind).await;
        assert_eq!(last, serde_json::Value::Null);
        let from = cluster.status(other).await["wal"]["last_index"].as_u64().unwrap();
        eventually("log compaction", COMPARED_WITHIN, async || {
            let first = cluster.status(other).await["wal"]["first_index"].as_u64()?;
            (first > from).then_some(())
        })
        .await;
        cluster.node(behind).run_as(program.clone());
        cluster.start_member(behind).await;
        load.progress(100).await;
        println!("member {behind} installed a snapshot from member {other}");
    }
    change(&mut cluster, &load, 3, &new).await;

    let acknowledged = load.end().await;
    assert_load_is_stored(&cluster, &cluster.ids(), acknowledged).await;
    cluster.same_content(&cluster.ids()).await;
    none_quarantined(&cluster).await;
    assert_no_new_warnings(&cluster);
    println!("{acknowledged} writes acknowledged, none failed, none lost");
}

/// Runs the commands of the changelog that return the files of a stopped member to their place in the older release.
fn move_files_back(node: &Node) {
    let (_, rest) = include_str!("../../CHANGELOG.md")
        .split_once("tests/cluster/upgrade.rs -->\n```sh")
        .unwrap();
    let script = rest.split_once("```").unwrap().0.replace("/var/lib/etcd", ".");
    let status = program("sh").args(["-c", &script]).current_dir(&node.data_dir).status();
    assert!(status.unwrap().success(), "{script}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "upgrade: needs METCD_OLD"]
async fn members_with_etcds_flags_are_upgraded_and_rolled_back() {
    let old = std::env::var_os("METCD_OLD").expect("METCD_OLD names the older program");
    let (wal, store) = engines();
    let mut cluster = Cluster::prepare(Setup::of(3)).await;
    let list = Vec::from_iter(cluster.nodes.iter().map(|node| format!("n{}={}", node.id, node.peer_url))).join(",");
    for node in &mut cluster.nodes {
        node.use_etcds_flags(&list, wal, store);
        node.run_as(old.clone());
        node.start();
    }
    cluster.all_ready().await;
    let load = Load::start(&cluster.urls(), CLIENTS);
    for id in cluster.ids() {
        change(&mut cluster, &load, id, &binary()).await;
        let names = std::fs::read_dir(cluster.node(id).data_dir.join("member/snap")).unwrap();
        assert_eq!(Vec::from_iter(names.map(|entry| entry.unwrap().file_name())), ["db"]);
    }
    for (id, upgrades_again) in [(1, false), (2, true), (2, true)] {
        cluster.stop(id).await;
        prepare_rollback(&mut cluster, id, &old).await;
        let node = cluster.node(id);
        node.run_as(old.clone());
        node.start();
        assert!(!node.ended(SOON).await.success(), "the older release must reject the new layout");
        move_files_back(node);
        // A repetition changes nothing.
        move_files_back(node);
        node.start();
        cluster.ready(id).await;
        load.progress(100).await;
        if upgrades_again {
            change(&mut cluster, &load, id, &binary()).await;
        }
    }

    assert_load_is_stored(&cluster, &cluster.ids(), load.end().await).await;
    cluster.same_content(&cluster.ids()).await;
    none_quarantined(&cluster).await;
}

/// Checks that both data members have all writes of the load, and deletes these keys for the next load.
async fn end_and_verify(cluster: &Cluster, load: Load) {
    assert_load_is_stored(cluster, &[1, 2], load.end().await).await;
    let (status, response) = cluster.delete(1, "/v1/kv?prefix=load/").await;
    assert_eq!(status, 200, "{response}");
}

/// Makes each data member receive a write that only the witness can send to it.
async fn relay_through_the_witness(cluster: &mut Cluster, key: &str) {
    for (behind, ahead) in [(1, 2), (2, 1)] {
        let value = format!("written on {ahead}");
        cluster.node(behind).kill();
        cluster.put_soon(ahead, key, &value).await;
        cluster.node(ahead).kill();
        cluster.start_member(behind).await;
        let found = eventually("a read with the witness", SOON, async || {
            Some(cluster.get(behind, key).await).filter(|(status, _)| *status < 500)
        })
        .await;
        assert_eq!(found, (200, value), "{key}");
        cluster.node(ahead).start();
        cluster.all_ready().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "special: scripts/upgrade"]
async fn cluster_with_a_witness_is_upgraded_and_rolled_back() {
    let (mut cluster, old, new) = start_old(true).await;
    let urls = [cluster.url(1), cluster.url(2)];
    // Each combination has both releases among the data members, or between them and the witness.
    for (number, (id, program)) in [(WITNESS, &new), (1, &new), (WITNESS, &old), (2, &new)].into_iter().enumerate() {
        let load = Load::start(&urls, 4);
        change(&mut cluster, &load, id, program).await;
        end_and_verify(&cluster, load).await;
        relay_through_the_witness(&mut cluster, &format!("relayed{number}")).await;
    }

    // The witness alone keeps the feature level of its release, which can equal that of this build. Its replacement completes the upgrade.
    let levels = async |cluster: &Cluster, id| {
        let status = cluster.status(id).await;
        (status["feature_level"].as_u64(), status["own_feature_level"].as_u64())
    };
    assert_eq!(levels(&cluster, 1).await.0, levels(&cluster, WITNESS).await.1);
    let load = Load::start(&urls, 4);
    let (status, response) = remove(&cluster, 1, WITNESS).await;
    assert_eq!(status, 200, "{response}");
    cluster.node(WITNESS).ended(SOON).await;
    cluster.nodes.retain(|node| node.id != WITNESS);
    let witness = cluster.joiner(Some(4));
    witness.add_args(&AS_WITNESS);
    witness.start();
    voters_are(&cluster, 1, &[1, 2, 4]).await;
    eventually("the feature level of this build", SOON, async || {
        let (level, own) = levels(&cluster, 1).await;
        (level? == own?).then_some(())
    })
    .await;
    load.progress(100).await;
    end_and_verify(&cluster, load).await;
    relay_through_the_witness(&mut cluster, "relayed").await;
    cluster.same_content(&[1, 2]).await;
    none_quarantined(&cluster).await;
    assert_no_new_warnings(&cluster);
}

/// Simulates a future release with a build of this source that has a higher feature level and no new features.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "special: scripts/upgrade"]
async fn feature_level_rises_with_the_last_member_and_excludes_older_binaries() {
    let next = std::env::var_os("METCD_NEXT").expect("METCD_NEXT names the newer program");
    let own = binary();
    let mut cluster = Cluster::start(Setup::of(3).engines("raft-engine", "sled")).await;
    let load = Load::start(&cluster.urls(), CLIENTS);
    let level = async |cluster: &Cluster, id| cluster.status(id).await["feature_level"].as_u64();
    let identity = |cluster: &mut Cluster, id| std::fs::read_to_string(cluster.node(id).data_dir.join("identity.toml")).unwrap();
    let first = eventually("the feature level of this build", SOON, async || {
        let status = cluster.status(1).await;
        status["feature_level"]
            .as_u64()
            .filter(|level| Some(*level) == status["own_feature_level"].as_u64())
    })
    .await;
    let format = format!("format = {first}");

    // Upgrade two members, roll one back, then upgrade it again with a pinned feature level.
    change(&mut cluster, &load, 1, &next).await;
    change(&mut cluster, &load, 2, &next).await;
    change(&mut cluster, &load, 1, &own).await;
    cluster.node(1).set(&format!("cluster.feature_level={first}"));
    change(&mut cluster, &load, 1, &next).await;
    change(&mut cluster, &load, 3, &next).await;
    load.progress(1000).await;
    for id in cluster.ids() {
        assert_eq!(level(&cluster, id).await, Some(first), "member {id}");
        assert!(identity(&mut cluster, id).contains(&format), "member {id} can be rolled back");
    }

    cluster.node(1).drop_args("--set");
    change(&mut cluster, &load, 1, &next).await;
    for id in cluster.ids() {
        eventually("the higher level to be recorded on disk", SOON, async || {
            let reached = level(&cluster, id).await? == first + 1;
            (reached && !identity(&mut cluster, id).contains(&format)).then_some(())
        })
        .await;
    }

    // The older binary exits without modifying the directory, and the newer binary still starts.
    cluster.stop(2).await;
    let mark = cluster.node(2).data_dir.join("store/CLEAN");
    assert!(mark.exists());
    cluster.node(2).run_as(own.clone());
    cluster.node(2).start();
    assert!(!cluster.node(2).ended(SOON).await.success());
    assert!(cluster.node(2).log_text().contains("start the newer version"));
    assert!(mark.exists(), "the store would be rebuilt");
    cluster.node(2).run_as(next);
    cluster.start_member(2).await;
    load.progress(100).await;

    // An older binary cannot join either. It logs the reason and exits.
    let joining = cluster.joiner(Some(4));
    joining.run_as(own);
    joining.start();
    assert!(!joining.ended(SOON).await.success());
    let log = joining.log_text();
    assert!(log.contains(&format!("has feature level {}", first + 1)), "{log}");
    assert_load_is_stored(&cluster, &[1, 2, 3], load.end().await).await;
}

//! Opens the files of earlier releases: data directories of each engine after a graceful shutdown and after a crash, a backup, an export,
//! a configuration, a continuous backup, a cluster with a witness, a log with exchanged journal halves and directories of etcd's
//! command line. `tests/released/make` created them with the program of each release. They are never regenerated.

#![allow(clippy::disallowed_methods, reason = "processes are polled, with a deadline")]

mod relocation;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use metcd_harness::{
    Cluster, Done, SOON, ServerProcess, Setup, SmallDisk, assert_contains, eventually, metcd_path, nowhere, program, succeeds,
};
use serde_json::{Value, json};

/// The releases, oldest first.
const RELEASES: &[&str] = &[
    "570a4ed", "d0d86a6", "94e306c", "9eb1860", "5695ff3", "a40605f", "ec8a44d", "82d2959", "5476724", "4b00a72",
];

/// The releases with a witness and a continuous backup.
const WITNESS_RELEASES: &[&str] = &[
    "94e306c", "9eb1860", "5695ff3", "a40605f", "ec8a44d", "82d2959", "5476724", "4b00a72",
];

/// The releases whose data was created by a program with RocksDB.
#[cfg(feature = "rocksdb")]
const ROCKSDB_RELEASES: &[&str] = &[
    "570a4ed", "94e306c", "9eb1860", "5695ff3", "a40605f", "ec8a44d", "82d2959", "5476724", "4b00a72",
];

fn fixture(release: &str, name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/released")
        .join(release)
        .join(name)
}

#[test]
fn the_previous_release_is_the_newest_with_saved_data() {
    let line = format!("\nprevious_release={}\n", RELEASES.last().unwrap());
    assert!(
        include_str!("../../scripts/lib.sh").contains(&line),
        "see Releases in CONTRIBUTING.md"
    );
}

fn metcd(args: &[&str]) -> Done {
    succeeds(Command::new(metcd_path()).args(args).env_clear())
}

fn unpack(release: &str, name: &str, to: &Path) {
    let unpacked = succeeds(Command::new("gzip").arg("-dc").arg(fixture(release, name)));
    std::fs::write(to, unpacked.stdout).unwrap();
}

/// Extracts an archived data directory.
fn extract(release: &str, name: &str, data_dir: &Path) {
    std::fs::create_dir_all(data_dir).unwrap();
    let archive = fixture(release, &format!("{name}.tar.gz"));
    succeeds(Command::new("tar").arg("-C").arg(data_dir).arg("-xzf").arg(archive));
}

fn lines(text: &str) -> Vec<Value> {
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// Returns the export of a release. All its data directories contain these keys.
fn exported(release: &str) -> Vec<Value> {
    let output = succeeds(Command::new("gzip").arg("-dc").arg(fixture(release, "export.gz")));
    let mut content = lines(std::str::from_utf8(&output.stdout).unwrap());
    assert_eq!(content.pop(), Some(json!({"end": true, "count": content.len()})));
    assert!(content.len() > 60, "{}", content.len());
    content
}

async fn content(cluster: &Cluster) -> Vec<Value> {
    let request = cluster.http.get(format!("{}/v1/kv?prefix=", cluster.url(1)));
    let response = request.header("accept", "application/x-ndjson").send().await.unwrap();
    let mut content = lines(&response.text().await.unwrap());
    assert_eq!(content.pop().unwrap()["end"], true);
    content
}

/// Returns the keys and values without their revisions.
fn plain(content: Vec<Value>) -> Vec<(Value, Value)> {
    content.iter().map(|kv| (kv["key"].clone(), kv["value"].clone())).collect()
}

/// From 0.4.0 on, each cluster assigns other lease IDs, so they differ between the export and the other files.
fn without_lease_ids(mut content: Vec<Value>) -> Vec<Value> {
    for kv in &mut content {
        if kv["key"] == "leased" {
            kv["value"] = json!("until ID");
        }
        if let Some(lease) = kv.get_mut("lease") {
            *lease = json!("ID");
        }
    }
    content
}

async fn restart(cluster: &mut Cluster) {
    cluster.stop(1).await;
    cluster.start_member(1).await;
}

async fn opens(release: &str, wal: &'static str, store: &'static str, end: &str) {
    let name = format!("{wal}-{store}-{end}");
    let setup = Setup::of(1).engines(wal, store).set("cluster.name=released");
    let mut cluster = Cluster::prepare(setup).await;
    let data_dir = cluster.node(1).data_dir.clone();
    extract(release, &name, &data_dir);
    cluster.start_member(1).await;

    let is_migrated = data_dir.join(format!("store/{store}-history")).exists();
    assert_eq!(is_migrated, store != "memory", "{name}");
    let kept_hash: Value = serde_json::from_slice(&std::fs::read(fixture(release, &format!("{name}.json"))).unwrap()).unwrap();
    let hash = cluster.get_json(1, "/v1/hash").await.unwrap();
    assert_eq!(hash, kept_hash, "{name}");
    let mut expected = exported(release);
    let after_the_stop = content(&cluster).await.into_iter().find(|kv| kv["key"] == "after-the-stop");
    assert_eq!(after_the_stop.is_some(), end == "killed", "{name}");
    expected.extend(after_the_stop);
    expected.sort_by_key(|kv| kv["mod_revision"].as_u64());
    let mut found = content(&cluster).await;
    found.sort_by_key(|kv| kv["mod_revision"].as_u64());
    let leased = found.iter().find(|kv| kv["key"] == "leased").unwrap();
    let lease_id = leased["lease"].as_str().unwrap().to_owned();
    assert_eq!(leased["value"], format!("until {lease_id}"), "{name}");
    assert_eq!(without_lease_ids(found), without_lease_ids(expected.clone()), "{name}");

    // History, leases and idempotency records.
    let before = expected.iter().find(|kv| kv["key"] == "rewritten").unwrap()["create_revision"].clone();
    assert_eq!(cluster.get(1, &format!("rewritten?revision={before}")).await, (200, "first".into()));
    let lease = cluster.get_json(1, &format!("/v1/leases/{lease_id}")).await.unwrap();
    assert!(lease.to_string().contains("\"leased\""), "{lease}");
    let again = cluster
        .http
        .put(format!("{}/once", cluster.url(1)))
        .header("idempotency-key", "made-once");
    let again = again.body("once").send().await.unwrap();
    assert_eq!(
        again.headers().get("idempotent-replayed").map(|value| value.as_bytes()),
        Some(&b"true"[..])
    );
    assert_eq!(
        cluster.get_json(1, "/v1/hash").await,
        Some(kept_hash),
        "{name}: a retry changes nothing"
    );

    // The upgraded member accepts writes and restarts.
    cluster.reaches_own_level(1).await;
    assert!(cluster.put(1, "new", "1").await.unwrap().is_success());
    restart(&mut cluster).await;
    assert_eq!(content(&cluster).await.len(), expected.len() + 1);
    let log = cluster.node(1).log_text();
    let is_rebuilt = log.contains("was not closed cleanly");
    assert_eq!(is_rebuilt, store == "sled" && end == "killed", "{name}: {log}");
}

#[tokio::test]
async fn data_with_the_log_in_sled_is_opened() {
    for release in RELEASES {
        opens(release, "sled", "memory", "stopped").await;
        opens(release, "sled", "memory", "killed").await;
    }
}

#[tokio::test]
async fn a_log_with_exchanged_journal_halves_is_opened() {
    for release in ["5695ff3", "a40605f", "ec8a44d", "82d2959", "5476724", "4b00a72"] {
        opens_exchanged_halves(release).await;
    }
}

async fn opens_exchanged_halves(release: &str) {
    for name in ["exchanged-killed", "exchanged-stopped"] {
        let mut cluster = Cluster::prepare(Setup::of(1).engines("sled", "memory").set("cluster.name=released")).await;
        let data_dir = cluster.node(1).data_dir.clone();
        extract(release, name, &data_dir);
        let mut segments = BTreeMap::new();
        files(&data_dir.join("wal/segments"), &mut segments);
        // A former half starts with the magic number of a journal frame. A graceful shutdown also copies the two current halves.
        let halves = segments.values().filter(|content| content.starts_with(b"1jcm")).count();
        assert_eq!(halves, if name == "exchanged-killed" { 1 } else { 3 }, "{name}");

        let kept_hash: Value = serde_json::from_slice(&std::fs::read(fixture(release, &format!("{name}.json"))).unwrap()).unwrap();
        cluster.start_member(1).await;
        assert_eq!(cluster.get_json(1, "/v1/hash").await, Some(kept_hash), "{name}");
        assert!(cluster.put(1, "new", "1").await.unwrap().is_success());
        restart(&mut cluster).await;
        // Each transaction has written its number to all keys.
        for round in 1..=110 {
            let (status, value) = cluster.get(1, &format!("128?revision={}", round + 1)).await;
            assert_eq!((status, value), (200, format!("{round} {}", "0".repeat(2000))), "{name}");
        }
    }
}

#[tokio::test]
async fn data_with_the_log_in_raft_engine_is_opened() {
    for release in RELEASES {
        opens(release, "raft-engine", "sled", "stopped").await;
        opens(release, "raft-engine", "sled", "killed").await;
    }
}

#[cfg(feature = "rocksdb")]
#[tokio::test]
async fn data_in_rocksdb_is_opened() {
    for release in ROCKSDB_RELEASES {
        opens(release, "rocksdb", "rocksdb", "stopped").await;
        opens(release, "rocksdb", "rocksdb", "killed").await;
    }
}

/// Reads all files in a directory tree.
fn files(dir: &Path, found: &mut BTreeMap<PathBuf, Vec<u8>>) {
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files(&path, found);
        } else {
            found.insert(path.clone(), std::fs::read(&path).unwrap());
        }
    }
}

/// Rewrites a marker file with a future format number and a valid checksum.
fn set_future_format(marker: &Path, known: &str, later: &str) {
    let text = std::fs::read_to_string(marker).unwrap();
    let (body, _) = text.trim_end().rsplit_once("crc").unwrap();
    let body = body.trim_end().replacen(known, later, 1);
    assert!(body.contains(later), "{text}");
    let crc = crc32c::crc32c(body.as_bytes());
    let checksum = match text.contains(" crc=") {
        true => format!(" crc={crc:08x}\n"),
        false => format!("\ncrc32c {crc:08x}\n"),
    };
    std::fs::write(marker, format!("{body}{checksum}")).unwrap();
}

#[tokio::test]
#[ignore = "extended: needs root"]
async fn store_is_served_in_its_old_format_until_its_copy_fits() {
    let release = RELEASES.last().unwrap();
    let engines = [("raft-engine", "sled"), ("rocksdb", "rocksdb")];
    for (wal, store) in engines.into_iter().take(1 + usize::from(cfg!(feature = "rocksdb"))) {
        let mut cluster = Cluster::prepare(Setup::of(1).engines(wal, store).set("cluster.name=released")).await;
        let Some(disk) = SmallDisk::mount(&mut cluster, 800) else { return };
        let data_dir = cluster.node(1).data_dir.clone();
        extract(release, &format!("{wal}-{store}-stopped"), &data_dir);
        disk.fill(90 << 20);
        for is_migrated in [false, true] {
            if is_migrated {
                disk.make_room();
            }
            cluster.start_member(1).await;
            assert_eq!(without_lease_ids(content(&cluster).await), without_lease_ids(exported(release)));
            assert_eq!(data_dir.join(format!("store/{store}-history")).exists(), is_migrated, "{store}");
            assert_eq!(cluster.node(1).log_text().matches("the store keeps its old format").count(), 1);
            cluster.stop(1).await;
        }
    }
}

#[tokio::test]
async fn start_rejected_for_a_newer_format_changes_no_file() {
    type Age = fn(&Path);
    let ages: [(&str, Age); 3] = [
        ("identity.toml", |dir| {
            let path = dir.join("identity.toml");
            let text = std::fs::read_to_string(&path).unwrap();
            std::fs::write(path, text.replace("format = 1", "format = 99")).unwrap();
        }),
        ("FORMAT", |dir| set_future_format(&dir.join("wal/FORMAT"), "format=1", "format=99")),
        ("STORE", |dir| set_future_format(&dir.join("store/STORE"), "format 2", "format 99")),
    ];
    for (marker, age) in ages {
        let setup = Setup::of(1).engines("raft-engine", "sled").set("cluster.name=released");
        let mut cluster = Cluster::prepare(setup).await;
        let data_dir = cluster.node(1).data_dir.clone();
        extract(RELEASES[0], "raft-engine-sled-stopped", &data_dir);
        age(&data_dir);
        let look = || {
            let mut found = BTreeMap::new();
            ["wal", "store", "snapshots"]
                .iter()
                .for_each(|part| files(&data_dir.join(part), &mut found));
            found
        };
        let before = look();
        assert!(before.contains_key(&data_dir.join("store/CLEAN")));
        cluster.node(1).start();
        assert!(!cluster.node(1).ended(SOON).await.success());
        let log = cluster.node(1).log_text();
        assert_contains(&log, &[marker, "format 99", "newer"]);
        let after = look();
        assert!(before.keys().eq(after.keys()), "{marker}: {:?}", after.keys());
        assert!(before == after, "{marker}: a file was written");
    }
}

#[tokio::test]
async fn a_backup_is_restored() {
    for release in RELEASES {
        let mut cluster = Cluster::prepare(Setup::of(1)).await;
        let (node, file) = (cluster.node(1), tempfile::NamedTempFile::new().unwrap());
        unpack(release, "backup.gz", file.path());
        let (file, data_dir) = (file.path().to_str().unwrap(), node.data_dir.to_str().unwrap().to_owned());
        let member = format!("1={}", node.peer_url);
        metcd(&["snapshot", "status", file]);
        metcd(&[
            "snapshot",
            "restore",
            file,
            "--data-dir",
            &data_dir,
            "--id",
            "1",
            "--member",
            &member,
        ]);
        cluster.start_member(1).await;
        assert_eq!(plain(content(&cluster).await), plain(exported(release)));
    }
}

/// Starts a member from the continuous backup in `dir`. `moment` has the flags that select the revision.
async fn restored(dir: &Path, moment: &[&str]) -> Cluster {
    let mut cluster = Cluster::prepare(Setup::of(1)).await;
    let node = cluster.node(1);
    succeeds(
        Command::new(metcd_path())
            .current_dir(dir)
            .args(["backup", "restore", "backup", "--key-file", "key", "--id", "1", "--member"])
            .arg(format!("1={}", node.peer_url))
            .arg("--data-dir")
            .arg(&node.data_dir)
            .args(moment),
    );
    node.start();
    cluster.ready(1).await;
    cluster
}

#[tokio::test]
async fn a_continuous_backup_is_restored_and_continued() {
    for release in WITNESS_RELEASES {
        let temporary = tempfile::tempdir().unwrap();
        let dir = temporary.path().join("continuous");
        extract(release, "continuous", &dir);
        let expected = exported(release);
        let found = content(&restored(&dir, &[]).await).await;
        assert_eq!(plain(without_lease_ids(found)), plain(without_lease_ids(expected.clone())));

        // The upgraded member appends to the backup of the release.
        let setup = Setup::of(1)
            .engines("sled", "memory")
            .set("cluster.name=released")
            .set(&format!("backup.url={}", dir.join("backup").display()))
            .set(&format!("backup.key_file={}", dir.join("key").display()))
            .set("backup.max_lag=200ms");
        let mut cluster = Cluster::prepare(setup).await;
        extract(release, "continuous-member", &cluster.node(1).data_dir);
        cluster.start_member(1).await;
        assert!(cluster.put(1, "new", "1").await.unwrap().is_success());
        eventually("the upload of the new key", SOON, async || {
            let status = cluster.status(1).await;
            (status["backup"]["revision"].as_u64()? == status["revision"].as_u64()?).then_some(())
        })
        .await;
        let upgraded = plain(content(&cluster).await);
        assert_eq!(upgraded.len(), expected.len() + 1);
        drop(cluster);
        assert_eq!(plain(content(&restored(&dir, &[]).await).await), upgraded);

        let created = expected.iter().find(|kv| kv["key"] == "rewritten").unwrap()["create_revision"].to_string();
        let earlier = restored(&dir, &["--revision", &created]).await;
        assert_eq!(earlier.get(1, "rewritten").await, (200, "first".into()));
    }
}

#[test]
fn two_histories_that_a_release_has_chained_are_not_mixed() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path().join("backup");
    extract("94e306c", "two-histories", &dir);
    let restore = |revision: &str| {
        let mut command = Command::new(metcd_path());
        let args = ["backup", "restore", "backup", "--file", "snapshot", "--revision", revision];
        command.current_dir(temporary.path()).args(args).output().unwrap()
    };
    assert!(restore("4").status.success());
    let error = String::from_utf8(restore("12").stderr).unwrap();
    assert_contains(&error, &["revision 12 cannot be restored", "--revision 6"]);
}

#[tokio::test]
async fn a_witness_is_opened_and_sends_the_writes_that_a_member_lacks() {
    for release in WITNESS_RELEASES {
        let mut cluster = Cluster::prepare(Setup::of(3).engines("sled", "memory").set("cluster.name=released")).await;
        for node in &cluster.nodes {
            extract(release, &format!("witness-{}", node.id), &node.data_dir);
        }
        cluster.node(3).set("node.witness=true");
        cluster.node(3).start();
        cluster.start_member(2).await;
        let kept_hash: Value = serde_json::from_slice(&std::fs::read(fixture(release, "witness.json")).unwrap()).unwrap();
        let hash = eventually("the hash of member 2", SOON, async || cluster.get_json(2, "/v1/hash").await).await;
        assert_eq!(hash, kept_hash);
        assert_eq!(cluster.get(2, "relayed").await, (200, "through the witness".into()));

        cluster.node(1).start();
        cluster.all_ready().await;
        for id in cluster.ids() {
            cluster.reaches_own_level(id).await;
        }
        assert!(cluster.put(1, "new", "1").await.unwrap().is_success());
        cluster.same_content(&[1, 2]).await;
    }
}

#[tokio::test]
async fn a_converted_directory_of_etcd_is_opened_and_reverted() {
    for release in ["9eb1860", "5695ff3", "a40605f", "ec8a44d", "82d2959", "5476724", "4b00a72"] {
        opens_and_reverts(release).await;
    }
}

async fn opens_and_reverts(release: &str) {
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path().join("etcd");
    extract(release, "converted", &dir);
    let dir = dir.to_str().unwrap();
    let [url, peer_url] = [nowhere(), nowhere()];
    let mut serve = program(metcd_path());
    serve.args(["etcd", "--data-dir", dir, "--listen-peer-urls", &peer_url, "--log-level", "error"]);
    serve.args(["--listen-client-urls", &url, "--advertise-client-urls", &url]);
    let server = ServerProcess::spawn(&mut serve);
    let client = metcd::client::Client::new([&url]).unwrap();
    for (key, value) in [("before", "from etcd"), ("after", "from metcd")] {
        let found = eventually(key, SOON, async || client.get(key.as_bytes()).await.ok()).await;
        assert_eq!(found.unwrap().value, value.as_bytes());
    }
    drop(server);
    metcd(&["etcd", "revert", "--data-dir", dir]);
    let status: Value = serde_json::from_slice(&metcd(&["snapshot", "status", dir, "-o", "json"]).stdout).unwrap();
    assert_eq!(status["keys"], 2, "{status}");
}

#[tokio::test]
async fn an_export_is_imported() {
    for release in RELEASES {
        let cluster = Cluster::start(Setup::of(1)).await;
        let file = tempfile::NamedTempFile::new().unwrap();
        unpack(release, "export.gz", file.path());
        let import = || metcd(&["import", file.path().to_str().unwrap(), "--endpoints", &cluster.url(1)]);
        import();
        let keys = exported(release);
        let permanent = keys.iter().filter(|kv| kv.get("lease").is_none()).count();
        assert_eq!(content(&cluster).await.len(), permanent, "{release}");
        // The import advises this for the keys that it has skipped.
        let export = std::fs::read_to_string(file.path()).unwrap();
        std::fs::write(file.path(), export.replace(r#""lease":"#, r#""ttl":"1h","lease":"#)).unwrap();
        import();
        assert_eq!(content(&cluster).await.len(), keys.len(), "{release}");
    }
}

#[test]
fn a_configuration_is_accepted() {
    for release in RELEASES {
        metcd(&["config", "check", fixture(release, "metcd.toml").to_str().unwrap()]);
    }
}

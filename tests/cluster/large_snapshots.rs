//! A snapshot that RocksDB installs in steps, combined with crashes, a witness, peer TLS, compressed values and a recovery.
//! A restore checks the disk space before it writes.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use metcd_harness::{Cluster, SOON, Setup, SmallDisk, binary, copy_dir, eventually, noise, program};
use metcd_setup::tls::PeerSecret;
use metcd_storage::snapshot::files;
use serde_json::Value;

use crate::engines::built;
use crate::secured::write_secrets;

const VALUES: usize = 20;

/// Half of the values compress.
fn value(number: usize) -> String {
    if number.is_multiple_of(2) {
        noise(1 << 20)
    } else {
        format!("{number} ").repeat(10_000)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_that_crashes_during_and_after_an_installation_gets_all_values() {
    for store in built(&["rocksdb"]) {
        let secret = tempfile::NamedTempFile::new().unwrap();
        write_secrets(secret.path(), &[&PeerSecret::random()]);
        let peer_tls = format!("tls.peer.secret_file={}", secret.path().display());
        let setup = Setup::of(3).engines("sled", store).set(&peer_tls);
        let mut cluster = Cluster::prepare(setup.snapshots(10, 2)).await;
        cluster.node(3).set("node.witness=true");
        cluster.start_all().await;
        cluster.node(2).kill();
        for number in 0..VALUES {
            assert!(cluster.put(1, &format!("k{number}"), &value(number)).await.unwrap().is_success());
        }
        let written = cluster.status(1).await["wal"]["last_index"].as_u64();
        eventually("the leader to compact its log", SOON, async || {
            cluster.put(1, "filler", "").await.ok()?;
            (cluster.status(1).await["wal"]["first_index"].as_u64() > written).then_some(())
        })
        .await;

        let directory = cluster.node(2).data_dir.join("snapshots");
        cluster.node(2).start();
        eventually("the first step", SOON, async || {
            files::installed_bytes(&files::newest(&directory).ok()??.1).ok()?
        })
        .await;
        let interrupted = cluster.dir().join("interrupted");
        cluster.node(2).kill();
        copy_dir(&cluster.node(2).data_dir, &interrupted);
        for _ in 0..2 {
            cluster.node(2).kill();
            cluster.start_member(2).await;
        }
        for number in 0..VALUES {
            assert!(cluster.get(2, &format!("k{number}")).await == (200, value(number)), "k{number}");
        }
        cluster.same_content(&[1, 2]).await;
        assert_eq!(files::newest(&directory).unwrap(), None);

        cluster.nodes.iter_mut().for_each(|node| node.kill());
        let data_dir = cluster.node(2).data_dir.clone();
        std::fs::remove_dir_all(&data_dir).unwrap();
        std::fs::rename(&interrupted, &data_dir).unwrap();
        run(&["recover", "--force-new-cluster", "--data-dir", data_dir.to_str().unwrap()]).unwrap();
        cluster.node(2).drop_args("--member");
        cluster.start_member(2).await;
        for number in 0..VALUES {
            assert!(cluster.get(2, &format!("k{number}")).await == (200, value(number)), "k{number}");
        }
    }
}

/// Returns the messages of a command that fails.
fn run(args: &[&str]) -> Result<(), String> {
    let output = program(binary()).args(args).output().unwrap();
    match output.status.success() {
        true => Ok(()),
        false => Err(String::from_utf8_lossy(&output.stderr).into_owned()),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_needs_space_for_the_keys_and_reports_that_before_it_writes() {
    let cluster = Cluster::start(Setup::of(1)).await;
    let path = |name: &str| cluster.dir().join(name).display().to_string();
    let (url, large) = (cluster.url(1), noise(1 << 20));
    let Some(_disk) = SmallDisk::mount_at(path("disk").into(), 10) else {
        return;
    };
    for number in 0..24 {
        assert!(cluster.put(1, &format!("k{number}"), &large).await.unwrap().is_success());
    }
    let restore = |file: &str| run(&["snapshot", "restore", &path(file), "--data-dir", &path("disk/data")]);
    run(&["--endpoints", &url, "snapshot", "save", &path("metcd")]).unwrap();
    let messages = cluster
        .http
        .post(format!("{url}/v3/maintenance/snapshot"))
        .body("{}")
        .send()
        .await
        .unwrap();
    let blob = |line| BASE64_STANDARD.decode(serde_json::from_str::<Value>(line).unwrap()["result"]["blob"].as_str().unwrap());
    let messages = messages.text().await.unwrap();
    std::fs::write(
        path("etcd"),
        Vec::from_iter(messages.lines().map(|line| blob(line).unwrap())).concat(),
    )
    .unwrap();
    for file in ["metcd", "etcd"] {
        let error = restore(file).unwrap_err();
        assert!(error.contains("about 24 MiB are needed"), "{file}: {error}");
    }

    // A restore drops the history, so the size of the file does not count.
    for number in 0..24 {
        assert!(cluster.put(1, &format!("k{number}"), "small").await.unwrap().is_success());
    }
    run(&["--endpoints", &url, "snapshot", "save", &path("history")]).unwrap();
    assert!(std::fs::metadata(path("history")).unwrap().len() > 24 << 20);
    restore("history").unwrap();
}

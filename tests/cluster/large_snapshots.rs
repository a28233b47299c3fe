//! A snapshot that RocksDB installs in steps, combined with crashes, a witness, peer TLS, and compressed values.

use metcd::snapshot::files;
use metcd::tls::PeerSecret;

use crate::harness::{Cluster, SOON, Setup, eventually};
use crate::noise::noise;
use crate::recovery::built;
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
        let mut cluster = Cluster::prepare(setup.set("raft.snapshot_entries=10").set("raft.keep_entries=2")).await;
        cluster.node(3).add_args(&["--set", "node.witness=true"]);
        cluster.nodes.iter_mut().for_each(|node| node.start());
        cluster.all_ready().await;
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
        for _ in 0..2 {
            cluster.node(2).kill();
            cluster.node(2).start();
            cluster.ready(2).await;
        }
        for number in 0..VALUES {
            assert!(cluster.get(2, &format!("k{number}")).await == (200, value(number)), "k{number}");
        }
        cluster.same_content(&[1, 2]).await;
        assert_eq!(files::newest(&directory).unwrap(), None);
    }
}

//! Compressed values, combined with upgrades, crashes, snapshot transfers, restores and each store.

use metcd_harness::{Cluster, SOON, Setup, eventually};
use serde_json::json;

use crate::engines::stores_or;
use crate::identity::{back_up, restore, start_with};

const VALUE_BYTES: usize = 120_000;

fn value(key: &str) -> String {
    format!("{key} ").repeat(VALUE_BYTES)[..VALUE_BYTES].to_owned()
}

async fn write(cluster: &Cluster, id: u64, key: &str) {
    assert!(cluster.put(id, key, &value(key)).await.unwrap().is_success());
}

async fn check(cluster: &Cluster, keys: &[&str]) {
    for id in cluster.ids() {
        for key in keys {
            assert!(cluster.get(id, key).await == (200, value(key)), "{key} on member {id}");
        }
    }
    cluster.same_content(&cluster.ids()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compressed_values_survive_an_upgrade_a_crash_a_snapshot_transfer_and_a_restore() {
    for store in stores_or("memory") {
        let setup = Setup::of(3).engines("sled", store).snapshots(10, 2);
        let mut cluster = Cluster::prepare(setup).await;
        cluster.node(3).add_env("METCD__CLUSTER__FEATURE_LEVEL", "3");
        cluster.start_all().await;
        write(&cluster, 1, "before").await;

        cluster.node(3).kill();
        cluster.node(3).add_env("METCD__CLUSTER__FEATURE_LEVEL", "4");
        cluster.node(3).start();
        eventually("feature level 4", SOON, async || {
            let level = async |id| cluster.get_json(id, "/status").await?["feature_level"].as_u64();
            (level(1).await? >= 4 && level(2).await? >= 4).then_some(())
        })
        .await;
        cluster.ready(3).await;
        let known = cluster.status(3).await["wal"]["last_index"].as_u64().unwrap();
        cluster.node(3).kill();
        let leader = cluster.leader_of(&[1, 2]).await;
        write(&cluster, 1, "put").await;
        let txn = json!({
            "compare": [{"key": "put", "target": "value", "op": "=", "value": value("put")}],
            "then": [{"put": {"key": "txn", "value": value("txn")}}, {"get": {"key": "txn"}}],
        });
        let (_, response) = cluster.post(2, "/v1/txn", txn).await;
        assert!(response["responses"][1]["get"]["kvs"][0]["value"] == value("txn"));
        eventually("the leader to compact its log", SOON, async || {
            cluster.put(leader, "filler", "").await.ok()?;
            (cluster.status(leader).await["wal"]["first_index"].as_u64()? > known + 5).then_some(())
        })
        .await;
        cluster.start_member(3).await;
        write(&cluster, 3, "replayed").await;
        cluster.kill_all();
        cluster.start_all().await;
        let keys = ["before", "put", "txn", "replayed"];
        check(&cluster, &keys).await;
        assert!(cluster.status(1).await["store"]["bytes"].as_u64() > Some(4 * VALUE_BYTES as u64));

        let file = back_up(&mut cluster, "backup");
        let whole_values = std::fs::read(&file).unwrap().len() / VALUE_BYTES;
        assert_eq!(whole_values, 1, "only the value from before the upgrade has its original size");
        let ids = cluster.ids();
        cluster.wipe(2);
        cluster.wipe(3);
        for &id in &ids {
            restore(&mut cluster, id, &file, &ids);
            start_with(&mut cluster, id, &ids);
        }
        cluster.all_ready().await;
        check(&cluster, &keys).await;
    }
}

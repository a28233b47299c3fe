//! Membership changes, commands and the disk check respect the role of a witness.

use metcd_harness::{Cluster, SOON, Setup, SmallDisk, metcd_path, program, soon, succeeds};
use serde_json::{Value, json};

use super::{AS_WITNESS, WITNESS, assert_error, command, start_pair};
use crate::membership::voters_are;

/// Changes the keys of a prefix, and reverts the changes with `metcd restore` through the members `ids`.
async fn assert_online_restore(cluster: &Cluster, ids: &[u64]) {
    let client = metcd::client::Client::new([cluster.url(1)]).unwrap().with_timeout(SOON);
    let revision = client.put(b"app/changed", "old").await.unwrap().revision.to_string();
    client.put(b"app/changed", "new").await.unwrap();
    client.put(b"app/created", "new").await.unwrap();
    let endpoints = Vec::from_iter(ids.iter().map(|&id| cluster.url(id))).join(",");
    let mut restore = program(metcd_path());
    restore.args(["--endpoints", &endpoints, "restore", "--revision", &revision]);
    succeeds(restore.args(["--prefix=app/", "--delete-new", "--timeout=60s"]));
    for id in [1, 2] {
        assert_eq!(cluster.get(id, "app/changed").await, (200, "old".to_owned()), "{ids:?}");
        assert_eq!(cluster.get(id, "app/created").await.0, 404, "{ids:?}");
    }
}

#[tokio::test]
async fn commands_mark_the_witness_and_a_restore_skips_it() {
    let mut cluster = start_pair(Setup::routine(3)).await;
    let marked = |table: String| -> Vec<bool> { table.lines().skip(1).map(|row| row.contains("witness")).collect() };
    assert_eq!(marked(command(&cluster, 1, &["member", "list"]).0), [false, false, true]);
    let list: Value = serde_json::from_str(&command(&cluster, 1, &["member", "list", "--output", "json"]).0).unwrap();
    assert_eq!(list["members"][2]["witness"], true, "{list}");
    let client = metcd::client::Client::new([cluster.url(1)]).unwrap().with_timeout(SOON);
    let members = client.membership().await.unwrap().members;
    assert_eq!(Vec::from_iter(members.iter().map(|member| member.witness)), [false, false, true]);
    assert_online_restore(&cluster, &[2]).await;
    assert_online_restore(&cluster, &[WITNESS, 1, 2]).await;
    cluster.node(WITNESS).kill();
    let table = command(&cluster, 1, &["status", "--timeout", "30s"]).0;
    assert!(table.contains("witness, unreachable"), "{table}");
}

#[tokio::test]
async fn witness_does_not_replace_a_data_member() {
    let mut cluster = start_pair(Setup::default().steady()).await;
    cluster.have_lead(1, 1).await;
    let node = cluster.joiner(Some(4));
    node.add_args(&AS_WITNESS);
    let replace = json!({"remove": 2, "add": {"id": 4, "peer_url": node.peer_url}});
    soon("the registration of the replacement", async || {
        let response = cluster.post(1, "/members/replace?timeout=1s", replace.clone()).await;
        response.0 == 202
    })
    .await;
    cluster.node(4).start();
    cluster.logs(4, "is a witness and cannot replace member 2").await;
    let list = cluster.get_json(1, "/members").await.unwrap();
    let roles: Vec<&Value> = list["members"].as_array().unwrap().iter().map(|member| &member["role"]).collect();
    assert_eq!(roles, ["voter", "voter", "voter", "learner"]);
}

#[tokio::test]
async fn witnesses_never_become_a_majority() {
    let mut cluster = start_pair(Setup::default().steady()).await;
    cluster.have_lead(1, 1).await;
    let node = cluster.joiner(Some(4));
    node.add_args(&AS_WITNESS);
    node.start();
    voters_are(&cluster, 1, &[1, 2, 3, 4]).await;
    let removal = cluster.delete(1, "/members/2?force=true").await;
    assert_error(&removal, 409, "2 of 3 voters would be witnesses");
    for id in [WITNESS, 2] {
        soon("a removal", async || {
            let status = cluster.delete(1, &format!("/members/{id}")).await.0;
            status / 100 == 2 || status == 404
        })
        .await;
    }
    let second = json!({"peer_url": "http://127.0.0.1:1", "incarnation": "77", "witness": true});
    assert_error(&cluster.post(1, "/members", second).await, 409, "would be witnesses");
}

#[tokio::test]
async fn new_witness_rejects_a_disk_that_its_log_would_fill() {
    let mut cluster = Cluster::prepare(Setup::default()).await;
    let node = cluster.node(WITNESS);
    let Some(_disk) = SmallDisk::mount_at(node.data_dir.clone(), 128) else {
        return;
    };
    node.add_args(&AS_WITNESS);
    for _ in 0..2 {
        node.start();
        assert_eq!(node.ended(SOON).await.code(), Some(2));
    }
    assert!(node.log_text().contains("a witness needs 240 MiB of disk space"));
}

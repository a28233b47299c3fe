//! Replacement of lost members without a command (`cluster.replace_lost_members`).

use metcd_harness::{Cluster, SOON, Setup, eventually, nowhere, soon};
use serde_json::{Value, json};

use crate::membership::voters_are;

fn healing(members: u64) -> Setup {
    Setup::of(members).set("cluster.replace_lost_members=true")
}

/// Waits until all members have published their names, and writes a key.
async fn start(setup: Setup) -> Cluster {
    let cluster = Cluster::start(setup).await;
    eventually("all names", SOON, async || {
        let list = cluster.get_json(1, "/members").await?;
        let members = list["members"].as_array()?;
        members
            .iter()
            .all(|member| member["client_url"] != "" && member["name"] != "")
            .then_some(())
    })
    .await;
    assert!(cluster.put(1, "k", "v").await.unwrap().is_success());
    cluster
}

/// Registers a data directory that never starts. Retries after an election.
async fn register(cluster: &Cluster, name: &str, peer_url: &str, incarnation: &str) -> (u16, Value) {
    let body = json!({ "name": name, "peer_url": peer_url, "incarnation": incarnation });
    eventually("a response to the registration", SOON, async || {
        let response = cluster.post(1, "/members", body.clone()).await;
        (response.0 < 500).then_some(response)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_without_a_predecessor_is_an_ordinary_addition() {
    let cluster = start(healing(2)).await;
    let (status, body) = register(&cluster, "new", &nowhere(), "77").await;
    assert!(status < 300, "{body}");
    let list = cluster.get_json(1, "/members").await.unwrap();
    assert_eq!(list["members"][2]["name"], "new", "{list}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn initial_member_with_an_empty_directory_replaces_itself() {
    let setup = Setup {
        is_routine: true,
        // The loss of a data directory is a real problem.
        permitted_warnings: vec!["the data directory is empty", "replacing a lost member"],
        ..healing(3)
    };
    let mut cluster = start(setup).await;
    cluster.wipe(2);
    cluster.node(2).start();
    voters_are(&cluster, 1, &[1, 3, 4]).await;
    // The configuration still has ID 2. The new member is needed for the quorum.
    cluster.node(2).kill();
    cluster.node(3).kill();
    cluster.start_member(2).await;
    assert_eq!(cluster.get(2, "k").await, (200, "v".to_owned()));
    let list = cluster.get_json(2, "/members").await.unwrap();
    assert_eq!(
        (&list["members"][2]["id"], &list["members"][2]["name"]),
        (&json!(4), &json!("node2"))
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn running_member_is_kept_and_a_replaced_member_stays_rejected() {
    let mut cluster = start(healing(3)).await;
    let successor = cluster.joiner(None);
    successor.id = 4;
    successor.add_args(&["--name", "node3"]);
    successor.start();
    cluster.logs(4, "is still running").await;
    voters_are(&cluster, 1, &[1, 2, 3]).await;
    cluster.node(3).pause();
    voters_are(&cluster, 1, &[1, 2, 4]).await;
    cluster.node(3).resume();
    assert_eq!(cluster.node(3).ended(SOON).await.code(), Some(1));
    assert!(cluster.node(3).data_dir.join("departed").exists());
    cluster.ready(4).await;
    assert_eq!(cluster.get(4, "k").await, (200, "v".to_owned()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_members_are_replaced_one_at_a_time() {
    let mut cluster = start(healing(5)).await;
    cluster.have_lead(1, 1).await;
    cluster.wipe(4);
    cluster.wipe(5);
    let urls = [4, 5].map(|id| cluster.node(id).peer_url.clone());
    for status in [201, 200] {
        let (got, member) = register(&cluster, "node4", &urls[0], "77").await;
        assert!(got == status || got == 200, "{got} {member}");
        assert_eq!((&member["id"], &member["replaces"]), (&json!(6), &json!(4)));
    }
    let (status, problem) = register(&cluster, "node5", &urls[1], "78").await;
    assert_eq!((status, &problem["code"]), (409, &json!("change_in_progress")), "{problem}");
    // Member 6 is lost before its promotion.
    cluster.node(4).start();
    cluster.node(5).start();
    eventually("five new or surviving voters", SOON, async || {
        let list = cluster.get_json(1, "/members").await?;
        let members = list["members"].as_array()?;
        assert!(members.iter().filter(|member| member["replaces"].is_u64()).count() <= 1, "{list}");
        let ids: Vec<&Value> = members.iter().map(|member| &member["id"]).collect();
        (ids == [1, 2, 3, 7, 8] && members.iter().all(|member| member["role"] == "voter")).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn abandoned_replacement_does_not_block_the_next_replacement() {
    let mut cluster = start(healing(3)).await;
    cluster.node(3).kill();
    let url = cluster.joiner(None).peer_url.clone();
    soon("a replacement that never starts", async || {
        register(&cluster, "node3", &url, "77").await.1["replaces"] == 3
    })
    .await;
    cluster.start_member(3).await;
    cluster.wipe(2);
    cluster.node(2).start();
    voters_are(&cluster, 1, &[1, 3, 5]).await;
    cluster.logs(2, "installed a snapshot").await;
    let sender = cluster.node(1).log_text() + &cluster.node(3).log_text();
    assert!(sender.contains("sent a snapshot"), "{sender}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_majority_is_not_replaced() {
    let mut cluster = start(healing(3).set("limits.max_timeout=500ms").set("limits.request_timeout=500ms")).await;
    cluster.wipe_each([2, 3]);
    cluster.start_each([2, 3]);
    for id in [2, 3] {
        cluster.logs(id, "cannot join the cluster yet").await;
        assert!(!cluster.node(id).data_dir.join("wal").exists(), "member {id} created a cluster");
    }
    let list = cluster.get_json(1, "/members?consistency=serializable").await.unwrap();
    assert_eq!(list["members"].as_array().map(Vec::len), Some(3), "{list}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_member_is_not_replaced_by_default() {
    let mut cluster = start(Setup::of(3)).await;
    cluster.wipe(2);
    let url = cluster.node(2).peer_url.clone();
    let (status, problem) = register(&cluster, "node2", &url, "77").await;
    assert_eq!((status, &problem["code"]), (409, &json!("member_exists")), "{problem}");
}

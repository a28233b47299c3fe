//! The first start of an empty or restored directory, in each start order: at most one cluster acknowledges writes.

use metcd_harness::{Cluster, SOON, ServerProcess, Setup, eventually, metcd_path, nowhere, program, soon};
use metcd_setup::datadir::origin::Claim;
use serde_json::{Value, json};

use crate::identity::{back_up, is_blocked, join, metcd, recover, restore, serves_with_a_warning, standalone, start_with, waits};
use crate::membership::voters_are;

const REPLACE: &str = "cluster.replace_lost_members=true";

async fn cluster_id(cluster: &Cluster, id: u64) -> String {
    cluster.status(id).await["cluster_id"].as_str().unwrap().to_owned()
}

async fn has_value(cluster: &Cluster, id: u64, value: &str) {
    soon(&format!("k={value} on member {id}"), async || {
        cluster.get(id, "k?timeout=1s").await == (200, value.to_owned())
    })
    .await;
}

/// Waits until every member has published its data directory and its client URL.
async fn all_registered(cluster: &mut Cluster) {
    for id in cluster.ids() {
        eventually("all client URLs", SOON, async || {
            let list = cluster.get_json(id, "/members?consistency=serializable").await?;
            list["members"]
                .as_array()?
                .iter()
                .all(|member| member["client_url"] != "")
                .then_some(())
        })
        .await;
    }
}

/// Member 1 starts alone, and members 2 and 3 join it.
async fn grown(setup: Setup) -> Cluster {
    let mut cluster = Cluster::prepare(setup).await;
    standalone(&mut cluster, 1, "v").await;
    for id in [2, 3] {
        join(&mut cluster, id, 1);
    }
    for id in [2, 3] {
        voters_are(&cluster, id, &[1, 2, 3]).await;
    }
    all_registered(&mut cluster).await;
    cluster
}

/// Enables peer TLS with a secret that no other member has.
fn require_own_secret(cluster: &mut Cluster, id: u64) {
    let secret = cluster.dir().join(format!("secret{id}"));
    std::fs::write(&secret, metcd(&["cert", "secret"]).lines().next().unwrap()).unwrap();
    cluster.node(id).set(&format!("tls.peer.secret_file={}", secret.display()));
}

async fn add_member(cluster: &mut Cluster, id: u64) -> Value {
    let body = json!({"id": id, "peer_url": cluster.node(id).peer_url});
    let (status, added) = cluster.post(1, "/members", body).await;
    assert_eq!(status, 201, "{added}");
    added
}

#[tokio::test]
async fn added_member_joins_without_the_flag_in_both_start_orders() {
    let mut cluster = Cluster::prepare(Setup::of(3)).await;
    standalone(&mut cluster, 1, "v").await;
    add_member(&mut cluster, 2).await;
    start_with(&mut cluster, 2, &[]);
    has_value(&cluster, 2, "v").await;

    start_with(&mut cluster, 3, &[]);
    cluster.ready(3).await;
    let pid = cluster.node(3).pid();
    add_member(&mut cluster, 3).await;
    has_value(&cluster, 3, "v").await;
    voters_are(&cluster, 1, &[1, 2, 3]).await;
    assert!(cluster.node(3).is_running() && cluster.node(3).pid() == pid);
}

#[tokio::test]
async fn response_to_an_addition_has_a_command_that_works_with_peer_tls_and_users() {
    for is_secure in [false, true] {
        let mut cluster = Cluster::prepare(Setup::of(1)).await;
        let (dir, url) = (cluster.dir().to_owned(), cluster.url(1));
        let token = format!("mct_1_{}", "5a".repeat(32));
        if is_secure {
            std::fs::write(dir.join("root token"), &token).unwrap();
            std::fs::write(dir.join("peer's secret"), metcd(&["cert", "secret"]).lines().next().unwrap()).unwrap();
            for (key, file) in [("auth.root_token_file", "root token"), ("tls.peer.secret_file", "peer's secret")] {
                cluster.node(1).set(&format!("{key}={}", dir.join(file).display()));
            }
        }
        cluster.start_member(1).await;
        let new = cluster.joiner(Some(2));
        let body = json!({"peer_url": new.peer_url, "client_url": new.url(), "name": "it's $HOME"});
        let request = cluster.http.post(format!("{url}/members")).json(&body);
        let request = if is_secure { request.bearer_auth(&token) } else { request };
        let added: Value = request.send().await.unwrap().json().await.unwrap();
        let command = added["command"]
            .as_str()
            .unwrap()
            .replacen("metcd", &format!("exec {}", metcd_path()), 1);
        let _new = ServerProcess::spawn_with_log(program("sh").args(["-c", &command]).current_dir(&dir), &cluster.node(2).log);
        soon("the new member to be ready", async || cluster.get(2, "readyz").await.0 == 200).await;
        assert_eq!(cluster.get(2, "missing").await.0, if is_secure { 401 } else { 404 }, "{command}");
    }
}

#[tokio::test]
async fn first_member_of_a_grown_cluster_is_replaced_in_both_start_orders() {
    let mut cluster = grown(Setup::of(3).set(REPLACE)).await;
    cluster.wipe(1);
    cluster.node(1).start();
    voters_are(&cluster, 2, &[2, 3, 4]).await;
    has_value(&cluster, 1, "v").await;

    for id in [2, 3] {
        voters_are(&cluster, id, &[2, 3, 4]).await;
    }
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    cluster.wipe(1);
    cluster.start_member(1).await;
    cluster.start_each([2, 3]);
    has_value(&cluster, 1, "v").await;
    voters_are(&cluster, 2, &[2, 3, 5]).await;
}

#[tokio::test]
async fn new_cluster_with_keys_stops_until_the_operator_decides() {
    let mut cluster = grown(Setup::of(3)).await;
    let old = cluster_id(&cluster, 1).await;
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    cluster.wipe(1);
    standalone(&mut cluster, 1, "new").await;
    assert_ne!(cluster_id(&cluster, 1).await, old);
    cluster.start_each([2, 3]);
    is_blocked(&mut cluster, 1, "lists the address of member 1").await;
    has_value(&cluster, 2, "v").await;
    let claim = cluster.node(1).data_dir.join("listed-by.toml");
    soon("the durable claim", async || claim.exists()).await;

    // Neither a restart nor the absence of the older cluster ends the conflict.
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    cluster.node(1).start();
    assert_eq!(
        eventually("a response", SOON, async || cluster.put(1, "k", "split").await.ok()).await,
        503
    );
    is_blocked(&mut cluster, 1, "delete listed-by.toml").await;
    std::fs::remove_file(claim).unwrap();
    has_value(&cluster, 1, "new").await;
}

/// Starts a cluster in which two empty members can create a second cluster.
async fn with_etcds_flags() -> Cluster {
    let mut cluster = Cluster::prepare(Setup::of(3)).await;
    for id in 1..=3 {
        cluster.use_etcds_flags(id);
        cluster.node(id).start();
    }
    cluster.all_ready().await;
    cluster
}

#[tokio::test]
async fn two_empty_members_wait_for_the_member_with_the_data() {
    let mut cluster = Cluster::start(Setup::of(3)).await;
    assert!(cluster.put(3, "k", "old").await.unwrap().is_success());
    all_registered(&mut cluster).await;
    // A graceful shutdown records the commit index.
    cluster.node(3).shut_down().await;
    cluster.wipe_each([1, 2]);
    cluster.start_each([1, 2]);
    for id in [1, 2] {
        waits(&mut cluster, id, "Missing members: 3.").await;
    }
    cluster.node(3).start();
    for id in [1, 2] {
        assert_eq!(cluster.node(id).ended(SOON).await.code(), Some(1));
        cluster.logs(id, "run `metcd recover`").await;
    }
    recover(&mut cluster, 3);
    start_with(&mut cluster, 3, &[]);
    has_value(&cluster, 3, "old").await;
}

#[tokio::test]
async fn new_cluster_waits_for_its_witness_and_a_restart_waits_for_nobody() {
    let mut cluster = Cluster::prepare(Setup::of(3)).await;
    cluster.node(3).set("node.witness=true");
    cluster.start_each([1, 2]);
    waits(&mut cluster, 1, "Missing members: 3.").await;
    cluster.node(3).start();
    cluster.all_ready().await;
    assert!(cluster.put(1, "k", "v").await.unwrap().is_success());
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    cluster.start_each([1, 2]);
    has_value(&cluster, 2, "v").await;
}

#[tokio::test]
async fn majority_of_empty_members_yields_to_the_member_with_the_data() {
    let mut cluster = with_etcds_flags().await;
    all_registered(&mut cluster).await;
    let old = cluster_id(&cluster, 3).await;
    cluster.wipe_each([1, 2]);
    assert_eq!(cluster.node(1).run_to_exit().await, Some(1));
    cluster.logs(1, "knows member 1 with another data directory").await;

    cluster.node(3).kill();
    cluster.start_each([1, 2]);
    cluster.all_ready().await;
    assert_ne!(cluster_id(&cluster, 1).await, old);
    cluster.node(3).start();
    for id in [1, 2] {
        is_blocked(&mut cluster, id, &format!("cluster {old} lists")).await;
    }
    assert!(!cluster.node(3).log_text().contains("rejecting requests"));

    // The claim of a cluster without a leader ends with its responses.
    cluster.node(3).kill();
    cluster.all_ready().await;

    // The operator gives up the old data.
    cluster.wipe(3);
    cluster.node(3).start();
    cluster.all_ready().await;
}

#[tokio::test]
async fn survivor_without_a_quorum_does_not_stop_a_cluster_with_writes_and_keeps_its_data() {
    let mut cluster = with_etcds_flags().await;
    assert!(cluster.put(3, "k", "old").await.unwrap().is_success());
    all_registered(&mut cluster).await;
    // A graceful shutdown records the commit index.
    cluster.node(3).shut_down().await;
    cluster.wipe_each([1, 2]);
    cluster.start_each([1, 2]);
    cluster.all_ready().await;
    assert!(cluster.put(1, "k", "new").await.unwrap().is_success());
    has_value(&cluster, 2, "new").await;

    cluster.node(3).start();
    for id in [1, 2] {
        cluster.logs(id, "sends requests to this member").await;
    }
    cluster.logs(3, "found a different cluster").await;
    cluster.logs(3, "cluster ID mismatch").await;
    for id in [1, 2] {
        cluster.logs(id, "at the address of member 3").await;
        assert!(cluster.put(id, "other", "v").await.unwrap().is_success());
        // After this line, Bitnami's script deletes the data directory.
        assert!(!cluster.node(id).log_text().contains("cluster ID mismatch"));
        soon("the conflict in the metrics", async || {
            cluster.get(id, "metrics").await.1.contains("\nmetcd_cluster_conflict 1\n")
        })
        .await;
        assert!(!cluster.node(id).log_text().contains("rejecting requests"));
    }
    soon("the data of the survivor", async || {
        cluster.get(3, "k?consistency=serializable").await == (200, "old".to_owned())
    })
    .await;

    cluster.node(3).kill();
    soon("the end of the conflict", async || {
        cluster.get(1, "metrics").await.1.contains("\nmetcd_cluster_conflict 0\n")
    })
    .await;
}

#[tokio::test]
async fn cluster_that_can_write_stops_all_members_once_it_reaches_a_majority() {
    let mut cluster = Cluster::prepare(Setup::of(4)).await;
    for id in 1..=3 {
        start_with(&mut cluster, id, &[1, 2, 3]);
    }
    cluster.all_ready().await;
    assert!(cluster.put(1, "k", "v").await.unwrap().is_success());
    standalone(&mut cluster, 4, "other").await;
    for id in [1, 2] {
        let body = json!({"id": id, "peer_url": cluster.node(id).peer_url, "role": "learner"});
        let (status, added) = cluster.post(4, "/members", body).await;
        assert_eq!(status, 201, "{added}");
        if id == 1 {
            serves_with_a_warning(&mut cluster, 1).await;
        }
    }
    for id in 1..=3 {
        is_blocked(&mut cluster, id, "have reached a majority of the voters").await;
    }
    for id in ["1", "2"] {
        metcd(&["member", "remove", id, "--endpoints", &cluster.url(4), "--timeout", "60s"]);
    }
    for id in 1..=3 {
        has_value(&cluster, id, "v").await;
    }
}

#[tokio::test]
async fn added_address_or_unauthenticated_cluster_stops_no_other_cluster() {
    let mut cluster = Cluster::prepare(Setup::of(3).set("log.level=info,metcd_server::startup=debug")).await;
    require_own_secret(&mut cluster, 3);
    for id in 1..=3 {
        standalone(&mut cluster, id, "v").await;
    }
    // Cluster 1 adds the address of cluster 2 by mistake, and lacks the secret of cluster 3.
    let typo = json!({"id": 9, "peer_url": cluster.node(2).peer_url});
    assert_eq!(cluster.post(1, "/members", typo).await.0, 201);
    add_member(&mut cluster, 3).await;
    cluster.logs(2, "cluster_mismatch").await;
    cluster.logs(1, "peer is unreachable").await;
    for id in [2, 3] {
        assert!(cluster.put(id, "k", "w").await.unwrap().is_success());
        assert!(!cluster.node(id).log_text().contains("rejecting requests"));
    }
}

#[tokio::test]
async fn empty_initial_member_that_starts_first_waits_and_is_replaced() {
    let mut cluster = Cluster::start(Setup::of(3).set(REPLACE).engines("raft-engine", "sled")).await;
    assert!(cluster.put(1, "k", "v").await.unwrap().is_success());
    all_registered(&mut cluster).await;
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    cluster.wipe(2);
    cluster.node(2).start();
    waits(&mut cluster, 2, "Missing members: 1, 3").await;
    assert!(metcd(&["status", "-o", "json", "--endpoints", &cluster.url(2)]).contains("Missing members"));
    assert!(cluster.get(2, "metrics").await.1.contains("metcd_ready 0\n"));
    cluster.start_each([1, 3]);
    voters_are(&cluster, 1, &[1, 3, 4]).await;
    has_value(&cluster, 2, "v").await;
}

#[tokio::test]
async fn two_of_three_members_with_etcds_flags_have_every_feature_and_the_third_follows() {
    let mut cluster = Cluster::prepare(Setup::of(3)).await;
    (1..=3).for_each(|id| cluster.use_etcds_flags(id));
    cluster.start_each([2, 3]);
    cluster.all_ready().await;
    let status = cluster.status(2).await;
    assert_eq!(status["feature_level"], status["own_feature_level"]);
    metcd(&["user", "add", "alice", "--endpoints", &cluster.url(2), "--timeout", "60s"]);
    assert!(cluster.put(2, "k", "v").await.unwrap().is_success());
    // The quorum depends on the late member.
    cluster.node(3).kill();
    cluster.node(1).start();
    has_value(&cluster, 1, "v").await;
    cluster.same_content(&[1, 2]).await;
}

#[tokio::test]
async fn unidentified_server_at_a_listed_address_prevents_the_creation() {
    let mut cluster = Cluster::prepare(Setup::of(3)).await;
    require_own_secret(&mut cluster, 1);
    standalone(&mut cluster, 1, "v").await;
    cluster.start_each([2, 3]);
    for id in [2, 3] {
        waits(
            &mut cluster,
            id,
            "the address of member 1 has a server that can belong to another cluster",
        )
        .await;
    }
    cluster.wipe(1);
    cluster.node(1).drop_args("--set");
    start_with(&mut cluster, 1, &[1, 2, 3]);
    cluster.all_ready().await;
}

#[tokio::test]
async fn added_member_with_other_tls_settings_creates_no_cluster() {
    for with_secret in [&[1][..], &[2], &[1, 2]] {
        let mut cluster = Cluster::prepare(Setup::of(3)).await;
        with_secret.iter().for_each(|id| require_own_secret(&mut cluster, *id));
        standalone(&mut cluster, 1, "v").await;
        add_member(&mut cluster, 2).await;
        // Member 3 delays the decision of member 2, so that the test does not depend on the time of the first contact.
        let future = format!("cluster.future_peers={}", cluster.node(3).peer_url);
        cluster.node(2).set(&future);
        start_with(&mut cluster, 2, &[]);
        waits(&mut cluster, 2, "cluster.future_peers").await;
        let settings = cluster.node(2).values_of("--set");
        let tls = settings.iter().filter(|setting| setting.starts_with("tls."));
        tls.for_each(|setting| cluster.node(3).set(setting));
        cluster.node(3).add_args(&["--join", &nowhere()]);
        start_with(&mut cluster, 3, &[]);
        waits(&mut cluster, 2, "a server with other TLS settings").await;
    }
}

#[tokio::test]
async fn member_with_future_peers_creates_a_cluster_only_if_all_are_empty() {
    let mut cluster = Cluster::prepare(Setup::of(2)).await;
    let future = format!("cluster.future_peers={}", cluster.node(2).peer_url);
    cluster.node(1).set(&future);
    start_with(&mut cluster, 1, &[]);
    waits(&mut cluster, 1, "cluster.future_peers").await;
    join(&mut cluster, 2, 1);
    voters_are(&cluster, 2, &[1, 2]).await;

    cluster.wipe_each([1, 2]);
    cluster.node(2).drop_args("--join");
    standalone(&mut cluster, 2, "v").await;
    cluster.node(1).start();
    has_value(&cluster, 1, "v").await;
}

#[tokio::test]
async fn each_restore_of_one_backup_is_another_cluster_and_its_witness_has_no_values() {
    const VALUE: &str = "only on data members";
    let mut cluster = Cluster::prepare(Setup::of(3)).await;
    standalone(&mut cluster, 1, VALUE).await;
    let mut ids = vec![cluster_id(&cluster, 1).await];
    let file = back_up(&mut cluster, "backup");
    cluster.node(3).set("node.witness=true");
    let mut last_revision = 0;
    for is_witness_restored in [true, false] {
        restore(&mut cluster, 1, &file, &[1, 2, 3]);
        start_with(&mut cluster, 1, &[1, 2, 3]);
        if is_witness_restored {
            restore(&mut cluster, 3, &file, &[1, 2, 3]);
            let snapshot = std::fs::read_dir(cluster.node(3).data_dir.join("snapshots"))
                .unwrap()
                .next()
                .unwrap();
            assert!(!String::from_utf8_lossy(&std::fs::read(snapshot.unwrap().path()).unwrap()).contains(VALUE));
            cluster.node(3).start();
        } else {
            // Two empty members must not outvote the restored member.
            for id in [2, 3] {
                cluster.node(id).start();
                waits(&mut cluster, id, "has a restored member").await;
            }
            cluster.wipe(2);
        }
        restore(&mut cluster, 2, &file, &[1, 2, 3]);
        cluster.node(2).start();
        cluster.all_ready().await;
        ids.push(cluster_id(&cluster, 1).await);
        let first_revision = cluster.status(1).await["revision"].as_u64().unwrap();
        assert!(first_revision > last_revision, "a second restore repeats revision {first_revision}");
        assert!(cluster.put(2, "new", "v").await.unwrap().is_success());
        cluster.same_content(&[1, 2]).await;
        last_revision = first_revision + 1;
        cluster.node(1).kill();
        has_value(&cluster, 2, VALUE).await;
        (1..=3).for_each(|id| cluster.wipe(id));
    }
    assert!(ids[0] != ids[1] && ids[1] != ids[2] && ids[0] != ids[2], "{ids:?}");
}

#[tokio::test]
async fn restored_member_yields_to_its_old_cluster_only_if_that_can_write() {
    let mut cluster = Cluster::start(Setup::of(3)).await;
    assert!(cluster.put(1, "k", "v").await.unwrap().is_success());
    all_registered(&mut cluster).await;
    let file = back_up(&mut cluster, "backup");
    cluster.node(2).kill();
    soon("the quorum loss", async || cluster.status(3).await["leader"].is_null()).await;
    restore(&mut cluster, 1, &file, &[]);
    start_with(&mut cluster, 1, &[]);
    cluster.logs(1, "cluster_mismatch").await;
    has_value(&cluster, 1, "v").await;
    cluster.node(2).start();
    is_blocked(&mut cluster, 1, "lists the address of member 1").await;

    cluster.wipe_each([2, 3]);
    for id in [2, 3] {
        join(&mut cluster, id, 1);
    }
    for id in 1..=3 {
        has_value(&cluster, id, "v").await;
    }
}

#[tokio::test]
async fn claim_does_not_depend_on_the_age_and_ends_with_the_listing() {
    let mut cluster = Cluster::prepare(Setup::of(2)).await;
    for id in [2, 1] {
        standalone(&mut cluster, id, "v").await;
    }
    add_member(&mut cluster, 2).await;
    is_blocked(&mut cluster, 2, "lists the address of member 2").await;
    metcd(&["member", "remove", "2", "--endpoints", &cluster.url(1), "--timeout", "60s"]);
    has_value(&cluster, 2, "v").await;
    assert!(!cluster.node(2).data_dir.join("listed-by.toml").exists());
}

#[tokio::test]
async fn stored_claim_outlasts_the_growth_of_its_cluster() {
    let mut cluster = Cluster::start(Setup::of(3)).await;
    cluster.node(3).kill();
    // Member 3 was the only voter when 0.4.0 stored the claim.
    let claim = old_claim(vec![nowhere(), nowhere()], vec![3]);
    claim.write(&cluster.node(3).data_dir).unwrap();
    cluster.node(3).start();
    is_blocked(&mut cluster, 1, "lists the address of member 3").await;
}

#[tokio::test]
async fn stored_claims_of_earlier_releases_stop_no_member() {
    let mut cluster = Cluster::start(Setup::of(3)).await;
    assert!(cluster.put(1, "k", "v").await.unwrap().is_success());
    // The files of 0.3.0 and 0.4.0.
    for (id, voters) in [(2, Vec::new()), (3, vec![1, 2, 3])] {
        cluster.node(id).kill();
        let claim = old_claim(vec![cluster.node(1).peer_url.clone(), nowhere()], voters);
        claim.write(&cluster.node(id).data_dir).unwrap();
        let file = cluster.node(id).data_dir.join("listed-by.toml");
        cluster.node(id).start();
        has_value(&cluster, id, "v").await;
        soon("the deletion of the file", async || !file.exists()).await;
    }
    for id in 1..=3 {
        assert!(!cluster.node(id).log_text().contains("rejecting requests"));
    }
}

/// Returns an unconfirmed claim of another cluster.
fn old_claim(peer_urls: Vec<String>, voters: Vec<u64>) -> Claim {
    Claim {
        cluster_id: 7,
        peer_urls,
        voters,
        is_confirmed: false,
    }
}

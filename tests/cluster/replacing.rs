//! Member replacement under load.

use std::time::Duration;

use metcd_harness::load::{Writers, check, check_each};
use metcd_harness::{Cluster, SOON, Setup, eventually, nowhere, soon};
use serde_json::json;

use crate::membership::voters_are;

/// Requests a replacement until the status is `wanted`. Retries, because a peer can be briefly unresponsive or an election can intervene.
async fn ask(cluster: &Cluster, requested: u64, remove: u64, (id, peer_url): (u64, &str), timeout: &str, wanted: u16) {
    let body = json!({ "remove": remove, "add": { "id": id, "peer_url": peer_url } });
    let path = format!("/members/replace?timeout={timeout}");
    soon(&format!("status {wanted} for {id} replacing {remove}"), async || {
        let (status, response) = cluster.post(requested, &path, body.clone()).await;
        let is_done = matches!(status, 200 | 202) && response["id"] == id;
        let comes_again = matches!(status, 503 | 504) || response["code"] == "unsafe_change";
        assert!(is_done || comes_again, "{status} {response}");
        status == wanted
    })
    .await;
}

/// Replaces a member with a running member.
pub async fn replace(cluster: &Cluster, requested: u64, remove: u64, add: (u64, &str)) {
    ask(cluster, requested, remove, add, "60s", 200).await;
}

/// Starts a replacement with a member that is not running yet.
async fn begin_to_replace(cluster: &Cluster, requested: u64, remove: u64, add: (u64, &str)) {
    ask(cluster, requested, remove, add, "1s", 202).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replacement_uses_one_joint_change() {
    let mut cluster = Cluster::start(Setup::routine(3).steady()).await;
    let leader = cluster.leader().await;
    let writers = Writers::start_slow(&[cluster.url(leader % 3 + 1)], 8, "w", Duration::from_millis(5));
    writers.progress(50).await;
    // Replace the leader through a follower.
    let requested = leader % 3 + 1;
    let peer_url = cluster.joiner(Some(7)).peer_url.clone();
    cluster.node(7).start();
    replace(&cluster, requested, leader, (7, &peer_url)).await;
    let mut wanted: Vec<u64> = (1..=3).filter(|&id| id != leader).collect();
    wanted.push(7);
    voters_are(&cluster, requested, &wanted).await;
    assert_eq!(cluster.node(leader).ended(SOON).await.code(), Some(1));
    cluster.ready(7).await;
    let record = writers.stop().await;
    assert!(
        record.unknown.is_empty() && record.refused.is_empty(),
        "{:?} {:?}",
        record.unknown.first(),
        record.refused.first()
    );
    check(&cluster, 7, "w", &record).await;
    cluster.same_content(&wanted).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_writes_survive_replacing_the_leader_and_killing_its_successor() {
    let mut cluster = Cluster::start(Setup::routine(3)).await;
    let leader = cluster.leader().await;
    let (requested, dies) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    let peer_url = cluster.joiner(Some(7)).peer_url.clone();
    let writers = Writers::start(&[cluster.url(requested)], 16, "w");
    writers.progress(100).await;
    cluster.node(7).start();
    replace(&cluster, requested, leader, (7, &peer_url)).await;
    let mut voters = [requested, dies, 7];
    voters.sort_unstable();
    voters_are(&cluster, requested, &voters).await;
    // Earlier writes now have a majority only with the new member or the leader that is killed next.
    cluster.have_lead(requested, dies).await;
    writers.progress(100).await;
    cluster.node(dies).kill();
    writers.progress(100).await;
    let record = writers.stop().await;
    assert!(record.unknown.is_empty(), "{:?}", record.unknown.first());
    assert!(record.refused.is_empty(), "{:?}", record.refused.first());
    assert_eq!(cluster.node(leader).ended(SOON).await.code(), Some(1));
    check_each(&cluster, &[requested, 7], "w", &record).await;
    cluster.start_member(dies).await;
    check(&cluster, dies, "w", &record).await;
    cluster.same_content(&voters).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn existing_member_can_replace_another_member() {
    let mut cluster = Cluster::start(Setup::routine(3).steady()).await;
    let leader = cluster.leader().await;
    let peer_url = cluster.joiner(Some(4)).peer_url.clone();
    cluster.start_member(4).await;
    replace(&cluster, 4, leader, (4, &peer_url)).await;
    let rest: Vec<u64> = (1..=4).filter(|&id| id != leader).collect();
    voters_are(&cluster, 4, &rest).await;
    assert_eq!(cluster.node(leader).ended(SOON).await.code(), Some(1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_promoted_before_the_request_can_be_a_replacement() {
    let mut cluster = Cluster::start(Setup::of(3).steady()).await;
    let leader = cluster.leader().await;
    let peer_url = cluster.joiner(Some(7)).peer_url.clone();
    cluster.node(7).start();
    voters_are(&cluster, leader, &[1, 2, 3, 7]).await;
    let gone = leader % 3 + 1;
    replace(&cluster, leader, gone, (7, &peer_url)).await;
    let wanted: Vec<u64> = [1, 2, 3, 7].into_iter().filter(|&id| id != gone).collect();
    voters_are(&cluster, leader, &wanted).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn next_leader_completes_a_pending_replacement() {
    let mut cluster = Cluster::start(Setup::routine(3).steady()).await;
    let leader = cluster.leader().await;
    let (gone, stays) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    assert!(cluster.put(gone, "k", "v").await.unwrap().is_success());
    let peer_url = cluster.joiner(Some(7)).peer_url.clone();
    begin_to_replace(&cluster, stays, gone, (7, &peer_url)).await;
    cluster.node(leader).kill();
    // The new leader continues without another request.
    cluster.node(7).start();
    let mut wanted = [leader, stays, 7];
    wanted.sort_unstable();
    voters_are(&cluster, stays, &wanted).await;
    assert_eq!(cluster.node(gone).ended(SOON).await.code(), Some(1));
    cluster.ready(7).await;
    assert_eq!(cluster.get(7, "k").await, (200, "v".to_owned()));
    cluster.start_member(leader).await;
    voters_are(&cluster, leader, &wanted).await;
    assert!(cluster.put(leader, "k", "w").await.unwrap().is_success());
    cluster.same_content(&wanted).await;
}

/// Otherwise a three-member cluster would shrink to two.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_cannot_replace_two_members() {
    let mut cluster = Cluster::start(Setup::of(3).steady()).await;
    let leader = cluster.leader().await;
    let (first, second) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    let peer_url = cluster.joiner(Some(4)).peer_url.clone();
    begin_to_replace(&cluster, leader, first, (4, &peer_url)).await;
    let body = json!({ "remove": second, "add": { "id": 4, "peer_url": peer_url } });
    for on in [leader, second] {
        let (status, response) = cluster.post(on, "/members/replace", body.clone()).await;
        assert_eq!((status, &response["code"]), (409, &json!("change_in_progress")), "{response}");
    }
    cluster.node(4).start();
    replace(&cluster, leader, first, (4, &peer_url)).await;
    voters_are(&cluster, leader, &[leader.min(second), leader.max(second), 4]).await;
}

/// Otherwise a three-member cluster would grow to four voters.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_cannot_be_replaced_by_two_members() {
    let mut cluster = Cluster::start(Setup::of(3).steady()).await;
    let leader = cluster.leader().await;
    let gone = leader % 3 + 1;
    let newcomers = [7, 8].map(|id| (id, cluster.joiner(Some(id)).peer_url.clone()));
    let replace = async |(id, peer_url): &(u64, String)| {
        let body = json!({ "remove": gone, "add": { "id": id, "peer_url": peer_url } });
        cluster.post(leader, "/members/replace?timeout=1s", body).await
    };
    // Retry both requests after a timeout.
    let at = eventually("one accepted and one rejected replacement", SOON, async || {
        let responses = tokio::join!(replace(&newcomers[0]), replace(&newcomers[1]));
        let responses = [responses.0, responses.1];
        let at = responses.iter().position(|(status, _)| *status == 202)?;
        let (status, rejected) = &responses[1 - at];
        assert_ne!(*status, 202, "both were accepted: {rejected}");
        let advice = format!("DELETE /members/{}", newcomers[at].0);
        let is_advised = rejected["code"] == "change_in_progress" && rejected["detail"].as_str()?.contains(&advice);
        is_advised.then_some(at)
    })
    .await;
    let (taken, (other, peer_url)) = (newcomers[at].0, &newcomers[1 - at]);

    // Cancelling the pending replacement allows the other request.
    let (status, response) = cluster.delete(leader, &format!("/members/{taken}")).await;
    assert_eq!(status, 200, "{response}");
    begin_to_replace(&cluster, leader, gone, (*other, peer_url)).await;
    cluster.node(*other).start();
    let mut wanted: Vec<u64> = (1..=3).filter(|&id| id != gone).collect();
    wanted.push(*other);
    voters_are(&cluster, leader, &wanted).await;
}

/// Of two concurrent requests with the same existing voter, only one succeeds.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn existing_voter_cannot_replace_two_members() {
    let mut cluster = Cluster::start(Setup::of(3).steady()).await;
    let leader = cluster.leader().await;
    let peer_url = cluster.joiner(Some(7)).peer_url.clone();
    cluster.node(7).start();
    voters_are(&cluster, leader, &[1, 2, 3, 7]).await;
    let others = [leader % 3 + 1, (leader + 1) % 3 + 1];
    let replace = async |remove: u64| {
        let body = json!({ "remove": remove, "add": { "id": 7, "peer_url": peer_url } });
        eventually("a response to the replacement", SOON, async || {
            let responded = cluster.post(leader, "/members/replace", body.clone()).await;
            // A peer can be briefly unresponsive.
            (responded.1["code"] != "unsafe_change").then_some(responded)
        })
        .await
    };
    let (one, two) = tokio::join!(replace(others[0]), replace(others[1]));
    let mut statuses = [one.0, two.0];
    statuses.sort_unstable();
    assert_eq!(statuses, [200, 409], "{one:?} {two:?}");
    let stays = if one.0 == 409 { others[0] } else { others[1] };
    let mut wanted = vec![leader, stays, 7];
    wanted.sort_unstable();
    voters_are(&cluster, leader, &wanted).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_url_of_a_member_is_not_a_peer_url() {
    let cluster = Cluster::start(Setup::of(1)).await;
    let client_url = nowhere();
    let body = json!({ "peer_url": nowhere(), "client_url": client_url, "role": "learner" });
    let (status, response) = cluster.post(1, "/members", body).await;
    assert_eq!(status, 201, "{response}");
    let body = json!({ "peer_url": client_url });
    let (status, response) = cluster.post(1, "/members", body).await;
    assert_eq!(status, 409, "{response}");
    assert!(
        response["detail"].as_str().unwrap().contains("is the client URL of member 2"),
        "{response}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn initial_voter_cannot_be_a_replacement() {
    let cluster = Cluster::start(Setup::of(3)).await;
    let peer_url = cluster.nodes[2].peer_url.clone();
    for add in [json!({ "id": 3, "peer_url": peer_url }), json!({ "peer_url": peer_url })] {
        let body = json!({ "remove": 2, "add": add });
        let (status, response) = cluster.post(1, "/members/replace", body).await;
        assert_eq!((status, &response["code"]), (409, &json!("member_exists")), "{response}");
    }
    voters_are(&cluster, 1, &[1, 2, 3]).await;
}

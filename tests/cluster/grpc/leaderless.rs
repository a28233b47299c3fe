//! The error `no leader` of the lease calls, after which a holder can resign.

use metcd_harness::{Cluster, SOON, Setup, eventually, soon};
use serde_json::json;

const NO_LEADER: &str = "etcdserver: no leader";

/// Returns the response of the JSON gateway to a call about lease 7.
async fn call(cluster: &Cluster, id: u64, method: &str, timeout: Option<&str>) -> String {
    let mut request = cluster.http.post(format!("{}/v3/lease/{method}", cluster.url(id)));
    if let Some(timeout) = timeout {
        request = request.header("Grpc-Timeout", timeout);
    }
    let response = request.timeout(4 * SOON).json(&json!({"ID": 7, "TTL": 3600})).send().await;
    response.unwrap().text().await.unwrap()
}

async fn start_with_lease(setup: Setup) -> Cluster {
    let cluster = Cluster::start(setup).await;
    soon("the lease", async || {
        call(&cluster, 1, "grant", None).await.contains("already exists")
    })
    .await;
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lease_calls_on_an_isolated_member_report_no_leader() {
    for is_secured in [false, true] {
        let setup = Setup::of(3)
            .proxied()
            .secured(is_secured)
            .peer_tls(crate::secured::peer_tls)
            .set("limits.request_timeout=2s");
        let cluster = start_with_lease(setup).await;
        // Both the leader and its followers lose the quorum.
        cluster.links.isolate(1, &[2, 3]);
        cluster.links.isolate(2, &[1, 3]);
        let check = async |id| {
            // A call that begins together with the partition can still succeed or time out.
            eventually(NO_LEADER, 2 * SOON, async || {
                call(&cluster, id, "keepalive", None).await.contains(NO_LEADER).then_some(())
            })
            .await;
            let (renewal, query, patient, list) = tokio::join!(
                call(&cluster, id, "keepalive", None),
                call(&cluster, id, "timetolive", None),
                call(&cluster, id, "timetolive", Some("50S")),
                call(&cluster, id, "leases", None),
            );
            for response in [renewal, query, patient] {
                assert!(response.contains(NO_LEADER), "{response}");
            }
            assert!(list.contains("request timed out"), "{list}");
        };
        tokio::join!(check(1), check(2), check(3));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lease_calls_outlast_an_election_that_is_longer_than_the_request_timeout() {
    let mut cluster = start_with_lease(Setup::of(3).steady().set("limits.request_timeout=1s")).await;
    let leader = cluster.leader().await;
    let follower = leader % 3 + 1;
    cluster.node(leader).pause();
    let (renewal, query, hasty) = tokio::join!(
        call(&cluster, follower, "keepalive", None),
        call(&cluster, follower, "timetolive", None),
        call(&cluster, follower, "timetolive", Some("1S")),
    );
    assert!(renewal.contains(r#""TTL":"3"#), "{renewal}");
    assert!(query.contains(r#""grantedTTL":"3600""#), "{query}");
    assert!(!hasty.contains(NO_LEADER), "{hasty}");
}

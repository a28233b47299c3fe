//! The procedures of docs/standby-site.md: three voters, and two permanent learners at a distance of 100 ms.

mod goals;

use std::time::{Duration, Instant};

use metcd_harness::load::{Record, Writers, check_each, value_of};
use metcd_harness::{Cluster, SOON, Setup, eventually, soon};
use reqwest::Method;
use serde_json::json;

use crate::figures::sample;
use crate::membership::{remove, voters_are};

const VOTERS: [u64; 3] = [1, 2, 3];
const LEARNERS: [u64; 2] = [4, 5];
const ROUND_TRIP: Duration = Duration::from_millis(100);
/// Keeps the load of a test low.
const PAUSE: Duration = Duration::from_millis(10);

async fn add_learners(cluster: &mut Cluster) {
    cluster.links.set_remote_site(&LEARNERS, ROUND_TRIP);
    for id in LEARNERS {
        let learner = json!({"id": id, "peer_url": cluster.joiner(Some(id)).peer_url, "role": "learner"});
        soon("the learner to be added", async || {
            let (status, _) = cluster.post(1, "/members", learner.clone()).await;
            matches!(status, 200 | 201)
        })
        .await;
        cluster.node(id).start();
    }
    cluster.all_ready().await;
}

/// Returns the value and the age from a serializable read.
async fn read_locally(cluster: &Cluster, id: u64, key: &str) -> (String, Option<Duration>) {
    let url = format!("{}/{key}?consistency=serializable", cluster.url(id));
    let response = cluster.http.get(url).send().await.unwrap();
    let age = response.headers().get("metcd-data-age");
    let age = age.map(|age| Duration::from_secs_f64(age.to_str().unwrap().parse().unwrap()));
    (response.text().await.unwrap(), age)
}

/// Writes a key at the first site, and returns a time after the acknowledgement.
async fn put(cluster: &Cluster, key: &str, value: &str) -> Instant {
    eventually("a put", SOON, async || {
        cluster.put(1, key, value).await.ok()?.is_success().then(Instant::now)
    })
    .await
}

/// Moves the cluster to the second site while clients write there.
async fn planned_move(cluster: &mut Cluster) -> Record {
    let writers = Writers::start_slow(&LEARNERS.map(|id| cluster.url(id)), 8, "move/", PAUSE);
    writers.progress(8).await;
    for id in LEARNERS {
        soon("the promotion", async || {
            let (status, _) = cluster.call(Method::POST, 1, &format!("/members/{id}/promote"), None).await;
            status == 200
        })
        .await;
    }
    cluster.have_lead(1, 4).await;
    for id in VOTERS {
        let (status, response) = remove(cluster, 4, id).await;
        assert!(status < 300, "{response}");
    }
    voters_are(cluster, 4, &LEARNERS).await;
    for id in VOTERS {
        cluster.node(id).ended(SOON).await;
    }
    writers.progress(8).await;
    let record = writers.stop().await;
    check_each(cluster, &LEARNERS, "move/", &record).await;
    record
}

/// The result of [`takeover`].
struct Takeover {
    /// The recovered member.
    id: u64,
    /// From the loss of the first site to the first write.
    outage: Duration,
    lost_writes: usize,
}

/// Disconnects the first site while clients write there, and recovers a learner. For the learners, this equals the loss of that site.
async fn takeover(cluster: &mut Cluster) -> Takeover {
    let writers = Writers::start_slow(&VOTERS.map(|id| cluster.url(id)), 4, "takeover/", PAUSE);
    writers.progress(40).await;
    let replicated = put(cluster, "replicated", "yes").await;
    for id in LEARNERS {
        confirmed_after(cluster, id, replicated).await;
    }
    let lost_at = Instant::now();
    LEARNERS.iter().for_each(|&id| cluster.links.isolate(id, &VOTERS));
    let record = writers.stop().await;

    let mut positions = Vec::new();
    for id in LEARNERS {
        let status = cluster.status(id).await;
        positions.push((status["applied_index"].as_u64().unwrap(), status["revision"].as_u64().unwrap(), id));
        cluster.node(id).terminate();
    }
    let (_, served_revision, id) = positions.into_iter().max().unwrap();
    for id in LEARNERS {
        cluster.node(id).ended(SOON).await;
    }
    let node = cluster.node(id);
    let recovered = node.recover();
    assert_eq!(recovered.code, 0, "{}", recovered.stderr);
    node.drop_args("--join");
    node.start();
    cluster.put_soon(id, "recovered", "yes").await;
    let outage = lost_at.elapsed();

    // The recovered writes are a prefix of the acknowledged writes, and include all that the learner has served.
    let found = cluster.all(id, "takeover/").await;
    let (kept, lost): (Vec<_>, Vec<_>) = record.acknowledged.iter().partition(|(key, _)| found.contains_key(*key));
    let last_kept = kept.iter().map(|(_, revision)| **revision).max().unwrap().max(served_revision);
    assert!(lost.iter().all(|(_, revision)| **revision > last_kept), "{last_kept}: {lost:?}");
    for (key, (value, _)) in &found {
        assert!(*value == value_of(key) && (record.acknowledged.contains_key(key) || record.unknown.contains(key)));
    }
    assert_eq!(cluster.get(id, "replicated").await.1, "yes");
    let lost_writes = lost.len();
    Takeover { id, outage, lost_writes }
}

/// Waits until the age proves that a member has all writes from before `time`.
async fn confirmed_after(cluster: &Cluster, id: u64, time: Instant) {
    eventually("a small age", SOON, async || {
        let elapsed = time.elapsed();
        read_locally(cluster, id, "k").await.1.filter(|age| *age < elapsed)
    })
    .await;
}

/// Checks that a member lacks the write of `k`, and that each report of its age admits this for longer than one confirmation takes.
async fn assert_stale(cluster: &Cluster, id: u64, old: &str, written: Instant) {
    soon("the age to grow", async || {
        let elapsed = written.elapsed();
        let (value, age) = read_locally(cluster, id, "k").await;
        let of_status = cluster.status(id).await["data_age_seconds"].as_f64().unwrap();
        assert!(value == old && age.unwrap() >= elapsed, "{value}: {age:?} after {elapsed:?}");
        assert!(of_status >= elapsed.as_secs_f64());
        elapsed > Duration::from_millis(1200)
    })
    .await;
    assert!(sample(cluster, id, "metcd_data_age_seconds").await.unwrap() > 1.2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn age_covers_each_missing_write_and_the_first_site_does_not_wait() {
    let mut cluster = Cluster::start(Setup::default().proxied()).await;
    add_learners(&mut cluster).await;
    let written = put(&cluster, "k", "1").await;
    for id in cluster.ids() {
        confirmed_after(&cluster, id, written).await;
        assert_eq!(read_locally(&cluster, id, "k").await.0, "1");
    }
    let linearizable = cluster.http.get(format!("{}/k", cluster.url(4))).send().await.unwrap();
    assert!(!linearizable.headers().contains_key("metcd-data-age"));

    // Member 4 still receives heartbeats, and member 5 receives nothing.
    cluster.links.starve(&[4]);
    cluster.links.isolate(5, &VOTERS);
    let written = put(&cluster, "k", "2").await;
    tokio::join!(assert_stale(&cluster, 4, "1", written), assert_stale(&cluster, 5, "1", written));

    // After a restart, the member cannot know the age.
    cluster.node(5).restart();
    let age = eventually("a local read", SOON, async || {
        let is_serving = cluster.get(5, "k?consistency=serializable").await.0 != 0;
        let (value, age) = if is_serving {
            read_locally(&cluster, 5, "k").await
        } else {
            return None;
        };
        (value == "1" || value.contains("not_found")).then_some(age)
    });
    assert_eq!(age.await, None);

    cluster.links.starve(&[]);
    cluster.links.heal();
    for id in LEARNERS {
        confirmed_after(&cluster, id, written).await;
        assert_eq!(read_locally(&cluster, id, "k").await.0, "2");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn planned_move_from_a_site_with_a_witness_loses_no_write() {
    let mut cluster = Cluster::prepare(Setup::routine(3).proxied()).await;
    cluster.node(3).set("node.witness=true");
    cluster.start_all().await;
    add_learners(&mut cluster).await;
    assert!(cluster.status(3).await["data_age_seconds"].is_null());
    let id = cluster.status(1).await["cluster_id"].clone();
    planned_move(&mut cluster).await;
    assert_eq!(cluster.status(5).await["cluster_id"], id);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn takeover_keeps_a_prefix_of_the_writes_and_survives_the_return_of_the_first_site() {
    let mut cluster = Cluster::start(Setup::default().engines("raft-engine", "sled").proxied()).await;
    add_learners(&mut cluster).await;
    let (_, lease) = cluster.post(1, "/v1/leases", json!({"ttl": 3600})).await;
    let Takeover { id, .. } = takeover(&mut cluster).await;
    let lease = format!("v1/leases/{}", lease["id"].as_str().unwrap());
    assert_eq!(cluster.get(id, &lease).await.0, 200);

    // The first site has kept its quorum, so the recovered cluster yields until the operator decides.
    put(&cluster, "k", "only at the first site").await;
    cluster.links.heal();
    let claim = cluster.node(id).data_dir.join("listed-by.toml");
    soon("the conflict", async || {
        claim.exists() && cluster.get(id, "recovered").await.0 == 503
    })
    .await;
    assert_eq!(cluster.get(1, "recovered").await.0, 404);
    VOTERS.iter().for_each(|&id| cluster.node(id).kill());
    soon("the new cluster to serve again", async || {
        // A probe in flight can record the conflict again.
        let _ = std::fs::remove_file(&claim);
        cluster.get(id, "recovered").await.1 == "yes"
    })
    .await;

    cluster.node(1).start();
    soon("a restarted old member to reject requests", async || {
        let (status, body) = cluster.get(1, "k?consistency=serializable").await;
        status == 503 && body.contains("`metcd recover` has replaced")
    })
    .await;
    assert!(cluster.put(id, "k", "new").await.unwrap().is_success());
}

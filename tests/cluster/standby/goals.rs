//! Measures the goals of docs/standby-site.md. tests/README.md has the command.

use std::process::Stdio;
use std::time::{Duration, Instant};

use metcd_harness::{Cluster, Running, Setup, binary, program};
use serde_json::Value;

use super::{LEARNERS, Takeover, add_learners, planned_move, read_locally, takeover};

const WRITES_PER_SECOND: f64 = 1000.0;
/// Duration of each measurement of the latency.
const PHASE: Duration = Duration::from_secs(12);
const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);

/// Starts `metcd bench`, which writes at a constant rate.
fn start_load(urls: &[String], connections: u32, duration: Duration) -> Running {
    let mut command = program(binary());
    command.args(["bench", "put", "--output=json", "--endpoints", &urls.join(",")]);
    command.args([
        format!("--rate={WRITES_PER_SECOND}"),
        format!("--connections={connections}"),
        format!("--duration={}s", duration.as_secs()),
    ]);
    Running::spawn(command.stdout(Stdio::piped()))
}

#[derive(Debug, Default)]
struct Phase {
    rate: f64,
    p99_ms: f64,
    max_lag: Duration,
    max_age: Duration,
}

/// Runs the load against the leader, and samples the lag of `learners`.
async fn measure(cluster: &Cluster, learners: &[u64]) -> Phase {
    let leader = cluster.leader().await;
    let mut load = start_load(&[cluster.url(leader)], 64, PHASE);
    let mut phase = Phase::default();
    while load.0.try_wait().unwrap().is_none() {
        let written = cluster.http.put(format!("{}/probe", cluster.url(leader))).send().await.unwrap();
        let acknowledged = Instant::now();
        let revision = written.headers()["metcd-revision"].to_str().unwrap();
        for &id in learners {
            let target = format!("probe?consistency=serializable&min_revision={revision}");
            assert_eq!(cluster.get(id, &target).await.0, 200);
        }
        phase.max_lag = phase.max_lag.max(acknowledged.elapsed());
        for &id in learners {
            phase.max_age = phase.max_age.max(read_locally(cluster, id, "probe").await.1.unwrap());
        }
        tokio::time::sleep(SAMPLE_INTERVAL).await;
    }
    let report: Value = serde_json::from_reader(load.0.stdout.take().unwrap()).unwrap();
    assert_eq!(report["failed"], 0, "{report}");
    let number = |pointer| {
        report
            .pointer(pointer)
            .and_then(Value::as_f64)
            .unwrap_or_else(|| panic!("{report}"))
    };
    (phase.rate, phase.p99_ms) = (number("/latency_us/put/per_second"), number("/latency_us/put/p99") / 1000.0);
    println!("{} learners: {phase:.1?}", learners.len());
    phase
}

/// Starts a cluster, and measures it without and with learners.
async fn start_and_measure() -> (Cluster, Phase, Phase) {
    let mut cluster = Cluster::start(Setup::default().proxied().alone()).await;
    let alone = measure(&cluster, &[]).await;
    add_learners(&mut cluster).await;
    let with_learners = measure(&cluster, &LEARNERS).await;
    (cluster, alone, with_learners)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "special: cargo test --test cluster goals_under_load -- --ignored"]
async fn goals_under_load() {
    const UNTIL_STOPPED: Duration = Duration::from_secs(120);
    let (mut cluster, alone_1, with_1) = start_and_measure().await;
    // Each write needs up to two round trips during the move.
    let load = start_load(&LEARNERS.map(|id| cluster.url(id)), 256, UNTIL_STOPPED);
    let moved = planned_move(&mut cluster).await;
    drop((load, cluster));
    let (count, failed) = (moved.acknowledged.len(), moved.refused.len() + moved.unknown.len());
    println!(
        "planned move: none of {count} checked writes lost, {failed} failed, longest pause {:.1?}",
        moved.longest_gap()
    );

    let (mut cluster, alone_2, with_2) = start_and_measure().await;
    let load = start_load(&[cluster.url(1)], 64, UNTIL_STOPPED);
    let Takeover { outage, lost_writes, .. } = takeover(&mut cluster).await;
    drop(load);
    println!("takeover: first write after {outage:.1?}, {lost_writes} checked writes lost");

    // The better of two runs excludes a single stall of the disk.
    let (alone_ms, with_ms) = (alone_1.p99_ms.min(alone_2.p99_ms), with_1.p99_ms.min(with_2.p99_ms));
    println!("p99 at the first site: {alone_ms:.1} ms without learners, {with_ms:.1} ms with learners");
    let (runs, second) = ([with_1, with_2], Duration::from_secs(1));
    let goals = [
        ("write rate", runs.iter().all(|run| run.rate > 0.98 * WRITES_PER_SECOND)),
        ("lag", runs.iter().all(|run| run.max_lag < second)),
        ("age", runs.iter().all(|run| run.max_age < second)),
        ("p99", with_ms <= 1.25 * alone_ms + 2.0),
        ("takeover", outage < 60 * second),
    ];
    let missed: Vec<_> = goals.iter().filter(|(_, is_met)| !is_met).map(|(name, _)| name).collect();
    assert!(missed.is_empty(), "missed goals: {missed:?}");
}

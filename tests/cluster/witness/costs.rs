//! Measures the memory and the disk writes of a witness. tests/README.md has the command.

use std::time::Duration;

use super::{WITNESS, start_pair, wait_for_standby};
use metcd_harness::load::Writers;
use metcd_harness::{Cluster, Setup};

/// Duration of each load. It includes one refresh of the witness.
const PHASE: Duration = Duration::from_secs(65);

/// Returns a number from a file in `/proc/PID`.
fn read_proc(cluster: &mut Cluster, id: u64, file: &str, field: &str) -> f64 {
    let text = std::fs::read_to_string(format!("/proc/{}/{file}", cluster.node(id).pid())).unwrap();
    let line = text.lines().find_map(|line| line.strip_prefix(field)).unwrap();
    line.split_whitespace().next().unwrap().parse().unwrap()
}

/// Prints the costs of the witness under one load.
async fn measure(cluster: &mut Cluster, name: &str, writers: usize, pause: Duration) {
    let written = |cluster: &mut Cluster| [1, WITNESS].map(|id| read_proc(cluster, id, "io", "write_bytes:") / 1e6);
    let memory = |cluster: &mut Cluster, field| read_proc(cluster, WITNESS, "status", field) * 1024.0 / 1e6;
    let before = written(cluster);
    cluster.node(WITNESS).forget_peak();
    let load = Writers::start_slow(&[cluster.url(1)], writers, name, pause);
    tokio::time::sleep(PHASE).await;
    let puts = load.stop().await.acknowledged.len() as u64 / PHASE.as_secs();
    let after = written(cluster);
    println!(
        "{name}: {puts} puts per second; disk writes: member {:.2} MB, witness {:.2} MB; memory of the witness: peak {:.1} MB, heap {:.1} MB",
        after[0] - before[0],
        after[1] - before[1],
        memory(cluster, "VmHWM:"),
        memory(cluster, "RssAnon:"),
    );
}

#[tokio::test]
#[ignore = "special: cargo test --test cluster memory_and_disk_writes -- --ignored"]
async fn memory_and_disk_writes() {
    let mut cluster = start_pair(Setup::default()).await;
    wait_for_standby(&cluster).await;
    measure(&mut cluster, "light", 1, Duration::from_millis(100)).await;
    measure(&mut cluster, "heavy", 16, Duration::ZERO).await;
    cluster.node(2).kill();
    measure(&mut cluster, "light-one-member-down", 1, Duration::from_millis(100)).await;
    measure(&mut cluster, "heavy-one-member-down", 16, Duration::ZERO).await;
}

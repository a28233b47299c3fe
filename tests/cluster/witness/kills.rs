//! Kills the members of a pair with a witness under write load. tests/README.md has the command.

use std::time::{Duration, Instant};

use super::{WITNESS, start_pair, wait_for_standby};
use metcd_harness::Setup;
use metcd_harness::load::{Writers, check};

/// Limit of the median pause in the long run.
const MAX_MEDIAN_PAUSE: Duration = Duration::from_secs(2);

/// The role of the killed member, and how it fails.
#[derive(Debug, Clone, Copy)]
enum Failure {
    /// SIGKILL closes the ports of the leader.
    LeaderCrash,
    FollowerCrash,
    /// SIGSTOP precedes SIGKILL, so that the peers get no response, as after a power failure.
    LeaderSilence,
    FollowerSilence,
    WitnessCrash,
}

/// Runs the failures in turn and checks all writes. Returns the longest time without an acknowledged write for each failure.
async fn run(failures: impl Iterator<Item = Failure>) -> Vec<Duration> {
    use Failure::{FollowerCrash, FollowerSilence, LeaderCrash, LeaderSilence, WitnessCrash};
    let mut cluster = start_pair(Setup::routine(3)).await;
    let (mut pauses, mut records) = (Vec::new(), Vec::new());
    for (round, failure) in failures.enumerate() {
        wait_for_standby(&cluster).await;
        let leader = cluster.leader_of(&[1, 2]).await;
        let (victim, survivor) = match failure {
            LeaderCrash | LeaderSilence => (leader, 3 - leader),
            FollowerCrash | FollowerSilence => (3 - leader, leader),
            WitnessCrash => (WITNESS, leader),
        };
        let prefix = format!("r{round}-");
        let writers = Writers::start_slow(&[cluster.url(1), cluster.url(2)], 4, &prefix, Duration::from_millis(5));
        writers.progress(20).await;
        match failure {
            LeaderSilence | FollowerSilence => cluster.node(victim).pause(),
            LeaderCrash | FollowerCrash | WitnessCrash => cluster.node(victim).kill(),
        }
        writers.progress(40).await;
        cluster.node(victim).kill();
        let record = writers.stop().await;
        check(&cluster, survivor, &prefix, &record).await;
        pauses.push(record.longest_gap());
        records.push((prefix, record));
        cluster.node(victim).start();
        cluster.all_ready().await;
    }
    for (prefix, record) in &records {
        check(&cluster, 1, prefix, record).await;
        check(&cluster, 2, prefix, record).await;
    }
    cluster.same_content(&[1, 2]).await;
    let writes: usize = records.iter().map(|(_, record)| record.acknowledged.len()).sum();
    println!("{} kills, {writes} acknowledged writes, none lost", pauses.len());
    pauses
}

#[tokio::test]
async fn loss_of_any_member_loses_no_acknowledged_write() {
    let failures = [Failure::LeaderCrash, Failure::FollowerSilence, Failure::WitnessCrash];
    println!("pauses: {:?}", run(failures.into_iter()).await);
}

#[tokio::test]
#[ignore = "special: cargo test --test cluster many_kills -- --ignored"]
async fn many_kills() {
    use Failure::{FollowerCrash, FollowerSilence, LeaderCrash, LeaderSilence};
    let kills: usize = std::env::var("METCD_WITNESS_KILLS").map_or(100, |text| text.parse().unwrap());
    let kinds = [LeaderCrash, FollowerCrash, LeaderSilence, FollowerSilence];
    let begun = Instant::now();
    let pauses = run(kinds.into_iter().cycle().take(kills)).await;
    for (position, kind) in kinds.iter().enumerate().take(kills) {
        let mut of_kind: Vec<Duration> = pauses.iter().copied().skip(position).step_by(kinds.len()).collect();
        of_kind.sort_unstable();
        let (median, longest) = (of_kind[of_kind.len() / 2], of_kind[of_kind.len() - 1]);
        println!(
            "{kind:?}: {} kills, median pause {median:.2?}, longest {longest:.2?}",
            of_kind.len()
        );
        assert!(median <= MAX_MEDIAN_PAUSE, "the median pause exceeds {MAX_MEDIAN_PAUSE:?}");
    }
    println!("duration: {:.0?}", begun.elapsed());
}

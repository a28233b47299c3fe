//! `scripts/chaos --backup`: a continuous backup to a destination with faults of its own.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use metcd_harness::load::Writers;
use metcd_harness::{Cluster, Setup};
use tokio::task::JoinHandle;

use crate::Seed;
use crate::backup::s3::S3Server;
use crate::backup::store::Store;
use crate::backup::{caught_up, check_random_revisions};

const MAX_LAG: Duration = Duration::from_secs(2);

pub struct Backups {
    _server: Option<S3Server>,
    /// Injects faults, and returns the store and the number of faults.
    faults: JoinHandle<(Store, u64)>,
    stop: Arc<AtomicBool>,
}

impl Backups {
    /// Starts a destination of the kind `s3` or `directory`, and adds it to the configuration.
    pub async fn start(kind: &str, setup: Setup, seed: u64) -> (Backups, Setup) {
        let server = match kind {
            "s3" => Some(S3Server::start().await.expect("SeaweedFS is installed")),
            _ => None,
        };
        let mut store = match &server {
            Some(server) => Store::s3(server, "backups", "chaos").await.encrypted(),
            None => Store::directory().encrypted(),
        };
        let setup = store
            .configure(setup)
            .set(&format!("backup.max_lag={}s", MAX_LAG.as_secs()))
            .set("backup.full_interval=20s");
        let stop = Arc::new(AtomicBool::new(false));
        let is_stopped = stop.clone();
        let faults = tokio::spawn(async move {
            let (mut seed, mut count) = (Seed(seed), 0);
            while !is_stopped.load(Ordering::Relaxed) {
                tokio::time::sleep(Duration::from_millis(2_000 + seed.below(6_000))).await;
                store.inject(Some(store.faults()[seed.below(store.faults().len() as u64) as usize]));
                tokio::time::sleep(Duration::from_millis(seed.below(5_000))).await;
                store.inject(None);
                count += 1;
            }
            (store, count)
        });
        (
            Backups {
                _server: server,
                faults,
                stop,
            },
            setup,
        )
    }

    /// Restores random moments. Then kills all members under load, and measures the loss.
    pub async fn check(self, cluster: &mut Cluster, moments: u64, seed: u64) {
        self.stop.store(true, Ordering::Relaxed);
        let (store, faults) = self.faults.await.unwrap();
        let (mut seed, end) = (Seed(seed), caught_up(cluster).await);
        let periods = store.windows().await.len();
        let restorable = check_random_revisions(cluster, &store, moments, &mut seed).await;
        println!(
            "backup: {faults} faults of the destination; {restorable} of {end} revisions in {periods} periods; {moments} restored with the hash of the cluster"
        );

        let writers = Writers::start_on(cluster, 8, "last", Duration::ZERO);
        tokio::time::sleep(3 * MAX_LAG + Duration::from_millis(seed.below(2_000))).await;
        let killed_at = Instant::now();
        cluster.nodes.iter_mut().for_each(|node| node.kill());
        let record = writers.stop().await;
        let (revision, _) = store.restore(&[]).await.unwrap();
        // The writers are closed loops, so the order of their acknowledgements is nearly that of the revisions.
        let saved = record.acknowledged.values().filter(|written| **written <= revision).count();
        let mut times = record.acknowledged_at;
        times.sort_unstable();
        let lost = times
            .get(saved)
            .map_or(Duration::ZERO, |oldest| killed_at.saturating_duration_since(*oldest));
        println!("backup: {lost:?} of writes are missing after kill -9 of all members, with backup.max_lag = {MAX_LAG:?}");
        assert!(lost <= MAX_LAG, "the machine may be overloaded");
    }
}

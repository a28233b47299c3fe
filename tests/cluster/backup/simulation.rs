//! Seeded faults of a simulated bucket, of leaders and of volumes, with real members. After each step, the oracle checks a frozen copy of the
//! bucket: each listed moment restores a state that has existed, and a status without changes at risk is true.
//!
//! `METCD_BACKUP_SEEDS="1 2 3"` selects the seeds, and `METCD_CHAOS_BIN` another program.

use std::collections::BTreeSet;
use std::time::Duration;

use metcd_harness::{Cluster, SOON, Setup, assert_contains, copy_dir, eventually};
use reqwest::Method;
use serde_json::{Value, json};

use super::bucket::Content;
use super::store::Store;
use super::{live_hash, put};
use crate::Seed;

const STEPS: usize = 6;
/// Time in which the backup must have handled a fault.
const REACTION: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy)]
enum Step {
    /// The bucket becomes locked, and loses the responses to the next objects.
    LoseResponses,
    Unlock,
    /// A lifecycle rule archives the oldest object of each directory.
    ArchiveOldest,
    /// The newest manifest is archived while all members are down.
    ArchiveNewest,
    /// A lifecycle rule deletes the owner records.
    ExpireOwners,
    /// A lifecycle rule deletes the oldest objects of one directory.
    Expire,
    TransferLeadership,
    KillLeader,
    /// The bucket rejects the credentials of the leader.
    DenyLeader,
    /// The followers crash during an outage of the bucket.
    LoseQuorum,
    /// All members return to a snapshot of their volumes, continue and compact the history.
    RollBack,
}

use Step::*;

const ALL: [Step; 11] = [
    LoseResponses,
    Unlock,
    ArchiveOldest,
    ArchiveNewest,
    ExpireOwners,
    Expire,
    TransferLeadership,
    KillLeader,
    DenyLeader,
    LoseQuorum,
    RollBack,
];

struct World {
    cluster: Cluster,
    store: Store,
    seed: Seed,
    /// Each revision with its hash, of all histories.
    existed: BTreeSet<(u64, String)>,
    current: (u64, String),
}

async fn run(name: &str, mut seed: Seed, settings: &[&str], steps: &[Step]) {
    println!("{name}: {settings:?} {steps:?}");
    let store = Store::simulated(Content::default()).await;
    let store = if seed.below(2) == 0 { store.encrypted() } else { store };
    let setup = settings.iter().fold(Setup::of(3), |setup, setting| setup.set(setting));
    let mut cluster = Cluster::prepare(store.configure(setup)).await;
    for node in &mut cluster.nodes {
        node.add_env("AWS_ACCESS_KEY_ID", format!("member{}", node.id));
        node.start();
    }
    cluster.all_ready().await;
    let current = live_hash(&cluster, None).await;
    let existed = BTreeSet::from([current.clone()]);
    let mut world = World {
        cluster,
        store,
        seed,
        existed,
        current,
    };
    world.write(2).await;
    world.check(false).await;
    for step in steps {
        println!("{name}: {step:?}");
        world.execute(*step).await;
    }
}

/// Returns the revision and the hash of a restored moment.
async fn restore(store: &Store, moment: &[&str]) -> Result<(u64, String), String> {
    let restored = store.backup("restore", &[moment, &["--file", "restored.snap"]].concat()).await?;
    Ok((
        restored["restored_revision"].as_u64().unwrap(),
        restored["hash"].as_str().unwrap().to_owned(),
    ))
}

impl World {
    async fn write(&mut self, count: u64) {
        for _ in 0..count {
            let key = format!("k{}", self.seed.draw());
            let revision = put(&self.cluster, &key, "v").await;
            // A retried put can create two revisions.
            for revision in (self.current.0 + 1).min(revision)..=revision {
                self.current = live_hash(&self.cluster, Some(revision)).await;
                self.existed.insert(self.current.clone());
            }
        }
    }

    async fn start_all(&mut self) {
        for node in &mut self.cluster.nodes {
            if !node.is_running() {
                node.start();
            }
        }
        self.cluster.all_ready().await;
    }

    fn kill_all(&mut self) {
        self.cluster.nodes.iter_mut().for_each(|node| node.kill());
    }

    async fn execute(&mut self, step: Step) {
        let leader = self.cluster.leader().await;
        match step {
            LoseResponses => {
                let mut bucket = self.store.bucket();
                (bucket.is_locked, bucket.lost_responses) = (true, 4);
            }
            Unlock => self.store.bucket().is_locked = false,
            ArchiveOldest => {
                let mut bucket = self.store.bucket();
                let oldest =
                    ["owner/", "full/", "parts/", "checks/", "changes/"].map(|directory| bucket.names(directory).into_iter().next());
                bucket.archived.extend(oldest.into_iter().flatten());
            }
            ArchiveNewest => {
                self.kill_all();
                let newest = self.store.bucket().names("full/").pop();
                self.store.bucket().archived.extend(newest);
                self.start_all().await;
            }
            ExpireOwners => {
                self.store.bucket().objects.retain(|name, _| !name.starts_with("owner/"));
                let is_written = async || (!self.store.bucket().names("owner/").is_empty()).then_some(());
                eventually("a new owner record", REACTION, is_written).await;
            }
            Expire => {
                let mut bucket = self.store.bucket();
                let names = bucket.names(["full/", "parts/", "checks/", "changes/"][self.seed.below(4) as usize]);
                for name in names.iter().take(1 + self.seed.below(3) as usize) {
                    bucket.objects.remove(name);
                }
            }
            TransferLeadership => {
                self.write(1).await;
                self.cluster.have_lead(leader, leader % 3 + 1).await;
            }
            KillLeader => {
                self.write(1).await;
                self.cluster.node(leader).kill();
                self.start_all().await;
            }
            DenyLeader => self.store.bucket().denied = BTreeSet::from([format!("member{leader}")]),
            LoseQuorum => return self.lose_quorum(leader).await,
            RollBack => self.roll_back().await,
        }
        self.write(2).await;
        // The members find a lost or archived object only at their next check.
        self.check(matches!(step, Expire | ArchiveOldest)).await;
        self.store.bucket().denied.clear();
    }

    async fn lose_quorum(&mut self, leader: u64) {
        self.store.bucket().overloaded = u64::MAX;
        self.write(2).await;
        for node in self.cluster.nodes.iter_mut().filter(|node| node.id != leader) {
            node.kill();
        }
        let has_resigned = async || (self.cluster.status(leader).await["role"] != "leader").then_some(());
        eventually("the leader to resign", SOON, has_resigned).await;
        self.store.bucket().overloaded = 0;
        self.check(false).await;
        self.start_all().await;
    }

    async fn roll_back(&mut self) {
        let volume = |cluster: &Cluster, id: u64| cluster.dir().join(format!("volume{id}"));
        self.kill_all();
        for node in &self.cluster.nodes {
            copy_dir(&node.data_dir, &volume(&self.cluster, node.id));
        }
        let saved = self.current.clone();
        self.start_all().await;
        self.write(3).await;
        self.check(false).await;
        self.kill_all();
        for node in &self.cluster.nodes {
            std::fs::remove_dir_all(&node.data_dir).unwrap();
            std::fs::rename(volume(&self.cluster, node.id), &node.data_dir).unwrap();
        }
        self.current = saved;
        // The members first see the backup when they have overtaken its term and its index, and no longer have its revisions.
        self.store.bucket().overloaded = u64::MAX;
        self.start_all().await;
        for id in [1, 2, 3] {
            self.cluster.have_lead(1, id).await;
            self.write(4).await;
        }
        let compact = Some(json!({"revision": self.current.0}));
        let compacted = async || (self.cluster.call(Method::POST, 1, "/v1/compact", compact.clone()).await.0 == 200).then_some(());
        eventually("the compaction", SOON, compacted).await;
        self.store.bucket().overloaded = 0;
        eventually("an upload", REACTION, async || self.is_reported_safe().await.then_some(())).await;
        let is_later = |name: &str| name.split('/').next().is_some_and(|first| first.ends_with("-2"));
        let has_forked = self.store.bucket().objects.keys().any(|name| is_later(name));
        if has_forked {
            assert_contains(&restore(&self.store.frozen().await, &[]).await.unwrap_err(), &["one of the URLs"]);
            self.store.bucket().objects.retain(|name, _| is_later(name));
        }
        self.check(false).await;
        if has_forked {
            // The other steps expect the backup at the top level.
            self.kill_all();
            *self.store.bucket() = Content::default();
            self.start_all().await;
        }
    }

    async fn statuses(&self) -> Vec<Value> {
        let mut statuses = Vec::new();
        for id in self.cluster.ids() {
            statuses.push(self.cluster.status(id).await["backup"].clone());
        }
        statuses
    }

    async fn is_reported_safe(&self) -> bool {
        // Only an uploader reports the time at risk.
        let is_safe = |status: &Value| {
            let is_uploading = status["error"]
                .as_str()
                .is_none_or(|error| error.contains("its backup continues in"));
            status["revision"] == self.current.0 && status["seconds_at_risk"].as_f64().unwrap_or(0.0) == 0.0 && is_uploading
        };
        self.statuses().await.iter().any(is_safe)
    }

    /// Waits until a member reports that no change is at risk, and checks that report. With `may_repair`, a later report must be true.
    async fn check(&mut self, may_repair: bool) {
        let frozen = eventually("the end of the backup to be the current state", REACTION, async || {
            self.is_reported_safe().await.then_some(())?;
            let frozen = self.store.frozen().await;
            match restore(&frozen, &[]).await {
                Ok(restored) if restored == self.current => Some(frozen),
                _ if may_repair => None,
                other => panic!("no change is at risk at {:?}, but the restore yields {other:?}", self.current),
            }
        })
        .await;
        self.check_listed_moments(&frozen).await;
    }

    async fn check_listed_moments(&mut self, frozen: &Store) {
        let output = frozen.output_of("list", &[]).await;
        let listed: Value = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("no list: {output:?}"));
        for window in listed["windows"].as_array().unwrap() {
            let [from, to] = ["from", "to"].map(|end| window[end]["revision"].as_u64().unwrap());
            for revision in BTreeSet::from([from + self.seed.below(to - from + 1), (from + 2 * to) / 3]) {
                match restore(frozen, &["--revision", &revision.to_string()]).await {
                    Ok(restored) => assert!(
                        restored.0 == revision && self.existed.contains(&restored),
                        "{restored:?} never existed"
                    ),
                    // A listing does not show the storage class.
                    Err(error) => assert!(frozen.is_archived_in(&error), "revision {revision} is listed: {error}"),
                }
            }
        }
    }
}

const SHORT_RETENTION: [&str; 4] = [
    "backup.full_interval=1s",
    "backup.keep_hourly=0",
    "backup.keep_daily=0",
    "backup.keep_weekly=0",
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn seeded_faults() {
    let seeds = std::env::var("METCD_BACKUP_SEEDS").unwrap_or_else(|_| "1".to_owned());
    for number in seeds.split_whitespace() {
        let mut seed = Seed(number.parse().unwrap());
        let settings = &SHORT_RETENTION[..[0, 1, 4][seed.below(3) as usize]];
        let steps = [(); STEPS].map(|()| ALL[seed.below(ALL.len() as u64) as usize]);
        run(&format!("seed {number}"), seed, settings, &steps).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rollback_mixes_no_histories() {
    run("rollback", Seed(1), &[], &[RollBack]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_member_uploads_if_the_leader_cannot() {
    run("substitute", Seed(2), &[], &[DenyLeader, LoseQuorum]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_and_lifecycle_rules_do_not_stop_the_backup() {
    run(
        "lifecycle",
        Seed(3),
        &[],
        &[LoseResponses, ExpireOwners, ArchiveNewest, ArchiveOldest],
    )
    .await;
}

//! Seeded runs over a year of cluster time: steady, bursty and idle periods, failovers, and restores under clients that keep their IDs.

mod cluster;
mod leases;
mod oracle;

use std::collections::BTreeSet;
use std::sync::Arc;

use metcd_core::replica::LeaderRequest;
use metcd_core::state::auth::command::{AuthChange, AuthCommand, CreateToken, PutUser};
use metcd_core::state::command::{Body, Command, Delete, Idempotency, LeaseGrant, Put};
use metcd_core::state::outcome::Success;

use self::cluster::{Cluster, Settings};
use self::oracle::{Item, Oracle};
use crate::clients::plain_put;
use crate::node::start::write_snapshot;
use crate::rng::Rng;

const SECOND: u64 = 1_000;
const MINUTE: u64 = 60 * SECOND;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;

const RETENTIONS: [u64; 8] = [2 * HOUR, 10 * SECOND, 8 * HOUR, 5 * MINUTE, DAY, HOUR, 30 * DAY, 90 * MINUTE];
const TTLS: [u64; 6] = [2 * SECOND, 12 * SECOND, MINUTE, HOUR, DAY, 30 * DAY];
const KEYS: u64 = 20;
/// The time that a holder gets after a failover.
const GRACE: u64 = 5 * SECOND;

struct Run {
    rng: Rng,
    cluster: Cluster,
    oracle: Oracle,
    backups: Vec<Arc<[u8]>>,
}

impl Run {
    fn new(seed: u64, members: u64) -> Run {
        let mut rng = Rng::new(seed);
        let retain_history_ms = RETENTIONS[seed as usize % RETENTIONS.len()];
        let settings = Settings {
            members,
            retain_history_ms,
            retain_small_history_ms: retain_history_ms,
            // The flags of etcd set this interval.
            compaction_interval_ms: if seed % 3 == 2 { retain_history_ms.min(HOUR) } else { 0 },
            retain_idempotency_ms: *rng.pick(&[SECOND, 10 * MINUTE, 7 * DAY]).unwrap(),
        };
        Run {
            rng,
            cluster: Cluster::new(settings),
            oracle: Oracle::default(),
            backups: Vec::new(),
        }
    }

    fn write(&mut self, body: Body) -> Success {
        self.cluster.write(&command(body)).result.unwrap()
    }

    /// Puts or deletes a key. With `is_checked`, the oracle follows its history.
    fn change_key(&mut self, is_checked: bool) {
        let key = format!("k{}", self.rng.range(0, KEYS)).into();
        let body = match self.rng.chance(200) {
            true => Body::Delete(Delete { key, ..Delete::default() }),
            false => Body::Put(plain_put(key, vec![0; self.rng.range(0, 100) as usize])),
        };
        let written = self.cluster.write(&command(body));
        if is_checked && written.result.is_ok() {
            let retain_ms = self.cluster.settings.retain_small_history_ms;
            self.oracle
                .expect(Item::History(written.revision), retain_ms, 0, self.cluster.now_ms);
        }
    }

    fn grant(&mut self, ttl_ms: u64) -> u64 {
        let id = self
            .write(Body::LeaseGrant(LeaseGrant { ttl_ms, id: 0 }))
            .into_lease_grant()
            .unwrap()
            .id;
        self.expect_new(Item::Lease(id), ttl_ms, GRACE);
        id
    }

    fn expect_new(&mut self, item: Item, ttl_ms: u64, slack_ms: u64) {
        self.oracle.note_assigned(&item);
        self.oracle.expect(item, ttl_ms, slack_ms, self.cluster.now_ms);
    }

    fn create_token(&mut self, ttl_ms: u64) {
        let auth = |change| Body::Auth(AuthCommand { change: Some(change) });
        self.write(auth(AuthChange::PutUser(PutUser {
            name: "guest".into(),
            ..PutUser::default()
        })));
        let create = CreateToken {
            user: "guest".into(),
            hash: vec![7; 32].into(),
            ttl_ms,
            ..CreateToken::default()
        };
        let Success::Auth(done) = self.write(auth(AuthChange::CreateToken(create))) else {
            unreachable!()
        };
        self.expect_new(Item::Token(done.token), ttl_ms, 0);
    }

    /// Puts a key with a TTL, with a plain idempotency key or in a new session.
    fn put_with_ttl(&mut self, ttl_ms: u64) {
        let number = self.rng.next();
        let key = if self.rng.chance(500) {
            number.to_string()
        } else {
            format!("metcd-session:{number:032x}:1")
        };
        let put = Put {
            key: key.clone().into(),
            ttl_ms,
            ..Put::default()
        };
        let idempotency = Idempotency {
            key: key.clone(),
            max_entries: 1_000,
            ..Idempotency::default()
        };
        let written = self.cluster.write(&Command {
            idempotency: Some(idempotency),
            ..command(Body::Put(put))
        });
        self.expect_new(Item::Lease(written.result.unwrap().into_put().unwrap().lease), ttl_ms, GRACE);
        self.expect_new(Item::IdempotencyRecord(key), self.cluster.settings.retain_idempotency_ms, 0);
    }

    fn renew(&mut self, lease: u64, ttl_ms: u64) {
        match self.cluster.request(LeaderRequest::KeepAlive { lease, left_ms: None }) {
            Ok(_) => self.oracle.expect(Item::Lease(lease), ttl_ms, GRACE, self.cluster.now_ms),
            Err(error) => self.oracle.fault("lost lease", format!("{error}, with a TTL of {ttl_ms} ms")),
        }
    }

    fn idle(&mut self, mut ms: u64) {
        while ms > 0 {
            let tick_ms = ms.min(self.oracle.longest_tick_ms());
            ms -= tick_ms;
            self.cluster.pass(tick_ms);
            self.oracle.check_times(&self.cluster);
        }
    }

    fn fail_over(&mut self) {
        let began_ms = self.cluster.now_ms;
        match self.rng.range(0, 3) {
            0 => self.cluster.transfer(),
            kind => self.cluster.restart(kind == 1),
        }
        self.oracle.note_outage(began_ms, self.cluster.now_ms - began_ms);
    }

    /// Spreads `writes` over a little more than the retention.
    fn steady_period(&mut self, writes: u64) {
        let duration_ms = self.cluster.settings.retain_small_history_ms * 5 / 4;
        let writes = writes.min(duration_ms / 100);
        for number in 0..writes {
            self.change_key(number % (writes / 25) == 0);
            self.idle(duration_ms / writes);
        }
    }

    fn bursty_period(&mut self) {
        for _ in 0..5 {
            for number in 0..self.rng.range(1, 30) {
                self.change_key(number % 10 == 0);
            }
            let pause_ms = self.rng.range(1, self.cluster.settings.retain_small_history_ms);
            self.idle(pause_ms);
            self.fail_over();
        }
    }

    /// Nothing is written while items expire, and no leader lasts as long as their TTL.
    fn unstable_period(&mut self) {
        let ttl_ms = *self.rng.pick(&TTLS).unwrap();
        // A single item shows whether it keeps the time running without the help of another.
        for _ in 0..self.rng.range(1, 3) {
            match self.rng.range(0, 3) {
                0 => self.create_token(ttl_ms),
                1 => self.put_with_ttl(ttl_ms),
                _ => drop(self.grant(ttl_ms)),
            }
        }
        self.fail_over_repeatedly(ttl_ms);
    }

    fn fail_over_repeatedly(&mut self, ttl_ms: u64) {
        let term_ms = self.rng.range(ttl_ms / 6, ttl_ms * 2 / 3).max(2 * SECOND);
        for _ in 0..(ttl_ms * 3 / 2 + 20 * SECOND) / term_ms {
            self.idle(term_ms);
            self.fail_over();
        }
    }

    /// A holder renews at any time within its TTL, across failovers. Then it disappears.
    fn holder_period(&mut self) {
        let ttl_ms = *self.rng.pick(&TTLS).unwrap();
        let lease = self.grant(ttl_ms);
        let mut was_late = false;
        for _ in 0..4 {
            let pause_ms = self.rng.range(1, ttl_ms * 9 / 10);
            was_late |= pause_ms > ttl_ms / 2;
            self.idle(pause_ms);
            if self.rng.chance(600) {
                self.fail_over();
            }
            self.renew(lease, ttl_ms);
            if was_late {
                self.oracle.note_late_holder();
            }
        }
        self.fail_over_repeatedly(ttl_ms);
    }

    fn back_up(&mut self) {
        self.backups.push(write_snapshot(self.cluster.state().snapshot_view()).unwrap());
    }

    /// Replaces the cluster: from any earlier backup, twice in a row, or without data.
    fn restore_period(&mut self) {
        self.grant(HOUR);
        self.create_token(MINUTE);
        self.idle(50 * MINUTE);
        // The last row is a deletion, which a restore drops.
        self.write(Body::Put(Put {
            key: "gone".into(),
            ..Put::default()
        }));
        self.write(Body::Delete(Delete {
            key: "gone".into(),
            ..Delete::default()
        }));
        self.back_up();
        for _ in 0..2 {
            self.grant(MINUTE);
            self.create_token(MINUTE);
            let backup = if self.rng.chance(850) {
                self.rng.pick(&self.backups).cloned()
            } else {
                None
            };
            let began_ms = self.cluster.now_ms;
            self.cluster.replace(backup.as_deref());
            self.oracle.note_restore(&self.cluster, began_ms);
            self.oracle.check_size(&self.cluster);
            match backup {
                Some(_) => self.back_up(),
                None => self.oracle.note_empty_cluster(),
            }
        }
    }

    /// Lets everything expire, and returns the faults.
    fn finish(mut self) -> Oracle {
        for _ in 0..5 {
            self.idle(40 * DAY);
        }
        self.oracle.check_size(&self.cluster);
        let index = self.cluster.reader().applied_index();
        self.idle(DAY);
        if self.cluster.reader().applied_index() != index {
            self.oracle
                .fault("needless entries", "an idle cluster writes although nothing expires".into());
        }
        self.oracle.check_tables(&self.cluster, KEYS);
        self.oracle
    }
}

fn command(body: Body) -> Command {
    Command {
        body: Some(body),
        ..Command::default()
    }
}

/// Runs a year with `periods` periods. One of them has enough writes to thin the samples of the history over ten times.
fn age(seed: u64, members: u64, periods: u64) {
    let mut run = Run::new(seed, members);
    for period in 0..periods {
        match period % 6 {
            0 | 3 => run.unstable_period(),
            1 => run.holder_period(),
            2 => run.bursty_period(),
            4 => run.restore_period(),
            _ => run.steady_period(if period == periods - 1 { 8_000 } else { 100 }),
        }
        if run.rng.chance(500) {
            run.idle((365 * DAY * (period + 1) / periods).saturating_sub(run.cluster.now_ms));
        }
        run.oracle.check_size(&run.cluster);
    }
    run.idle((365 * DAY).saturating_sub(run.cluster.now_ms));
    run.create_token(HOUR);
    run.put_with_ttl(HOUR);
    let settings = run.cluster.settings;
    let oracle = run.finish();
    assert!(oracle.faults.is_empty(), "seed {seed}, {settings:?}: {:#?}", oracle.faults);
    assert_eq!(oracle.expired.len(), 4, "seed {seed} has only checked {:?}", oracle.expired);
}

#[test]
fn run_of_a_year_keeps_all_limits() {
    age(0, 1, 18);
}

fn with_default_retention(seed: u64) -> Run {
    let mut run = Run::new(seed, 3);
    run.cluster = Cluster::new(Settings {
        retain_history_ms: HOUR,
        retain_small_history_ms: 7 * DAY,
        compaction_interval_ms: 0,
        ..run.cluster.settings
    });
    run
}

#[test]
fn small_history_lasts_seven_days_across_restarts_and_leader_changes() {
    for seed in 0..3 {
        let mut run = with_default_retention(seed);
        run.bursty_period();
        run.steady_period(100);
        run.fail_over_repeatedly(7 * DAY);
        let oracle = run.finish();
        assert!(oracle.faults.is_empty(), "seed {seed}: {:#?}", oracle.faults);
        assert!(oracle.expired.contains("history"));
    }
}

#[test]
fn history_over_its_budget_lasts_one_hour() {
    let mut run = with_default_retention(0);
    let mut revisions = Vec::new();
    for _ in 0..3 {
        run.write(Body::Put(plain_put("key", vec![0])));
        revisions.push(run.cluster.reader().revision());
        (0..40).for_each(|_| run.idle(MINUTE));
    }
    assert!(run.cluster.reader().compacted_revision() < revisions[0]);
    // The last revision is 40 minutes old.
    for (over_budget, compacted) in [(0, 0), (2, 1)] {
        run.cluster.history_over_budget = revisions[over_budget];
        run.idle(SECOND / 10);
        assert_eq!(run.cluster.reader().compacted_revision(), revisions[compacted]);
    }
    run.idle(22 * MINUTE);
    assert_eq!(run.cluster.reader().compacted_revision(), revisions[2]);
}

#[test]
fn busy_cluster_over_its_budget_compacts_once_per_second() {
    let mut run = with_default_retention(0);
    run.cluster.retain_revisions = 1;
    run.cluster.restart(true);
    let (began_ms, mut compactions) = (run.cluster.now_ms, BTreeSet::new());
    for _ in 0..50 {
        run.write(Body::Put(plain_put("key", vec![0])));
        run.cluster.history_over_budget = run.cluster.reader().revision();
        run.idle(SECOND / 10);
        compactions.insert(run.cluster.reader().compacted_revision());
    }
    let seconds = (run.cluster.now_ms - began_ms) / SECOND;
    assert!(
        (2..=seconds + 2).contains(&(compactions.len() as u64)),
        "{compactions:?} in {seconds} s"
    );
}

/// `AGING_SEEDS` sets the number of runs.
#[test]
#[ignore = "extended: a year for each retention period"]
fn years_with_each_retention_keep_all_limits() {
    let seeds = std::env::var("AGING_SEEDS").map_or(RETENTIONS.len() as u64, |seeds| seeds.parse().unwrap());
    for seed in 0..seeds {
        age(seed, if seed % 5 == 4 { 1 } else { 3 }, 24);
    }
}

//! The speed and the traffic of a catch-up from the log. A member returns while clients write, and has its own [`Rates`].

use std::ops::Range;

use metcd_core::consensus::Role;
use metcd_core::replica::Event;
use metcd_core::replica::reconcile::sound_successor;
use metcd_core::state::command::Body;
use metcd_harness::noise;

use super::round_trips::without_faults;
use super::{Intent, plain_put, write};
use crate::machine::{Rates, time_for};
use crate::plan::{MS, Micros, Plan, Proxies, SECOND};
use crate::rng::Rng;
use crate::world::World;

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;
/// With the cache of 16 MiB, the bound of unapplied entries is 20 MiB. That keeps a run short.
const MAX_UNAPPLIED_BYTES: usize = 4 << 20;
const MISSED_BYTES: Range<u64> = 8 * MIB..14 * MIB;
const QUICK_SEEDS: Range<u64> = 0..2;
const FURTHER_SEEDS: Range<u64> = 2..20;

pub(super) struct Absence {
    pub(super) world: World,
    pub(super) leader: usize,
    pub(super) returning: usize,
    value: String,
    /// The size of the values that were written since the member stopped.
    written_bytes: u64,
}

impl Absence {
    /// Returns a cluster of three whose stopped member has missed some writes.
    pub(super) fn new(seed: u64) -> Absence {
        Absence::beside(seed, false)
    }

    /// With `has_witness`, the third member is a witness.
    pub(super) fn beside(seed: u64, has_witness: bool) -> Absence {
        Absence::among(seed, 3, has_witness)
    }

    fn among(seed: u64, initial_members: u64, has_witness: bool) -> Absence {
        let settings = without_faults(seed);
        let mut rng = Rng::new(seed);
        let delay = [200, 2 * MS, 25 * MS][rng.range(0, 3) as usize];
        let plan = Plan {
            initial_members,
            has_witness,
            replaces_lost: false,
            proxies: if rng.chance(250) { Proxies::All } else { Proxies::None },
            starts_upgraded: true,
            clients: 0,
            heartbeat_ticks: 1,
            max_inflight: 256,
            max_message_bytes: MIB,
            max_unapplied_bytes: MAX_UNAPPLIED_BYTES,
            snapshot_entries: 100_000,
            keep_entries: 100_000,
            latency: (delay, delay),
            sync: (100, MS),
            ..Plan::new(&settings, &mut rng)
        };
        let mut world = World::with_plan(settings, plan, rng);
        world.run_until(10 * SECOND);
        let leader = world.leader().unwrap();
        let returning = usize::from(leader == 0);
        world.hold(returning);
        let mut absence = Absence {
            value: noise(world.rng.range(64 * KIB, 256 * KIB) as usize),
            world,
            leader,
            returning,
            written_bytes: 0,
        };
        let missed_bytes = absence.world.rng.range(MISSED_BYTES.start, MISSED_BYTES.end);
        while absence.written_bytes < missed_bytes {
            absence.time_a_put();
        }
        absence
    }

    /// Returns the followers that were never absent.
    fn others(&self) -> Vec<usize> {
        Vec::from_iter((0..self.world.plan.initial_members as usize).filter(|slot| ![self.leader, self.returning].contains(slot)))
    }

    fn pass(&mut self, time: Micros) {
        self.world.pass(time);
    }

    /// Sends a put to the leader, and returns its client.
    fn put(&mut self) -> usize {
        let client = self.world.add_probe();
        let key = "large".to_owned();
        let text = format!("{client} {}", self.value);
        let request = write(Body::Put(plain_put(key.clone(), text.clone())));
        // No read checks this key, as with a leased one.
        let intent = Intent::PutLeased { key, text };
        self.world.ask_member(client, self.leader, intent, request, 600 * SECOND);
        self.written_bytes += self.value.len() as u64;
        client
    }

    fn time_a_put(&mut self) -> Micros {
        let sent_at = self.world.now;
        let client = self.put();
        while self.world.clients[client].done == 0 {
            self.pass(5 * MS);
        }
        assert!(self.world.clients[client].has_written);
        self.world.now - sent_at
    }

    pub(super) fn start_member(&mut self, rates: Rates) {
        let machine = &mut self.world.machines[self.returning];
        machine.rates = rates;
        machine.received_bytes = 0;
        self.world.release(self.returning);
        self.pass(MS);
    }

    fn stop_leader(&mut self, has_crashed: bool) {
        let old = self.leader;
        if !has_crashed {
            self.world.machines[old].is_paused = true;
            return;
        }
        self.world.hold(old);
        self.pass(100 * MS);
        // The server probes a silent leader, and the simulation does not.
        for slot in [self.returning, 3 - old - self.returning] {
            let refused = Event::ConnectionRefused(old as u64 + 1);
            self.world.with_process(slot, |process, world| process.tell(world, refused));
        }
    }

    fn applied_index(&self) -> u64 {
        self.world.machines[self.returning].process.as_ref().unwrap().reader.applied_index()
    }
}

/// Lets a member return under steady writes. Returns whether it has caught up, and the bytes that it got for each byte that it lacked.
fn catch_up(seed: u64) -> (bool, f64) {
    let mut absence = Absence::new(seed);
    let value_bytes = absence.value.len() as u64;
    let write_rate = absence.world.rng.range(500 * KIB, MIB);
    // One of the three is only a little faster than the writes.
    let mut rates = [15..20, 20..160, 20..160].map(|tenths| write_rate * absence.world.rng.range(tenths.start, tenths.end) / 10);
    let gain = rates[0] - write_rate;
    rates.rotate_left(seed as usize % 3);
    let [link, log, store] = rates.map(Some);
    absence.start_member(Rates { link, log, store });

    // The log and the store finish each batch before the next step sees it, so the steps overlap only partly.
    let deadline = absence.world.now + 2 * time_for(absence.written_bytes, Some(gain)) + 3 * SECOND;
    let mut has_caught_up = false;
    while !has_caught_up && absence.world.now < deadline {
        absence.put();
        absence.pass(time_for(value_bytes, Some(write_rate)));
        // The newest entries are always in flight.
        let lag_bytes = (absence.world.oracle.raft.committed_index() - absence.applied_index()) * value_bytes;
        has_caught_up = lag_bytes <= write_rate;
    }
    let received_bytes = absence.world.machines[absence.returning].received_bytes;
    (has_caught_up, received_bytes as f64 / absence.written_bytes as f64)
}

fn assert_catch_ups(seeds: Range<u64>) {
    let results = seeds.map(|seed| (seed, catch_up(seed)));
    let failures = Vec::from_iter(results.filter(|(_, (has_caught_up, copies))| !has_caught_up || !(0.9..=1.5).contains(copies)));
    assert!(failures.is_empty(), "(seed, (has caught up, copies)): {failures:.2?}");
}

/// Returns the time of the slowest put, if the returning member replaces the other follower in the quorum.
fn slowest_put_with(seed: u64, store: Option<u64>) -> Micros {
    let mut absence = Absence::new(seed);
    let [link, log] = [(); 2].map(|()| Some(absence.world.rng.range(10 * MIB, 16 * MIB)));
    absence.start_member(Rates { link, log, store });
    absence.world.hold(3 - absence.leader - absence.returning);
    let times = [(); 8].map(|()| absence.time_a_put());
    let received_bytes = absence.world.machines[absence.returning].received_bytes;
    assert!(received_bytes >= absence.written_bytes, "seed {seed}: the member got a snapshot");
    times.into_iter().max().unwrap()
}

fn assert_commits_ignore_the_store(seeds: Range<u64>) {
    let mut failures = Vec::new();
    for seed in seeds {
        let store = Rng::new(seed).range(200 * KIB, 2 * MIB);
        let [slow, fast] = [Some(store), None].map(|store| slowest_put_with(seed, store));
        // The probe of the returning member waits for a heartbeat, and for the end of the sender's backoff.
        if slow > fast + 300 * MS {
            failures.push((seed, slow / MS, fast / MS));
        }
    }
    assert!(failures.is_empty(), "(seed, ms with a slow store, with a fast one): {failures:?}");
}

/// Returns a cluster whose returning member has the whole Raft log, and needs many seconds to apply it.
fn with_backlog(seed: u64) -> Absence {
    after_return(Absence::new(seed), Some(200 * KIB))
}

pub(super) fn after_return(mut absence: Absence, store: Option<u64>) -> Absence {
    // The simulation closes no connection of a stopped process, so the first request for a vote on an old one would be lost.
    for other in absence.others() {
        absence.world.hold(other);
        absence.world.release(other);
    }
    absence.start_member(Rates {
        link: None,
        log: None,
        store,
    });
    absence.pass(3 * SECOND);
    assert_eq!(
        absence.world.last_index(absence.returning),
        absence.world.last_index(absence.leader)
    );
    absence
}

/// A leader renews no lease until it has applied its log.
fn assert_successors_have_no_backlog(seeds: Range<u64>) {
    for seed in seeds {
        for has_crashed in [false, true] {
            let mut absence = with_backlog(seed);
            let (old, other) = (absence.leader, 3 - absence.leader - absence.returning);
            let replica = &absence.world.machines[old].process.as_ref().unwrap().replica;
            let selected = sound_successor(old as u64 + 1, &replica.view(), &replica.consensus().progress(), |_| true);
            assert_eq!(selected, Some(other as u64 + 1), "seed {seed}: the target of a transfer");
            absence.stop_leader(has_crashed);
            absence.pass(6 * SECOND);
            assert_eq!(absence.world.leader(), Some(other), "seed {seed}, crash {has_crashed}");
        }
    }
}

#[test]
fn member_that_still_applies_its_log_does_not_stay_the_leader() {
    assert_successors_have_no_backlog(QUICK_SEEDS);
}

#[test]
fn member_with_a_backlog_and_the_only_complete_log_leads_until_its_peer_has_caught_up() {
    for (voters, has_older_peers) in [(3, false), (5, false), (3, true)] {
        let case = format!("{voters} voters, older peers {has_older_peers}");
        let mut absence = after_return(Absence::among(0, voters, false), Some(200 * KIB));
        let others = absence.others();
        for slot in &others {
            absence.world.machines[*slot].omits_apply_report = has_older_peers;
        }
        // A minority misses a put. It then forms the only quorum with the returning member.
        let (behind, lost) = others.split_at(others.len().div_ceil(2));
        behind.iter().for_each(|slot| absence.world.hold(*slot));
        absence.time_a_put();
        lost.iter().chain([&absence.leader]).for_each(|slot| absence.world.hold(*slot));
        behind.iter().for_each(|slot| absence.world.release(*slot));
        for slots in [&[absence.returning], behind] {
            let deadline = absence.world.now + 3 * SECOND;
            while !absence.world.leader().is_some_and(|leader| slots.contains(&leader)) {
                assert!(absence.world.now < deadline, "{case}: none of the slots {slots:?} leads");
                absence.pass(MS);
            }
        }
        let successor = absence.world.leader();
        absence.pass(3 * SECOND);
        assert_eq!(absence.world.leader(), successor, "{case}");
    }
}

/// A backlog is reported only after an election timeout.
#[test]
fn member_with_a_backlog_keeps_the_leadership_while_its_peer_has_a_new_one() {
    for seed in QUICK_SEEDS {
        let mut absence = with_backlog(seed);
        let other = 3 - absence.leader - absence.returning;
        absence.world.hold(other);
        let enough_bytes = absence.written_bytes + MIB / 2;
        while absence.written_bytes < enough_bytes {
            absence.time_a_put();
        }
        absence.world.hold(absence.leader);
        absence.world.machines[other].rates.store = Some(100 * KIB);
        absence.world.release(other);
        absence.pass(2 * SECOND);
        assert_eq!(absence.world.leader(), Some(absence.returning), "seed {seed}");
    }
}

#[test]
fn backlog_delays_no_election() {
    for seed in QUICK_SEEDS {
        for (has_witness, has_crashed) in [(true, false), (true, true), (false, false), (false, true)] {
            let [slow, fast] = [Some(200 * KIB), None].map(|store| {
                let mut absence = after_return(Absence::beside(seed, has_witness), store);
                let other = 3 - absence.leader - absence.returning;
                // A peer with data could start the election first.
                absence.world.machines[other].is_paused = !has_witness;
                let stopped_at = absence.world.now;
                absence.stop_leader(has_crashed);
                // The end of the election also depends on the log of the witness, which differs between the runs.
                let role = |absence: &Absence| {
                    absence.world.machines[absence.returning]
                        .process
                        .as_ref()
                        .unwrap()
                        .replica
                        .view()
                        .role
                };
                while role(&absence) == Role::Follower {
                    assert!(absence.world.now < stopped_at + 10 * SECOND, "seed {seed}: no election");
                    absence.pass(5 * MS);
                }
                let waited_ms = (absence.world.now - stopped_at) / MS;
                if has_witness {
                    absence.pass(3 * SECOND);
                    assert_eq!(absence.world.leader(), Some(absence.returning), "seed {seed}");
                }
                waited_ms
            });
            // The ticks of the two runs are not aligned.
            assert!(
                slow <= fast + 60,
                "seed {seed}, witness {has_witness}, crash {has_crashed}: {slow} ms instead of {fast}"
            );
        }
    }
}

#[test]
fn member_that_is_faster_than_the_writes_catches_up_and_gets_each_entry_about_once() {
    assert_catch_ups(QUICK_SEEDS);
}

#[test]
fn slow_store_of_a_follower_delays_no_commit() {
    assert_commits_ignore_the_store(QUICK_SEEDS);
}

#[test]
#[ignore = "extended: many simulated clusters"]
fn further_members_catch_up() {
    assert_catch_ups(FURTHER_SEEDS);
}

#[test]
#[ignore = "extended: many simulated clusters"]
fn further_slow_stores_delay_no_commit() {
    assert_commits_ignore_the_store(FURTHER_SEEDS);
}

#[test]
#[ignore = "extended: many simulated clusters"]
fn further_successors_have_no_backlog() {
    assert_successors_have_no_backlog(FURTHER_SEEDS);
}

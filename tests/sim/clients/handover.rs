//! Leadership transfers to a member that cannot serve, as the clients of the healthy members see them.

use std::ops::Range;

use metcd_core::replica::reconcile::sound_successor;
use metcd_core::replica::{LeaderRequest, NewMember};
use metcd_core::state::command::{Body, LeaseGrant};

use super::catch_up::{Absence, after_return};
use super::round_trips::without_faults;
use super::{Intent, write};
use crate::calls::Request;
use crate::machine::Rates;
use crate::node::peer_url;
use crate::plan::{ELECTION_TICKS, MS, Micros, Plan, SECOND, TICK};
use crate::rng::Rng;
use crate::world::{Event, World};

const QUICK_SEEDS: Range<u64> = 0..2;
const FURTHER_SEEDS: Range<u64> = 2..20;
const ELECTION_TIMEOUT: Micros = ELECTION_TICKS * TICK;
/// The round trips of an election, and of a write that a follower must forward again, with the slowest clock and the longest link. A wait
/// for an election timeout exceeds it.
const SLACK: Micros = 700 * MS;
const REQUEST_INTERVAL: Micros = 50 * MS;

impl World {
    /// Runs for this time, and asserts that no oracle has found a violation.
    pub(super) fn pass(&mut self, time: Micros) {
        self.run_until(self.now + time);
        assert_eq!(self.violation, None);
    }

    fn ask_once(&mut self, slot: usize, intent: Intent, request: Request) -> usize {
        let client = self.add_probe();
        self.ask_member(client, slot, intent, request, 5 * SECOND);
        client
    }

    fn administer_through(&mut self, slot: usize, request: LeaderRequest) {
        let until = self.now + 20 * SECOND;
        self.with_process(slot, |process, world| process.administer(world, request, until));
    }

    fn transfer_through(&mut self, slot: usize, target: usize) {
        self.administer_through(slot, LeaderRequest::Transfer { to: target as u64 + 1 });
    }

    fn term_of(&self, slot: usize) -> u64 {
        self.machines[slot].process.as_ref().unwrap().replica.view().term
    }

    /// Starts another machine, and returns the record for its addition.
    fn start_new_member(&mut self, voter: bool) -> (usize, NewMember) {
        let slot = self.add_machine();
        self.schedule(self.now + 500 * MS, Event::Start { slot });
        let member = NewMember {
            id: Some(slot as u64 + 1),
            peer_url: peer_url(slot as u64 + 1),
            voter,
            ..NewMember::default()
        };
        (slot, member)
    }

    fn remove_leader(&mut self, leader: usize, is_replacement: bool) {
        let id = leader as u64 + 1;
        self.oracle.removals.insert(id);
        let request = if is_replacement {
            let (_, add) = self.start_new_member(true);
            LeaderRequest::Replace { remove: id, add }
        } else {
            // A long apply resembles a hung store, for which the check of the quorum would reject the request first.
            LeaderRequest::Remove { id, force: true }
        };
        self.administer_through(leader, request);
    }

    fn is_removed(&self, slot: usize) -> bool {
        let mut processes = self.machines.iter().filter_map(|machine| machine.process.as_ref());
        processes.any(|process| process.reader.is_removed(slot as u64 + 1))
    }

    fn grant_through(&mut self, slot: usize) -> u64 {
        let grant = write(Body::LeaseGrant(LeaseGrant { ttl_ms: 30_000, id: 0 }));
        let holder = self.ask_once(slot, Intent::Grant, grant);
        self.pass(SECOND);
        self.clients[holder].leases[0]
    }

    /// Returns the longest time without a successful renewal.
    fn renew_for(&mut self, time: Micros, slot: usize, lease: u64) -> Micros {
        let (end, mut renewed_at, mut longest) = (self.now + time, self.now, 0);
        while self.now < end {
            let before = self.stats.renewals;
            self.ask_once(slot, Intent::KeepAlive { lease }, Request::KeepAlive(lease));
            self.pass(REQUEST_INTERVAL);
            longest = longest.max(self.now - renewed_at);
            if self.stats.renewals > before {
                renewed_at = self.now;
            }
        }
        longest
    }

    /// Writes through each of the members. Returns the time from the start of the first delayed write to the end of the last one.
    fn write_for(&mut self, time: Micros, slots: &[usize]) -> Micros {
        let end = self.now + time;
        let mut pending: Vec<(usize, Micros)> = Vec::new();
        let mut delayed: Option<Range<Micros>> = None;
        while self.now < end || !pending.is_empty() {
            if self.now < end {
                pending.extend(slots.iter().map(|&slot| (self.probe(slot, 5 * SECOND), self.now)));
            }
            self.pass(REQUEST_INTERVAL);
            for (client, sent_at) in pending.extract_if(.., |(client, _)| self.clients[*client].done > 0) {
                if self.now - sent_at > SLACK || !self.clients[client].has_written {
                    delayed = Some(delayed.map_or(sent_at, |earlier| earlier.start.min(sent_at))..self.now);
                }
            }
        }
        delayed.map_or(0, |delayed| delayed.end - delayed.start)
    }
}

/// How a member with a backlog gets the leadership.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Handover {
    ThroughLeader,
    ThroughFollower,
    /// The operator insists.
    Twice,
    /// The former leader exits, as after SIGTERM.
    Shutdown,
    /// Only the former leader can take the leadership back.
    BesideWitness,
}

/// Returns the longest pause of the renewals, and the number of elections.
fn hand_over_to_backlog(seed: u64, handover: Handover) -> (Micros, u64) {
    let absence = Absence::beside(seed, handover == Handover::BesideWitness);
    let (leader, returning) = (absence.leader, absence.returning);
    let mut world = after_return(absence, Some(400 << 10)).world;
    let lease = world.grant_through(leader);
    let healthy = if handover == Handover::BesideWitness {
        leader
    } else {
        3 - leader - returning
    };
    let term = world.term_of(leader);

    let mut longest = 0;
    for _ in 0..if handover == Handover::Twice { 2 } else { 1 } {
        world.transfer_through(if handover == Handover::ThroughFollower { healthy } else { leader }, returning);
        world.wait_for("the transfer", |world| world.leader() == Some(returning));
        if handover == Handover::Shutdown {
            // The member still responds while it finishes its requests.
            world.pass(TICK);
            world.hold(leader);
        }
        longest = longest.max(world.renew_for(4 * SECOND, healthy, lease));
    }
    (longest, world.term_of(healthy) - term)
}

fn assert_renewals_continue(seeds: Range<u64>) {
    let mut failures = Vec::new();
    for seed in seeds {
        for (handover, max_pause, expected_elections) in [
            (Handover::ThroughLeader, ELECTION_TIMEOUT, 2),
            (Handover::ThroughFollower, ELECTION_TIMEOUT, 2),
            (Handover::Twice, ELECTION_TIMEOUT, 4),
            (Handover::Shutdown, ELECTION_TIMEOUT, 2),
            (Handover::BesideWitness, 2 * ELECTION_TIMEOUT, 2),
        ] {
            let (pause, elections) = hand_over_to_backlog(seed, handover);
            if pause > max_pause || elections != expected_elections {
                failures.push((seed, handover, pause / MS, elections));
            }
        }
    }
    assert!(
        failures.is_empty(),
        "(seed, handover, ms without a renewal, elections): {failures:?}"
    );
}

/// Removes or replaces a leader whose only successor has a backlog. Returns the longest pause of the renewals, the delay of the writes
/// and the number of elections during the backlog.
fn remove_leader_beside_backlog(seed: u64, is_replacement: bool) -> (Micros, Micros, u64) {
    let absence = Absence::beside(seed, true);
    let (leader, returning) = (absence.leader, absence.returning);
    let mut world = after_return(absence, Some(300 << 10)).world;
    let (lease, term) = (world.grant_through(leader), world.term_of(leader));
    world.remove_leader(leader, is_replacement);
    let delay = world.write_for(5 * SECOND, &[leader]);
    let pause = world.renew_for(4 * SECOND, leader, lease);
    let elections = world.term_of(leader) - term;
    world.machines[returning].rates.store = None;
    world.wait_for("the removal", |world| world.is_removed(leader));
    assert_eq!(world.violation, None, "seed {seed}");
    (pause, delay, elections)
}

fn assert_removals_await_the_backlog(seeds: Range<u64>) {
    let mut failures = Vec::new();
    for seed in seeds {
        for is_replacement in [false, true] {
            let (pause, delay, elections) = remove_leader_beside_backlog(seed, is_replacement);
            if pause > SLACK || delay > 0 || elections > 0 {
                failures.push((seed, is_replacement, pause / MS, delay / MS, elections));
            }
        }
    }
    assert!(
        failures.is_empty(),
        "(seed, replacement, ms without a renewal, ms of delay, elections): {failures:?}"
    );
}

/// A lasting impairment is no backlog, so the former leader is still a successor.
#[test]
fn leader_is_removed_beside_a_member_with_a_slow_disk() {
    for (seed, is_replacement) in QUICK_SEEDS.flat_map(|seed| [(seed, false), (seed, true)]) {
        let absence = Absence::beside(seed, true);
        let (slow, leader) = (absence.leader, absence.returning);
        let mut world = after_return(absence, None).world;
        world.transfer_through(slow, leader);
        world.pass(2 * SECOND);
        world.machines[slow].impaired.sync_delay = 300 * MS;
        world.write_for(20 * SECOND, &[leader]);
        assert_eq!(world.leader(), Some(leader), "seed {seed}");
        world.remove_leader(leader, is_replacement);
        world.write_for(20 * SECOND, &[slow]);
        assert!(world.is_removed(leader), "seed {seed}, replacement {is_replacement}");
    }
}

/// Why a healthy target does not act on the first request for an election.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Obstacle {
    LostRequest,
    /// The target applies its promotion during the first attempt.
    Promotion,
    /// The target applies its promotion after the first attempt.
    LatePromotion,
}

/// Returns whether the target has become the leader, and the time for which writes were delayed.
fn transfer_despite(seed: u64, obstacle: Obstacle) -> (bool, Micros) {
    let mut world = healthy_cluster(seed);
    let leader = world.leader().unwrap();
    let (target, learner) = world.start_new_member(false);
    world.administer_through(leader, LeaderRequest::AddMember(learner));
    world.pass(5 * SECOND);
    // A hung store tries again after each second.
    world.machines[target].impaired.is_store_hung = obstacle != Obstacle::LostRequest;
    world.machines[leader].impaired.loses_handover = obstacle == Obstacle::LostRequest;
    world.administer_through(leader, LeaderRequest::Promote { id: target as u64 + 1 });
    world.pass(800 * MS);
    world.transfer_through(leader, target);
    world.pass(2 * TICK);
    let mut delay = 0;
    if obstacle == Obstacle::LatePromotion {
        delay += world.write_for(500 * MS, &[leader]);
    }
    world.machines[target].impaired = Default::default();
    world.machines[leader].impaired = Default::default();
    delay += world.write_for(6 * SECOND, &[leader]);
    (world.leader() == Some(target), delay)
}

fn assert_transfers_to_healthy_members_complete(seeds: Range<u64>) {
    let mut failures = Vec::new();
    for seed in seeds {
        for (obstacle, max_delay) in [
            (Obstacle::LostRequest, 0),
            (Obstacle::Promotion, 0),
            (Obstacle::LatePromotion, ELECTION_TIMEOUT + SLACK),
        ] {
            let (has_completed, delay) = transfer_despite(seed, obstacle);
            if !has_completed || delay > max_delay {
                failures.push((seed, obstacle, has_completed, delay / MS));
            }
        }
    }
    assert!(failures.is_empty(), "(seed, obstacle, completed, ms of delay): {failures:?}");
}

/// The part of the target that hangs.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Hang {
    Process,
    Disk,
    /// The member has each entry, but starts no election before it has applied a membership change.
    Store,
}

/// What starts the transfer.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Cause {
    ThroughLeader,
    ThroughFollower,
    /// A script repeats its request.
    Retries,
    RemovalOfLeader,
}

/// Returns an idle cluster of three, or of five for odd seeds.
fn healthy_cluster(seed: u64) -> World {
    let settings = without_faults(seed);
    let mut rng = Rng::new(seed);
    let delay = [200, 2 * MS, 25 * MS][rng.range(0, 3) as usize];
    let plan = Plan {
        initial_members: 3 + 2 * (seed % 2),
        has_witness: false,
        replaces_lost: false,
        starts_upgraded: true,
        clients: 0,
        heartbeat_ticks: 1,
        max_inflight: 256,
        max_message_bytes: 1 << 20,
        snapshot_entries: 100_000,
        keep_entries: 100_000,
        latency: (delay, delay),
        sync: (100, MS),
        ..Plan::new(&settings, &mut rng)
    };
    let mut world = World::with_plan(settings, plan, rng);
    world.pass(10 * SECOND);
    world
}

/// Returns the time for which writes are delayed while the target hangs, and after it has resumed.
fn transfer_to_hung_member(seed: u64, hang: Hang, cause: Cause) -> (Micros, Micros) {
    let mut world = healthy_cluster(seed);
    let leader = world.leader().unwrap();
    let replica = &world.machines[leader].process.as_ref().unwrap().replica;
    let peers = replica.consensus().progress();
    let successor = sound_successor(leader as u64 + 1, &replica.view(), &peers, |_| true);
    let target = successor.unwrap() as usize - 1;
    let follower = (0..3).find(|slot| ![leader, target].contains(slot)).unwrap();
    match hang {
        Hang::Process => world.machines[target].is_paused = true,
        Hang::Disk => world.machines[target].impaired.is_disk_hung = true,
        Hang::Store => {
            world.machines[target].impaired.is_store_hung = true;
            let id = world.add_machine() as u64 + 1;
            let learner = NewMember {
                peer_url: peer_url(id),
                voter: false,
                ..NewMember::default()
            };
            world.administer_through(leader, LeaderRequest::AddMember(learner));
            world.pass(3 * TICK);
        }
    }
    let mut healthy = vec![follower, leader];
    // Among three voters, a forced removal leaves a quorum that needs the hung member.
    let can_remove = world.plan.initial_members == 5;
    match cause {
        Cause::ThroughLeader | Cause::Retries => world.transfer_through(leader, target),
        Cause::ThroughFollower => world.transfer_through(follower, target),
        Cause::RemovalOfLeader => {
            let id = leader as u64 + 1;
            world.oracle.removals.insert(id);
            world.administer_through(leader, LeaderRequest::Remove { id, force: can_remove });
            healthy.pop();
        }
    }
    let mut while_hung = world.write_for(2 * SECOND, &healthy);
    for _ in 0..2 {
        if cause == Cause::Retries {
            world.transfer_through(leader, target);
        }
        while_hung += world.write_for(2 * SECOND, &healthy);
    }
    if cause == Cause::RemovalOfLeader && can_remove {
        assert!(world.is_removed(leader), "seed {seed}, {hang:?}: the leader was not removed");
    }
    world.machines[target].impaired = Default::default();
    world.resume(target);
    (while_hung, world.write_for(3 * SECOND, &healthy))
}

fn assert_writes_wait_once(seeds: Range<u64>) {
    let mut failures = Vec::new();
    for seed in seeds {
        for hang in [Hang::Process, Hang::Disk, Hang::Store] {
            for cause in [Cause::ThroughLeader, Cause::ThroughFollower, Cause::Retries, Cause::RemovalOfLeader] {
                let (while_hung, afterwards) = transfer_to_hung_member(seed, hang, cause);
                if while_hung > ELECTION_TIMEOUT + SLACK || afterwards > 0 {
                    failures.push((seed, hang, cause, while_hung / MS, afterwards / MS));
                }
            }
        }
    }
    assert!(
        failures.is_empty(),
        "(seed, hang, cause, ms of delay, ms after the hang): {failures:?}"
    );
}

#[test]
fn renewals_continue_after_a_transfer_to_a_member_with_a_backlog() {
    assert_renewals_continue(QUICK_SEEDS);
}

#[test]
fn transfer_to_a_hung_member_delays_writes_once() {
    assert_writes_wait_once(QUICK_SEEDS);
}

#[test]
fn leader_is_removed_after_the_backlog_of_its_only_successor() {
    assert_removals_await_the_backlog(QUICK_SEEDS);
}

#[test]
fn transfer_completes_after_a_lost_request_or_a_promotion() {
    assert_transfers_to_healthy_members_complete(QUICK_SEEDS);
}

#[test]
fn transfer_to_a_member_that_catches_up_completes_and_delays_writes_once() {
    for seed in QUICK_SEEDS {
        let mut absence = Absence::new(seed);
        absence.start_member(Rates {
            link: Some(2 << 20),
            log: None,
            store: None,
        });
        let (mut world, leader, returning) = (absence.world, absence.leader, absence.returning);
        world.pass(SECOND);
        world.transfer_through(leader, returning);
        let delay = world.write_for(10 * SECOND, &[leader, 3 - leader - returning]);
        assert!(delay <= ELECTION_TIMEOUT + SLACK, "seed {seed}: {} ms", delay / MS);
        assert_eq!(world.leader(), Some(returning), "seed {seed}");
    }
}

#[test]
#[ignore = "extended: many simulated clusters"]
fn further_transfers_to_a_backlog_stop_no_renewals() {
    assert_renewals_continue(FURTHER_SEEDS);
}

#[test]
#[ignore = "extended: many simulated clusters"]
fn further_transfers_to_hung_members_delay_writes_once() {
    assert_writes_wait_once(FURTHER_SEEDS);
}

#[test]
#[ignore = "extended: many simulated clusters"]
fn further_removals_await_the_backlog() {
    assert_removals_await_the_backlog(FURTHER_SEEDS);
}

#[test]
#[ignore = "extended: many simulated clusters"]
fn further_transfers_to_healthy_members_complete() {
    assert_transfers_to_healthy_members_complete(FURTHER_SEEDS);
}

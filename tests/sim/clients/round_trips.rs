//! The latency of each kind of request, in round trips between members. Requests arrive independently, and no resource is busy.

use metcd_core::replica;
use metcd_core::state::command::{Body, KeySpan, LeaseGrant};
use metcd_core::state::watch::{WatchFilter, Watcher};
use raft::eraftpb::{Message, MessageType};

use super::{Intent, choose_read, write};
use crate::calls::Request;
use crate::network::Network;
use crate::plan::{MS, Micros, Plan, Proxies, SECOND, Settings};
use crate::rng::Rng;
use crate::world::World;

const ROUND_TRIP: Micros = 100 * MS;
/// Covers the links of the clients, the syncs and the handovers between threads.
const LOCAL_WORK: Micros = ROUND_TRIP / 5;
const REQUESTS: usize = 40;
/// The documented bound, at which a read waits for an earlier round.
const MAX_READ_ROUNDS: usize = 8;
const TIMEOUT: Micros = 5 * SECOND;

#[derive(Debug, Clone, Copy)]
enum Kind {
    Put,
    Get,
    Renewal,
    /// A put, until each data member has applied it. That wakes watches and the next holder of a lock.
    Event,
}

pub(super) struct Trial {
    pub(super) world: World,
    lease: u64,
}

pub(super) fn without_faults(seed: u64) -> Settings {
    Settings {
        faults_until: 0,
        ..Settings::new(seed)
    }
}

impl Trial {
    pub(super) fn new(members: u64, has_witness: bool) -> Trial {
        Trial::behind(Proxies::None, members, has_witness)
    }

    fn behind(proxies: Proxies, members: u64, has_witness: bool) -> Trial {
        let settings = without_faults(0);
        let mut rng = Rng::new(members);
        let plan = Plan {
            initial_members: members,
            has_witness,
            proxies,
            has_busy_periods: false,
            // An unjustified wait must exceed the local work.
            batch_delay_ms: 100,
            starts_upgraded: true,
            clients: 0,
            max_inflight: 256,
            max_message_bytes: 1 << 20,
            keep_entries: 1_000,
            latency: (ROUND_TRIP / 2, ROUND_TRIP / 2),
            sync: (100, MS),
            loss_per_mille: 0,
            duplicate_per_mille: 0,
            faults: Vec::new(),
            ..Plan::new(&settings, &mut rng)
        };
        let mut world = World::with_plan(settings, plan, rng);
        world.network = Network::new(&world.plan);
        world.run_until(15 * SECOND);
        let mut trial = Trial { world, lease: 0 };
        let grant = write(Body::LeaseGrant(LeaseGrant { ttl_ms: 3_600_000, id: 0 }));
        let holder = trial.ask(0, Intent::Grant, grant);
        trial.world.run_until(18 * SECOND);
        trial.lease = trial.world.clients[holder].leases[0];
        // The first renewal of a long lease needs a commit.
        trial.send(Kind::Renewal, 0);
        trial.world.run_until(20 * SECOND);
        trial.world.stats.renewals = 0;
        trial
    }

    fn watch_on_all_members(&self) -> Vec<Watcher> {
        let processes = self.world.machines.iter().filter_map(|machine| machine.process.as_ref());
        let watches = processes.map(|process| {
            process
                .reader
                .watch(WatchFilter::of(KeySpan::prefix(b"p")), process.reader.revision())
        });
        watches.map(Result::unwrap).collect()
    }

    pub(super) fn ask(&mut self, slot: usize, intent: Intent, request: Request) -> usize {
        let client = self.world.add_probe();
        self.world.ask_member(client, slot, intent, request, TIMEOUT);
        client
    }

    /// Sends a request from a new client, and returns the client.
    fn send(&mut self, kind: Kind, slot: usize) -> usize {
        match kind {
            Kind::Put | Kind::Event => self.world.probe(slot, TIMEOUT),
            Kind::Get => {
                let (intent, request) = choose_read("k0".to_owned(), true, 0);
                self.ask(slot, intent, request)
            }
            Kind::Renewal => self.ask(slot, Intent::KeepAlive { lease: self.lease }, Request::KeepAlive(self.lease)),
        }
    }

    fn is_complete(&self, kind: Kind, client: usize) -> bool {
        let client = &self.world.clients[client];
        let mut processes = self.world.machines.iter().filter_map(|machine| machine.process.as_ref());
        match kind {
            _ if client.done == 0 => false,
            Kind::Event => processes.all(|process| process.is_witness || process.reader.revision() >= client.last_revision),
            Kind::Put | Kind::Get | Kind::Renewal => true,
        }
    }

    /// Returns the sorted latencies of requests that arrive at random, about four per round trip.
    fn latencies(&mut self, kind: Kind, slot: usize) -> Vec<Micros> {
        let mut latencies = Vec::new();
        let _watches = matches!(kind, Kind::Event).then(|| self.watch_on_all_members());
        let mut pending: Vec<(usize, Micros)> = Vec::new();
        while latencies.len() < REQUESTS {
            let is_at_bound = matches!(kind, Kind::Get | Kind::Renewal) && pending.len() == MAX_READ_ROUNDS;
            if latencies.len() + pending.len() < REQUESTS && self.world.rng.chance(40) && !is_at_bound {
                pending.push((self.send(kind, slot), self.world.now));
            }
            self.world.run_until(self.world.now + MS);
            assert_eq!(self.world.violation, None);
            assert!(pending.iter().all(|(_, sent_at)| self.world.now < sent_at + TIMEOUT), "{kind:?}");
            let complete = pending.extract_if(.., |(client, _)| self.is_complete(kind, *client));
            latencies.extend(complete.map(|(_, sent_at)| self.world.now - sent_at));
        }
        assert_eq!(self.world.stats.unknown + self.world.stats.not_applied, 0, "{kind:?} has failed");
        latencies.sort_unstable();
        latencies
    }
}

/// `to_confirm` is the number of round trips in which a follower learns that its leader has a quorum.
fn assert_round_trips(members: u64, has_witness: bool, to_confirm: f64) {
    let mut deviations = Vec::new();
    for (kind, on_leader, on_follower) in [
        (Kind::Put, 1.0, 2.0),
        (Kind::Get, 1.0, to_confirm),
        (Kind::Renewal, 1.0, to_confirm),
        (Kind::Event, 1.5, 2.0),
    ] {
        // Each trial ends before the routine replacement of the streams.
        let mut trial = Trial::new(members, has_witness);
        let leader = trial.world.leader().unwrap();
        let follower = usize::from(leader == 0);
        for (role, slot, round_trips) in [("the leader", leader, on_leader), ("a follower", follower, on_follower)] {
            // The first request opens the streams.
            trial.send(kind, slot);
            trial.world.run_until(trial.world.now + SECOND);
            let latencies = trial.latencies(kind, slot);
            let least = (round_trips * ROUND_TRIP as f64) as Micros;
            if latencies[0] < least || latencies[REQUESTS - 1] > least + LOCAL_WORK {
                let [min, median, max] = [0, REQUESTS / 2, REQUESTS - 1].map(|rank| latencies[rank] as f64 / ROUND_TRIP as f64);
                deviations.push(format!(
                    "{kind:?} on {role}: {min} to {max}, median {median}, expected {round_trips}"
                ));
            }
        }
    }
    assert!(deviations.is_empty(), "{deviations:#?}");
}

#[test]
#[ignore = "extended: many simulated clusters"]
fn three_members() {
    assert_round_trips(3, false, 1.0);
}

#[test]
#[ignore = "extended: many simulated clusters"]
fn five_members() {
    assert_round_trips(5, false, 2.0);
}

#[test]
#[ignore = "extended: many simulated clusters"]
fn two_members_and_a_witness() {
    assert_round_trips(3, true, 1.0);
}

/// Such a path has one request for entries, which the commit index of the previous put must not occupy.
#[test]
fn sequential_puts_take_one_round_trip_without_duplex_requests() {
    let mut trial = Trial::behind(Proxies::All, 3, false);
    let leader = trial.world.leader().unwrap();
    let _watches = trial.watch_on_all_members();
    // The response to a heartbeat still causes an empty append, so several puts must fit between two heartbeats.
    let round_trip = 10 * MS;
    trial.world.plan.latency = (round_trip / 2, round_trip / 2);
    trial.world.network = Network::new(&trial.world.plan);
    let mut latencies = [(); REQUESTS].map(|()| {
        let sent_at = trial.world.now;
        let client = trial.send(Kind::Put, leader);
        while !trial.is_complete(Kind::Put, client) && trial.world.violation.is_none() {
            trial.world.run_until(trial.world.now + MS / 10);
        }
        assert!(trial.world.clients[client].has_written);
        trial.world.now - sent_at
    });
    latencies.sort_unstable();
    assert!(latencies[REQUESTS / 2] < round_trip * 3 / 2, "{latencies:?}");
}

/// Returns whether a renewal succeeds through the only follower that the leader can reach.
fn renews_with_one_follower(members: u64) -> bool {
    let mut trial = Trial::new(members, false);
    let leader = trial.world.leader().unwrap();
    let follower = usize::from(leader == 0);
    let pair = [leader, follower];
    trial.world.cut_where(|from, to| pair.contains(&from) != pair.contains(&to));
    trial.send(Kind::Renewal, follower);
    trial.world.run_until(trial.world.now + 2 * TIMEOUT);
    trial.world.stats.renewals == 1
}

#[test]
fn follower_confirms_its_renewal_only_if_it_is_a_quorum_with_the_leader() {
    assert_eq!([3, 4, 5].map(renews_with_one_follower), [true, false, false]);
}

/// The leader would take the renewal as proof that the follower is still in its term.
#[test]
fn follower_in_a_later_term_relays_no_renewal_to_its_former_leader() {
    let mut trial = Trial::new(3, false);
    let leader = trial.world.leader().unwrap();
    let follower = usize::from(leader == 0);
    let candidate = 3 - leader - follower;
    trial.world.hold(candidate);
    trial.world.with_process(follower, |process, world| {
        let request = Message {
            msg_type: MessageType::MsgRequestVote,
            from: candidate as u64 + 1,
            to: process.id,
            term: process.view.term + 1,
            context: raft::CAMPAIGN_TRANSFER.into(),
            ..Message::default()
        };
        process.replica.step(replica::Event::Message(request));
        process.perform(world);
    });
    trial.send(Kind::Renewal, follower);
    trial.world.run_until(trial.world.now + 2 * ROUND_TRIP);
    assert_eq!(trial.world.stats.renewals, 0);
    trial.world.run_until(trial.world.now + TIMEOUT);
    assert_eq!(trial.world.stats.renewals, 1, "the next leader confirms it");
}

#[cfg(feature = "mutants")]
#[test]
#[ignore = "special: scripts/simulate --mutants"]
fn renewal_without_a_quorum_is_found() {
    metcd_core::testing::mutants::switch(Some(metcd_core::testing::mutants::Mutant::RenewWithoutQuorum));
    assert!(renews_with_one_follower(5));
}

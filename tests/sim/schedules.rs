//! Schedules that random faults rarely produce. A schedule runs before the safety phase, under the load
//! of the clients, and ends with the availability oracle. The seed selects its variant and its timing.

use metcd_core::replica::{LeaderRequest, NewMember};
use metcd_core::state::command::MemberRecord;

use crate::impairments::{Fault, Victim};
use crate::node::peer_url;
use crate::plan::{Micros, SECOND};
use crate::world::{Event, World};

/// Slot of the initial witness.
const WITNESS: usize = 2;

/// A scripted beginning of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Schedule {
    /// A data member lags during a membership change. The leader fails when the change is complete.
    LaggingCopy,
    /// A data member returns after the witness has discarded its entries. Its peer returns too, but cannot reach the witness.
    OutrunMember,
    /// A voter is down during a replacement. After a power failure, only that voter and the new one start.
    MissedReplacement,
    /// See [`crate::impairments`].
    Impairment(Fault, Victim),
}

impl World {
    pub fn play_schedule(&mut self, schedule: Schedule) {
        self.wait_for("a leader that knows the witness", |world| {
            let leader = world.leader().and_then(|slot| world.machines[slot].process.as_ref());
            let knows_witness = |members: &[MemberRecord]| !world.plan.has_witness || members.iter().any(|member| member.witness);
            leader.is_some_and(|leader| !leader.is_witness && knows_witness(&leader.reader.members()))
        });
        let Some(leader) = self.leader().filter(|_| self.violation.is_none()) else {
            return;
        };
        self.write_entries(leader, 3);
        match schedule {
            Schedule::LaggingCopy => self.lose_leader_beside_lagging_copy(leader),
            Schedule::OutrunMember => self.reconnect_outrun_member(leader),
            Schedule::MissedReplacement => self.miss_replacement(leader),
            Schedule::Impairment(fault, victim) => {
                self.start_holders(fault);
                self.run_until(self.now + 5 * SECOND);
                self.play_impairment(fault, victim, leader);
                // An expiry that the impairment has delayed is applied now.
                self.run_until(self.now + 5 * SECOND);
                return self.stop_holders();
            }
        }
        self.stats.schedules += 1;
    }

    /// Runs until `is_done`, in steps that are shorter than a round trip. Returns `false` after `within`.
    fn run_for(&mut self, within: Micros, is_done: impl Fn(&World) -> bool) -> bool {
        let end = self.now + within;
        while self.violation.is_none() && self.now < end && !is_done(self) {
            self.run_until(self.now + self.plan.latency.0);
        }
        is_done(self)
    }

    pub fn wait_for(&mut self, what: &str, is_done: impl Fn(&World) -> bool) {
        if !self.run_for(60 * SECOND, is_done) {
            self.violation(format!("the schedule waits for {what}"));
        }
    }

    fn write_entries(&mut self, slot: usize, count: u64) {
        if !(0..count).all(|_| self.write_through(&[slot])) {
            self.violation(format!("n{} accepts no writes during the schedule", slot + 1));
        }
    }

    /// Whether the member in `slot` has applied a configuration with exactly these voters.
    pub fn has_voters(&self, slot: usize, voters: &[usize]) -> bool {
        self.machines[slot].process.as_ref().is_some_and(|process| {
            let conf = process.reader.applied().conf_state;
            let has_all = voters.iter().all(|slot| conf.voters.contains(&(*slot as u64 + 1)));
            has_all && conf.voters.len() == voters.len() && conf.voters_outgoing.is_empty()
        })
    }

    fn lose_leader_beside_lagging_copy(&mut self, leader: usize) {
        let (follower, new) = (1 - leader, self.machines.len());
        let id = new as u64 + 1;
        let variant = self.settings.seed / 32 % 4;
        let (removed, lagging, witness) = if variant == 3 {
            (WITNESS, follower, new)
        } else {
            (follower, new, WITNESS)
        };
        let remove = removed as u64 + 1;
        self.oracle.removals.insert(remove);
        if variant == 3 {
            // The new witness skips these entries.
            self.network.starved = Some(lagging);
            self.write_entries(leader, 3);
        }
        // In variants 0 and 1, one joint change swaps the members. Otherwise a learner is promoted before the old member is removed.
        let slot = self.add_machine();
        self.machines[slot].is_witness = witness == new;
        self.schedule(self.now, Event::Start { slot });
        let add = NewMember {
            id: Some(id),
            peer_url: peer_url(id),
            ..NewMember::default()
        };
        let request = LeaderRequest::Replace { remove, add: add.clone() };
        self.ask_for(if variant < 2 {
            request.clone()
        } else {
            LeaderRequest::AddMember(add)
        });
        self.wait_for("the first entry of the new member", |world| {
            let mut peers = world.machines[leader].process.iter().flat_map(|process| process.replica.progress());
            peers.any(|peer| peer.id == id && peer.match_index > 0)
        });
        if variant == 1 {
            // The member begins to lag just when its promotion is proposed.
            let added_at = self.oracle.raft.last_conf_index();
            self.wait_for("the promotion", |world| world.oracle.raft.last_conf_index() > added_at);
        }
        self.network.starved = Some(lagging);
        self.write_entries(leader, 3);
        let is_changed = |world: &World| world.has_voters(witness, &[leader, lagging, witness]);
        for attempt in 0..10 {
            self.ask_for(request.clone());
            if self.run_for(4 * SECOND, is_changed) {
                break;
            }
            if attempt == 2 {
                self.network.starved = None;
            }
        }
        self.wait_for("the membership change", is_changed);
        self.hold(removed);
        self.hold(leader);
        self.network.starved = None;
        self.expect_available(&[lagging, witness], "a membership change and the loss of the leader");
        self.release(leader);
        self.release(removed);
    }

    fn miss_replacement(&mut self, leader: usize) {
        let [old, absent] = [1, 2].map(|offset| (leader + offset) % 3);
        self.hold(absent);
        let new = self.add_machine();
        let id = new as u64 + 1;
        let add = NewMember {
            id: Some(id),
            peer_url: peer_url(id),
            ..NewMember::default()
        };
        let remove = old as u64 + 1;
        self.oracle.removals.insert(remove);
        self.ask_for(LeaderRequest::Replace { remove, add });
        self.schedule(self.now, Event::Start { slot: new });
        self.wait_for("the replacement", |world| world.has_voters(new, &[leader, absent, new]));
        self.run_until(self.now + self.settings.seed / 32 % 4 * SECOND / 4);
        self.hold(leader);
        self.hold(old);
        self.kill(new, 0);
        self.release(new);
        self.release(absent);
        self.stats.outdated_majorities += 1;
        self.expect_available(&[absent, new], "a missed replacement and a power failure");
        self.release(leader);
        self.release(old);
    }

    fn reconnect_outrun_member(&mut self, leader: usize) {
        let follower = 1 - leader;
        let known = self.last_index(leader) + 10;
        self.hold(follower);
        let is_outrun = |world: &World| {
            world.machines[WITNESS]
                .process
                .iter()
                .any(|process| process.view.log_start.index > known)
        };
        while self.violation.is_none() && !is_outrun(self) {
            self.write_entries(leader, 1);
        }
        self.hold(leader);
        let pause = self.rng.range(0, 3 * SECOND);
        self.run_until(self.now + pause);
        self.release(follower);
        let pause = self.rng.range(2 * SECOND, 8 * SECOND);
        self.run_until(self.now + pause);
        self.cut_where(|from, to| [from, to] == [leader, WITNESS] || [to, from] == [leader, WITNESS]);
        self.release(leader);
        self.expect_available(&[leader, follower], "the return of both data members");
        self.network.join_all();
    }
}

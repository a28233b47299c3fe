//! Scripted histories in which the log of the leader has entries that its state lacks. The oracles check the leases.

use metcd_core::replica::{LeaderRequest, NewMember};
use metcd_core::state::StateReader;
use metcd_core::state::command::{Body, LeaseGrant, LeaseRevoke, MemberUpdate};

use super::round_trips::Trial;
use super::{Intent, write};
use crate::calls::Request;
use crate::node::peer_url;
use crate::oracle::lease::{FIRST_CHOSEN_ID as ID, identity};
use crate::plan::{MS, Micros, SECOND};

const SHORT_MS: u64 = 1_500;
const LONG_MS: u64 = 600_000;
/// Enough for a write through a follower.
const WRITE: Micros = 250 * MS;

impl Trial {
    /// Returns a cluster with the slots of its leader and a follower.
    fn with_roles(members: u64) -> (Trial, usize, usize) {
        let trial = Trial::new(members, false);
        let leader = trial.world.leader().unwrap();
        (trial, leader, usize::from(leader == 0))
    }

    fn pass(&mut self, time: Micros) {
        self.world.pass(time);
    }

    fn grant(&mut self, slot: usize, ttl_ms: u64) -> usize {
        self.ask(slot, Intent::Grant, write(Body::LeaseGrant(LeaseGrant { ttl_ms, id: ID })))
    }

    fn revoke_short_lease(&mut self, slot: usize) {
        self.world.oracle.lease.note_revoked(identity(ID, SHORT_MS));
        self.ask(slot, Intent::Revoke, write(Body::LeaseRevoke(LeaseRevoke { id: ID })));
        self.pass(5 * MS);
    }

    fn reader(&self, slot: usize) -> &StateReader {
        &self.world.machines[slot].process.as_ref().unwrap().reader
    }

    fn administer(&mut self, slot: usize, request: LeaderRequest) {
        let until = self.world.now + 5 * SECOND;
        self.world
            .with_process(slot, |process, world| process.administer(world, request, until));
    }
}

#[test]
fn ttl_query_reports_the_lease_that_a_follower_has_granted() {
    for is_reused in [false, true] {
        let (mut trial, leader, follower) = Trial::with_roles(3);
        if is_reused {
            trial.grant(follower, SHORT_MS);
            trial.pass(WRITE);
        }
        trial.world.machines[leader].impaired.is_store_hung = true;
        trial.revoke_short_lease(follower);
        let holder = trial.grant(follower, LONG_MS);
        trial.pass(2 * WRITE);
        assert_eq!(trial.world.clients[holder].leases, [ID]);
        let lease = identity(ID, LONG_MS);
        trial.ask(follower, Intent::TimeToLive { lease }, Request::TimeToLive(ID));
        trial.pass(WRITE);
        trial.world.machines[leader].impaired.is_store_hung = false;
        trial.pass(2 * SECOND);
        assert_eq!(trial.world.stats.ttl_queries, 1);
    }
}

#[test]
fn expiry_spares_a_later_lease_with_the_same_id() {
    // Without a revocation, the first expiry frees the ID, and its repetition is the danger.
    for is_revoked in [false, true] {
        let (mut trial, leader, follower) = Trial::with_roles(3);
        trial.grant(leader, SHORT_MS);
        trial.pass(SHORT_MS * MS - WRITE);
        trial.world.stall_storage(true);
        if is_revoked {
            trial.revoke_short_lease(follower);
        } else {
            trial.pass(SECOND);
        }
        trial.grant(follower, LONG_MS);
        trial.pass(2 * SECOND);
        trial.world.stall_storage(false);
        trial.pass(3 * SECOND);
        assert_eq!(trial.reader(follower).lease(ID).map(|lease| lease.ttl_ms), Some(LONG_MS));
    }
}

#[test]
fn failing_grants_do_not_postpone_an_expiry() {
    let (mut trial, leader, _) = Trial::with_roles(3);
    trial.grant(leader, SHORT_MS);
    // Several grants are in flight at each time.
    for attempt in 0..80 {
        trial.pass(25 * MS);
        trial.grant(leader, LONG_MS + attempt);
    }
    assert!(trial.reader(leader).lease(ID).unwrap().ttl_ms >= LONG_MS);
}

#[test]
fn member_is_added_at_an_address_that_a_follower_has_freed() {
    let (mut trial, leader, follower) = Trial::with_roles(3);
    trial.world.machines[leader].impaired.is_store_hung = true;
    let moved = follower as u64 + 1;
    let update = MemberUpdate {
        id: moved,
        peer_url: Some(peer_url(9)),
        ..MemberUpdate::default()
    };
    // No oracle checks the result of this intent.
    trial.ask(follower, Intent::Compact, write(Body::MemberUpdate(update)));
    trial.pass(2 * WRITE);
    let id = trial.world.add_machine() as u64 + 1;
    let new = NewMember {
        peer_url: peer_url(moved),
        ..NewMember::default()
    };
    trial.administer(follower, LeaderRequest::AddMember(new));
    trial.pass(WRITE);
    trial.world.machines[leader].impaired.is_store_hung = false;
    trial.pass(3 * SECOND);
    assert_eq!(
        trial.reader(follower).member(id).map(|member| member.peer_url),
        Some(peer_url(moved))
    );
}

/// Requests two removals, each of which alone would leave a quorum. Returns the trial and its leader.
fn remove_concurrently() -> (Trial, usize) {
    let (mut trial, leader, _) = Trial::with_roles(4);
    trial.world.hold((leader + 1) % 4);
    trial.pass(SECOND);
    for offset in [2, 3] {
        let id = (leader as u64 + offset) % 4 + 1;
        trial.world.oracle.removals.insert(id);
        trial.administer(leader, LeaderRequest::Remove { id, force: false });
    }
    trial.pass(5 * SECOND);
    (trial, leader)
}

#[test]
fn concurrent_removals_keep_the_quorum() {
    let (mut trial, leader) = remove_concurrently();
    assert_eq!(trial.reader(leader).removed().len(), 1);
    assert!(trial.world.write_through(&[leader]));
}

#[cfg(feature = "mutants")]
#[test]
#[ignore = "special: scripts/simulate --mutants"]
fn removal_without_a_second_check_is_found() {
    metcd_core::testing::mutants::switch(Some(metcd_core::testing::mutants::Mutant::CheckRemovalOnce));
    let (trial, leader) = remove_concurrently();
    assert_eq!(trial.reader(leader).removed().len(), 2);
}

/// The one outage that the simulation tolerates. Until its apply of the removal, the leader commits with the removed member and the witness.
#[test]
fn removed_member_has_all_entries_if_the_witness_outruns_the_last_copy() {
    const WITNESS: usize = 2;
    let mut trial = Trial::new(3, true);
    trial.world.plan.snapshot_entries = 5;
    trial.world.plan.keep_entries = 0;
    trial.world.hold(WITNESS);
    trial.world.release(WITNESS);
    trial.pass(5 * SECOND);
    let leader = trial.world.leader().unwrap();
    let removed = 1 - leader;
    let id = removed as u64 + 1;
    assert!(!trial.world.is_last_copy_outrun());
    trial.world.oracle.removals.insert(id);
    trial.administer(leader, LeaderRequest::Remove { id, force: false });
    trial.world.machines[leader].impaired.is_disk_hung = true;
    trial
        .world
        .wait_for("the removal", |world| world.has_voters(removed, &[leader, WITNESS]));
    for _ in 0..20 {
        trial.world.probe(leader, SECOND);
        trial.pass(50 * MS);
    }
    trial.world.kill(leader, 0);
    trial.world.stall_storage(false);
    trial.world.release(leader);
    trial.pass(10 * SECOND);
    assert!(trial.world.is_last_copy_outrun());
    assert!(trial.world.last_index(removed) >= trial.world.oracle.raft.committed_index());
    trial.world.abandon_requests();
    trial.world.oracle.check_end().unwrap();
}

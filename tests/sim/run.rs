//! Runs one seed: an optional schedule, a safety phase with faults, the availability oracle, a liveness phase without faults, and final reads.

use std::panic::{AssertUnwindSafe, catch_unwind};

use metcd_core::consensus::Role;
use metcd_core::state::command::MemberRecord;

use crate::plan::{SECOND, Settings};
use crate::stats::Stats;
use crate::world::World;

/// Result of a run.
pub struct Report {
    pub stats: Stats,
    pub trace_hash: u64,
    /// The first invariant violation.
    pub violation: Option<String>,
}

/// Runs one seed. A panic counts as a violation.
pub fn run(settings: Settings) -> Report {
    #[cfg(feature = "mutants")]
    metcd_core::testing::mutants::switch(settings.mutant);
    let mut world = World::new(settings);
    let outcome = catch_unwind(AssertUnwindSafe(|| play(&mut world)));
    if let Err(panic) = outcome {
        let text = panic
            .downcast_ref::<String>()
            .cloned()
            .or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
        world.violation(format!("a panic: {}", text.unwrap_or_default()));
    }
    world.stats.simulated = world.now;
    world.stats.elections = world.oracle.raft.elections() as u64;
    world.stats.expired = world.oracle.lease.expired;
    world.stats.compared = world.oracle.state.compared;
    world.stats.upgraded = u64::from(world.oracle.state.feature_level > 1);
    Report {
        stats: world.stats.clone(),
        trace_hash: world.trace_hash,
        violation: world.violation.take(),
    }
}

fn play(world: &mut World) {
    if let Some(schedule) = world.plan.schedule {
        world.play_schedule(schedule);
    }
    world.begin_safety_phase();
    world.run_until(world.now + world.plan.safety_for);
    world.trace(|| "no more faults".into());
    world.heal();
    world.check_availability();
    let end = world.now + world.plan.liveness_for;
    // All pending work must finish within the time limit.
    let mut open = Some("not checked yet".to_owned());
    while world.violation.is_none() && open.is_some() && world.now < end {
        let committed = world.oracle.raft.committed_index();
        let revision = world.oracle.floor();
        world.run_until(world.now + SECOND);
        open = unfinished(world, committed, revision);
    }
    if open.is_some() && world.is_last_copy_outrun() {
        world.stats.outrun_removals += 1;
        world.abandon_requests();
        return check_history(world);
    }
    if let Some(open) = open {
        world.violation(format!(
            "not live {} s after the last fault: {open}",
            world.plan.liveness_for / SECOND
        ));
    }
    if world.violation.is_some() {
        return;
    }
    world.read_all_keys();
    world.run_until(world.now + 25 * SECOND);
    if world.violation.is_none() && !world.clients_are_idle() {
        world.violation("a final read got no response".into());
    }
    check_history(world);
}

fn check_history(world: &mut World) {
    if world.violation.is_none() {
        match world.oracle.check_end() {
            Ok(checked) => (world.stats.checked, world.stats.given_up) = (checked.operations, checked.given_up),
            Err(fault) => world.violation(fault),
        }
    }
}

/// Returns the reason why the cluster is not quiescent, if any. Each member must have the index `committed`, and each watch `revision`.
fn unfinished(world: &World, committed: u64, revision: u64) -> Option<String> {
    if !world.clients_are_idle() {
        return Some("a client waits".into());
    }
    let Some(leader) = world.leader() else {
        return Some("there is no leader".into());
    };
    let Some(process) = world.machines[leader].process.as_ref() else {
        return Some("the leader has stopped".into());
    };
    let view = &process.view;
    if view.role != Role::Leader || !view.applied_current_term {
        return Some(format!("n{} does not serve as a leader yet", process.id));
    }
    if process.is_witness {
        return Some(format!("the witness n{} is the leader", process.id));
    }
    if view.joint || view.conf_pending {
        return Some("a membership change is in progress".into());
    }
    if let Some(id) = world.unreplaced() {
        return Some(format!("the lost member n{id} is not replaced yet"));
    }
    for &id in view.voters.iter().chain(&view.learners) {
        let machine = &world.machines[id as usize - 1];
        if machine.is_gone {
            continue;
        }
        let Some(follower) = machine.process.as_ref() else {
            return Some(format!("n{id} is not running"));
        };
        if follower.awaits_auth_change() && !follower.is_witness {
            return Some(format!("n{id} waits for an authentication change"));
        }
        // Obsolete snapshots must be removed.
        if machine.snapshots.len() > 2 {
            return Some(format!("n{id} keeps the snapshots {:?}", machine.snapshots.keys()));
        }
        // A witness on standby needs only the current members.
        let is_current = match follower.is_witness {
            true => follower.reader.applied().conf_state == process.reader.applied().conf_state,
            false => follower.reader.applied_index() >= committed,
        };
        if !is_current {
            return Some(format!("n{id} has applied {} of {committed}", follower.reader.applied_index()));
        }
    }
    let members = process.reader.members();
    // A witness stays a learner if it would form a majority with other witnesses, or if it replaces a witness while a data member is lost.
    let machine = |id: u64| &world.machines[id as usize - 1];
    let witnesses = view.voters.iter().filter(|id| machine(**id).is_witness).count();
    // A witness that was lost before it published its role counts as a data member.
    let has_lost_data = members
        .iter()
        .any(|member| view.voters.contains(&member.id) && machine(member.id).is_gone && !member.witness);
    let is_unwanted = |member: &MemberRecord| match view.voters.contains(&member.replaces) {
        true => has_lost_data,
        false => 2 * witnesses >= view.voters.len(),
    };
    let waiting = members
        .iter()
        .filter(|member| !machine(member.id).is_witness || !is_unwanted(member))
        .find(|member| view.learners.contains(&member.id) && member.wanted_role == 0 && !machine(member.id).is_gone);
    if let Some(member) = waiting {
        return Some(format!(
            "n{} is not promoted yet: {:?}, voters {:?}",
            member.id, process.progress, view.voters
        ));
    }
    let is_behind = |position: Option<u64>| position.is_some_and(|position| position < revision);
    if world.watches.iter().any(|watch| is_behind(watch.position)) {
        return Some("a watch is lagging".into());
    }
    None
}

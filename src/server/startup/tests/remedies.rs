//! An operator who does only what the messages of the members advise.

use crate::startup::first_start::decision::Decision;

use super::inputs::{Site, View};
use super::scenarios::{Directory, Scenario};
use super::steps::Kind;
use super::world::{FOREIGN_CLUSTER, List, Machine, Process, Record, World};

const FIRST_ADDED_ID: u64 = 30;
/// Far more steps than any start needs.
const MAX_STEPS: usize = 200;
/// Stands for the message of a member without a leader, which refers to the disaster recovery.
const NO_LEADER: &str = "no leader: metcd recover";
/// Stands for an exit whose cause has ended. A supervisor restarts the member.
const RESTART: &str = "has exited";

/// Whether a sequence of remedies makes all machines serve. The search tries at most `attempts` remedies.
pub fn can_repair(view: &View<'_>, attempts: &mut usize) -> bool {
    if view.all_serve() {
        return !view.world.has_two_writing_clusters();
    }
    let scenario = view.site.scenario;
    let messages = messages(view);
    // The list starts with the remedy that changes the least.
    for (phrases, remedy) in REMEDIES {
        for (at, message) in messages.iter().enumerate() {
            if !phrases.iter().any(|phrase| message.contains(phrase)) {
                continue;
            }
            let mut world = view.world.clone();
            remedy(scenario, &mut world, at);
            if world == *view.world {
                continue;
            }
            if *attempts == 0 {
                return false;
            }
            *attempts -= 1;
            let site = Site::new(scenario, &world);
            if come_to_rest(&site, world).is_some_and(|world| can_repair(&View::new(&site, &world), attempts)) {
                return true;
            }
        }
    }
    false
}

/// Returns the message of each machine. It is empty if the machine serves.
pub fn messages(view: &View<'_>) -> Vec<String> {
    let message = |at: usize| {
        if view.world.accepts_writes(at) {
            return String::new();
        }
        let is_exited = view.world.machines[at].process == Process::Exited;
        let mut world = view.world.clone();
        world.machines[at].process = Process::Running;
        let view = View::new(view.site, &world);
        if world.machines[at].member.is_some() {
            return view.check(at).block.unwrap_or_else(|| NO_LEADER.to_owned());
        }
        match view.decide(at) {
            Decision::Refuse(message) => message,
            _ if is_exited => RESTART.to_owned(),
            Decision::Wait(wait) => wait.reason.unwrap_or_default(),
            Decision::Create { .. } | Decision::Convert(_) | Decision::Join(_) | Decision::Replace(_) => String::new(),
        }
    };
    (0..view.site.scenario.size()).map(message).collect()
}

fn come_to_rest(site: &Site<'_>, mut world: World) -> Option<World> {
    world.run_raft();
    for turn in 0..MAX_STEPS {
        let mut due = View::new(site, &world).transitions(false).ok()?;
        due.retain(|transition| transition.kind == Kind::Due);
        if due.is_empty() {
            return Some(world);
        }
        world = due.swap_remove(turn % due.len()).next;
    }
    None
}

type Remedy = fn(&Scenario, &mut World, usize);

const REMEDIES: [(&[&str], Remedy); 6] = [
    (&[RESTART], restart),
    (
        &["--join", "member add", "add it again", "keep only the URLs of one cluster"],
        rejoin,
    ),
    (&["member with --force-new-cluster"], force),
    (&["metcd recover"], recover),
    (
        &[
            "stop the other cluster",
            "stop that cluster",
            "stop the members of one cluster",
            "stop all members of that cluster",
        ],
        stop_other_clusters,
    ),
    (&["restore all members", "the same `metcd snapshot restore`"], restore_all),
];

fn restart(_: &Scenario, world: &mut World, at: usize) {
    world.machines[at].process = Process::Stopped;
}

/// Empties the machine, and adds it to a cluster that accepts the change.
fn rejoin(_: &Scenario, world: &mut World, at: usize) {
    let Some(peer) = (0..world.machines.len()).find(|peer| world.accepts_writes(*peer)) else {
        return;
    };
    let cluster_id = world.member(peer).cluster;
    // A repetition cannot help.
    if world
        .cluster(cluster_id)
        .records
        .iter()
        .any(|record| record.machine == at && record.id > FIRST_ADDED_ID)
    {
        return;
    }
    world.machines[at] = Machine::new(Directory::Empty, List::Joining(peer), world.machines[at].incarnation + 1);
    let cluster = world.cluster_mut(cluster_id);
    cluster.removed.extend(
        cluster
            .records
            .extract_if(.., |record| record.machine == at)
            .map(|record| record.id),
    );
    let id = FIRST_ADDED_ID + (cluster.records.len() + cluster.removed.len()) as u64;
    cluster.records.push(Record {
        is_voter: false,
        is_added: true,
        ..Record::voter(id, at)
    });
}

/// Also deletes the stored claims. The machines of the other clusters wait to be added.
fn stop_other_clusters(scenario: &Scenario, world: &mut World, at: usize) {
    // One cluster at a time, starting with the unrelated one.
    let has_foreign = world.running_members().any(|(_, member)| member.cluster == FOREIGN_CLUSTER);
    let own = world.machines[at].member.as_ref().map(|member| member.cluster);
    for (other, machine) in world.machines.iter_mut().enumerate() {
        let Some(member) = &mut machine.member else { continue };
        if Some(member.cluster) == own {
            member.listing = None;
        } else if other == scenario.size() {
            machine.stop(Process::Retired);
        } else if member.cluster == FOREIGN_CLUSTER || !has_foreign {
            *machine = Machine::new(Directory::Empty, List::Joining(at), machine.incarnation + 1);
        }
    }
}

fn force(_: &Scenario, world: &mut World, at: usize) {
    world.machines[at].stop(Process::Stopped);
    world.machines[at].directory = Directory::Forced;
}

fn recover(_: &Scenario, world: &mut World, at: usize) {
    if let Some(member) = &world.machines[at].member
        && member.has_state
    {
        world.machines[at] = Machine::new(
            Directory::Recovered(member.cluster),
            List::Alone,
            world.machines[at].incarnation + 1,
        );
    }
}

fn restore_all(scenario: &Scenario, world: &mut World, _: usize) {
    for machine in &mut world.machines[..scenario.size()] {
        *machine = Machine::new(Directory::Restored, List::All, machine.incarnation + 1);
    }
}

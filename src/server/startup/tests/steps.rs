//! The steps of machines, clients and the network. The probes of one decision see one moment.

use metcd_setup::datadir::origin::Founding;

use crate::raft_loop::CheckState;
use crate::startup::first_start::decision::{Decision, Join};

use super::inputs::{View, listed_machines, table};
use super::properties::Violation;
use super::released;
use super::scenarios::Directory;
use super::world::{Cluster, FOREIGN_CLUSTER, Process, Record, World};

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Step {
    Start(usize),
    Decide(usize),
    FinishConversion(usize),
    AskForTable(usize),
    ReceiveState(usize),
    Check(usize),
    Reconnect,
    /// The time limit of an unused conversion ends. It is a fault while any other step is due.
    Discard(usize),
    Crash(usize),
    Isolate(usize),
    /// The first write to a cluster that has started empty.
    Write(usize),
    RetireForeignCluster,
    RemoveForeignLearners,
}

/// Whether a step must happen.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Kind {
    Due,
    Optional,
    Fault,
}

pub struct Transition {
    pub step: Step,
    pub kind: Kind,
    pub next: World,
}

impl View<'_> {
    /// Returns each step that changes the world.
    pub fn transitions(&self, allows_faults: bool) -> Result<Vec<Transition>, Violation> {
        let mut transitions: Vec<Transition> = Vec::new();
        for (step, mut kind) in self.candidates() {
            let is_busy = transitions
                .iter()
                .any(|other| other.kind == Kind::Due && !matches!(other.step, Step::Discard(_)));
            if matches!(step, Step::Discard(_)) && !is_busy {
                self.check_transfers()?;
                kind = Kind::Due;
            }
            if kind == Kind::Fault && !allows_faults {
                continue;
            }
            let mut next = self.world.clone();
            self.apply(step, &mut next)?;
            if next != *self.world {
                next.run_raft();
                next.note_claims();
                transitions.push(Transition { step, kind, next });
            }
        }
        Ok(transitions)
    }

    /// The due steps come first.
    fn candidates(&self) -> Vec<(Step, Kind)> {
        let world = self.world;
        let mut steps = Vec::new();
        for (at, machine) in world.machines.iter().enumerate() {
            let step = match (machine.process, &machine.member) {
                (Process::Exited | Process::Retired, _) => continue,
                (Process::Stopped, _) => Step::Start(at),
                (Process::Running, None) if machine.converting.is_some() => Step::FinishConversion(at),
                (Process::Running, None) => Step::Decide(at),
                (Process::Running, Some(member)) if member.has_state => Step::Check(at),
                (Process::Running, Some(member)) if member.has_table => Step::ReceiveState(at),
                (Process::Running, Some(_)) => Step::AskForTable(at),
            };
            steps.push((step, Kind::Due));
        }
        if world.isolated.is_some() {
            steps.push((Step::Reconnect, Kind::Due));
        }
        for (at, member) in world.running_members() {
            let cluster = world.cluster(member.cluster);
            if world.machines[at].directory.last_index().is_some() && !member.has_voted {
                steps.push((Step::Discard(at), Kind::Fault));
            }
            if !cluster.has_writes && world.accepts_writes(at) {
                steps.push((Step::Write(at), Kind::Optional));
            }
            if at == self.site.scenario.size() {
                steps.push((Step::RetireForeignCluster, Kind::Optional));
                steps.push((Step::RemoveForeignLearners, Kind::Optional));
            }
        }
        for at in (0..world.machines.len()).filter(|at| world.machines[*at].process == Process::Running) {
            steps.push((Step::Crash(at), Kind::Fault));
            steps.push((Step::Isolate(at), Kind::Fault));
        }
        steps
    }

    fn apply(&self, step: Step, next: &mut World) -> Result<(), Violation> {
        match step {
            Step::Start(at) => next.machines[at].process = Process::Running,
            Step::Decide(at) => self.follow_decision(at, next),
            Step::FinishConversion(at) => self.finish_conversion(at, next),
            Step::AskForTable(at) => next.member_mut(at).has_table = self.finds_table(at),
            Step::ReceiveState(at) => {
                if self.world.is_led(at) {
                    let member = next.member_mut(at);
                    member.has_state = true;
                    member.has_table = false;
                    member.found_peers.clear();
                }
            }
            Step::Check(at) => return self.follow_check(at, next),
            Step::Reconnect => next.isolated = None,
            Step::Discard(at) => next.machines[at].member = None,
            Step::Crash(at) => {
                next.machines[at].stop(Process::Stopped);
                if self.site.scenario.is_released
                    && let Some(member) = &mut next.machines[at].member
                {
                    member.found_peers.clear();
                }
            }
            Step::Isolate(at) => next.isolated = Some(at),
            Step::Write(at) => next.cluster_mut(self.world.member(at).cluster).has_writes = true,
            Step::RetireForeignCluster => next.machines[self.site.scenario.size()].stop(Process::Retired),
            Step::RemoveForeignLearners => {
                let has_joined = |record: &Record| {
                    self.world.machines[record.machine]
                        .member
                        .as_ref()
                        .is_some_and(|member| member.cluster == FOREIGN_CLUSTER)
                };
                next.cluster_mut(FOREIGN_CLUSTER)
                    .records
                    .retain(|record| record.is_voter || has_joined(record));
            }
        }
        Ok(())
    }

    fn follow_decision(&self, at: usize, next: &mut World) {
        let machine = &mut next.machines[at];
        match self.decide(at) {
            Decision::Create { cluster_id, founding } => self.create(at, cluster_id, founding.unwrap(), next),
            Decision::Convert(founding) => {
                machine.abstains = false;
                machine.converting = Some(founding);
            }
            Decision::Join(Join::Listed {
                cluster_id,
                id,
                mut peer_urls,
            }) => {
                if self.site.scenario.is_released {
                    peer_urls = released::found_peers(&table(self.world.cluster(cluster_id)), id);
                }
                machine.bind(cluster_id, id, false).found_peers = peer_urls;
            }
            Decision::Wait(wait) => {
                machine.is_voting = wait.votes.is_some();
                machine.abstains = wait.abstains;
                machine.votes = wait.votes.or(machine.votes);
            }
            Decision::Refuse(_) => machine.stop(Process::Exited),
            other @ (Decision::Join(Join::Register(_)) | Decision::Replace(_)) => panic!("no setting allows {other:?}"),
        }
    }

    fn create(&self, at: usize, cluster_id: u64, founding: Founding, next: &mut World) {
        let machine = &mut next.machines[at];
        machine.bind(cluster_id, at as u64 + 1, true);
        if next.clusters.iter().all(|cluster| cluster.id != cluster_id) {
            let listed = listed_machines(self.site.scenario, at, machine.list);
            let records = listed.into_iter().map(|at| Record::voter(at as u64 + 1, at)).collect();
            next.clusters.push(Cluster::new(cluster_id, founding, records, machine.directory));
        }
    }

    fn finish_conversion(&self, at: usize, next: &mut World) {
        let ids = &self.site.scenario.etcd_ids;
        let machine = &mut next.machines[at];
        let records = ids.iter().enumerate().map(|(at, id)| Record::voter(*id, at)).collect();
        let mut cluster = Cluster::new(self.unused_cluster_id(at), machine.converting.unwrap(), records, machine.directory);
        if machine.directory == Directory::Forced {
            cluster.records.retain(|record| record.machine == at);
            cluster.removed = ids.iter().copied().filter(|id| *id != ids[at]).collect();
        }
        machine.bind(cluster.id, ids[at], true);
        next.clusters.push(cluster);
    }

    fn follow_check(&self, at: usize, next: &mut World) -> Result<(), Violation> {
        let checked = self.check(at);
        if checked.starts_again {
            if self.world.cluster(self.world.member(at).cluster).has_writes {
                return Err(Violation::WriteIsLost);
            }
            next.machines[at].member = None;
            return Ok(());
        }
        let member = next.member_mut(at);
        member.listing = checked.listing;
        member.reached_by = checked.reached_by;
        if checked.block.is_some() {
            member.check = CheckState::Blocked;
            return Ok(());
        }
        member.has_served |= self.world.is_led(at);
        member.check = if member.has_served {
            CheckState::Serving
        } else {
            CheckState::Starting
        };
        Ok(())
    }
}

impl World {
    /// Elects leaders and commits entries without delay.
    pub fn run_raft(&mut self) {
        let machines = &self.machines;
        self.clusters.retain(|cluster| {
            machines
                .iter()
                .flat_map(|machine| &machine.member)
                .any(|member| member.cluster == cluster.id)
        });
        self.clusters.sort_by_key(|cluster| cluster.id);
        for at in 0..self.machines.len() {
            if self.machines[at].member.is_none() || !self.is_led(at) {
                continue;
            }
            self.member_mut(at).has_voted = true;
            let id = self.member(at).cluster;
            if self
                .cluster(id)
                .is_majority(|record| self.partner(at, record).is_some_and(|member| member.has_state))
            {
                let incarnation = self.machines[at].incarnation;
                let cluster = self.cluster_mut(id);
                cluster.has_committed = true;
                cluster.records.iter_mut().find(|record| record.machine == at).unwrap().incarnation = incarnation;
            }
        }
    }
}

//! The properties of each state, and of the states in which no step is due. They use none of the rules of the server.

use crate::raft_loop::CheckState;

use super::inputs::View;
use super::scenarios::{Directory, Role};
use super::world::{Cluster, World};

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Violation {
    /// Two connected clusters accept writes, and the requests of one reach a majority of the voters of the other.
    TwoClustersWrite,
    WriteIsLost,
    IntactDataIsReplaced,
    /// A member with a leader rejects requests, although no cluster has ever listed a majority of its voters.
    HealthyClusterStops,
    /// A cluster with writes stops, although no cluster that can write has reached a majority of its voters.
    WrittenClusterStops,
    /// The requests of another cluster reach a member that reports no conflict.
    ConflictIsHidden,
    BlockOutlastsItsCause,
    /// A member does not find the running peer that has the state.
    StateIsNotFound,
    /// Correct directories and settings need an operator.
    NeedsHelp,
    NoRemedyWorks,
    /// The due steps can never come to an end.
    Loop,
}

impl World {
    pub fn note_claims(&mut self) {
        for at in 0..self.clusters.len() {
            let is_led = |cluster: &Cluster| {
                self.running_members()
                    .any(|(at, member)| member.cluster == cluster.id && self.is_led(at))
            };
            let cluster = &self.clusters[at];
            let rivals = || self.clusters.iter().filter(|other| other.claims(cluster));
            let is_claimed = rivals().next().is_some();
            let diverges = rivals().any(|rival| self.writes_and_reaches(rival, cluster)) && is_led(cluster);
            self.clusters[at].was_claimed |= is_claimed;
            self.clusters[at].has_diverged |= diverges;
        }
    }

    /// Whether a member of `rival` can write, and its requests reach a majority of the voters of `cluster`.
    fn writes_and_reaches(&self, rival: &Cluster, cluster: &Cluster) -> bool {
        let is_listed = |machine| rival.records.iter().any(|record| record.machine == machine);
        let is_member = |machine: usize| (self.machines[machine].member.as_ref()).is_some_and(|member| member.cluster == cluster.id);
        self.running_members().any(|(at, member)| {
            let can_write = member.cluster == rival.id && member.check != CheckState::Blocked && self.is_led(at);
            can_write
                && cluster.is_majority(|voter| is_listed(voter.machine) && is_member(voter.machine) && self.reaches(at, voter.machine))
        })
    }

    /// Returns the cluster of each member that rejects requests although it has a leader.
    fn stopped_clusters(&self) -> impl Iterator<Item = &Cluster> {
        let stopped = self
            .running_members()
            .filter(|(at, member)| member.check == CheckState::Blocked && self.is_led(*at));
        stopped.map(|(_, member)| self.cluster(member.cluster))
    }

    pub fn has_two_writing_clusters(&self) -> bool {
        let writing = || {
            self.running_members()
                .filter(|(at, _)| self.accepts_writes(*at))
                .map(|(_, member)| self.cluster(member.cluster))
        };
        writing().any(|one| writing().any(|other| one.claims(other) && self.writes_and_reaches(one, other)))
    }
}

impl View<'_> {
    pub fn check_always(&self) -> Result<(), Violation> {
        for cluster in self.world.clusters.iter().filter(|cluster| cluster.has_committed) {
            if cluster.source == Directory::Corrupted {
                return Err(Violation::IntactDataIsReplaced);
            }
            // With `--force-new-cluster`, the operator accepts the loss.
            if cluster.source != Directory::Forced
                && cluster
                    .source
                    .last_index()
                    .is_some_and(|last| last < self.site.scenario.acknowledged_index())
            {
                return Err(Violation::WriteIsLost);
            }
        }
        if self.world.stopped_clusters().any(|cluster| !cluster.was_claimed) {
            return Err(Violation::HealthyClusterStops);
        }
        for (at, member) in self.world.running_members() {
            let cluster = self.world.cluster(member.cluster);
            let is_stopped = member.check == CheckState::Blocked && self.world.is_led(at);
            // A block from before the first write lasts until the next check.
            if is_stopped && cluster.has_writes && !cluster.has_diverged && self.check(at).block.is_some() {
                return Err(Violation::WrittenClusterStops);
            }
        }
        Ok(())
    }

    /// Applies when only time limits are due.
    pub fn check_transfers(&self) -> Result<(), Violation> {
        let members = || self.world.running_members().map(|(_, member)| member);
        for member in members().filter(|member| !member.has_state && !member.has_table) {
            if members().any(|peer| peer.cluster == member.cluster && peer.has_state) {
                return Err(Violation::StateIsNotFound);
            }
        }
        Ok(())
    }

    pub fn all_serve(&self) -> bool {
        (0..self.site.scenario.size()).all(|at| self.world.accepts_writes(at))
    }

    pub fn check_at_rest(&self) -> Result<(), Violation> {
        let world = self.world;
        self.check_transfers()?;
        if world.has_two_writing_clusters() {
            return Err(Violation::TwoClustersWrite);
        }
        for (at, member) in world.running_members() {
            if member.has_state && !self.contacts(at).is_empty() && !self.check(at).is_reported {
                return Err(Violation::ConflictIsHidden);
            }
        }
        for cluster in world.stopped_clusters() {
            let has_cause = world
                .running_members()
                .any(|(_, member)| world.cluster(member.cluster).claims(cluster));
            if !has_cause && !cluster.has_diverged {
                return Err(Violation::BlockOutlastsItsCause);
            }
        }
        if self.is_correct_setup() && !self.all_serve() {
            return Err(Violation::NeedsHelp);
        }
        Ok(())
    }

    fn is_correct_setup(&self) -> bool {
        use Directory::*;
        let scenario = self.site.scenario;
        let count = |kinds: &[Directory]| scenario.directories.iter().filter(|directory| kinds.contains(directory)).count();
        let intact = count(&[Etcd, Ahead, Behind]);
        let is_conversion = intact + count(&[Corrupted]) == scenario.size() && 2 * intact > scenario.size();
        let is_creation = !scenario.has_growing_lists && [Empty, Restored].iter().any(|kind| count(&[*kind]) == scenario.size());
        let has_data = is_conversion || count(&[Existing]) == scenario.size();
        match &scenario.foreign {
            Some(foreign) => {
                has_data && (2 * foreign.listed.len() < scenario.size() || matches!(foreign.role, Role::Voter | Role::Namesake))
            }
            None => has_data || is_creation,
        }
    }
}

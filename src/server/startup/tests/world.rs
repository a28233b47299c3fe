//! The state of all machines and clusters. Raft is correct by assumption, so the members of a cluster share one member table.

use std::collections::BTreeSet;

use metcd_setup::datadir::origin::Founding;
use metcd_setup::datadir::unbound::Votes;

use crate::raft_loop::CheckState;
use crate::startup::cluster_check::claims::Listing;

use super::scenarios::{Directory, Role, Scenario};

const EXISTING_CLUSTER: u64 = 0xe;
pub const FOREIGN_CLUSTER: u64 = 0xf;

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct World {
    pub machines: Vec<Machine>,
    /// In the order of their IDs.
    pub clusters: Vec<Cluster>,
    /// This machine reaches no other.
    pub isolated: Option<usize>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Process {
    Stopped,
    Running,
    /// The first start has refused.
    Exited,
    /// The operator has stopped it permanently.
    Retired,
}

/// The machines in `--initial-cluster`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum List {
    All,
    Growing,
    Alone,
    /// It joins the cluster of this machine.
    Joining(usize),
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Machine {
    pub process: Process,
    pub directory: Directory,
    pub list: List,
    pub incarnation: u64,
    pub votes: Option<Votes>,
    pub is_voting: bool,
    pub abstains: bool,
    /// Set between the decision to convert and its result.
    pub converting: Option<Founding>,
    pub member: Option<Member>,
}

/// A directory that is bound to a cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Member {
    pub cluster: u64,
    pub id: u64,
    pub has_state: bool,
    pub has_voted: bool,
    /// Without a state, a member needs the member table of a peer to respond to Raft.
    pub has_table: bool,
    pub found_peers: Vec<String>,
    pub check: CheckState,
    pub has_served: bool,
    pub listing: Option<Listing>,
    /// The result of the last check, which the peers read later.
    pub reached_by: BTreeSet<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Cluster {
    pub id: u64,
    pub founding: Founding,
    pub records: Vec<Record>,
    pub removed: Vec<u64>,
    /// The directory that provided the first state.
    pub source: Directory,
    pub has_committed: bool,
    pub has_writes: bool,
    /// For the properties: another cluster has listed a majority of the voters.
    pub was_claimed: bool,
    /// For the properties: both clusters could write, and the requests of the other one have reached that majority.
    pub has_diverged: bool,
    /// Its records have the URL texts of other machines, but do not lead to them.
    pub is_namesake: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Record {
    pub id: u64,
    pub machine: usize,
    pub incarnation: u64,
    pub is_voter: bool,
    pub is_added: bool,
}

impl Record {
    pub fn voter(id: u64, machine: usize) -> Record {
        Record {
            id,
            machine,
            incarnation: 0,
            is_voter: true,
            is_added: false,
        }
    }
}

impl Machine {
    pub fn new(directory: Directory, list: List, incarnation: u64) -> Machine {
        Machine {
            process: Process::Stopped,
            directory,
            list,
            incarnation,
            votes: None,
            is_voting: false,
            abstains: false,
            converting: None,
            member: None,
        }
    }

    pub fn bind(&mut self, cluster: u64, id: u64, has_state: bool) -> &mut Member {
        self.votes = None;
        self.is_voting = false;
        self.abstains = false;
        self.converting = None;
        self.member.insert(Member {
            cluster,
            id,
            has_state,
            ..Member::default()
        })
    }

    /// Loses all that is not durable.
    pub fn stop(&mut self, process: Process) {
        self.process = process;
        self.is_voting = false;
        self.abstains = false;
        self.converting = None;
        if let Some(member) = &mut self.member {
            member.has_table = false;
            member.has_served = false;
            member.reached_by.clear();
            member.listing.take_if(|listing| !listing.is_durable);
            member.check = if member.listing.is_some() {
                CheckState::Blocked
            } else {
                CheckState::Starting
            };
        }
    }
}

impl Cluster {
    pub fn new(id: u64, founding: Founding, mut records: Vec<Record>, source: Directory) -> Cluster {
        records.sort_by_key(|record| record.id);
        Cluster {
            id,
            founding,
            records,
            removed: Vec::new(),
            source,
            has_committed: source == Directory::Existing,
            has_writes: source != Directory::Empty,
            was_claimed: false,
            has_diverged: false,
            is_namesake: false,
        }
    }

    pub fn is_majority(&self, counts: impl Fn(&Record) -> bool) -> bool {
        let voters = || self.records.iter().filter(|record| record.is_voter);
        2 * voters().filter(|record| counts(record)).count() > voters().count()
    }

    /// Whether this cluster lists a majority of the voters of another one. An address that was only added is no member yet.
    pub fn claims(&self, other: &Cluster) -> bool {
        let members = || self.records.iter().filter(|record| !record.is_added || record.incarnation != 0);
        self.id != other.id && !self.is_namesake && other.is_majority(|voter| members().any(|record| record.machine == voter.machine))
    }
}

impl World {
    /// `fingerprint` is that of the first machine with an empty directory.
    pub fn new(scenario: &Scenario, fingerprint: u64) -> World {
        let list = if scenario.has_growing_lists { List::Growing } else { List::All };
        let founding = |fingerprint, created_ms| Founding {
            fingerprint,
            level: 5,
            created_ms,
            is_restored: false,
            etcd: None,
        };
        let mut machines = Vec::new();
        let mut records = Vec::new();
        for (at, &directory) in scenario.directories.iter().enumerate() {
            let id = at as u64 + 1;
            let mut machine = Machine::new(directory, list, 2);
            if matches!(directory, Directory::Existing | Directory::Learner) {
                machine.incarnation = 1;
                machine.bind(EXISTING_CLUSTER, id, true);
            }
            machines.push(machine);
            let is_voter = directory != Directory::Learner;
            records.push(Record {
                incarnation: 1,
                is_voter,
                is_added: list == List::Growing && at > 0,
                ..Record::voter(id, at)
            });
        }
        let mut clusters = vec![Cluster::new(
            EXISTING_CLUSTER,
            founding(fingerprint, 2),
            records,
            Directory::Existing,
        )];
        if let Some(foreign) = &scenario.foreign {
            let mut records = vec![Record {
                incarnation: 1,
                ..Record::voter(20, machines.len())
            }];
            let is_namesake = foreign.role == Role::Namesake;
            let listed = if is_namesake {
                Vec::from_iter(0..machines.len())
            } else {
                foreign.listed.clone()
            };
            records.extend(listed.into_iter().map(|machine| Record {
                id: 21 + machine as u64,
                machine,
                incarnation: if foreign.role == Role::Added { 0 } else { 99 },
                is_voter: foreign.role == Role::Voter,
                is_added: true,
            }));
            clusters.push(Cluster {
                is_namesake,
                ..Cluster::new(FOREIGN_CLUSTER, founding(1, 1), records, Directory::Existing)
            });
            let mut machine = Machine::new(Directory::Existing, List::Alone, 1);
            machine.bind(FOREIGN_CLUSTER, 20, true);
            machines.push(machine);
        }
        World {
            machines,
            clusters,
            isolated: None,
        }
    }

    pub fn cluster(&self, id: u64) -> &Cluster {
        self.clusters.iter().find(|cluster| cluster.id == id).unwrap()
    }

    pub fn cluster_mut(&mut self, id: u64) -> &mut Cluster {
        self.clusters.iter_mut().find(|cluster| cluster.id == id).unwrap()
    }

    pub fn member(&self, at: usize) -> &Member {
        self.machines[at].member.as_ref().unwrap()
    }

    pub fn member_mut(&mut self, at: usize) -> &mut Member {
        self.machines[at].member.as_mut().unwrap()
    }

    pub fn running_members(&self) -> impl Iterator<Item = (usize, &Member)> {
        let running = self
            .machines
            .iter()
            .enumerate()
            .filter(|(_, machine)| machine.process == Process::Running);
        running.filter_map(|(at, machine)| Some((at, machine.member.as_ref()?)))
    }

    pub fn reaches(&self, from: usize, to: usize) -> bool {
        let is_cut = from != to && (self.isolated == Some(from) || self.isolated == Some(to));
        !is_cut && [from, to].iter().all(|at| self.machines[*at].process == Process::Running)
    }

    /// Returns the member of a record if it exchanges messages of Raft with the member `at`.
    pub fn partner(&self, at: usize, record: &Record) -> Option<&Member> {
        let member = self.machines[record.machine].member.as_ref()?;
        if self.reaches(at, record.machine) && member.cluster == self.member(at).cluster && (member.has_state || member.has_table) {
            return Some(member);
        }
        None
    }

    pub fn is_led(&self, at: usize) -> bool {
        let member = self.member(at);
        let cluster = self.cluster(member.cluster);
        let has_candidate = cluster
            .records
            .iter()
            .any(|record| self.partner(at, record).is_some_and(|member| member.has_state));
        (member.has_state || member.has_table) && has_candidate && cluster.is_majority(|record| self.partner(at, record).is_some())
    }

    pub fn accepts_writes(&self, at: usize) -> bool {
        let Some(member) = &self.machines[at].member else { return false };
        member.has_state && member.check != CheckState::Blocked && self.cluster(member.cluster).has_committed && self.is_led(at)
    }
}

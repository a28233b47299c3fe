//! The directories, member lists and IDs before the first process starts.

use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};

/// The content of a directory. A partly converted one results from a crash.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Directory {
    Empty,
    /// A voter of a cluster with data, which lists all machines.
    Existing,
    /// A learner of that cluster.
    Learner,
    /// Restored with the member list of its machine.
    Restored,
    /// Results from the remedy `metcd recover` on a member of this cluster.
    Recovered(u64),
    Etcd,
    /// A log of etcd with one more entry.
    Ahead,
    /// A log of etcd with one entry less.
    Behind,
    /// Like `Ahead`, with a wrong value and no alarm.
    Corrupted,
    /// Like `Etcd`, with `--force-new-cluster`.
    Forced,
}
use Directory::*;

const KINDS: [Directory; 8] = [Empty, Existing, Restored, Etcd, Ahead, Behind, Corrupted, Forced];

impl Directory {
    /// Returns the last index in the log of etcd.
    pub fn last_index(self) -> Option<u64> {
        match self {
            Behind => Some(9),
            Etcd | Forced => Some(10),
            Ahead | Corrupted => Some(11),
            Empty | Existing | Learner | Restored | Recovered(_) => None,
        }
    }
}

/// An older cluster with one further machine.
#[derive(Debug, Clone)]
pub struct Foreign {
    pub listed: Vec<usize>,
    pub role: Role,
}

/// The role of the listed machines in the foreign cluster.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Role {
    /// The foreign cluster has no leader.
    Voter,
    Learner,
    /// A learner that has never started.
    Added,
    /// None: the foreign cluster has the same URL texts in another namespace. While a listed machine is down, the foreign machine has
    /// its address.
    Namesake,
}

#[derive(Debug, Clone)]
pub struct Scenario {
    pub directories: Vec<Directory>,
    /// As under kubeadm, each machine lists only itself and the earlier machines.
    pub has_growing_lists: bool,
    pub etcd_ids: Vec<u64>,
    pub foreign: Option<Foreign>,
    /// Selects the rules of `released.rs`.
    pub is_released: bool,
}

impl Scenario {
    pub fn new(directories: &[Directory], has_growing_lists: bool) -> Scenario {
        Scenario {
            directories: directories.to_vec(),
            has_growing_lists,
            etcd_ids: (11..).take(directories.len()).collect(),
            foreign: None,
            is_released: false,
        }
    }

    pub fn size(&self) -> usize {
        self.directories.len()
    }

    pub fn namesake(&self) -> Option<&Foreign> {
        self.foreign.as_ref().filter(|foreign| foreign.role == Role::Namesake)
    }

    /// Returns the last entry that a majority of the directories has. etcd can have acknowledged it.
    pub fn acknowledged_index(&self) -> u64 {
        let mut indexes: Vec<u64> = self
            .directories
            .iter()
            .map(|directory| directory.last_index().unwrap_or(0))
            .collect();
        indexes.sort_unstable();
        indexes[(self.size() - 1) / 2]
    }
}

/// Returns all combinations of directories.
pub fn of_three(has_growing_lists: bool) -> Vec<Scenario> {
    let mut scenarios = Vec::new();
    for number in 0..KINDS.len().pow(3) {
        let directories = [0, 1, 2].map(|machine| KINDS[number / KINDS.len().pow(machine) % KINDS.len()]);
        let mut orders = Vec::new();
        for ids in [[11, 12, 13], [11, 13, 12], [12, 11, 13], [12, 13, 11], [13, 11, 12], [13, 12, 11]] {
            // Only the order among the directories of etcd matters. With one list, another combination has the same order.
            let mut order: Vec<usize> = (0..3)
                .filter(|machine| has_growing_lists && directories[*machine].last_index().is_some())
                .collect();
            order.sort_by_key(|machine| ids[*machine]);
            if !orders.contains(&order) {
                orders.push(order);
                scenarios.push(Scenario {
                    etcd_ids: ids.to_vec(),
                    ..Scenario::new(&directories, has_growing_lists)
                });
            }
        }
    }
    scenarios
}

pub fn with_foreign_cluster(combinations: &[[Directory; 3]]) -> Vec<Scenario> {
    let mut scenarios = Vec::new();
    for directories in combinations {
        for listed in [&[0][..], &[2], &[0, 1], &[1, 2], &[0, 1, 2]] {
            for role in [Role::Voter, Role::Learner, Role::Added] {
                let foreign = Some(Foreign {
                    listed: listed.to_vec(),
                    role,
                });
                scenarios.push(Scenario {
                    foreign,
                    ..Scenario::new(directories, false)
                });
            }
        }
    }
    scenarios
}

/// Returns a cluster with data next to a foreign one.
pub fn beside(listed: &[usize], role: Role) -> Scenario {
    let listed = listed.to_vec();
    Scenario {
        foreign: Some(Foreign { listed, role }),
        ..Scenario::new(&[Existing; 3], false)
    }
}

pub fn of_five(seed: u64) -> Scenario {
    let mut random = StdRng::seed_from_u64(seed);
    let mut directories = [*[Empty, Existing, Restored, Etcd, Etcd].choose(&mut random).unwrap(); 5];
    for _ in 0..random.random_range(0..5) {
        directories[random.random_range(0..5)] = *KINDS.choose(&mut random).unwrap();
    }
    let mut scenario = Scenario::new(&directories, random.random());
    scenario.etcd_ids.shuffle(&mut random);
    scenario
}

//! Derives the inputs of the server's decisions from a world, and calls them.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;
use std::time::Duration;

use metcd_setup::config::{AsEtcd, Config, InitialMember};
use metcd_setup::datadir::initial_cluster_id;
use metcd_setup::datadir::origin::Origin;
use metcd_setup::datadir::unbound::{RestoredState, Unbound};

use crate::raft_loop::CheckReport;
use crate::startup::cluster_check::claims::Listing;
use crate::startup::cluster_check::rules::{Action, Local, Observations};
use crate::startup::first_start::decision::{self, Decision, Own, Peer, Survey};
use crate::startup::probe::{Contact, EtcdLog, Remote, Response};
use metcd_core::state::command::MemberRecord;
use metcd_storage::snapshot::etcd::{Digests, Reached, Sample};

use super::released;
use super::scenarios::{Directory, Scenario};
use super::world::{Cluster, List, Machine, Process, World};

const URLS: [&str; 5] = ["http://a", "http://b", "http://c", "http://d", "http://e"];
const ETCD_CLUSTER: u64 = 0xe7cd;
/// A shorter time only causes further waits.
const AFTER_ALL_TIMEOUTS: Duration = Duration::from_secs(60);
static DEFAULTS: LazyLock<Config> = LazyLock::new(Config::default);

fn machine_at(url: &str) -> usize {
    URLS.iter().position(|known| *known == url).unwrap()
}

pub fn table(cluster: &Cluster) -> Vec<MemberRecord> {
    let records = cluster.records.iter().map(|record| MemberRecord {
        id: record.id,
        peer_url: URLS[record.machine].to_owned(),
        incarnation: record.incarnation,
        bound_by_url: record.is_added,
        ..MemberRecord::default()
    });
    records.collect()
}

/// The inputs of one machine that no step changes.
struct Settings {
    config: Config,
    restored: Option<RestoredState>,
    log: Option<EtcdLog>,
    etcd_peers: Vec<String>,
}

/// A scenario with the settings of its machines.
pub struct Site<'a> {
    pub scenario: &'a Scenario,
    settings: Vec<Settings>,
}

impl<'a> Site<'a> {
    pub fn new(scenario: &'a Scenario, world: &World) -> Site<'a> {
        let settings = world
            .machines
            .iter()
            .enumerate()
            .map(|(at, machine)| settings(scenario, at, machine));
        Site {
            scenario,
            settings: settings.collect(),
        }
    }
}

pub fn first_world(scenario: &Scenario) -> World {
    let count = if scenario.has_growing_lists { 1 } else { scenario.size() };
    let members: Vec<InitialMember> = (0..count).map(initial_member).collect();
    World::new(scenario, initial_cluster_id(&DEFAULTS.cluster.name, &members))
}

fn initial_member(at: usize) -> InitialMember {
    InitialMember {
        id: at as u64 + 1,
        peer_url: URLS[at].to_owned(),
    }
}

pub fn listed_machines(scenario: &Scenario, at: usize, list: List) -> Vec<usize> {
    match list {
        List::All => (0..scenario.size()).collect(),
        List::Growing => (0..=at).collect(),
        List::Alone => vec![at],
        List::Joining(peer) => vec![peer, at],
    }
}

/// Follows the translation of etcd's flags.
fn settings(scenario: &Scenario, at: usize, machine: &Machine) -> Settings {
    let listed = listed_machines(scenario, at, machine.list);
    let members: Vec<InitialMember> = listed.iter().copied().map(initial_member).collect();
    let urls_of_peers = |machines: &[usize]| {
        machines
            .iter()
            .filter(|peer| **peer != at)
            .map(|peer| URLS[*peer].to_owned())
            .collect()
    };
    let mut config = DEFAULTS.clone();
    config.advertise.peer_url = URLS[at].to_owned();
    config.as_etcd = Some(AsEtcd {
        force_new_cluster: machine.directory == Directory::Forced,
        ..AsEtcd::default()
    });
    let is_initial = machine.list == List::All || listed.len() == 1;
    config.id_is_given = is_initial && matches!(machine.directory, Directory::Empty | Directory::Existing | Directory::Learner);
    config.cluster.members.clear();
    if config.id_is_given {
        config.cluster.members.clone_from(&members);
    } else {
        config.cluster.join_peers = urls_of_peers(&listed);
    }
    let mut restored = None;
    if matches!(machine.directory, Directory::Restored | Directory::Recovered(_)) {
        let fingerprint = initial_cluster_id(&format!("{:?}", machine.directory), &members);
        restored = Some(RestoredState {
            fingerprint,
            members,
            jumps: false,
            etcd: None,
        });
    }
    Settings {
        config,
        restored,
        log: etcd_log(scenario, at, machine.directory),
        etcd_peers: urls_of_peers(&Vec::from_iter(0..scenario.size())),
    }
}

fn etcd_log(scenario: &Scenario, at: usize, directory: Directory) -> Option<EtcdLog> {
    let index = directory.last_index()?;
    let member_id = scenario.etcd_ids[at];
    let keys = if directory == Directory::Corrupted { member_id } else { 0 };
    let content = Digests {
        last: Reached { index, revision: index },
        samples: (9..=index)
            .map(|revision| Sample {
                revision,
                keys,
                history: 0,
            })
            .collect(),
        ..Digests::default()
    };
    Some(EtcdLog {
        cluster_id: ETCD_CLUSTER,
        member_id,
        last: (2, index),
        committed: (2, index.min(scenario.acknowledged_index())),
        voters: if directory == Directory::Forced {
            vec![member_id]
        } else {
            scenario.etcd_ids.clone()
        },
        content: if scenario.is_released { None } else { Some(content) },
        ..EtcdLog::default()
    })
}

/// The result of one periodic check.
pub struct Checked {
    pub listing: Option<Listing>,
    pub reached_by: BTreeSet<u64>,
    /// The reason to reject requests.
    pub block: Option<String>,
    /// The member reports a conflict, with or without a block.
    pub is_reported: bool,
    pub starts_again: bool,
}

/// One world, as its machines see it.
pub struct View<'a> {
    pub site: &'a Site<'a>,
    pub world: &'a World,
    responses: [OnceCell<Response>; URLS.len()],
}

impl<'a> View<'a> {
    pub fn new(site: &'a Site<'a>, world: &'a World) -> View<'a> {
        View {
            site,
            world,
            responses: Default::default(),
        }
    }

    fn with_own<T>(&self, at: usize, call: impl FnOnce(&Own<'_>) -> T) -> T {
        let settings = &self.site.settings[at];
        let machine = &self.world.machines[at];
        call(&Own {
            config: &settings.config,
            id: Some(settings.log.as_ref().map_or(at as u64 + 1, |log| log.member_id)),
            incarnation: machine.incarnation,
            directory: &Unbound {
                restored: settings.restored.clone(),
                votes: machine.votes,
            },
            etcd: settings.log.as_ref(),
            etcd_peers: &settings.etcd_peers,
        })
    }

    fn with_local<T>(&self, at: usize, call: impl FnOnce(Local<'_>) -> T) -> T {
        let member = self.world.member(at);
        let cluster = self.world.cluster(member.cluster);
        let mut origin = Origin {
            recovered_from: None,
            join: Some(Vec::new()),
            founding: Some(cluster.founding),
        };
        if let Directory::Recovered(from) = self.world.machines[at].directory {
            origin.recovered_from = Some(from);
        } else if self.world.machines[at].directory == Directory::Forced {
            origin.recovered_from = Some(ETCD_CLUSTER);
        }
        let mut local = Local {
            config: &self.site.settings[at].config,
            origin: &origin,
            listing: member.listing.as_ref(),
            id: member.id,
            cluster_id: cluster.id,
            members: Vec::new(),
            voters: Vec::new(),
            removed: Vec::new(),
            is_led: member.has_state && self.world.is_led(at),
            is_unwritten: !cluster.has_writes,
            has_served: member.has_served,
            is_stuck: false,
        };
        if member.has_state {
            local.members = table(cluster);
            local.voters = cluster
                .records
                .iter()
                .filter(|record| record.is_voter)
                .map(|record| record.id)
                .collect();
            local.removed.clone_from(&cluster.removed);
        }
        call(local)
    }

    fn respond(&self, at: usize) -> Response {
        let machine = &self.world.machines[at];
        let Some(member) = &machine.member else {
            let mut report = self.with_own(at, |own| own.report(machine.is_voting));
            if let Some(log) = &mut report.etcd {
                log.abstains = machine.abstains;
                log.is_converting = machine.converting.is_some();
            }
            return Response::Starting(report);
        };
        let has_committed = self.world.cluster(member.cluster).has_committed;
        let is_unused = member.has_state && !has_committed && !member.has_voted;
        Response::Member(self.with_local(at, |local| Remote {
            cluster_id: member.cluster,
            applied_index: if member.has_state { 1 + u64::from(has_committed) } else { 0 },
            report: CheckReport {
                reached_by: member.reached_by.clone(),
                ..local.report(&Observations::default(), member.check, is_unused)
            },
            members: local.members,
            removed: local.removed,
            departed: Vec::new(),
            is_led: self.world.is_led(at),
            is_current: true,
        }))
    }

    /// Returns the machine that a request for the URL of machine `named` reaches.
    fn receiver(&self, from: usize, named: usize) -> Option<usize> {
        let mut to = named;
        if let Some(namesake) = self.site.scenario.namesake() {
            let foreign = self.site.scenario.size();
            // Each namespace resolves the names only to its own machines.
            if (from == foreign) != (named == foreign) {
                return None;
            }
            if namesake.listed.contains(&named) && self.world.machines[named].process != Process::Running {
                to = foreign;
            }
        }
        self.world.reaches(from, to).then_some(to)
    }

    fn probe(&self, from: usize, url: &str) -> &Response {
        match self.receiver(from, machine_at(url)) {
            Some(to) => self.responses[to].get_or_init(|| self.respond(to)),
            None => &Response::Silent,
        }
    }

    /// Returns the requests of other clusters that reach a machine.
    pub fn contacts(&self, at: usize) -> BTreeSet<Contact> {
        let own_cluster = self.world.machines[at].member.as_ref().map(|member| member.cluster);
        let mut contacts = BTreeSet::new();
        for (sender, member) in self.world.running_members() {
            if Some(member.cluster) == own_cluster || !member.has_state {
                continue;
            }
            let records = self.world.cluster(member.cluster).records.iter();
            let records = records.filter(|record| self.receiver(sender, record.machine) == Some(at));
            contacts.extend(records.map(|record| Contact {
                peer_url: URLS[sender].to_owned(),
                cluster_id: member.cluster,
                addressed: record.id,
            }));
        }
        contacts
    }

    /// Returns an ID that no cluster and no proposal has.
    pub fn unused_cluster_id(&self, at: usize) -> u64 {
        let proposed = || {
            self.world
                .machines
                .iter()
                .filter_map(|machine| Some(machine.votes?.accepted?.cluster_id))
        };
        let is_used = |id: u64| self.world.clusters.iter().any(|cluster| cluster.id == id) || proposed().any(|other| other == id);
        (100 * (at as u64 + 1)..).find(|id| !is_used(*id)).unwrap()
    }

    pub fn decide(&self, at: usize) -> Decision {
        let expects = |from: usize, url: &str| matches!(self.probe(at, URLS[from]), Response::Starting(report) if report.expects.iter().any(|other| other == url));
        let contacts = self.contacts(at);
        let mut survey = Survey {
            elapsed: AFTER_ALL_TIMEOUTS,
            random_id: self.unused_cluster_id(at),
            ..Survey::default()
        };
        if self.site.scenario.is_released {
            survey.now_ms = 1 + self
                .world
                .clusters
                .iter()
                .map(|cluster| cluster.founding.created_ms)
                .max()
                .unwrap_or(0);
        }
        for (peer, url) in URLS.into_iter().enumerate().take(self.world.machines.len()) {
            let addressed = if expects(peer, URLS[at]) {
                Some(0)
            } else {
                contacts
                    .iter()
                    .find(|contact| contact.peer_url == url)
                    .map(|contact| contact.addressed)
            };
            if addressed.is_some() || expects(at, url) {
                let response = self.probe(at, url).clone();
                survey.peers.insert(
                    url.to_owned(),
                    Peer {
                        response,
                        since: Duration::ZERO,
                        addressed,
                    },
                );
            }
        }
        self.with_own(at, |own| decision::decide(own, &survey))
    }

    /// Whether a member without a state gets the member table from the peer that it asks.
    pub fn finds_table(&self, at: usize) -> bool {
        let member = self.world.member(at);
        let is_selected = if self.site.scenario.is_released {
            released::has_member_table
        } else {
            decision::has_member_table
        };
        for url in decision::peers_to_ask(&self.site.settings[at].config, member.found_peers.clone()) {
            if let Response::Member(remote) = self.probe(at, &url)
                && is_selected(remote, member.cluster)
            {
                return !remote.members.is_empty();
            }
        }
        false
    }

    pub fn check(&self, at: usize) -> Checked {
        self.with_local(at, |local| {
            let contacts = self.contacts(at);
            let mut latest = BTreeMap::new();
            let mut seen = Observations::default();
            for url in local.urls_to_probe(&contacts, &seen) {
                if let Response::Member(remote) = self.probe(at, &url) {
                    latest.insert(url, remote.clone());
                }
            }
            seen.record(local.peer_urls(), contacts, latest);
            let listing = if self.site.scenario.is_released {
                released::next_listing(&local, &seen)
            } else {
                local.next_listing(&seen)
            };
            let local = Local {
                listing: listing.as_ref(),
                ..local
            };
            let conflict = local.conflict(&seen);
            let is_reported = conflict.is_some();
            let block = match conflict {
                Some((Action::Block | Action::Exit, text)) => Some(text),
                Some((Action::Warn, _)) | None => None,
            };
            Checked {
                starts_again: local.starts_again(),
                reached_by: local.report(&seen, self.world.member(at).check, false).reached_by,
                is_reported,
                block,
                listing,
            }
        })
    }
}

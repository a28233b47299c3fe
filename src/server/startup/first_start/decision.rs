//! PURE: the only decision that creates a cluster. Its inputs are the directory, the configuration and the responses of the peers.
//!
//! *Invariants*
//! - A cluster is created only by initial members that have the same settings and the same content. Empty members need all of them.
//!   A majority is sufficient after a restore, and with etcd's command line.
//! - An empty member creates no cluster while any known address has a cluster, a restored directory or an unidentified server.
//! - Empty members create no cluster if one of them has found a backup at its `backup.url`. They wait instead of exiting, because their
//!   cluster can still appear, and because the restore in a pod needs a running container.
//! - A restored member creates no cluster while a cluster that lists its address can write.
//! - A member never takes an ID that another data directory has used.
//! - A silent peer causes a wait or no effect, so the result does not depend on the start order.
//!
//! `decision/etcd.rs` has the rules for a directory with the data of etcd.

mod etcd;

use std::collections::BTreeMap;
use std::time::Duration;

use metcd_core::state::command::MemberRecord;
use metcd_setup::config::advice::{
    ADVERTISE_PEER, AdvisedId, BACKUP_RESTORE, JOIN, JOIN_EMPTY, JOIN_INSTEAD, JOIN_WITH_NEW_ID, JoinAs, LISTEN_PEER, MEMBER_ADD,
    MEMBER_FLAG, MEMBER_LIST, MEMBER_REMOVE, RECOVER_ONE, SELECT_CLUSTER, SNAPSHOT_RESTORE, SPECIFY_ID,
};
use metcd_setup::config::{Config, InitialMember};
use metcd_setup::datadir::initial_cluster_id;
use metcd_setup::datadir::origin::Founding;
use metcd_setup::datadir::unbound::{Unbound, Votes};

use super::agreement::{Step, Voter};
use crate::startup::addresses::is_same_url;
use crate::startup::level;
use crate::startup::probe::{EarlierBackup, EtcdLog, Remote, Report, Response, can_write};

/// Time for which a member listens before it creates a cluster. A running cluster retries a missing member every 500 ms.
const LISTEN_FOR: Duration = Duration::from_millis(600);
/// Time after which a majority creates the cluster without the other initial members, unless it [needs all](Own::needs_all).
const WAIT_FOR_ALL: Duration = Duration::from_secs(2);
/// Time for a peer that has shown signs of life to open its port, or to apply its log.
const WAIT_FOR_START: Duration = Duration::from_secs(5);

/// The directory and the configuration.
pub(crate) struct Own<'a> {
    pub config: &'a Config,
    /// The restored or the configured member ID.
    pub id: Option<u64>,
    pub incarnation: u64,
    pub directory: &'a Unbound,
    /// The log of etcd in the directory.
    pub etcd: Option<&'a EtcdLog>,
    /// The URLs of the peers in that log.
    pub etcd_peers: &'a [String],
}

/// Everything that comes from outside.
#[derive(Default)]
pub(crate) struct Survey {
    /// By peer URL: all of [`Own::expected_urls`], and the senders of recent requests.
    pub peers: BTreeMap<String, Peer>,
    /// Time since the peer port was opened.
    pub elapsed: Duration,
    /// The value of `elapsed` at the last connection with other TLS settings. Its sender is unknown.
    pub tls_mismatch_at: Option<Duration>,
    pub earlier_backup: EarlierBackup,
    pub random_id: u64,
    pub now_ms: u64,
}

/// The latest facts about one peer URL.
#[derive(Debug, Clone, Default)]
pub(crate) struct Peer {
    pub response: Response,
    /// The value of [`Survey::elapsed`] since which the responses have been of this kind.
    pub since: Duration,
    /// The member that a recent request of this peer addressed. A probe addresses 0.
    pub addressed: Option<u64>,
}

/// The next action of a member that belongs to no cluster.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Decision {
    /// Write the first state of this cluster. `founding` is `None` if an initial member of an older release has created it.
    Create {
        cluster_id: u64,
        founding: Option<Founding>,
    },
    /// Create a cluster from the log of etcd in this directory.
    Convert(Founding),
    Join(Join),
    /// Register at these client URLs without an ID, as the successor of a lost member.
    Replace(Vec<String>),
    Wait(Wait),
    /// Exit with this message.
    Refuse(String),
}

/// A way into a running cluster.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Join {
    /// Register at these client URLs.
    Register(Vec<String>),
    /// The cluster already lists this member, and no other directory has used the ID.
    Listed { cluster_id: u64, id: u64, peer_urls: Vec<String> },
}

/// A wait for other responses.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Wait {
    /// The cause and the remedy. `/readyz` shows it without credentials, so it contains no paths or URLs. `None` in a normal start.
    pub reason: Option<String>,
    /// Set while this member takes part in the agreement on a new cluster.
    pub votes: Option<Votes>,
    /// See [`EtcdLog::abstains`].
    pub abstains: bool,
}

fn wait(reason: impl Into<Option<String>>) -> Decision {
    Decision::Wait(Wait {
        reason: reason.into(),
        votes: None,
        abstains: false,
    })
}

/// Decides among create, convert, join, replace, wait and refuse.
pub(crate) fn decide(own: &Own<'_>, survey: &Survey) -> Decision {
    if let Some(log) = own.etcd {
        return etcd::decide(own, log, survey);
    }
    let cluster = &own.config.cluster;
    if !own.is_restored() && !cluster.join.is_empty() {
        return Decision::Join(Join::Register(cluster.join.clone()));
    }
    let clusters = Cluster::all(own, survey);
    if own.is_restored() {
        if let Some(decision) = clusters.iter().find_map(|cluster| cluster.meet_restored(own, survey)) {
            return decision;
        }
    } else if let Some(best) = clusters.iter().max_by_key(|cluster| cluster.rank()) {
        // An outdated address can lead to a second cluster. The order of the URLs must not select one.
        if let Some(rival) = clusters.iter().find(|other| other.id != best.id && other.rank() == best.rank()) {
            return undecided(own, rival, best);
        }
        return best.meet_empty(own, survey);
    }
    match own.fingerprint() {
        Some(fingerprint) => create(own, fingerprint, survey),
        None => wait(objection(own, survey).unwrap_or_else(|| "no peer responds as a member: check cluster.join_peers".to_owned())),
    }
}

/// Returns the peers that a member without a state asks for the member table, in order. `found` comes from its first start.
pub(crate) fn peers_to_ask(config: &Config, found: Vec<String>) -> Vec<String> {
    let mut urls = found;
    urls.extend_from_slice(&config.cluster.join_peers);
    if config.cluster.replace_lost_members {
        let listed = config.cluster.members.iter().map(|member| member.peer_url.clone());
        urls.extend(listed.filter(|url| *url != config.advertise.peer_url));
    }
    urls
}

/// Whether a response ends that search. A peer that is also joining has no member table yet.
pub(crate) fn has_member_table(remote: &Remote, cluster_id: u64) -> bool {
    remote.cluster_id == cluster_id && !remote.members.is_empty()
}

impl Own<'_> {
    pub(crate) fn is_restored(&self) -> bool {
        self.directory.restored.is_some() || self.etcd.is_some()
    }

    /// Whether a majority of the initial members is not sufficient. The entry scripts for etcd rely on a majority, and a restore must
    /// not wait for a lost machine.
    fn needs_all(&self) -> bool {
        !self.is_restored() && self.config.as_etcd.is_none()
    }

    /// Returns [`Report::forces`].
    pub(crate) fn forces(&self) -> Option<u64> {
        match self.etcd {
            Some(log) if self.config.forces_new_cluster() => Some(log.cluster_id),
            Some(_) => None,
            None => Some(self.directory.restored.as_ref()?.etcd?.cluster_id),
        }
    }

    fn has_pending_probes(&self, survey: &Survey) -> bool {
        let is_unprobed = self.expected_urls().iter().any(|url| !survey.peers.contains_key(url));
        is_unprobed || survey.peers.values().any(|peer| matches!(peer.response, Response::Pending))
    }

    /// Returns the fingerprint of the cluster that this member would create.
    pub(crate) fn fingerprint(&self) -> Option<u64> {
        let cluster = &self.config.cluster;
        if let Some(restored) = &self.directory.restored {
            return Some(restored.fingerprint);
        }
        if let Some(log) = self.etcd {
            return Some(log.cluster_id);
        }
        if cluster.joins() {
            return None;
        }
        Some(initial_cluster_id(&cluster.name, &cluster.members))
    }

    fn initial_members(&self) -> &[InitialMember] {
        match &self.directory.restored {
            Some(restored) => &restored.members,
            None if self.config.cluster.joins() => &[],
            None => &self.config.cluster.members,
        }
    }

    /// Returns the other initial members. After a restore, the configuration can give them a second address.
    fn initial_peers(&self) -> impl Iterator<Item = &InitialMember> {
        let is_initial = |id: u64| self.initial_members().iter().any(|member| member.id == id);
        let configured = self.config.cluster.members.iter().filter(move |member| is_initial(member.id));
        let all = self.initial_members().iter().chain(configured);
        all.filter(|member| Some(member.id) != self.id && !self.has_url(&member.peer_url))
    }

    fn future_peers(&self) -> impl Iterator<Item = &String> {
        let urls = self.config.cluster.future_peers.iter();
        urls.filter(|url| !self.is_restored() && !self.has_url(url))
    }

    /// Returns the peer URLs in the directory and the configuration.
    pub(crate) fn expected_urls(&self) -> Vec<String> {
        let mut urls: Vec<String> = self.initial_peers().map(|member| member.peer_url.clone()).collect();
        urls.extend(self.future_peers().cloned());
        // A restore has its own member list. etcd's `--force-new-cluster` has only the flags.
        if self.directory.restored.as_ref().is_none_or(|restored| restored.etcd.is_some()) {
            urls.extend_from_slice(&self.config.cluster.join_peers);
        }
        let mut unconfirmed_url = None;
        if let Some(log) = self.etcd
            && !self.is_forced_copy()
        {
            urls.extend_from_slice(self.etcd_peers);
            unconfirmed_url = log.unconfirmed_url.clone();
        }
        urls.retain(|url| !self.has_url(url));
        urls.extend(unconfirmed_url);
        urls.sort();
        urls.dedup();
        urls
    }

    fn has_url(&self, url: &str) -> bool {
        is_same_url(url, &self.config.advertise.peer_url)
    }

    fn can_use(&self, record: &MemberRecord) -> bool {
        [0, self.incarnation].contains(&record.incarnation)
    }

    /// Describes the server at a URL without the URL.
    fn name_of(&self, url: &str) -> String {
        match self.initial_peers().find(|member| member.peer_url == url) {
            Some(member) => format!("the address of member {}", member.id),
            None => "the address of a peer".to_owned(),
        }
    }

    /// Returns the response of this member to its peers, without the result of its search for a backup.
    pub(crate) fn report(&self, is_voting: bool) -> Report {
        Report {
            id: self.id,
            incarnation: self.incarnation,
            fingerprint: self.fingerprint(),
            is_restored: self.is_restored(),
            level: level::advertised(&self.config.cluster),
            expects: self.expected_urls(),
            is_voting,
            votes: self.fingerprint().map(|fingerprint| self.votes(fingerprint)).unwrap_or_default(),
            etcd: self.etcd.cloned(),
            forces: self.forces(),
            earlier_backup: EarlierBackup::Absent,
        }
    }

    /// Votes for other settings do not count.
    fn votes(&self, fingerprint: u64) -> Votes {
        let stored = self.directory.votes.filter(|votes| votes.fingerprint == fingerprint);
        stored.unwrap_or(Votes {
            fingerprint,
            ..Votes::default()
        })
    }
}

/// The response of a member of an existing cluster.
#[derive(Clone, Copy)]
struct Responder<'a> {
    url: &'a str,
    peer: &'a Peer,
    remote: &'a Remote,
}

/// An existing cluster that concerns this member.
struct Cluster<'a> {
    id: u64,
    /// The member with the highest applied index. A lagging member can list a removed member, or lack an incarnation.
    newest: Responder<'a>,
    founding: Option<Founding>,
    /// It was created from the settings or the backup of this member.
    has_fingerprint: bool,
    /// It has a member at the peer URL of this member, or sends requests here.
    lists_own_address: bool,
    can_write: bool,
    /// It responds at a URL in the directory or the configuration.
    is_expected: bool,
    addressed: Option<u64>,
}

impl<'a> Cluster<'a> {
    fn all(own: &Own<'_>, survey: &'a Survey) -> Vec<Cluster<'a>> {
        let mut by_id = BTreeMap::<u64, Vec<Responder<'a>>>::new();
        for (url, peer) in &survey.peers {
            if let Response::Member(remote) = &peer.response {
                by_id.entry(remote.cluster_id).or_default().push(Responder { url, peer, remote });
            }
        }
        by_id.iter().filter_map(|(id, members)| Cluster::of(own, *id, members)).collect()
    }

    fn of(own: &Own<'_>, id: u64, members: &[Responder<'a>]) -> Option<Cluster<'a>> {
        let newest = *members.iter().max_by_key(|member| member.remote.applied_index)?;
        let addressed = members.iter().filter_map(|member| member.peer.addressed).find(|id| *id != 0);
        let lists_own_address = addressed.is_some() || newest.remote.members.iter().any(|record| own.has_url(&record.peer_url));
        let is_expected = own.expected_urls().iter().any(|url| members.iter().any(|member| member.url == url));
        // A cluster that only probes this address has an outdated list.
        if !lists_own_address && !is_expected {
            return None;
        }
        let founding = members.iter().find_map(|member| member.remote.report.founding);
        Some(Cluster {
            id,
            newest,
            founding,
            has_fingerprint: own.fingerprint() == Some(founding.map_or(id, |founding| founding.fingerprint)),
            lists_own_address,
            can_write: can_write(id, members.iter().map(|member| member.remote)),
            is_expected,
            addressed,
        })
    }

    /// An empty member prefers a cluster that lists it, then one that can write, and then one that its configuration names.
    fn rank(&self) -> impl Ord + use<> {
        (self.lists_own_address, self.can_write, self.is_expected)
    }

    fn table(&self) -> &'a Remote {
        self.newest.remote
    }

    /// Returns the record of this member, if it is an initial member of this cluster.
    fn initial_record(&self, own: &Own<'_>) -> Option<&'a MemberRecord> {
        let mut records = self.table().members.iter();
        records.find(|record| self.has_fingerprint && Some(record.id) == own.id && !record.bound_by_url)
    }

    /// After a restart, the member table can lack an incarnation until the peer has applied its log.
    fn when_current(&self, survey: &Survey, decision: Decision) -> Decision {
        if !self.table().is_current && survey.elapsed.saturating_sub(self.newest.peer.since) < WAIT_FOR_START {
            return wait(None);
        }
        decision
    }

    fn follow_creation(&self, survey: &Survey) -> Decision {
        let create = Decision::Create {
            cluster_id: self.id,
            founding: self.founding,
        };
        self.when_current(survey, create)
    }

    /// Returns `None` for the remains of an old cluster, which a restore replaces.
    fn meet_restored(&self, own: &Own<'_>, survey: &Survey) -> Option<Decision> {
        if self.initial_record(own).is_some_and(|record| own.can_use(record)) {
            return Some(self.follow_creation(survey));
        }
        // The restored data would form a second cluster that accepts writes.
        if self.lists_own_address && self.can_write {
            return Some(wait(format!(
                "the restored data directory does not belong to the cluster {:016x}, which is running and lists this address. To use the \
                 restored data, stop that cluster and restore all members from one backup with one {MEMBER_LIST}. To use the running \
                 cluster, {JOIN_EMPTY}",
                self.id
            )));
        }
        None
    }

    fn meet_empty(&self, own: &Own<'_>, survey: &Survey) -> Decision {
        let table = self.table();
        if table.members.is_empty() {
            return wait(format!(
                "the responding members of cluster {:016x} are still joining it: start its other members",
                self.id
            ));
        }
        if self.is_converting() {
            return wait(format!(
                "cluster {:016x} converts the data of etcd, and needs a majority of members with that data: start its other members",
                self.id
            ));
        }
        let initial = self.initial_record(own);
        if initial.is_some_and(|record| own.can_use(record)) {
            return self.follow_creation(survey);
        }
        // A successor has the URL of its predecessor until their swap.
        let at_own_url = table.members.iter().filter(|record| own.has_url(&record.peer_url));
        let record = at_own_url.max_by_key(|record| (record.incarnation == own.incarnation, record.incarnation == 0));
        if let Some(record) = record.or(initial) {
            if own.can_use(record) {
                return self.take(own, record, survey);
            }
            let id = AdvisedId(record.id);
            let mut problem = format!(
                "knows member {id} with another data directory: a member that lost its data must not vote again. \
                 Run `{MEMBER_REMOVE} {id}`, then {JOIN_WITH_NEW_ID}"
            );
            if !self.can_write {
                problem += &format!(
                    ". That cluster needs a quorum first: start its other members, or {RECOVER_ONE}. If it is obsolete, stop that cluster"
                );
            }
            return self.succeed(own, problem);
        }
        // The configured ID has a meaning only in the cluster of these settings.
        if let Some(id) = own.id
            && self.has_fingerprint
            && table.removed.contains(&id)
        {
            return self.succeed(own, format!("knows member {} as removed: {JOIN_WITH_NEW_ID}", AdvisedId(id)));
        }
        self.meet_unlisted(own)
    }

    /// Joins as a listed member that no other directory has used.
    fn take(&self, own: &Own<'_>, record: &MemberRecord, survey: &Survey) -> Decision {
        let config = own.config;
        let id = record.id;
        // The flags of etcd contain no ID, and cannot predict the IDs of a converted cluster.
        let is_from_etcd = config.as_etcd.is_some() && self.founding.is_some_and(|founding| founding.etcd.is_some());
        if config.id_is_given && own.id != Some(id) && !config.cluster.replace_lost_members && !is_from_etcd {
            return self.refuse(
                own,
                &format!(
                    "lists this peer URL as member {id}, but this member has another ID: start it with {}",
                    JoinAs(id)
                ),
            );
        }
        let is_added = record.bound_by_url || record.incarnation != 0;
        // An initial member with another list is a typo in one of the two lists.
        if own.initial_members().len() > 1 && !is_added && !self.founding.is_some_and(|founding| founding.is_restored) {
            return self.refuse_other_settings(own);
        }
        if config.node.witness && is_added && config.cluster.join_peers.is_empty() {
            // The cluster must check the role.
            return self.register(own, |urls| Decision::Join(Join::Register(urls)));
        }
        self.join_as(id, survey)
    }

    fn join_as(&self, id: u64, survey: &Survey) -> Decision {
        // The source of the table comes first. It can be the only member with a state, and its registered URL can be outdated.
        let source = self.newest.url;
        let mut peer_urls = vec![source.to_owned()];
        let others = self.table().members.iter().filter(|peer| peer.id != id && peer.peer_url != source);
        peer_urls.extend(others.map(|peer| peer.peer_url.clone()));
        let cluster_id = self.id;
        self.when_current(survey, Decision::Join(Join::Listed { cluster_id, id, peer_urls }))
    }

    /// Replaces a member that has lost its data. `problem` is the message if that is not allowed.
    fn succeed(&self, own: &Own<'_>, problem: String) -> Decision {
        match own.config.cluster.replace_lost_members {
            true => self.register(own, Decision::Replace),
            false => self.refuse(own, &problem),
        }
    }

    fn meet_unlisted(&self, own: &Own<'_>) -> Decision {
        let cluster = self.id;
        if let Some(id) = self.addressed {
            // A reused IP address or an outdated DNS record can cause this for a short time.
            return wait(format!(
                "cluster {cluster:016x} expects its member {id} at this address, under another peer URL. To become that member, use that \
                 URL ({ADVERTISE_PEER}) and {JOIN}. To create a cluster, choose another {LISTEN_PEER} address"
            ));
        }
        if !own.config.cluster.join_peers.is_empty() {
            return wait(format!(
                "cluster {cluster:016x} has no new member with this peer URL: run {MEMBER_ADD}"
            ));
        }
        match own.future_peers().any(|url| url == self.newest.url) {
            true => self.register(own, |urls| Decision::Join(Join::Register(urls))),
            false => self.refuse_other_settings(own),
        }
    }

    fn register(&self, own: &Own<'_>, decision: fn(Vec<String>) -> Decision) -> Decision {
        let records = self.table().members.iter().filter(|record| !record.witness);
        let urls = records.map(|record| record.client_url.clone());
        let urls: Vec<String> = urls
            .filter(|url| !url.is_empty() && *url != own.config.advertise.client_url)
            .collect();
        match urls.is_empty() {
            true => wait(format!(
                "cluster {:016x} has published no client URL yet: start its other members",
                self.id
            )),
            false => decision(urls),
        }
    }

    fn refuse_other_settings(&self, own: &Own<'_>) -> Decision {
        let problem = match self.table().report.is_unused {
            true => {
                format!(
                    "was created with another cluster.name or cluster.members and has never had a leader. If those settings were wrong, \
                     stop its members, delete their data directories, which contain no keys, and start all members again. Otherwise use \
                     the same {MEMBER_LIST} here"
                )
            }
            false => {
                format!(
                    "is a different cluster: it was created with another cluster.name or cluster.members, or was restored or recovered. To \
                     add this member, {JOIN_INSTEAD}. If it is an initial member of that cluster, use the same settings or the same \
                     {SNAPSHOT_RESTORE} as on its peers"
                )
            }
        };
        self.refuse(own, &problem)
    }

    fn refuse(&self, own: &Own<'_>, problem: &str) -> Decision {
        let path = own.config.node.data_dir.display();
        let url = self.newest.url;
        Decision::Refuse(format!("{path} is empty, and cluster {:016x} at {url} {problem}", self.id))
    }
}

/// Two clusters have the same rank.
fn undecided(own: &Own<'_>, one: &Cluster<'_>, other: &Cluster<'_>) -> Decision {
    let found = format!("the peers belong to the clusters {:016x} and {:016x}", one.id, other.id);
    if own.config.cluster.join_peers.is_empty() {
        return wait(format!("{found}: stop the members of one cluster, or {SELECT_CLUSTER}"));
    }
    Decision::Refuse(format!("{found}: keep only the URLs of one cluster in cluster.join_peers"))
}

/// Returns a reason to suspect that another cluster exists or is about to be created.
fn objection(own: &Own<'_>, survey: &Survey) -> Option<String> {
    let mut expected = own.expected_urls();
    // etcd ignores `--initial-cluster` after its first start, so that list can have the reused address of a removed member.
    // After a restore, only that list names the old cluster.
    if own.etcd.is_some_and(|log| log.digest == 0) {
        expected.retain(|url| own.etcd_peers.contains(url));
    }
    for (url, peer) in &survey.peers {
        if let Some(reason) = objection_of_peer(own, url, peer, expected.contains(url)) {
            return Some(reason);
        }
    }
    if !own.is_restored() && survey.tls_mismatch_at.is_some_and(|at| survey.elapsed < at + WAIT_FOR_ALL) {
        let reason = format!(
            "a server with other TLS settings connects to the peer port, so a cluster can expect a member here. Use the tls.peer settings \
             of that cluster and {JOIN}, or choose another {LISTEN_PEER} address"
        );
        return Some(reason);
    }
    None
}

fn objection_of_peer(own: &Own<'_>, url: &str, peer: &Peer, is_expected: bool) -> Option<String> {
    let place = own.name_of(url);
    let is_future = own.future_peers().any(|future| future == url);
    if let Some(id @ 1..) = peer.addressed
        && matches!(peer.response, Response::Silent | Response::Foreign(_))
        && !own.is_restored()
    {
        return Some(format!(
            "a cluster expects its member {id} at this address, but does not respond to this member: check the network and tls.peer, or \
             use {JOIN}"
        ));
    }
    if is_expected && matches!(peer.response, Response::Etcd(_)) {
        return Some(format!(
            "etcd is running at {place}, and metcd and etcd cannot form one cluster. To convert the cluster, stop etcd on all members, and \
             start metcd on their data directories. To keep etcd, start it here again: this member has changed none of its files"
        ));
    }
    if is_expected && matches!(peer.response, Response::Foreign(_)) {
        return Some(format!(
            "{place} has a server that can belong to another cluster: etcd, a member with other tls.peer settings, or another program. \
             Stop it, or correct the TLS settings or the {MEMBER_LIST}"
        ));
    }
    if is_future && matches!(peer.response, Response::Silent) {
        return Some("the cluster is created after all of cluster.future_peers have started".to_owned());
    }
    let Response::Starting(report) = &peer.response else { return None };
    // The remaining rules keep empty members from outvoting a member with data.
    if own.is_restored() {
        return None;
    }
    let expects_own = report.expects.iter().any(|url| own.has_url(url));
    if report.etcd.is_some() && (is_expected || expects_own) {
        return Some(format!(
            "{place} has a member with the data of etcd, and this member is empty: start a majority of members with that data"
        ));
    }
    if report.is_restored && (is_expected || expects_own) {
        return Some(format!(
            "{place} has a restored member, and this member is empty: run the same {SNAPSHOT_RESTORE} with the same {MEMBER_LIST} \
             here, or start a majority of restored members"
        ));
    }
    // A member without peers in its list needs no majority, so nothing else would stop it.
    let creates_other = report.fingerprint.is_some() && report.fingerprint != own.fingerprint();
    if creates_other && (is_future || (expects_own && own.initial_members().len() == 1)) {
        return Some(format!(
            "{place} has a member that is creating another cluster: use one {MEMBER_LIST} on all members, or {JOIN} on all but one"
        ));
    }
    None
}

/// No cluster concerns this member.
fn create(own: &Own<'_>, fingerprint: u64, survey: &Survey) -> Decision {
    let Some(id) = own.id else {
        return Decision::Refuse(format!("an initial member needs an ID: {SPECIFY_ID}"));
    };
    if let Some(reason) = objection(own, survey).or_else(|| etcd::forced_elsewhere(own, own.forces()?, survey)) {
        return wait(reason);
    }
    if own.has_pending_probes(survey) {
        return wait(None);
    }
    let mut peers = BTreeMap::new();
    let mut others = BTreeMap::new();
    for member in own.initial_peers() {
        let Some(Response::Starting(report)) = survey.peers.get(&member.peer_url).map(|peer| &peer.response) else {
            continue;
        };
        // Only members with the same settings and the same content write the same first state.
        if report.fingerprint == Some(fingerprint) && report.id == Some(member.id) {
            peers.insert(member.id, report);
        } else {
            others.insert(member.id, report);
        }
    }
    let total = own.initial_members().len();
    // An absent member can have the only data of an existing cluster, whose other members have lost their disks.
    let needed = if own.needs_all() { total } else { total / 2 + 1 };
    if peers.len() + 1 < needed {
        return wait(missing_members(own, &peers, &others));
    }
    // A backup shows that a cluster has existed. A witness, or a member that cannot reach the destination, relies on its peers.
    if !own.is_restored() {
        match peers
            .values()
            .map(|report| report.earlier_backup)
            .fold(survey.earlier_backup, Ord::max)
        {
            EarlierBackup::Found => return wait(lost_data()),
            EarlierBackup::Pending => return wait(None),
            EarlierBackup::Absent | EarlierBackup::Unreachable => {}
        }
    }
    // An older release probes its peers, and creates the cluster without listening first.
    let is_opening = |peer: &Peer| peer.addressed.is_some() && matches!(peer.response, Response::Silent);
    let patience = match peers.len() + 1 == total {
        true => LISTEN_FOR,
        false if survey.peers.values().any(is_opening) => WAIT_FOR_START,
        false => WAIT_FOR_ALL,
    };
    if survey.elapsed < patience {
        return wait(None);
    }
    let levels = peers.values().map(|report| report.level);
    let level = levels.fold(level::advertised(&own.config.cluster), u32::min);
    let founding = Founding {
        fingerprint,
        level,
        created_ms: survey.now_ms,
        is_restored: own.is_restored(),
        etcd: own.directory.restored.as_ref().and_then(|restored| restored.etcd),
    };
    if total == 1 {
        // The restore of a single member has drawn the ID.
        let cluster_id = if own.is_restored() { fingerprint } else { survey.random_id };
        let founding = Some(founding);
        return Decision::Create { cluster_id, founding };
    }
    let is_proposer = !peers.iter().any(|(peer, report)| *peer < id && report.is_voting);
    let voter = Voter {
        id,
        votes: own.votes(fingerprint),
        total,
        offer: if is_proposer { Some((survey.random_id, founding)) } else { None },
    };
    match voter.step(&peers.values().map(|report| report.votes).collect::<Vec<_>>()) {
        Step::Chosen(chosen) => Decision::Create {
            cluster_id: chosen.cluster_id,
            founding: Some(chosen.founding),
        },
        Step::Vote(votes) => {
            let mut reason = None;
            if survey.elapsed > WAIT_FOR_START && !peers.values().any(|report| report.is_voting) {
                reason = Some("the other initial members are waiting: see their logs, and check that they reach this member".to_owned());
            }
            Decision::Wait(Wait {
                reason,
                votes: Some(votes),
                abstains: false,
            })
        }
    }
}

fn lost_data() -> String {
    format!(
        "the initial members are empty, but backup.url has the backup of a cluster. If its data directories still exist, start the \
         members with them. If they are lost, stop the members, and run {BACKUP_RESTORE}. To create an empty cluster, set backup.url to \
         an unused prefix or directory"
    )
}

fn missing_members(own: &Own<'_>, peers: &BTreeMap<u64, &Report>, others: &BTreeMap<u64, &Report>) -> String {
    let ids = own.initial_members().iter().map(|member| member.id);
    let missing: Vec<String> = (ids.filter(|id| Some(*id) != own.id && !peers.contains_key(id)))
        .map(|id| id.to_string())
        .collect();
    let needed = if own.needs_all() { "all" } else { "a majority" };
    let mut reason = format!(
        "waiting for {needed} of the initial members ({MEMBER_FLAG}), or for their existing cluster. Missing members: {}",
        missing.join(", ")
    );
    if let Some(id) = others.keys().next() {
        reason += &match own.is_restored() {
            true => format!(". Member {id} has other data or another list: restore all members from one backup with one {MEMBER_LIST}"),
            false => format!(". Member {id} has another ID, cluster.name or cluster.members: use the same {MEMBER_LIST} on all members"),
        };
    } else if own.is_restored() {
        reason += &format!(
            ". Start them. If they are running with other data, stop them, and restore all members from one backup with one {MEMBER_LIST}"
        );
    } else if own.needs_all() {
        reason += ". Start them. If the cluster has never had data, you can also list fewer members";
    }
    reason
}

#[cfg(test)]
mod tests;

//! PURE: decides what a member does if its data directory, its configuration and its peers disagree.

use std::collections::{BTreeMap, BTreeSet};

use metcd_core::state::command::MemberRecord;
use metcd_setup::config::advice::{
    JOIN_AFTER_ADD, JOIN_AND_SETTING, JOIN_OR_STAY_ALONE, JOIN_SETTING, JOIN_URL, MEMBER_LIST, MOVE_AND_JOIN, RECOVERY, SHOW_STATUS,
    SNAPSHOT_RESTORE,
};
use metcd_setup::config::{Config, InitialMember};
use metcd_setup::datadir::initial_cluster_id;
use metcd_setup::datadir::origin::Origin;

use super::claims::Listing;
use crate::raft_loop::CheckState;
use crate::startup::addresses::is_same_url;
use crate::startup::probe::{Contact, Remote};

/// The consequence of a conflict.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Action {
    Warn,
    Block,
    Exit,
}

/// The probe results. Unreachable URLs have no entry.
#[derive(Debug, Default)]
pub(crate) struct Observations {
    /// By the expected member ID and the peer URL.
    pub peers: BTreeMap<(u64, String), Remote>,
    /// The URLs of `cluster.join` that lead to other clusters, with their cluster IDs.
    pub foreign_endpoints: BTreeMap<String, u64>,
    /// A URL of `cluster.join` leads to this cluster.
    pub has_own_endpoint: bool,
    /// The recent requests of other clusters, without their probes.
    pub contacts: BTreeSet<Contact>,
    /// The responses of the last round, by peer URL. `peers` also has earlier ones.
    pub latest: BTreeMap<String, Remote>,
}

impl Observations {
    /// Records a round of probes. `targets` is [`Local::peer_urls`].
    pub(crate) fn record(&mut self, targets: BTreeSet<(u64, String)>, contacts: BTreeSet<Contact>, latest: BTreeMap<String, Remote>) {
        self.contacts = contacts;
        self.peers.retain(|target, _| targets.contains(target));
        for target in targets {
            let Some(remote) = latest.get(&target.1) else { continue };
            let was_seen = self.peers.get(&target).is_some_and(|before| before.cluster_id == remote.cluster_id);
            if !was_seen || remote.report.state != CheckState::Starting {
                self.peers.insert(target, remote.clone());
            }
        }
        self.latest = latest;
    }

    /// Returns the responses of one cluster in the last round.
    pub(crate) fn latest_of(&self, cluster_id: u64) -> impl Iterator<Item = &Remote> {
        self.latest.values().filter(move |remote| remote.cluster_id == cluster_id)
    }

    /// Returns the one of them with the newest member table.
    pub(crate) fn newest_of(&self, cluster_id: u64) -> Option<&Remote> {
        self.latest_of(cluster_id).max_by_key(|remote| remote.applied_index)
    }

    /// Returns the cluster that responded at a URL in the last round.
    pub(crate) fn cluster_at(&self, url: &str) -> Option<u64> {
        self.latest.get(url).map(|remote| remote.cluster_id)
    }

    /// Returns the member that a request was meant for, from the table of its cluster.
    pub(crate) fn addressed_by(&self, contact: &Contact) -> Option<&MemberRecord> {
        // A header is no proof. The sender must respond at its URL.
        if self.cluster_at(&contact.peer_url) != Some(contact.cluster_id) {
            return None;
        }
        let table = self.newest_of(contact.cluster_id)?;
        table.members.iter().find(|record| record.id == contact.addressed)
    }

    /// Returns the responses of peers and contacts by peer URL.
    pub(crate) fn remotes(&self) -> impl Iterator<Item = (&str, &Remote)> {
        let peers = self.peers.iter().map(|((_, url), remote)| (url.as_str(), remote));
        let senders = self.contacts.iter().map(|contact| contact.peer_url.as_str());
        peers.chain(senders.filter_map(|url| Some((url, self.latest.get(url)?))))
    }
}

/// The local facts.
pub(crate) struct Local<'a> {
    pub config: &'a Config,
    pub origin: &'a Origin,
    pub listing: Option<&'a Listing>,
    pub id: u64,
    pub cluster_id: u64,
    pub members: Vec<MemberRecord>,
    pub voters: Vec<u64>,
    pub removed: Vec<u64>,
    /// This member has a leader, and has applied the log from before its start.
    pub is_led: bool,
    /// This member stores the keys of its cluster, and has applied no write of a client.
    pub is_unwritten: bool,
    /// This process has had a leader without a blocking conflict.
    pub has_served: bool,
    /// The log has never contained an entry, although there was time for an election.
    pub is_stuck: bool,
}

impl Local<'_> {
    /// Returns the most severe conflict. `/readyz` shows the message without credentials, so it contains no paths or URLs.
    pub(crate) fn conflict(&self, seen: &Observations) -> Option<(Action, String)> {
        let (action, remedy) = self.remedy(seen)?;
        let peers = self
            .foreign_peers(seen)
            .map(|(id, remote)| format!("cluster {:016x} at the address of member {id}", remote.cluster_id));
        let endpoints = seen.foreign_endpoints.values().map(|id| format!("cluster {id:016x} at {JOIN_URL}"));
        let senders = (seen.contacts.iter()).map(|contact| format!("cluster {:016x} sends requests to this member", contact.cluster_id));
        let found: BTreeSet<String> = peers.chain(endpoints).chain(senders).collect();
        if found.is_empty() {
            return Some((action, remedy));
        }
        let (own, found) = (self.cluster_id, Vec::from_iter(found).join(", "));
        Some((
            action,
            format!("this member of cluster {own:016x} found a different cluster ({found}); {remedy}"),
        ))
    }

    fn remedy(&self, seen: &Observations) -> Option<(Action, String)> {
        if self.joins_other_cluster(seen) {
            let text = format!(
                "a data directory cannot change its cluster. To join, move the data directory away or use an empty --data-dir. To keep the \
                 data, remove {JOIN_AND_SETTING}"
            );
            return Some((Action::Exit, text));
        }
        let blocking = self.claim_remedy(seen).or_else(|| self.configuration_remedy(seen));
        if let Some(text) = blocking.or_else(|| self.directory_remedy(seen)) {
            return Some((Action::Block, text));
        }
        let text = if self.has_changed_first_list() {
            "this member was first started with a different cluster.members and has never had a leader. If that list was wrong, stop this \
             member, delete its data directory, which contains no keys, and start it again"
                .to_owned()
        } else if self.foreign_peers(seen).next().is_some() {
            format!(
                "the members were created from different member lists or backups, or an address was reused. Compare them with \
                 {SHOW_STATUS}. Then restore all members from one backup with one {MEMBER_LIST}, or restart the wrong members with an \
                 empty data directory and {JOIN_AFTER_ADD}, or correct the address"
            )
        } else if !seen.contacts.is_empty() {
            "this member rejects those requests. If that cluster is obsolete, stop its members. If the address was reused, start, move or \
             remove the member that had it. If this cluster was created by mistake after a loss of disks, stop its clients, and keep the \
             data directories of that cluster: they have the earlier keys"
                .to_owned()
        } else if !seen.foreign_endpoints.is_empty() {
            format!("correct or remove {JOIN_AND_SETTING}")
        } else {
            return None;
        };
        Some((Action::Warn, text))
    }

    /// Returns the reason to reject requests if a single member has the configuration of a larger cluster.
    pub(super) fn configuration_remedy(&self, seen: &Observations) -> Option<String> {
        if self.is_standalone() && self.listed_peers().next().is_some() {
            return Some(format!(
                "cluster.members lists other members, but the data directory contains a single-member cluster. To keep this data, start \
                 the other members with empty data directories and {JOIN_OR_STAY_ALONE}. After a restore, repeat {SNAPSHOT_RESTORE} on \
                 each member with the complete {MEMBER_LIST}"
            ));
        }
        if self.is_standalone()
            && self
                .config
                .cluster
                .join_peers
                .iter()
                .any(|url| !is_same_url(url, &self.config.advertise.peer_url))
        {
            return Some(format!(
                "the configuration lists other members (cluster.join_peers or etcd's --initial-cluster), but the data directory contains a \
                 single-member cluster. To keep this data, add the other members with empty data directories, or list only this member. \
                 After a restore, repeat {SNAPSHOT_RESTORE} on each member with the complete {MEMBER_LIST}. To join another cluster, \
                 use an empty data directory"
            ));
        }
        if !self.has_served && self.is_standalone() && self.new_join_urls().next().is_some() && !self.is_join_confirmed(seen) {
            return Some(format!(
                "cluster.join is set, but the data directory contains a single-member cluster. To keep the data, remove {JOIN_SETTING}. To \
                 join, {MOVE_AND_JOIN}"
            ));
        }
        None
    }

    /// Returns the reason to reject requests if the peers show that the directory is outdated or misplaced.
    fn directory_remedy(&self, seen: &Observations) -> Option<String> {
        // Only a claim stops a running cluster of several members.
        if self.members.is_empty() || (self.has_served && self.members.len() > 1) {
            return None;
        }
        let cause = if self.is_superseded(seen) {
            format!("{RECOVERY} has replaced the cluster of this member")
        } else if self.yields_to_other_recovery(seen) {
            format!("{RECOVERY} was run on more than one member")
        } else if self.is_outnumbered(seen) || self.is_fragment(seen) {
            "the data directory does not belong to the cluster that cluster.members describes".to_owned()
        } else {
            return None;
        };
        Some(format!(
            "{cause}. To use the other cluster, {MOVE_AND_JOIN}. To keep this cluster, stop the other cluster and restart this member"
        ))
    }

    /// Returns whether the configuration suggests a blocking conflict.
    pub(crate) fn is_suspect(&self) -> bool {
        let expects_peers = self.is_standalone() && !self.config.cluster.join_peers.is_empty();
        let has_new_urls = self.new_join_urls().next().is_some();
        self.listing.is_some() || expects_peers || (!self.members.is_empty() && (self.lacks_listed_majority() || has_new_urls))
    }

    /// Returns the listed and the registered URLs of all peers.
    pub(crate) fn peer_urls(&self) -> BTreeSet<(u64, String)> {
        let listed = self.listed_peers().map(|member| (member.id, member.peer_url.clone()));
        let registered = self.members.iter().filter(|member| member.id != self.id);
        listed
            .chain(registered.map(|member| (member.id, member.peer_url.clone())))
            .collect()
    }

    /// Returns the URLs for a round of probes. `seen` has the previous round.
    pub(crate) fn urls_to_probe(&self, contacts: &BTreeSet<Contact>, seen: &Observations) -> BTreeSet<String> {
        let mut urls: BTreeSet<String> = self.peer_urls().into_iter().map(|(_, url)| url).collect();
        urls.extend(contacts.iter().map(|contact| contact.peer_url.clone()));
        // A member that was started without its settings does not know all of its URLs.
        if self.is_standalone() {
            let addressed = contacts.iter().filter_map(|contact| seen.addressed_by(contact));
            urls.extend(addressed.map(|record| record.peer_url.clone()));
        }
        // A cluster that has removed this address no longer makes contact.
        if let Some(listing) = self.listing {
            urls.extend(listing.claim.peer_urls.iter().cloned());
        }
        urls
    }

    /// Returns whether other clusters have the addresses of so many voters that the remaining ones are no quorum.
    pub(crate) fn is_displaced(&self, seen: &Observations) -> bool {
        let voters = self.members.iter().filter(|member| self.voters.contains(&member.id));
        let clusters = voters.filter_map(|voter| seen.cluster_at(&voter.peer_url));
        let displaced = clusters.filter(|id| *id != self.cluster_id).count();
        displaced > 0 && 2 * displaced >= self.voters.len()
    }

    /// Returns whether `cluster.join` leads to this cluster and to no other.
    pub(crate) fn is_join_confirmed(&self, seen: &Observations) -> bool {
        let own_url = &self.config.advertise.client_url;
        let has_own_url = self.config.cluster.join.iter().any(|url| is_same_url(url, own_url));
        (has_own_url || seen.has_own_endpoint) && seen.foreign_endpoints.is_empty()
    }

    /// Omits removed members, whose addresses may be reused. The default list has the URL of this member with ID 1.
    fn listed_peers(&self) -> impl Iterator<Item = &InitialMember> {
        let listed = self.config.cluster.members.iter();
        listed.filter(|member| {
            member.id != self.id && member.peer_url != self.config.advertise.peer_url && !self.removed.contains(&member.id)
        })
    }

    fn new_join_urls(&self) -> impl Iterator<Item = &String> {
        let urls = self.config.cluster.join.iter();
        urls.filter(|url| self.origin.join.as_ref().is_some_and(|known| !known.contains(url)))
    }

    fn foreign_peers<'s>(&self, seen: &'s Observations) -> impl Iterator<Item = (u64, &'s Remote)> {
        let peers = seen.peers.iter().map(|((id, _), remote)| (*id, remote));
        peers.filter(|(_, remote)| remote.cluster_id != self.cluster_id)
    }

    fn is_member(&self, id: u64) -> bool {
        self.members.iter().any(|member| member.id == id)
    }

    /// This member has never had a peer, so a configuration with peers cannot be a leftover.
    pub(crate) fn is_standalone(&self) -> bool {
        self.members.len() == 1 && self.is_member(self.id) && self.removed.is_empty() && self.origin.recovered_from.is_none()
    }

    /// At least half of the listed IDs have never been members.
    fn lacks_listed_majority(&self) -> bool {
        let unknown = self.listed_peers().filter(|member| !self.is_member(member.id)).count();
        unknown > 0 && 2 * unknown >= self.config.cluster.members.len()
    }

    /// The fingerprint of the cluster that empty members with this configuration would create.
    fn configured_cluster(&self) -> u64 {
        initial_cluster_id(&self.config.cluster.name, &self.config.cluster.members)
    }

    fn has_changed_first_list(&self) -> bool {
        let fingerprint = self.origin.founding.map_or(self.cluster_id, |founding| founding.fingerprint);
        self.is_stuck && !self.config.cluster.joins() && self.configured_cluster() != fingerprint
    }

    /// Only a newly configured URL counts: the URL that this member joined through may have been reused since.
    fn joins_other_cluster(&self, seen: &Observations) -> bool {
        let leads_here = self.members.len() > 1 && seen.has_own_endpoint;
        let mut foreign = seen.foreign_endpoints.iter();
        !self.has_served && !leads_here && foreign.any(|(url, _)| self.new_join_urls().any(|new| new == url))
    }

    /// A peer was recovered from this cluster. If this cluster still serves, the recovery was the mistake.
    fn is_superseded(&self, seen: &Observations) -> bool {
        let still_serves = |remote: &Remote| remote.cluster_id == self.cluster_id && remote.report.state == CheckState::Serving;
        let is_successor =
            |remote: &Remote| remote.report.recovered_from == Some(self.cluster_id) && remote.report.state != CheckState::Blocked;
        !self.has_served && seen.peers.values().any(is_successor) && !seen.peers.values().any(still_serves)
    }

    /// Of two recoveries of one cluster, the first to serve wins. The lower member ID breaks a tie.
    fn yields_to_other_recovery(&self, seen: &Observations) -> bool {
        self.foreign_peers(seen).any(|(id, remote)| {
            let has_priority = match remote.report.state {
                CheckState::Serving => !self.has_served || id < self.id || remote.members.len() > 1,
                CheckState::Starting => !self.has_served && id < self.id,
                CheckState::Blocked => false,
            };
            let is_sibling = self.origin.recovered_from.is_some() && remote.report.recovered_from == self.origin.recovered_from;
            is_sibling && has_priority && remote.members.len() >= self.members.len()
        })
    }

    /// A majority of the listed members serves one other cluster, which has a leader and expects a member at the address of this one.
    fn is_outnumbered(&self, seen: &Observations) -> bool {
        let has_peers = self.members.len() > 1;
        // The list is outdated if this member has a quorum with its registered peers.
        if has_peers && self.is_led {
            return false;
        }
        let own_url = &self.config.advertise.peer_url;
        let mut counts = BTreeMap::<u64, usize>::new();
        for listed in self.listed_peers() {
            if let Some(remote) = seen.peers.get(&(listed.id, listed.peer_url.clone()))
                && remote.cluster_id != self.cluster_id
                && remote.report.state == CheckState::Serving
                && remote.is_led
                && let Some(record) = remote.members.iter().find(|member| is_same_url(&member.peer_url, own_url))
                && (record.incarnation != 0 || !self.outranks(remote))
            {
                *counts.entry(remote.cluster_id).or_default() += 1;
            }
        }
        // Equal URL texts prove nothing. Only a single member could accept writes while it waits for a request of that cluster.
        if has_peers {
            let reached_by = self.reached_by(seen);
            counts.retain(|cluster_id, _| reached_by.contains(cluster_id));
        }
        counts.values().any(|count| 2 * count > self.config.cluster.members.len())
    }

    /// The other cluster was created without data, so this member can be the only one with the earlier keys.
    fn outranks(&self, remote: &Remote) -> bool {
        self.members.len() > 1 && remote.report.founding.is_some_and(|other| !other.is_restored)
    }

    /// This cluster was created from a part of the list, and another part has formed a second cluster.
    fn is_fragment(&self, seen: &Observations) -> bool {
        let listed = &self.config.cluster.members;
        let is_listed = |member: &MemberRecord| {
            listed
                .iter()
                .any(|entry| entry.id == member.id && entry.peer_url == member.peer_url)
        };
        let is_initial_member = self.origin.recovered_from.is_none() && self.origin.join.as_ref().is_some_and(Vec::is_empty);
        let has_rival = self.foreign_peers(seen).any(|(id, remote)| {
            !self.is_member(id)
                && remote.report.state != CheckState::Blocked
                && remote.members.len() > 1
                && remote.members.iter().all(is_listed)
                && !remote.report.is_unused
        });
        !self.has_served && is_initial_member && self.lacks_listed_majority() && has_rival
    }
}

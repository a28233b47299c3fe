//! PURE: a cluster yields to another cluster whose requests have reached a majority of its voters.
//!
//! *Invariants*
//! - A cluster with client writes yields only to a cluster that can write.
//! - Each voter reports only the requests that it receives now. Equal URL texts, and requests at different times, stop no member.
//! - A probe must confirm each request, so with peer TLS only an authenticated peer can stop a cluster.
//! - A claim outlasts the responses of its source only if both clusters could write, so that their histories can have diverged.
//!
//! If both clusters can write, each reached member records the claim in `listed-by.toml`. The block then lasts until the other cluster
//! lists only a minority, all its machines have joined this cluster, or the files are deleted. A listed single member without any write
//! instead discards its cluster, and repeats the first start in the same process.

use std::collections::BTreeSet;

use metcd_setup::config::advice::{MOVE_AND_JOIN, SNAPSHOT_SAVE};
use metcd_setup::datadir::origin::{CLAIM_NAME, Claim};

use super::rules::{Local, Observations};
use crate::raft_loop::{CheckReport, CheckState};
use crate::startup::addresses::is_same_url;
use crate::startup::probe::{Contact, Remote, can_write};

/// A claim to which this member yields.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Listing {
    pub claim: Claim,
    /// The other cluster has the peer URL that this member advertises.
    pub has_own_url: bool,
    /// The claim is stored in the data directory.
    pub is_durable: bool,
}

impl Listing {
    /// Returns the listing for a claim from the data directory, or `None` if the claim can be wrong.
    pub(crate) fn stored(claim: Claim) -> Option<Listing> {
        // Releases before 0.5.0 compared URL texts. For a single voter, 0.4.0 also needed a request of a cluster that could write.
        let is_proven = claim.is_confirmed || claim.voters.len() == 1;
        let is_corrupted = claim == Claim::default();
        if !is_proven && !is_corrupted {
            return None;
        }
        Some(Listing {
            claim,
            has_own_url: true,
            is_durable: true,
        })
    }
}

impl Local<'_> {
    /// Returns the value of [`Local::listing`] after a round of probes.
    pub(crate) fn next_listing(&self, seen: &Observations) -> Option<Listing> {
        if let Some(listing) = self.listing
            && listing.is_durable
            && !self.has_ended(&listing.claim, seen)
        {
            return Some(listing.clone());
        }
        // Without a leader, this cluster accepts no write, and it can be the one that the operator keeps.
        if !self.is_led && self.listing.is_none() {
            return None;
        }
        // The member already rejects requests, with a more specific remedy.
        if self.configuration_remedy(seen).is_some() {
            return None;
        }
        let listings = self.reached_by(seen).into_iter().filter_map(|other| self.listing_by(other, seen));
        listings.max_by_key(|listing| listing.is_durable)
    }

    /// `cluster_id` has reached this member.
    fn listing_by(&self, cluster_id: u64, seen: &Observations) -> Option<Listing> {
        // A URL can lead to another member than its owner, so each response names its member.
        let peers = seen.latest_of(self.cluster_id).map(|peer| &peer.report);
        let peers = peers.filter(|report| report.reached_by.contains(&cluster_id));
        let reached: BTreeSet<u64> = peers.map(|report| report.member).chain([self.id]).collect();
        if 2 * self.voters.iter().filter(|voter| reached.contains(voter)).count() <= self.voters.len() {
            return None;
        }
        let reports = || seen.latest_of(cluster_id).map(|remote| &remote.report);
        // One stopped cluster is enough.
        if reports().any(|report| report.listed_by == Some(self.cluster_id)) {
            return None;
        }
        let can_write = can_write(cluster_id, seen.latest.values());
        // An empty start can follow lost disks. Until the first write, waiting for the survivor loses nothing.
        let has_survivor = reports().any(|report| !report.is_unused && report.state != CheckState::Blocked);
        let awaits_survivor = has_survivor && self.is_empty();
        if !can_write && !awaits_survivor {
            return None;
        }
        let table = seen.newest_of(cluster_id)?;
        let others = table.members.iter().filter(|record| !self.has_url(&record.peer_url));
        let claim = Claim {
            cluster_id,
            peer_urls: others.map(|record| record.peer_url.clone()).collect(),
            voters: self.voters.clone(),
            is_confirmed: true,
        };
        let has_own_url = self.is_listed_in(table);
        Some(Listing {
            claim,
            has_own_url,
            is_durable: has_own_url && can_write && self.is_led,
        })
    }

    /// Returns the other clusters that take this member for one of theirs.
    pub(super) fn reached_by(&self, seen: &Observations) -> BTreeSet<u64> {
        let claims = seen.contacts.iter().filter(|contact| self.is_claim(contact, seen));
        claims.map(|contact| contact.cluster_id).collect()
    }

    fn is_claim(&self, contact: &Contact, seen: &Observations) -> bool {
        let Some(record) = seen.addressed_by(contact) else { return false };
        // `member add` accepts any address, so a typo must not stop the data there. With the same ID, the member only lacks `--join`.
        let has_never_started = record.bound_by_url && record.incarnation == 0;
        if has_never_started && record.id != self.id && !self.is_disposable() {
            return false;
        }
        // A request for another URL has followed an outdated IP address, unless this member was started without its settings.
        let leads_here = seen.cluster_at(&record.peer_url) == Some(self.cluster_id);
        self.has_url(&record.peer_url) || (leads_here && self.is_standalone())
    }

    /// Whether a durable claim has lost its cause. A silent cluster can still write behind a partition.
    fn has_ended(&self, claim: &Claim, seen: &Observations) -> bool {
        // The operator has moved all machines of the other cluster into this one.
        let is_taken = |url: &String| (self.members.iter()).any(|member| member.incarnation != 0 && is_same_url(&member.peer_url, url));
        if !claim.peer_urls.is_empty() && claim.peer_urls.iter().all(is_taken) {
            return true;
        }
        let Some(table) = seen.newest_of(claim.cluster_id) else {
            return false;
        };
        // A member that joins, replays its log or has no leader can lack records.
        let is_complete = !table.members.is_empty() && table.is_current && table.is_led;
        // Later voters do not count, so the growth of this cluster does not end the claim.
        let voters = self.members.iter().filter(|member| claim.voters.contains(&member.id));
        let unlisted = voters.filter(|voter| !lists(table, &voter.peer_url)).count();
        is_complete && (!self.is_listed_in(table) || 2 * unlisted >= claim.voters.len())
    }

    fn is_listed_in(&self, table: &Remote) -> bool {
        lists(table, &self.config.advertise.peer_url)
    }

    fn has_url(&self, url: &str) -> bool {
        is_same_url(url, &self.config.advertise.peer_url)
    }

    /// The cluster was created without data, and no client has changed it.
    fn is_empty(&self) -> bool {
        self.is_unwritten && self.origin.founding.is_some_and(|founding| !founding.is_restored)
    }

    fn is_disposable(&self) -> bool {
        self.is_empty() && self.is_standalone()
    }

    fn listed_by(&self) -> Option<u64> {
        match self.listing {
            Some(listing) if listing.has_own_url => Some(listing.claim.cluster_id),
            Some(_) | None => None,
        }
    }

    /// Returns the report for peers and other clusters.
    pub(crate) fn report(&self, seen: &Observations, state: CheckState, is_unused: bool) -> CheckReport {
        CheckReport {
            state,
            recovered_from: self.origin.recovered_from,
            is_unused,
            founding: self.origin.founding,
            member: self.id,
            reached_by: self.reached_by(seen),
            listed_by: self.listed_by(),
            has_stored_claim: self.listing.is_some_and(|listing| listing.is_durable),
        }
    }

    /// Whether this member discards its cluster, and repeats the first start.
    pub(crate) fn starts_again(&self) -> bool {
        self.listed_by().is_some() && self.is_disposable()
    }

    /// Returns the reason to reject requests.
    pub(super) fn claim_remedy(&self, seen: &Observations) -> Option<String> {
        if let Some(listing) = self.listing {
            return Some(remedy(listing.claim.cluster_id, self.id));
        }
        for ((id, _), peer) in &seen.peers {
            let Some(cluster_id) = peer.report.listed_by else { continue };
            // A peer that lags can take this cluster for empty, and an older release also yields to equal URL texts.
            if peer.cluster_id == self.cluster_id && (peer.report.has_stored_claim || self.is_empty()) {
                return Some(remedy(cluster_id, *id));
            }
        }
        None
    }
}

fn lists(table: &Remote, url: &str) -> bool {
    table.members.iter().any(|record| is_same_url(&record.peer_url, url))
}

fn remedy(cluster_id: u64, member: u64) -> String {
    format!(
        "cluster {cluster_id:016x} lists the address of member {member}, and its requests have reached a majority of the voters, so this \
         cluster rejects requests. To keep this cluster, remove the addresses from the other cluster. Or stop the other cluster, and delete \
         {CLAIM_NAME} in each data directory that has it. To use the other cluster, save any new keys with {SNAPSHOT_SAVE}, then \
         {MOVE_AND_JOIN}"
    )
}

#[cfg(test)]
mod tests;

//! PURE: a cluster yields to another cluster that lists a majority of its voters. Their first starts could not reach each other.
//!
//! *Invariants*
//! - Only the response to a probe counts, so with peer TLS only an authenticated peer can stop a cluster.
//! - A claim on learners or on a minority of the voters stops no member.
//! - A claim outlasts the responses of its source only if both clusters had a leader, so that their histories can have diverged.

use std::collections::BTreeSet;

use super::rules::{Local, Observations, REJOIN};
use crate::datadir::origin::{CLAIM_NAME, Claim};
use crate::replication::raft_loop::CheckState;
use crate::server::addresses::is_same_url;
use crate::server::probe::{Remote, can_write};
use crate::state::command::MemberRecord;

/// A claim to which this member yields.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Listing {
    pub claim: Claim,
    /// The other cluster has the peer URL of this member, which then stops its peers too.
    pub has_own_url: bool,
    /// The claim is stored in the data directory.
    pub is_durable: bool,
}

impl Listing {
    /// Returns the listing for a claim from the data directory.
    pub fn stored(claim: Claim) -> Listing {
        Listing {
            claim,
            has_own_url: true,
            is_durable: true,
        }
    }
}

impl Local<'_> {
    /// Returns the value of [`Local::listing`] after a round of probes.
    pub fn next_listing(&self, seen: &Observations) -> Option<Listing> {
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
        let mut others: BTreeSet<u64> = seen.latest.values().map(|remote| remote.cluster_id).collect();
        others.remove(&self.cluster_id);
        let listings = others.into_iter().filter_map(|other| self.listing_by(other, seen));
        listings.max_by_key(|listing| listing.is_durable)
    }

    fn listing_by(&self, cluster_id: u64, seen: &Observations) -> Option<Listing> {
        let table = seen.newest_of(cluster_id)?;
        // A cluster that has never had a leader has no writes.
        if table.report.is_unused || !self.is_majority_in(table, seen) {
            return None;
        }
        // One stopped cluster is enough. A member of 0.3.0 also reports a claim that does not stop its peers.
        let has_yielded = seen
            .latest_of(cluster_id)
            .any(|remote| remote.report.listed_by == Some(self.cluster_id) && remote.report.is_majority_listed);
        if has_yielded || seen.latest_of(cluster_id).all(|remote| remote.report.state == CheckState::Blocked) {
            return None;
        }
        // A restore, a recovery or a conversion is meant to replace a cluster that cannot write. An empty start can follow a lost disk.
        let can_write = can_write(cluster_id, seen.latest.iter().map(|(url, remote)| (url.as_str(), remote)));
        if !can_write && !self.has_started_empty() {
            return None;
        }
        let others = table.members.iter().filter(|record| !self.has_url(&record.peer_url));
        let peer_urls = others.map(|record| record.peer_url.clone()).collect();
        let claim = Claim {
            cluster_id,
            peer_urls,
            voters: self.voters.clone(),
        };
        if self.has_absorbed(&claim) {
            return None;
        }
        let has_own_url = table.members.iter().any(|record| self.has_url(&record.peer_url));
        Some(Listing {
            claim,
            has_own_url,
            is_durable: has_own_url && can_write && self.is_led,
        })
    }

    /// Whether the member table of another cluster has a majority of the voters of this cluster.
    fn is_majority_in(&self, table: &Remote, seen: &Observations) -> bool {
        self.is_majority(|voter| {
            table
                .members
                .iter()
                .any(|record| self.is_claim_on(voter, record, table.cluster_id, seen))
        })
    }

    fn is_claim_on(&self, voter: &MemberRecord, record: &MemberRecord, cluster_id: u64, seen: &Observations) -> bool {
        // `member add` accepts any address, so a typo must not stop the data there. With the same ID, the member only lacks `--join`.
        let has_never_started = record.bound_by_url && record.incarnation == 0;
        if has_never_started && record.id != voter.id && !self.is_disposable() {
            return false;
        }
        if voter.id != self.id {
            return is_same_url(&record.peer_url, &voter.peer_url);
        }
        // A member that was started without its settings advertises another URL, but still gets the messages for its address.
        let mut contacts = seen.contacts.values();
        let is_addressed = contacts.any(|(addressed, remote)| remote.cluster_id == cluster_id && *addressed == record.id);
        self.has_url(&record.peer_url) || (is_addressed && self.is_standalone())
    }

    /// Whether a durable claim has lost its cause.
    fn has_ended(&self, claim: &Claim, seen: &Observations) -> bool {
        if self.has_absorbed(claim) {
            return true;
        }
        // The voters can be outdated, or the file is corrupted.
        if !self.is_led || *claim == Claim::default() {
            return false;
        }
        // Release 0.3.0 also stored claims on a minority.
        if !self.is_majority_listed() {
            return true;
        }
        let Some(table) = seen.newest_of(claim.cluster_id) else {
            return false;
        };
        // New voters can turn the listed ones into a minority, but the histories have still diverged.
        let has_other_voters = !claim.voters.is_empty() && claim.voters != self.voters;
        if has_other_voters && table.members.iter().any(|record| self.has_url(&record.peer_url)) {
            return false;
        }
        // A member that joins, replays its log or has no leader can lack records.
        let is_complete = !table.members.is_empty() && table.is_current() && table.is_led == Some(true);
        is_complete && !self.is_majority_in(table, seen)
    }

    /// Whether the addresses of all members of the other cluster now belong to members of this cluster. The operator has replaced it.
    fn has_absorbed(&self, claim: &Claim) -> bool {
        let is_taken = |url: &String| (self.members.iter()).any(|member| member.incarnation != 0 && is_same_url(&member.peer_url, url));
        !claim.peer_urls.is_empty() && claim.peer_urls.iter().all(is_taken)
    }

    fn is_majority(&self, counts: impl Fn(&MemberRecord) -> bool) -> bool {
        let voters = self.members.iter().filter(|member| self.voters.contains(&member.id));
        2 * voters.filter(|voter| counts(voter)).count() > self.voters.len()
    }

    fn has_url(&self, url: &str) -> bool {
        is_same_url(url, &self.config.advertise.peer_url)
    }

    fn has_started_empty(&self) -> bool {
        self.origin.founding.is_some_and(|founding| !founding.is_restored)
    }

    fn is_disposable(&self) -> bool {
        self.has_started_empty() && self.is_untouched
    }

    /// Returns the cluster that this member reports to its peers as the source of a claim.
    pub fn listed_by(&self) -> Option<u64> {
        match self.listing {
            Some(listing) if listing.has_own_url => Some(listing.claim.cluster_id),
            Some(_) | None => None,
        }
    }

    /// Whether this member discards its cluster, and repeats the first start.
    pub fn starts_again(&self) -> bool {
        self.listed_by().is_some() && self.is_disposable()
    }

    /// Whether the claim of this member covers a majority. A stored claim of 0.3.0 need not.
    pub fn is_majority_listed(&self) -> bool {
        let Some(listing) = self.listing else { return false };
        if listing.is_durable && !listing.claim.voters.is_empty() {
            return true;
        }
        let urls = &listing.claim.peer_urls;
        self.is_majority(|voter| voter.id == self.id || urls.iter().any(|url| is_same_url(url, &voter.peer_url)))
    }

    /// Returns the reason to reject requests.
    pub(super) fn claim_remedy(&self, seen: &Observations) -> Option<String> {
        if let Some(cluster_id) = self.listed_by() {
            return Some(remedy(cluster_id, self.id));
        }
        for ((id, _), remote) in &seen.peers {
            let Some(cluster_id) = remote.report.listed_by else { continue };
            if remote.cluster_id != self.cluster_id {
                continue;
            }
            // A member of 0.3.0 reports each claim on its own address.
            let reports_it = |voter: &MemberRecord| {
                let response = seen.latest.get(&voter.peer_url);
                response.is_some_and(|peer| peer.report.listed_by == Some(cluster_id))
            };
            if remote.report.is_majority_listed || self.is_majority(reports_it) {
                return Some(remedy(cluster_id, *id));
            }
        }
        Some(format!(
            "cluster {:016x} expects its members at the addresses of a majority of the voters, so this cluster rejects requests. To keep \
             this cluster, stop the other cluster, or correct or remove those members in it. To use the other cluster, {REJOIN}",
            self.listing?.claim.cluster_id
        ))
    }
}

fn remedy(cluster_id: u64, member: u64) -> String {
    format!(
        "cluster {cluster_id:016x} lists the address of member {member} and a majority of the voters, so this cluster rejects requests. To \
         keep this cluster, remove the addresses from the other cluster. Or stop the other cluster, and delete {CLAIM_NAME} if the data \
         directory of member {member} has it. To use the other cluster, save any new keys with `metcd snapshot save`, then {REJOIN}"
    )
}

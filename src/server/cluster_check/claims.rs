//! Stops a new cluster if an older cluster lists the address of one of its members. The first start could not reach the older cluster.
//!
//! *Invariants*
//! - Only the response to a probe counts, so with peer TLS only an authenticated peer can stop a cluster.
//! - A cluster from before 0.3.0 has no known age and never stops.
//! - The claim is durable. It ends when an operator deletes it, or when every member of the older cluster has become a member of this one.

use super::rules::{Local, Observations, REJOIN};
use crate::datadir::origin::{CLAIM_NAME, Claim};
use crate::server::addresses::is_same_url;
use crate::server::probe::{Remote, can_write};
use crate::state::command::MemberRecord;

impl Local<'_> {
    /// Returns the claim of a cluster that has a member with the peer URL of this member.
    pub fn find_claim(&self, seen: &Observations) -> Option<Claim> {
        let is_own = |record: &&MemberRecord| is_same_url(&record.peer_url, &self.config.advertise.peer_url);
        seen.remotes().find_map(|(_, remote)| {
            let record = remote.members.iter().find(is_own)?;
            let others = remote.members.iter().filter(|record| !is_own(record));
            let claim = Claim {
                cluster_id: remote.cluster_id,
                peer_urls: others.map(|record| record.peer_url.clone()).collect(),
            };
            (self.yields_to(remote, record, seen) && !self.has_absorbed(&claim)).then_some(claim)
        })
    }

    /// Whether the addresses of all members of the other cluster now belong to members of this cluster. The operator has replaced it.
    pub fn has_absorbed(&self, claim: &Claim) -> bool {
        let is_taken = |url: &String| (self.members.iter()).any(|member| member.incarnation != 0 && is_same_url(&member.peer_url, url));
        !claim.peer_urls.is_empty() && claim.peer_urls.iter().all(is_taken)
    }

    fn yields_to(&self, other: &Remote, record: &MemberRecord, seen: &Observations) -> bool {
        let Some(own) = self.origin.founding else { return false };
        if other.cluster_id == self.cluster_id || other.report.is_unused {
            return false;
        }
        let can_write = can_write(other.cluster_id, seen.remotes());
        let is_older = other.report.founding.is_none_or(|other| other.created_ms < own.created_ms);
        // A running cluster that has had a member at this address was there first, regardless of the clocks.
        let was_first = is_older || (can_write && record.incarnation != 0);
        // A restore or a recovery is meant to replace a cluster that cannot write.
        was_first && (can_write || !own.is_restored)
    }

    /// Returns the reason to reject requests.
    pub(super) fn claim_remedy(&self, seen: &Observations) -> Option<String> {
        let claimed_peer = seen.peers.iter().find_map(|((id, _), remote)| {
            let cluster_id = remote.report.listed_by.filter(|_| remote.cluster_id == self.cluster_id)?;
            Some((*id, cluster_id))
        });
        if let Some((id, cluster_id)) = self.claim.map(|claim| (self.id, claim.cluster_id)).or(claimed_peer) {
            return Some(format!(
                "the older cluster {cluster_id:016x} lists the address of member {id}, so this cluster rejects requests. To use the older \
                 cluster, save any new keys with `metcd snapshot save`, then {REJOIN}. To keep this cluster, stop the older cluster or remove \
                 the address from it, then delete {CLAIM_NAME} in the data directory of member {id}"
            ));
        }
        // The other cluster has another URL for this address. An outdated DNS record has the same effect, so this is not durable.
        let (cluster_id, id) = seen.contacts.values().find_map(|(addressed, remote)| {
            let record = remote.members.iter().find(|record| record.id == *addressed)?;
            let has_other_url = !is_same_url(&record.peer_url, &self.config.advertise.peer_url);
            (has_other_url && self.is_standalone() && self.yields_to(remote, record, seen)).then_some((remote.cluster_id, record.id))
        })?;
        Some(format!(
            "the older cluster {cluster_id:016x} sends the messages for its member {id} to this address. To use that cluster, {REJOIN}. To \
             keep this cluster, correct or remove member {id} in the older cluster"
        ))
    }
}

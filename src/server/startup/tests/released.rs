//! The rules of 0.3.0 (commit 9eb1860) that were replaced. They show that the search finds faults. That release also compared no content,
//! and did not store the peers of the first start.

use metcd_setup::datadir::origin::Claim;

use crate::startup::cluster_check::claims::Listing;
use crate::startup::cluster_check::rules::{Local, Observations};
use crate::startup::probe::{Remote, can_write};
use metcd_core::state::command::MemberRecord;

pub fn next_listing(local: &Local<'_>, seen: &Observations) -> Option<Listing> {
    match local.listing {
        None => seen
            .remotes()
            .find_map(|(_, remote)| claim_of(local, remote, seen))
            .map(|claim| Listing {
                claim,
                has_own_url: true,
                is_durable: true,
            }),
        Some(listing) if has_absorbed(local, &listing.claim) => None,
        Some(listing) => Some(listing.clone()),
    }
}

fn claim_of(local: &Local<'_>, remote: &Remote, seen: &Observations) -> Option<Claim> {
    let is_own = |record: &&MemberRecord| record.peer_url == local.config.advertise.peer_url;
    let record = remote.members.iter().find(is_own)?;
    let others = remote.members.iter().filter(|record| !is_own(record));
    let claim = Claim {
        voters: Vec::new(),
        is_confirmed: false,
        cluster_id: remote.cluster_id,
        peer_urls: others.map(|record| record.peer_url.clone()).collect(),
    };
    if yields_to(local, remote, record, seen) && !has_absorbed(local, &claim) {
        return Some(claim);
    }
    None
}

fn has_absorbed(local: &Local<'_>, claim: &Claim) -> bool {
    let is_taken = |url: &String| {
        local
            .members
            .iter()
            .any(|member| member.incarnation != 0 && member.peer_url == *url)
    };
    !claim.peer_urls.is_empty() && claim.peer_urls.iter().all(is_taken)
}

fn yields_to(local: &Local<'_>, other: &Remote, record: &MemberRecord, seen: &Observations) -> bool {
    let Some(own) = local.origin.founding else { return false };
    if other.cluster_id == local.cluster_id || other.report.is_unused {
        return false;
    }
    let can_write = can_write(other.cluster_id, seen.remotes().map(|(_, remote)| remote));
    let is_older = other.report.founding.is_none_or(|other| other.created_ms < own.created_ms);
    let was_first = is_older || (can_write && record.incarnation != 0);
    was_first && (can_write || !own.is_restored)
}

/// A joining member asked its peers in the order of their IDs.
pub fn found_peers(table: &[MemberRecord], id: u64) -> Vec<String> {
    table
        .iter()
        .filter(|peer| peer.id != id)
        .map(|peer| peer.peer_url.clone())
        .collect()
}

pub fn has_member_table(remote: &Remote, cluster_id: u64) -> bool {
    remote.cluster_id == cluster_id
}

//! Selects the next leader for each change that this member starts: a resignation, a shutdown, a removal, a quarantine, or the transfer
//! from a witness.
//!
//! Each write takes a round trip from the leader to a quorum. A leader measures only its own links, so it estimates the distance between
//! two peers as the difference of their round trips. This is exact for two sites, and needs no support from the peers.

use std::cmp::Reverse;

use super::PeerProgress;

/// The order of the candidates, by the fields from first to last. The lowest is the best.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    is_impaired: bool,
    /// `None` if the candidate keeps up. Among the others, the longest log completes the transfer first and can win an election.
    lagging_at: Option<Reverse<u64>>,
    quorum_distance_ms: u64,
    /// The clients are probably near the current leader.
    round_trip_ms: u64,
    match_index: Reverse<u64>,
    id: u64,
}

/// Returns the best active voter that stores data and satisfies `is_eligible`.
pub(crate) fn select_successor(own_id: u64, voters: &[u64], peers: &[PeerProgress], is_eligible: impl Fn(u64) -> bool) -> Option<u64> {
    // A witness on standby is in no quorum.
    let stores_data = |peer: &&PeerProgress| peer.active && !peer.witness && voters.contains(&peer.id);
    let members: Vec<&PeerProgress> = peers.iter().filter(stores_data).collect();
    let rank = |peer: &&PeerProgress| Rank {
        is_impaired: peer.impairment.is_some(),
        lagging_at: if peer.keeps_up { None } else { Some(Reverse(peer.match_index)) },
        quorum_distance_ms: quorum_distance_ms(peer, &members, voters.len() / 2 + 1).unwrap_or(u64::MAX),
        round_trip_ms: peer.round_trip_ms.unwrap_or(u64::MAX),
        match_index: Reverse(peer.match_index),
        id: peer.id,
    };
    let candidates = members.iter().copied().filter(|peer| peer.id != own_id && is_eligible(peer.id));
    candidates.min_by_key(rank).map(|peer| peer.id)
}

/// Estimates the round trip from `candidate` to the farthest of its nearest `quorum` members, which include itself.
fn quorum_distance_ms(candidate: &PeerProgress, members: &[&PeerProgress], quorum: usize) -> Option<u64> {
    let own_ms = candidate.round_trip_ms?;
    let measured = members.iter().filter_map(|member| member.round_trip_ms);
    let mut distances: Vec<u64> = measured.map(|other_ms| other_ms.abs_diff(own_ms)).collect();
    distances.sort_unstable();
    distances.into_iter().take(quorum).max()
}

#[cfg(test)]
mod tests {
    use super::super::{Impairment, Resource};
    use super::*;

    /// Returns the members from 1 on. Member 1 is the leader.
    fn at(round_trips_ms: &[u64]) -> Vec<PeerProgress> {
        let peer = |(id, round_trip_ms): (u64, &u64)| PeerProgress {
            round_trip_ms: Some(*round_trip_ms),
            ..PeerProgress::healthy(id, 9)
        };
        (1..).zip(round_trips_ms).map(peer).collect()
    }

    fn successor(peers: &[PeerProgress]) -> Option<u64> {
        select_successor(1, &Vec::from_iter(peers.iter().map(|peer| peer.id)), peers, |_| true)
    }

    #[test]
    fn successor_is_nearest_to_a_quorum() {
        assert_eq!(successor(&at(&[0, 1, 80])), Some(2));
        assert_eq!(successor(&at(&[0, 80, 1])), Some(3));
        assert_eq!(successor(&at(&[0, 80, 70])), Some(3));
        assert_eq!(successor(&at(&[0, 80, 80, 1, 2])), Some(4));
        assert_eq!(successor(&at(&[0, 1, 80, 80, 80])), Some(3), "the other site has a quorum");
    }

    #[test]
    fn only_active_data_members_count_toward_the_quorum() {
        let mut peers = at(&[0, 1, 80, 80, 80]);
        peers[4].active = false;
        assert_eq!(successor(&peers), Some(2));
        (peers[4].active, peers[4].witness) = (true, true);
        assert_eq!(successor(&peers), Some(2));
    }

    #[test]
    fn near_member_is_passed_over_only_if_it_is_unfit() {
        let with = |change: fn(&mut PeerProgress)| {
            let mut peers = at(&[0, 1, 80]);
            change(&mut peers[1]);
            successor(&peers)
        };
        const SLOW: Impairment = Impairment {
            member: 2,
            resource: Resource::Disk,
            stalled: false,
            seconds: 5,
        };
        assert_eq!(with(|near| near.match_index = 8), Some(2));
        assert_eq!(with(|near| near.keeps_up = false), Some(3));
        assert_eq!(with(|near| near.impairment = Some(SLOW)), Some(3));
        assert_eq!(with(|near| near.witness = true), Some(3));
        assert_eq!(with(|near| near.round_trip_ms = None), Some(3));
    }

    #[test]
    fn longest_log_wins_if_no_member_keeps_up() {
        let mut peers = at(&[0, 1, 80]);
        peers.iter_mut().for_each(|peer| peer.keeps_up = false);
        assert_eq!(successor(&peers), Some(2));
        peers[1].match_index = 8;
        assert_eq!(successor(&peers), Some(3));
    }
}

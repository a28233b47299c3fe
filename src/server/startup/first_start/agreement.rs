//! PURE: the initial members agree on one random cluster ID, with single-decree Paxos.
//!
//! Each member publishes its durable [`Votes`] and reads those of its peers, so no request changes a member. A higher promise of a peer
//! acts as a prepare message, and an accepted proposal as an accept message. Outdated responses are harmless, like delayed messages.
//!
//! *Invariant*: all members that reach [`Step::Chosen`] have the same cluster ID. Two IDs could not both get a Raft quorum, but a member
//! with the other ID would be lost to the cluster.

use metcd_setup::datadir::origin::Founding;
use metcd_setup::datadir::unbound::{Ballot, Proposal, Votes};

/// The result of one round of responses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step {
    /// A majority has accepted this proposal.
    Chosen(Proposal),
    /// The votes of this member, which must be durable before a peer sees them.
    Vote(Votes),
}

/// One member of the agreement.
pub(crate) struct Voter {
    pub id: u64,
    pub votes: Votes,
    /// Number of initial members.
    pub total: usize,
    /// The identity that this member proposes, unless a peer has accepted another one. `None` if it is the turn of a peer.
    pub offer: Option<(u64, Founding)>,
}

impl Voter {
    /// `peers` has at most one entry for each other member.
    pub(crate) fn step(&self, peers: &[Votes]) -> Step {
        let all = || peers.iter().chain([&self.votes]);
        let accepted = || all().filter_map(|votes| votes.accepted);
        let is_majority = |count: usize| 2 * count > self.total;
        if let Some(chosen) = accepted().find(|one| is_majority(accepted().filter(|other| other.ballot == one.ballot).count())) {
            return Step::Chosen(chosen);
        }
        let mut votes = self.votes;
        votes.promised = all().map(|votes| votes.promised).max().unwrap_or_default();
        let latest = accepted().max_by_key(|proposal| proposal.ballot);
        match (latest, self.offer) {
            (Some(latest), _) if latest.ballot == votes.promised && votes.accepted != Some(latest) => votes.accepted = Some(latest),
            (_, Some(_)) if votes.promised.member != self.id => {
                votes.promised = Ballot {
                    round: votes.promised.round.saturating_add(1),
                    member: self.id,
                };
            }
            (_, Some(offer)) if is_majority(all().filter(|other| other.promised == votes.promised).count()) => {
                let (cluster_id, founding) = latest.map_or(offer, |latest| (latest.cluster_id, latest.founding));
                votes.accepted = Some(Proposal {
                    ballot: votes.promised,
                    cluster_id,
                    founding,
                });
            }
            _ => {}
        }
        Step::Vote(votes)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    const FOUNDING: Founding = Founding {
        fingerprint: 1,
        level: 4,
        created_ms: 1,
        is_restored: false,
        etcd: None,
    };

    /// Lets one member read `peers`, and appends its new votes to its history. Returns the cluster ID if it is chosen.
    fn act(history: &mut [Vec<Votes>], member: usize, peers: &[Votes], offer: Option<u64>) -> Option<u64> {
        let voter = Voter {
            id: member as u64 + 1,
            votes: *history[member].last().unwrap(),
            total: history.len(),
            offer: offer.map(|id| (id, FOUNDING)),
        };
        match voter.step(peers) {
            Step::Chosen(proposal) => return Some(proposal.cluster_id),
            Step::Vote(votes) => history[member].push(votes),
        }
        None
    }

    #[test]
    fn members_choose_one_id_despite_competing_proposers_and_outdated_or_lost_responses() {
        for seed in 0..3_000 {
            let mut random = StdRng::seed_from_u64(seed);
            let total = random.random_range(2..=5);
            let (mut history, mut chosen) = (vec![vec![Votes::default()]; total], BTreeSet::new());
            for _ in 0..random.random_range(0..150) {
                let member = random.random_range(0..total);
                let mut peers = Vec::new();
                for (_, past) in history.iter().enumerate().filter(|(peer, _)| *peer != member) {
                    let age = if random.random_bool(0.7) {
                        0
                    } else {
                        random.random_range(0..past.len())
                    };
                    peers.extend(random.random_bool(0.6).then(|| past[past.len() - 1 - age]));
                }
                let offer = random.random_bool(0.5).then(|| random.random());
                chosen.extend(act(&mut history, member, &peers, offer));
            }
            // Any majority finishes once it has one proposer.
            let majority = total / 2 + 1;
            let mut finished = BTreeSet::new();
            for member in (0..majority).cycle().take(6 * majority) {
                let others = (0..majority).filter(|peer| *peer != member);
                let peers: Vec<Votes> = others.map(|peer| *history[peer].last().unwrap()).collect();
                if let Some(id) = act(&mut history, member, &peers, (member == 0).then(|| random.random())) {
                    chosen.insert(id);
                    finished.insert(member);
                }
            }
            assert_eq!((chosen.len(), finished.len()), (1, majority), "seed {seed}: {chosen:?}");
        }
    }
}

//! Reconciles the Raft configuration with the desired member roles. Also selects learners for promotion and successors for the leader.
//!
//! A new voter needs a connection to the leader in both directions. A voter that cannot send would endanger the quorum.

use std::collections::BTreeMap;

use prost::Message as _;
use raft::eraftpb::{ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2};

use crate::consensus::{PeerProgress, View, select_successor};
use crate::state::command::{MemberRecord, MemberRole, MembershipChange};

/// Number of consecutive checks in which a learner must be caught up before promotion.
const CHECKS_BEFORE_PROMOTION: u32 = 5;

/// The leader's next membership action.
#[derive(Debug, Clone, PartialEq)]
pub enum Step {
    /// Leave a joint configuration that an earlier leader entered (rule 23).
    LeaveJoint,
    /// Transfer leadership to the given member, which then replaces the current leader.
    TransferLeader(u64),
    /// Promote a learner and remove the member that it replaces.
    Change(MembershipChange),
}

/// Plans the leader's automatic membership changes, one at a time.
#[derive(Debug, Default)]
pub struct Reconciler {
    /// Number of consecutive checks that each learner has passed.
    caught_up: BTreeMap<u64, u32>,
}

impl Reconciler {
    /// Resets the state when this member is not the leader.
    pub(crate) fn forget(&mut self) {
        self.caught_up.clear();
    }

    /// Returns the next action: leaving a joint configuration, a promotion or completing a replacement. Called once per heartbeat.
    pub fn next_step(&mut self, own_id: u64, view: &View, peers: &[PeerProgress], members: &[MemberRecord]) -> Option<Step> {
        if view.conf_pending || view.transferring {
            return None;
        }
        if view.joint {
            return Some(Step::LeaveJoint);
        }
        let learners: Vec<&MemberRecord> = members
            .iter()
            .filter(|member| view.learners.contains(&member.id) && member.wanted_role == MemberRole::Voter as i32)
            .collect();
        self.caught_up.retain(|id, _| learners.iter().any(|learner| learner.id == *id));
        for learner in learners {
            let checks = self.caught_up.entry(learner.id).or_insert(0);
            *checks = if check_learner(peers, learner.id).is_ok() { *checks + 1 } else { 0 };
            if *checks >= CHECKS_BEFORE_PROMOTION {
                self.caught_up.remove(&learner.id);
                return Some(advance(own_id, view, peers, learner));
            }
        }
        let replacing = members
            .iter()
            .find(|member| view.voters.contains(&member.id) && is_configured(view, member.replaces));
        replacing.and_then(|member| complete(own_id, view, peers, member))
    }
}

fn is_configured(view: &View, id: u64) -> bool {
    view.voters.contains(&id) || view.learners.contains(&id)
}

/// Removes a member whose replacement is already a voter. A witness never replaces the last member with data.
fn complete(own_id: u64, view: &View, peers: &[PeerProgress], member: &MemberRecord) -> Option<Step> {
    if member.replaces == own_id {
        // A leader transfers leadership before it is removed (rule 24).
        if let Some(successor) = best_successor(own_id, view, peers) {
            return Some(Step::TransferLeader(successor));
        }
        if peers.iter().any(|peer| peer.id == member.id && peer.witness) {
            return None;
        }
        return Some(Step::TransferLeader(member.id));
    }
    Some(Step::Change(MembershipChange {
        remove: vec![member.replaces],
        ..Default::default()
    }))
}

/// Selects the next leader among the reachable voters that satisfy `is_sound`, for example those that have not diverged. Never selects a
/// witness. It prefers a member that is not impaired, keeps up and is near a quorum, in this order.
pub fn sound_successor(own_id: u64, view: &View, peers: &[PeerProgress], is_sound: impl Fn(u64) -> bool) -> Option<u64> {
    select_successor(own_id, &view.voters, peers, is_sound)
}

fn best_successor(own_id: u64, view: &View, peers: &[PeerProgress]) -> Option<u64> {
    sound_successor(own_id, view, peers, |_| true)
}

fn advance(own_id: u64, view: &View, peers: &[PeerProgress], learner: &MemberRecord) -> Step {
    let replaced = Some(learner.replaces).filter(|&id| is_configured(view, id));
    if replaced == Some(own_id) {
        // A leader never removes itself. It would stop before its peers learn of the commit, while they can still need its vote.
        return match best_successor(own_id, view, peers) {
            Some(best) => Step::TransferLeader(best),
            None => Step::Change(MembershipChange {
                promote: vec![learner.id],
                ..Default::default()
            }),
        };
    }
    Step::Change(MembershipChange {
        promote: vec![learner.id],
        remove: replaced.into_iter().collect(),
        ..Default::default()
    })
}

/// Converts a membership change to a Raft configuration change. Joint consensus is used if a single step is not enough.
pub(crate) fn conf_change(change: &MembershipChange) -> ConfChangeV2 {
    let single = |kind: ConfChangeType, node_id: u64| ConfChangeSingle {
        change_type: kind,
        node_id,
        ..Default::default()
    };
    let mut changes = Vec::new();
    changes.extend(change.add.iter().map(|member| single(ConfChangeType::AddLearnerNode, member.id)));
    changes.extend(change.promote.iter().map(|&id| single(ConfChangeType::AddNode, id)));
    changes.extend(change.remove.iter().map(|&id| single(ConfChangeType::RemoveNode, id)));
    let mut conf_change = ConfChangeV2::default();
    conf_change.set_transition(ConfChangeTransition::Auto);
    conf_change.set_changes(changes.into());
    conf_change.context = change.encode_to_vec().into();
    conf_change
}

/// The reason why a learner cannot be promoted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unfit {
    /// The leader cannot reach the learner.
    Silent,
    /// The learner lags too far.
    Behind,
    /// The learner cannot reach the leader. Its votes and acknowledgements would be lost, which could cause a quorum loss.
    CutOff,
}

/// Checks that a learner is connected in both directions, does not lag and is not receiving a snapshot. `copies` has the last word.
pub(crate) fn check_learner(peers: &[PeerProgress], id: u64) -> Result<(), Unfit> {
    let peer = peers.iter().find(|peer| peer.id == id && peer.active).ok_or(Unfit::Silent)?;
    if peer.snapshot || peer.match_index == 0 || (peer.lags && !mutant!(PromoteLagging)) {
        return Err(Unfit::Behind);
    }
    if peer.reaches_leader { Ok(()) } else { Err(Unfit::CutOff) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::consensus::Role;
    use crate::wal::LogStart;

    /// Returns the view of a leader with these voters and a learner.
    fn leading(voters: &[u64]) -> View {
        View {
            role: Role::Leader,
            term: 2,
            leader: Some(1),
            is_led: true,
            commit_index: 5,
            persisted_index: 5,
            log_start: LogStart { index: 1, term: 1 },
            last_index: 5,
            applied_current_term: true,
            transferring: false,
            joint: false,
            conf_pending: false,
            voters: voters.to_vec(),
            learners: vec![2],
            leaving: vec![],
            knows_the_departed: true,
        }
    }

    #[test]
    fn diverged_leader_transfers_to_the_most_current_sound_voter() {
        let peer = |id, match_index, active| PeerProgress {
            active,
            ..PeerProgress::healthy(id, match_index)
        };
        let peers = [
            peer(2, 9, true),
            peer(3, 7, true),
            peer(4, 8, false),
            peer(5, 6, true),
            peer(6, 9, true),
        ];
        let view = leading(&[1, 2, 3, 4, 5]);
        assert_eq!(sound_successor(1, &view, &peers, |id| id != 2), Some(3));
        assert_eq!(sound_successor(1, &view, &peers, |id| id == 4), None, "member 4 is unreachable");
    }

    /// Returns the view of a leader at index 2000, and members in which learner 4 replaces member 3.
    fn replacing() -> (View, Vec<MemberRecord>) {
        let mut view = leading(&[1, 2, 3]);
        (view.last_index, view.learners) = (2000, vec![4]);
        let record = |id, role: MemberRole, replaces| MemberRecord {
            id,
            wanted_role: role as i32,
            replaces,
            ..Default::default()
        };
        let voters = (1..=3).map(|id| record(id, MemberRole::Voter, 0));
        (view, voters.chain([record(4, MemberRole::Voter, 3)]).collect())
    }

    fn learner_at(match_index: u64) -> [PeerProgress; 1] {
        [PeerProgress {
            lags: match_index < 1990,
            ..PeerProgress::healthy(4, match_index)
        }]
    }

    #[test]
    fn replacement_promotes_and_removes_in_one_joint_change() {
        let (view, members) = replacing();
        let mut reconciler = Reconciler::default();
        let mut look = |match_index| reconciler.next_step(1, &view, &learner_at(match_index), &members);
        for _ in 1..CHECKS_BEFORE_PROMOTION {
            assert_eq!(look(2000), None);
        }
        // One failed check resets the count.
        assert_eq!(look(1989), None);
        for _ in 1..CHECKS_BEFORE_PROMOTION {
            assert_eq!(look(1990), None);
        }
        let Some(Step::Change(change)) = look(2000) else {
            panic!("the caught-up learner was not promoted");
        };
        assert_eq!((&change.promote[..], &change.remove[..]), (&[4][..], &[3][..]));

        let changes = conf_change(&change);
        let steps: Vec<(ConfChangeType, u64)> = changes.changes.iter().map(|step| (step.change_type, step.node_id)).collect();
        assert_eq!(steps, [(ConfChangeType::AddNode, 4), (ConfChangeType::RemoveNode, 3)]);
        assert_eq!(changes.enter_joint(), Some(true), "the joint configuration is left automatically");
    }

    #[test]
    fn a_learner_that_does_not_reach_the_leader_is_not_promoted() {
        let (view, members) = replacing();
        let mut reconciler = Reconciler::default();
        let mut peers = learner_at(2000);
        peers[0].reaches_leader = false;
        for _ in 0..3 * CHECKS_BEFORE_PROMOTION {
            assert_eq!(reconciler.next_step(1, &view, &peers, &members), None);
        }
        assert_eq!(check_learner(&peers, 4), Err(Unfit::CutOff));
        peers[0].reaches_leader = true;
        let done = (0..CHECKS_BEFORE_PROMOTION).find_map(|_| reconciler.next_step(1, &view, &peers, &members));
        assert!(matches!(done, Some(Step::Change(_))), "{done:?}");
    }

    #[test]
    fn learner_can_be_replaced() {
        let (mut view, mut members) = replacing();
        view.learners.push(5);
        members.push(MemberRecord {
            id: 5,
            wanted_role: MemberRole::Learner as i32,
            ..Default::default()
        });
        members[3].replaces = 5;
        let mut reconciler = Reconciler::default();
        let done = (0..CHECKS_BEFORE_PROMOTION).find_map(|_| reconciler.next_step(1, &view, &learner_at(2000), &members));
        let Some(Step::Change(change)) = done else { panic!("{done:?}") };
        assert_eq!((&change.promote[..], &change.remove[..]), (&[4][..], &[5][..]));
        // The new member was promoted automatically before the replacement.
        (view.voters, view.learners) = (vec![1, 2, 3, 4], vec![5]);
        let done = reconciler.next_step(1, &view, &learner_at(2000), &members);
        let Some(Step::Change(change)) = done else { panic!("{done:?}") };
        assert_eq!((&change.promote[..], &change.remove[..]), (&[][..], &[5][..]));
    }

    #[test]
    fn replaced_leader_transfers_leadership_first() {
        let (view, mut members) = replacing();
        members[3].replaces = 1;
        let mut peers = learner_at(2000).to_vec();
        peers.extend([2, 3].map(|id| PeerProgress::healthy(id, 1990 + id)));
        let mut reconciler = Reconciler::default();
        let done = (0..CHECKS_BEFORE_PROMOTION).find_map(|_| reconciler.next_step(1, &view, &peers, &members));
        assert_eq!(done, Some(Step::TransferLeader(3)), "the most up-to-date peer");
    }

    #[test]
    fn empty_learner_is_not_caught_up_with_a_short_log() {
        let peer = |match_index, active, snapshot| PeerProgress {
            active,
            snapshot,
            ..PeerProgress::healthy(2, match_index)
        };
        assert_eq!(check_learner(&[peer(0, true, false)], 2), Err(Unfit::Behind));
        assert_eq!(check_learner(&[peer(5, false, false)], 2), Err(Unfit::Silent));
        assert_eq!(check_learner(&[peer(5, true, true)], 2), Err(Unfit::Behind));
        assert_eq!(check_learner(&[peer(5, true, false)], 2), Ok(()));
    }
}

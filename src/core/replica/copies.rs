//! The copies of the data that a membership change must keep. Every change passes `Replica::check_change` just before it is proposed.
//!
//! Raft counts votes. The vote of a witness is no copy, and its log lacks the entries that it has skipped. Therefore:
//!
//! - A witness never replaces a data member, and witnesses never become a majority of the voters.
//! - A learner is promoted only when it has the data.
//! - Beside a witness, a running voter is removed only when its replacement or enough other data members have the data.
//! - Before these changes, each running witness leaves standby. It then stores all entries that a data member can still lack.
//!
//! A member *has the data* if it does not lag, and has all entries from before the request and all entries that a witness has skipped.

use super::LeaderError;
use super::request::{advise_removal, conflict, conflict_with};
use crate::state::command::MembershipChange;
use crate::state::outcome::ConflictCode;

/// The reason why a change is not proposed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum Objection {
    #[error(
        "member {new} is a witness and cannot replace member {old}, which stores data. Start the new member with `metcd serve` and \
         an empty data directory. If the witness has already joined, first remove it"
    )]
    WitnessForData { new: u64, old: u64 },
    #[error(
        "{witnesses} of {voters} voters would be witnesses, which store no data. Add a data member with `metcd serve`, or remove a \
         witness first"
    )]
    WitnessMajority { witnesses: usize, voters: usize },
    #[error("member {0} is not caught up with the Raft log yet. Retry later (`GET /members` shows its match_index)")]
    Behind(u64),
    #[error(
        "member {lacking} is not caught up with the Raft log, and a witness stores no data, so member {removed} is still needed. Retry when \
         member {lacking} has caught up, or override a removal with `?force=true` or --force, which can lose the only copy of recent writes"
    )]
    StillNeeded { removed: u64, lacking: u64 },
}

impl Objection {
    /// Whether replication can end the objection.
    pub(super) fn is_temporary(self) -> bool {
        matches!(self, Objection::Behind(_) | Objection::StillNeeded { .. })
    }
}

impl From<Objection> for LeaderError {
    fn from(objection: Objection) -> LeaderError {
        match objection {
            Objection::WitnessForData { new, .. } => {
                conflict_with(ConflictCode::UnsafeChange, advise_removal(format!("{objection} with "), new, ""))
            }
            Objection::WitnessMajority { .. } | Objection::Behind(_) | Objection::StillNeeded { .. } => {
                conflict(ConflictCode::UnsafeChange, objection.to_string())
            }
        }
    }
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Replacement {
    pub(super) new: u64,
    pub(super) old: u64,
}

/// The leader's knowledge of the members.
#[derive(Debug, Default)]
pub(super) struct Roster {
    pub(super) voters: Vec<u64>,
    pub(super) witnesses: Vec<u64>,
    pub(super) replacements: Vec<Replacement>,
    pub(super) silent: Vec<u64>,
    /// Data members that have the data, and witnesses that have reached the entries from before the request.
    pub(super) current: Vec<u64>,
}

impl Roster {
    fn voters_after(&self, change: &MembershipChange) -> Vec<u64> {
        let kept = self
            .voters
            .iter()
            .filter(|id| !change.remove.contains(id) && !change.promote.contains(id));
        kept.chain(&change.promote).copied().collect()
    }

    pub(super) fn check_roles(&self, change: &MembershipChange) -> Result<(), Objection> {
        let after = self.voters_after(change);
        for &Replacement { new, old } in &self.replacements {
            let advances = change.promote.contains(&new) || (change.remove.contains(&old) && after.contains(&new));
            // The cluster would have one copy less.
            if advances && self.witnesses.contains(&new) && !self.witnesses.contains(&old) {
                return Err(Objection::WitnessForData { new, old });
            }
        }
        let count = |voters: &[u64]| voters.iter().filter(|id| self.witnesses.contains(id)).count();
        // A cluster that already has too many witnesses must remain repairable.
        let excess = |voters: &[u64]| (2 * count(voters)).saturating_sub(voters.len());
        if excess(&after) > excess(&self.voters) {
            return Err(Objection::WitnessMajority {
                witnesses: count(&after),
                voters: after.len(),
            });
        }
        Ok(())
    }

    pub(super) fn check_data(&self, change: &MembershipChange) -> Result<(), Objection> {
        // A new voter counts toward each quorum at once, so it must not need to catch up first.
        for &id in &change.promote {
            if !self.current.contains(&id) {
                return Err(Objection::Behind(id));
            }
        }

        let after = self.voters_after(change);
        let (witnesses, data_members): (Vec<u64>, Vec<u64>) = after.iter().partition(|id| self.witnesses.contains(id));
        // Without a witness, each quorum consists of copies.
        if witnesses.is_empty() {
            return Ok(());
        }

        // The removal of a silent voter is committed without it, and is often the repair.
        let removed = change.remove.iter().copied().find(|id| self.is_running_voter(*id));
        if let Some(removed) = removed {
            self.check_removal(removed, &data_members, after.len())?;
        }

        let moves_data = removed.is_some() || change.promote.iter().any(|id| data_members.contains(id));
        if !moves_data || mutant!(WitnessSkipsInChange) {
            return Ok(());
        }
        // A witness that is not current can still skip entries, which the remaining data members may lack.
        for id in witnesses {
            if self.is_running_voter(id) && !self.current.contains(&id) {
                return Err(Objection::Behind(id));
            }
        }
        Ok(())
    }

    /// Protects the last copies of the data. `data_members` and `voters` describe the cluster after the change.
    fn check_removal(&self, removed: u64, data_members: &[u64], voters: usize) -> Result<(), Objection> {
        let (copies, lacking): (Vec<u64>, Vec<u64>) = data_members.iter().partition(|id| self.current.contains(id));
        // If all remaining members have the data, none needs the removed one.
        let Some(&lacking) = lacking.first() else {
            return Ok(());
        };
        // If the replacement has the data, the number of copies stays the same.
        if self
            .replacements
            .iter()
            .any(|replacement| replacement.old == removed && copies.contains(&replacement.new))
        {
            return Ok(());
        }
        // If the remaining copies form a quorum on their own, the others can catch up later.
        if copies.len() > voters / 2 {
            return Ok(());
        }
        Err(Objection::StillNeeded { removed, lacking })
    }

    fn is_running_voter(&self, id: u64) -> bool {
        self.voters.contains(&id) && !self.silent.contains(&id)
    }
}

#[cfg(test)]
mod tests {
    use super::Objection::{Behind, StillNeeded, WitnessForData, WitnessMajority};
    use super::*;

    #[test]
    fn advised_removal_has_the_id_for_both_command_lines() {
        let message = LeaderError::from(WitnessForData { new: 27, old: 1 }).to_string();
        assert!(
            message.ends_with("first remove it with `metcd member remove 27` (`etcdctl member remove 1b`)"),
            "{message}"
        );
    }

    /// Members 8 and 9 are witnesses. A change with a promotion and a removal is a replacement.
    fn check(voters: &[u64], promote: &[u64], remove: &[u64], lagging: &[u64], silent: &[u64]) -> Result<(), Objection> {
        let roster = Roster {
            voters: voters.to_vec(),
            witnesses: vec![8, 9],
            replacements: promote.iter().zip(remove).map(|(&new, &old)| Replacement { new, old }).collect(),
            silent: silent.to_vec(),
            current: (1..=9).filter(|id| !lagging.contains(id) && !silent.contains(id)).collect(),
        };
        let change = MembershipChange {
            promote: promote.to_vec(),
            remove: remove.to_vec(),
            ..MembershipChange::default()
        };
        roster.check_roles(&change).and_then(|()| roster.check_data(&change))
    }

    #[test]
    fn witnesses_replace_no_data_member_and_form_no_majority() {
        let roles = |voters, promote, remove| check(voters, promote, remove, &[], &[]);
        let majority = Err(WitnessMajority { witnesses: 2, voters: 3 });
        assert_eq!(roles(&[1, 2, 8], &[9], &[2]), Err(WitnessForData { new: 9, old: 2 }));
        assert_eq!(roles(&[1, 2, 3], &[9], &[2]), Err(WitnessForData { new: 9, old: 2 }));
        assert_eq!(roles(&[1, 8], &[9], &[]), majority);
        assert_eq!(roles(&[1, 2, 8, 9], &[], &[2]), majority);
        assert_eq!(roles(&[1, 2, 8], &[9], &[8]), Ok(()));
        assert_eq!(roles(&[1, 2, 8], &[3], &[8]), Ok(()));
        assert_eq!(roles(&[1, 2, 8], &[], &[2]), Ok(()));
        assert_eq!(roles(&[1], &[8], &[]), Ok(()));
        assert_eq!(roles(&[1, 8, 9], &[4], &[1]), Ok(()), "an existing majority does not grow");
        assert_eq!(roles(&[1, 8, 9], &[], &[9]), Ok(()));
    }

    #[test]
    fn promotion_waits_for_the_learner_and_for_a_running_witness() {
        assert_eq!(check(&[1], &[2], &[], &[2], &[]), Err(Behind(2)));
        assert_eq!(check(&[1, 2, 8], &[4], &[2], &[4], &[]), Err(Behind(4)));
        assert_eq!(check(&[1, 2, 8], &[4], &[2], &[8], &[]), Err(Behind(8)));
        assert_eq!(check(&[1, 2, 8], &[4], &[2], &[], &[8]), Ok(()));
        assert_eq!(check(&[1, 2, 8], &[4], &[2], &[], &[2]), Ok(()));
        assert_eq!(check(&[1, 2, 8], &[4], &[2], &[], &[1]), Ok(()), "one copy replaces another");
    }

    #[test]
    fn running_voter_is_kept_while_a_data_member_beside_a_witness_lags() {
        let needed = |removed| Err(StillNeeded { removed, lacking: 2 });
        assert_eq!(check(&[1, 2, 3, 8], &[], &[3], &[2], &[]), needed(3));
        assert_eq!(check(&[1, 2, 8, 9], &[], &[8], &[2], &[]), needed(8));
        assert_eq!(check(&[1, 2, 8], &[9], &[8], &[], &[2]), needed(8));
        assert_eq!(check(&[1, 2, 3, 8], &[], &[2], &[2], &[]), Ok(()));
        assert_eq!(check(&[1, 2, 3, 4, 8], &[], &[3], &[], &[2, 3]), Ok(()));
        assert_eq!(check(&[1, 2, 3, 4], &[], &[3], &[2], &[]), Ok(()));
    }
}

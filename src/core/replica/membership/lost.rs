//! Replacement of a lost member by a new data directory with the same name or peer URL (`cluster.replace_lost_members`).
//!
//! The new member is added as a learner with a new ID and `replaces`. The reconciler of any leader then swaps both members in one joint
//! change. A wrong verdict therefore costs no safety: the old member is an ordinary voter until that change, and is rejected afterwards.
//!
//! *Invariants*
//! - A member that responds to the leader is never selected.
//! - A witness replaces only a witness, and a data member replaces only a data member.
//! - A replacement starts only if a majority of the voters has responded since the request, and no other automatic replacement
//!   is pending. A pending replacement is cancelled if its old member has returned, or if its new member is lost.

use std::task::{Poll, ready};

use super::{Addition, Step};
use crate::replica::change::PendingConfChange;
use crate::replica::request::{advise_removal, conflict, conflict_with};
use crate::replica::{LeaderError, LeaderReply, NewMember, Replica};
use crate::state::command::{MemberRecord, MemberRole, MembershipChange};
use crate::state::outcome::ConflictCode;

/// Time after the request for which the old member must not respond.
const SILENT_FOR_MS: u64 = 2_000;

/// Time without a response after which the new member of a pending replacement counts as lost. It includes the start of that member.
const ABANDONED_AFTER_MS: u64 = 15_000;

/// The new member of a pending replacement that has delayed another replacement.
#[derive(Debug, Clone, Copy)]
pub(super) struct Obstacle {
    id: u64,
    term: u64,
    since_ms: u64,
}

/// The request of a new data directory to succeed its predecessor.
#[derive(Debug)]
pub(super) struct Succession {
    member: NewMember,
    since_ms: u64,
    stage: Stage,
}

#[derive(Debug)]
enum Stage {
    Checking,
    /// Removes the new member of an earlier replacement.
    Discarding(PendingConfChange),
    Adding(Addition),
}

impl Succession {
    pub(super) fn new(member: NewMember, since_ms: u64) -> Succession {
        Succession {
            member,
            since_ms,
            stage: Stage::Checking,
        }
    }
}

impl NewMember {
    /// Returns whether `record` has the name or the peer URL of this member. A record without a data directory has nothing to lose.
    pub(crate) fn succeeds(&self, record: &MemberRecord) -> bool {
        let has_name = self.name.as_ref().is_some_and(|name| !name.is_empty() && *name == record.name);
        record.incarnation != 0 && (has_name || record.peer_url.trim_end_matches('/') == self.peer_url.trim_end_matches('/'))
    }
}

/// The next step of a succession, according to the member table.
#[derive(Debug, PartialEq, Eq)]
enum Plan {
    /// An earlier attempt added the member.
    Added(u64),
    /// The member has no predecessor.
    Add,
    Discard(u64),
    Replace(u64),
    /// Member `lost` can be replaced after the automatic replacement of `old` by `new`.
    Await {
        lost: u64,
        new: u64,
        old: u64,
    },
}

fn plan(new: &NewMember, members: &[MemberRecord], voters: &[u64]) -> Result<Plan, LeaderError> {
    if let Some(own) = members.iter().find(|member| Some(member.incarnation) == new.incarnation) {
        return Ok(Plan::Added(own.id));
    }
    let (old_voters, old_learners): (Vec<_>, Vec<_>) = members
        .iter()
        .filter(|member| new.succeeds(member))
        .partition(|member| voters.contains(&member.id));
    let exists = |detail| Err(conflict(ConflictCode::MemberExists, detail));
    if let Some(old) = old_voters.iter().chain(&old_learners).find(|old| old.witness != new.witness) {
        let role = if old.witness { "a witness" } else { "a data member" };
        return exists(format!(
            "member {} has the name or the peer URL of the new member, and only {role} can replace it: remove it, or choose another \
             name and address",
            old.id
        ));
    }
    let old = match (&old_voters[..], old_learners.first()) {
        ([one, other, ..], _) => {
            let (one, other) = (one.id, other.id);
            return exists(format!(
                "members {one} and {other} both have the name or the peer URL of the new member: remove the lost member"
            ));
        }
        (_, Some(learner)) if learner.wanted_role == MemberRole::Learner as i32 => {
            let id = learner.id;
            return exists(format!(
                "member {id} is a permanent learner and is not replaced automatically: remove it, then add it again"
            ));
        }
        (_, Some(learner)) => return Ok(Plan::Discard(learner.id)),
        ([], None) => return Ok(Plan::Add),
        ([old], None) => old.id,
    };
    // A replacement that an operator has registered can wait for its machine indefinitely. It is neither awaited nor cancelled.
    let (manual, automatic): (Vec<_>, Vec<_>) = members
        .iter()
        .filter(|member| member.replaces != 0)
        .partition(|member| member.bound_by_url);
    if let Some(new) = manual.iter().find(|member| member.replaces == old) {
        let id = new.id;
        let steps = advise_removal(
            format!("member {id} is already replacing member {old}: start it, or cancel with "),
            id,
            "",
        );
        return Err(conflict_with(ConflictCode::ChangeInProgress, steps));
    }
    Ok(automatic.first().map_or(Plan::Replace(old), |pending| Plan::Await {
        lost: old,
        new: pending.id,
        old: pending.replaces,
    }))
}

/// Peer URLs must be unique, so a successor at the same address differs by a trailing slash. `startup::addresses` removes it later.
fn unique_url(url: &str, members: &[MemberRecord]) -> String {
    match members.iter().any(|member| member.peer_url == url) {
        true => format!("{url}/"),
        false => url.to_owned(),
    }
}

impl<F> Replica<F> {
    pub(super) fn advance_succession(&mut self, ticket: u64, succession: &mut Succession, deadline_ms: u64) -> Step {
        loop {
            match &mut succession.stage {
                Stage::Adding(addition) => return self.advance_addition(addition, deadline_ms),
                Stage::Discarding(change) => {
                    ready!(self.advance_change(change, deadline_ms))?;
                    succession.stage = Stage::Checking;
                    // The next poll reads the result from the member table.
                    return Poll::Pending;
                }
                Stage::Checking => {}
            }
            if !self.leads() {
                return Poll::Ready(Err(LeaderError::NoLeader));
            }
            // The member table of a new leader can lack a pending replacement.
            let view = self.core.view();
            if !view.applied_current_term || view.conf_pending || view.joint || !self.tasks.hold_voters(ticket) {
                return self.wait_for_replacement(deadline_ms);
            }
            let members = self.reader.members();
            let adding = |replaces| {
                let member = NewMember {
                    peer_url: match replaces {
                        0 => succession.member.peer_url.clone(),
                        _ => unique_url(&succession.member.peer_url, &members),
                    },
                    ..succession.member.clone()
                };
                Stage::Adding(Addition {
                    member,
                    replaces,
                    change: None,
                })
            };
            succession.stage = match plan(&succession.member, &members, &view.voters)? {
                Plan::Added(id) => return Poll::Ready(Ok(LeaderReply::Member { id, existed: true })),
                Plan::Add => adding(0),
                Plan::Discard(id) => {
                    ready!(self.confirm_loss(id, succession.since_ms, deadline_ms))?;
                    tracing::info!(member = id, "removing a learner that was lost before its promotion");
                    self.discard(id)?
                }
                Plan::Await { lost, new, old } => {
                    self.check_cancellation(new, old)?;
                    ready!(self.confirm_loss(lost, succession.since_ms, deadline_ms))?;
                    tracing::warn!(
                        member = new,
                        replaces = old,
                        lost,
                        "cancelling a replacement that blocks the replacement of a lost member"
                    );
                    self.discard(new)?
                }
                Plan::Replace(id) => {
                    ready!(self.confirm_loss(id, succession.since_ms, deadline_ms))?;
                    tracing::warn!(member = id, "replacing a lost member (cluster.replace_lost_members)");
                    adding(id)
                }
            };
        }
    }

    fn discard(&self, id: u64) -> Result<Stage, LeaderError> {
        let change = MembershipChange {
            remove: vec![id],
            ..Default::default()
        };
        self.begin_change(change).map(Stage::Discarding)
    }

    /// Fails unless the replacement of `old` by `new` is needless or abandoned.
    fn check_cancellation(&mut self, new: u64, old: u64) -> Result<(), LeaderError> {
        let view = self.core.view();
        let (id, term, since_ms) = (new, view.term, self.now_ms);
        self.tasks.obstacle.take_if(|known| (known.id, known.term) != (id, term));
        let since_ms = self.tasks.obstacle.get_or_insert(Obstacle { id, term, since_ms }).since_ms;
        let heard_ms = self.last_response_ms.get(&new).map_or(since_ms, |&at_ms| at_ms.max(since_ms));
        let is_needless = view.learners.contains(&new) && self.core.progress().iter().any(|peer| peer.id == old && peer.active);
        if is_needless || self.now_ms >= heard_ms + ABANDONED_AFTER_MS {
            return Ok(());
        }
        Err(conflict(
            ConflictCode::ChangeInProgress,
            format!("member {new} is still replacing member {old}, and lost members are replaced one at a time"),
        ))
    }

    /// Waits until member `id` has been silent for [`SILENT_FOR_MS`] while a majority of the voters has responded.
    fn confirm_loss(&self, id: u64, since_ms: u64, deadline_ms: u64) -> Poll<Result<(), LeaderError>> {
        let unsafe_change = |detail| Poll::Ready(Err(conflict(ConflictCode::UnsafeChange, detail)));
        let has_responded = |id: u64| id == self.options.id || self.last_response_ms.get(&id).is_some_and(|&at_ms| at_ms > since_ms);
        if has_responded(id) {
            return unsafe_change(format!(
                "member {id} has the name or the peer URL of the new member and is still running: stop it, or choose another name"
            ));
        }
        let peers = self.core.progress();
        let is_active = |id: u64| id == self.options.id || peers.iter().any(|peer| peer.id == id && peer.active);
        let voters = self.core.view().voters;
        let healthy = voters.iter().filter(|&&voter| has_responded(voter) && is_active(voter)).count();
        if self.now_ms >= since_ms + SILENT_FOR_MS && !is_active(id) && healthy > voters.len() / 2 {
            return Poll::Ready(Ok(()));
        }
        if self.now_ms < deadline_ms {
            return Poll::Pending;
        }
        unsafe_change(format!(
            "member {id} is replaced only after {SILENT_FOR_MS} ms without a response, and with a reachable majority: {healthy} of {} \
             voters responded before the timeout",
            voters.len()
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(id: u64, name: &str, replaces: u64) -> MemberRecord {
        MemberRecord {
            id,
            name: name.to_owned(),
            peer_url: format!("http://{name}:1{}", if replaces == 0 { "" } else { "/" }),
            incarnation: 100 + id,
            wanted_role: MemberRole::Voter as i32,
            replaces,
            ..MemberRecord::default()
        }
    }

    /// Plans for a new member in a cluster with the voters `a`, `b` and `c`.
    fn planned(name: &str, host: &str, learner: Option<MemberRecord>) -> Result<Plan, ConflictCode> {
        let new = NewMember {
            id: None,
            peer_url: format!("http://{host}:1"),
            client_url: None,
            name: Some(name.to_owned()),
            voter: true,
            incarnation: Some(109),
            witness: false,
        };
        let voters = [record(1, "a", 0), record(2, "b", 0), record(3, "c", 0)];
        let members: Vec<MemberRecord> = voters.into_iter().chain(learner).collect();
        plan(&new, &members, &[1, 2, 3]).map_err(|error| {
            let LeaderError::Conflict { code, .. } = error else {
                panic!("{error}")
            };
            code
        })
    }

    #[test]
    fn predecessor_has_the_same_name_or_peer_url() {
        assert_eq!(planned("b", "b", None), Ok(Plan::Replace(2)));
        assert_eq!(planned("b", "moved", None), Ok(Plan::Replace(2)));
        assert_eq!(planned("renamed", "b", None), Ok(Plan::Replace(2)));
        assert_eq!(planned("d", "d", None), Ok(Plan::Add));
        assert_eq!(planned("b", "c", None), Err(ConflictCode::MemberExists));
    }

    #[test]
    fn pending_replacement_is_resumed_discarded_or_awaited() {
        assert_eq!(planned("b", "b", Some(record(9, "b", 2))), Ok(Plan::Added(9)));
        assert_eq!(planned("b", "b", Some(record(4, "b", 2))), Ok(Plan::Discard(4)));
        let awaited = Plan::Await { lost: 2, new: 4, old: 3 };
        assert_eq!(planned("b", "b", Some(record(4, "c", 3))), Ok(awaited));
    }

    #[test]
    fn members_that_an_operator_added_are_kept() {
        let (mut permanent, mut unbound) = (record(4, "d", 0), record(4, "d", 0));
        permanent.wanted_role = MemberRole::Learner as i32;
        unbound.incarnation = 0;
        assert_eq!(planned("d", "d", Some(permanent)), Err(ConflictCode::MemberExists));
        assert_eq!(planned("d", "d", Some(unbound)), Ok(Plan::Add));
        let mut manual = record(4, "d", 3);
        manual.bound_by_url = true;
        assert_eq!(planned("b", "b", Some(manual.clone())), Ok(Plan::Replace(2)));
        assert_eq!(planned("c", "c", Some(manual)), Err(ConflictCode::ChangeInProgress));
    }
}

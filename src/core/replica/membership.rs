//! Membership changes on the leader. Changes run one at a time and are rejected if they would cause a quorum loss.
//!
//! A request with several steps is a [`Task`], which is polled until it completes, fails or times out. A replacement is recorded in the
//! replicated state, so that a later leader can complete it.

mod lost;

use std::collections::BTreeMap;
use std::task::{Poll, ready};

use super::change::PendingConfChange;
use super::copies::Objection;
use super::reconcile::{Unfit, check_learner};
use super::request::{advise_removal, conflict, conflict_with};
use super::transfer::{RESPONSE_MARGIN_MS, TARGET_RESPONSE_MS, Transfer};
use super::{LeaderError, LeaderReply, LeaderRequest, NewMember, Replica};
use crate::replica::MAX_MEMBER_ID;
use crate::state::StateReader;
use crate::state::command::{MemberRecord, MemberRole, MembershipChange};
use crate::state::outcome::ConflictCode;
use crate::steps::Steps;

/// Time without a response after which a voter counts as unreachable. A live voter responds within one heartbeat interval.
const UNREACHABLE_AFTER_MS: u64 = 1_000;
/// Time to wait for a request from a learner, which checks its membership with the leader every second.
const HEARD_WITHIN_MS: u64 = 2_500;

/// Result of polling a task.
type Step = Poll<Result<LeaderReply, LeaderError>>;

/// Requests in progress, by ticket.
#[derive(Debug, Default)]
pub(super) struct Tasks {
    tasks: BTreeMap<u64, Task>,
    /// Lock that serializes replacements, with the ticket of its holder. It is held from validation until the new member is added. If the
    /// new member already existed, it is also held from the check of the voters until the removal completes.
    changing_voters: Option<u64>,
    obstacle: Option<lost::Obstacle>,
}

impl Tasks {
    pub(super) fn forget(&mut self, ticket: u64) {
        self.tasks.remove(&ticket);
        self.changing_voters.take_if(|holder| *holder == ticket);
    }

    /// Acquires the lock. Returns `false` if another replacement holds it.
    fn hold_voters(&mut self, ticket: u64) -> bool {
        *self.changing_voters.get_or_insert(ticket) == ticket
    }
}

#[derive(Debug)]
struct Task {
    deadline_ms: u64,
    work: Work,
}

#[derive(Debug)]
enum Work {
    Add(Addition),
    Promote(Promotion),
    Remove(Removal),
    Replace(Box<Replacement>),
    ReplaceLost(Box<lost::Succession>),
    Transfer(Transfer),
}

/// Adds a member as a learner. A nonzero `replaces` is stored in its record.
#[derive(Debug)]
struct Addition {
    member: NewMember,
    replaces: u64,
    change: Option<(u64, PendingConfChange)>,
}

#[derive(Debug)]
struct Promotion {
    id: u64,
    since_ms: u64,
    change: Option<PendingConfChange>,
}

#[derive(Debug)]
struct Removal {
    id: u64,
    force: bool,
    since_ms: u64,
    how: Option<RemovalStep>,
}

/// The current step of a removal.
#[derive(Debug)]
enum RemovalStep {
    Removed(PendingConfChange),
    /// The leader is being removed. It transfers leadership, and its successor executes the request.
    Transferring(Transfer),
}

/// Adds a learner, then swaps it in with one joint change. The reconciler of any leader can complete the swap.
#[derive(Debug)]
struct Replacement {
    remove: u64,
    add: NewMember,
    entering: Option<Addition>,
    entered: Option<Entered>,
}

#[derive(Debug)]
struct Entered {
    id: u64,
    /// Number of other voters when the member was added.
    voters_wanted: usize,
    /// Set if the new member existed before the request, for example because it joined automatically. Its record then lacks `replaces`, so
    /// this task performs the promotion and removal.
    pair: Option<Pair>,
}

#[derive(Debug)]
enum Pair {
    Promotion(Promotion),
    Removal(Removal),
}

impl<F> Replica<F> {
    pub(super) fn begin_task(&mut self, ticket: u64, request: LeaderRequest, deadline_ms: u64) {
        match self.begin_work(request) {
            Ok(work) => {
                self.tasks.tasks.insert(ticket, Task { deadline_ms, work });
                self.advance_task(ticket);
            }
            Err(error) => self.finish(ticket, Err(error)),
        }
    }

    fn begin_work(&mut self, request: LeaderRequest) -> Result<Work, LeaderError> {
        Ok(match request {
            LeaderRequest::AddMember(member) => Work::Add(Addition {
                member,
                replaces: 0,
                change: None,
            }),
            LeaderRequest::Promote { id } => Work::Promote(self.begin_promotion(id)?),
            LeaderRequest::Remove { id, force } => Work::Remove(self.begin_removal(id, force)?),
            LeaderRequest::Replace { remove, add } => Work::Replace(Box::new(Replacement {
                remove,
                add,
                entering: None,
                entered: None,
            })),
            LeaderRequest::ReplaceLost(member) => Work::ReplaceLost(Box::new(lost::Succession::new(member, self.now_ms))),
            LeaderRequest::Transfer { to } => Work::Transfer(self.begin_transfer(to)?),
            LeaderRequest::KeepAlive { .. } | LeaderRequest::TimeToLive { .. } | LeaderRequest::Progress => {
                return Err(LeaderError::Invalid("this request is not a membership change".into()));
            }
        })
    }

    pub(super) fn advance_tasks(&mut self) {
        let tickets: Vec<u64> = self.tasks.tasks.keys().copied().collect();
        for ticket in tickets {
            self.advance_task(ticket);
        }
    }

    fn advance_task(&mut self, ticket: u64) {
        let Some(mut task) = self.tasks.tasks.remove(&ticket) else { return };
        let deadline_ms = task.deadline_ms;
        let step = match &mut task.work {
            Work::Add(addition) => self.advance_addition(addition, deadline_ms),
            Work::Promote(promotion) => self.advance_promotion(promotion, deadline_ms),
            Work::Remove(removal) => self.advance_removal(removal, deadline_ms),
            Work::Replace(replacement) => self.advance_replacement(ticket, replacement, deadline_ms),
            Work::ReplaceLost(succession) => self.advance_succession(ticket, succession, deadline_ms),
            Work::Transfer(transfer) => self.advance_transfer(transfer, deadline_ms),
        };
        match step {
            Poll::Pending => {
                self.tasks.tasks.insert(ticket, task);
            }
            Poll::Ready(result) => {
                self.tasks.forget(ticket);
                self.finish(ticket, result);
            }
        }
    }
}

// ---- add

impl<F> Replica<F> {
    fn advance_addition(&mut self, addition: &mut Addition, deadline_ms: u64) -> Step {
        loop {
            if addition.change.is_none() {
                let (id, existed) = self.id_for(&addition.member)?;
                self.check_role_of(addition, id)?;
                if existed {
                    return Poll::Ready(Ok(LeaderReply::Member { id, existed }));
                }
                let change = MembershipChange {
                    add: vec![record_of(&addition.member, id, addition.replaces)],
                    ..Default::default()
                };
                addition.change = Some((id, self.begin_change(change)?));
            }
            let Some((id, change)) = &mut addition.change else {
                return Poll::Pending;
            };
            let id = *id;
            ready!(self.advance_change(change, deadline_ms))?;
            match self.reader.members().into_iter().find(|there| there.id == id) {
                Some(there) if there.peer_url == addition.member.peer_url => {
                    return Poll::Ready(Ok(LeaderReply::Member { id, existed: false }));
                }
                // A concurrent request took this ID. Start over with the current member table.
                Some(_) => addition.change = None,
                None => {
                    return Poll::Ready(Err(conflict(
                        ConflictCode::ChangeInProgress,
                        format!("member {id} was not added because of a concurrent membership change"),
                    )));
                }
            }
        }
    }

    /// Rejects a witness that would never be promoted. The record can exist already, because an operator has registered the member.
    fn check_role_of(&self, addition: &Addition, id: u64) -> Result<(), Objection> {
        if !addition.member.witness || self.core.view().voters.contains(&id) {
            return Ok(());
        }
        match self.reader.member(id) {
            Some(record) if record.wanted_role == MemberRole::Voter as i32 => self.check_new_witness(id, record.replaces),
            None if addition.member.voter => self.check_new_witness(id, addition.replaces),
            Some(_) | None => Ok(()),
        }
    }

    /// Returns the ID for a new member and whether the member already exists.
    fn id_for(&self, member: &NewMember) -> Result<(u64, bool), LeaderError> {
        let members = self.reader.members();
        let is_it = |there: &&MemberRecord| Some(there.id) == member.id || there.peer_url == member.peer_url;
        if let Some(there) = members.iter().find(is_it) {
            return match difference(there, member) {
                None => Ok((there.id, true)),
                Some(steps) => Err(conflict_with(ConflictCode::MemberExists, steps)),
            };
        }
        // No peer can respond there, and an unreachable voter can cause a quorum loss. The comparison is literal, because `localhost`
        // can be `::1`, where another process can listen on the same port as on 127.0.0.1.
        if let Some(there) = members.iter().find(|there| there.client_url == member.peer_url) {
            return Err(conflict(
                ConflictCode::MemberExists,
                format!(
                    "{} is the client URL of member {}: specify the peer URL of the new member",
                    member.peer_url, there.id
                ),
            ));
        }
        match member.id {
            Some(id) if self.reader.is_removed(id) => Err(conflict(
                ConflictCode::MemberIdUsed,
                format!("member ID {id} was removed and IDs are never reused. Omit the ID to get a new one"),
            )),
            Some(id) => Ok((id, false)),
            None => Ok((free_id(&self.reader, &members), false)),
        }
    }
}

/// Appends the request and the command that remove a member.
fn with_removal(cause: &str, id: u64) -> Steps {
    Steps::new(
        format!("{cause} with DELETE /members/{id} or "),
        format!("member remove {id}"),
        String::new(),
    )
}

/// Describes the conflict between an existing member and the member to add. Returns `None` if they match.
fn difference(there: &MemberRecord, member: &NewMember) -> Option<Steps> {
    let same_id = member.id.is_none_or(|id| id == there.id);
    let same_place = there.peer_url == member.peer_url;
    let same_disk = member
        .incarnation
        .is_none_or(|incarnation| there.incarnation == 0 || there.incarnation == incarnation);
    let (id, url) = (there.id, &there.peer_url);
    match (same_id, same_place) {
        (true, true) if same_disk => None,
        (true, true) => {
            let cause = format!("member {id} at {url} is bound to another data directory: remove it first with ");
            Some(advise_removal(cause, id, ", then add it with a new ID"))
        }
        (true, false) => Some(Steps::new(
            format!(
                "member {id} already exists with the address {url}. Give the new member an unused ID. If it replaces member {id}, instead \
                 run "
            ),
            format!("member replace {id} {}", member.peer_url),
            ", and start it with the ID that this command assigns".to_owned(),
        )),
        (false, _) => {
            let cause = format!("the address {url} belongs to member {id}. If that member is lost, run ");
            Some(advise_removal(
                cause,
                id,
                ", then add or start the new member again. Otherwise use another address",
            ))
        }
    }
}

fn record_of(member: &NewMember, id: u64, replaces: u64) -> MemberRecord {
    let wanted_role = if member.voter { MemberRole::Voter } else { MemberRole::Learner };
    MemberRecord {
        id,
        name: member.name.clone().unwrap_or_default(),
        peer_url: member.peer_url.clone(),
        client_url: member.client_url.clone().unwrap_or_default(),
        incarnation: member.incarnation.unwrap_or(0),
        bound_by_url: member.incarnation.is_none(),
        wanted_role: wanted_role as i32,
        replaces,
        feature_level: 0,
        witness: member.witness,
    }
}

/// Returns the first unused ID above the highest member ID, wrapping around at the maximum.
fn free_id(reader: &StateReader, members: &[MemberRecord]) -> u64 {
    let highest = members.iter().map(|member| member.id).max().unwrap_or(0);
    let is_free = |id: &u64| !reader.is_removed(*id) && members.iter().all(|member| member.id != *id);
    let mut ids = (highest.saturating_add(1)..=MAX_MEMBER_ID).chain(1..=MAX_MEMBER_ID);
    // The member table cannot grow enough to use all IDs.
    ids.find(is_free).unwrap_or(MAX_MEMBER_ID)
}

// ---- promote

impl<F> Replica<F> {
    fn begin_promotion(&self, id: u64) -> Result<Promotion, LeaderError> {
        if !self.reader.members().iter().any(|member| member.id == id) {
            return Err(LeaderError::MemberNotFound { id });
        }
        if self.core.view().voters.contains(&id) {
            return Err(conflict(ConflictCode::NotALearner, format!("member {id} is already a voter")));
        }
        Ok(Promotion {
            id,
            since_ms: self.now_ms,
            change: None,
        })
    }

    fn advance_promotion(&mut self, promotion: &mut Promotion, deadline_ms: u64) -> Step {
        let id = promotion.id;
        if promotion.change.is_none() {
            ready!(self.wait_until_fit(id, promotion.since_ms, deadline_ms))?;
            let change = MembershipChange {
                promote: vec![id],
                ..Default::default()
            };
            promotion.change = Some(self.begin_change(change)?);
        }
        let Some(change) = &mut promotion.change else {
            return Poll::Pending;
        };
        ready!(self.advance_change(change, deadline_ms))?;
        Poll::Ready(match self.reader.applied().conf_state.voters.contains(&id) {
            true => Ok(LeaderReply::Done),
            false => Err(conflict(
                ConflictCode::ChangeInProgress,
                format!("member {id} was not promoted because of a concurrent membership change"),
            )),
        })
    }

    /// Waits until a learner can be promoted. Allows time for the first responses to a new leader and for the learner's periodic request.
    fn wait_until_fit(&self, id: u64, since_ms: u64, deadline_ms: u64) -> Poll<Result<(), LeaderError>> {
        if !self.leads() {
            return Poll::Ready(Err(LeaderError::NoLeader));
        }
        let Err(unfit) = check_learner(&self.progress(), id) else {
            return Poll::Ready(Ok(()));
        };
        let timeout_ms = match unfit {
            Unfit::Behind | Unfit::Silent => TARGET_RESPONSE_MS,
            Unfit::CutOff => HEARD_WITHIN_MS,
        };
        if self.now_ms < deadline_ms.min(since_ms + timeout_ms) {
            return Poll::Pending;
        }
        let members = self.reader.members();
        let address = |id| members.iter().find(|member| member.id == id).map_or("", |member| &member.peer_url);
        let own_id = self.options.id;
        let detail = match unfit {
            Unfit::Silent => format!(
                "member {id} at {} does not respond to the leader. Check that it is running, the address is correct and the port \
                 is open",
                address(id)
            ),
            Unfit::Behind => Objection::Behind(id).to_string(),
            Unfit::CutOff => format!(
                "member {id} cannot reach the leader, member {own_id}, at {}. Open that port, or start member {own_id} with a \
                 reachable address in --listen-peer (etcd: --listen-peer-urls), or behind port forwarding in \
                 --advertise-peer-url (etcd: --initial-advertise-peer-urls)",
                address(own_id)
            ),
        };
        Poll::Ready(Err(conflict(ConflictCode::UnsafeChange, detail)))
    }
}

// ---- remove

impl<F> Replica<F> {
    fn begin_removal(&self, id: u64, force: bool) -> Result<Removal, LeaderError> {
        if !self.reader.members().iter().any(|member| member.id == id) {
            return Err(LeaderError::MemberNotFound { id });
        }
        Ok(Removal {
            id,
            force,
            since_ms: self.now_ms,
            how: None,
        })
    }

    fn advance_removal(&mut self, removal: &mut Removal, deadline_ms: u64) -> Step {
        let id = removal.id;
        if removal.how.is_none() {
            ready!(self.check_remaining_quorum(removal, deadline_ms))?;
            removal.how = Some(ready!(self.begin_step(removal, deadline_ms))?);
        }
        // The removal can wait for another change, after which the remaining voters are different.
        if let Some(RemovalStep::Removed(change)) = &removal.how
            && !change.is_proposed()
            && !mutant!(CheckRemovalOnce)
        {
            ready!(self.check_remaining_quorum(removal, deadline_ms))?;
        }
        match &mut removal.how {
            None => Poll::Pending,
            Some(RemovalStep::Transferring(transfer)) => {
                ready!(self.advance_transfer_to_successor(transfer, deadline_ms))?;
                Poll::Ready(Err(LeaderError::NoLeader))
            }
            Some(RemovalStep::Removed(change)) => {
                ready!(self.advance_change(change, deadline_ms))?;
                Poll::Ready(match self.reader.is_removed(id) {
                    true => Ok(LeaderReply::Done),
                    false => Err(conflict(
                        ConflictCode::ChangeInProgress,
                        format!("member {id} was not removed because of a concurrent membership change"),
                    )),
                })
            }
        }
    }

    fn begin_step(&self, removal: &Removal, deadline_ms: u64) -> Poll<Result<RemovalStep, LeaderError>> {
        if removal.id == self.options.id {
            return self.begin_transfer_to_successor(deadline_ms).map_ok(RemovalStep::Transferring);
        }
        let change = MembershipChange {
            remove: vec![removal.id],
            ..Default::default()
        };
        let mut change = self.begin_change(change)?;
        change.force = removal.force;
        Poll::Ready(Ok(RemovalStep::Removed(change)))
    }

    /// Checks that a majority of the remaining voters is reachable (rule 24). Only responses received after the request count: a member
    /// that has just crashed still appears active, and a member that only sends can have an unreachable address.
    fn check_remaining_quorum(&self, removal: &Removal, deadline_ms: u64) -> Poll<Result<(), LeaderError>> {
        if !self.leads() {
            return Poll::Ready(Err(LeaderError::NoLeader));
        }
        let (id, since_ms) = (removal.id, removal.since_ms);
        let voters = self.core.view().voters;
        let rest: Vec<u64> = voters.iter().copied().filter(|&voter| voter != id).collect();
        if rest.is_empty() {
            return Poll::Ready(Err(conflict(
                ConflictCode::UnsafeChange,
                format!("member {id} is the last voter: add another voter first. To end the cluster, stop the member"),
            )));
        }
        if removal.force || !voters.contains(&id) {
            return Poll::Ready(Ok(()));
        }
        let has_responded =
            |voter: &&u64| **voter == self.options.id || self.last_response_ms.get(voter).is_some_and(|&at_ms| at_ms > since_ms);
        // A member whose disk hangs still responds to heartbeats.
        let works = |voter: &&u64| !self.core.may_be_hung(**voter);
        let alive = rest.iter().filter(has_responded).filter(works).count();
        let needed = rest.len() / 2 + 1;
        if alive >= needed {
            return Poll::Ready(Ok(()));
        }
        if self.now_ms < deadline_ms.min(since_ms + UNREACHABLE_AFTER_MS) {
            return Poll::Pending;
        }
        let detail = format!(
            "only {alive} of the {} remaining voters are reachable and {needed} are needed for a quorum. Override with \
             `?force=true` or --force, which stops the cluster until enough voters return",
            rest.len()
        );
        Poll::Ready(Err(conflict(ConflictCode::UnsafeChange, detail)))
    }
}

// ---- replace

impl<F> Replica<F> {
    fn advance_replacement(&mut self, ticket: u64, replacement: &mut Replacement, deadline_ms: u64) -> Step {
        if replacement.entered.is_none() {
            if replacement.entering.is_none() {
                if let Some(reply) = self.find_replaced(replacement)? {
                    return Poll::Ready(Ok(reply));
                }
                if !self.tasks.hold_voters(ticket) {
                    return self.wait_for_replacement(deadline_ms);
                }
                self.check_replacement(replacement)?;
                replacement.entering = Some(Addition {
                    member: NewMember {
                        voter: true,
                        ..replacement.add.clone()
                    },
                    replaces: replacement.remove,
                    change: None,
                });
            }
            let Some(entering) = &mut replacement.entering else {
                return Poll::Pending;
            };
            let LeaderReply::Member { id, .. } = ready!(self.advance_addition(entering, deadline_ms))? else {
                return Poll::Ready(Err(LeaderError::Timeout));
            };
            self.tasks.changing_voters = None;
            self.check_pair(id, replacement.remove)?;
            let voters = self.core.view().voters;
            replacement.entered = Some(Entered {
                id,
                voters_wanted: voters.iter().filter(|&&voter| voter != id).count(),
                pair: None,
            });
        }
        match &mut replacement.entered {
            Some(entered) => self.follow_replacement(ticket, entered, replacement.remove, deadline_ms),
            None => Poll::Pending,
        }
    }

    fn wait_for_replacement(&self, deadline_ms: u64) -> Step {
        if self.now_ms < deadline_ms {
            return Poll::Pending;
        }
        Poll::Ready(Err(conflict(
            ConflictCode::ChangeInProgress,
            "another replacement is in progress. This request made no change and can be retried".to_owned(),
        )))
    }

    /// Returns the result if the member to replace is no longer in the cluster.
    fn find_replaced(&self, replacement: &Replacement) -> Result<Option<LeaderReply>, LeaderError> {
        let (remove, add) = (replacement.remove, &replacement.add);
        let members = self.reader.members();
        if members.iter().any(|member| member.id == remove) {
            return Ok(None);
        }
        let is_new = |member: &&MemberRecord| Some(member.id) == add.id && member.peer_url == add.peer_url;
        match members.iter().find(is_new) {
            Some(member) if self.reader.is_removed(remove) => Ok(Some(LeaderReply::Member {
                id: member.id,
                existed: true,
            })),
            Some(_) | None => Err(LeaderError::MemberNotFound { id: remove }),
        }
    }

    fn check_replacement(&self, replacement: &Replacement) -> Result<(), LeaderError> {
        let (remove, add) = (replacement.remove, &replacement.add);
        let members = self.reader.members();
        let is_new = |member: &&MemberRecord| Some(member.id) == add.id || member.peer_url == add.peer_url;
        if let Some(other) = members.iter().find(|member| member.replaces == remove && !is_new(member)) {
            // Two voters would be added and only one removed.
            let (id, url) = (other.id, &other.peer_url);
            let cause = format!("member {id} at {url} is already replacing member {remove}. Wait for that replacement, or cancel it");
            return Err(conflict_with(ConflictCode::ChangeInProgress, with_removal(&cause, id)));
        }
        let voters = self.core.view().voters;
        let Some(&MemberRecord { id, replaces, .. }) = members.iter().find(is_new) else {
            return Ok(());
        };
        // An even number of voters suggests that the new member joined before this request. With an odd number, the request would only
        // remove a voter, so a mistyped ID would silently reduce fault tolerance.
        if replaces == remove || !voters.contains(&id) || voters.len().is_multiple_of(2) {
            return Ok(());
        }
        let cause = match add.id {
            Some(given) if given == id => {
                format!("member {id} is already a voter and cannot be a replacement. Specify a new ID, or remove {remove}")
            }
            _ => format!(
                "the address {} belongs to member {id}, which is already a voter and cannot be a replacement. Specify the \
                 address of the new member, or remove {remove}",
                add.peer_url
            ),
        };
        Err(conflict_with(ConflictCode::MemberExists, with_removal(&cause, remove)))
    }

    /// Fails if the new member is already replacing a different member.
    fn check_pair(&self, id: u64, remove: u64) -> Result<(), LeaderError> {
        let members = self.reader.members();
        let replaces = members.iter().find(|member| member.id == id).map_or(0, |member| member.replaces);
        if replaces == 0 || replaces == remove || !members.iter().any(|member| member.id == replaces) {
            return Ok(());
        }
        Err(conflict(
            ConflictCode::ChangeInProgress,
            format!("member {id} is already replacing member {replaces}. Specify another new member, or wait for that replacement"),
        ))
    }

    fn follow_replacement(&mut self, ticket: u64, entered: &mut Entered, remove: u64, deadline_ms: u64) -> Step {
        let id = entered.id;
        if self.reader.is_removed(remove) && self.core.view().voters.contains(&id) {
            return Poll::Ready(Ok(LeaderReply::Member { id, existed: false }));
        }
        // The role of a member that an operator has registered is known only after its first response.
        if self.is_witness(id) && self.reader.member(remove).is_some() {
            self.check_new_witness(id, remove)?;
        }
        if self.now_ms + RESPONSE_MARGIN_MS >= deadline_ms {
            return Poll::Ready(Ok(LeaderReply::Underway { id }));
        }
        if !self.leads() {
            // The replacement is stored in the new member's record. The next leader continues it and responds to the retry.
            return Poll::Ready(Err(LeaderError::Timeout));
        }
        let members = self.reader.members();
        let is_pair_unknown = members.iter().any(|member| member.id == id && member.replaces != remove);
        if is_pair_unknown && members.iter().any(|member| member.id == remove) && self.tasks.hold_voters(ticket) {
            ready!(self.advance_pair(entered, remove, deadline_ms))?;
            entered.pair = None;
            self.tasks.changing_voters = None;
        }
        Poll::Pending
    }

    /// Advances a replacement whose new member existed before the request.
    fn advance_pair(&mut self, entered: &mut Entered, remove: u64, deadline_ms: u64) -> Poll<Result<(), LeaderError>> {
        if entered.pair.is_none() {
            entered.pair = self.next_of_pair(entered, remove)?;
        }
        match &mut entered.pair {
            None => {}
            Some(Pair::Promotion(promotion)) => drop(ready!(self.advance_promotion(promotion, deadline_ms))?),
            Some(Pair::Removal(removal)) => drop(ready!(self.advance_removal(removal, deadline_ms))?),
        }
        Poll::Ready(Ok(()))
    }

    fn next_of_pair(&self, entered: &Entered, remove: u64) -> Result<Option<Pair>, LeaderError> {
        let id = entered.id;
        let view = self.core.view();
        if view.voters.contains(&id) && view.voters.len() <= entered.voters_wanted {
            return Err(conflict(
                ConflictCode::ChangeInProgress,
                format!("member {remove} was not removed because a concurrent membership change removed another voter"),
            ));
        }
        if view.voters.contains(&id) {
            return self.begin_removal(remove, false).map(|removal| Some(Pair::Removal(removal)));
        }
        // A member that was added as a permanent learner needs an explicit promotion. The reconciler promotes other learners.
        let is_content = |member: &MemberRecord| member.id == id && member.wanted_role == MemberRole::Learner as i32;
        if self.reader.members().iter().any(is_content) && check_learner(&self.progress(), id).is_ok() {
            return self.begin_promotion(id).map(|promotion| Some(Pair::Promotion(promotion)));
        }
        Ok(None)
    }
}

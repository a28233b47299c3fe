//! The health of a member in heartbeats, their responses and `MsgTimeoutNow`.
//!
//! The report uses fields that raft-rs and older releases ignore in these messages (`consensus::message_fields`). A 0 means no
//! fault, so a member of an older release counts as healthy.

use raft::eraftpb::{Message, MessageType};

use super::verdict::{Impairment, Resource};
use crate::consensus::LogIndex;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Report {
    /// Raft does not tell a follower what it lacks.
    pub(super) commit_index: LogIndex,
    /// A leader cannot commit, or a follower cannot forward writes.
    pub(super) is_blocked: bool,
    /// The longest recent wait for the CPU, the disk or the store.
    pub(super) longest_wait_ms: u64,
    pub(super) impairment: Option<Impairment>,
    /// The store has failed a read. An impairment hides this.
    pub(super) has_failed_read: bool,
    /// The state machine lags behind the commits.
    pub(super) has_backlog: bool,
    /// The state machine has yet to apply an entry of the current term. A backlog hides this.
    pub(super) awaits_term: bool,
}

/// The value of `log_term` for [`Report::has_failed_read`]. It names no resource, so older releases ignore it.
const FAILED_READ: u64 = 1;
/// The values of `commit_term`, or of `deprecated_priority` with an impairment.
const BACKLOG: u64 = 1;
const AWAITS_TERM: u64 = 2;

fn carries_report(message: &Message) -> bool {
    use MessageType::{MsgHeartbeat, MsgHeartbeatResponse, MsgTimeoutNow};
    matches!(message.get_msg_type(), MsgHeartbeat | MsgHeartbeatResponse | MsgTimeoutNow)
}

impl Report {
    pub(super) fn write(&self, message: &mut Message) {
        if !carries_report(message) {
            return;
        }
        message.index = self.commit_index;
        message.reject = self.is_blocked;
        message.reject_hint = self.longest_wait_ms;
        let apply = match (self.has_backlog, self.awaits_term) {
            (true, _) => BACKLOG,
            (false, true) => AWAITS_TERM,
            (false, false) => 0,
        };
        if let Some(impairment) = self.impairment {
            message.log_term = 2 * impairment.resource as u64 + u64::from(impairment.stalled);
            message.commit_term = impairment.seconds;
            message.deprecated_priority = apply;
        } else {
            message.log_term = if self.has_failed_read { FAILED_READ } else { 0 };
            message.commit_term = apply;
        }
    }

    pub(super) fn read(message: &Message) -> Option<Report> {
        if !carries_report(message) {
            return None;
        }
        let resource = Resource::ALL.into_iter().find(|resource| *resource as u64 == message.log_term / 2);
        let apply = if resource.is_some() {
            message.deprecated_priority
        } else {
            message.commit_term
        };
        Some(Report {
            commit_index: message.index,
            is_blocked: message.reject,
            longest_wait_ms: message.reject_hint,
            has_failed_read: message.log_term == FAILED_READ,
            has_backlog: apply == BACKLOG,
            awaits_term: apply == AWAITS_TERM,
            impairment: resource.map(|resource| Impairment {
                member: message.from,
                resource,
                stalled: message.log_term % 2 == 1,
                seconds: message.commit_term,
            }),
        })
    }
}

//! Detects that writes do not complete although a leader exists.
//!
//! Heartbeats and read barriers can succeed while no entry commits, and Raft does not tell a follower what it lacks. The leader therefore
//! adds its commit index and its own stall to each heartbeat, in the fields `index` and `reject`. raft-rs and older releases ignore both.

use std::time::Duration;

use raft::eraftpb::{Message, MessageType};

use super::watchdog::Watchdog;
use crate::replication::consensus::{Role, View};

/// Minimum time without progress that counts as a stall. It is shorter than the default request timeout.
const MIN_STALL: Duration = Duration::from_secs(4);
/// Election timeouts without progress that count as a stall.
const STALL_TIMEOUTS: u32 = 4;

/// The step of a write that makes no progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Stall {
    #[error("the leader cannot commit its entries: check the logs, disks and peer connections of the voters")]
    Commit,
    #[error("this member makes no progress after entry {0}: check its log and its connection to the leader")]
    Apply(u64),
    #[error("this member cannot forward writes to the leader: check the peer URL and the peer port of the leader")]
    Forward,
}

/// The progress in the latest heartbeat.
#[derive(Debug, Default)]
struct Report {
    term: u64,
    commit_index: u64,
    is_stalled: bool,
}

#[derive(Debug)]
pub(super) struct StallDetector {
    tick: Duration,
    limit: Duration,
    commit: Watchdog,
    apply: Watchdog,
    forward: Watchdog,
    /// Sent by the leader, received by all other members.
    report: Report,
    stall: Option<Stall>,
}

impl StallDetector {
    pub(super) fn new(tick: Duration, election_timeout: Duration) -> StallDetector {
        StallDetector {
            tick,
            limit: MIN_STALL.max(STALL_TIMEOUTS * election_timeout),
            commit: Watchdog::default(),
            apply: Watchdog::default(),
            forward: Watchdog::default(),
            report: Report::default(),
            stall: None,
        }
    }

    pub(super) fn stall(&self) -> Option<Stall> {
        self.stall
    }

    /// Adds the leader's progress to an outgoing heartbeat.
    pub(super) fn annotate(&self, message: &mut Message) {
        if message.get_msg_type() == MessageType::MsgHeartbeat && message.term == self.report.term {
            (message.index, message.reject) = (self.report.commit_index, self.report.is_stalled);
        }
    }

    /// Records the leader's progress from an incoming heartbeat.
    pub(super) fn note(&mut self, message: &Message) {
        if message.get_msg_type() == MessageType::MsgHeartbeat && message.term >= self.report.term {
            self.report = Report {
                term: message.term,
                commit_index: message.index,
                is_stalled: message.reject,
            };
        }
    }

    /// Checks the progress at tick `now`. `applied_index` is `None` on a witness, which need not receive committed entries.
    pub(super) fn check(&mut self, now: u64, view: &View, applied_index: Option<u64>, can_forward: bool) {
        let leads = view.role == Role::Leader;
        let uncommitted = (leads && view.last_index > view.commit_index).then_some(view.commit_index);
        let is_stalled = self.commit.waited(uncommitted, now, self.tick) >= self.limit;
        if leads || self.report.term < view.term {
            self.report = Report {
                term: view.term,
                commit_index: view.commit_index,
                is_stalled,
            };
        }
        let commit_index = view.commit_index.max(self.report.commit_index);
        let behind = applied_index.filter(|&applied| view.is_led && (applied < commit_index || !view.applied_current_term));
        let is_stuck = self.apply.waited(behind, now, self.tick) >= self.limit;
        let is_cut_off = self.forward.waited(view.leader.filter(|_| !can_forward), now, self.tick) >= self.limit;
        let stall = match view.is_led && self.report.is_stalled {
            true => Some(Stall::Commit),
            false if is_cut_off => Some(Stall::Forward),
            false => behind.filter(|_| is_stuck).map(Stall::Apply),
        };
        if let Some(reason) = stall.filter(|_| self.stall.is_none()) {
            tracing::warn!(%reason, "writes are stalled, this member is not ready");
        }
        self.stall = stall;
    }
}

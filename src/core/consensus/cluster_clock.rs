//! Cluster time: the last applied stamp plus the leader's monotonic time since its first applied entry of the term. Cluster time does not
//! advance before that entry, and does not depend on the wall clock.

use bytes::Bytes;

use super::units::Term;
use crate::state::command::Stamp;

/// The times at the leader's first applied entry of its term.
#[derive(Debug, Clone, Copy)]
struct Origin {
    term: Term,
    cluster_ms: u64,
    local_ms: u64,
}

/// The source of the timestamps in new entries. `now_ms` is always the monotonic time of this member.
#[derive(Debug)]
pub(super) struct ClusterClock {
    /// Last applied cluster time.
    applied_ms: u64,
    /// `None` while the clock is stopped.
    origin: Option<Origin>,
    /// Offset from `now_ms` to the informational wall-clock time in entries. `None` until all members can decode that field.
    wall_clock_offset_ms: Option<u64>,
}

impl ClusterClock {
    pub(super) fn new(applied_ms: u64) -> ClusterClock {
        ClusterClock {
            applied_ms,
            origin: None,
            wall_clock_offset_ms: None,
        }
    }

    pub(super) fn note_applied(&mut self, cluster_time_ms: u64) {
        self.applied_ms = self.applied_ms.max(cluster_time_ms);
    }

    pub(super) fn set_time_of_day(&mut self, day_ms: u64, now_ms: u64) {
        self.wall_clock_offset_ms = Some(day_ms.saturating_sub(now_ms));
    }

    /// Starts the clock, unless it already runs in this term.
    pub(super) fn run(&mut self, term: Term, now_ms: u64) {
        if self.origin.is_none_or(|origin| origin.term != term) {
            self.origin = Some(Origin {
                term,
                cluster_ms: self.applied_ms,
                local_ms: now_ms,
            });
        }
    }

    pub(super) fn stop(&mut self) {
        self.origin = None;
    }

    pub(super) fn stamp(&self, now_ms: u64) -> Stamp {
        match self.origin {
            Some(origin) => Stamp(self.applied_ms.max(origin.cluster_ms + now_ms.saturating_sub(origin.local_ms))),
            None => Stamp(self.applied_ms),
        }
    }

    /// Encodes the timestamp for the context of a new entry.
    pub(super) fn context(&self, now_ms: u64) -> Bytes {
        let day_ms = self.wall_clock_offset_ms.map(|offset_ms| offset_ms.saturating_add(now_ms));
        self.stamp(now_ms).encode_with(day_ms)
    }

    pub(super) fn assert_invariants(&self, term: Term, now_ms: u64) {
        if let Some(origin) = self.origin {
            let is_past = origin.term <= term && origin.cluster_ms <= self.applied_ms && origin.local_ms <= now_ms;
            assert!(is_past, "the clock starts after term {term} or {now_ms} ms: {self:?}");
        }
    }
}

//! Batching of commands below saturation.
//!
//! Each batch costs every member a message, a sync and several thread wake-ups, regardless of its size. A small batch therefore waits for
//! the batch in flight, and for as many commands as were concurrent since the last batch. Concurrent clients then share one batch, and a
//! single client never waits. The wait is at most twice the duration of the last batch, so it adapts to the machine.
//!
//! This module only delays proposals, so safety does not depend on it.

use std::collections::VecDeque;

use raft::eraftpb::{Message, MessageType};

use super::units::{LogIndex, Term};
use super::{Consensus, MAX_ENTRY_BYTES};

/// Number of commands that do not wait for further commands. Larger batches save little, and would leave the processors idle.
const FULL_BATCH: usize = 8;

/// A batch whose callers still wait.
#[derive(Debug)]
struct Batch {
    /// Number of forwarded proposals, and the index of the last one.
    forwarded: usize,
    index: LogIndex,
    /// Sequence number of the last local command, or 0.
    seq: u64,
    since_ms: u64,
}

/// The batches in flight and the plan for the next batch.
#[derive(Debug, Default)]
pub(super) struct Batching {
    /// Term of the batches in flight.
    term: Term,
    in_flight: VecDeque<Batch>,
    /// Proposals of followers that wait for the next batch. Each counts as one command, so a drain leaves fewer than [`FULL_BATCH`].
    forwarded: Vec<Message>,
    /// Highest number of concurrent commands since the last batch was proposed.
    concurrent: usize,
    /// Duration and end of the last batch.
    took_ms: u64,
    finished_ms: u64,
    /// Time at which the waiting commands are proposed.
    deadline_ms: Option<u64>,
    /// The last synced index when Raft last dropped a proposal for its limit of uncommitted bytes. An entry counts until its local sync.
    pub(super) full_at_index: Option<LogIndex>,
}

impl Batching {
    /// Whether `waiting` commands must wait for further commands.
    fn delays(&mut self, waiting: usize, max_delay_ms: u64, now_ms: u64) -> bool {
        let is_complete = waiting >= FULL_BATCH || (self.in_flight.is_empty() && waiting >= self.concurrent);
        let delay_ms = (2 * self.took_ms.max(1)).min(max_delay_ms);
        !is_complete && now_ms < *self.deadline_ms.get_or_insert(now_ms + delay_ms)
    }
}

impl Consensus {
    /// Returns the time of the next batch if commands are waiting for it. The caller must call [`drain`](Self::drain) at that time.
    pub fn batch_deadline_ms(&self) -> Option<u64> {
        self.batching.deadline_ms.filter(|deadline_ms| *deadline_ms > self.now_ms)
    }

    /// Queues the proposal of a follower. Only a leader that stores data accepts it. Otherwise, the sender retries in the next term.
    pub(super) fn queue_forwarded(&mut self, message: Message) {
        if self.is_leader() && !self.options.witness {
            self.batching.forwarded.push(message);
            self.count_concurrent();
        }
    }

    /// Counts the commands whose callers wait. A command that has a response does not count, because its caller may have sent the next one.
    pub(super) fn count_concurrent(&mut self) {
        let batching = &mut self.batching;
        if batching.in_flight.is_empty() && self.now_ms > batching.finished_ms + self.options.batch_delay_ms {
            batching.concurrent = 0;
        }
        if batching.concurrent < FULL_BATCH {
            let committed = self.node.raft.raft_log.committed;
            let uncommitted = batching.in_flight.iter().filter(|batch| batch.index > committed);
            let forwarded = batching.forwarded.len() + uncommitted.map(|batch| batch.forwarded).sum::<usize>();
            batching.concurrent = batching.concurrent.max(forwarded + self.proposals.count_awaited(2 * FULL_BATCH));
        }
    }

    /// Proposes the queued commands, unless they must wait.
    pub(super) fn propose_queued(&mut self) {
        self.finish_batches();
        let forwarded = self.batching.forwarded.len();
        let waiting = self.proposals.queued() + forwarded;
        if waiting == 0 {
            self.batching.deadline_ms = None;
            return;
        }
        if !self.proposals.has_large_batch() && self.batching.delays(waiting, self.options.batch_delay_ms, self.now_ms) {
            return;
        }
        // Under load, the leader has only one entry with its own commands in flight.
        if self.is_leader() && forwarded == 0 && self.proposals.is_batching(self.tick.0) {
            return;
        }
        let (index, seq) = (self.propose_forwarded(), self.propose_local());
        if (index, seq) != (0, 0) {
            self.batching.in_flight.push_back(Batch {
                forwarded,
                index,
                seq,
                since_ms: self.now_ms,
            });
            (self.batching.deadline_ms, self.batching.concurrent) = (None, 0);
            self.count_concurrent();
        }
    }

    fn finish_batches(&mut self) {
        let (batching, raft) = (&mut self.batching, &self.node.raft);
        if std::mem::replace(&mut batching.term, raft.term) != raft.term {
            batching.in_flight.clear();
        }
        let is_finished = |batch: &&Batch| batch.index <= raft.raft_log.committed && !self.proposals.is_awaited(batch.seq);
        while let Some(batch) = batching.in_flight.front().filter(is_finished) {
            batching.took_ms = self.now_ms.saturating_sub(batch.since_ms);
            batching.finished_ms = self.now_ms;
            batching.in_flight.pop_front();
        }
    }

    /// Appends the entries of followers, and returns the last index or 0. A former leader drops the entries.
    pub(super) fn propose_forwarded(&mut self) -> LogIndex {
        let mut last = 0;
        for mut message in std::mem::take(&mut self.batching.forwarded) {
            if !self.is_leader() {
                break;
            }
            self.stamp_entries(&mut message);
            let from = message.from;
            match self.node.step(message) {
                Ok(()) => {
                    last = self.node.raft.raft_log.last_index();
                    self.announcements.forwarded(from, last);
                }
                Err(error) => {
                    tracing::debug!(%error, from, "dropped a forwarded proposal");
                    self.note_dropped_proposal();
                }
            }
            self.follow_witness(from, MessageType::MsgPropose);
        }
        last
    }

    /// Proposes the commands of this member, and returns the last sequence number or 0.
    pub(super) fn propose_local(&mut self) -> u64 {
        let raft = &self.node.raft;
        let is_blocked = self.is_leader() && (self.is_apply_behind() || self.options.witness);
        if is_blocked || raft.leader_id == raft::INVALID_ID || raft.lead_transferee.is_some() {
            return 0;
        }
        let (term, mut last) = (raft.term, 0);
        while let Some((data, seqs)) = self.proposals.pack(MAX_ENTRY_BYTES, term, self.tick.0) {
            let context = self.context().to_vec();
            if self.node.propose(context, data).is_err() {
                self.proposals.dropped(&seqs);
                self.note_dropped_proposal();
                break;
            }
            last = seqs.last().copied().unwrap_or(last);
        }
        last
    }

    fn note_dropped_proposal(&mut self) {
        // A transfer drops proposals too.
        if self.node.raft.lead_transferee.is_none() {
            self.batching.full_at_index = Some(self.node.raft.raft_log.persisted);
        }
    }
}

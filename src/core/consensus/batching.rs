//! The rule for batches of writes, reads and renewals: work is collected only while a local resource is busy.
//!
//! Each batch costs every member messages and thread wake-ups, regardless of its size. That matters only if a resource is the limit.
//! Otherwise a batch starts at once, also while earlier ones are in flight (Raft thesis §10.2.2). A busy resource keeps the batches of
//! concurrent clients an *interval* apart, which is at most `raft.batch_delay`. A single client never waits.
//!
//! | Resource | Interval |
//! |---|---|
//! | The processors | It grows with each tick in which they are busy, and shrinks with each other tick |
//! | The leader's log, for writes | It ends with the sync, or when the followers have overtaken it |
//!
//! This module only delays requests, so safety does not depend on it.

use raft::eraftpb::{Message, MessageType};

use super::units::{LogIndex, Term};
use super::{Consensus, MAX_ENTRY_BYTES};

/// Number of commands that do not wait for the clients of the last batch. Larger batches save little, and would leave the processors idle.
const FULL_BATCH: usize = 8;

/// A batch of commands that was proposed.
#[derive(Debug, Default)]
struct Batch {
    term: Term,
    /// Number of forwarded proposals, and the index of the last one.
    forwarded: usize,
    index: LogIndex,
    /// Sequence number of the last local command, or 0.
    seq: u64,
    started_ms: u64,
}

/// The last batches and the plan for the next ones.
#[derive(Debug, Default)]
pub(super) struct Batching {
    /// The interval that the processors need.
    interval_ms: u64,
    last: Batch,
    last_read_ms: u64,
    /// The decision of the last drain. A repetition could differ, because callers leave on other threads.
    writes_at_ms: Option<u64>,
    /// Proposals of followers that wait for the next batch. Each counts as one command. The interval or the timeout of a
    /// transfer bounds their number.
    forwarded: Vec<Message>,
    /// Highest number of concurrent commands since the last batch was proposed, up to [`FULL_BATCH`].
    concurrent: usize,
    /// The last synced index when Raft last dropped a proposal for its limit of uncommitted bytes. An entry counts until its local sync.
    pub(super) full_at_index: Option<LogIndex>,
}

impl Batching {
    pub(super) fn note_read_round(&mut self, now_ms: u64) {
        self.last_read_ms = now_ms;
    }
}

impl Consensus {
    /// Small steps settle at the shortest interval that the processors can serve, and a single busy tick has little effect.
    pub(super) fn adapt_batch_interval(&mut self, is_busy: bool) {
        let interval_ms = self.batching.interval_ms.saturating_add_signed(if is_busy { 1 } else { -1 });
        self.batching.interval_ms = interval_ms.min(self.options.batch_delay_ms);
    }

    /// Returns the time until which concurrent requests are collected after a batch of their kind, or `None` if they can start.
    pub fn collects_until(&self, last_batch_ms: u64) -> Option<u64> {
        // The caller can have read its clock after the last step.
        self.if_future(last_batch_ms.min(self.now_ms) + self.batching.interval_ms)
    }

    fn if_future(&self, time_ms: u64) -> Option<u64> {
        (time_ms > self.now_ms).then_some(time_ms)
    }

    pub(super) fn collects_reads_until(&self) -> Option<u64> {
        if self.reads.is_idle() {
            return None;
        }
        self.collects_until(self.batching.last_read_ms)
    }

    fn collects_writes_until(&self) -> Option<u64> {
        let last = &self.batching.last;
        let waiting = self.proposals.queued() + self.batching.forwarded.len();
        if waiting == 0 || self.proposals.has_large_batch() || last.term != self.node.raft.term {
            return None;
        }
        let log = &self.node.raft.raft_log;
        // If the followers commit without it, a slow local disk is not the limit.
        if self.is_leader() && log.persisted < log.last_index() && log.committed <= log.persisted {
            return self.if_future(last.started_ms + self.options.batch_delay_ms);
        }
        let is_in_flight = last.index > log.committed || self.proposals.is_awaited(last.seq);
        // No further client is expected.
        if !is_in_flight && waiting >= self.batching.concurrent {
            return None;
        }
        self.collects_until(last.started_ms)
    }

    /// Returns the time at which collected work can start. The caller must submit its reads and call [`drain`](Self::drain) then.
    pub fn batch_deadline_ms(&self) -> Option<u64> {
        let deadlines_ms = [
            self.batching.writes_at_ms,
            self.collects_reads_until(),
            self.announcements.deadline_ms(),
        ];
        deadlines_ms.into_iter().flatten().min()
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
        if batching.concurrent == FULL_BATCH {
            return;
        }
        let mut commands = batching.forwarded.len() + self.proposals.count_awaited(2 * FULL_BATCH);
        if batching.last.index > self.node.raft.raft_log.committed {
            commands += batching.last.forwarded;
        }
        batching.concurrent = commands.clamp(batching.concurrent, FULL_BATCH);
    }

    /// Proposes the queued commands, unless they are being collected.
    pub(super) fn propose_queued(&mut self) {
        let forwarded = self.batching.forwarded.len();
        self.batching.writes_at_ms = self.collects_writes_until();
        if self.proposals.queued() + forwarded == 0 || self.batching.writes_at_ms.is_some() {
            return;
        }
        let index = self.propose_forwarded();
        let seq = self.propose_local();
        if index != 0 || seq != 0 {
            self.batching.last = Batch {
                term: self.node.raft.term,
                forwarded,
                index,
                seq,
                started_ms: self.now_ms,
            };
            self.batching.concurrent = 0;
            self.count_concurrent();
        }
    }

    /// Appends the entries of followers, and returns the last index or 0. A former leader drops the entries.
    pub(super) fn propose_forwarded(&mut self) -> LogIndex {
        // Raft would drop them, and after a failed transfer their senders would need another election timeout to notice that.
        if self.transfer_target().is_some() {
            return 0;
        }
        let mut last = 0;
        for mut message in std::mem::take(&mut self.batching.forwarded) {
            if !self.is_leader() {
                break;
            }
            self.stamp_entries(&mut message);
            let from = message.from;
            match self.node.step(message) {
                Ok(()) => last = self.node.raft.raft_log.last_index(),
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
        self.batching.full_at_index = Some(self.node.raft.raft_log.persisted);
    }
}

//! Pending proposals of this member. A command is proposed, and proposed again if it was lost, until it is applied or times out.
//!
//! The age of a command does not show its loss, because a link or a disk can be slow. Commands reach the log in order, so a command is lost
//! if a later one is applied first. An overdue command is therefore followed by a *marker*, a small command without an effect.
//!
//! *Invariants*
//! - A command gets its sequence number on arrival, so the low-water mark in each entry covers all pending commands (Raft thesis §6.3).
//! - A proposed command keeps its identity (rule 15), and the state machine applies it once (rule 14).
//! - A command whose gate was cancelled while it was queued is never proposed. The outcome `not_applied` relies on this.
//! - No command needs a higher feature level than the cluster has. [`Proposal::new`], the only constructor, checks this.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU64, AtomicUsize, Ordering};

use bytes::Bytes;
use prost::Message as _;

use super::units::{Term, Tick};
use crate::state::command::{Body, Command, Evict};
use crate::state::level::{self, NotYet};
use crate::state::{compression, facts};

/// Size of a batch that gains nothing from further commands.
const MIN_BATCH_BYTES: usize = 256 << 10;

/// Upper bound of the bytes around a command, or of a field of the payload.
const FRAMING_BYTES: usize = 16;

const QUEUED: u8 = 0;
const HANDED: u8 = 1;
const CANCELLED: u8 = 2;

/// Decides atomically whether a command is proposed or cancelled.
#[derive(Debug, Default)]
pub struct Gate {
    state: AtomicU8,
    /// Time of the first proposal in milliseconds, plus one. 0 if the command has not been proposed.
    handed_ms: AtomicU64,
    /// Decremented when the gate is dropped.
    counter: Option<Arc<AtomicUsize>>,
}

impl Drop for Gate {
    fn drop(&mut self) {
        if let Some(counter) = &self.counter {
            counter.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

impl Gate {
    /// Creates a gate that is counted in `counter` until both the caller and the consensus layer have dropped it.
    pub fn counted(counter: &Arc<AtomicUsize>) -> Gate {
        counter.fetch_add(1, Ordering::Relaxed);
        Gate {
            state: AtomicU8::new(QUEUED),
            handed_ms: AtomicU64::new(0),
            counter: Some(counter.clone()),
        }
    }

    fn is_cancelled(&self) -> bool {
        self.state.load(Ordering::Acquire) == CANCELLED
    }

    /// Cancels the command. Returns `true` if it has not been proposed, in which case it never will be.
    pub fn cancel(&self) -> bool {
        match self.state.compare_exchange(QUEUED, CANCELLED, Ordering::AcqRel, Ordering::Acquire) {
            Ok(_) => true,
            Err(now) => now == CANCELLED || mutant!(CancelAfterHandOver),
        }
    }

    /// Returns the time of the first proposal, in milliseconds of the caller's clock. Used only for metrics.
    pub fn handed_ms(&self) -> Option<u64> {
        self.handed_ms.load(Ordering::Relaxed).checked_sub(1)
    }

    /// Marks the command as proposed. Returns `false` if it was cancelled.
    fn mark_proposed(&self, now_ms: u64) -> bool {
        match self.state.compare_exchange(QUEUED, HANDED, Ordering::AcqRel, Ordering::Acquire) {
            Ok(_) => {
                self.handed_ms.store(now_ms.saturating_add(1), Ordering::Relaxed);
                true
            }
            Err(now) => now == HANDED,
        }
    }
}

/// An encoded [`crate::state::command::Command`] that has no sequence number yet.
#[derive(Debug, Clone)]
pub struct Proposal {
    /// Encoded `Command` without its `seq`.
    body: Bytes,
    /// See [`facts::level`].
    level: u32,
    gate: Arc<Gate>,
    ttl_ticks: u64,
}

impl Proposal {
    /// Encodes a command for a cluster at `cluster_level`. The level never decreases, so the check stays valid while the proposal is
    /// queued. Large values are compressed if the level permits it. The proposal expires `ttl_ticks` after its arrival.
    ///
    /// # Errors
    /// The command needs a higher feature level.
    pub fn new(command: &Command, cluster_level: u32, gate: Arc<Gate>, ttl_ticks: u64) -> Result<Proposal, NotYet> {
        let command = match cluster_level >= level::COMPRESSED_VALUES {
            true => compression::compress(command),
            false => Cow::Borrowed(command),
        };
        Ok(Proposal {
            level: level::admit(facts::level(&command), cluster_level)?,
            body: command.encode_to_vec().into(),
            gate,
            ttl_ticks,
        })
    }
}

#[derive(Debug)]
struct Pending {
    body: Bytes,
    level: u32,
    gate: Arc<Gate>,
    deadline_tick: Tick,
    /// `None` if the command has not been proposed or Raft dropped it.
    handed: Option<Attempt>,
}

/// The last proposal of a command.
#[derive(Debug, Clone, Copy)]
struct Attempt {
    tick: Tick,
    term: Term,
    /// The commands from this sequence number on were proposed later.
    later_seq: u64,
}

impl Pending {
    /// The caller holds the gate until it has the result. It can get the result before the command is settled.
    fn is_awaited(&self) -> bool {
        Arc::strong_count(&self.gate) > 1
    }
}

/// The table of pending proposals.
#[derive(Debug)]
pub(crate) struct Proposals {
    member: u64,
    boot: u64,
    next_seq: u64,
    /// Highest sequence number that was applied.
    applied_seq: u64,
    /// Tick of the last marker.
    marked_tick: Tick,
    /// The caller's clock, for [`Gate::handed_ms`] only.
    now_ms: u64,
    pending: BTreeMap<u64, Pending>,
    /// Sequence numbers of the commands to propose next.
    queue: BTreeSet<u64>,
    /// Total size of the queued commands.
    queued_bytes: usize,
}

impl Proposals {
    /// Creates an empty table.
    pub(crate) fn new(member: u64, boot: u64) -> Proposals {
        Proposals {
            member,
            boot,
            next_seq: 1,
            applied_seq: 0,
            marked_tick: Tick(0),
            now_ms: 0,
            pending: BTreeMap::new(),
            queue: BTreeSet::new(),
            queued_bytes: 0,
        }
    }

    /// Sets the current time from the caller's monotonic clock. Used only for metrics.
    pub(crate) fn set_now(&mut self, now_ms: u64) {
        self.now_ms = now_ms;
    }

    /// Queues a proposal and returns its sequence number.
    pub(crate) fn add(&mut self, proposal: Proposal, tick: u64) -> u64 {
        let seq = self.next_seq;
        self.next_seq += 1;
        let deadline_tick = Tick(tick.saturating_add(proposal.ttl_ticks));
        self.pending.insert(
            seq,
            Pending {
                body: proposal.body,
                level: proposal.level,
                gate: proposal.gate,
                deadline_tick,
                handed: None,
            },
        );
        self.enqueue(seq);
        seq
    }

    /// Packs new commands into one entry payload, without the queued commands. See [`pack`](Self::pack).
    pub(super) fn pack_ahead(&mut self, proposals: Vec<Proposal>, term: Term, tick: Tick) -> Option<(Vec<u8>, Vec<u64>)> {
        let queue = std::mem::take(&mut self.queue);
        let queued_bytes = std::mem::take(&mut self.queued_bytes);
        for proposal in proposals {
            self.add(proposal, tick.0);
        }
        let packed = self.pack(usize::MAX, term, tick.0);
        self.queue = queue;
        self.queued_bytes = queued_bytes;
        packed
    }

    /// Removes a proposal that was applied.
    pub(crate) fn settle(&mut self, seq: u64) {
        self.applied_seq = self.applied_seq.max(seq);
        self.remove(seq);
    }

    pub(super) fn remove(&mut self, seq: u64) {
        self.dequeue(seq);
        self.pending.remove(&seq);
    }

    fn enqueue(&mut self, seq: u64) {
        if self.queue.insert(seq) {
            self.queued_bytes += self.pending.get(&seq).map_or(0, |pending| pending.body.len());
        }
    }

    fn dequeue(&mut self, seq: u64) {
        if self.queue.remove(&seq) {
            self.queued_bytes -= self.pending.get(&seq).map_or(0, |pending| pending.body.len());
        }
    }

    /// Whether the queued commands are large enough to be proposed immediately.
    pub(crate) fn has_large_batch(&self) -> bool {
        self.queued_bytes >= MIN_BATCH_BYTES
    }

    /// Whether a caller waits for the result of the command.
    pub(crate) fn is_awaited(&self, seq: u64) -> bool {
        self.pending.get(&seq).is_some_and(Pending::is_awaited)
    }

    /// Counts the commands whose callers wait, among the newest `max` commands.
    pub(crate) fn count_awaited(&self, max: usize) -> usize {
        self.pending.values().rev().take(max).filter(|pending| pending.is_awaited()).count()
    }

    /// Returns the number of pending proposals.
    pub(crate) fn waiting(&self) -> usize {
        self.pending.len()
    }

    /// Returns the ticks since the oldest command in flight was last proposed, or 0.
    pub(super) fn in_flight_ticks(&self, tick: Tick) -> u64 {
        let oldest = self.pending.values().find_map(|pending| pending.handed);
        oldest.map_or(0, |attempt| tick - attempt.tick)
    }

    /// Returns the number of commands that wait to be proposed.
    pub(crate) fn queued(&self) -> usize {
        self.queue.len()
    }

    /// Removes expired and cancelled proposals and returns their sequence numbers.
    pub(crate) fn expire(&mut self, tick: u64) -> Vec<u64> {
        let expired: Vec<u64> = self
            .pending
            .iter()
            .filter(|(_, p)| p.deadline_tick <= Tick(tick) || p.gate.is_cancelled())
            .map(|(&seq, _)| seq)
            .collect();
        for seq in &expired {
            self.remove(*seq);
        }
        expired
    }

    /// Queues a marker if a command has been in flight for `timeout` ticks. A marker can be lost too, so it is repeated.
    pub(super) fn mark_overdue(&mut self, tick: Tick, timeout: u64) {
        let interval = timeout.div_ceil(2);
        let is_overdue = |(seq, pending): (&u64, &Pending)| {
            pending.handed.is_some_and(|attempt| tick - attempt.tick >= timeout) && !self.queue.contains(seq)
        };
        if tick - self.marked_tick < interval || !self.pending.iter().any(is_overdue) {
            return;
        }
        self.marked_tick = tick;
        // An eviction of term 0 is void in all releases.
        let void = Command {
            body: Some(Body::Evict(Evict::default())),
            ..Command::default()
        };
        // The marker expires before it is overdue itself. It still counts if it is applied later.
        if let Ok(marker) = Proposal::new(&void, level::FIRST, Arc::default(), interval) {
            self.add(marker, tick.0);
        }
    }

    /// Requeues commands that a later command has overtaken, or that were proposed in another term or `timeout` ticks ago (rule 18).
    pub(crate) fn requeue(&mut self, term: Term, tick: u64, timeout: u64) {
        let tick = Tick(tick);
        if mutant!(NewSequence) {
            return self.requeue_as_new(term, tick, timeout);
        }
        for seq in self.stale(term, tick, timeout) {
            self.enqueue(seq);
        }
    }

    fn stale(&self, term: Term, tick: Tick, timeout: u64) -> Vec<u64> {
        let is_stale = |pending: &Pending| {
            pending.handed.is_some_and(|attempt| {
                attempt.term != term || self.applied_seq >= attempt.later_seq || tick.0.saturating_sub(attempt.tick.0) >= timeout
            })
        };
        self.pending
            .iter()
            .filter(|(_, pending)| is_stale(pending))
            .map(|(&seq, _)| seq)
            .collect()
    }

    #[cfg(not(feature = "mutants"))]
    fn requeue_as_new(&mut self, _term: Term, _tick: Tick, _timeout: u64) {}

    #[cfg(feature = "mutants")]
    fn requeue_as_new(&mut self, term: Term, tick: Tick, timeout: u64) {
        for seq in self.stale(term, tick, timeout) {
            if let Some(pending) = self.pending.remove(&seq) {
                self.pending.insert(self.next_seq, pending);
                self.enqueue(self.next_seq);
                self.next_seq += 1;
            }
        }
    }

    /// Packs queued commands into an entry payload of at most `max_bytes` and marks them as proposed. A larger command gets its own entry.
    /// Returns `None` if no command is left.
    pub(crate) fn pack(&mut self, max_bytes: usize, term: Term, tick: u64) -> Option<(Vec<u8>, Vec<u64>)> {
        let low_water = self.pending.keys().next().copied().unwrap_or(self.next_seq);
        if self.queue.is_empty() {
            return None;
        }
        // The log cache keeps this buffer, and does not count the space that a doubling would waste.
        let mut data = Vec::with_capacity((self.queued_bytes + FRAMING_BYTES * (self.queue.len() + 3)).min(max_bytes));
        let mut level = level::FIRST;
        put_field(&mut data, 2, self.member);
        put_field(&mut data, 3, self.boot);
        put_field(&mut data, 4, low_water);
        let mut packed = Vec::new();
        while let Some(&seq) = self.queue.first() {
            let size = self.pending.get(&seq).map_or(0, |pending| pending.body.len());
            if !packed.is_empty() && data.len() + size > max_bytes {
                break;
            }
            self.dequeue(seq);
            let Some(pending) = self.pending.get_mut(&seq) else { continue };
            if !pending.gate.mark_proposed(self.now_ms) {
                self.pending.remove(&seq);
                continue;
            }
            pending.handed = Some(Attempt {
                tick: Tick(tick),
                term,
                later_seq: self.next_seq,
            });
            level = level.max(pending.level);
            put_command(&mut data, seq, &pending.body);
            packed.push(seq);
        }
        if packed.is_empty() {
            return None;
        }
        put_field(&mut data, 1, u64::from(level));
        data.shrink_to_fit();
        Some((data, packed))
    }

    /// Requeues the commands of a packed entry that Raft dropped.
    pub(crate) fn dropped(&mut self, seqs: &[u64]) {
        for &seq in seqs {
            if let Some(pending) = self.pending.get_mut(&seq) {
                pending.handed = None;
                self.enqueue(seq);
            }
        }
    }

    pub(super) fn assert_invariants(&self) {
        assert!(self.queue.len() <= self.pending.len(), "more commands are queued than pending");
        match self.queue.first() {
            Some(seq) => assert!(self.pending.contains_key(seq), "the queued command {seq} is not pending"),
            None => assert_eq!(self.queued_bytes, 0, "an empty queue has a size"),
        }
    }
}

/// Appends a protobuf varint field. The payload is framed manually because its commands are already encoded. A test checks that the result
/// matches [`crate::state::command::EntryPayload`].
fn put_field(data: &mut Vec<u8>, tag: u32, value: u64) {
    prost::encoding::encode_varint(u64::from(tag << 3), data);
    prost::encoding::encode_varint(value, data);
}

fn put_command(data: &mut Vec<u8>, seq: u64, body: &[u8]) {
    let seq_len = 1 + prost::encoding::encoded_len_varint(seq);
    prost::encoding::encode_varint(5 << 3 | 2, data);
    prost::encoding::encode_varint((seq_len + body.len()) as u64, data);
    put_field(data, 1, seq);
    data.extend_from_slice(body);
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;
    use crate::state::command::{EntryPayload, MemberUpdate, Put};

    fn proposal(key: &str, ttl_ticks: u64) -> (Proposal, Arc<Gate>) {
        let put = Put {
            key: Bytes::copy_from_slice(key.as_bytes()),
            value: Bytes::from_static(b"v"),
            ..Default::default()
        };
        let command = Command {
            seq: 0,
            idempotency: None,
            caller: None,
            body: Some(Body::Put(put)),
        };
        let gate = Arc::new(Gate::default());
        (Proposal::new(&command, 1, gate.clone(), ttl_ticks).unwrap(), gate)
    }

    fn unpack(data: &[u8]) -> (u64, Vec<u64>) {
        let payload = EntryPayload::decode(data).unwrap();
        assert_eq!((payload.member, payload.boot, payload.feature_level), (7, 3, 1));
        assert_eq!(payload.encoded_len(), data.len(), "the encoding must match prost's");
        for command in &payload.commands {
            assert!(matches!(&command.body, Some(Body::Put(put)) if &put.value[..] == b"v"));
        }
        (payload.low_water, payload.commands.iter().map(|command| command.seq).collect())
    }

    #[test]
    fn batch_of_commands_decodes_as_one_entry() {
        let mut proposals = Proposals::new(7, 3);
        for key in ["a", "b", "c"] {
            proposals.add(proposal(key, 10).0, 0);
        }
        let (data, seqs) = proposals.pack(1 << 20, 1, 0).unwrap();
        assert_eq!(unpack(&data), (1, vec![1, 2, 3]));
        assert_eq!(seqs, [1, 2, 3]);
        assert!(proposals.pack(1 << 20, 1, 0).is_none());
    }

    #[test]
    fn only_large_commands_fill_a_batch() {
        let mut proposals = Proposals::new(7, 3);
        proposals.add(proposal("a", 100).0, 0);
        assert!(!proposals.has_large_batch());
        let mut large = proposal("c", 100).0;
        large.body = vec![0; MIN_BATCH_BYTES].into();
        proposals.add(large, 0);
        assert!(proposals.has_large_batch());
    }

    #[test]
    fn an_entry_is_stamped_with_the_lowest_level_that_its_commands_need() {
        let dialled_by_tls = Command {
            body: Some(Body::MemberUpdate(MemberUpdate {
                id: 7,
                peer_url: Some("https://a:3380".into()),
                ..MemberUpdate::default()
            })),
            ..Command::default()
        };
        let failed = Proposal::new(&dialled_by_tls, 1, Arc::default(), 10).unwrap_err();
        assert_eq!((failed.needed, failed.cluster), (2, 1));

        let mut proposals = Proposals::new(7, 3);
        let mut level_of_next = |proposed: Vec<Proposal>| {
            for proposal in proposed {
                proposals.add(proposal, 0);
            }
            let (data, _) = proposals.pack(1 << 20, 1, 0).unwrap();
            EntryPayload::decode(&data[..]).unwrap().feature_level
        };
        let newer = || Proposal::new(&dialled_by_tls, 3, Arc::default(), 10).unwrap();
        let older = || proposal("a", 10).0;
        assert_eq!(level_of_next(vec![older()]), 1);
        assert_eq!(
            level_of_next(vec![older(), newer(), older()]),
            2,
            "the cluster's level 3 is not needed"
        );
        assert_eq!(level_of_next(vec![older()]), 1);
    }

    #[test]
    fn low_water_mark_is_the_oldest_pending_sequence() {
        let mut proposals = Proposals::new(7, 3);
        for key in ["a", "b", "c"] {
            proposals.add(proposal(key, 10).0, 0);
        }
        proposals.pack(1 << 20, 1, 0);
        proposals.settle(1);
        proposals.add(proposal("d", 10).0, 0);
        assert_eq!(unpack(&proposals.pack(1 << 20, 1, 0).unwrap().0), (2, vec![4]));
    }

    #[test]
    fn cancelling_and_proposing_are_mutually_exclusive() {
        let mut proposals = Proposals::new(7, 3);
        let (first, first_gate) = proposal("a", 10);
        let (second, second_gate) = proposal("b", 10);
        proposals.add(first, 0);
        proposals.add(second, 0);
        assert!(first_gate.cancel());
        assert_eq!(unpack(&proposals.pack(1 << 20, 1, 0).unwrap().0).1, [2]);
        assert!(!second_gate.cancel());
        assert!(first_gate.cancel());
    }

    #[test]
    fn rule_15_commands_keep_their_sequence_when_proposed_in_a_new_term() {
        let mut proposals = Proposals::new(7, 3);
        proposals.add(proposal("a", 100).0, 0);
        proposals.pack(1 << 20, 1, 0);
        proposals.requeue(1, 5, 20);
        assert!(proposals.pack(1 << 20, 1, 5).is_none());
        proposals.requeue(2, 6, 20);
        assert_eq!(unpack(&proposals.pack(1 << 20, 2, 6).unwrap().0).1, [1]);
        proposals.requeue(2, 26, 20);
        assert_eq!(unpack(&proposals.pack(1 << 20, 2, 26).unwrap().0).1, [1]);
    }

    #[test]
    fn no_proposal_outlives_its_deadline() {
        let mut proposals = Proposals::new(7, 3);
        proposals.add(proposal("a", 10).0, 0);
        proposals.pack(1 << 20, 1, 0);
        assert!(proposals.expire(9).is_empty());
        assert_eq!(proposals.expire(10), [1]);
        proposals.requeue(2, 30, 20);
        assert_eq!(proposals.queued(), 0);
    }

    #[test]
    fn entry_size_is_limited_except_for_a_single_large_command() {
        let mut proposals = Proposals::new(7, 3);
        for key in ["a", "b"] {
            proposals.add(proposal(key, 10).0, 0);
        }
        assert_eq!(proposals.pack(1, 1, 0).unwrap().1, [1]);
        assert_eq!(proposals.pack(1, 1, 0).unwrap().1, [2]);
    }

    #[test]
    fn cancelled_proposal_is_counted_until_the_next_tick() {
        let waiting = Arc::default();
        let mut proposals = Proposals::new(1, 1);
        let gates = [(); 2].map(|()| Arc::new(Gate::counted(&waiting)));
        let seqs = gates.clone().map(|gate| {
            let (proposal, _) = proposal("a", 1000);
            proposals.add(Proposal { gate, ..proposal }, 0)
        });
        assert!(gates[0].cancel());
        drop(gates);
        assert_eq!(waiting.load(Ordering::Relaxed), 2, "the table still holds both gates");
        assert_eq!(proposals.expire(1), [seqs[0]]);
        assert_eq!(waiting.load(Ordering::Relaxed), 1);
        proposals.settle(seqs[1]);
        assert_eq!(waiting.load(Ordering::Relaxed), 0);
    }
}

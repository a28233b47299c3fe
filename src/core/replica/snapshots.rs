//! Sending and installing snapshots, checkpoints and log compaction.

use std::collections::VecDeque;

use raft::eraftpb::{Message, MessageType, Snapshot};

use super::catch_up::CatchUp;
use super::checkpoint_schedule::{CheckpointSchedule, ENTRY_CHARGE, Since, UNLIMITED_ENTRIES};
use super::{ApplyJob, Checkpoint, CheckpointJob, Fatal, Job, LogJob, Options, Replica};
use crate::consensus::log::compaction_point;
use crate::consensus::{Input, LogIndex, LogSize, Persist, Tick};
use crate::state::SnapshotView;
use crate::wal::LogStart;

/// Maximum log size retained before a checkpoint for lagging followers, regardless of `raft.keep_entries`.
const MAX_KEPT_BYTES: u64 = 64 << 20;
/// Size of the committed entries that a member can lack without lagging. A witness retains that much even on a nearly full disk.
const MAX_LAG_BYTES: u64 = 16 << 20;
/// Replaces [`ENTRY_CHARGE`] for the retention of a witness. Its log needs less memory, and no snapshot can replace its entries.
const WITNESS_ENTRY_CHARGE: u64 = 64;

/// A snapshot that is available to followers.
struct Offer {
    index: LogIndex,
    view: SnapshotView,
    since_tick: Tick,
    streams: usize,
}

/// A snapshot installation in progress. Log writes are deferred until it completes.
struct Installing {
    persist: Persist,
    deferred: VecDeque<Persist>,
}

/// Snapshot and checkpoint state of a member.
pub(super) struct Snapshots<F> {
    offer: Option<Offer>,
    catch_up: CatchUp,
    is_view_requested: bool,
    /// A received snapshot that waits for the state machine to become idle.
    arrived: Option<(Message, F)>,
    /// A snapshot that was passed to Raft, which can accept or ignore it.
    received: Option<(LogStart, F)>,
    installing: Option<Installing>,
    /// A view for a checkpoint that waits until the log is durable up to its index.
    unsynced_view: Option<Box<SnapshotView>>,
    /// Index of the last checkpoint.
    durable_index: LogIndex,
    log_size: LogSize,
    schedule: CheckpointSchedule,
}

impl<F> Snapshots<F> {
    pub(super) fn new(durable_index: LogIndex, log_size: LogSize, options: &Options, state_bytes: u64, is_witness: bool) -> Snapshots<F> {
        let mut schedule = CheckpointSchedule::new(options.snapshot_entries, state_bytes);
        if is_witness {
            schedule.shorten_for_witness();
        }
        if options.store_survives_crashes {
            schedule.shorten_for_durable_store();
        }
        Snapshots {
            offer: None,
            catch_up: CatchUp::default(),
            is_view_requested: false,
            arrived: None,
            received: None,
            installing: None,
            unsynced_view: None,
            durable_index,
            log_size,
            schedule,
        }
    }

    /// `is_applying` is whether committed entries wait for the state machine.
    pub(super) fn assert_invariants(&self, is_applying: bool) {
        let stages = u8::from(self.arrived.is_some()) + u8::from(self.received.is_some()) + u8::from(self.installing.is_some());
        assert!(stages <= 1, "{stages} received snapshots are in progress");
        assert!(self.arrived.is_none() || is_applying, "a snapshot waits for an idle state machine");
        if let Some(installing) = &self.installing
            && let Some(next) = installing.deferred.front()
        {
            assert!(installing.persist.number < next.number, "a deferred write precedes its snapshot");
        }
    }
}

// ---- to followers

impl<F> Replica<F> {
    pub(super) fn send(&mut self, messages: Vec<Message>) {
        let is_snapshot = |message: &Message| message.get_msg_type() == MessageType::MsgSnapshot;
        if !messages.iter().any(is_snapshot) {
            if !messages.is_empty() {
                self.jobs.push(Job::Send(messages));
            }
            return;
        }
        let (snapshots, others) = messages.into_iter().partition::<Vec<_>, _>(is_snapshot);
        for message in snapshots {
            self.send_snapshot(message);
        }
        self.jobs.push(Job::Send(others));
    }

    fn send_snapshot(&mut self, message: Message) {
        let index = message.get_snapshot().get_metadata().index;
        match &mut self.snapshots.offer {
            Some(offer) if offer.index == index => {
                offer.streams += 1;
                self.snapshots.catch_up.begin_transfer(message.to, index, self.tick);
                let view = Box::new(offer.view.fork());
                self.jobs.push(Job::SendSnapshot { message, view });
            }
            // The offer was withdrawn, so Raft must retry. `handle_sent_snapshot` would wrongly decrement the current offer's stream count.
            _ => self.core.step(Input::SnapshotSent { to: message.to, ok: false }),
        }
    }

    pub(super) fn handle_sent_snapshot(&mut self, to: u64, ok: bool) {
        // A witness gets a snapshot every minute, which is not logged.
        let has_keys = !self.witnesses.end_transfer(to);
        if has_keys && ok {
            tracing::info!(peer = to, "sent a snapshot");
        }
        if has_keys && let Some(offer) = &mut self.snapshots.offer {
            offer.streams = offer.streams.saturating_sub(1);
            offer.since_tick = self.tick;
        }
        self.snapshots.catch_up.end_transfer(to, ok, self.tick);
        self.core.step(Input::SnapshotSent { to, ok });
    }

    /// Requests a view for a follower that needs compacted entries.
    pub(super) fn request_view(&mut self) {
        if !std::mem::replace(&mut self.snapshots.is_view_requested, true) {
            self.jobs.push(Job::Apply(ApplyJob::View { for_checkpoint: false }));
        }
    }

    pub(super) fn offer_snapshot(&mut self, view: SnapshotView) {
        self.snapshots.is_view_requested = false;
        let mut snapshot = Snapshot::default();
        let metadata = snapshot.mut_metadata();
        metadata.index = view.applied.index;
        metadata.term = view.applied.term;
        metadata.set_conf_state(view.applied.conf_state.clone());
        self.snapshots.offer = Some(Offer {
            index: view.applied.index,
            view,
            since_tick: self.tick,
            streams: 0,
        });
        self.core.step(Input::SnapshotOffered(Some(snapshot)));
    }

    fn withdraw_offer(&mut self) {
        if self.snapshots.offer.take().is_some() {
            self.core.step(Input::SnapshotOffered(None));
        }
    }

    pub(super) fn withdraw_old_offer(&mut self) {
        let (now, kept) = (self.tick, self.options.offer_ticks);
        let is_old = |offer: &Offer| offer.streams == 0 && now - offer.since_tick > kept;
        if self.snapshots.offer.as_ref().is_some_and(is_old) {
            self.withdraw_offer();
        }
    }

    /// Ends the retention of entries for the receivers of snapshots. Beyond the size of the state, a new snapshot is cheaper.
    pub(super) fn follow_catch_up(&mut self) {
        if self.snapshots.catch_up.is_empty() {
            return;
        }
        let peers = if self.leads() { self.progress() } else { Vec::new() };
        let (max_bytes, is_disk_full) = (MAX_KEPT_BYTES.max(self.reader.logical_bytes()), self.observed.is_disk_full);
        let Snapshots { catch_up, log_size, .. } = &mut self.snapshots;
        let is_affordable = |index| !is_disk_full && log_size.bytes_after(index) <= max_bytes;
        for peer in catch_up.update(&peers, self.tick, is_affordable) {
            tracing::warn!(
                peer,
                max_bytes,
                is_disk_full,
                "cannot retain the Raft log after the snapshot of a peer, which may need another snapshot. Free disk space or reduce the writes"
            );
        }
    }
}

// ---- from a leader

impl<F> Replica<F> {
    pub(super) fn handle_received_snapshot(&mut self, message: Message, file: F) {
        let snapshots = &mut self.snapshots;
        if snapshots.installing.is_some() || snapshots.received.is_some() || snapshots.arrived.is_some() {
            self.jobs.push(Job::Checkpoint(CheckpointJob::Remove(file)));
            return;
        }
        snapshots.arrived = Some((message, file));
        self.take_arrived_snapshot();
    }

    /// Passes a received snapshot to Raft once all committed entries are applied.
    pub(super) fn take_arrived_snapshot(&mut self) {
        if self.core.is_applying() && !mutant!(InstallInFront) {
            return;
        }
        let Some((message, file)) = self.snapshots.arrived.take() else {
            return;
        };
        let metadata = message.get_snapshot().get_metadata();
        let start = LogStart {
            index: metadata.index,
            term: metadata.term,
        };
        self.snapshots.received = Some((start, file));
        self.core.step(Input::Message(message));
    }

    /// Removes the file of a snapshot that Raft ignored because it is older than the local state.
    pub(super) fn drop_ignored_snapshot(&mut self) {
        if let Some((_, file)) = self.snapshots.received.take() {
            self.jobs.push(Job::Checkpoint(CheckpointJob::Remove(file)));
        }
    }

    pub(super) fn persist(&mut self, unit: Persist) {
        self.snapshots.log_size.note(&unit.entries);
        if let Some(installing) = &mut self.snapshots.installing {
            installing.deferred.push_back(unit);
            return;
        }
        let Some(start) = unit.snapshot else {
            self.jobs.push(Job::Log(LogJob::Persist(unit)));
            return;
        };
        match self.snapshots.received.take() {
            Some((received, file)) if received == start => {
                let persist = self.clear_log_first(unit);
                self.jobs.push(Job::Apply(ApplyJob::Install { file, start }));
                self.snapshots.installing = Some(Installing {
                    persist,
                    deferred: VecDeque::new(),
                });
            }
            other => {
                let received = other.map(|(start, _)| start);
                self.jobs.push(Job::Stop(Fatal::new(format!(
                    "Raft installs snapshot {start:?}, but {received:?} was received"
                ))));
            }
        }
    }

    /// Injected bug for the simulation: resets the log before the snapshot is installed.
    fn clear_log_first(&mut self, unit: Persist) -> Persist {
        if !mutant!(ClearLogFirst) {
            return unit;
        }
        let number = unit.number;
        self.jobs.push(Job::Log(LogJob::Persist(unit)));
        Persist {
            number,
            ..Persist::default()
        }
    }

    /// Resets the log after the snapshot is durably installed (rule 11).
    pub(super) fn handle_installed_snapshot(&mut self, start: LogStart) {
        let Some(installing) = self.snapshots.installing.take() else {
            return;
        };
        if !self.core.is_witness(self.options.id) {
            tracing::info!(index = start.index, term = start.term, "installed a snapshot from the leader");
        }
        // The offered view belongs to the replaced state and is no longer readable.
        self.withdraw_offer();
        if self.snapshots.unsynced_view.take().is_some() {
            self.snapshots.schedule.end(None, self.now_ms);
        }
        self.snapshots.durable_index = start.index;
        self.snapshots.log_size.forget(start.index);
        // Older snapshots are obsolete and use disk space that the next snapshot needs.
        self.jobs.push(Job::Checkpoint(CheckpointJob::RemoveOlder(start.index)));
        let state_bytes = self.checkpoint_bytes();
        self.snapshots.schedule.installed(state_bytes);
        self.jobs.push(Job::Log(LogJob::Persist(installing.persist)));
        for unit in installing.deferred {
            self.persist(unit);
        }
        self.core.step(Input::Applied {
            index: start.index,
            cluster_time_ms: 0,
            settled: Vec::new(),
        });
    }
}

// ---- checkpoints and the log

impl<F> Replica<F> {
    /// Whether a member whose log ends at `match_index` lacks more than [`MAX_LAG_BYTES`] of the committed entries in the local log.
    pub(super) fn lacks_many_bytes(&self, match_index: LogIndex, commit_index: LogIndex) -> bool {
        let size = &self.snapshots.log_size;
        size.bytes_after(match_index) > size.bytes_after(commit_index) + MAX_LAG_BYTES
    }

    /// Estimates the snapshot size. Returns 0 for a store that only needs a sync.
    fn checkpoint_bytes(&self) -> u64 {
        match self.options.store_survives_crashes {
            true => 0,
            false => self.reader.logical_bytes(),
        }
    }

    /// Starts a checkpoint if one is due.
    pub(super) fn maybe_make_checkpoint(&mut self) {
        let state_bytes = self.reader.logical_bytes();
        let snapshots = &mut self.snapshots;
        let members = self.reader.members();
        let position = members.iter().position(|member| member.id == self.options.id);
        snapshots.schedule.stagger(position.unwrap_or(0), members.len());
        let since = Since {
            entries: self.reader.applied_index().saturating_sub(snapshots.durable_index),
            log_bytes: snapshots.log_size.bytes_after(snapshots.durable_index),
            state_bytes,
        };
        if snapshots.installing.is_none() && snapshots.schedule.is_due(since, self.observed.is_disk_full, self.now_ms) {
            snapshots.schedule.begin(state_bytes, self.now_ms);
            self.jobs.push(Job::Apply(ApplyJob::View { for_checkpoint: true }));
        }
    }

    pub(super) fn queue_checkpoint(&mut self, view: Box<SnapshotView>) {
        self.snapshots.unsynced_view = Some(view);
    }

    /// Writes the queued checkpoint once the log is durable up to its index (rule 7).
    ///
    /// Skips the checkpoint if the removal of this member has raised the feature level above its own. The member could not restart from
    /// such a snapshot, and the old configuration may still need its vote.
    pub(super) fn write_synced_checkpoint(&mut self) {
        let is_synced = |view: &mut Box<SnapshotView>| view.applied.index <= self.core.view().persisted_index;
        let Some(view) = self.snapshots.unsynced_view.take_if(is_synced) else {
            return;
        };
        if self.reader.feature_level() > self.options.feature_level && self.reader.removed().contains(&self.options.id) {
            return self.handle_checkpoint(None);
        }
        self.jobs.push(Job::Checkpoint(CheckpointJob::Make(view)));
    }

    /// Records the result of a checkpoint and compacts the log on success.
    pub(super) fn handle_checkpoint(&mut self, checkpoint: Option<Checkpoint>) {
        let bytes = checkpoint.map(|checkpoint| checkpoint.bytes);
        self.snapshots.schedule.end(bytes, self.now_ms);
        if let Some(Checkpoint { index, .. }) = checkpoint {
            self.snapshots.durable_index = self.snapshots.durable_index.max(index);
            self.compact_log();
        }
    }

    /// Compacts the log up to the last checkpoint, but not beyond a snapshot that is offered or being installed.
    ///
    /// On a nearly full disk, no entries are retained and lagging followers get a snapshot. Writes may be waiting for that space, and
    /// without writes no later compaction would be triggered. A witness cannot send a snapshot, so it always retains entries.
    pub(super) fn compact_log(&mut self) {
        let snapshots = &mut self.snapshots;
        let index = snapshots.durable_index;
        let offered = snapshots.offer.as_ref().map(|offer| offer.index);
        let offered = offered.into_iter().chain(snapshots.catch_up.needed_after()).min();
        let charge = if self.options.keep_entries < UNLIMITED_ENTRIES {
            0
        } else if self.core.is_witness(self.options.id) {
            WITNESS_ENTRY_CHARGE
        } else {
            ENTRY_CHARGE
        };
        let (keep_entries, by_bytes) = match self.observed.is_disk_full {
            true if self.core.is_witness(self.options.id) => {
                (self.options.keep_entries, snapshots.log_size.keep_after(index, MAX_LAG_BYTES))
            }
            true => (0, index),
            false => (
                self.options.keep_entries,
                snapshots.log_size.keep_charged_after(index, MAX_KEPT_BYTES, charge),
            ),
        };
        let keep_from = compaction_point(index, keep_entries, by_bytes, offered);
        let Some(term) = self.core.term_at(keep_from) else { return };
        if keep_from <= self.core.view().log_start.index {
            return;
        }
        let to = LogStart { index: keep_from, term };
        snapshots.log_size.forget(to.index);
        self.core.step(Input::Compacted(to));
        self.jobs.push(Job::Log(LogJob::Compact(to)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::consensus::{self};
    use crate::kv_store::MemoryStore;
    use crate::replica::reconcile::conf_change;
    use crate::replica::{Advertised, AdvertisedInfo, ApplyProgress, Event};
    use crate::state::State;
    use crate::state::auth::command::AuthCommand;
    use crate::state::command::{Body, Command, EntryPayload, MemberRecord, MembershipChange};
    use raft::eraftpb::{ConfState, Entry, EntryType};
    use std::sync::Arc;

    fn conf_state() -> ConfState {
        ConfState::from((vec![1, 2], vec![]))
    }

    /// Member 1 of two, with an empty log.
    fn follower() -> Replica<&'static str> {
        let options = consensus::Options {
            id: 1,
            boot: 1,
            heartbeat_ticks: 1,
            election_ticks: 1_000,
            max_inflight: 8,
            max_message_bytes: 1 << 20,
            linger_ticks: 100,
            max_unapplied_bytes: 1 << 20,
            batch_delay_ms: 2,
            seed: 1,
            witness: false,
        };
        let core = consensus::fuzzing::bootstrapped(options, conf_state()).unwrap();
        let options = Options {
            id: 1,
            boot: 1,
            incarnation: 1,
            feature_level: 1,
            tick_ms: 10,
            heartbeat_ticks: 1,
            election_ticks: 1_000,
            snapshot_entries: 1_000,
            keep_entries: 0,
            offer_ticks: 100,
            store_survives_crashes: false,
            applies_unsynced: true,
            retain_history_ms: 1_000,
            retain_small_history_ms: 1_000,
            retain_revisions: 1_000,
            compaction_interval_ms: 0,
            retain_idempotency_ms: 1_000,
            own: AdvertisedInfo {
                name: "one".into(),
                client_url: "http://127.0.0.1:2".into(),
                peer_url: None,
            },
            advertised: Advertised::default(),
        };
        let state = State::open(Arc::new(MemoryStore::new())).unwrap();
        Replica::new(core, state.reader(), options, 1)
    }

    fn from_leader(kind: MessageType) -> Message {
        let mut message = Message {
            from: 2,
            to: 1,
            term: 2,
            ..Message::default()
        };
        message.set_msg_type(kind);
        message
    }

    /// Drains the replica and completes log jobs immediately. Returns the entries and snapshots for the state machine.
    fn for_the_state(replica: &mut Replica<&'static str>) -> Vec<String> {
        let mut wanted = Vec::new();
        loop {
            let mut jobs = Vec::new();
            replica.drain(&mut jobs);
            if jobs.is_empty() {
                return wanted;
            }
            for job in jobs {
                if let Job::Log(LogJob::Persist(unit)) = &job {
                    replica.step(Event::Persisted(unit.number));
                }
                if let Job::Apply(ApplyJob::Entries(entries)) = &job {
                    wanted.extend(entries.iter().map(|entry| format!("entry {}", entry.index)));
                }
                if let Job::Apply(ApplyJob::Install { start, .. }) = &job {
                    wanted.push(format!("snapshot {}", start.index));
                }
            }
        }
    }

    /// If the snapshot were installed first, entries that it already contains would be applied again.
    #[test]
    fn snapshot_waits_for_unapplied_entries() {
        let mut replica = follower();
        let mut append = from_leader(MessageType::MsgAppend);
        (append.index, append.log_term, append.commit) = (1, 1, 2);
        append.set_entries(
            vec![Entry {
                index: 2,
                term: 2,
                ..Entry::default()
            }]
            .into(),
        );
        replica.step(Event::Message(append));
        assert_eq!(for_the_state(&mut replica), ["entry 2"]);

        let mut message = from_leader(MessageType::MsgSnapshot);
        let metadata = message.mut_snapshot().mut_metadata();
        (metadata.index, metadata.term) = (5, 2);
        metadata.set_conf_state(conf_state());
        replica.step(Event::SnapshotReceived { message, file: "received" });
        assert!(for_the_state(&mut replica).is_empty());

        replica.step(Event::Applied(ApplyProgress {
            index: 2,
            ..ApplyProgress::default()
        }));
        assert_eq!(for_the_state(&mut replica), ["snapshot 5"]);
    }

    #[cfg(feature = "mutants")]
    #[test]
    #[ignore = "special: scripts/simulate --mutants"]
    #[should_panic(expected = "for_the_state(&mut replica).is_empty()")]
    fn snapshot_in_front_of_unapplied_entries_is_found() {
        crate::testing::mutants::switch(Some(crate::testing::mutants::Mutant::InstallInFront));
        snapshot_waits_for_unapplied_entries();
    }

    #[test]
    #[cfg(debug_assertions)]
    #[should_panic(expected = "a snapshot waits for an idle state machine")]
    fn step_detects_wrong_bookkeeping() {
        let mut replica = follower();
        replica.snapshots.arrived = Some((from_leader(MessageType::MsgSnapshot), "forgotten"));
        replica.step(Event::Unreachable(2));
    }

    #[test]
    fn commit_is_unannounced_until_an_idle_follower_gets_it() {
        use MessageType::{MsgAppendResponse, MsgRequestPreVoteResponse, MsgRequestVoteResponse};
        let mut replica = follower();
        replica.core.step(Input::Campaign);
        for kind in [MsgRequestPreVoteResponse, MsgRequestVoteResponse, MsgAppendResponse] {
            assert!(replica.batch_deadline_ms().is_none());
            let mut responses = [Message {
                index: 2,
                ..from_leader(kind)
            }];
            follower().core.mark_idle(&mut responses, || false);
            replica.step(Event::Message(responses[0].clone()));
            for_the_state(&mut replica);
        }
        assert!(replica.batch_deadline_ms().is_some());
        replica.set_now(replica.batch_deadline_ms().unwrap());
        for_the_state(&mut replica);
        assert!(replica.batch_deadline_ms().is_none());
    }

    #[test]
    fn acknowledgement_is_idle_only_without_a_watch() {
        for (has_watch, mark) in [(false, 1), (true, 0)] {
            let mut replica = follower();
            let filter = crate::state::watch::WatchFilter::of(crate::state::command::KeySpan::prefix(b"k"));
            let _watch = has_watch.then(|| replica.reader.watch(filter, replica.reader.revision()).unwrap());
            replica.step(Event::Message(Message {
                index: 1,
                log_term: 1,
                ..from_leader(MessageType::MsgAppend)
            }));
            let mut jobs = drain(&mut replica);
            replica.step(Event::Persisted(1));
            jobs.extend(drain(&mut replica));
            assert!(jobs.iter().any(|job| matches!(job, Job::Send(sent) if sent[0].commit_term == mark)));
        }
    }

    fn drain(replica: &mut Replica<&'static str>) -> Vec<Job<&'static str>> {
        let mut jobs = Vec::new();
        replica.drain(&mut jobs);
        jobs
    }

    /// Sends a committed entry that follows `index`.
    fn append(replica: &mut Replica<&'static str>, index: u64, data: Vec<u8>) {
        let mut append = from_leader(MessageType::MsgAppend);
        (append.index, append.log_term, append.commit) = (index, index.min(2), index + 1);
        append.mut_entries().push(Entry {
            index: index + 1,
            term: 2,
            data: data.into(),
            ..Entry::default()
        });
        replica.step(Event::Message(append));
    }

    /// A follower that has synced its term and entry 2.
    fn synced_follower() -> Replica<&'static str> {
        let mut replica = follower();
        append(&mut replica, 1, Vec::new());
        assert_eq!(for_the_state(&mut replica), ["entry 2"]);
        replica
    }

    fn finish_syncs(replica: &mut Replica<&'static str>, jobs: &[Job<&'static str>]) {
        for job in jobs {
            if let Job::Log(LogJob::Persist(unit)) = job {
                replica.step(Event::Persisted(unit.number));
            }
        }
    }

    #[test]
    fn lag_is_measured_in_bytes() {
        let mut replica = synced_follower();
        append(&mut replica, 2, vec![0; MAX_LAG_BYTES as usize]);
        drain(&mut replica);
        assert!(replica.lacks_many_bytes(2, 3));
        assert!(!replica.lacks_many_bytes(3, 3));
        assert!(!replica.lacks_many_bytes(1, 2), "the large entry is not committed");
    }

    #[test]
    fn rule_28_leader_retains_the_entries_for_a_member_that_installs_a_snapshot() {
        let mut replica = synced_follower();
        (2..8).for_each(|index| append(&mut replica, index, Vec::new()));
        for_the_state(&mut replica);
        replica.step(Event::Applied(ApplyProgress {
            index: 8,
            ..ApplyProgress::default()
        }));
        replica.core.step(Input::Campaign);
        for kind in [MessageType::MsgRequestPreVoteResponse, MessageType::MsgRequestVoteResponse] {
            replica.step(Event::Message(Message {
                term: 3,
                ..from_leader(kind)
            }));
            for_the_state(&mut replica);
        }
        let mut view = State::open(Arc::new(MemoryStore::new())).unwrap().snapshot_view();
        view.applied.index = 4;
        replica.offer_snapshot(view);
        let mut message = Message {
            to: 2,
            ..Message::default()
        };
        message.mut_snapshot().mut_metadata().index = 4;
        replica.send_snapshot(message);
        replica.tick += 10;
        replica.handle_sent_snapshot(2, true);
        let mut start_after = |ticks| {
            replica.tick += ticks;
            replica.withdraw_old_offer();
            replica.follow_catch_up();
            replica.handle_checkpoint(Some(Checkpoint { index: 8, bytes: 0 }));
            drain(&mut replica);
            replica.view().log_start.index
        };
        assert_eq!(start_after(200), 4, "the offer has expired");
        assert_eq!(start_after(200), 8, "the member counts as down");
    }

    #[test]
    fn rule_7_checkpoint_waits_for_the_sync_of_its_entries() {
        let mut replica = synced_follower();
        append(&mut replica, 2, Vec::new());
        let jobs = drain(&mut replica);
        assert!(jobs.iter().any(|job| matches!(job, Job::Apply(ApplyJob::Entries(_)))));
        let mut view = Box::new(State::open(Arc::new(MemoryStore::new())).unwrap().snapshot_view());
        view.applied.index = 3;
        replica.step(Event::View {
            view,
            for_checkpoint: true,
        });
        let is_checkpoint = |job: &Job<&str>| matches!(job, Job::Checkpoint(CheckpointJob::Make(_)));
        assert!(!drain(&mut replica).iter().any(is_checkpoint));
        finish_syncs(&mut replica, &jobs);
        assert!(drain(&mut replica).iter().any(is_checkpoint));
    }

    /// The member could not restart from the checkpoint, and its peer may not have learned of the removal.
    #[test]
    fn member_writes_no_checkpoint_after_its_removal_has_raised_the_feature_level() {
        let record = |id: u64| MemberRecord {
            id,
            peer_url: format!("http://10.0.0.{id}:3380"),
            feature_level: id as u32,
            ..MemberRecord::default()
        };
        let mut state = State::open(Arc::new(MemoryStore::new())).unwrap();
        state.bootstrap(1, &[record(1), record(2)]).unwrap();
        let mut replica = synced_follower();
        replica.reader = state.reader();
        let mut writes_checkpoint = |state: &State| {
            replica.queue_checkpoint(Box::new(state.snapshot_view()));
            replica.write_synced_checkpoint();
            replica
                .jobs
                .drain(..)
                .any(|job| matches!(job, Job::Checkpoint(CheckpointJob::Make(_))))
        };
        assert!(writes_checkpoint(&state));

        let removal = conf_change(&MembershipChange {
            remove: vec![1],
            ..MembershipChange::default()
        });
        let entry = Entry {
            entry_type: EntryType::EntryConfChangeV2,
            index: 2,
            term: 2,
            data: protobuf::Message::write_to_bytes(&removal).unwrap().into(),
            ..Entry::default()
        };
        state.finish_conf(&entry, ConfState::from((vec![2], vec![]))).unwrap();
        assert_eq!(state.reader().feature_level(), 2);
        assert!(!writes_checkpoint(&state));
    }

    #[test]
    fn rule_31_authentication_change_is_applied_only_after_its_sync() {
        let command = Command {
            body: Some(Body::Auth(AuthCommand::default())),
            ..Command::default()
        };
        let payload = EntryPayload {
            commands: vec![command],
            ..EntryPayload::default()
        };
        let mut replica = synced_follower();
        append(&mut replica, 2, prost::Message::encode_to_vec(&payload));
        let jobs = drain(&mut replica);
        assert!(!jobs.iter().any(|job| matches!(job, Job::Apply(_))));
        finish_syncs(&mut replica, &jobs);
        assert_eq!(for_the_state(&mut replica), ["entry 3"]);
    }
}

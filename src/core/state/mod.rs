//! The replicated state machine. PURE: no sockets, clocks, disks, threads, global RNG or unordered map iteration. A result depends only on
//! the command, its stamp and the previous state (rule 12).
//!
//! The apply thread owns [`State`]. [`StateReader`] is a cheap, shared read handle.
//!
//! The groups, lowest layer first. `tests/architecture/main.rs` lists the few imports from a higher layer.
//! - [`work`]: a counter for the tests of costs
//! - `error`: local failures
//! - `log`: [commands](command), their [`facts`], [feature levels](level) and [results](outcome)
//! - [`auth`]: users, roles and tokens
//! - `tables`: sessions, idempotency records, leases, members, quotas and the meta record
//! - `mvcc`: keys and their history
//! - `core`: the in-memory tables as one value
//! - [`watch`]: event delivery
//! - `shared`: the state that is published to readers
//! - `read`: [reads](reader)
//! - `apply`: command execution
//! - `snapshot`: the state as a sequence of records

mod apply;
pub mod auth;
mod core;
mod error;
pub mod fuzzing;
mod log;
mod mvcc;
mod read;
mod shared;
mod snapshot;
mod tables;
pub mod watch;
pub mod work;

use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use protobuf::Message as ProtobufMessage;
use raft::eraftpb::ConfChangeSingle;
use raft::eraftpb::{ConfChange, ConfChangeV2, ConfState, Entry, EntryType};

use self::apply::{Batch, Gathered};
use self::auth::AccountChange;
use self::core::Core;
pub use self::error::StateError;
use self::log::command::{FEATURE_LEVEL, HashReport, MemberRecord, MembershipChange};
use self::log::outcome::{CommandError, CommandResult, ConflictCode, Success};
pub use self::log::run::run_length;
pub use self::log::{LogPosition, command, compression, facts, level, outcome};
pub(crate) use self::log::{ProposalId, probe};
use self::mvcc::counts::Counts;
use self::mvcc::gc::Cursor;
pub use self::mvcc::txn::{DEFAULT_GET_LIMIT, RESPONSE_OVERHEAD};
pub use self::read::reader::{Pin, StateReader};
pub use self::read::{folders, history, listing, quota, reader, usage};
use self::shared::{Published, StateShared};
pub use self::snapshot::export::{HistoryEntry, StateExport};
pub use self::snapshot::import::{ImportError, RowEncoder, StateImport};
pub use self::snapshot::new_cluster::LiveVersions;
pub use self::snapshot::tally::ContentTally;
pub use self::snapshot::view::{Record, SnapshotView};
use self::tables::divergence::Due;
pub use self::tables::lease::LeaseChange;
use self::tables::member::conflict;
pub use self::tables::meta::ASSIGNED_LEASE_IDS;
use self::tables::meta::ConfRecord;
pub use self::tables::{divergence, lease};
use crate::kv_store::{KvStore, WriteBatch};
use crate::resources::disk::can_garbage_wait;

/// Number of changed records above which a write reports progress.
const MAX_WRITE_OPS: usize = 16_384;

/// Changes of the store after which a batch takes no further entry. A put has two.
pub const MAX_BATCH_RECORDS: usize = 16_384;

/// Result of validating a configuration entry.
#[derive(Debug, Clone, PartialEq)]
pub enum ConfDecision {
    /// Pass this change to Raft's `apply_conf_change`, then call [`State::finish_conf`] with the resulting `ConfState`.
    Apply(ConfChangeV2),
    /// The change is rejected. Skip Raft and call `finish_conf` with the unchanged `ConfState`.
    Refuse,
}

/// The write side of the state machine.
pub struct State {
    store: Arc<dyn KvStore>,
    core: Core,
    shared: Arc<StateShared>,
    garbage: Cursor,
    /// The size of the store when the oldest uncollected garbage appeared.
    bytes_with_garbage: Option<u64>,
    change_count: usize,
    lease_changes: Vec<LeaseChange>,
    account_changes: Vec<AccountChange>,
    hash_report: Option<Due>,
}

/// A decoded and validated configuration entry.
struct Conf {
    raft_change: ConfChangeV2,
    change: MembershipChange,
    verdict: Result<(), CommandError>,
}

impl State {
    /// Loads the state from a store. An empty store yields an uninitialized state (applied index 0, revision 1).
    pub fn open(store: Arc<dyn KvStore>) -> Result<State, StateError> {
        State::open_as(store, FEATURE_LEVEL)
    }

    /// Like [`open`](Self::open), for a build with feature level `own`. Tests use it to emulate other releases.
    pub fn open_as(store: Arc<dyn KvStore>, own: u32) -> Result<State, StateError> {
        let mut core = Core::load(&*store, own)?;
        let garbage = Cursor::load(&*store)?;
        let hash_report = Due::load(&*store)?;
        let counts = Counts::load(&*store, &core.meta)?;
        let shared = Arc::new(StateShared::new(store, counts, published(&mut core)));
        Ok(State {
            store: shared.store.clone(),
            core,
            shared,
            garbage,
            bytes_with_garbage: None,
            change_count: 0,
            lease_changes: Vec::new(),
            account_changes: Vec::new(),
            hash_report,
        })
    }

    /// Reloads the state after a snapshot was installed. Existing readers, watchers and waiters see the new state. A watcher whose position
    /// is no longer in the history gets `Compacted`. A witness discards the keys of a complete snapshot.
    pub fn reload(&mut self) -> Result<(), StateError> {
        let is_witness = self.core.meta.witness;
        self.load_again()?;
        match (is_witness, self.core.meta.witness) {
            (true, false) => self.make_witness(),
            (false, true) => Err(StateError::Corrupt("the snapshot belongs to a witness and contains no keys".into())),
            (true, true) | (false, false) => Ok(()),
        }
    }

    fn load_again(&mut self) -> Result<(), StateError> {
        self.core = Core {
            own_id: self.core.own_id,
            ..Core::load(&*self.store, self.core.own_level)?
        };
        self.garbage = Cursor::load(&*self.store)?;
        self.bytes_with_garbage = None;
        self.lease_changes.clear();
        self.account_changes.clear();
        self.hash_report = Due::load(&*self.store)?;
        self.shared.counts.replace(Counts::load(&*self.store, &self.core.meta)?);
        self.shared.republish(published(&mut self.core));
        Ok(())
    }

    /// Must be called before the store is cleared for a snapshot. Until [`reload`](Self::reload), reads fail with [`StateError::Replaced`]
    /// instead of returning partial data.
    pub fn begin_replacement(&mut self) {
        self.shared.begin_replacement();
    }

    /// Initializes an empty state identically on all initial members: applied index 1, term 1, and `members` in their target roles.
    pub fn bootstrap(&mut self, cluster_id: u64, members: &[MemberRecord]) -> Result<(), StateError> {
        if self.core.meta.applied_index != 0 {
            return Err(StateError::Corrupt("cannot bootstrap a state that is not empty".into()));
        }
        let conf = ConfRecord::of_members(members)?;
        let meta = &mut self.core.meta;
        (meta.applied_index, meta.applied_term, meta.cluster_id) = (1, 1, cluster_id);
        meta.conf = conf;
        self.core.members.insert_initial(members);
        self.core.raise_feature_level();
        self.commit(Gathered::default(), None)
    }

    /// Sets the ID of the local member.
    pub fn set_member(&mut self, id: u64) {
        self.core.own_id = id;
    }

    /// Skips all commands after the one that creates `revision`, also within an entry. The state can then only become
    /// [a new cluster](Self::force_new_cluster).
    pub fn stop_at_revision(&mut self, revision: u64) {
        self.core.last_revision = revision;
    }

    /// Revokes all tokens before the state is used for [a new cluster](Self::force_new_cluster).
    pub fn forget_tokens(&mut self) {
        self.core.forget_tokens();
    }

    /// Returns the applied log position.
    pub fn applied(&self) -> LogPosition {
        let meta = &self.core.meta;
        LogPosition {
            index: meta.applied_index,
            term: meta.applied_term,
            conf_state: (&meta.conf).into(),
        }
    }

    /// Applies consecutive normal entries, including empty entries, in one atomic batch with the new applied index and term. Publishes the
    /// revisions to readers and watchers and returns the results in order. A duplicate command has a result (the recorded result or
    /// `CommandError::AlreadyApplied`) only if its caller may still be waiting.
    ///
    /// Entries at or below the applied index are skipped. After an error, the state is unusable and the member must stop.
    pub fn apply(&mut self, entries: &[Entry]) -> Result<Vec<(ProposalId, CommandResult)>, StateError> {
        self.apply_watched(entries, &|| {})
    }

    /// Like [`apply`](Self::apply), but calls `pulse` before each command and within large commands, so that a watchdog can see progress in a slow batch.
    pub fn apply_watched(&mut self, entries: &[Entry], pulse: &dyn Fn()) -> Result<Vec<(ProposalId, CommandResult)>, StateError> {
        self.apply_within(entries, usize::MAX, pulse)
    }

    /// Like [`apply_watched`](Self::apply_watched), but stops after the entry with which the batch reaches `max_records` changes of the store.
    pub fn apply_within(
        &mut self,
        entries: &[Entry],
        max_records: usize,
        pulse: &dyn Fn(),
    ) -> Result<Vec<(ProposalId, CommandResult)>, StateError> {
        let mut results = Vec::new();
        let mut due = None;
        let mut batch = Batch::new(&*self.store, &self.shared.counts, &mut self.core, pulse);
        for entry in entries {
            if entry.index <= batch.core.meta.applied_index {
                continue;
            }
            check_next(batch.core.meta.applied_index, entry)?;
            if entry.get_entry_type() != EntryType::EntryNormal {
                return Err(StateError::Corrupt(format!(
                    "entry {} is a configuration change where none is expected",
                    entry.index
                )));
            }
            batch.apply_entry(entry, &mut results)?;
            due = batch.core.pass(entry).or(due);
            if batch.record_count() >= max_records {
                break;
            }
        }
        let mut gathered = batch.finish();
        self.account_changes = std::mem::take(&mut gathered.accounts);
        self.commit_watched(gathered, due, pulse)?;
        Ok(results)
    }

    /// Writes the batch together with all modified tables and publishes it. `due` is the new local hash report, if any.
    fn commit(&mut self, gathered: Gathered, due: Option<Due>) -> Result<(), StateError> {
        self.commit_watched(gathered, due, &|| {})
    }

    fn commit_watched(&mut self, gathered: Gathered, due: Option<Due>, pulse: &dyn Fn()) -> Result<(), StateError> {
        let Gathered {
            mut write, events, lives, ..
        } = gathered;
        self.change_count = events.len();
        (self.shared).count_changes(events.len(), lives.iter().filter(|life| !life.begins).count());
        if let Some(due) = due {
            due.store(&mut write);
            self.hash_report = Some(due);
        }
        let core = &mut self.core;
        core.sessions.store(&mut write);
        let boots = core.sessions.changed_boots();
        let has_samples = core.samples.store(&mut write);
        let has_leases = core.leases.store(&mut write);
        let has_idempotency = core.idempotency.store(&mut write);
        let has_members = core.members.store(&mut write);
        core.auth.store(&mut write);
        let has_reports = core.reports.store(&mut write);
        let has_quotas = core.quotas.store(&mut write);
        core.meta.store(&mut write);
        write_watched(&*self.store, write, pulse)?;
        self.shared.counts.advance(&*self.store, core.meta.revision, &lives)?;
        self.lease_changes = core.leases.take_changes();
        self.shared.publish(
            |published| {
                if published.meta.conf != core.meta.conf {
                    published.conf_state = Arc::new((&core.meta.conf).into());
                }
                published.meta.clone_from(&core.meta);
                if has_samples {
                    published.samples.clone_from(&core.samples);
                }
                if has_leases {
                    published.leases.clone_from(&core.leases);
                }
                if has_idempotency {
                    published.idempotency = core.idempotency.metrics();
                }
                if !core.auth.meta.enabled && (has_idempotency || published.auth.meta != core.auth.meta) {
                    published.record_owners.clone_from(&core.idempotency.owners);
                }
                if has_members {
                    published.members.clone_from(&core.members);
                }
                // Compare the metadata, because it can change without a stored record. The clone is cheap, since the maps share memory.
                if published.auth.meta != core.auth.meta {
                    published.auth.clone_from(&core.auth);
                }
                if has_reports {
                    published.reports.clone_from(&core.reports);
                }
                if has_quotas {
                    published.quotas.clone_from(&core.quotas);
                }
                if let Some(boots) = boots {
                    published.boots = boots;
                }
            },
            events,
        );
        self.shared.counts.copy_if_due(&*self.store, &core.meta, 0)
    }

    /// Validates a configuration entry, including the empty entry that leaves a joint configuration.
    pub fn begin_conf(&mut self, entry: &Entry) -> Result<ConfDecision, StateError> {
        let conf = self.look_at_conf(entry)?;
        Ok(match conf.verdict {
            Ok(()) => ConfDecision::Apply(conf.raft_change),
            Err(_) => ConfDecision::Refuse,
        })
    }

    fn look_at_conf(&self, entry: &Entry) -> Result<Conf, StateError> {
        check_next(self.core.meta.applied_index, entry)?;
        let raft_change = decode_conf(entry)?;
        let change = membership_of(&raft_change);
        if let Some(change) = &change {
            self.core
                .check_known(entry.index, change.feature_level, change, &raft_change.context)?;
        }
        let conf = &self.core.meta.conf;
        let verdict = match &change {
            _ if raft_change.leave_joint() && conf.is_joint() => Ok(()),
            _ if raft_change.leave_joint() => conflict(ConflictCode::UnsafeChange, "there is no joint configuration to leave"),
            None => conflict(ConflictCode::UnsafeChange, "the configuration change contains no membership data"),
            Some(change) => self.core.members.check(&self.core.meta, &raft_change, change),
        };
        Ok(Conf {
            raft_change,
            change: change.unwrap_or_default(),
            verdict,
        })
    }

    /// Completes [`begin_conf`](Self::begin_conf) by writing the members, `ConfState` and applied index in one batch. Returns `None` if no
    /// caller is waiting (proposer 0).
    pub fn finish_conf(&mut self, entry: &Entry, conf_state: ConfState) -> Result<Option<(ProposalId, CommandResult)>, StateError> {
        let Conf {
            raft_change,
            change,
            verdict,
        } = self.look_at_conf(entry)?;
        let core = &mut self.core;
        core.advance_time(entry);
        if verdict.is_ok() {
            core.meta.conf = ConfRecord::from(&conf_state);
            core.change_members(&change);
        }
        let due = core.pass(entry);
        self.commit(Gathered::default(), due)?;
        if change.proposer == 0 || raft_change.leave_joint() {
            return Ok(None);
        }
        let proposal = ProposalId {
            member: change.proposer,
            boot: change.boot,
            seq: change.seq,
        };
        Ok(Some((proposal, self.core.result(verdict.map(|()| Success::Done)))))
    }

    /// Returns a read handle.
    pub fn reader(&self) -> StateReader {
        StateReader {
            shared: self.shared.clone(),
            max_selected_bytes: u64::MAX,
        }
    }

    /// Returns a consistent view at the applied index in O(1). `metcd_storage::snapshot` reads it on another thread.
    pub fn snapshot_view(&self) -> SnapshotView {
        // The snapshot includes all history after the compacted revision. Only this thread compacts, so the pin cannot race.
        let revision = self.core.meta.compacted_revision;
        let pin = Pin::of_view(revision, &self.shared);
        SnapshotView::new(self.core.clone(), self.applied(), self.shared.clone(), pin)
    }

    /// Deletes compacted records that are not pinned, scanning at most `budget` changes. Returns whether work remains.
    pub fn collect_garbage(&mut self, budget: usize) -> Result<bool, StateError> {
        let limit = self.shared.garbage_limit();
        let mut oldest_changes = self.core.meta.oldest_changes();
        // Snapshots, history and usage also read the changes of their pinned revision.
        if limit < self.core.meta.compacted_revision {
            oldest_changes = limit;
        }
        self.shared.counts.copy_if_due(&*self.store, &self.core.meta, limit)?;
        let has_more = self.garbage.step(&*self.store, limit, oldest_changes, budget.max(1))?;
        if !has_more {
            self.shared.counts.join(limit);
            self.shared.publish_collected(limit);
            self.bytes_with_garbage = None;
        }
        Ok(has_more)
    }

    /// Returns whether a pin keeps garbage collection from reaching the compacted revision.
    pub fn is_garbage_pinned(&self) -> bool {
        self.shared.garbage_limit() < self.core.meta.compacted_revision
    }

    /// Returns whether garbage collection has not reached the compacted revision or the oldest pin.
    pub fn has_garbage(&self) -> bool {
        *self.shared.collected.borrow() < self.shared.garbage_limit()
    }

    /// Returns whether the store has grown too much since a compaction whose garbage it still has. Call it after each batch.
    ///
    /// A running member collects garbage between its commands, but old entries are applied without such pauses. To collect while this is
    /// true keeps their replay within the memory and the disk, and delays it no longer than necessary.
    pub fn has_outgrown_its_compaction(&mut self, spare_disk_bytes: u64) -> bool {
        // Only these stores replay a log as large as themselves. A collection does not shrink sled's file, so it then runs to its end.
        if !matches!(self.store.backend(), "memory" | "sled") || !self.has_garbage() {
            return false;
        }
        let bytes = self.store.bytes();
        let earlier_bytes = *self.bytes_with_garbage.get_or_insert(bytes);
        let can_wait = self.store.keeps_records() && can_garbage_wait(bytes, self.core.meta.logical_bytes(), spare_disk_bytes);
        bytes > earlier_bytes && !can_wait
    }

    /// Returns whether a caller waits for the end of garbage collection.
    pub fn is_collection_awaited(&self) -> bool {
        self.shared.collected.receiver_count() > 0
    }

    /// Returns the number of key changes in the last [`apply`](Self::apply).
    pub fn last_change_count(&self) -> usize {
        self.change_count
    }

    /// Saves the key counts to speed up the next start. Call it before closing the store.
    pub fn prepare_close(&self) -> Result<(), StateError> {
        self.shared.counts.copy(&*self.store, &self.core.meta)
    }

    /// Returns the lease changes of the last [`apply`](Self::apply) or [`finish_conf`](Self::finish_conf). A new leader starts from
    /// [`StateReader::leases`] and then tracks these changes. Followers can ignore them, because each batch replaces the list.
    pub fn take_lease_changes(&mut self) -> Vec<LeaseChange> {
        std::mem::take(&mut self.lease_changes)
    }

    /// Returns the changes of users, roles and tokens in the last [`apply`](Self::apply).
    pub fn take_account_changes(&mut self) -> Vec<AccountChange> {
        std::mem::take(&mut self.account_changes)
    }

    /// Returns the local hash report, once per [`divergence::HASH_REPORT_INTERVAL`] applied entries. Propose it until
    /// [`StateReader::lacks_hash_report`] returns false. An unreplicated report is returned again after a restart.
    pub fn take_hash_report(&mut self, own_id: u64) -> Option<HashReport> {
        let Due { index, hash } = self.hash_report.take()?;
        self.core.reports.lacks(own_id, index).then(|| HashReport {
            member: own_id,
            index,
            hash: Bytes::copy_from_slice(&hash.to_be_bytes()),
        })
    }
}

/// Writes a batch, and calls `pulse` during a large write. A store that is discarded after a crash needs no atomic write, and readers ignore
/// revisions that are not published.
fn write_watched(store: &dyn KvStore, write: WriteBatch, pulse: &dyn Fn()) -> Result<(), StateError> {
    if write.ops.len() <= MAX_WRITE_OPS {
        return Ok(store.write(write)?);
    }
    let part = if store.survives_crashes() { usize::MAX } else { MAX_WRITE_OPS };
    let mut ops = write.ops.into_iter();
    while ops.len() > 0 {
        pulse();
        let ops = ops.by_ref().take(part).collect();
        store.write(WriteBatch { ops })?;
    }
    pulse();
    Ok(())
}

/// Builds the published view of a newly loaded state.
fn published(core: &mut Core) -> Published {
    Published {
        meta: core.meta.clone(),
        conf_state: Arc::new((&core.meta.conf).into()),
        leases: core.leases.clone(),
        members: core.members.clone(),
        auth: core.auth.clone(),
        boots: core.sessions.boots(),
        samples: core.samples.clone(),
        reports: core.reports.clone(),
        quotas: core.quotas.clone(),
        idempotency: core.idempotency.metrics(),
        record_owners: core.idempotency.owners.clone(),
    }
}

/// Rejects a gap in the log.
fn check_next(applied_index: u64, entry: &Entry) -> Result<(), StateError> {
    if entry.index == applied_index + 1 {
        return Ok(());
    }
    Err(StateError::Corrupt(format!(
        "entry {} does not follow the applied index {applied_index}",
        entry.index
    )))
}

fn decode_conf(entry: &Entry) -> Result<ConfChangeV2, StateError> {
    let corrupted = |error| StateError::Corrupt(format!("configuration entry {} cannot be decoded: {error}", entry.index));
    match entry.get_entry_type() {
        EntryType::EntryConfChange => Ok(as_v2(ConfChange::parse_from_bytes(&entry.data).map_err(corrupted)?)),
        EntryType::EntryConfChangeV2 => ConfChangeV2::parse_from_bytes(&entry.data).map_err(corrupted),
        EntryType::EntryNormal => Err(StateError::Corrupt(format!("entry {} is not a configuration change", entry.index))),
    }
}

/// Converts the legacy format, which Raft still uses for single changes.
fn as_v2(mut old: ConfChange) -> ConfChangeV2 {
    let mut single = ConfChangeSingle::default();
    single.set_node_id(old.get_node_id());
    single.set_change_type(old.get_change_type());
    let mut change = ConfChangeV2::default();
    change.mut_changes().push(single);
    change.set_context(old.take_context());
    change
}

/// Decodes the membership change in the `context` of a `ConfChangeV2`. `None` if there is none, or it cannot be decoded.
pub(crate) fn membership_of(change: &ConfChangeV2) -> Option<MembershipChange> {
    if change.context.is_empty() {
        return None;
    }
    MembershipChange::decode(&change.context[..]).ok()
}

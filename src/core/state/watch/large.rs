//! A revision whose events for one filter exceed [`LARGE_BYTES`]. It is a batch of its own.
//!
//! *Invariants*
//! - A watcher stops reading as soon as it sees that a revision is large.
//! - All watchers with that filter then share one [`LargeRevision`], as long as any of them waits for it or has its [`Changes`].
//! - If it fits into the cache of the hub, later watchers get its batch without a read.
//! - Its size can be measured before its values are kept. The [`Loader`] decides when and on which thread they are read.

use std::any::Any;
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::{Arc, OnceLock, Weak};

use parking_lot::Mutex;

use super::hub::Group;
use super::past::visit_rows;
use super::revision::{has_prev, memory_of};
use super::{Batch, CachedBatch, Changes, EventOptions, PrevValues, RevisionEvents, Shareable, WatchFilter, Watcher, check_history};
use crate::kv_store::StoreError;
use crate::state::error::{ReadError, StateError};
use crate::state::mvcc::row::Row;
use crate::state::shared::{Epoch, Pin, StateShared};

/// The memory of the events of one revision, with their previous values, above which it is large.
pub(super) const LARGE_BYTES: usize = 256 << 10;

/// A value of a [`Loader`] that is kept for its destructor.
pub type Guard = Box<dyn Any + Send + Sync>;

/// Is called when a watcher reaches a large revision, and must [`start`](LargeRevision::start) it. The result lives until the watcher has
/// left the revision and its [`Changes`] are dropped.
pub type Loader = Box<dyn Fn(&Arc<LargeRevision>) -> Guard + Send + Sync>;

/// The large revisions that the watchers of a group use, or that the hub caches for them.
pub(super) type InUse = Mutex<BTreeMap<(u64, EventOptions), Known>>;

#[derive(Default)]
pub(super) struct Known {
    large: Weak<LargeRevision>,
    cached: Weak<Batch>,
}

/// The events of a large revision for one filter.
pub struct LargeRevision {
    shared: Arc<StateShared>,
    group: Arc<Group>,
    filter: WatchFilter,
    prev_values: PrevValues,
    revision: u64,
    stage: Mutex<Stage>,
    started: OnceLock<Guard>,
}

enum Stage {
    Unread(Arc<Source>),
    /// `None` if no event passes the filter.
    Loaded(Option<Arc<Batch>>),
    /// One watcher reports the error. The others read again.
    Failed(Option<ReadError>),
    /// The events do not fit into the memory. Each watcher reports that.
    Rejected,
}

struct Source {
    /// The rows, if they are in memory.
    rows: Option<Arc<Shareable>>,
    /// Keeps the rows and their previous values through a compaction during the wait. `None` if those values are already compacted.
    pin: Option<Pin>,
}

/// The use of a large revision by one watcher.
pub(super) struct Use {
    large: Arc<LargeRevision>,
    _guard: Guard,
}

impl LargeRevision {
    /// Calls `start` for the first watcher, and keeps its result. `start` must cause a call of [`load`](Self::load).
    pub fn start(&self, start: impl FnOnce() -> Guard) -> &(dyn Any + Send + Sync) {
        &**self.started.get_or_init(start)
    }

    /// Returns whether [`measure`](Self::measure) and [`load`](Self::load) read from the store.
    pub fn reads_store(&self) -> bool {
        self.source().is_some_and(|source| source.rows.is_none() || self.filter.want_prev)
    }

    /// Returns whether the rows of the revision are only in the store.
    pub fn reads_rows(&self) -> bool {
        self.source().is_some_and(|source| source.rows.is_none())
    }

    /// Returns whether [`load`](Self::load) reads rows or previous values from the store.
    pub fn reads_values(&self) -> bool {
        let Some(source) = self.source() else { return false };
        let Some(rows) = &source.rows else { return true };
        let has_prev = |row: &Arc<[u8]>| Row::decode(self.revision, row).is_some_and(|row| has_prev(self.revision, &row));
        self.filter.loads_prev(self.prev_values) && rows.selected(&self.filter).is_ok_and(|mut rows| rows.any(has_prev))
    }

    /// Returns the memory of the events. Keeps no value, and reads no previous value.
    pub fn measure(&self) -> u64 {
        self.measure_up_to(u64::MAX)
    }

    /// Like [`measure`](Self::measure), but stops as soon as the result exceeds `max_bytes`.
    pub fn measure_up_to(&self, max_bytes: u64) -> u64 {
        let source = match &*self.stage.lock() {
            Stage::Unread(source) => source.clone(),
            Stage::Loaded(Some(batch)) => return batch.bytes() as u64,
            Stage::Loaded(None) | Stage::Failed(_) | Stage::Rejected => return 0,
        };
        let mut bytes = 0;
        // `load` reports the errors.
        let _ = self.visit(&source, |row| {
            bytes += memory_of(&self.shared, (self.revision, row), &self.filter, self.prev_values)? as u64;
            Ok(if bytes > max_bytes {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            })
        });
        bytes
    }

    /// Replaces [`load`](Self::load) if the events do not fit into the memory. Each watcher fails before this revision.
    pub fn reject(&self) {
        *self.stage.lock() = Stage::Rejected;
        self.group.wake();
    }

    /// Reads the events, and wakes the watchers.
    pub fn load(&self) {
        let Some(source) = self.source() else { return };
        let epoch = self.shared.epoch();
        let events = self.events(&source);
        let checked = match &source.pin {
            Some(pin) => pin.check().map_err(ReadError::from),
            None if source.rows.is_none() => check_history(&self.shared, self.revision - 1),
            None => Ok(()),
        };
        let is_current = self.shared.check_epoch(epoch).map_err(ReadError::from);
        let stage = match is_current.and(checked).and_then(|()| Ok(events?)) {
            Ok(events) => Stage::Loaded(events.map(|events| Batch::new(vec![events]))),
            // The new state has the same revisions.
            Err(ReadError::State(StateError::Replaced)) => Stage::Failed(None),
            Err(error) => Stage::Failed(Some(error)),
        };
        if let Stage::Loaded(Some(batch)) = &stage
            && self.group.has_many()
        {
            self.share(epoch, batch);
        }
        *self.stage.lock() = stage;
        self.group.wake();
    }

    /// Caches the batch for watchers that arrive after the current ones have left.
    fn share(&self, epoch: Epoch, batch: &Arc<Batch>) {
        let filter = EventOptions::of(&self.filter, self.prev_values);
        self.group.large.lock().entry((self.revision, filter)).or_default().cached = Arc::downgrade(batch);
        let taken = CachedBatch {
            bytes: batch.bytes(),
            after: None,
            until: self.revision,
            filter,
            changes: Changes {
                batch: batch.clone(),
                large: None,
            },
        };
        let mut hub = self.shared.hub.lock();
        if self.shared.check_epoch(epoch).is_ok() {
            hub.keep(&self.group, taken);
        }
    }

    fn source(&self) -> Option<Arc<Source>> {
        match &*self.stage.lock() {
            Stage::Unread(source) => Some(source.clone()),
            Stage::Loaded(_) | Stage::Failed(_) | Stage::Rejected => None,
        }
    }

    fn events(&self, source: &Source) -> Result<Option<RevisionEvents>, StateError> {
        // Recent rows can share their events with other filters.
        if let Some(rows) = &source.rows
            && !self.filter.want_prev
        {
            return rows.filtered(&self.shared, &self.filter, self.prev_values);
        }
        let mut rows = Vec::new();
        self.visit(source, |row| {
            rows.push(row.clone());
            Ok(ControlFlow::Continue(()))
        })?;
        let mut rows = Shareable::new(self.revision, rows);
        if let Some(pin) = &source.pin {
            rows = rows.pinned_at(pin.revision);
        }
        rows.filtered(&self.shared, &self.filter, self.prev_values)
    }

    /// Calls `visit` for the rows that pass the filter.
    fn visit(&self, source: &Source, mut visit: impl FnMut(&Arc<[u8]>) -> Result<ControlFlow<()>, StateError>) -> Result<(), StateError> {
        if let Some(rows) = &source.rows {
            for row in rows.selected(&self.filter)? {
                if visit(row)?.is_break() {
                    break;
                }
            }
            return Ok(());
        }
        visit_rows(&self.shared, self.revision, &self.filter.span, &mut 0, |row| {
            if self.filter.wants(Row::checked(self.revision, &row)?.is_tombstone) {
                return visit(&row);
            }
            Ok(ControlFlow::Continue(()))
        })
    }
}

/// The default [`Loader`], which reads at once.
pub(super) fn load_now(large: &Arc<LargeRevision>) -> Guard {
    large.start(|| {
        large.load();
        Box::new(())
    });
    Box::new(())
}

impl Watcher {
    pub(super) fn is_large(&self, change: &Shareable) -> Result<bool, StateError> {
        let key = (change.revision(), EventOptions::of(&self.filter, self.prev_values));
        change.is_large(&self.shared, &self.filter, self.prev_values, || {
            self.group.large.lock().contains_key(&key)
        })
    }

    /// Makes a large revision the next batch. No event may precede it.
    pub(super) fn begin_large(&mut self, revision: u64, rows: Option<Arc<Shareable>>) {
        let large = self.find_or_add(revision, rows);
        let guard = (self.loader)(&large);
        self.large = Some(Use { large, _guard: guard });
    }

    fn find_or_add(&self, revision: u64, rows: Option<Arc<Shareable>>) -> Arc<LargeRevision> {
        let key = (revision, EventOptions::of(&self.filter, self.prev_values));
        let mut in_use = self.group.large.lock();
        in_use.retain(|_, known| known.large.strong_count() > 0 || known.cached.strong_count() > 0);
        let known = in_use.entry(key).or_default();
        if let Some(large) = known.large.upgrade()
            && !matches!(*large.stage.lock(), Stage::Failed(_) | Stage::Rejected)
        {
            return large;
        }
        let stage = match known.cached.upgrade() {
            Some(batch) => Stage::Loaded(Some(batch)),
            None => {
                let pin = Pin::new(revision - 1, &self.shared);
                Stage::Unread(Arc::new(Source { rows, pin }))
            }
        };
        let large = Arc::new(LargeRevision {
            shared: self.shared.clone(),
            group: self.group.clone(),
            filter: self.filter.clone(),
            prev_values: self.prev_values,
            revision,
            stage: Mutex::new(stage),
            started: OnceLock::new(),
        });
        known.large = Arc::downgrade(&large);
        large
    }

    /// Leaves the large revision unless it is still unread, and returns its changes.
    pub(super) fn end_large(&mut self) -> Result<Option<Changes>, ReadError> {
        let Some(Use { large, .. }) = &self.large else { return Ok(None) };
        let revision = large.revision;
        let loaded = match &mut *large.stage.lock() {
            Stage::Unread(_) => return Ok(None),
            Stage::Loaded(batch) => Ok(batch.clone()),
            Stage::Failed(error) => Err(error.take()),
            Stage::Rejected => {
                let (what, source) = ("reading a revision".into(), std::io::ErrorKind::OutOfMemory.into());
                Err(Some(ReadError::from(StoreError::Io { what, source })))
            }
        };
        let large = self.large.take().map(Arc::new);
        match loaded {
            Ok(batch) => {
                self.position = self.position.max(revision);
                Ok(batch.map(|batch| Changes { batch, large }))
            }
            Err(Some(error)) => Err(error),
            Err(None) => Ok(None),
        }
    }
}

impl std::fmt::Debug for Use {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Use")
            .field("revision", &self.large.revision)
            .finish_non_exhaustive()
    }
}

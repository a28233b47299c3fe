//! Watches. Events are delivered exactly once and in order, and a revision is never split.

pub(super) mod hub;
mod large;
mod past;
mod ranges;
mod revision;

use std::ops::Deref;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;

use self::hub::{Group, Hub};
pub use self::large::{Guard, LargeRevision, Loader};
use self::large::{LARGE_BYTES, Use, load_now};
use self::past::{HistoryStep, Search, history_step};
pub(super) use self::revision::Shareable;
use super::error::ReadError;
use super::log::command::KeySpan;
use super::log::outcome::KeyValue;
use super::shared::{Epoch, StateShared};

/// Maximum number of revisions per batch.
const BATCH_CHANGES: usize = 128;
/// Maximum row bytes per batch. One revision always fits, and a [`large`] revision has its own batch. A slow watcher retains one batch
/// and its encodings.
const BATCH_BYTES: usize = 64 << 10;
/// A batch also ends after the revision whose previous values exceed this size in total.
const BATCH_PREV_BYTES: usize = LARGE_BYTES;
/// A watcher scans up to this many revisions without a search in the index.
const FEW_REVISIONS: u64 = 16;

/// Selects the events of a watch.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct WatchFilter {
    pub span: KeySpan,
    /// Deliver puts.
    pub puts: bool,
    /// Deliver deletes.
    pub deletes: bool,
    /// Include the previous key-value.
    pub want_prev: bool,
}

impl WatchFilter {
    /// Selects all changes of a key range, without previous values.
    pub fn of(span: KeySpan) -> WatchFilter {
        WatchFilter {
            span,
            puts: true,
            deletes: true,
            want_prev: false,
        }
    }

    fn wants(&self, is_delete: bool) -> bool {
        if is_delete { self.deletes } else { self.puts }
    }

    fn loads_prev(&self, prev_values: PrevValues) -> bool {
        self.want_prev && prev_values == PrevValues::Loaded
    }
}

/// Whether the previous key-values of events include their values. A small delete can have previous values of any size.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum PrevValues {
    /// The values are read from the history.
    Loaded,
    /// The values are empty.
    Omitted,
}

/// Put or delete.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EventKind {
    /// The key was set.
    Put,
    /// The key was deleted by a request, a transaction or its lease. Only `key` and `mod_revision` are set.
    Delete,
}

/// One key's change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    pub kind: EventKind,
    /// The state after the event.
    pub kv: KeyValue,
    /// The previous state, if requested and not compacted.
    pub prev: Option<KeyValue>,
}

/// All events of one revision that pass the filter; never empty.
#[derive(Debug, Clone)]
pub struct RevisionEvents {
    pub revision: u64,
    /// Its events, in the order of the command.
    pub events: Arc<[Event]>,
    /// Encodings, created on first use and shared by all watchers that receive these events.
    pub encoded: Arc<Encoded>,
}

/// Cached encodings of a [`RevisionEvents`] or a batch of [`Changes`], filled in by the API layer.
#[derive(Debug, Default)]
pub struct Encoded {
    /// As messages of a `text/event-stream`.
    pub event_stream: OnceLock<Bytes>,
    /// As messages whose event IDs identify the cluster.
    pub event_stream_of_cluster: OnceLock<Bytes>,
    /// As lines of `application/x-ndjson`.
    pub json_lines: OnceLock<Bytes>,
    /// As the field `events` of an etcd `WatchResponse`.
    pub protobuf: OnceLock<Bytes>,
    /// As a line of etcd's JSON gateway, with the offset of its events.
    pub gateway: OnceLock<(usize, Bytes)>,
}

/// A non-empty batch of changes. Watchers of the same range at the same position share it.
#[derive(Debug, Clone)]
pub struct Changes {
    batch: Arc<Batch>,
    large: Option<Arc<Use>>,
}

#[derive(Debug)]
struct Batch {
    changes: Vec<RevisionEvents>,
    encoded: Encoded,
}

impl Batch {
    fn new(changes: Vec<RevisionEvents>) -> Arc<Batch> {
        let encoded = Encoded::default();
        Arc::new(Batch { changes, encoded })
    }

    /// Returns the approximate size of the events.
    fn bytes(&self) -> usize {
        let events = self.changes.iter().flat_map(|change| change.events.iter());
        events
            .map(|event| event.kv.key.len() + event.kv.value.len() + event.prev_bytes() + 64)
            .sum()
    }
}

impl Changes {
    /// Returns the cached encodings of the entire batch.
    pub fn encoded(&self) -> &Encoded {
        &self.batch.encoded
    }

    /// Returns whether the batch is one large revision.
    pub fn is_large(&self) -> bool {
        self.large.is_some()
    }

    /// Keeps a large revision in use until a part of its encoding is dropped, so that later watchers share it.
    pub fn keep_for(&self, encoded: Bytes) -> Bytes {
        struct Kept(Bytes, #[expect(dead_code, reason = "kept for its destructor")] Arc<Use>);
        impl AsRef<[u8]> for Kept {
            fn as_ref(&self) -> &[u8] {
                &self.0
            }
        }
        match &self.large {
            Some(large) => Bytes::from_owner(Kept(encoded, large.clone())),
            None => encoded,
        }
    }
}

impl Deref for Changes {
    type Target = [RevisionEvents];

    fn deref(&self) -> &[RevisionEvents] {
        &self.batch.changes
    }
}

impl Event {
    fn prev_bytes(&self) -> usize {
        self.prev.as_ref().map_or(0, |prev| prev.value.len())
    }
}

impl RevisionEvents {
    /// Returns the size of the previous values.
    pub(in crate::state) fn prev_bytes(&self) -> usize {
        self.events.iter().map(Event::prev_bytes).sum()
    }

    /// A change with nothing encoded yet.
    pub fn new(revision: u64, events: Arc<[Event]>) -> RevisionEvents {
        RevisionEvents {
            revision,
            events,
            encoded: Arc::default(),
        }
    }
}

/// Ignores the cached encodings.
impl PartialEq for RevisionEvents {
    fn eq(&self, other: &RevisionEvents) -> bool {
        self.revision == other.revision && self.events == other.events
    }
}

/// The parts of a filter that can differ within a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct EventOptions {
    puts: bool,
    deletes: bool,
    want_prev: bool,
    prev_values: PrevValues,
}

impl EventOptions {
    fn of(filter: &WatchFilter, prev_values: PrevValues) -> EventOptions {
        let WatchFilter {
            span: _,
            puts,
            deletes,
            want_prev,
        } = *filter;
        EventOptions {
            puts,
            deletes,
            want_prev,
            prev_values,
        }
    }
}

/// A batch cached for other watchers of the group at the same position.
#[derive(Clone)]
pub(super) struct CachedBatch {
    /// Exclusive start revision. `None` for a [`large`] revision, which watchers find through their group, so that its use is counted.
    pub(super) after: Option<u64>,
    /// Inclusive end revision.
    pub(super) until: u64,
    pub(super) filter: EventOptions,
    pub(super) changes: Changes,
    /// Approximate size.
    pub(super) bytes: usize,
}

/// An open watch. It reads recent revisions from memory and falls back to the history when it lags. It never blocks the writer or holds
/// more than one batch.
pub struct Watcher {
    shared: Arc<StateShared>,
    group: Arc<Group>,
    filter: WatchFilter,
    prev_values: PrevValues,
    /// All events up to this revision were delivered or filtered out. Can be a future revision.
    position: u64,
    /// The position at the last call of `next`. The caller has processed all events up to it.
    taken: Arc<AtomicU64>,
    /// The search for the revisions before the start of the group's list, and the epoch in which it began.
    search: Option<(Epoch, Search)>,
    /// Many of the last revisions had events, so a search would skip little.
    is_dense: bool,
    loader: Loader,
    /// The revision after `position`, while it is being loaded.
    large: Option<Use>,
}

/// Observes the progress of a [`Watcher`] from another task.
#[derive(Clone)]
pub struct WatchMark {
    shared: Arc<StateShared>,
    group: Arc<Group>,
    taken: Arc<AtomicU64>,
}

impl WatchMark {
    /// Returns the current revision if all of these watches have delivered every event up to it. Returns `None` if a watch has pending
    /// events or starts in the future, or if there are no watches. A batch counts as delivered when [`Watcher::next`] is called again.
    pub fn common_position<'a>(marks: impl IntoIterator<Item = &'a WatchMark>) -> Option<u64> {
        let mut marks = marks.into_iter().peekable();
        let shared = marks.peek()?.shared.clone();
        let hub = shared.hub.lock();
        // A client resumes after this revision, and would miss the pending events (rule 29).
        if marks.any(|mark| !mark.is_up_to(hub.head())) {
            return None;
        }
        Some(hub.head())
    }

    /// Returns the highest revision up to which this watch is known to have delivered every event.
    pub fn delivered_revision(&self) -> u64 {
        let hub = self.shared.hub.lock();
        let taken = self.taken.load(Ordering::Acquire);
        let state = self.group.state.lock();
        // The list lacks the revisions up to `base`.
        if taken < state.base {
            return taken;
        }
        let first_pending = state.revisions.iter().find(|revision| **revision > taken);
        first_pending.map_or(hub.head(), |revision| revision - 1)
    }

    fn is_up_to(&self, head: u64) -> bool {
        let taken = self.taken.load(Ordering::Acquire);
        let state = self.group.state.lock();
        (state.base..=head).contains(&taken) && state.revisions.back().is_none_or(|last| *last <= taken)
    }
}

/// Result of one poll.
enum PollResult {
    /// Changes to return.
    Changes(Changes),
    /// No matching events yet, but more revisions remain. Poll again.
    Again,
    /// Up to date.
    Idle,
}

/// The next read, planned under the hub's lock and executed without it.
enum Plan {
    /// Reuse a batch of another watcher in the group.
    CachedBatch(CachedBatch),
    /// Read these revisions from memory or the history, then advance to `until`.
    Exact {
        revisions: Vec<(u64, Option<Arc<Shareable>>)>,
        until: u64,
    },
    /// Scan the history up to this revision.
    History { until: u64 },
    /// Advance to `until` and wait for a change.
    Idle { until: u64 },
}

impl Watcher {
    pub(super) fn open(shared: Arc<StateShared>, filter: WatchFilter, after_revision: u64) -> Result<Watcher, ReadError> {
        let group = {
            let mut hub = shared.hub.lock();
            check_history(&shared, after_revision)?;
            hub.join(&filter.span)
        };
        Ok(Watcher {
            shared,
            group,
            filter,
            prev_values: PrevValues::Loaded,
            position: after_revision,
            taken: Arc::new(AtomicU64::new(after_revision)),
            search: None,
            is_dense: false,
            loader: Box::new(load_now),
            large: None,
        })
    }

    /// See [`PrevValues`].
    pub fn with_prev_values(mut self, prev_values: PrevValues) -> Watcher {
        self.prev_values = prev_values;
        self
    }

    /// Replaces the default, which reads a large revision in [`next`](Self::next).
    pub fn with_loader(mut self, loader: Loader) -> Watcher {
        self.loader = loader;
        self
    }

    /// Returns a handle that reports this watcher's progress.
    pub fn mark(&self) -> WatchMark {
        WatchMark {
            shared: self.shared.clone(),
            group: self.group.clone(),
            taken: self.taken.clone(),
        }
    }

    /// Waits for the next non-empty batch of changes. Fails with `Compacted` if the history was compacted beyond the watcher's position.
    /// Cancel safe.
    pub async fn next(&mut self) -> Result<Changes, ReadError> {
        let group = self.group.clone();
        loop {
            self.taken.store(self.position, Ordering::Release);
            let mut woken = std::pin::pin!(group.woken());
            // Register before polling to avoid a lost wakeup.
            woken.as_mut().enable();
            match self.look()? {
                PollResult::Changes(changes) => return Ok(changes),
                PollResult::Again => tokio::task::yield_now().await, // pure: yields and spawns nothing
                PollResult::Idle => {
                    self.taken.store(self.position, Ordering::Release);
                    woken.await;
                }
            }
        }
    }

    /// Every change up to this revision was returned by [`next`](Self::next) or does not pass the filter: the `id:` of a progress event.
    pub fn position(&self) -> u64 {
        let hub = self.shared.hub.lock();
        let state = self.group.state.lock();
        if self.position < state.base {
            return self.position;
        }
        let pending = state.revisions.partition_point(|revision| *revision <= self.position);
        match state.revisions.get(pending) {
            Some(revision) => revision - 1,
            None => hub.head().max(self.position),
        }
    }

    fn look(&mut self) -> Result<PollResult, ReadError> {
        if self.large.is_none() {
            let looked = self.look_for_batch()?;
            if self.large.is_none() {
                return Ok(looked);
            }
        }
        Ok(match self.end_large()? {
            Some(changes) => PollResult::Changes(changes),
            // The load wakes the group.
            None if self.large.is_some() => PollResult::Idle,
            None => PollResult::Again,
        })
    }

    /// Reads the next batch, or begins a large revision.
    fn look_for_batch(&mut self) -> Result<PollResult, ReadError> {
        let epoch = self.shared.epoch();
        if epoch.is_replacing() {
            // Every group is woken when the new state is published.
            return Ok(PollResult::Idle);
        }
        let before = self.position;
        let (plan, base) = self.plan();
        let is_new = !matches!(plan, Plan::CachedBatch(_));
        let looked = match is_new && !self.is_dense && before.saturating_add(FEW_REVISIONS) < base {
            true => self.search(epoch, base).and_then(|found| self.read(found.unwrap_or(plan))),
            false => self.read(plan),
        };
        let revisions = if let Ok(PollResult::Changes(changes)) = &looked {
            changes.len()
        } else {
            0
        };
        self.is_dense = is_dense(revisions, self.position - before);
        self.search.take_if(|(_, search)| search.until <= self.position);
        if self.shared.check_epoch(epoch).is_err() {
            // The store was replaced during the read. Retry with the new state, which has the same revisions.
            (self.position, self.large) = (before, None);
            return Ok(PollResult::Again);
        }
        if is_new
            && let Ok(PollResult::Changes(changes)) = &looked
            && self.group.has_many()
        {
            self.share(epoch, before, changes);
        }
        looked
    }

    /// Caches the batch for watchers at the same position.
    fn share(&self, epoch: Epoch, after: u64, changes: &Changes) {
        let taken = CachedBatch {
            bytes: changes.batch.bytes(),
            after: Some(after),
            until: self.position,
            filter: EventOptions::of(&self.filter, self.prev_values),
            changes: changes.clone(),
        };
        let mut hub = self.shared.hub.lock();
        // A replacement clears the cache under this lock, so no stale batch can remain.
        if self.shared.check_epoch(epoch).is_ok() {
            hub.keep(&self.group, taken);
        }
    }

    /// Returns the next read and the start of the group's list of revisions.
    fn plan(&self) -> (Plan, u64) {
        let hub = self.shared.hub.lock();
        let state = self.group.state.lock();
        // Never deliver compacted revisions from memory. The result must not depend on the cache.
        let is_kept = || check_history(&self.shared, self.position).is_ok();
        if let Some(taken) = hub.taken(&self.group, &state, self.position, EventOptions::of(&self.filter, self.prev_values))
            && is_kept()
        {
            return (Plan::CachedBatch(taken.clone()), state.base);
        }
        let plan = if self.position >= state.base {
            let again = u64::from(mutant!(WatchTwice) && self.position.is_multiple_of(16));
            let from = state.revisions.partition_point(|revision| *revision + again <= self.position);
            let until = hub.head().max(self.position);
            match from < state.revisions.len() {
                true => plan_exact(&hub, state.revisions.range(from..).copied(), until),
                false => Plan::Idle { until },
            }
        } else if let Some(recent) = hub.recent_after(self.position)
            && is_kept()
        {
            // Sharing the ring's events keeps many lagging watchers from each decoding and encoding the same history.
            plan_exact(&hub, recent.take_while(|revision| *revision <= state.base), state.base)
        } else {
            Plan::History { until: state.base }
        };
        (plan, state.base)
    }

    /// Continues the search for the revisions up to `base`. Returns their read if the search is complete and skips enough revisions.
    fn search(&mut self, epoch: Epoch, base: u64) -> Result<Option<Plan>, ReadError> {
        self.search.take_if(|(begun, _)| *begun != epoch);
        let (_, search) = self.search.get_or_insert_with(|| (epoch, Search::new(&self.filter.span, base)));
        let found = search.step(&*self.shared.store, self.position);
        check_history(&self.shared, self.position)?;
        let Some((found, until)) = found? else { return Ok(None) };
        let is_useful = !is_dense(found.len(), until.saturating_sub(self.position));
        Ok(is_useful.then(|| plan_exact(&self.shared.hub.lock(), found.iter().copied(), until)))
    }

    fn read(&mut self, plan: Plan) -> Result<PollResult, ReadError> {
        let changes = match plan {
            Plan::Idle { until } => {
                self.position = until;
                return Ok(PollResult::Idle);
            }
            Plan::CachedBatch(taken) => {
                self.position = taken.until;
                return Ok(PollResult::Changes(taken.changes));
            }
            Plan::Exact { revisions, until } => self.read_exact(revisions, until)?,
            Plan::History { until } => self.read_history(until)?,
        };
        Ok(match changes.is_empty() {
            true => PollResult::Again,
            false => PollResult::Changes(Changes {
                batch: Batch::new(changes),
                large: None,
            }),
        })
    }

    fn read_exact(&mut self, revisions: Vec<(u64, Option<Arc<Shareable>>)>, until: u64) -> Result<Vec<RevisionEvents>, ReadError> {
        let mut changes = Vec::with_capacity(revisions.len());
        let mut loaded_bytes = 0;
        let mut prev_bytes = 0;
        for (revision, recent) in revisions {
            if mutant!(WatchSkips) && revision.is_multiple_of(16) {
                continue;
            }
            if loaded_bytes > BATCH_BYTES || prev_bytes > BATCH_PREV_BYTES {
                return Ok(changes);
            }
            let change = match recent {
                Some(change) => change,
                None => match self.scan_history(revision - 1, revision) {
                    Ok(HistoryStep { large: Some(_), .. }) => return Ok(self.stop_before(revision, None, changes)),
                    Ok(mut step) => {
                        let change = Shareable::new(revision, step.changes.remove(&revision).unwrap_or_default());
                        loaded_bytes += change.bytes();
                        Arc::new(change)
                    }
                    // Deliver the earlier changes first. The next call reports the error.
                    Err(_) if !changes.is_empty() => return Ok(changes),
                    Err(error) => return Err(error),
                },
            };
            if self.is_large(&change)? {
                return Ok(self.stop_before(revision, Some(change), changes));
            }
            let events = change.filtered(&self.shared, &self.filter, self.prev_values)?;
            prev_bytes += events.as_ref().map_or(0, RevisionEvents::prev_bytes);
            changes.extend(events);
            self.position = self.position.max(revision);
        }
        self.position = self.position.max(until);
        Ok(changes)
    }

    fn read_history(&mut self, until: u64) -> Result<Vec<RevisionEvents>, ReadError> {
        let step = self.scan_history(self.position, until)?;
        let mut changes = Vec::with_capacity(step.changes.len());
        let mut prev_bytes = 0;
        for (revision, rows) in step.changes {
            if prev_bytes > BATCH_PREV_BYTES {
                self.position = revision - 1;
                return Ok(changes);
            }
            let change = Shareable::new(revision, rows);
            if self.is_large(&change)? {
                return Ok(self.stop_before(revision, Some(Arc::new(change)), changes));
            }
            let events = change.filtered(&self.shared, &self.filter, self.prev_values)?;
            prev_bytes += events.as_ref().map_or(0, RevisionEvents::prev_bytes);
            changes.extend(events);
        }
        self.position = step.seen_until;
        Ok(match step.large {
            Some(revision) => self.stop_before(revision, None, changes),
            None => changes,
        })
    }

    /// Ends a batch before a large revision. Begins that revision if the batch is empty.
    fn stop_before(&mut self, revision: u64, rows: Option<Arc<Shareable>>, changes: Vec<RevisionEvents>) -> Vec<RevisionEvents> {
        self.position = self.position.max(revision - 1);
        if changes.is_empty() {
            self.begin_large(revision, rows);
        }
        changes
    }

    fn scan_history(&self, after: u64, until: u64) -> Result<HistoryStep, ReadError> {
        let step = history_step(&self.shared, (after, until), &self.filter.span);
        check_history(&self.shared, after)?;
        Ok(step?)
    }
}

/// Returns whether a key range changes so often that a scan of all revisions is cheap.
fn is_dense(changes: usize, revisions: u64) -> bool {
    changes as u64 > revisions / 8
}

/// Plans the read of one batch of `wanted`, which lists all revisions up to `until` that can have events.
fn plan_exact(hub: &Hub, wanted: impl Iterator<Item = u64>, until: u64) -> Plan {
    let mut bytes = 0;
    let mut revisions = Vec::new();
    for revision in wanted {
        if revisions.len() >= BATCH_CHANGES || bytes > BATCH_BYTES {
            return cut(revisions);
        }
        let recent = hub.recent(revision);
        bytes += recent.as_ref().map_or(0, |change| change.bytes());
        revisions.push((revision, recent));
    }
    Plan::Exact { revisions, until }
}

/// Truncates a partial batch at the revision in its second half with the most trailing zero bits. Watchers at different positions then
/// converge and can share the next batch.
fn cut(mut revisions: Vec<(u64, Option<Arc<Shareable>>)>) -> Plan {
    let second_half = revisions.iter().enumerate().skip(revisions.len() / 2);
    if let Some((last, _)) = second_half.max_by_key(|(_, (revision, _))| revision.trailing_zeros()) {
        revisions.truncate(last + 1);
    }
    let until = revisions.last().map_or(0, |(revision, _)| *revision);
    Plan::Exact { revisions, until }
}

/// Checks that the history after `position` is complete. Called after a read, it proves that no rows were collected during the read.
fn check_history(shared: &StateShared, position: u64) -> Result<(), ReadError> {
    if position.saturating_add(1) < shared.oldest_changes() {
        let compacted_revision = shared.compacted_revision();
        Err(ReadError::Compacted { compacted_revision })
    } else {
        Ok(())
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        self.shared.hub.lock().leave(&self.group);
    }
}

impl std::fmt::Debug for Watcher {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Watcher")
            .field("filter", &self.filter)
            .field("position", &self.position)
            .finish_non_exhaustive()
    }
}

//! Event dispatch to watchers. Watchers of the same key range form a group, and all groups share a ring buffer of recent changes.
//!
//! *Invariants*
//! - The writer appends to the ring, records the revision in the matching groups and wakes them once per batch. Its cost depends on the
//!   watched changes, not on the number of idle watchers.
//! - A group's `revisions` lists every revision after `base` that affects its range. A watcher at or after `base` reads only these
//!   revisions, from the ring or the history, and is up to date when none remain.
//! - The ring is bounded in bytes and revisions, and each group's list in revisions. Evicted changes are read from the history.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::large::InUse;
use super::past::Overwritten;
use super::ranges::RangeMap;
use super::{CachedBatch, EventOptions, Shareable};
use crate::state::log::command::KeySpan;
use crate::state::mvcc::row::{Row, RowEvent};

/// Maximum row bytes in the ring. One revision always fits. Cached events and encodings can add about three times this size.
const RING_BYTES: usize = 16 << 20;
const RING_REVISIONS: usize = 16_384;
/// Maximum number of revisions recorded per group.
const GROUP_REVISIONS: usize = 512;
/// Limits of the batch cache, in batches and bytes. Cached encodings are not counted.
const CACHED_BATCHES: usize = 64;
const CACHED_BYTES: usize = 4 << 20;
/// Maximum number of revisions whose overwritten rows are cached. Almost all revisions have none.
const CACHED_REVISIONS: usize = 16_384;
/// Minimum size at which a cached batch is reused although newer events exist.
const ENOUGH_CHANGES: usize = 32;
const ENOUGH_BYTES: usize = 32 << 10;

/// The watchers of one key range.
pub(in crate::state) struct Group {
    span: KeySpan,
    wake: Notify,
    pub(in crate::state) state: Mutex<GroupState>,
    pub(super) large: InUse,
}

#[derive(Default)]
pub(in crate::state) struct GroupState {
    /// `revisions` is complete after this revision.
    pub(in crate::state) base: u64,
    pub(in crate::state) revisions: VecDeque<u64>,
    watchers: usize,
    is_touched: bool,
}

impl Group {
    pub(in crate::state) fn wake(&self) {
        self.wake.notify_waiters();
    }

    /// Whether the group has several watchers that could share a batch.
    pub(in crate::state) fn has_many(&self) -> bool {
        self.state.lock().watchers > 1
    }

    pub(in crate::state) fn woken(&self) -> tokio::sync::futures::Notified<'_> {
        self.wake.notified()
    }
}

/// The writer's side of all watches, protected by one briefly held lock.
#[derive(Default)]
pub(in crate::state) struct Hub {
    /// The newest appended revision, watched or not.
    head: u64,
    ring: VecDeque<Arc<Shareable>>,
    ring_bytes: usize,
    taken: VecDeque<(Arc<Group>, CachedBatch)>,
    taken_bytes: usize,
    groups: RangeMap<Arc<Group>>,
    /// The overwritten rows of the large revisions that watchers have read from the store.
    overwritten: BTreeMap<u64, Overwritten>,
}

impl Hub {
    pub(in crate::state) fn new(head: u64) -> Hub {
        Hub { head, ..Hub::default() }
    }

    pub(in crate::state) fn head(&self) -> u64 {
        self.head
    }

    pub(in crate::state) fn has_watchers(&self) -> bool {
        !self.groups.is_empty()
    }

    /// Appends the changes of one batch. Returns the groups to wake after the revision is published.
    pub(in crate::state) fn append(&mut self, head: u64, events: Vec<RowEvent>) -> Vec<Arc<Group>> {
        self.head = head;
        if self.groups.is_empty() {
            self.ring.clear();
            self.ring_bytes = 0;
            return Vec::new();
        }
        let mut touched = Vec::new();
        let mut events = events.into_iter().peekable();
        while let Some((revision, row)) = events.next() {
            let mut rows = vec![row];
            while let Some((_, row)) = events.next_if(|(next, _)| *next == revision) {
                rows.push(row);
            }
            let key = |row| Row::decode(revision, row).map(|row| row.key);
            if let [row] = &rows[..] {
                self.note(revision, key(row).as_slice(), &mut touched);
            } else {
                let mut keys: Vec<&[u8]> = rows.iter().filter_map(|row| key(row)).collect();
                keys.sort_unstable();
                self.note(revision, &keys, &mut touched);
            }
            self.push(Shareable::new(revision, rows));
        }
        for group in &touched {
            group.state.lock().is_touched = false;
        }
        touched
    }

    fn push(&mut self, change: Shareable) {
        self.ring_bytes += change.bytes();
        self.ring.push_back(Arc::new(change));
        while self.ring.len() > RING_REVISIONS || (self.ring_bytes > RING_BYTES && self.ring.len() > 1) {
            if let Some(oldest) = self.ring.pop_front() {
                self.ring_bytes -= oldest.bytes();
            }
        }
    }

    /// Records a revision in the groups that watch one of its sorted keys.
    fn note(&self, revision: u64, keys: &[&[u8]], touched: &mut Vec<Arc<Group>>) {
        self.groups.containing(keys, &mut |group| {
            let mut state = group.state.lock();
            state.revisions.push_back(revision);
            if state.revisions.len() > GROUP_REVISIONS
                && let Some(oldest) = state.revisions.pop_front()
            {
                state.base = oldest;
            }
            if !std::mem::replace(&mut state.is_touched, true) {
                touched.push(group.clone());
            }
        });
    }

    pub(super) fn overwritten(&self, revision: u64) -> Option<Overwritten> {
        self.overwritten.get(&revision).cloned()
    }

    pub(super) fn keep_overwritten(&mut self, revision: u64, rows: Overwritten) {
        if self.overwritten.len() >= CACHED_REVISIONS {
            self.overwritten.pop_first();
        }
        self.overwritten.insert(revision, rows);
    }

    /// The change of a revision, if it is still in memory.
    pub(in crate::state) fn recent(&self, revision: u64) -> Option<Arc<Shareable>> {
        let change = self.ring.get(self.place_of(revision))?;
        // The revision has left the ring, and a watcher must not get another one in its place (rule 29).
        if change.revision() != revision {
            return None;
        }
        Some(change.clone())
    }

    /// The revisions after `position`, of any key, if all of them are still in memory.
    pub(in crate::state) fn recent_after(&self, position: u64) -> Option<impl Iterator<Item = u64>> {
        if position + 1 < self.ring.front()?.revision() {
            return None;
        }
        let at = self.place_of(position + 1);
        (at < self.ring.len()).then(|| self.ring.range(at..).map(|change| change.revision()))
    }

    /// Returns the ring index of the first change at or after `revision`.
    fn place_of(&self, revision: u64) -> usize {
        // Compute the offset from the newest entry. Only a revision jump creates gaps.
        let newest = self.ring.back().map_or(0, |newest| newest.revision());
        let back = usize::try_from((newest + 1).saturating_sub(revision)).unwrap_or(usize::MAX);
        match self.ring.len().checked_sub(back) {
            Some(at) if self.ring.get(at).is_none_or(|change| change.revision() == revision) => at,
            Some(_) | None => self.ring.partition_point(|change| change.revision() < revision),
        }
    }

    /// Caches a batch for the other watchers of the group.
    pub(in crate::state) fn keep(&mut self, group: &Arc<Group>, taken: CachedBatch) {
        if taken.bytes > CACHED_BYTES {
            return;
        }
        self.taken_bytes += taken.bytes;
        self.taken.push_back((group.clone(), taken));
        while self.taken.len() > CACHED_BATCHES || self.taken_bytes > CACHED_BYTES {
            let Some((_, oldest)) = self.taken.pop_front() else { break };
            self.taken_bytes -= oldest.bytes;
        }
    }

    /// Returns a cached batch of the group that starts after revision `after`.
    pub(in crate::state) fn taken(&self, group: &Arc<Group>, state: &GroupState, after: u64, filter: EventOptions) -> Option<&CachedBatch> {
        let is_meant =
            |(of, taken): &&(Arc<Group>, CachedBatch)| taken.after == Some(after) && taken.filter == filter && Arc::ptr_eq(of, group);
        let (_, taken) = self.taken.iter().rev().find(is_meant)?;
        let is_all = state.revisions.back().is_none_or(|last| *last <= taken.until);
        let is_enough = taken.changes.len() >= ENOUGH_CHANGES || taken.bytes >= ENOUGH_BYTES;
        (is_all || is_enough).then_some(taken)
    }

    fn evict_batches(&mut self, is_gone: impl Fn(&Arc<Group>) -> bool) {
        self.taken.retain(|(group, _)| !is_gone(group));
        self.taken_bytes = self.taken.iter().map(|(_, taken)| taken.bytes).sum();
    }

    /// Clears all buffers after the state was replaced. Returns all groups, which must be woken.
    pub(in crate::state) fn restart(&mut self, head: u64) -> Vec<Arc<Group>> {
        self.head = head;
        self.ring.clear();
        self.ring_bytes = 0;
        self.evict_batches(|_| true);
        self.overwritten.clear();
        let groups: Vec<_> = self.groups.values().cloned().collect();
        for group in &groups {
            let mut state = group.state.lock();
            state.revisions.clear();
            state.base = head;
        }
        groups
    }

    /// Adds a watcher of `span`.
    pub(in crate::state) fn join(&mut self, span: &KeySpan) -> Arc<Group> {
        let group = self.groups.get(span).cloned().unwrap_or_else(|| {
            let group = new_group(span, self.head);
            self.groups.insert(group.span.clone(), group.clone());
            group
        });
        group.state.lock().watchers += 1;
        group
    }

    /// Removes a watcher of the group.
    pub(in crate::state) fn leave(&mut self, group: &Arc<Group>) {
        let is_last = {
            let mut state = group.state.lock();
            state.watchers -= 1;
            state.watchers == 0
        };
        if !is_last {
            return;
        }
        self.evict_batches(|left| Arc::ptr_eq(left, group));
        self.groups.remove(&group.span);
    }
}

fn new_group(span: &KeySpan, head: u64) -> Arc<Group> {
    let state = GroupState {
        base: head,
        ..GroupState::default()
    };
    // Copy the bounds, so that they do not keep a request buffer alive.
    let span = KeySpan {
        start: Bytes::copy_from_slice(&span.start),
        end: span.end.as_deref().map(Bytes::copy_from_slice),
    };
    Arc::new(Group {
        span,
        wake: Notify::new(),
        state: Mutex::new(state),
        large: InUse::default(),
    })
}

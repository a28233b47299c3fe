//! State that the apply thread publishes to readers.
//!
//! A snapshot replaces the entire state. Readers therefore check the epoch of the state after each read.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering, fence};

use parking_lot::{Mutex, RwLock};
use raft::eraftpb::ConfState;
use tokio::sync::watch;

use super::auth::{Auth, AuthMeta};
use super::error::StateError;
use super::mvcc::counts::Counts;
use super::mvcc::row::RowEvent;
use super::tables::divergence::Reports;
use super::tables::idempotency;
use super::tables::lease::Leases;
use super::tables::member::Members;
use super::tables::meta::MetaRecord;
use super::tables::quota::Quotas;
use super::tables::samples::Samples;
use super::watch::hub::{Group, Hub};
use crate::kv_store::{KvStore, Monitored};

/// Shared by the state, its readers, watchers and pins.
///
/// *Invariants*
/// - A batch is published after it is stored. A reader that sees a revision or applied index sees all data up to it.
/// - The revision is published before the applied index, and both before any waiter is woken.
pub(super) struct StateShared {
    pub(super) store: Arc<dyn KvStore>,
    /// The same object as `store`.
    pub(super) monitor: Arc<Monitored>,
    pub(super) counts: Counts,
    revision: AtomicU64,
    compacted_revision: AtomicU64,
    /// See [`MetaRecord::oldest_changes`].
    oldest_changes: AtomicU64,
    pub(super) applied_index: AtomicU64,
    published: RwLock<Published>,
    progress: watch::Sender<Progress>,
    /// Revision up to which garbage collection is complete.
    pub(super) collected: watch::Sender<u64>,
    pins: Mutex<BTreeMap<u64, usize>>,
    /// Incremented at the start and end of a snapshot installation. Odd during the installation.
    epoch: AtomicU64,
    pub(super) is_auth_enabled: AtomicBool,
    /// The published [`AuthMeta::stamp`], stored before any newer revision.
    pub(super) auth_stamp: AtomicU64,
    /// Notifies waiters when `is_auth_enabled` changes.
    pub(super) users: watch::Sender<bool>,
    pub(super) hub: Mutex<Hub>,
    /// Puts and deleted keys since the state was opened, for metrics.
    pub(super) puts: AtomicU64,
    pub(super) deletes: AtomicU64,
}

/// The published position, observed by waiters.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Progress {
    pub(super) applied_index: u64,
    pub revision: u64,
}

/// The in-memory tables as of the last published batch. The maps share memory with the writer's maps.
#[derive(Clone)]
pub(super) struct Published {
    pub(super) meta: MetaRecord,
    pub(super) conf_state: Arc<ConfState>,
    pub(super) leases: Leases,
    pub(super) members: Members,
    pub(super) auth: Auth,
    /// The newest boot ID seen in each member's proposals.
    pub(super) boots: Arc<BTreeMap<u64, u64>>,
    pub(super) reports: Reports,
    pub(super) quotas: Quotas,
    pub(super) samples: Samples,
    pub(super) idempotency: idempotency::IdempotencyStats,
    /// Current only while authentication is disabled.
    pub(super) record_owners: idempotency::Owners,
}

impl Progress {
    fn of(meta: &MetaRecord) -> Progress {
        Progress {
            applied_index: meta.applied_index,
            revision: meta.revision,
        }
    }
}

impl StateShared {
    pub(super) fn new(store: Arc<dyn KvStore>, counts: Counts, published: Published) -> StateShared {
        let meta = &published.meta;
        let progress = Progress::of(meta);
        let monitor = Arc::new(Monitored::new(store));
        StateShared {
            store: monitor.clone(),
            monitor,
            counts,
            revision: AtomicU64::new(meta.revision),
            compacted_revision: AtomicU64::new(meta.compacted_revision),
            oldest_changes: AtomicU64::new(meta.oldest_changes()),
            applied_index: AtomicU64::new(meta.applied_index),
            hub: Mutex::new(Hub::new(meta.revision)),
            is_auth_enabled: AtomicBool::new(published.auth.meta.enabled),
            auth_stamp: AtomicU64::new(published.auth.meta.stamp()),
            users: watch::Sender::new(published.auth.meta.enabled),
            published: RwLock::new(published),
            progress: watch::Sender::new(progress),
            collected: watch::Sender::new(0),
            pins: Mutex::new(BTreeMap::new()),
            epoch: AtomicU64::new(0),
            puts: AtomicU64::new(0),
            deletes: AtomicU64::new(0),
        }
    }

    pub(super) fn revision(&self) -> u64 {
        self.revision.load(Ordering::Acquire)
    }

    pub(super) fn compacted_revision(&self) -> u64 {
        self.compacted_revision.load(Ordering::Acquire)
    }

    /// The oldest revision whose changes are all kept.
    pub(super) fn oldest_changes(&self) -> u64 {
        self.oldest_changes.load(Ordering::Acquire)
    }

    fn publish_users(&self, auth: &AuthMeta) {
        let is_auth_enabled = auth.enabled;
        self.auth_stamp.store(auth.stamp(), Ordering::Relaxed);
        if self.is_auth_enabled.swap(is_auth_enabled, Ordering::Relaxed) != is_auth_enabled {
            self.users.send_replace(is_auth_enabled);
        }
    }

    /// Calls `look` under the read lock. It must be fast, because it blocks the writer.
    pub(super) fn with<T>(&self, look: impl FnOnce(&Published) -> T) -> T {
        look(&self.published.read())
    }

    /// Counts the key changes of a batch, of which `deletes` are deletions.
    pub(super) fn count_changes(&self, changes: usize, deletes: usize) {
        self.puts.fetch_add(changes.saturating_sub(deletes) as u64, Ordering::Relaxed);
        self.deletes.fetch_add(deletes as u64, Ordering::Relaxed);
    }

    /// Publishes a stored batch and its events, and wakes the waiters.
    pub(super) fn publish(&self, update: impl FnOnce(&mut Published), events: Vec<RowEvent>) {
        let progress = {
            let mut published = self.published.write();
            update(&mut published);
            self.publish_users(&published.auth.meta);
            Progress::of(&published.meta)
        };
        // Under the hub's lock, so that no watcher delivers a revision that readers do not see yet.
        let touched = {
            let mut hub = self.hub.lock();
            let touched = hub.append(progress.revision, events);
            self.store_progress(progress);
            touched
        };
        self.wake(&touched, progress);
    }

    // ---- replacement by a snapshot

    /// Returns the current epoch. Call it before reading the store, and [`check_epoch`](Self::check_epoch) afterwards.
    pub(super) fn epoch(&self) -> Epoch {
        Epoch(self.epoch.load(Ordering::Acquire))
    }

    fn wake(&self, groups: &[Arc<Group>], progress: Progress) {
        for group in groups {
            group.wake();
        }
        self.progress.send_replace(progress);
    }

    /// Fails if a snapshot installation was in progress at any time since `epoch`.
    pub(super) fn check_epoch(&self, epoch: Epoch) -> Result<(), StateError> {
        // Order the preceding reads before the epoch load.
        fence(Ordering::Acquire);
        if epoch.is_replacing() || self.epoch() != epoch {
            return Err(StateError::Replaced);
        }
        Ok(())
    }

    /// Invalidates all pins and running reads before the store is cleared.
    pub(super) fn begin_replacement(&self) {
        let mut pins = self.pins.lock();
        if !self.epoch().is_replacing() {
            self.epoch.fetch_add(1, Ordering::AcqRel);
            pins.clear();
        }
    }

    fn end_replacement(&self) {
        if self.epoch().is_replacing() {
            self.epoch.fetch_add(1, Ordering::AcqRel);
        }
    }

    /// Publishes a state that was replaced by a snapshot, and discards the buffered watch events.
    pub(super) fn republish(&self, published: Published) {
        self.begin_replacement();
        self.monitor.reset();
        let progress = Progress::of(&published.meta);
        {
            let mut old = self.published.write();
            self.publish_users(&published.auth.meta);
            *old = published;
        }
        let touched = {
            let mut hub = self.hub.lock();
            let touched = hub.restart(progress.revision);
            self.store_progress(progress);
            self.end_replacement();
            touched
        };
        self.wake(&touched, progress);
    }

    fn store_progress(&self, progress: Progress) {
        let (compacted_revision, oldest_changes) =
            self.with(|published| (published.meta.compacted_revision, published.meta.oldest_changes()));
        self.oldest_changes.store(oldest_changes, Ordering::Release);
        self.compacted_revision.store(compacted_revision, Ordering::Release);
        self.revision.store(progress.revision, Ordering::Release);
        self.applied_index.store(progress.applied_index, Ordering::Release);
    }

    /// Waits until the published progress satisfies `is_reached`.
    pub(super) async fn wait(&self, is_reached: impl FnMut(&Progress) -> bool) {
        let mut progress = self.progress.subscribe();
        // Cannot fail, because `self` owns the sender.
        let _ = progress.wait_for(is_reached).await;
    }

    /// Reports that garbage collection has reached `revision`.
    pub(super) fn publish_collected(&self, revision: u64) {
        self.collected
            .send_if_modified(|known| std::mem::replace(known, revision) != revision);
    }

    // ---- pins

    /// Protects `revision` from garbage collection, if it is still readable.
    fn try_pin(&self, revision: u64, wanted: Option<Epoch>) -> Option<Epoch> {
        let mut pins = self.pins.lock();
        let epoch = self.epoch();
        if epoch.is_replacing() || wanted.is_some_and(|wanted| wanted != epoch) {
            return None;
        }
        if revision < self.compacted_revision() && !pins.contains_key(&revision) {
            return None;
        }
        *pins.entry(revision).or_default() += 1;
        Some(epoch)
    }

    pub(super) fn unpin(&self, revision: u64, epoch: Epoch) {
        let mut pins = self.pins.lock();
        // Pins of an earlier epoch were already cleared.
        if self.epoch() != epoch {
            return;
        }
        if let Some(count) = pins.get_mut(&revision) {
            *count -= 1;
            if *count == 0 {
                pins.remove(&revision);
            }
        }
    }

    /// Whether the revision can be read: not compacted, or held by a pin.
    pub(super) fn is_readable(&self, revision: u64) -> bool {
        revision >= self.compacted_revision() || self.pins.lock().contains_key(&revision)
    }

    /// Returns the limit for garbage collection: the compacted revision, or the oldest pin if that is lower.
    pub(super) fn garbage_limit(&self) -> u64 {
        let pins = self.pins.lock();
        let pinned = pins.keys().next().copied().unwrap_or(u64::MAX);
        self.compacted_revision().min(pinned)
    }
}

/// Keeps a revision readable until dropped.
pub struct Pin {
    /// The pinned revision. It remains readable even if it is compacted later.
    pub revision: u64,
    shared: Arc<StateShared>,
    epoch: Epoch,
}

impl Pin {
    /// `None` if the revision is compacted, or the state about to be replaced.
    pub(super) fn new(revision: u64, shared: &Arc<StateShared>) -> Option<Pin> {
        let epoch = shared.try_pin(revision, None)?;
        let shared = shared.clone();
        Some(Pin { revision, shared, epoch })
    }

    /// Pins a revision for a snapshot view. During a snapshot installation, the pin is permanently invalid.
    pub(super) fn of_view(revision: u64, shared: &Arc<StateShared>) -> Pin {
        Pin::new(revision, shared).unwrap_or_else(|| Pin {
            revision,
            shared: shared.clone(),
            epoch: Epoch::NEVER,
        })
    }

    /// Creates another pin of the same revision.
    pub(super) fn fork(&self) -> Pin {
        // This fails only if the state was replaced. `check` then fails for both pins.
        let _ = self.shared.try_pin(self.revision, Some(self.epoch));
        Pin {
            revision: self.revision,
            shared: self.shared.clone(),
            epoch: self.epoch,
        }
    }

    /// Checks that the state was not replaced. Must be called after each read.
    pub(super) fn check(&self) -> Result<(), StateError> {
        self.shared.check_epoch(self.epoch)
    }
}

/// Identifies the period between two snapshot installations.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Epoch(u64);

impl Epoch {
    /// An epoch that is never valid, because it is odd and unreachable.
    const NEVER: Epoch = Epoch(u64::MAX);

    pub(super) fn is_replacing(self) -> bool {
        self.0 % 2 == 1
    }
}

impl Drop for Pin {
    fn drop(&mut self) {
        self.shared.unpin(self.revision, self.epoch);
    }
}

impl std::fmt::Debug for Pin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Pin").field("revision", &self.revision).finish_non_exhaustive()
    }
}

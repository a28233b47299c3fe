//! Computes the free memory for requests, and decides whether the store has filled the memory.
//!
//! The size of the store cannot decide that: a stored byte needs from a fraction of a byte (compressed) to five bytes (small values). The
//! memory of the process is not sufficient either: it also rises for a moment under load, and freed memory can stay with the allocator.
//! So the memory determines the size at which the store is full, and deletions take the store below that size.

use std::time::Duration;

/// The percentage at which writes are rejected.
pub(super) const FULL: u64 = 100;

const MIN_RESERVE_BYTES: u64 = 64 << 20;
const MAX_RESERVE_BYTES: u64 = 1 << 30;
/// The memory of a busy member without keys: the log, its caches and the writes in flight.
const BASE_BYTES: u64 = 128 << 20;
/// The part that each member needs after some writes.
const MIN_BASE_BYTES: u64 = 32 << 20;
/// The memory that deletions always get between two compactions. Otherwise, a member could never leave its reserve.
const MIN_REQUEST_BYTES: u64 = 4 << 20;
/// A list that is read promptly survives a compaction, also on a full member.
const MIN_RETAINED_BYTES: u64 = 4 << 20;
/// The caches and write buffers of a store on disk.
const CACHE_BYTES: u64 = 96 << 20;
/// Their part for the copy of a key index.
const INCLUDED_INDEX_BYTES: u64 = 16 << 20;
/// No write load takes memory faster.
const MAX_BYTES_PER_MS: u64 = 2 << 20;

/// Returns the memory for reads, deletions and the writes in flight while the store is full.
pub(super) fn reserve(limit: u64) -> u64 {
    (limit / 8).clamp(MIN_RESERVE_BYTES, MAX_RESERVE_BYTES).min(limit / 4)
}

/// One measurement, in bytes.
#[derive(Debug, Clone, Copy)]
pub(super) struct Usage {
    /// The size at which the kernel kills the process.
    pub limit: u64,
    /// The memory of the process.
    pub used: u64,
    /// The part that holds the store.
    pub store: u64,
}

impl Usage {
    /// Counts the caches of a store on disk as filled, because one large request fills them.
    pub(super) fn with_store_on_disk(self, index_cache_bytes: u64) -> Usage {
        let store = self.store.min(CACHE_BYTES) + index_cache_bytes.saturating_sub(INCLUDED_INDEX_BYTES);
        let used = self.used.max(MIN_BASE_BYTES + store);
        Usage { used, store, ..self }
    }

    /// Omits the growth since `earlier` that the store does not explain.
    pub(super) fn without_requests_since(self, earlier: Usage) -> Usage {
        let used = self.used.min(earlier.used + self.store.saturating_sub(earlier.store) * 3 / 2);
        Usage { used, ..self }
    }

    /// The memory in use, as far as the store and the gaps between its allocations explain it. Lists, watches and snapshots in transit
    /// can take more, but no deletion would free that.
    fn used_for_store(self) -> u64 {
        self.used.min(BASE_BYTES + self.store + self.store / 2)
    }

    pub(super) fn is_critical(self) -> bool {
        self.used_for_store() + reserve(self.limit) / 8 > self.limit
    }

    /// Returns the memory for deletions. `growth` is that of a full store since its last compaction.
    pub(super) fn for_commands(self, growth: Option<u64>) -> u64 {
        self.free().max(MIN_REQUEST_BYTES.saturating_sub(growth.unwrap_or(0)))
    }

    /// Returns the compacted history that a list can retain. Writes need most of the free memory.
    pub(super) fn for_history(self) -> u64 {
        (self.free() / 4).max(MIN_RETAINED_BYTES)
    }

    /// Returns the compacted history that a snapshot can retain. Beyond it, nothing fails, so it is lower than that of a list.
    pub(super) fn for_snapshot(self) -> u64 {
        self.for_history() / 2
    }

    /// Returns the free memory, of which all limits of requests are a part. Half of the reserve stays unused: the allocator keeps freed
    /// memory for a while, and the peers that apply the same deletion can have less.
    pub(super) fn free(self) -> u64 {
        self.limit.saturating_sub(self.used_for_store() + reserve(self.limit) / 2)
    }

    /// Returns a time in which writes cannot take the free memory.
    pub(super) fn next_check(self) -> Duration {
        let free = self.limit.saturating_sub(self.used);
        Duration::from_millis((free / MAX_BYTES_PER_MS).clamp(20, 1000))
    }
}

#[derive(Debug, Default)]
pub(super) struct Headroom {
    /// The size of a full store. It is known while the process is in the reserve.
    capacity: Option<u64>,
    /// The most memory in use since the capacity is known.
    peak: u64,
    /// The size of the store at the previous measurement.
    store: u64,
}

impl Headroom {
    /// Returns an upper bound of the growth until the store is full. Further memory in use can be gaps that new values fill.
    pub(super) fn max_growth(&self, usage: Usage) -> u64 {
        let unused = (usage.limit - reserve(usage.limit) / 4 * 3).saturating_sub(usage.used.min(usage.store + MIN_BASE_BYTES));
        unused.max(self.capacity.unwrap_or(0).saturating_sub(usage.store))
    }

    /// Returns how full the store is, from 0 to [`FULL`].
    pub(super) fn percent_used(&mut self, usage: Usage) -> u64 {
        let Usage { limit, store, .. } = usage;
        let used = usage.used_for_store();
        let reserve = reserve(limit);
        let usable = limit - reserve;
        let previous_store = std::mem::replace(&mut self.store, store);
        // No deletion would free a useful amount of memory.
        if store <= limit / 16 {
            self.capacity = None;
            return 0;
        }
        // The rejection ends the load and frees its memory, which must not end the rejection.
        let is_full = self.capacity.is_some_and(|capacity| store >= capacity);
        let enough_below = if is_full { usable - reserve / 2 } else { usable };
        if used < enough_below {
            self.capacity = None;
            return used * FULL / usable;
        }
        // The store gets a quarter of the free memory. So a store that does not grow keeps its writes, also after an upgrade, and
        // repeated restarts do not use up the reserve.
        let fitting = (store + limit / 4).saturating_sub(used / 4).max(1);
        let is_growing = used > self.peak && store > previous_store;
        let capacity = match self.capacity {
            // The gaps of deleted values do not fit each new value, so the process can also grow far below the capacity.
            Some(capacity) if is_growing && store <= capacity / 8 * 7 => capacity.min(fitting),
            Some(capacity) => capacity,
            None => {
                self.peak = used;
                fitting
            }
        };
        self.peak = self.peak.max(used);
        self.capacity = Some(capacity);
        (store * FULL / capacity).min(FULL)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The sizes are in MiB.
    fn percent(headroom: &mut Headroom, limit: u64, used: u64, store: u64) -> u64 {
        headroom.percent_used(Usage {
            limit: limit << 20,
            used: used << 20,
            store: store << 20,
        })
    }

    fn full() -> Headroom {
        let mut headroom = Headroom::default();
        assert_eq!(percent(&mut headroom, 512, 360, 280), 80);
        assert!(percent(&mut headroom, 512, 448, 360) < FULL);
        assert_eq!(percent(&mut headroom, 512, 468, 376), FULL);
        assert_eq!(percent(&mut headroom, 512, 430, 376), FULL, "the rejection ends the load");
        headroom
    }

    /// Each pair is the memory in use and the size of the store, under a limit of 512 MiB.
    #[track_caller]
    fn assert_accepts(headroom: &mut Headroom, steps: &[(u64, u64)]) {
        for &(used, store) in steps {
            assert!(percent(headroom, 512, used, store) < FULL, "{used} {store}");
        }
    }

    #[test]
    fn deletion_resumes_writes_although_the_allocator_keeps_the_memory() {
        assert_accepts(&mut full(), &[(500, 360), (505, 300), (505, 370), (505, 100), (505, 200)]);
    }

    #[test]
    fn values_that_do_not_fit_into_the_gaps_lower_the_capacity() {
        let headroom = &mut full();
        assert_accepts(headroom, &[(480, 280), (492, 290)]);
        assert_eq!(percent(headroom, 512, 498, 296), FULL);
    }

    #[test]
    fn each_compaction_permits_further_deletions() {
        let usage = |used: u64| Usage {
            limit: 256 << 20,
            used: used << 20,
            store: 170 << 20,
        };
        assert_eq!(usage(200).for_commands(None), 24 << 20);
        assert_eq!(usage(210).for_commands(Some(9 << 20)), 14 << 20);
        assert_eq!(usage(230).for_commands(Some(9 << 20)), 0);
        assert!(!usage(230).is_critical() && usage(250).is_critical());
        assert_eq!(usage(250).for_commands(Some(0)), MIN_REQUEST_BYTES);
    }

    fn usage(used: u64, store: u64) -> Usage {
        Usage {
            limit: 512 << 20,
            used: used << 20,
            store: store << 20,
        }
    }

    #[test]
    fn large_request_does_not_lower_the_free_memory_of_the_next() {
        let idle = usage(140, 100);
        assert_eq!(usage(450, 100).without_requests_since(idle).free(), idle.free());
        assert_eq!(usage(450, 120).without_requests_since(idle).free(), idle.free() - (30 << 20));
        assert_eq!(usage(100, 60).without_requests_since(idle).free(), 380 << 20);
    }

    #[test]
    fn store_on_disk_needs_memory_only_for_its_caches() {
        for (used, store, free) in [(40, 1, 440), (40, 9000, 352), (150, 9000, 330), (500, 9000, 208)] {
            assert_eq!(usage(used, store).with_store_on_disk(0).free(), free << 20);
        }
        assert_eq!(usage(40, 9000).with_store_on_disk(32 << 20).free(), 336 << 20);
    }

    #[test]
    fn peak_of_clients_does_not_lower_the_reported_growth() {
        let mut headroom = Headroom::default();
        let usage = Usage {
            limit: 1024 << 20,
            used: 900 << 20,
            store: 520 << 20,
        };
        headroom.percent_used(usage);
        assert_eq!(headroom.max_growth(usage), 376 << 20);
    }

    #[test]
    fn higher_limit_applies_at_once() {
        assert!(percent(&mut full(), 1024, 468, 376) < 80);
    }

    #[test]
    fn store_that_does_not_grow_keeps_its_writes() {
        let steps = [(470, 400), (475, 405), (460, 390), (508, 395), (479, 405), (479, 398)];
        assert_accepts(&mut Headroom::default(), &steps);
        assert_accepts(&mut Headroom::default(), &[(495, 400), (496, 402), (495, 400)]);
    }

    #[test]
    fn memory_of_clients_does_not_fill_the_store() {
        assert_eq!(percent(&mut Headroom::default(), 32, 31, 1), 0);
        assert_accepts(&mut Headroom::default(), &[(510, 30), (510, 40), (510, 200)]);
        assert_accepts(&mut Headroom::default(), &[(430, 340), (508, 340), (430, 340), (445, 355)]);
    }

    #[test]
    fn shipped_sizes_reach_their_quota_first() {
        assert!(percent(&mut Headroom::default(), 2560, 1545, 1200) < 80);
        assert!(percent(&mut Headroom::default(), 1024, 569, 450) < 80);
    }
}

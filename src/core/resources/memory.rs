//! Computes the free memory for requests, and decides whether the store has filled the memory.
//!
//! The size of the keys cannot decide that: each of their bytes needs from a fraction of a byte (compressed) to five bytes (small values). The
//! memory of the process is not sufficient either: it also rises for a moment under load, and freed memory can stay with the allocator.
//! So the memory determines the size at which the store is full, and deletions take the store below that size.

use std::time::Duration;

/// The percentage at which writes are rejected.
const FULL: u64 = 100;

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
/// The part of [`CACHE_BYTES`] that holds the key index. A larger index counts in addition.
const INCLUDED_INDEX_BYTES: u64 = 16 << 20;
/// No write load takes memory faster.
const MAX_BYTES_PER_MS: u64 = 2 << 20;
/// The time for which the allocator can keep the memory of a large request.
const RELEASED_AFTER: Duration = Duration::from_secs(3);
/// The history that a list can retain beyond `limits.max_store_bytes`, so that it survives a compaction of a full store.
const EXTRA_HISTORY_BYTES: u64 = 64 << 20;
/// The history that a list can retain if `limits.max_store_bytes` is 0. It is the default of that setting.
const UNLIMITED_HISTORY_BYTES: u64 = 4 << 30;

/// Returns the memory for reads, deletions and the writes in flight while the store is full. A small member cannot spare more.
pub fn reserve(limit: u64) -> u64 {
    (limit / 8).clamp(64 << 20, 1 << 30).min(limit / 4)
}

/// Returns the size at which a store can first take the process into its reserve, by [`Usage::used_for_store`].
fn min_capacity(limit: u64) -> u64 {
    ((limit - reserve(limit)).saturating_sub(BASE_BYTES) / 3 * 2).max(limit / 16)
}

/// One measurement, in bytes.
#[derive(Debug, Clone, Copy)]
pub struct Usage {
    /// The size at which the kernel kills the process.
    pub limit: u64,
    /// The memory of the process.
    pub used: u64,
    /// The part that holds the store.
    pub store: u64,
}

impl Usage {
    /// Counts the caches of a store on disk as filled, because one large request fills them.
    fn with_store_on_disk(self, index_cache_bytes: u64) -> Usage {
        let store = self.store.min(CACHE_BYTES) + index_cache_bytes.saturating_sub(INCLUDED_INDEX_BYTES);
        let used = self.used.max(MIN_BASE_BYTES + store);
        Usage { used, store, ..self }
    }

    /// Omits the growth since `earlier` that the store does not explain.
    fn without_requests_since(self, earlier: Usage) -> Usage {
        let used = self.used.min(earlier.used + self.store.saturating_sub(earlier.store) * 3 / 2);
        Usage { used, ..self }
    }

    /// The memory in use, as far as the store and the gaps between its allocations explain it. Lists, watches and snapshots in transit
    /// can take more, but no deletion would free that.
    fn used_for_store(self) -> u64 {
        self.used.min(BASE_BYTES + self.store + self.store / 2)
    }

    fn is_critical(self) -> bool {
        self.used_for_store() + reserve(self.limit) / 8 > self.limit
    }

    /// Returns the memory for deletions. `growth` is that of a full store since its last compaction.
    fn for_commands(self, growth: Option<u64>) -> u64 {
        self.free().max(MIN_REQUEST_BYTES.saturating_sub(growth.unwrap_or(0)))
    }

    /// Returns the free memory, of which all limits of requests are a part. Half of the reserve stays unused: the allocator keeps freed
    /// memory for a while, and the peers that apply the same deletion can have less.
    fn free(self) -> u64 {
        self.limit.saturating_sub(self.used_for_store() + reserve(self.limit) / 2)
    }
}

#[derive(Debug, Default)]
struct Headroom {
    /// The size of a full store. It is known while the process is in the reserve.
    capacity: Option<u64>,
    /// The most memory in use since the capacity is known.
    peak: u64,
    /// The size of the store at the previous measurement.
    store: u64,
}

impl Headroom {
    /// Returns an upper bound of the growth until the store is full. Further memory in use can be gaps that new values fill.
    fn max_growth(&self, usage: Usage) -> u64 {
        let unused = (usage.limit - reserve(usage.limit) / 4 * 3).saturating_sub(usage.used.min(usage.store + MIN_BASE_BYTES));
        unused.max(self.capacity.unwrap_or(0).saturating_sub(usage.store))
    }

    /// Returns how full the store is, from 0 to [`FULL`].
    fn percent_used(&mut self, usage: Usage) -> u64 {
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
        // The store gets a quarter of the unused memory. So a store that does not grow keeps its writes, also after an upgrade, and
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

/// The verdict on one measurement. A limit that is `None` does not apply.
#[derive(Debug, Clone, Copy, Default)]
pub struct MemoryUse {
    /// 100 if the store has filled the memory.
    pub percent: u64,
    pub limit_bytes: u64,
    pub rejects_writes: bool,
    /// So little memory is free that even small deletions must fit into `for_commands`.
    pub is_critical: bool,
    pub for_reads: Option<u64>,
    pub for_commands: Option<u64>,
    /// The compacted history that a list can retain. Writes need most of the free memory.
    for_history: Option<u64>,
    /// The growth of the store after which writes are rejected at the latest.
    pub for_store: Option<u64>,
    /// The size below which the memory store is never full.
    pub min_capacity: Option<u64>,
}

impl MemoryUse {
    /// Returns the compacted history that a list can retain. No other limit counts it.
    pub fn for_list(self, store_bytes: u64, max_store_bytes: u64) -> u64 {
        let in_store = match max_store_bytes {
            0 => UNLIMITED_HISTORY_BYTES,
            max => max.saturating_sub(store_bytes).saturating_add(EXTRA_HISTORY_BYTES),
        };
        in_store.min(self.for_history.unwrap_or(u64::MAX))
    }

    /// A snapshot keeps the history that is compacted after its start, which takes further memory only if the store has grown too.
    /// Nothing fails at this limit, so it is half of that of a list.
    pub fn snapshot_retains_too_much(self, growth: impl Fn() -> u64, compacted_bytes: u64) -> bool {
        self.for_history.is_some_and(|max| compacted_bytes > max / 2 && growth() > max / 2)
    }
}

/// The state of a member during a measurement.
#[derive(Debug, Clone, Copy, Default)]
pub struct MemberState {
    pub can_reject: bool,
    pub has_keys_in_memory: bool,
    pub is_serving: bool,
    pub index_cache_bytes: u64,
    pub compacted_revision: u64,
    /// The time since a large request last had the turn.
    pub since_turn: Option<Duration>,
}

/// Turns the measurements of a member into verdicts.
#[derive(Debug, Default)]
pub struct MemoryRule {
    headroom: Headroom,
    /// The size of the store when it became full, or at its last compaction.
    full_bytes: u64,
    compacted_revision: u64,
    /// The last measurement without the memory of a large request.
    without_turn: Option<Usage>,
}

impl MemoryRule {
    /// Also returns a time in which writes cannot take the free memory.
    pub fn judge(&mut self, mut usage: Usage, member: MemberState) -> (MemoryUse, Duration) {
        // The replay of the log and the installation of a snapshot pass through earlier sizes.
        if !member.is_serving {
            self.headroom = Headroom::default();
        }
        let mut percent = 0;
        if member.has_keys_in_memory {
            percent = self.headroom.percent_used(usage);
        } else {
            usage = usage.with_store_on_disk(member.index_cache_bytes);
        }
        let is_full = percent == FULL;
        if !is_full || self.compacted_revision != member.compacted_revision {
            (self.full_bytes, self.compacted_revision) = (usage.store, member.compacted_revision);
        }
        let growth = is_full.then(|| usage.store.saturating_sub(self.full_bytes));
        // A large request reuses the memory of the previous one, which must not count against it.
        // Deletions on a full member are the exception, because a part of their memory stays and nothing else limits it.
        let is_deleting = is_full && self.without_turn.is_some_and(|earlier| earlier.store < usage.store);
        if is_deleting || member.since_turn.is_none_or(|time| time > RELEASED_AFTER) {
            self.without_turn = Some(usage);
        }
        let of_member = usage.without_requests_since(self.without_turn.unwrap_or(usage));
        let verdict = MemoryUse {
            percent,
            limit_bytes: usage.limit,
            rejects_writes: member.can_reject && is_full,
            is_critical: usage.is_critical(),
            for_reads: member.can_reject.then(|| of_member.free()),
            for_commands: member.can_reject.then(|| of_member.for_commands(growth)),
            for_history: member.has_keys_in_memory.then(|| (of_member.free() / 4).max(MIN_RETAINED_BYTES)),
            for_store: (member.can_reject && member.has_keys_in_memory).then(|| self.headroom.max_growth(usage)),
            min_capacity: member.has_keys_in_memory.then(|| min_capacity(usage.limit)),
        };
        let valid_ms = usage.limit.saturating_sub(usage.used) / MAX_BYTES_PER_MS;
        (verdict, Duration::from_millis(valid_ms.clamp(20, 1000)))
    }
}

#[cfg(test)]
mod tests;

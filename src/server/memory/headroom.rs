//! Decides whether the store has filled the memory.
//!
//! The size of the store cannot decide that: a stored byte needs from a fraction of a byte (compressed) to five bytes (small values). The
//! memory of the process is not sufficient either: it also rises for a moment under load, and freed memory can stay with the allocator.
//! So the memory determines the size at which the store is full, and deletions take the store below that size.

use std::time::Duration;

/// The percentage at which writes are rejected.
pub(super) const FULL: u64 = 100;

const MIN_RESERVE_BYTES: u64 = 64 << 20;
const MAX_RESERVE_BYTES: u64 = 1 << 30;
/// No write load takes memory faster.
const MAX_BYTES_PER_MS: u64 = 2 << 20;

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
    /// The memory for reads, deletions and the writes in flight while the store is full.
    fn reserve(self) -> u64 {
        (self.limit / 8).clamp(MIN_RESERVE_BYTES, MAX_RESERVE_BYTES).min(self.limit / 4)
    }

    /// Returns a time in which writes cannot take the free memory.
    pub(super) fn next_check(self) -> Duration {
        let free = self.limit.saturating_sub(self.used);
        Duration::from_millis((free / MAX_BYTES_PER_MS).clamp(20, 1000))
    }
}

#[derive(Debug, Default)]
pub(super) struct Headroom {
    /// The size of a full store. It is known after the process has reached the reserve.
    capacity: Option<u64>,
}

impl Headroom {
    /// Returns how full the store is, from 0 to [`FULL`].
    pub(super) fn percent_used(&mut self, usage: Usage) -> u64 {
        let Usage { limit, used, store } = usage;
        let reserve = usage.reserve();
        let usable = limit - reserve;
        // The limit has risen, or the memory has been returned.
        if used < usable - reserve / 2 {
            self.capacity = None;
        }
        // Clients, not keys, hold the memory. No deletion would end the rejection.
        if store <= limit / 16 {
            self.capacity = None;
            return 0;
        }
        // A store that does not grow keeps its writes, during a peak of other memory and after an upgrade.
        if used >= usable && self.capacity.is_none() {
            self.capacity = Some(store + reserve / 8);
        }
        // The deletions of the operator have taken a part of the reserve, and the allocator can keep it for the next writes.
        let has_shrunk = self.capacity.is_some_and(|capacity| store <= capacity / 8 * 7);
        let min_free = if has_shrunk { reserve / 4 } else { reserve / 2 };
        // Freed memory does not fit each new value, so the process can also grow below the capacity.
        if used >= limit - min_free {
            return FULL;
        }
        match self.capacity {
            Some(capacity) => (store * FULL / capacity).min(FULL),
            None => used * FULL / usable,
        }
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
        assert_eq!(percent(&mut headroom, 512, 458, 368), FULL);
        assert_eq!(percent(&mut headroom, 512, 430, 368), FULL, "the rejection ends the load");
        headroom
    }

    #[test]
    fn deletion_resumes_writes_although_the_allocator_keeps_the_memory() {
        let headroom = &mut full();
        assert_eq!(percent(headroom, 512, 490, 184), 50);
        assert_eq!(percent(headroom, 512, 496, 210), FULL, "other values do not fit into the gaps");
    }

    #[test]
    fn changed_limit_applies_at_once() {
        assert!(percent(&mut full(), 1024, 458, 368) < 80);
        assert_eq!(percent(&mut Headroom::default(), 400, 380, 300), FULL);
    }

    #[test]
    fn store_that_does_not_grow_keeps_its_writes() {
        let headroom = &mut Headroom::default();
        for (used, store) in [(470, 400), (475, 405), (460, 390), (479, 405)] {
            assert!(percent(headroom, 512, used, store) < FULL, "{used}");
        }
    }

    #[test]
    fn memory_of_clients_does_not_fill_a_small_store() {
        assert_eq!(percent(&mut Headroom::default(), 512, 510, 30), 0);
        assert_eq!(percent(&mut Headroom::default(), 32, 31, 1), 0);
    }

    #[test]
    fn shipped_sizes_reach_their_quota_first() {
        assert!(percent(&mut Headroom::default(), 2560, 1545, 1200) < 80);
        assert!(percent(&mut Headroom::default(), 1024, 569, 450) < 80);
    }
}

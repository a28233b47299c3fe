//! The memory for responses, from their creation until they are sent. `server/listener/budget.rs` counts it, and queues the requests.

/// An allocation up to this size costs no more than the buffers of its connection.
pub const SMALL_BYTES: u64 = 64 << 10;
/// An allocation from this size on cannot use the [`RESERVE_BYTES`].
pub const LARGE_BYTES: u64 = 4 << 20;
/// Memory above the budget. The smaller an allocation is, the more of it can be in use.
pub const RESERVE_BYTES: u64 = 192 << 20;
/// The budget and the reserve of a member without free memory, which must still send one large response.
const MIN_BYTES: u64 = 4 << 20;

/// Returns the budget. It grows with the store, whose lists are the largest responses.
pub fn budget(max_store_bytes: u64) -> u64 {
    let store_bytes = if max_store_bytes == 0 { u64::MAX } else { max_store_bytes };
    (store_bytes / 16).clamp(64 << 20, 256 << 20)
}

#[derive(Clone, Copy)]
pub struct ResponseLimits {
    pub max_bytes: u64,
    pub reserve_bytes: u64,
}

impl ResponseLimits {
    /// The budget and the reserve together fit into the free memory.
    pub fn within(budget: u64, free_bytes: u64) -> ResponseLimits {
        let half = (free_bytes / 2).max(MIN_BYTES);
        let (max_bytes, reserve_bytes) = (budget.min(half), RESERVE_BYTES.min(half));
        ResponseLimits { max_bytes, reserve_bytes }
    }

    /// Returns whether `bytes` fit beside the large and the other responses.
    pub fn admit(self, bytes: u64, large_bytes: u64, other_bytes: u64) -> bool {
        match bytes {
            ..=SMALL_BYTES => true,
            LARGE_BYTES.. => large_bytes + other_bytes < self.max_bytes,
            // The last large response and the results of writes can exceed the budget. That must not take the reserve from smaller ones.
            _ => large_bytes.min(self.max_bytes) + other_bytes < self.max_bytes + self.reserve_bytes * (LARGE_BYTES - bytes) / LARGE_BYTES,
        }
    }
}

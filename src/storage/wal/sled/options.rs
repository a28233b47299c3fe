//! The sizes of the sled backend.

use super::journal;

/// Largest record stored directly in sled. Throughput is equal from 1 to 4 KB, but 1 KB uses less memory and disk space.
pub(super) const SMALL_BYTES: usize = 1024;
/// Default size of a segment.
const SEGMENT_BYTES: u64 = 16 * 1024 * 1024;
/// Bytes put into sled between two checkpoints.
pub(super) const CHECKPOINT_BYTES: usize = 64 * 1024;

/// Options of the sled backend.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Options {
    /// `false`: no fdatasync, for tests.
    pub sync: bool,
    /// Size of each journal half. Can change between starts.
    pub half_bytes: u64,
    /// Size at which a new segment is started. Can change between starts.
    pub segment_bytes: u64,
}

impl Options {
    pub(crate) fn new(sync: bool) -> Self {
        Self {
            sync,
            half_bytes: journal::HALF_BYTES,
            segment_bytes: SEGMENT_BYTES,
        }
    }
}

//! Frees the disk space of deleted records. sled only reuses that space, so the remaining records are copied into a new file.
//!
//! Reads continue during the copy, and writes wait. The buffer stays valid, because both trees have the same entries.

use std::io;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use metcd_core::kv_store::{KvStore as _, StoreError};

use super::SledStore;
use crate::disk;
use crate::store::files::io_error;

/// A new file needs up to this multiple of its records, and [`BASE_BYTES`].
const FACTOR: u64 = 2;
const BASE_BYTES: u64 = 16 << 20;
/// The disk space that the copy leaves to the log.
const MIN_FREE_BYTES: u64 = 4 << 20;
/// The apply thread waits for the copy, and must not count as hung.
const MAX_DURATION: Duration = Duration::from_secs(20);

impl SledStore {
    pub(super) fn shrink(&self, live_bytes: u64) -> Result<(), StoreError> {
        if self.bytes() < FACTOR * live_bytes + BASE_BYTES {
            return Ok(());
        }
        self.copy_if_it_fits(live_bytes, &|| disk::free_bytes(self.files.root()).unwrap_or(0))
    }

    pub(super) fn copy_if_it_fits(&self, live_bytes: u64, free_bytes: &dyn Fn() -> u64) -> Result<(), StoreError> {
        let root = self.files.root();
        let no_space = || Err(io_error("copying", root, rustix::io::Errno::NOSPC.into()));
        let percent_of_free = || {
            let usable_bytes = free_bytes().saturating_sub(MIN_FREE_BYTES);
            ((live_bytes + 1) * 100).div_ceil(usable_bytes.max(1))
        };
        let percent = percent_of_free();
        // Deletions wait for a copy, so a failed one is repeated only with a clearly better chance.
        if percent > 100 || percent > self.failed_percent.load(Ordering::Relaxed) / 4 * 3 + 1 {
            return no_space();
        }
        let mut writer = self.writer.lock();
        if writer.check_open().is_err() {
            return Ok(());
        }
        let deadline = Instant::now() + MAX_DURATION;
        let check = || {
            if Instant::now() > deadline {
                return Err(io_error("copying", root, io::ErrorKind::TimedOut.into()));
            }
            if free_bytes() < MIN_FREE_BYTES { no_space() } else { Ok(()) }
        };
        let next = self.files.prepare_next();
        match next.and_then(|dir| self.engine.read().copy_to(&dir, self.cache_bytes, &check)) {
            Ok(copy) => {
                let switched = self.switch_to(copy).map(drop);
                // It is unknown which generation the next start finds, so both must stay.
                switched.map_err(|error| StoreError::Engine(error.to_string()))?;
                self.files.remove_other_generations()?;
                self.measure_blobs();
                writer.reserve_anew(&self.engine.read());
                Ok(())
            }
            Err(error) => {
                self.files.remove_other_generations()?;
                // Another program can have taken the space during the copy.
                self.failed_percent.store(percent.max(percent_of_free()), Ordering::Relaxed);
                if crate::store::is_disk_full(&error) {
                    return Err(error);
                }
                tracing::warn!(%error, "cannot shrink the file of the sled store, which keeps the space of deleted keys: if the copy has timed out, delete more keys or enlarge the disk");
                Ok(())
            }
        }
    }
}

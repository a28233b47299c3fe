//! Lets the log and the store outlast a disk that is completely full for a while, for example because of another program.
//!
//! A failed write of these two stops the member (rule 5). A write that lacks only space therefore waits. No sync of a file is ever
//! repeated: an attempt that syncs a file creates that file anew. Only RocksDB syncs a directory again, for such new files.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use metcd_core::resources::disk::MAX_WAIT;

use crate::linux;

const INTERVAL: Duration = Duration::from_millis(50);

/// The number of threads of this process that wait.
static WAITING: AtomicUsize = AtomicUsize::new(0);

/// Returns whether the log or the store waits for disk space.
pub fn is_space_awaited() -> bool {
    WAITING.load(Ordering::Relaxed) > 0
}

/// Repeats the writes of one engine while the disk is full. It is disabled at first, because a start or a tool should fail at once.
#[derive(Debug, Clone, Default)]
pub struct SpaceWait {
    is_enabled: Arc<AtomicBool>,
}

impl SpaceWait {
    /// Returns a wait for work that only a serving member does.
    pub fn enabled() -> SpaceWait {
        SpaceWait {
            is_enabled: Arc::new(AtomicBool::new(true)),
        }
    }

    /// `false` also ends a wait in progress.
    pub(crate) fn set_enabled(&self, is_enabled: bool) {
        self.is_enabled.store(is_enabled, Ordering::Relaxed);
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.is_enabled.load(Ordering::Relaxed)
    }

    /// Repeats `attempt` while its error is `is_full`. Returns the last result.
    #[expect(clippy::disallowed_methods, reason = "a bounded wait on the dedicated thread of an engine")]
    pub(crate) fn retry<T, E>(&self, mut attempt: impl FnMut() -> Result<T, E>, is_full: impl Fn(&E) -> bool) -> Result<T, E> {
        let mut result = attempt();
        if result.as_ref().is_err_and(&is_full) && self.is_enabled() {
            tracing::warn!("the disk is completely full, a write waits for space: free disk space");
            let deadline = Instant::now() + MAX_WAIT;
            WAITING.fetch_add(1, Ordering::Relaxed);
            while result.as_ref().is_err_and(&is_full) && self.is_enabled() && Instant::now() < deadline {
                std::thread::sleep(INTERVAL);
                result = attempt();
            }
            WAITING.fetch_sub(1, Ordering::Relaxed);
        }
        result
    }

    pub fn retry_io<T>(&self, attempt: impl FnMut() -> io::Result<T>) -> io::Result<T> {
        self.retry(attempt, is_full)
    }

    pub(crate) fn write_all_at(&self, file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.retry_io(|| file.write_all_at(bytes, offset))
    }
}

/// Returns whether a write has lacked disk space. An exceeded quota is a full disk too.
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Hides a lack of space from each [`SpaceWait`]. A second sync of a directory could succeed although the first has lost its entries.
pub(super) fn without_retry(error: io::Error) -> io::Error {
    if is_full(&error) { io::Error::other(error) } else { error }
}

/// Disk space after the end of a file of sled, which cannot repeat a failed write.
#[derive(Debug)]
pub(crate) struct Reservation {
    /// The most that the file grows between two renewals.
    step_bytes: u64,
    /// The size of the file at the last allocation.
    file_bytes: Option<u64>,
    /// The last renewal has failed. A further wait would delay the writes that can free the disk.
    has_failed: bool,
}

impl Reservation {
    pub(crate) fn new(step_bytes: u64) -> Reservation {
        Reservation {
            step_bytes,
            file_bytes: None,
            has_failed: false,
        }
    }

    /// Waits until the next step has its space. After a failure, the step can still fit into the free segments of the file.
    pub(crate) fn renew(&mut self, file: &File, wait: &SpaceWait) {
        let Ok(length) = file.metadata().map(|metadata| metadata.len()) else {
            return;
        };
        // A truncation also frees the space after the end.
        let is_reserved = |known: u64| (known..known + self.step_bytes).contains(&length);
        if self.file_bytes.is_some_and(is_reserved) {
            return;
        }
        let bytes = 2 * self.step_bytes;
        let allocate = || {
            // A partial allocation would take the last blocks from the small files of the member.
            if super::writable_bytes(file)? < bytes + self.step_bytes {
                return Err(io::ErrorKind::StorageFull.into());
            }
            linux::allocate_without_growth(file, length, bytes)
        };
        let result = if self.has_failed { allocate() } else { wait.retry_io(allocate) };
        // A file system that cannot allocate gets the next check after the same growth.
        self.has_failed = result.is_err_and(|error| is_full(&error));
        if !self.has_failed {
            self.file_bytes = Some(length);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the result and the number of attempts of a write that fails `failures` times.
    fn write(wait: &SpaceWait, failures: u32, kind: io::ErrorKind) -> (bool, u32) {
        let mut attempts = 0;
        let attempt = || {
            attempts += 1;
            if attempts > failures { Ok(()) } else { Err(kind.into()) }
        };
        (wait.retry(attempt, is_full).is_ok(), attempts)
    }

    #[test]
    fn only_a_lack_of_space_in_a_serving_member_is_retried() {
        let wait = SpaceWait::default();
        assert_eq!(write(&wait, 2, io::ErrorKind::StorageFull), (false, 1));
        wait.set_enabled(true);
        assert_eq!(write(&wait, 2, io::ErrorKind::StorageFull), (true, 3));
        assert_eq!(write(&wait, 2, io::ErrorKind::QuotaExceeded), (true, 3));
        assert_eq!(write(&wait, 2, io::ErrorKind::Other), (false, 1));
    }

    #[test]
    fn rule_5_failed_sync_of_a_directory_is_not_retried() {
        for errno in [rustix::io::Errno::NOSPC, rustix::io::Errno::DQUOT] {
            let error = without_retry(errno.into());
            assert_eq!(error.to_string(), io::Error::from(errno).to_string());
            assert_eq!(write(&SpaceWait::enabled(), 2, error.kind()), (false, 1));
        }
    }

    #[test]
    fn failed_reservation_is_not_awaited_again() {
        let file = tempfile::tempfile().unwrap();
        let wait = SpaceWait::default();
        let mut reservation = Reservation::new(1 << 60);
        reservation.renew(&file, &wait);
        wait.set_enabled(true);
        let begun = Instant::now();
        reservation.renew(&file, &wait);
        assert!(reservation.has_failed && begun.elapsed() < MAX_WAIT);
    }
}

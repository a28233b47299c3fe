//! Durable file operations and disk space checks.
//!
//! A file name is durable only after an fsync of its directory (rule 4), so all creations and renames use this module.

mod exchange;
mod gradual;
mod moves;
mod space_wait;

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt as _};
use std::path::{Path, PathBuf};

use super::linux;
pub use exchange::Exchanger;
pub use gradual::{GradualWriter, Unflushed, remove_gradually};
pub use moves::{give_to, link_durably, move_durably};
pub(crate) use space_wait::Reservation;
pub use space_wait::{SpaceWait, is_full, is_space_awaited};

/// Disk space that snapshots leave free for the log.
const HEADROOM_BYTES: u64 = 8 << 20;

/// Bytes written between free space checks. Much smaller than [`HEADROOM_BYTES`].
const HEADROOM_INTERVAL: u64 = 1 << 20;

/// Durably creates a directory and its missing parents with mode 0700.
pub fn create_dir_durably(path: &Path) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    let missing: Vec<&Path> = path.ancestors().take_while(|ancestor| !ancestor.is_dir()).collect();
    for directory in missing.into_iter().rev() {
        match DirBuilder::new().mode(0o700).create(directory) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists && directory.is_dir() => {}
            Err(error) => return Err(error),
            Ok(()) => {}
        }
        sync_dir(directory)?;
        sync_dir(parent_of(directory))?;
    }
    Ok(())
}

/// Syncs a directory, which makes its entries durable.
pub fn sync_dir(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all().map_err(space_wait::without_retry)
}

/// The directory that holds `path`.
pub fn parent_of(path: &Path) -> &Path {
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    parent.unwrap_or(Path::new("."))
}

/// Replaces a file so that at any moment, and after any crash, it has either the old content or the new.
pub fn write_atomically(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut file = NewFile::create(path)?;
    file.write_all(content)?;
    file.finish()
}

/// A file lock that is released explicitly on drop. Closing the file is not enough, because a forked child can still hold a copy of the
/// descriptor.
#[derive(Debug)]
pub struct Locked(pub File);

impl Drop for Locked {
    fn drop(&mut self) {
        let _ = self.0.unlock();
    }
}

/// A temporary file that atomically replaces its target when finished. It is removed if dropped earlier. A file left by a crash is
/// overwritten by the next attempt.
#[derive(Debug)]
pub struct NewFile {
    file: File,
    path: PathBuf,
    temporary: PathBuf,
    is_finished: bool,
}

impl NewFile {
    /// Creates the temporary file for `path`.
    pub(crate) fn create(path: &Path) -> io::Result<NewFile> {
        let options = OpenOptions::new().write(true).create(true).truncate(true).clone();
        NewFile::create_as(path, temporary_name(path), &options)
    }

    /// Like [`create`](Self::create), with explicit open options and a temporary path in the same directory.
    pub fn create_as(path: &Path, temporary: PathBuf, options: &OpenOptions) -> io::Result<NewFile> {
        Ok(NewFile {
            file: options.open(&temporary)?,
            path: path.to_owned(),
            temporary,
            is_finished: false,
        })
    }

    /// Returns the open file.
    pub fn file(&self) -> &File {
        &self.file
    }

    /// Returns the final path.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the temporary path.
    pub fn temporary(&self) -> &Path {
        &self.temporary
    }

    /// Syncs the file and durably renames it to its final path.
    pub fn finish(mut self) -> io::Result<()> {
        self.file.sync_all()?;
        fs::rename(&self.temporary, &self.path)?;
        self.is_finished = true;
        sync_dir(parent_of(&self.path))
    }
}

impl Write for NewFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl Drop for NewFile {
    fn drop(&mut self) {
        if !self.is_finished {
            // Ignore cleanup errors, so that the original error is reported.
            let _ = fs::remove_file(&self.temporary);
        }
    }
}

/// Returns the temporary path of a [`NewFile`].
pub fn temporary_name(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".tmp");
    PathBuf::from(name)
}

/// Parses the name of a segment of the log or the history, which has 16 hexadecimal digits.
pub(crate) fn segment_number(name: &str) -> Option<u64> {
    let is_one = name.len() == 16 && name.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    is_one.then(|| u64::from_str_radix(name, 16).ok())?
}

/// Disk space in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Space {
    /// Space available to this user.
    pub free: u64,
    /// Total capacity.
    pub total: u64,
}

impl Space {
    /// Returns `limits.min_free_disk`. The default is capped at a fraction of the disk, so that small volumes accept writes.
    pub fn min_free(self, configured: Option<u64>) -> u64 {
        configured.unwrap_or_else(|| metcd_core::resources::disk::default_min_free(self.total))
    }
}

/// The space of the disk that holds `path`.
pub fn space(path: &Path) -> io::Result<Space> {
    let stat = rustix::fs::statvfs(path)?;
    Ok(Space {
        free: stat.f_bavail.saturating_mul(stat.f_frsize),
        total: stat.f_blocks.saturating_mul(stat.f_frsize),
    })
}

/// Returns the bytes available to this user on the disk that holds `path`.
pub fn free_bytes(path: &Path) -> io::Result<u64> {
    space(path).map(|space| space.free)
}

/// Returns the bytes that a write to the disk of `file` can still take. Unlike [`free_bytes`], they include the blocks of root.
///
/// Use it only where a member would otherwise wait. Writes of clients must leave these blocks to the system.
pub(crate) fn writable_bytes(file: &File) -> io::Result<u64> {
    let stat = rustix::fs::fstatvfs(file)?;
    let mut blocks = stat.f_bavail;
    if linux::has_blocks_of_root(file) {
        // ext4 reports the blocks for its own metadata as free, but not even root gets them.
        let own_blocks = (stat.f_blocks / 50).min(4096);
        blocks = blocks.max(stat.f_bfree.saturating_sub(own_blocks));
    }
    Ok(blocks.saturating_mul(stat.f_frsize))
}

/// Returns the bytes of all files below a directory, as the file system counts them.
pub fn used_bytes(dir: &Path) -> u64 {
    let Ok(entries) = fs::read_dir(dir) else { return 0 };
    entries
        .flatten()
        .map(|entry| match entry.metadata() {
            Ok(metadata) if metadata.is_dir() => used_bytes(&entry.path()),
            Ok(metadata) => metadata.blocks() * 512,
            Err(_) => 0,
        })
        .sum()
}

/// Fails with `StorageFull` if the disk of `path` is clearly too small for `estimate` bytes, so that a long write fails before it starts.
/// An estimate can be too high, and a file system can compress, so half of the space is enough to pass.
pub fn ensure_space(path: &Path, estimate: u64) -> io::Result<()> {
    let free = free_bytes(path)?;
    if estimate / 2 <= free.max(HEADROOM_BYTES) {
        return Ok(());
    }
    let what = format!(
        "about {} MiB are needed, and {} has {} MiB free",
        estimate >> 20,
        path.display(),
        free >> 20
    );
    Err(io::Error::new(io::ErrorKind::StorageFull, what))
}

/// Monitors free space during a large write. A full disk would make log writes fail and stop the member, whereas a snapshot can be retried
/// later.
pub struct Headroom {
    path: PathBuf,
    unchecked: u64,
}

impl Headroom {
    /// Monitors the disk that holds `path`.
    pub fn new(path: &Path) -> Self {
        Headroom {
            path: path.to_owned(),
            // Files smaller than the interval are never checked, because a small snapshot can free disk space.
            unchecked: 0,
        }
    }

    /// Accounts for `bytes` that are about to be written.
    ///
    /// # Errors
    /// Returns `StorageFull` if less than [`HEADROOM_BYTES`] are free.
    pub fn check(&mut self, bytes: usize) -> io::Result<()> {
        self.check_by(bytes, free_bytes)
    }

    fn check_by(&mut self, bytes: usize, free_bytes: impl FnOnce(&Path) -> io::Result<u64>) -> io::Result<()> {
        self.unchecked += bytes as u64;
        if self.unchecked < HEADROOM_INTERVAL {
            return Ok(());
        }
        self.unchecked = 0;
        let free = free_bytes(&self.path)?;
        if free >= HEADROOM_BYTES {
            return Ok(());
        }
        let what = format!("{free} bytes are free, and {HEADROOM_BYTES} are reserved for the Raft log");
        Err(io::Error::new(io::ErrorKind::StorageFull, what))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_limit_scales_with_small_disks() {
        let min_free = |total, configured| Space { free: total, total }.min_free(configured);
        assert_eq!(min_free(100 << 30, None), 256 << 20);
        assert_eq!(min_free(400 << 20, None), 50 << 20);
        assert_eq!(min_free(200 << 20, Some(300 << 20)), 300 << 20, "an explicit limit is kept");
        assert_eq!(min_free(100 << 30, Some(0)), 0);
    }

    #[test]
    fn directories_are_created_recursively_with_mode_0700() {
        use std::os::unix::fs::PermissionsExt;
        let root = tempfile::tempdir().expect("tempdir");
        let path = root.path().join("a/b/c");
        create_dir_durably(&path).expect("create");
        create_dir_durably(&path).expect("again");
        let mode = fs::metadata(&path).expect("metadata").permissions().mode();
        assert_eq!(mode & 0o777, 0o700);
    }

    #[test]
    fn lock_is_released_despite_a_duplicated_descriptor() {
        let root = tempfile::tempdir().expect("tempdir");
        let path = root.path().join("LOCK");
        let take = || {
            let file = File::create(&path).expect("create");
            file.try_lock().map(|()| Locked(file))
        };
        let first = take().expect("free");
        let copy = first.0.try_clone().expect("clone");
        take().expect_err("taken");
        drop(first);
        take().expect("free again");
        drop(copy);
    }

    #[test]
    fn atomic_write_leaves_no_temporary_file() {
        let root = tempfile::tempdir().expect("tempdir");
        let path = root.path().join("f");
        write_atomically(&path, b"a long first content").expect("write");
        write_atomically(&path, b"second").expect("write");
        assert_eq!(fs::read(&path).expect("read"), b"second");
        assert_eq!(fs::read_dir(root.path()).expect("read_dir").count(), 1);
    }

    #[test]
    fn large_write_fails_before_it_uses_the_space_of_the_log() {
        let interval = HEADROOM_INTERVAL as usize;
        let mut headroom = Headroom::new(Path::new("/nowhere"));
        let mut check = |bytes, free| headroom.check_by(bytes, |_| free).map_err(|error| error.kind());
        assert_eq!(check(interval - 1, Ok(0)), Ok(()), "a small file is written on any disk");
        assert_eq!(check(1, Ok(HEADROOM_BYTES)), Ok(()));
        assert_eq!(check(interval - 1, Ok(0)), Ok(()), "no check within the interval");
        assert_eq!(check(1, Ok(HEADROOM_BYTES - 1)), Err(io::ErrorKind::StorageFull));
        assert_eq!(check(interval, Ok(HEADROOM_BYTES)), Ok(()), "space is available again");
        let unknown = io::Error::from(io::ErrorKind::PermissionDenied);
        assert_eq!(check(3 * interval, Err(unknown)), Err(io::ErrorKind::PermissionDenied));
    }

    #[test]
    fn headroom_checks_the_disk_of_the_file() {
        let root = tempfile::tempdir().expect("tempdir");
        let missing = root.path().join("missing");
        let is_roomy = free_bytes(root.path()).expect("free") >= 2 * HEADROOM_BYTES;
        assert!(!is_roomy || Headroom::new(root.path()).check(HEADROOM_INTERVAL as usize).is_ok());
        assert!(Headroom::new(&missing).check(HEADROOM_INTERVAL as usize).is_err());
    }
}

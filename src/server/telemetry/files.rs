//! Log file rotation by size, by hour or day (UTC), or by both.
//!
//! `metcd.log` is the active file. A rotated file is named after the time of the rotation: `metcd-20261121T000000Z.log`, then
//! `metcd-20261121T000000Z.000001.log` within the same second, with `.gz` if it is compressed. `tracing-appender` cannot rotate by size, and the crates that can use other
//! file names.
//!
//! If another program renames or deletes the active file, the next line creates a new one.

use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use flate2::Compression;
use flate2::write::GzEncoder;
use metcd_setup::config::{LogConfig, LogPeriod, LogRotation};

const GZIP_SUFFIX: &str = ".gz";

/// Counts the calls of [`reopen_files`].
static GENERATION: AtomicU64 = AtomicU64::new(0);

/// Reopens each log file before its next line, for external log rotation.
pub fn reopen_files() {
    GENERATION.fetch_add(1, Ordering::Relaxed);
}

/// The settings for rotated files.
#[derive(Clone, Copy)]
pub(crate) struct Policy {
    rotation: LogRotation,
    keep_files: usize,
    keep_age: Option<Duration>,
    compress: bool,
}

impl From<&LogConfig> for Policy {
    fn from(config: &LogConfig) -> Policy {
        Policy {
            rotation: config.rotation,
            keep_files: config.keep_files,
            keep_age: config.keep_age,
            compress: config.compress,
        }
    }
}

/// A log file and its rotation state.
pub(crate) struct RotatingFile {
    directory: PathBuf,
    /// The parts of the file name before and after the time of a rotation.
    stem: String,
    extension: String,
    policy: Policy,
    clock: fn() -> SystemTime,
    path: PathBuf,
    file: File,
    /// Device and inode of `file`.
    identity: (u64, u64),
    /// A device, a pipe or a link to one, such as `/dev/stdout`, is never rotated.
    is_regular: bool,
    /// The last attempt to reopen the file failed, and the old file reports that.
    is_detached: bool,
    bytes: u64,
    period: u64,
    generation: u64,
}

impl RotatingFile {
    /// Opens the file for appending. Creates its directory if necessary.
    pub(crate) fn open(path: PathBuf, policy: Policy) -> io::Result<Self> {
        Self::open_with_clock(path, policy, SystemTime::now)
    }

    fn open_with_clock(path: PathBuf, policy: Policy, clock: fn() -> SystemTime) -> io::Result<Self> {
        let directory = path.parent().filter(|parent| *parent != Path::new("")).unwrap_or(Path::new("."));
        DirBuilder::new().recursive(true).mode(0o750).create(directory)?;
        let file = open_for_append(&path)?;
        let meta = file.metadata()?;
        let is_regular = meta.is_file() && path.parent() != Some(Path::new("/dev"));
        // An existing file belongs to the period of its last write. The first line of a later period rotates it.
        let last_written = if meta.len() > 0 { meta.modified()? } else { clock() };
        let period = period(policy.rotation, last_written);
        Ok(Self {
            directory: directory.to_owned(),
            stem: path.file_stem().unwrap_or_default().to_string_lossy().into_owned(),
            extension: path
                .extension()
                .map(|extension| format!(".{}", extension.display()))
                .unwrap_or_default(),
            policy,
            clock,
            path,
            file,
            identity: (meta.dev(), meta.ino()),
            is_regular,
            is_detached: false,
            bytes: meta.len(),
            period,
            generation: GENERATION.load(Ordering::Relaxed),
        })
    }

    fn reopen(&mut self) -> io::Result<()> {
        *self = Self::open_with_clock(self.path.clone(), self.policy, self.clock)?;
        Ok(())
    }

    /// Returns whether the path still leads to the open file. Also adopts the size of a file that another program has truncated.
    fn is_in_place(&mut self) -> bool {
        let found = fs::metadata(&self.path)
            .ok()
            .filter(|meta| (meta.dev(), meta.ino()) == self.identity);
        if let Some(meta) = found.as_ref().filter(|meta| meta.is_file()) {
            self.bytes = meta.len();
        }
        found.is_some()
    }

    fn is_due(&self, now: SystemTime, next_bytes: u64) -> bool {
        let full = self
            .policy
            .rotation
            .max_bytes
            .is_some_and(|max| self.bytes.saturating_add(next_bytes) > max);
        self.is_regular && self.bytes > 0 && (full || period(self.policy.rotation, now) != self.period)
    }

    fn rotate(&mut self, now: SystemTime) -> io::Result<()> {
        let rotated = self.next_name(now)?;
        fs::rename(&self.path, &rotated)?;
        self.reopen()?;
        self.remove_old(now)?;
        if self.policy.compress && self.policy.keep_files > 0 {
            compress(&rotated)?;
        }
        Ok(())
    }

    /// Returns a name that sorts after all existing names, even if the clock was set back. Files are deleted in name order.
    fn next_name(&self, now: SystemTime) -> io::Result<PathBuf> {
        let mut closing = Closing {
            stamp: stamp(now),
            counter: 0,
            is_compressed: false,
        };
        if let Some(newest) = self.closed()?.pop()
            && newest >= closing
        {
            closing = Closing {
                counter: newest.counter + 1,
                is_compressed: false,
                ..newest
            };
        }
        Ok(self.path_of(&closing))
    }

    fn remove_old(&self, now: SystemTime) -> io::Result<()> {
        let closed = self.closed()?;
        let oldest_kept = self
            .policy
            .keep_age
            .and_then(|age| now.checked_sub(age))
            .map(stamp)
            .unwrap_or_default();
        let expired = closed.partition_point(|closing| closing.stamp < oldest_kept);
        let surplus = closed.len().saturating_sub(self.policy.keep_files).max(expired);
        closed
            .iter()
            .take(surplus)
            .try_for_each(|closing| fs::remove_file(self.path_of(closing)))
    }

    /// Returns the rotated files, oldest first. No other file in the directory is ever deleted.
    fn closed(&self) -> io::Result<Vec<Closing>> {
        let mut closed: Vec<Closing> = fs::read_dir(&self.directory)?
            .filter_map(|entry| Closing::parse(entry.ok()?.file_name().to_str()?, &self.stem, &self.extension))
            .collect();
        closed.sort_unstable();
        Ok(closed)
    }

    fn path_of(&self, closing: &Closing) -> PathBuf {
        let Closing { stamp, counter, .. } = closing;
        let (stem, extension) = (&self.stem, &self.extension);
        let gz = if closing.is_compressed { GZIP_SUFFIX } else { "" };
        self.directory.join(match counter {
            0 => format!("{stem}-{stamp}{extension}{gz}"),
            _ => format!("{stem}-{stamp}.{counter:06}{extension}{gz}"),
        })
    }
}

/// Replaces a file with its compressed copy. After a failure, only the original remains.
fn compress(path: &Path) -> io::Result<()> {
    let mut target = path.as_os_str().to_owned();
    target.push(GZIP_SUFFIX);
    let write = || {
        let file = OpenOptions::new()
            .create(true)
            .write(true)
            .truncate(true)
            .mode(0o640)
            .open(&target)?;
        let mut encoder = GzEncoder::new(file, Compression::fast());
        io::copy(&mut File::open(path)?, &mut encoder)?;
        encoder.finish().map(drop)
    };
    let written = write();
    let removed = fs::remove_file(if written.is_ok() { path } else { Path::new(&target) });
    written.and(removed)
}

/// The rotation time in a file name. Ordered by age.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Closing {
    stamp: String,
    /// Distinguishes rotations within one second.
    counter: u64,
    is_compressed: bool,
}

impl Closing {
    fn parse(name: &str, stem: &str, extension: &str) -> Option<Closing> {
        let uncompressed = name.strip_suffix(GZIP_SUFFIX).filter(|name| name.ends_with(extension));
        let rest = uncompressed
            .unwrap_or(name)
            .strip_prefix(stem)?
            .strip_prefix('-')?
            .strip_suffix(extension)?;
        let (stamp, counter) = rest.split_once('.').unwrap_or((rest, "0"));
        let is_stamp = stamp.len() == 16 && stamp.bytes().all(|byte| byte.is_ascii_digit() || b"TZ".contains(&byte));
        let counter = counter.parse().ok().filter(|_| counter.bytes().all(|byte| byte.is_ascii_digit()))?;
        is_stamp.then(|| Closing {
            stamp: stamp.to_owned(),
            counter,
            is_compressed: uncompressed.is_some(),
        })
    }
}

impl Write for RotatingFile {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let generation = GENERATION.load(Ordering::Relaxed);
        let is_requested = std::mem::replace(&mut self.generation, generation) != generation;
        if (is_requested || !self.is_in_place())
            && let Err(error) = self.reopen()
            && !std::mem::replace(&mut self.is_detached, true)
        {
            writeln!(self.file, "metcd: cannot reopen the log file: {error}")?;
        }
        let now = (self.clock)();
        let length = u64::try_from(line.len()).unwrap_or(u64::MAX);
        if self.is_due(now, length)
            && let Err(error) = self.rotate(now)
        {
            // Keep writing to the old file. The next period or the next line retries the rotation.
            writeln!(self.file, "metcd: log rotation failed: {error}")?;
        }
        self.period = period(self.policy.rotation, now);
        self.file.write_all(line)?;
        self.bytes = self.bytes.saturating_add(length);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// Logs contain keys, user names and addresses, so only the owner and the group can read them.
fn open_for_append(path: &Path) -> io::Result<File> {
    let file = OpenOptions::new().create(true).append(true).mode(0o640).open(path)?;
    let meta = file.metadata()?;
    let mode = meta.permissions().mode();
    if meta.is_file() && mode & 0o007 != 0 {
        // Earlier releases created world-readable files. If another user owns the file, its mode stays unchanged.
        let _ = file.set_permissions(Permissions::from_mode(mode & 0o770));
    }
    Ok(file)
}

/// Returns the number of the hour or day since 1970, or 0 without rotation by time.
fn period(rotation: LogRotation, now: SystemTime) -> u64 {
    let seconds = now.duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| since.as_secs());
    match rotation.period {
        Some(LogPeriod::Hourly) => seconds / 3_600,
        Some(LogPeriod::Daily) => seconds / 86_400,
        None => 0,
    }
}

/// `20261121T001500Z`
fn stamp(now: SystemTime) -> String {
    let utc = time::OffsetDateTime::from(now);
    let (year, month, day) = (utc.year(), u8::from(utc.month()), utc.day());
    format!(
        "{year:04}{month:02}{day:02}T{:02}{:02}{:02}Z",
        utc.hour(),
        utc.minute(),
        utc.second()
    )
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    thread_local! {
        static NOW: Cell<u64> = const { Cell::new(1_795_219_140) };
    }

    fn test_clock() -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(NOW.get())
    }

    fn open(directory: &Path, rotation: LogRotation, keep_files: usize) -> RotatingFile {
        let policy = Policy {
            rotation,
            keep_files,
            keep_age: None,
            compress: false,
        };
        RotatingFile::open_with_clock(directory.join("metcd.log"), policy, test_clock).expect("open")
    }

    #[test]
    fn compressed_files_expire_by_age() {
        let directory = tempfile::tempdir().expect("tempdir");
        let policy = Policy {
            rotation: at(1),
            keep_files: 14,
            keep_age: Some(Duration::from_secs(3_600)),
            compress: true,
        };
        let mut log = RotatingFile::open_with_clock(directory.path().join("etcd"), policy, test_clock).expect("open");
        for (line, seconds) in [("a", 0), ("b", 0), ("c", 3_000), ("d", 601), ("e", 0)] {
            NOW.set(NOW.get() + seconds);
            log.write_all(line.as_bytes()).expect("write");
        }
        let read = |closing: &Closing| {
            let file = File::open(log.path_of(closing)).expect("open");
            io::read_to_string(flate2::read::GzDecoder::new(file)).expect("gzip")
        };
        assert_eq!(log.closed().expect("list").iter().map(read).collect::<String>(), "bcd");
    }

    fn at(max_bytes: u64) -> LogRotation {
        LogRotation {
            period: None,
            max_bytes: Some(max_bytes),
        }
    }

    fn every(period: LogPeriod) -> LogRotation {
        LogRotation {
            period: Some(period),
            max_bytes: None,
        }
    }

    fn names(directory: &Path) -> Vec<String> {
        let mut names: Vec<String> = fs::read_dir(directory)
            .expect("read_dir")
            .map(|e| e.expect("entry").file_name().into_string().expect("utf-8"))
            .collect();
        names.sort();
        names
    }

    #[test]
    fn a_file_is_rotated_before_it_exceeds_the_size_limit() {
        let directory = tempfile::tempdir().expect("tempdir");
        let mut log = open(directory.path(), at(10), 14);
        for line in ["12345\n", "1234\n", "abc\n"] {
            log.write_all(line.as_bytes()).expect("write");
        }
        assert_eq!(names(directory.path()).len(), 2, "6 + 5 > 10, 5 + 4 ≤ 10");
        assert_eq!(fs::read_to_string(directory.path().join("metcd.log")).expect("read"), "1234\nabc\n");
    }

    #[test]
    fn a_new_hour_or_day_rotates_the_file() {
        for (period, seconds) in [(LogPeriod::Hourly, 3_600), (LogPeriod::Daily, 86_400)] {
            let directory = tempfile::tempdir().expect("tempdir");
            let mut log = open(directory.path(), every(period), 14);
            log.write_all(b"before\n").expect("write");
            NOW.set(NOW.get() + seconds);
            log.write_all(b"after\n").expect("write");
            assert_eq!(fs::read_to_string(directory.path().join("metcd.log")).expect("read"), "after\n");
            assert_eq!(names(directory.path()).len(), 2);
        }
    }

    #[test]
    fn period_and_size_limits_both_apply() {
        let directory = tempfile::tempdir().expect("tempdir");
        let both = LogRotation {
            max_bytes: Some(10),
            ..every(LogPeriod::Daily)
        };
        let mut log = open(directory.path(), both, 14);
        log.write_all(b"12345\n67").expect("write");
        log.write_all(b"89\n").expect("write");
        assert_eq!(names(directory.path()).len(), 2, "8 + 3 > 10");
        NOW.set(NOW.get() + 86_400);
        log.write_all(b"a\n").expect("write");
        assert_eq!(names(directory.path()).len(), 3, "another day");
        assert_eq!(fs::read_to_string(directory.path().join("metcd.log")).expect("read"), "a\n");
    }

    #[test]
    fn only_the_oldest_rotated_files_are_deleted() {
        let directory = tempfile::tempdir().expect("tempdir");
        for foreign in ["metcd-notes.log", "access-20200101T000000Z.log", "metcd-20200101T000000Z.txt"] {
            fs::write(directory.path().join(foreign), "keep me").expect("write");
        }
        let mut log = open(directory.path(), at(1), 2);
        for line in 0..5 {
            NOW.set(NOW.get() + 1);
            log.write_all(format!("{line}\n").as_bytes()).expect("write");
        }
        let names = names(directory.path());
        assert_eq!(names.len(), 3 + 1 + 2, "{names:?}");
        let newest = fs::read_to_string(directory.path().join("metcd.log")).expect("read");
        assert!(newest.ends_with("4\n"), "{newest}");
    }

    #[test]
    fn rotations_within_one_second_keep_the_newest_files() {
        let directory = tempfile::tempdir().expect("tempdir");
        let mut log = open(directory.path(), at(1), 3);
        let mut write = |line: u32| log.write_all(format!("{line}\n").as_bytes()).expect("write");
        (0..1_200).for_each(&mut write);
        // Setting the clock back does not change the order.
        NOW.set(NOW.get() - 60);
        (1_200..1_202).for_each(&mut write);
        let mut lines: Vec<String> = names(directory.path())
            .iter()
            .map(|name| fs::read_to_string(directory.path().join(name)).expect("read"))
            .collect();
        lines.sort();
        assert_eq!(lines, ["1198\n", "1199\n", "1200\n", "1201\n"]);
    }

    #[test]
    fn a_renamed_replaced_or_deleted_file_gets_no_further_lines() {
        let place = tempfile::tempdir().expect("tempdir");
        let directory = place.path().join("logs");
        let (active, moved) = (directory.join("metcd.log"), place.path().join("moved"));
        let mut log = open(&directory, LogRotation::default(), 1);
        let mut write = |line: &str| {
            log.write_all(line.as_bytes()).expect("write");
            assert_eq!(fs::read_to_string(&active).expect(line), line);
        };
        write("first\n");
        fs::rename(&active, &moved).expect("rename");
        write("after the rename\n");
        assert_eq!(fs::read_to_string(&moved).expect("read"), "first\n");
        fs::rename(&active, &moved).expect("rename");
        fs::write(&active, "").expect("create");
        write("after the replacement\n");
        fs::remove_dir_all(&directory).expect("remove");
        write("after the deletion\n");
    }

    #[test]
    fn a_file_of_an_earlier_run_is_appended_to() {
        let directory = tempfile::tempdir().expect("tempdir");
        open(directory.path(), LogRotation::default(), 1)
            .write_all(b"one\n")
            .expect("write");
        open(directory.path(), LogRotation::default(), 1)
            .write_all(b"two\n")
            .expect("write");
        assert_eq!(fs::read_to_string(directory.path().join("metcd.log")).expect("read"), "one\ntwo\n");
    }
}

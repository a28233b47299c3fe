//! The input of an import: a regular file, which can be read again, or a stream, which can be copied for that purpose.

use std::fs::File;
use std::io::{self, Read, Seek as _, SeekFrom, Write as _};
use std::os::fd::AsFd as _;
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::cli::CliError;
use crate::cli::io::foreign::HEAD_BYTES;
use crate::cli::io::output::warn;

/// A stream up to this size needs no temporary file.
const CHUNK_BYTES: u64 = 4 << 20;
/// Keeps an endless stream from filling the disk.
const MAX_COPY_BYTES: u64 = 1 << 30;
/// The total time for which the keys of a stream wait for its end.
const MAX_PAUSES: Duration = Duration::from_secs(3);
/// The capacity of a pipe.
const READ_BYTES: usize = 64 << 10;

/// The part of a stream that was read ahead.
#[derive(Default)]
struct ReadAhead {
    /// Has no name, so that no secret outlasts the process.
    file: Option<File>,
    file_bytes: u64,
    /// Follows the content of the file.
    last_chunk: Vec<u8>,
    is_complete: bool,
}

impl ReadAhead {
    fn store_chunk(&mut self) -> io::Result<()> {
        if self.file_bytes >= MAX_COPY_BYTES {
            return Err(io::Error::other(format!("it exceeds {} GiB", MAX_COPY_BYTES >> 30)));
        }
        let file = match &mut self.file {
            Some(file) => file,
            None => self.file.insert(tempfile::tempfile()?),
        };
        // A member can share this disk, and tmpfs takes memory.
        let disk = rustix::fs::fstatvfs(&*file)?;
        let usable_bytes = disk.f_bavail.saturating_mul(disk.f_frsize).saturating_add(self.file_bytes);
        if self.file_bytes + CHUNK_BYTES > usable_bytes / 4 {
            return Err(io::Error::other("it exceeds a quarter of the free space"));
        }
        file.write_all(&self.last_chunk)?;
        self.file_bytes += self.last_chunk.len() as u64;
        self.last_chunk.clear();
        Ok(())
    }
}

/// Returns false if neither data nor the end has arrived in time. After an error, the next read waits or reports it.
fn wait_for_input(file: &File, limit: Duration) -> bool {
    let limit = Timespec::try_from(limit).ok();
    poll(&mut [PollFd::new(file, PollFlags::IN)], limit.as_ref()) != Ok(0)
}

pub(super) struct Input {
    pub(super) name: String,
    /// Stays open, so that each pass reads the same file even if it is replaced.
    file: File,
    /// The position of the first byte in a regular file. A shell can have read a part of standard input.
    start: Option<u64>,
    /// The size in bytes, or 0 if it is unknown.
    pub(super) size: u64,
    ahead: ReadAhead,
}

impl Input {
    /// Opens a file, or standard input for `-`.
    pub(super) fn open(path: &Path) -> Result<Input, CliError> {
        let (name, file) = match path == Path::new("-") {
            true => (
                "standard input".to_owned(),
                io::stdin().as_fd().try_clone_to_owned().map(File::from),
            ),
            false => (path.display().to_string(), File::open(path)),
        };
        let mut file = file.map_err(|error| unreadable(&name, &error))?;
        let found = file.metadata().map_err(|error| unreadable(&name, &error))?;
        if found.is_dir() {
            // Opening a directory succeeds, but reading it fails.
            return Err(unreadable(&name, &io::ErrorKind::IsADirectory.into()));
        }
        let start = if found.is_file() { file.stream_position().ok() } else { None };
        let size = start.map_or(0, |start| found.len().saturating_sub(start));
        let ahead = ReadAhead::default();
        Ok(Input {
            name,
            file,
            start,
            size,
            ahead,
        })
    }

    pub(super) fn is_repeatable(&self) -> bool {
        self.start.is_some() || self.ahead.is_complete
    }

    /// Reads a stream to its end, so that it can be read again. If it cannot be stored, it remains a stream. With `can_stream`, that also
    /// applies after [`MAX_PAUSES`], because the producer can keep its pipe open, or wait for its first keys.
    pub(super) fn make_repeatable(&mut self, can_stream: bool) -> Result<(), CliError> {
        let mut paused = Duration::ZERO;
        let mut buffer = vec![0; READ_BYTES];
        while !self.is_repeatable() {
            let read_bytes = self.ahead.file_bytes + self.ahead.last_chunk.len() as u64;
            // The parser would also wait for the first bytes.
            if can_stream && read_bytes >= HEAD_BYTES as u64 {
                let since = Instant::now();
                let is_readable = wait_for_input(&self.file, MAX_PAUSES.saturating_sub(paused));
                paused += since.elapsed();
                if !is_readable {
                    break;
                }
            }
            let read = match (&self.file).read(&mut buffer) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                read => read.map_err(|error| unreadable(&self.name, &error))?,
            };
            self.ahead.last_chunk.extend_from_slice(&buffer[..read]);
            if read == 0 {
                self.ahead.is_complete = true;
                self.size = read_bytes;
            } else if self.ahead.last_chunk.len() as u64 >= CHUNK_BYTES
                && let Err(error) = self.ahead.store_chunk()
            {
                warn(&format!(
                    "warning: cannot copy {} to $TMPDIR ({error}). It is written while it is read, so watches receive each value of a \
                     repeated key. To prevent that, import a file",
                    self.name
                ));
                break;
            }
        }
        Ok(())
    }

    /// Returns a reader for one pass.
    pub(super) fn reader(&self) -> io::Result<impl Read + '_> {
        let (mut file, ahead) = (&self.file, &self.ahead);
        if let Some(start) = self.start {
            file.seek(SeekFrom::Start(start))?;
        }
        let mut copy = ahead.file.as_ref().unwrap_or(file);
        if ahead.file.is_some() {
            copy.rewind()?;
        }
        // A terminal would wait for further input.
        let rest = file.take(if ahead.is_complete { 0 } else { u64::MAX });
        Ok(copy.take(ahead.file_bytes).chain(&ahead.last_chunk[..]).chain(rest))
    }
}

pub(super) fn unreadable(name: &str, error: &io::Error) -> CliError {
    CliError::Failed(format!("cannot read {name}: {error}: specify a file, or - for standard input"))
}

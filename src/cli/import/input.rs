//! The input of an import. A regular file can be read again.

use std::fs::{File, Metadata};
use std::io::{self, Read, Seek as _, SeekFrom};
use std::os::fd::AsFd as _;
use std::path::Path;
use std::time::SystemTime;

use crate::cli::CliError;
use crate::cli::io::foreign::HEAD_BYTES;

/// Bounds the memory for the text and for the search of repeated keys, and ends an endless pipe.
pub(super) const MAX_SETTINGS_BYTES: usize = 64 << 20;

pub(super) struct Input {
    pub(super) name: String,
    /// Stays open, so that each pass reads the same file even if it is replaced.
    file: File,
    /// The position of the first byte in a regular file. A shell can have read a part of standard input.
    start: Option<u64>,
    /// The size in bytes, or 0 if it is unknown.
    pub(super) size: u64,
    /// The first bytes, or all settings.
    ahead: Vec<u8>,
    /// Nothing follows `ahead`. A terminal would wait for further input.
    has_ended: bool,
    /// The size and the time of the last write.
    at_open: (u64, Option<SystemTime>),
}

impl Input {
    /// Opens a file, or standard input for `-`, and reads its first bytes.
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
        let start = if found.is_file() { file.stream_position().ok() } else { None };
        let mut input = Input {
            name,
            file,
            start,
            size: start.map_or(0, |start| found.len().saturating_sub(start)),
            ahead: Vec::new(),
            has_ended: false,
            at_open: (found.len(), found.modified().ok()),
        };
        input.read_ahead(HEAD_BYTES)?;
        Ok(input)
    }

    fn read_ahead(&mut self, total_bytes: usize) -> Result<(), CliError> {
        if !self.has_ended {
            let mut missing = (&self.file).take(total_bytes.saturating_sub(self.ahead.len()) as u64);
            missing
                .read_to_end(&mut self.ahead)
                .map_err(|error| unreadable(&self.name, &error))?;
            self.has_ended = self.ahead.len() < total_bytes;
        }
        Ok(())
    }

    /// Returns the first [`HEAD_BYTES`].
    pub(super) fn head(&self) -> &[u8] {
        self.ahead.get(..HEAD_BYTES).unwrap_or(&self.ahead)
    }

    /// Reads the input to its end, because its last line can override its first.
    pub(super) fn read_to_end(&mut self, outcome: &str) -> Result<(), CliError> {
        self.read_ahead(MAX_SETTINGS_BYTES + 1)?;
        if !self.has_ended {
            return Err(CliError::Failed(format!(
                "{} exceeds {} MiB, the limit for settings: split it, or use JSON lines; {outcome}",
                self.name,
                MAX_SETTINGS_BYTES >> 20
            )));
        }
        // The open file stays whole if its name is replaced or deleted, which changes only its ctime.
        let has_changed = |found: Metadata| (found.len(), found.modified().ok()) != self.at_open;
        if self.is_repeatable() && self.file.metadata().is_ok_and(has_changed) {
            return Err(CliError::Failed(format!(
                "{} was updated while it was read: repeat the command; {outcome}",
                self.name
            )));
        }
        Ok(())
    }

    pub(super) fn is_repeatable(&self) -> bool {
        self.start.is_some()
    }

    /// Returns a reader for one pass.
    pub(super) fn reader(&self) -> Result<impl Read + '_, CliError> {
        let mut file = &self.file;
        if let Some(start) = self.start {
            let rest = SeekFrom::Start(start + self.ahead.len() as u64);
            file.seek(rest).map_err(|error| unreadable(&self.name, &error))?;
        }
        Ok(self.ahead.as_slice().chain(file.take(if self.has_ended { 0 } else { u64::MAX })))
    }
}

fn unreadable(name: &str, error: &io::Error) -> CliError {
    CliError::Failed(format!("cannot read {name}: {error}: specify a file, or - for standard input"))
}

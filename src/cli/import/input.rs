//! The input of an import: a regular file, which can be read again, or a stream.

use std::fs::File;
use std::io::{self, Seek as _, SeekFrom};
use std::os::fd::AsFd as _;
use std::path::Path;

use crate::cli::CliError;

pub(super) struct Input {
    pub(super) name: String,
    /// Stays open, so that each pass reads the same file even if it is replaced.
    file: File,
    /// The position of the first byte in a regular file. A shell can have read a part of standard input.
    start: Option<u64>,
    /// The size in bytes, or 0 if it is unknown.
    pub(super) size: u64,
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
        Ok(Input { name, file, start, size })
    }

    pub(super) fn is_repeatable(&self) -> bool {
        self.start.is_some()
    }

    /// Returns a reader for one pass.
    pub(super) fn reader(&self) -> io::Result<&File> {
        let mut file = &self.file;
        if let Some(start) = self.start {
            file.seek(SeekFrom::Start(start))?;
        }
        Ok(file)
    }
}

pub(super) fn unreadable(name: &str, error: &io::Error) -> CliError {
    CliError::Failed(format!("cannot read {name}: {error}: specify a file, or - for standard input"))
}

//! Makes a snapshot from a pipe readable several times.

use std::fs::File;
use std::io::{self, BufReader, IsTerminal as _, Read, Write as _};
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::path::{Path, PathBuf};

use metcd_storage::snapshot::etcd::bbolt::Database;
use metcd_storage::snapshot::{self, SnapshotError, SnapshotReader};
use tempfile::{NamedTempFile, TempPath};

use crate::cli::CliError;

/// Enough input to recognize another file format, and to read both meta pages of a bbolt file.
const SAMPLE_BYTES: u64 = 128 << 10;
/// Covers the checksum or the unused pages at the end of a bbolt file.
const TAIL_BYTES: u64 = 32 << 20;

/// A snapshot argument of a command.
pub(crate) struct SnapshotInput {
    /// The argument, for messages.
    pub name: String,
    /// A path that can be opened repeatedly while this value exists.
    pub path: PathBuf,
    _copy: Option<TemporaryCopy>,
}

/// The content of a pipe.
struct TemporaryCopy {
    file: File,
    path: PathBuf,
    _name: Option<TempPath>,
}

impl TemporaryCopy {
    /// A file without a name leaves no data behind if the process is killed, but only `/proc` can open it again.
    fn create() -> io::Result<TemporaryCopy> {
        let (file, name) = NamedTempFile::new()?.into_parts();
        let path = PathBuf::from(format!("/proc/self/fd/{}", file.as_raw_fd()));
        if path.exists() {
            name.close()?;
            return Ok(TemporaryCopy { file, path, _name: None });
        }
        Ok(TemporaryCopy {
            file,
            path: name.to_path_buf(),
            _name: Some(name),
        })
    }
}

impl SnapshotInput {
    /// Uses a regular file directly. Copies standard input (`-`), pipes and devices to a temporary file.
    pub(crate) fn open(file: &Path) -> Result<SnapshotInput, CliError> {
        let is_stdin = file == Path::new("-") && !file.exists();
        let name = if is_stdin {
            "standard input".to_owned()
        } else {
            file.display().to_string()
        };
        if !is_stdin && !file.metadata().is_ok_and(|meta| !meta.is_file() && !meta.is_dir()) {
            let path = file.to_owned();
            return Ok(SnapshotInput { name, path, _copy: None });
        }
        let source = match is_stdin {
            true => io::stdin().as_fd().try_clone_to_owned().map(File::from),
            false => File::open(file),
        };
        let source = source.map_err(|error| CliError::Failed(format!("cannot open {name}: {error}")))?;
        if source.is_terminal() {
            return Err(CliError::Usage(format!(
                "{name} is a terminal: specify a snapshot file or use a pipe"
            )));
        }
        let copy = copy(source).map_err(|error| {
            CliError::Failed(format!(
                "cannot copy the pipe ({name}) to {}: {error}: set TMPDIR to a directory with space for the snapshot, or specify a regular file",
                std::env::temp_dir().display()
            ))
        })?;
        Ok(SnapshotInput {
            name,
            path: copy.path.clone(),
            _copy: Some(copy),
        })
    }
}

/// Stops shortly after the first invalid byte, so that endless input cannot fill the disk. The reader of the copy reports the error.
fn copy(source: File) -> io::Result<TemporaryCopy> {
    let copy = TemporaryCopy::create()?;
    let mut tee = Tee {
        source,
        copy: copy.file.try_clone()?,
    };
    let verified = SnapshotReader::new(BufReader::new(&mut tee)).and_then(snapshot::verify);
    if let Err(SnapshotError::Io { source, .. }) = verified {
        return Err(source);
    }
    io::copy(&mut (&tee.source).take(SAMPLE_BYTES), &mut tee.copy)?;
    if let Ok(bytes) = Database::declared_bytes(&tee.copy) {
        let rest = bytes.saturating_add(TAIL_BYTES).saturating_sub(tee.copy.metadata()?.len());
        io::copy(&mut tee.source.take(rest), &mut tee.copy)?;
    }
    Ok(copy)
}

struct Tee {
    source: File,
    copy: File,
}

impl Read for Tee {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.source.read(buffer)?;
        self.copy.write_all(&buffer[..length])?;
        Ok(length)
    }
}

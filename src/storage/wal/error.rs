//! Errors of the log.

use std::io;
use std::path::Path;

/// Error opening, reading or writing the log.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum WalError {
    /// An I/O operation failed. Poisons the log.
    #[error("wal: {what}: {source}")]
    Io { what: String, source: std::io::Error },
    /// An internal engine error. Poisons the log.
    #[error("wal: {0}")]
    Engine(String),
    /// A record fails its checksum, its hash chain or its order; the text names the first bad index.
    #[error("wal: corrupted: {0}")]
    Corrupt(String),
    /// Acknowledged data is missing, because the log has a gap or is behind its durability record (rule 9). The message includes a remedy.
    #[error("wal: lost data: {0}")]
    Lost(String),
    /// The requested entries were compacted.
    #[error("wal: entry {index} is compacted (the log begins after {start})")]
    Compacted { index: u64, start: u64 },
    /// The directory belongs to another engine or a newer format, or this build lacks the engine.
    #[error("wal: {0}")]
    Refused(String),
}

/// `map_err` helper that adds the operation and path to an I/O error.
pub(crate) fn io_error<'a>(what: &'a str, path: &'a Path) -> impl FnOnce(io::Error) -> WalError + 'a {
    move |source| WalError::Io {
        what: format!("{what} {}", path.display()),
        source,
    }
}

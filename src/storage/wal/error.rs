//! Errors of the log.

use std::io;
use std::path::Path;

use metcd_core::wal::WalError;

/// `map_err` helper that adds the operation and path to an I/O error.
pub(crate) fn io_error<'a>(what: &'a str, path: &'a Path) -> impl FnOnce(io::Error) -> WalError + 'a {
    move |source| WalError::Io {
        what: format!("{what} {}", path.display()),
        source,
    }
}

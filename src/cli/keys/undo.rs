//! The undo hint for bulk deletions and restores.

use super::consent::confirmed_prefix_flag;
use crate::cli::client::Session;
use crate::cli::io::output::{hint, warn};

/// Prints the command that undoes the deletion at `revision`. For a non-empty prefix, prints it only on a terminal.
pub(crate) fn print_hint(session: &Session, prefix: &[u8], revision: u64) {
    print_restore_hint(session, prefix, &format!("--revision {}", revision.saturating_sub(1)));
}

/// Like [`print_hint`], with the options of the restore.
pub(in crate::cli) fn print_restore_hint(session: &Session, prefix: &[u8], options: &str) {
    let keys = confirmed_prefix_flag(prefix);
    let text = format!(
        "to undo this before the next compaction: metcd restore {options} {keys}{}",
        session.flags
    );
    print_for(prefix, &text);
}

/// Prints a part of an undo hint.
pub(in crate::cli) fn print_for(prefix: &[u8], text: &str) {
    match prefix.is_empty() {
        true => warn(text),
        false => hint(text),
    }
}

//! Confirmation prompt and undo hint for bulk deletions and restores.

use std::io::{self, IsTerminal as _};

use rustyline::error::ReadlineError;
use rustyline::history::DefaultHistory;
use rustyline::{Behavior, Config, Editor};

use crate::cli::CliError;
use crate::cli::client::Session;
use crate::cli::client::args::prefix_flag;
use crate::cli::io::output::{hint, warn};
use crate::client::Range;

/// Prompts for confirmation at a terminal if the range contains all keys.
///
/// # Errors
/// The user declined, or the keys could not be counted.
pub(crate) async fn confirm(session: &Session, range: &Range) -> Result<(), CliError> {
    if !io::stdin().is_terminal() {
        return Ok(());
    }
    let count = session.client.count(range, None).await?.count;
    if count == 0 || !has_all_keys(session, range, count).await? {
        return Ok(());
    }
    let keys = if count == 1 { "key" } else { "keys" };
    match yes(&format!("This deletes all {count} {keys}. Continue? [y/N] "))? {
        true => Ok(()),
        false => Err(CliError::failed("nothing was deleted")),
    }
}

/// Returns whether a range with `count` keys is the entire store.
pub(in crate::cli) async fn has_all_keys(session: &Session, range: &Range, count: u64) -> Result<bool, CliError> {
    let everything = Range::Prefix(Vec::new());
    if range == &everything {
        return Ok(true);
    }
    // A non-empty prefix that matches a single key needs no confirmation.
    if count < 2 {
        return Ok(false);
    }
    match session.client.count(&everything, None).await {
        Ok(all) => Ok(all.count == count),
        // The user of one prefix cannot count the other keys.
        Err(error) if error.code() == Some("permission_denied") => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Prompts for yes or no. Uses the line editor, so that Ctrl-C declines, including in `metcd shell`.
pub(in crate::cli) fn yes(question: &str) -> Result<bool, CliError> {
    let failed =
        |error: ReadlineError| CliError::Failed(format!("the terminal cannot be read: {error}: use --yes to skip the confirmation"));
    let config = Config::builder().behavior(Behavior::PreferTerm).build();
    let mut editor: Editor<(), DefaultHistory> = Editor::with_config(config).map_err(failed)?;
    match editor.readline(question) {
        Ok(response) => Ok(["y", "yes"].contains(&response.trim().to_ascii_lowercase().as_str())),
        Err(ReadlineError::Interrupted | ReadlineError::Eof) => Ok(false),
        Err(error) => Err(failed(error)),
    }
}

/// Prints the command that undoes the deletion at `revision`. For a non-empty prefix, prints it only on a terminal.
pub(crate) fn print_hint(session: &Session, prefix: &[u8], revision: u64) {
    print_restore_hint(session, prefix, &format!("--revision {}", revision.saturating_sub(1)));
}

/// Like [`print_hint`], with the options of the restore.
pub(in crate::cli) fn print_restore_hint(session: &Session, prefix: &[u8], options: &str) {
    let keys = prefix_flag(prefix);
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

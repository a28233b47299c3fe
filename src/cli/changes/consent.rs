//! The consent to a write that affects all keys.
//!
//! An unset variable in a script gives an empty prefix, which selects every key. Each command that writes with a prefix, or passes its keys
//! on, therefore calls [`require_yes`] or [`confirm_prefix`] before its first change.

use std::io::{self, IsTerminal as _};

use metcd_client::Range;
use rustyline::error::ReadlineError;
use rustyline::history::DefaultHistory;
use rustyline::{Behavior, Config, Editor};

use crate::cli::CliError;
use crate::cli::client::Session;
use crate::cli::client::args::prefix_flag;

/// Rejects an empty prefix without `--yes`, unless the caller can ask at a terminal. `effect` continues "an empty prefix".
pub(in crate::cli) fn require_yes(prefix: &[u8], has_yes: bool, effect: &str) -> Result<(), CliError> {
    if prefix.is_empty() && !has_yes && !io::stdin().is_terminal() {
        return Err(CliError::Usage(format!(
            "an empty prefix {effect}, so nothing was changed: check for an unset variable, or confirm the prefix '' with --yes"
        )));
    }
    Ok(())
}

/// Like [`require_yes`], and asks at a terminal.
pub(in crate::cli) fn confirm_prefix(prefix: &[u8], has_yes: bool, effect: &str) -> Result<(), CliError> {
    require_yes(prefix, has_yes, effect)?;
    if prefix.is_empty() && !has_yes && !ask(&format!("An empty prefix {effect}. Continue? [y/N] "))? {
        return Err(CliError::failed("nothing was changed"));
    }
    Ok(())
}

/// Returns the flags that select a prefix in a suggested write, so that it also works in a script.
pub(in crate::cli) fn confirmed_prefix_flag(prefix: &[u8]) -> String {
    prefix_flag(prefix) + if prefix.is_empty() { " --yes" } else { "" }
}

/// Prompts for confirmation at a terminal if the range contains all keys.
///
/// # Errors
/// The user declined, or the keys could not be counted.
pub(crate) async fn confirm_deletion(session: &Session, range: &Range) -> Result<(), CliError> {
    if !io::stdin().is_terminal() {
        return Ok(());
    }
    let count = session.client.count(range, None).await?.count;
    if count == 0 || !has_all_keys(session, range, count).await? {
        return Ok(());
    }
    let keys = if count == 1 { "key" } else { "keys" };
    match ask(&format!("This deletes all {count} {keys}. Continue? [y/N] "))? {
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
pub(in crate::cli) fn ask(question: &str) -> Result<bool, CliError> {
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

//! The commands that undo a write, and the time until which the history has their source.

use std::io::IsTerminal as _;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use metcd_core::units::format_duration;
use metcd_server::backup::format_time;
use serde::Serialize;

use super::consent::confirmed_prefix_flag;
use crate::cli::client::Session;
use crate::cli::client::args::check_prefix;
use crate::cli::io::output::{hint, warn};

/// A retention of this length stands for no limit by age.
const UNLIMITED_SECONDS: u64 = 10 * 365 * 24 * 3600;

/// The time until which an undo is guaranteed. `None` if the member reports no limit by age, as before 0.10.0.
#[derive(Debug, Clone, Default, Serialize)]
pub(in crate::cli) struct Deadline(pub(in crate::cli) Option<String>);

impl Deadline {
    /// `start` precedes the first write.
    pub(in crate::cli) async fn read(session: &Session, start: Instant) -> Deadline {
        let status = session.client.member_status().await.ok();
        let seconds = status.and_then(|status| status.min_history_seconds);
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let start = now.saturating_sub(start.elapsed()).as_secs();
        let limited = seconds.filter(|seconds| *seconds < UNLIMITED_SECONDS);
        Deadline(limited.map(|seconds| format_time((start + seconds) * 1000)))
    }

    /// Returns the line that offers a command.
    pub(in crate::cli) fn offer(&self, subject: &str, command: &str) -> String {
        match &self.0 {
            Some(time) => format!("to undo {subject} (guaranteed until {time}, within history.retain_revisions): {command}"),
            None => format!("to undo {subject} (before the next compaction, by default after one hour): {command}"),
        }
    }
}

/// Returns the client options of an undo. It can be as slow as the write, so it keeps the time limit.
pub(in crate::cli) fn flags(session: &Session) -> String {
    let timeout = session.timeout.map(|timeout| format!(" --timeout {}", format_duration(timeout)));
    session.flags.clone() + &timeout.unwrap_or_default()
}

/// Returns the flags with which a restore accepts a prefix, also in a script.
pub(in crate::cli) fn restored_prefix(prefix: &[u8]) -> String {
    confirmed_prefix_flag(prefix) + check_prefix(prefix).map_or(" --include-neighbors", |()| "")
}

/// Returns the command that gives a prefix its state of `revision`, and deletes its later keys.
pub(in crate::cli) fn restore(session: &Session, prefix: &[u8], revision: u64) -> String {
    let (keys, flags) = (restored_prefix(prefix), flags(session));
    format!("metcd restore --revision {revision} --delete-new {keys}{flags}")
}

/// Prints the command that undoes the deletion at `revision`, as [`print_for`] does.
pub(crate) async fn print_hint(session: &Session, prefix: &[u8], revision: u64, start: Instant) {
    // A script that gets no hint needs no further request.
    if !prefix.is_empty() && !std::io::stderr().is_terminal() {
        return;
    }
    let (before, keys) = (revision.saturating_sub(1), restored_prefix(prefix));
    let command = format!("metcd restore --revision {before} {keys}{}", flags(session));
    print_for(prefix, &Deadline::read(session, start).await.offer("this", &command));
}

/// Prints a part of an undo hint. For a non-empty prefix, prints it only on a terminal.
pub(in crate::cli) fn print_for(prefix: &[u8], text: &str) {
    match prefix.is_empty() {
        true => warn(text),
        false => hint(text),
    }
}

pub(in crate::cli) fn common_prefix<'a>(one: &'a [u8], other: &'a [u8]) -> &'a [u8] {
    let length = one.iter().zip(other).take_while(|(one, other)| one == other).count();
    one.split_at(length).0
}

/// Shortens a prefix to an argument without NUL, which does not end within a character.
pub(in crate::cli) fn typable(prefix: &[u8]) -> &[u8] {
    let prefix = prefix.split(|byte| *byte == 0).next().unwrap_or_default();
    match std::str::from_utf8(prefix) {
        Err(error) if error.error_len().is_none() => prefix.split_at(error.valid_up_to()).0,
        Ok(_) | Err(_) => prefix,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_prefix_of_the_undo_is_a_possible_argument() {
        assert_eq!(typable(common_prefix("app/ä".as_bytes(), "app/ö".as_bytes())), b"app/");
        assert_eq!(typable(b"app/\0a"), b"app/");
        assert_eq!(typable(b"app/\xffa"), b"app/\xffa");
    }
}

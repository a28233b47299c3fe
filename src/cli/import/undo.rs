//! The command that undoes a partial import.

use std::sync::Arc;

use futures_util::future::select_all;
use parking_lot::Mutex;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use tokio::signal::unix::{SignalKind, signal};

use super::batch::{Batch, BatchError, BatchWriter, Change, KeyResult, Write};
use crate::cli::client::args::prefix_flag;
use crate::cli::client::{Session, runtime};
use crate::cli::io::output::warn;
use crate::cli::io::signals::is_ignored;
use crate::client::Outcome;

/// The keys that an import has changed.
#[derive(Debug, Clone, Default)]
struct Changed {
    /// Their common prefix, or `None` without a key.
    prefix: Option<Vec<u8>>,
    has_leases: bool,
}

impl Changed {
    fn add(&mut self, write: &Write<u64>) {
        let prefix = self.prefix.get_or_insert_with(|| write.key.to_vec());
        prefix.truncate(common_prefix(prefix, &write.key).len());
        self.has_leases |= matches!(write.change, Change::Expiring { .. });
    }
}

/// Records the writes of an import. Clones share the record.
#[derive(Clone)]
pub(super) struct Undo {
    flags: String,
    /// The revision before the first write.
    revision: u64,
    /// Includes the writes with an unknown outcome.
    changed: Arc<Mutex<Changed>>,
}

impl Undo {
    /// From now on, a signal prints the command before it ends the process.
    pub(super) fn begin(session: &Session, revision: u64) -> Undo {
        let undo = Undo {
            flags: session.flags.clone(),
            revision,
            changed: Arc::default(),
        };
        undo.clone().print_at_signal();
        undo
    }

    /// Writes a batch like [`BatchWriter::write`].
    pub(super) async fn write<'a>(
        &self,
        writer: &BatchWriter,
        batch: &'a Batch<u64>,
        mut report: impl FnMut(&'a Write<u64>, KeyResult),
    ) -> Result<(), BatchError<'a, u64>> {
        let mut confirmed = self.changed.lock().clone();
        batch.writes().iter().for_each(|write| self.changed.lock().add(write));
        let confirm = |write, result| {
            if result == KeyResult::Written {
                confirmed.add(write);
            }
            report(write, result);
        };
        let result = writer.write(batch, confirm).await;
        // A rejected key would widen the prefix, possibly beyond the permissions of the user.
        if !matches!(&result, Err(failure) if failure.error.outcome() == Outcome::Unknown) {
            *self.changed.lock() = confirmed;
        }
        result
    }

    /// Prints the command if a key can have changed.
    pub(super) fn print(&self) {
        let Changed { prefix, has_leases } = self.changed.lock().clone();
        if let Some(prefix) = prefix {
            print_command(&self.flags, self.revision, typable(&prefix), has_leases);
        }
    }

    /// Uses a thread, because the import blocks while it reads from a pipe. If no handler can be installed, the default action applies.
    fn print_at_signal(self) {
        let Ok(runtime) = runtime() else { return };
        let mut arrivals = Vec::new();
        for number in [SIGINT, SIGTERM, SIGHUP] {
            let kind = SignalKind::from_raw(number);
            let _context = runtime.enter();
            if !is_ignored(kind)
                && let Ok(mut arrival) = signal(kind)
            {
                arrivals.push(Box::pin(async move {
                    arrival.recv().await;
                    number
                }));
            }
        }
        if arrivals.is_empty() {
            return runtime.shutdown_background();
        }
        std::thread::spawn(move || {
            let (number, ..) = runtime.block_on(select_all(arrivals));
            // The lock keeps the import from starting a batch that the command would not cover.
            let changed = self.changed.lock();
            if let Some(prefix) = &changed.prefix {
                print_command(&self.flags, self.revision, typable(prefix), changed.has_leases);
            }
            let _ = signal_hook::low_level::emulate_default_handler(number);
        });
    }
}

/// Prints the restore of `prefix` to the revision before an import.
pub(super) fn print_command(flags: &str, revision: u64, prefix: &[u8], has_leases: bool) {
    let leases = if has_leases { " --include-leased" } else { "" };
    warn("note: the following command also reverts later writes of other clients, and restores no lease, so try it with --dry-run");
    warn(&format!(
        "to undo the partial import before the next compaction: metcd restore --revision {revision} --delete-new{leases} {}{flags}",
        prefix_flag(prefix)
    ));
}

pub(super) fn common_prefix<'a>(one: &'a [u8], other: &'a [u8]) -> &'a [u8] {
    let length = one.iter().zip(other).take_while(|(one, other)| one == other).count();
    one.split_at(length).0
}

/// Shortens a prefix to an argument without NUL, which does not end within a character.
fn typable(prefix: &[u8]) -> &[u8] {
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

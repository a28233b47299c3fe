//! The command that undoes a partial import.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use futures_util::future::select_all;
use metcd_client::{ClientError, Outcome};
use metcd_core::state::usage::child_len;
use parking_lot::Mutex;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use tokio::signal::unix::{SignalKind, signal};

use crate::cli::changes::batch::{Batch, BatchError, BatchWriter, Change, KeyResult, Write};
use crate::cli::changes::undo::{self, Deadline, common_prefix, typable};
use crate::cli::client::{Session, runtime};
use crate::cli::io::output::warn;
use crate::cli::io::signals::is_ignored;

/// More folders share one command.
const MAX_COMMANDS: usize = 8;

/// The keys that an import has changed.
#[derive(Debug, Clone, Default)]
struct Changed {
    /// The common prefix of the keys in each top-level folder. One prefix for `app/` and `db/` would revert all other keys too.
    prefixes: BTreeMap<Vec<u8>, Vec<u8>>,
    has_many_folders: bool,
    has_leases: bool,
}

impl Changed {
    fn add(&mut self, write: &Write<u64>) {
        self.add_key(&write.key);
        self.has_leases |= matches!(write.change, Change::Expiring { .. });
    }

    fn add_key(&mut self, key: &[u8]) {
        let folder = match child_len(key, 0, b"/") {
            Some(length) if !self.has_many_folders => key.split_at(length).0,
            Some(_) | None => b"",
        };
        match self.prefixes.get_mut(folder) {
            Some(prefix) => prefix.truncate(common_prefix(prefix, key).len()),
            None => _ = self.prefixes.insert(folder.to_vec(), key.to_vec()),
        }
        if self.prefixes.len() > MAX_COMMANDS {
            self.has_many_folders = true;
            std::mem::take(&mut self.prefixes).values().for_each(|prefix| self.add_key(prefix));
        }
    }

    /// Returns the prefixes of the commands, without those that another one covers.
    fn scopes(&self) -> Vec<&[u8]> {
        let mut scopes = Vec::from_iter(self.prefixes.values().map(|prefix| typable(prefix)));
        scopes.sort_unstable();
        scopes.dedup_by(|later, earlier| later.starts_with(earlier));
        scopes
    }
}

/// Records the writes of an import. Clones share the record.
#[derive(Clone)]
pub(super) struct Undo {
    flags: String,
    deadline: Deadline,
    /// The revision before the first write, if it is known.
    revision: Option<u64>,
    /// Includes the writes with an unknown outcome.
    changed: Arc<Mutex<Changed>>,
}

impl Undo {
    /// From now on, a signal prints the command before it ends the process.
    pub(super) async fn begin(session: &Session) -> Result<Undo, ClientError> {
        let revision = match session.revision().await {
            Ok(revision) => Some(revision),
            // A proxy can reject transactions, and accept the puts of a small import.
            Err(ClientError::Refused(problem)) if problem.status < 500 => None,
            Err(error) => return Err(error),
        };
        let undo = Undo {
            flags: undo::flags(session),
            deadline: Deadline::read(session, Instant::now()).await,
            revision,
            changed: Arc::default(),
        };
        undo.clone().print_at_signal();
        Ok(undo)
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
        self.print_for(&self.changed.lock());
    }

    fn print_for(&self, changed: &Changed) {
        if let Some(revision) = self.revision {
            print_commands(&self.flags, &self.deadline, revision, &changed.scopes(), changed.has_leases);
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
            self.print_for(&changed);
            let _ = signal_hook::low_level::emulate_default_handler(number);
        });
    }
}

/// Prints the restore of each prefix to the revision before an import.
pub(super) fn print_commands(flags: &str, deadline: &Deadline, revision: u64, prefixes: &[&[u8]], has_leases: bool) {
    let scope = match prefixes {
        [] => return,
        [b""] => "to ALL keys of the store",
        _ => "to its prefix",
    };
    let (locks, leases) = match has_leases {
        true => (", deletes new locks and registrations", " --include-leased"),
        false => ("", ""),
    };
    warn(&format!(
        "note: the undo also reverts later writes of other clients {scope}{locks}, and restores no lease, so try it with --dry-run"
    ));
    for prefix in prefixes {
        let keys = undo::restored_prefix(prefix);
        let command = format!("metcd restore --revision {revision} --delete-new{leases} {keys}{flags}");
        warn(&deadline.offer("the partial import", &command));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_folder_has_its_own_command_up_to_a_bound() {
        for (keys, expected) in [
            ("app/a db/x app/b /r/a /r/b", "/r/ app/ db/x"),
            ("app/a a1 a2", "a"),
            ("t1/a t2/a t3/a t4/a t5/a t6/a t7/a t8/a t9/a t0/a", "t"),
        ] {
            let mut changed = Changed::default();
            keys.split(' ').for_each(|key| changed.add_key(key.as_bytes()));
            assert_eq!(changed.scopes().join(&b' '), expected.as_bytes(), "{keys}");
        }
    }
}

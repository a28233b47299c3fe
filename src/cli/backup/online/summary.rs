//! The result of an online restore, and its messages.

use serde::{Serialize, Serializer};

use crate::cli::CliError;
use crate::cli::client::Session;
use crate::cli::import::batch::{Change, KeyResult, Write};
use crate::cli::io::output::{argument, warn};

/// Number of keys that a message names.
const NAMED: usize = 5;

/// A number of keys, with the first names. Serialized as the number.
#[derive(Debug, Default)]
pub(super) struct Keys {
    count: u64,
    names: Vec<String>,
}

impl Keys {
    pub(super) fn add(&mut self, key: &[u8]) {
        self.count += 1;
        if self.names.len() < NAMED {
            self.names.push(argument(key));
        }
    }

    /// Prints `LEVEL: N keys (NAMES) TEXT` unless there are none.
    fn report(&self, level: &str, text: &str) {
        if self.count > 0 {
            let more = if self.count > NAMED as u64 { ", …" } else { "" };
            warn(&format!("{level}: {} keys ({}{more}) {text}", self.count, self.names.join(", ")));
        }
    }
}

impl Serialize for Keys {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_u64(self.count)
    }
}

/// Numbers of keys.
#[derive(Debug, Default, Serialize)]
pub(super) struct Summary {
    pub(super) restored_revision: u64,
    pub(super) written: u64,
    pub(super) deleted: u64,
    pub(super) unchanged: u64,
    /// Keys that did not exist at the restored moment, without `--delete-new`.
    pub(super) new: u64,
    /// New keys that `--delete-new` keeps because of their lease.
    pub(super) new_leased: Keys,
    /// Keys that had a lease. Their owners may have exited, so a restored lock or registration would be wrong.
    pub(super) skipped_leased: u64,
    /// Written or deleted keys whose replaced value can be newer than the end of the backup.
    pub(super) reverted_newer: Keys,
    /// Keys that are not restored because no moment within the backup was requested.
    pub(super) kept_newer: Keys,
    /// Keys that are not restored because they have a lease now.
    pub(super) kept_leased: Keys,
    /// Keys that another client changed after the start of the command.
    pub(super) kept_busy: Keys,
    pub(super) too_large: Keys,
    pub(super) dry_run: bool,
}

impl Summary {
    pub(super) fn add(&mut self, write: &Write<bool>, result: KeyResult) {
        match result {
            KeyResult::Conflict => return self.kept_busy.add(&write.key),
            KeyResult::TooLarge(_) => return self.too_large.add(&write.key),
            KeyResult::Written if write.change == Change::Delete => self.deleted += 1,
            KeyResult::Written => self.written += 1,
        }
        if write.origin {
            self.reverted_newer.add(&write.key);
        }
    }

    /// Describes the writes of an incomplete restore.
    pub(super) fn so_far(&self) -> String {
        match self.dry_run {
            true => "no keys written".to_owned(),
            false => format!("{} keys written and {} deleted", self.written, self.deleted),
        }
    }

    pub(super) fn print_notes(&self) {
        let (revision, new, leased) = (self.restored_revision, self.new, self.skipped_leased);
        if new > 0 {
            warn(&format!(
                "note: {new} keys did not exist at revision {revision} and are kept: --delete-new deletes them"
            ));
        }
        if leased > 0 {
            warn(&format!("note: {leased} keys had a lease and are not restored"));
        }
        let newer = format!("can be newer than the backup and are kept: to revert them, use --revision {revision}");
        for (keys, level, text) in [
            (
                &self.new_leased,
                "note",
                "are attached to a live lease and are kept: --include-leased deletes them",
            ),
            (
                &self.reverted_newer,
                "warning",
                "can be newer than the backup and are reverted: `metcd log KEY` shows their values until the history is compacted",
            ),
            (&self.kept_newer, "not restored", &newer),
            (
                &self.kept_leased,
                "not restored",
                "are attached to a live lease: --include-leased overwrites them",
            ),
            (
                &self.kept_busy,
                "not restored",
                "were changed by other clients during the restore: stop these clients and run the command again",
            ),
            (
                &self.too_large,
                "not restored",
                "have values above the limit of this cluster: raise limits.max_value_bytes and run the command again",
            ),
        ] {
            keys.report(level, text);
        }
    }

    /// Prints the result. Fails if keys are not restored.
    pub(super) fn show(&self, session: &Session) -> Result<(), CliError> {
        let Summary {
            restored_revision,
            written,
            deleted,
            unchanged,
            ..
        } = self;
        let missing = self.kept_newer.count + self.kept_leased.count + self.kept_busy.count + self.too_large.count;
        let action = match (self.dry_run, missing) {
            (true, _) => "dry run for",
            (false, 0) => "restored",
            (false, _) => "partly restored",
        };
        session.show(
            self,
            &format!("{action} revision {restored_revision}: {written} written, {deleted} deleted, {unchanged} unchanged"),
            [
                ("REVISION", restored_revision),
                ("WRITTEN", written),
                ("DELETED", deleted),
                ("UNCHANGED", unchanged),
            ],
        )?;
        match missing {
            0 => Ok(()),
            _ => Err(CliError::Failed(format!(
                "{missing} keys are not restored: the messages above name the keys and the remedy"
            ))),
        }
    }
}

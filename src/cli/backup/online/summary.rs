//! The result of an online restore, and its messages.

use serde::Serialize;

use super::plan::Planned;
use crate::cli::CliError;
use crate::cli::changes::batch::{KeyResult, Write, can_fit};
use crate::cli::changes::show::{Effect, Keys};
use crate::cli::client::Session;
use crate::cli::io::output::warn;

/// Numbers of keys.
#[derive(Debug, Default, Serialize)]
pub(in crate::cli) struct Summary {
    pub(super) restored_revision: u64,
    pub(super) written: u64,
    pub(super) deleted: u64,
    pub(in crate::cli) unchanged: u64,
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
    /// A higher limit admits one of the keys in `too_large`.
    #[serde(skip)]
    can_fit: bool,
    dry_run: bool,
    /// The two parts of `written`.
    pub(super) created: u64,
    pub(super) overwritten: u64,
    /// The part of `skipped_leased` that is now deleted, changed or without a lease.
    pub(super) lost_leased: Keys,
}

impl Summary {
    pub(in crate::cli) fn new(restored_revision: u64, dry_run: bool) -> Summary {
        Summary {
            restored_revision,
            dry_run,
            ..Summary::default()
        }
    }

    pub(super) fn add(&mut self, write: &Write<Planned>, result: KeyResult) {
        match result {
            KeyResult::Conflict => return self.kept_busy.add(&write.key),
            KeyResult::TooLarge(_) => {
                self.can_fit |= can_fit(&write.key, &write.change);
                return self.too_large.add(&write.key);
            }
            KeyResult::Written => self.count(write.origin.effect),
        }
        if write.origin.is_newer {
            self.reverted_newer.add(&write.key);
        }
    }

    pub(in crate::cli) fn count(&mut self, effect: Effect) {
        match effect {
            Effect::Create => self.created += 1,
            Effect::Overwrite => self.overwritten += 1,
            Effect::Delete => self.deleted += 1,
            Effect::Skip => {}
        }
        self.written = self.created + self.overwritten;
    }

    /// Counts a key that had a lease, and is not restored.
    pub(in crate::cli) fn lose_leased(&mut self, key: &[u8]) {
        self.skipped_leased += 1;
        self.lost_leased.add(key);
    }

    /// Counts a key that has a lease now, and is not restored.
    pub(in crate::cli) fn keep_leased(&mut self, key: &[u8]) {
        self.kept_leased.add(key);
    }

    pub(super) fn has_changes(&self) -> bool {
        self.written + self.deleted > 0
    }

    /// Returns the number of keys that do not get the requested state.
    pub(super) fn skipped(&self) -> u64 {
        self.missing() + self.lost_leased.count + self.new_leased.count
    }

    /// Returns the number of skipped keys that fail the command. Locks and registrations change in a healthy cluster, so they do not count.
    fn missing(&self) -> u64 {
        self.kept_newer.count + self.kept_leased.count + self.kept_busy.count + self.too_large.count
    }

    /// Describes the writes of an incomplete restore.
    pub(super) fn so_far(&self) -> String {
        format!("{} keys written and {} deleted", self.written, self.deleted)
    }

    pub(in crate::cli) fn print_notes(&self, session: &Session, is_from_history: bool) {
        let Summary {
            restored_revision: revision,
            new,
            ..
        } = *self;
        let flags = &session.flags;
        if new > 0 {
            warn(&format!(
                "note: {new} keys did not exist at revision {revision} and are kept: --delete-new deletes them"
            ));
        }
        let mut lost = "had a lease, so their owners must write them again. --dry-run lists all of them".to_owned();
        if is_from_history {
            lost += &format!(", and `metcd{flags} get KEY --revision {revision}` prints a value");
        }
        let reverted = format!(
            "can be newer than the backup and are reverted: `metcd{flags} log KEY` shows their values until the history is compacted"
        );
        let newer = format!("can be newer than the backup and are kept: to revert them, use --revision {revision}");
        let too_large = match self.can_fit {
            true => "have values above the limit of this cluster: raise limits.max_value_bytes and run the command again",
            false => "are too large for any cluster: their owners must write them again in smaller parts",
        };
        for (keys, level, text) in [
            (
                &self.new_leased,
                "note",
                "are attached to a live lease and are kept: --include-leased deletes them",
            ),
            (&self.reverted_newer, "warning", &reverted),
            (&self.lost_leased, "not restored", &lost),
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
            (&self.too_large, "not restored", too_large),
        ] {
            keys.report(level, text);
        }
    }

    /// Prints the result. Fails if keys are not restored.
    pub(in crate::cli) fn show(&self, session: &Session) -> Result<(), CliError> {
        let Summary {
            restored_revision,
            written,
            deleted,
            unchanged,
            ..
        } = self;
        let missing = self.missing();
        let rest = match self.skipped() {
            0 => String::new(),
            skipped => format!(", {skipped} skipped"),
        };
        let action = match (self.dry_run, self.skipped()) {
            (true, _) => "dry run for",
            (false, 0) => "restored",
            (false, _) => "partly restored",
        };
        session.show(
            self,
            &format!("{action} revision {restored_revision}: {written} written, {deleted} deleted, {unchanged} unchanged{rest}"),
            [
                ("REVISION", restored_revision),
                ("WRITTEN", written),
                ("DELETED", deleted),
                ("UNCHANGED", unchanged),
                ("SKIPPED", &self.skipped()),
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

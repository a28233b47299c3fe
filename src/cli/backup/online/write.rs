//! Compares the old keys with the current keys, and writes the differences. A key that cannot be restored is reported, and does not
//! prevent the restore of other keys.

use bytes::Bytes;

use super::cluster::{Cluster, digest};
use super::copy::KeyCopy;
use super::no_space;
use super::summary::Summary;
use crate::cli::client::args::{prefix_flag, warn_of_wildcard};
use crate::cli::import::batch::{Batch, BatchWriter, Change, KeyResult, Write};
use crate::cli::io::output::{Format, argument, warn};
use crate::cli::{CliError, print};
use crate::state::outcome::KeyValue;
use crate::telemetry::Progress;

const NOT_ATOMIC: &str = "note: this restore is not atomic: clients see each of its transactions. After an interruption, run it again";

/// The keys of the prefix at the restored moment.
pub(in crate::cli::backup) struct OldKeys {
    pub(in crate::cli::backup) keys: KeyCopy,
    pub(in crate::cli::backup) revision: u64,
    pub(in crate::cli::backup) coverage: Coverage,
    /// The source is the history of the running cluster, so a compaction would delete it.
    pub(in crate::cli::backup) is_from_history: bool,
}

/// The relation between the source and the running cluster.
#[derive(Debug, Clone, Copy)]
pub(in crate::cli::backup) struct Coverage {
    /// The last revision of the running cluster that the source contains. `None` for the backup of another cluster.
    pub(in crate::cli::backup) last_revision: Option<u64>,
    /// The user has chosen a moment within the source, and so has asked to revert all later writes.
    pub(in crate::cli::backup) is_moment_chosen: bool,
}

impl Coverage {
    /// Returns whether the current state of a key can result from a write that the source lacks.
    fn may_lack(self, live: Option<&KeyValue>) -> bool {
        match (self.last_revision, live) {
            (Some(last), Some(live)) => live.mod_revision > last,
            (None, Some(_)) => true,
            // If the key exists at the end of the cluster's own backup, it was deleted later.
            (Some(_), None) => !self.is_moment_chosen,
            (None, None) => false,
        }
    }
}

/// Restores the prefix, and prints the result. `current` is the result of [`Cluster::copy_current_keys`].
pub(in crate::cli::backup) fn run(cluster: &Cluster<'_>, old: OldKeys, current: KeyCopy) -> Result<(), CliError> {
    if old.keys.unread + current.unread == 0 {
        let flag = prefix_flag(cluster.prefix);
        warn(&format!("warning: {flag} selects no key, now or at revision {}", old.revision));
        warn_of_wildcard(cluster.prefix);
    } else {
        warn(NOT_ATOMIC);
    }
    let mut restore = Restore {
        cluster,
        coverage: old.coverage,
        is_from_history: old.is_from_history,
        // The comparisons make a retry safe.
        writer: BatchWriter::new(cluster.session.client.clone().without_idempotency_keys()),
        summary: Summary {
            restored_revision: old.revision,
            dry_run: cluster.args.dry_run,
            ..Summary::default()
        },
    };
    let result = restore.merge(old.keys, current);
    // The notes also matter for the keys before an error.
    restore.summary.print_notes();
    result?;
    restore.summary.show(&cluster.session)
}

struct Restore<'a> {
    cluster: &'a Cluster<'a>,
    coverage: Coverage,
    is_from_history: bool,
    writer: BatchWriter,
    summary: Summary,
}

impl Restore<'_> {
    fn merge(&mut self, mut old_keys: KeyCopy, mut live_keys: KeyCopy) -> Result<(), CliError> {
        let total = old_keys.unread + live_keys.unread;
        let is_dry_run = self.cluster.args.dry_run;
        let mut progress = Progress::new(if is_dry_run { "comparing the keys" } else { "restoring the keys" }, total);
        // The origin of a write is true if the source may lack the replaced value.
        let mut batch = Batch::default();
        let (mut next_old, mut next_live) = (old_keys.next_key()?, live_keys.next_key()?);
        while let Some(key) = next_old.iter().chain(&next_live).map(|kv| &kv.key).min().cloned() {
            if let Err(error) = self.cluster.interrupt.check() {
                warn(&format!(
                    "interrupted: {}. Run the command again for the rest",
                    self.summary.so_far()
                ));
                return Err(error.into());
            }
            progress.reach(total - old_keys.unread - live_keys.unread);
            let old = next_old.take_if(|kv| kv.key == key);
            if old.is_some() {
                next_old = old_keys.next_key()?;
            }
            let live = next_live.take_if(|kv| kv.key == key);
            if live.is_some() {
                next_live = live_keys.next_key()?;
            }
            let Some(write) = self.plan(key, old, live.as_ref()) else {
                continue;
            };
            if is_dry_run {
                self.preview(&write)?;
            } else if let Some(full) = batch.push(write) {
                self.write(&full)?;
            }
        }
        self.write(&batch)
    }

    /// Returns the write that restores a key, or counts the reason why there is none.
    fn plan(&mut self, key: Bytes, old: Option<KeyValue>, live: Option<&KeyValue>) -> Option<Write<bool>> {
        let has_lease = live.is_some_and(|live| live.lease != 0);
        let is_protected = has_lease && !self.cluster.args.include_leased;
        // The copy has such a version only after a compaction.
        let is_concurrent = live.is_some_and(|live| live.mod_revision > self.cluster.start_revision);
        let is_newer = self.coverage.may_lack(live);
        let summary = &mut self.summary;
        match old {
            Some(old) if old.lease != 0 => summary.skipped_leased += 1,
            Some(old) if live.is_some_and(|live| digest(&old.value) == live.value) && !has_lease => summary.unchanged += 1,
            None if !self.cluster.args.delete_new => summary.new += 1,
            None if is_protected => summary.new_leased.add(&key),
            Some(_) if is_protected => summary.kept_leased.add(&key),
            _ if is_concurrent => summary.kept_busy.add(&key),
            _ if is_newer && !self.coverage.is_moment_chosen => summary.kept_newer.add(&key),
            _ => {
                return Some(Write {
                    key,
                    change: old.map_or(Change::Delete, |old| Change::Put {
                        value: old.value,
                        lease: 0,
                    }),
                    expected_revision: Some(live.map_or(0, |live| live.mod_revision)),
                    origin: is_newer,
                });
            }
        }
        None
    }

    fn preview(&mut self, write: &Write<bool>) -> Result<(), CliError> {
        self.summary.add(write, KeyResult::Written);
        let verb = if write.change == Change::Delete { "del" } else { "put" };
        match self.cluster.session.format {
            Format::Plain => print(&format!("{verb} {}\n", argument(&write.key))),
            Format::Json | Format::Table => Ok(()),
        }
    }

    fn write(&mut self, batch: &Batch<bool>) -> Result<(), CliError> {
        let writing = self.writer.write(batch, |write, result| self.summary.add(write, result));
        self.cluster.runtime.block_on(writing).map_err(|failure| {
            let stopped = format!(
                "the restore stopped at the key {}, with {}",
                argument(&failure.first.key),
                self.summary.so_far()
            );
            if self.is_from_history
                && let Some(limit) = no_space::reached_limit(&failure.error)
            {
                let remedy = no_space::remedy_for_prefix(self.cluster, self.summary.restored_revision);
                return CliError::Failed(format!("{limit}: {stopped}. {remedy}"));
            }
            let error = CliError::from(failure.error);
            CliError::Failed(format!(
                "{error}: {stopped}. Correct the cause, and run the command again for the rest"
            ))
        })
    }
}

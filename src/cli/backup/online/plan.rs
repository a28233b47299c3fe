//! Compares the old keys with the current keys. A key that cannot be restored is reported, and does not prevent the restore of other keys.

use bytes::Bytes;
use metcd_core::state::outcome::KeyValue;
use metcd_storage::progress::Progress;

use super::cluster::{Cluster, digest};
use super::copy::KeyCopy;
use super::summary::Summary;
use crate::cli::CliError;
use crate::cli::changes::batch::{Batch, Change, Write};
use crate::cli::changes::compare::take_first;
use crate::cli::changes::show::Effect;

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

/// The origin of a write.
pub(super) struct Planned {
    pub(super) effect: Effect,
    /// The source may lack the replaced value.
    pub(super) is_newer: bool,
}

/// One pass over both copies.
pub(super) struct Plan<'a> {
    cluster: &'a Cluster<'a>,
    pub(super) old: &'a mut OldKeys,
    live: &'a mut KeyCopy,
    next_old: Option<KeyValue>,
    next_live: Option<KeyValue>,
    batch: Batch<Planned>,
    progress: Progress,
    /// Has the keys without a write. The caller adds the results of the writes.
    pub(super) summary: Summary,
}

impl<'a> Plan<'a> {
    pub(super) fn new(
        cluster: &'a Cluster<'a>,
        old: &'a mut OldKeys,
        live: &'a mut KeyCopy,
        step: &'static str,
    ) -> Result<Plan<'a>, CliError> {
        old.keys.rewind()?;
        live.rewind()?;
        Ok(Plan {
            cluster,
            next_old: old.keys.next_key()?,
            next_live: live.next_key()?,
            batch: Batch::default(),
            progress: Progress::new(step, old.keys.count + live.count),
            summary: Summary::new(old.revision, cluster.args.dry_run),
            old,
            live,
        })
    }

    /// Returns the next transaction. In a dry run, also prints the effect on each key.
    pub(super) fn next_batch(&mut self) -> Result<Option<Batch<Planned>>, CliError> {
        loop {
            let (old, live) = take_first(&mut self.next_old, &mut self.next_live, |kv| &kv.key);
            let Some(key) = old.as_ref().or(live.as_ref()).map(|kv| kv.key.clone()) else {
                break;
            };
            self.cluster.interrupt.check()?;
            self.progress
                .reach(self.old.keys.count - self.old.keys.unread + self.live.count - self.live.unread);
            if old.is_some() {
                self.next_old = self.old.keys.next_key()?;
            }
            if live.is_some() {
                self.next_live = self.live.next_key()?;
            }
            let skipped = self.summary.skipped();
            let Some(write) = self.write_for(key.clone(), old, live.as_ref()) else {
                if self.summary.skipped() > skipped {
                    self.preview(Effect::Skip, &key)?;
                }
                continue;
            };
            self.preview(write.origin.effect, &key)?;
            if let Some(full) = self.batch.push(write) {
                return Ok(Some(full));
            }
        }
        if self.batch.writes().is_empty() {
            return Ok(None);
        }
        Ok(Some(std::mem::take(&mut self.batch)))
    }

    fn preview(&self, effect: Effect, key: &[u8]) -> Result<(), CliError> {
        if self.cluster.args.dry_run {
            effect.print(&self.cluster.session, key)?;
        }
        Ok(())
    }

    /// Returns the write that restores a key, or counts the reason why there is none.
    fn write_for(&mut self, key: Bytes, old: Option<KeyValue>, live: Option<&KeyValue>) -> Option<Write<Planned>> {
        let has_lease = live.is_some_and(|live| live.lease != 0);
        let is_protected = has_lease && !self.cluster.args.include_leased;
        // The copy has such a version only after a compaction.
        let is_concurrent = live.is_some_and(|live| live.mod_revision > self.cluster.start_revision);
        let is_newer = self.old.coverage.may_lack(live);
        let has_old_value = old.as_ref().zip(live).is_some_and(|(old, live)| digest(&old.value) == live.value);
        let summary = &mut self.summary;
        match old {
            Some(old) if old.lease != 0 && has_old_value && has_lease => summary.skipped_leased += 1,
            Some(old) if old.lease != 0 => summary.lose_leased(&key),
            Some(_) if has_old_value && !has_lease => summary.unchanged += 1,
            None if !self.cluster.args.delete_new => summary.new += 1,
            None if is_protected => summary.new_leased.add(&key),
            Some(_) if is_protected => summary.keep_leased(&key),
            _ if is_concurrent => summary.kept_busy.add(&key),
            _ if is_newer && !self.old.coverage.is_moment_chosen => summary.kept_newer.add(&key),
            _ => {
                let effect = Effect::of(live.is_some(), old.is_some());
                return Some(Write {
                    key,
                    change: old.map_or(Change::Delete, |old| Change::Put {
                        value: old.value,
                        lease: 0,
                    }),
                    expected_revision: Some(live.map_or(0, |live| live.mod_revision)),
                    origin: Planned { effect, is_newer },
                });
            }
        }
        None
    }
}

//! Writes the old values of one prefix to a running cluster, as ordinary transactions of the caller.
//!
//! Both sides are read in key order, one page at a time. Each write compares the revision that was read, so it never overwrites a change
//! that the command has not seen. A key that cannot be restored is reported, and does not prevent the restore of other keys.

use std::collections::VecDeque;

use serde::{Serialize, Serializer};

use super::Interrupt;
use crate::backup::{Point, Rebuilt, Target};
use crate::cli::client::Session;
use crate::cli::import::batch::{Batch, BatchWriter, Change, KeyResult, Write};
use crate::cli::io::output::{Format, argument, warn};
use crate::cli::{CliError, print};
use crate::client::{Client, KeyValue, ListOptions, Range};
use crate::state::StateReader;
use crate::state::command::KeySpan;
use crate::state::outcome::KeyValue as OldKeyValue;
use crate::state::reader::RangeQuery;

const PAGE_KEYS: usize = 1000;
const PAGE_BYTES: usize = 4 << 20;
/// Number of keys that a message names.
const NAMED: usize = 5;

pub(super) struct Options<'a> {
    pub(super) prefix: &'a [u8],
    /// The requested moment.
    pub(super) target: Target,
    pub(super) deletes_new: bool,
    pub(super) includes_leased: bool,
    pub(super) is_dry_run: bool,
}

/// A number of keys, with the first names. Serialized as the number.
#[derive(Debug, Default)]
struct Keys {
    count: u64,
    names: Vec<String>,
}

impl Keys {
    fn add(&mut self, key: &[u8]) {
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
struct Summary {
    restored_revision: u64,
    written: u64,
    deleted: u64,
    unchanged: u64,
    /// Keys that did not exist at the restored moment, without `--delete-new`.
    new: u64,
    /// New keys that `--delete-new` keeps because of their lease.
    new_leased: Keys,
    /// Keys that had a lease. Their owners may have exited, so a restored lock or registration would be wrong.
    skipped_leased: u64,
    /// Written or deleted keys whose replaced value can be newer than the end of the backup.
    reverted_newer: Keys,
    /// Keys that are not restored because no moment within the backup was requested.
    kept_newer: Keys,
    /// Keys that are not restored because they have a lease now.
    kept_leased: Keys,
    /// Keys that another client changed between the read and the write.
    kept_busy: Keys,
    too_large: Keys,
    dry_run: bool,
}

/// The relation between the backup and the running cluster.
#[derive(Debug, Clone, Copy)]
struct Coverage {
    /// The last revision of the running cluster that the backup contains. `None` for the backup of another cluster.
    last_revision: Option<u64>,
    /// The user has chosen a moment within the backup, and so has asked to revert all later writes.
    is_moment_chosen: bool,
}

impl Coverage {
    /// Returns whether the current state of a key can result from a write that the backup lacks.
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

/// Fails early if the cluster is unreachable or the caller cannot read the prefix.
pub(super) async fn check_access(session: &Session, options: &Options<'_>) -> Result<(), CliError> {
    session.client.count(&Range::Prefix(options.prefix.to_vec()), None).await?;
    Ok(())
}

/// Restores the prefix. `end` is the last point of the backup.
pub(super) async fn run(
    session: &Session,
    rebuilt: &Rebuilt,
    end: Point,
    options: &Options<'_>,
    interrupt: &Interrupt,
) -> Result<(), CliError> {
    // A stale read would skip a changed key.
    let client = session.client.clone().with_serializable_reads(false);
    let reader = rebuilt.state.reader();
    let is_own_backup = client.status().await?["cluster_id"] == format!("{:016x}", reader.cluster_id());
    let mut undo = Undo {
        options,
        format: session.format,
        coverage: Coverage {
            last_revision: is_own_backup.then_some(end.revision),
            is_moment_chosen: match options.target {
                Target::Revision(_) => true,
                Target::Time(time_ms) => time_ms <= end.time_ms,
                Target::Latest => false,
            },
        },
        // The comparisons make a retry safe.
        writer: BatchWriter::new(client.clone().without_idempotency_keys()),
        batch: Batch::default(),
        summary: Summary {
            restored_revision: rebuilt.point.revision,
            dry_run: options.is_dry_run,
            ..Summary::default()
        },
    };
    let result = undo.restore(&reader, &client, interrupt).await;
    // The notes also matter for the keys before an error.
    undo.summary.print_notes();
    result?;
    undo.summary.show(session)
}

struct Undo<'a> {
    options: &'a Options<'a>,
    format: Format,
    coverage: Coverage,
    writer: BatchWriter,
    /// The origin of a write is true if the backup may lack the replaced value.
    batch: Batch<bool>,
    summary: Summary,
}

impl Undo<'_> {
    async fn restore(&mut self, reader: &StateReader, client: &Client, interrupt: &Interrupt) -> Result<(), CliError> {
        let span = KeySpan::prefix(self.options.prefix);
        let (mut old, mut live) = (Pages::new(span.clone()), Pages::new(span));
        loop {
            interrupt.check()?;
            old.fill_from_backup(reader)?;
            live.fill_from_cluster(client).await?;
            let keys = [old.page.front().map(|kv| &kv.key[..]), live.page.front().map(|kv| &kv.key[..])];
            let Some(key) = keys.into_iter().flatten().min().map(<[u8]>::to_vec) else {
                let last = std::mem::take(&mut self.batch);
                return self.write(&last).await;
            };
            let (old, live) = (old.take_if(|kv| kv.key == key), live.take_if(|kv| kv.key == key));
            let Some(write) = self.plan(key, old, live.as_ref()) else {
                continue;
            };
            if self.options.is_dry_run {
                self.preview(&write)?;
            } else if let Some(full) = self.batch.push(write) {
                self.write(&full).await?;
            }
        }
    }

    /// Returns the write that restores a key, or counts the reason why there is none.
    fn plan(&mut self, key: Vec<u8>, old: Option<OldKeyValue>, live: Option<&KeyValue>) -> Option<Write<bool>> {
        let has_lease = live.is_some_and(|live| live.lease.is_some());
        let is_protected = has_lease && !self.options.includes_leased;
        let is_newer = self.coverage.may_lack(live);
        let summary = &mut self.summary;
        match old {
            Some(old) if old.lease != 0 => summary.skipped_leased += 1,
            Some(old) if live.is_some_and(|live| old.value == live.value) && !has_lease => summary.unchanged += 1,
            None if !self.options.deletes_new => summary.new += 1,
            None if is_protected => summary.new_leased.add(&key),
            Some(_) if is_protected => summary.kept_leased.add(&key),
            _ if is_newer && !self.coverage.is_moment_chosen => summary.kept_newer.add(&key),
            _ => {
                return Some(Write {
                    key: key.into(),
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
        match self.format {
            Format::Plain => print(&format!("{verb} {}\n", argument(&write.key))),
            Format::Json | Format::Table => Ok(()),
        }
    }

    async fn write(&mut self, batch: &Batch<bool>) -> Result<(), CliError> {
        let written = self.writer.write(batch, |write, result| self.summary.add(write, result)).await;
        written.map_err(|failure| {
            let Summary { written, deleted, .. } = self.summary;
            CliError::Failed(format!(
                "{}: the restore stopped at the key {}, with {written} keys written and {deleted} deleted. Correct the cause, and run \
                 the command again for the rest",
                CliError::from(failure.error),
                argument(&failure.first.key)
            ))
        })
    }
}

impl Summary {
    fn add(&mut self, write: &Write<bool>, result: KeyResult) {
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

    fn print_notes(&self) {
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
    fn show(&self, session: &Session) -> Result<(), CliError> {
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

/// The unread keys of a range.
struct Pages<T> {
    page: VecDeque<T>,
    /// The range after `page`, or `None` at the end.
    rest: Option<KeySpan>,
}

impl<T> Pages<T> {
    fn new(span: KeySpan) -> Pages<T> {
        Pages {
            page: VecDeque::new(),
            rest: Some(span),
        }
    }

    fn take_if(&mut self, is_wanted: impl FnOnce(&T) -> bool) -> Option<T> {
        self.page.front().is_some_and(is_wanted).then(|| self.page.pop_front())?
    }

    /// Returns the range to read if the page is empty.
    fn next_range(&mut self) -> Option<KeySpan> {
        self.rest.take_if(|_| self.page.is_empty())
    }

    fn continue_after(&mut self, span: KeySpan, last_key: Option<&[u8]>) {
        self.rest = last_key.map(|key| KeySpan {
            start: [key, &[0]].concat().into(),
            ..span
        });
    }
}

impl Pages<OldKeyValue> {
    fn fill_from_backup(&mut self, reader: &StateReader) -> Result<(), CliError> {
        let Some(span) = self.next_range() else { return Ok(()) };
        let query = RangeQuery {
            limit: PAGE_KEYS,
            max_bytes: PAGE_BYTES,
            ..RangeQuery::of(span.clone())
        };
        let page = reader
            .range(&query)
            .map_err(|error| CliError::Failed(format!("cannot read the restored state: {error}")))?;
        self.continue_after(span, page.kvs.last().filter(|_| page.more).map(|kv| &kv.key[..]));
        self.page = page.kvs.into();
        Ok(())
    }
}

impl Pages<KeyValue> {
    async fn fill_from_cluster(&mut self, client: &Client) -> Result<(), CliError> {
        let Some(span) = self.next_range() else { return Ok(()) };
        let range = match (span.start.is_empty(), &span.end) {
            (true, None) => Range::Prefix(Vec::new()),
            _ => Range::Between {
                start: Some(span.start.to_vec()),
                end: span.end.as_deref().map(<[u8]>::to_vec),
            },
        };
        let page = client.list(&range, &ListOptions::default()).await?;
        self.continue_after(span, page.kvs.last().filter(|_| page.more).map(|kv| &kv.key[..]));
        self.page = page.kvs.into();
        Ok(())
    }
}

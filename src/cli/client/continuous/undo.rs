//! Writes the old values of one prefix to a running cluster, as ordinary transactions of the caller.
//!
//! Both sides are read in key order, one page at a time. Each transaction compares the revisions that were read, so it never overwrites a
//! change that the command has not seen.

use std::collections::VecDeque;

use bytes::Bytes;
use serde::Serialize;
use serde_json::{Value, json};

use super::Interrupt;
use crate::backup::Rebuilt;
use crate::cli::client::Session;
use crate::cli::client::output::{Format, argument, warn};
use crate::cli::{CliError, print};
use crate::client::{KeyValue, ListOptions, Range, delete_operation, put_operation};
use crate::state::StateReader;
use crate::state::command::KeySpan;
use crate::state::outcome::KeyValue as OldKeyValue;
use crate::state::reader::RangeQuery;

const PAGE_KEYS: usize = 1000;
const PAGE_BYTES: usize = 4 << 20;
/// Below the defaults of `limits.max_txn_ops` and `limits.max_request_bytes`, even if JSON escapes every byte.
const TXN_OPERATIONS: usize = 100;
const TXN_BYTES: usize = 1 << 20;

pub(super) struct Options<'a> {
    pub(super) prefix: &'a [u8],
    pub(super) deletes_new: bool,
    pub(super) is_dry_run: bool,
}

/// Numbers of keys.
#[derive(Debug, Default, Serialize)]
struct Summary {
    restored_revision: u64,
    written: u64,
    deleted: u64,
    unchanged: u64,
    /// Keys that did not exist at the restored moment and were not deleted.
    new: u64,
    /// Keys that had a lease. Their owners may have exited, so a restored lock or registration would be wrong.
    skipped_leased: u64,
    dry_run: bool,
}

/// Fails early if the cluster is unreachable or the caller cannot read the prefix.
pub(super) async fn check_access(session: &Session, options: &Options<'_>) -> Result<(), CliError> {
    session.client.count(&Range::Prefix(options.prefix.to_vec()), None).await?;
    Ok(())
}

pub(super) async fn run(session: &Session, rebuilt: &Rebuilt, options: &Options<'_>, interrupt: &Interrupt) -> Result<(), CliError> {
    let span = KeySpan::prefix(options.prefix);
    let (mut old, mut live) = (Pages::new(span.clone()), Pages::new(span));
    let mut writer = Writer {
        session,
        is_dry_run: options.is_dry_run,
        pending: Vec::new(),
        bytes: 0,
    };
    let mut summary = Summary {
        restored_revision: rebuilt.point.revision,
        dry_run: options.is_dry_run,
        ..Summary::default()
    };
    let reader = rebuilt.state.reader();
    loop {
        interrupt.check()?;
        old.fill_from_backup(&reader)?;
        live.fill_from_cluster(session).await?;
        let keys = [old.page.front().map(|kv| &kv.key[..]), live.page.front().map(|kv| &kv.key[..])];
        let Some(key) = keys.into_iter().flatten().min().map(<[u8]>::to_vec) else {
            break;
        };
        let (old, live) = (old.take_if(|kv| kv.key == key), live.take_if(|kv| kv.key == key));
        let seen = live.as_ref().map_or(0, |live| live.mod_revision);
        match (old, live) {
            (Some(old), _) if old.lease != 0 => summary.skipped_leased += 1,
            (Some(old), Some(live)) if old.value == live.value && live.lease.is_none() => summary.unchanged += 1,
            (Some(old), _) => {
                summary.written += 1;
                writer.push(key, seen, Some(old.value)).await?;
            }
            (None, _) if options.deletes_new => {
                summary.deleted += 1;
                writer.push(key, seen, None).await?;
            }
            (None, _) => summary.new += 1,
        }
    }
    writer.flush().await?;
    show(session, &summary)
}

fn show(session: &Session, summary: &Summary) -> Result<(), CliError> {
    let Summary {
        restored_revision,
        written,
        deleted,
        unchanged,
        new,
        skipped_leased,
        dry_run,
    } = summary;
    if *new > 0 {
        warn(&format!(
            "note: {new} keys did not exist at revision {restored_revision} and are kept: --delete-new deletes them"
        ));
    }
    if *skipped_leased > 0 {
        warn(&format!("note: {skipped_leased} keys had a lease and are not restored"));
    }
    let action = if *dry_run { "dry run for" } else { "restored" };
    let line = format!("{action} revision {restored_revision}: {written} written, {deleted} deleted, {unchanged} unchanged");
    session.show(
        summary,
        &line,
        [
            ("REVISION", restored_revision),
            ("WRITTEN", written),
            ("DELETED", deleted),
            ("UNCHANGED", unchanged),
        ],
    )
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
    async fn fill_from_cluster(&mut self, session: &Session) -> Result<(), CliError> {
        let Some(span) = self.next_range() else { return Ok(()) };
        let range = match (span.start.is_empty(), &span.end) {
            (true, None) => Range::Prefix(Vec::new()),
            _ => Range::Between {
                start: Some(span.start.to_vec()),
                end: span.end.as_deref().map(<[u8]>::to_vec),
            },
        };
        let page = session.client.list(&range, &ListOptions::default()).await?;
        self.continue_after(span, page.kvs.last().filter(|_| page.more).map(|kv| &kv.key[..]));
        self.page = page.kvs.into();
        Ok(())
    }
}

/// Collects changes into transactions.
struct Writer<'a> {
    session: &'a Session,
    is_dry_run: bool,
    /// The key, its `mod_revision` in the cluster, and its old value or `None` for a deletion.
    pending: Vec<(Vec<u8>, u64, Option<Bytes>)>,
    bytes: usize,
}

impl Writer<'_> {
    async fn push(&mut self, key: Vec<u8>, seen: u64, value: Option<Bytes>) -> Result<(), CliError> {
        if self.is_dry_run {
            let verb = if value.is_some() { "put" } else { "del" };
            let is_listed = self.session.format == Format::Plain;
            return if is_listed {
                print(&format!("{verb} {}\n", argument(&key)))
            } else {
                Ok(())
            };
        }
        let bytes = 2 * key.len() + value.as_ref().map_or(0, Bytes::len);
        if self.pending.len() == TXN_OPERATIONS || self.bytes + bytes > TXN_BYTES {
            self.flush().await?;
        }
        self.bytes += bytes;
        self.pending.push((key, seen, value));
        Ok(())
    }

    async fn flush(&mut self) -> Result<(), CliError> {
        let (pending, _) = (std::mem::take(&mut self.pending), std::mem::take(&mut self.bytes));
        let Some((first, _, _)) = pending.first() else { return Ok(()) };
        let comparisons = pending.iter().map(|(key, seen, _)| {
            let mut comparison = json!({"target": "mod_revision", "op": "=", "value": seen});
            crate::v1::set_bytes(&mut comparison, "key", key);
            comparison
        });
        let operations = pending.iter().map(|(key, _, value)| {
            value
                .as_ref()
                .map_or_else(|| delete_operation(key), |value| put_operation(key, value))
        });
        let txn = json!({"compare": comparisons.collect::<Vec<Value>>(), "then": operations.collect::<Vec<Value>>()});
        let stopped = |why: &dyn std::fmt::Display| {
            CliError::Failed(format!(
                "{why}: the keys before {} are restored, run the command again for the rest",
                argument(first)
            ))
        };
        match self.session.client.txn(&txn).await {
            Ok(response) if response["succeeded"] == true => Ok(()),
            Ok(_) => Err(stopped(&"another client changed a key during the restore")),
            Err(error) => Err(stopped(&CliError::from(error))),
        }
    }
}

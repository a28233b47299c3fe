//! Reads the database of an etcd that can be running.
//!
//! bbolt never overwrites a page of its last transaction. A read is therefore consistent if no transaction ends during it. The history is
//! read in such short steps, and each step continues after the last revision of the previous one.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;

use super::bbolt::{Cursor, Database, Source};
use super::{EtcdFileError, schema};

const STEP_BYTES: usize = 1 << 20;
/// etcd normally ends ten transactions per second, and a step takes about a millisecond.
const MAX_ATTEMPTS: usize = 1000;

/// Repeats `read` until no transaction of etcd ends during it.
pub(super) fn consistent<T>(source: &Arc<dyn Source>, read: impl Fn(&Database) -> Result<T, EtcdFileError>) -> Result<T, EtcdFileError> {
    for _ in 0..MAX_ATTEMPTS {
        let database = Database::open(source.clone())?;
        let result = read(&database);
        if database.is_newest()? {
            return result;
        }
    }
    Err(EtcdFileError::Unsupported(
        "etcd changes its database too often for a consistent read: repeat the command when etcd has less load".into(),
    ))
}

pub(super) fn key_bucket(database: &Database) -> Result<Cursor, EtcdFileError> {
    let missing =
        || EtcdFileError::Unsupported("this bbolt file has no bucket `key`: specify a snapshot or a data directory of etcd 3".into());
    database.bucket(schema::KEYS)?.ok_or_else(missing)
}

/// The history of one transaction, except for the records that etcd compacts in the meantime.
#[derive(Clone)]
pub(super) struct LiveCursor {
    pub(super) source: Arc<dyn Source>,
    /// The key of the last returned record.
    last: Bytes,
    /// The key of the last record of the transaction.
    end: Bytes,
    records: VecDeque<(Bytes, Bytes)>,
}

impl LiveCursor {
    pub(super) fn new(source: Arc<dyn Source>, database: &Database) -> Result<LiveCursor, EtcdFileError> {
        Ok(LiveCursor {
            source,
            last: Bytes::new(),
            end: key_bucket(database)?.skip_while(|_| true)?.unwrap_or_default(),
            records: VecDeque::new(),
        })
    }

    pub(super) fn next_record(&mut self) -> Result<Option<(Bytes, Bytes)>, EtcdFileError> {
        if self.records.is_empty() && self.last < self.end {
            self.records = consistent(&self.source, |database| self.step(database))?;
        }
        let record = self.records.pop_front();
        self.last = record.as_ref().map_or(&self.end, |(key, _)| key).clone();
        Ok(record)
    }

    fn step(&self, database: &Database) -> Result<VecDeque<(Bytes, Bytes)>, EtcdFileError> {
        let mut cursor = key_bucket(database)?;
        cursor.skip_while(|key| key <= &self.last[..])?;
        let mut records = VecDeque::new();
        let mut bytes = 0;
        while bytes < STEP_BYTES
            && let Some((key, value)) = cursor.next_record()?
            && key <= self.end
        {
            bytes += key.len() + value.len();
            records.push_back((key, value));
        }
        Ok(records)
    }
}

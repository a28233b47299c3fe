//! Range reads and read-only transactions.

use super::reader::StateReader;
use crate::state::error::{ReadError, StateError};
use crate::state::log::command::{KeySpan, RevisionFilter, SortBy, Txn};
use crate::state::log::outcome::{CommandError, KeyValue, Success, TxnResult};
use crate::state::mvcc::gaps::Gaps;
use crate::state::mvcc::keyspace::{Changed, Decompressed, Keyspace, check_memory};
use crate::state::mvcc::kv::Hit;
use crate::state::mvcc::row::{key_value, share};
use crate::state::mvcc::rows::rows_of;
use crate::state::mvcc::txn::{self, Bounds, Puts, Stop};

/// Like a page of a list, a response up to this size is also possible on a full member.
const UNCHECKED_BYTES: u64 = 16 << 20;
/// A response exists as key-values, which exceed the size of short ones, and in its encoding.
const RESPONSE_COPIES: u64 = 3;

/// The revision and the result of a read-only transaction.
pub type TxnRead = (u64, Result<Success, CommandError>);

/// Parameters of a range read.
#[derive(Debug, Clone, PartialEq)]
pub struct RangeQuery {
    /// The key range.
    pub span: KeySpan,
    /// Revision to read at, or `None` for the current revision.
    pub revision: Option<u64>,
    /// Maximum number of key-values returned.
    pub limit: usize,
    /// Continue after this key (in the direction of the order).
    pub after: Option<Vec<u8>>,
    /// Descending byte order.
    pub descending: bool,
    /// Leave the values empty, and do not read them.
    pub keys_only: bool,
    /// Return only the count.
    pub count_only: bool,
    /// Count all keys in the range. If false, `count` is the number of key-values returned.
    pub with_count: bool,
    /// Maximum total size of the key-values. At least one is always returned.
    pub max_bytes: usize,
    /// Sort field. `after` is supported only when sorting by key.
    pub sort_by: SortBy,
    /// Revision filter. It is applied before the limit and does not affect `count`.
    pub filter: Option<RevisionFilter>,
}

impl RangeQuery {
    /// Creates a query for the entire range at the current revision, in key order.
    pub fn of(span: KeySpan) -> RangeQuery {
        RangeQuery {
            span,
            revision: None,
            limit: usize::MAX,
            after: None,
            descending: false,
            keys_only: false,
            count_only: false,
            with_count: false,
            max_bytes: usize::MAX,
            sort_by: SortBy::Key,
            filter: None,
        }
    }

    /// Estimated memory of a key-value in a response, in addition to its key and its value.
    pub const MEMORY_PER_KEY: u64 = 256;
}

/// Result of a [`RangeQuery`].
#[derive(Debug, Clone, PartialEq)]
pub struct RangePage {
    /// The revision of the read.
    pub revision: u64,
    /// The key-values.
    pub kvs: Vec<KeyValue>,
    /// Number of keys in the entire range (see `with_count`).
    pub count: u64,
    /// Whether more keys follow.
    pub more: bool,
    /// Whether `max_bytes` truncated the page.
    pub is_cut: bool,
}

impl StateReader {
    /// Reads a key range. Call it on a blocking thread if the backend is on disk or the range is large.
    pub fn range(&self, query: &RangeQuery) -> Result<RangePage, ReadError> {
        self.range_if(query, &mut |_| true)
    }

    /// Returns whether a range has at most `max` keys now. The cost does not depend on the size of the range.
    pub fn has_at_most(&self, span: &KeySpan, max: u64) -> Result<bool, ReadError> {
        let pin = self.pin(None)?;
        let count = self
            .shared
            .counts
            .count_within(&*self.shared.store, &Gaps::default(), span, pin.revision, max);
        pin.check()?;
        Ok(count? <= max)
    }

    /// Counts the live keys of a range.
    pub(in crate::state) fn count(&self, span: &KeySpan, at: u64) -> Result<u64, StateError> {
        self.shared
            .counts
            .count_within(&*self.shared.store, &Gaps::default(), span, at, u64::MAX)
    }

    /// Executes a read-only transaction. Returns the revision of the read and the result.
    pub fn read_txn(&self, txn: &Txn) -> Result<TxnRead, ReadError> {
        self.read_txn_if(txn, &|| false, &mut |_| true)
    }

    /// Like [`read_txn`](Self::read_txn), but fails with [`StateError::Stopped`] when `must_stop` is true. `admit` gets the size of the
    /// response before it is loaded. If it returns `false`, the result has no responses.
    pub fn read_txn_if(&self, txn: &Txn, must_stop: &dyn Fn() -> bool, admit: &mut dyn FnMut(u64) -> bool) -> Result<TxnRead, ReadError> {
        let pin = self.pin(None)?;
        let nothing = Default::default();
        let keys = Keyspace {
            must_stop,
            ..self.keys_at(pin.revision, &nothing)
        };
        let result = self.read_txn_in(keys, txn, admit);
        pin.check()?;
        Ok((pin.revision, Stop::split(result)?))
    }

    fn read_txn_in(&self, keys: Keyspace<'_>, txn: &Txn, admit: &mut dyn FnMut(u64) -> bool) -> Result<Success, Stop> {
        let at = keys.at;
        let mut bounds = Bounds::of(txn);
        let path = txn::decide(keys, txn, &mut bounds)?;
        let operations = path.operations();
        txn::check_revisions(&operations, self.compacted_revision(), at)?;
        // The pin of the transaction does not protect the earlier revisions of its gets.
        let _pin = match self.pin(Some(txn::oldest_revision(&operations, at))) {
            Ok(pin) => pin,
            Err(ReadError::Compacted { compacted_revision }) => return Err(CommandError::Compacted { compacted_revision }.into()),
            Err(ReadError::FutureRevision { current, .. }) => return Err(CommandError::FutureRevision { current }.into()),
            Err(ReadError::RevisionTooLarge { max_value_bytes: max, .. }) => return Err(CommandError::ResponseTooLarge { max }.into()),
            Err(ReadError::State(error)) => return Err(error.into()),
        };
        txn::check_reads(keys, &operations, &Puts::of(&operations), &mut bounds)?;
        let bytes = bounds.response_bytes();
        if bytes > UNCHECKED_BYTES {
            check_memory(RESPONSE_COPIES * bytes, self.max_selected_bytes).map_err(StateError::from)?;
        }
        let responses = if admit(bytes) { txn::read(keys, &path)? } else { Vec::new() };
        Ok(Success::Txn(TxnResult {
            succeeded: path.succeeded,
            responses,
        }))
    }

    pub(in crate::state) fn load(&self, hits: Vec<Hit>, keys_only: bool) -> Result<Vec<KeyValue>, ReadError> {
        if keys_only {
            return Ok(hits.into_iter().map(|hit| hit.version.without_value(hit.key.into())).collect());
        }
        self.load_values(hits.iter())
    }

    pub(super) fn load_values<'a>(&self, hits: impl Iterator<Item = &'a Hit>) -> Result<Vec<KeyValue>, ReadError> {
        let versions = Vec::from_iter(hits.map(|hit| &hit.version));
        let mut kvs = Vec::with_capacity(versions.len());
        for (row, version) in rows_of(&*self.shared.store, &versions)?.into_iter().zip(&versions) {
            kvs.push(key_value(version.revision, &share(row))?);
        }
        Ok(kvs)
    }

    pub(super) fn keys_at<'a>(&'a self, at: u64, (changed, decompressed, gaps): &'a (Changed, Decompressed, Gaps)) -> Keyspace<'a> {
        Keyspace {
            store: &*self.shared.store,
            counts: &self.shared.counts,
            at,
            changed,
            decompressed,
            gaps,
            pulse: &|| {},
            must_stop: &|| false,
            max_bytes: self.max_selected_bytes,
        }
    }
}

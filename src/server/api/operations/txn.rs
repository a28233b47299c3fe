//! Transactions: comparisons and one of two branches, applied as one command. A transaction without writes is a read: it never
//! enters the log, and its response is not stored.
//!
//! The operations of a branch run in order, and a get sees earlier writes. A key that is written twice has two events in one revision. An
//! API layer can forbid that with [`changes_each_key_once`].

use std::sync::Arc;

use bytes::Bytes;
use metcd_core::state::command::{Body, Compare, Txn, TxnOp, TxnOpBody};
use metcd_core::state::outcome::{CommandError, Success, TxnResponse, TxnResult};
use metcd_core::state::reader::{StateReader, TxnRead};
use metcd_setup::config::{ETCD_RESPONSE_BYTES, LimitsConfig};
use tokio::time::Instant;

use super::Api;
use super::context::{Context, IdempotencyKey, WriteResult, Written};
use super::error::{FailedRequest, RequestError, TxnList};
use super::kv::{check_key, check_put};
use super::request::Request;
use super::scans::{Admit, Threads, memory_of};

/// Size limit of all get results in a transaction, equal to that of a list page. Larger request or value limits raise it.
pub(super) const MAX_ANSWER_BYTES: u64 = 16 << 20;
/// Highest such limit for a transaction that writes. Each member builds its response, again after a restart, so repeated gets of a large
/// range could exhaust the memory of the whole cluster.
const MAX_APPLIED_ANSWER_BYTES: u64 = 128 << 20;
/// Limit on the keys that the gets and deletes of a transaction visit. This many keys block apply for about 200 ms. A larger
/// `limits.max_range_delete` raises it.
const MAX_KEYS: u64 = 1_000_000;
/// Maximum nesting depth, including the outermost transaction. Must stay below the recursion limit of the log decoder.
pub(crate) const MAX_TXN_DEPTH: usize = 16;

/// Reading up to this many keys is faster than waking a thread.
pub(super) const FEW_KEYS: usize = 16;
/// A read of more ranges can take a minute, so it must not take a thread from the lists.
const MANY_RANGES: usize = 128;

impl Api {
    /// Executes a transaction. Overwrites the limits in `txn`.
    pub(crate) async fn txn(&self, context: &Context<'_>, mut txn: Txn, idempotency: Option<IdempotencyKey>) -> Written<TxnResult> {
        check_txn(&mut txn, &self.0.config.limits)?;
        self.run_txn(context, txn, idempotency).await
    }

    /// Executes a transaction that [`check_txn`] has accepted.
    pub(super) async fn run_txn(&self, context: &Context<'_>, mut txn: Txn, idempotency: Option<IdempotencyKey>) -> Written<TxnResult> {
        if only_reads(&txn) {
            txn.max_response_bytes = self.response_limit(None);
            return self.read_txn(context, txn).await;
        }
        txn.max_response_bytes = self.response_limit(idempotency.as_ref()).min(MAX_APPLIED_ANSWER_BYTES);
        let applied = self.write(context, Body::Txn(txn), idempotency, Success::into_txn).await?;
        self.0.access.scans.count(memory_of_txn(&applied.result.responses));
        Ok(applied)
    }

    /// Returns the size limit of the key-values in the response to a transaction or a delete.
    pub(super) fn response_limit(&self, idempotency: Option<&IdempotencyKey>) -> u64 {
        // etcd has no limit of its own. The response to a request with an idempotency key is stored, so it stays small.
        if self.0.config.as_etcd.is_some() && idempotency.is_none() {
            return ETCD_RESPONSE_BYTES;
        }
        max_response_bytes(&self.0.config.limits)
    }

    async fn read_txn(&self, context: &Context<'_>, txn: Txn) -> Written<TxnResult> {
        let (is_quick, txn) = (reads_few_keys(&txn), Arc::new(txn));
        let read = || async {
            if !is_quick {
                return Box::pin(self.scan_txn(context, &txn)).await;
            }
            let read = |reader: &StateReader| reader.read_txn(&txn);
            self.read_few_keys(context, Request::Txn(&txn), read, memory_of_read).await
        };
        let (mut revision, mut result) = read().await?;
        // Only the branch that runs can need a quorum.
        if context.consistency.serializable && matches!(result, Err(CommandError::FutureRevision { .. })) {
            self.0.access.reach(context, highest_revision(&txn)).await?;
            (revision, result) = read().await?;
        }
        let result = result.map_err(|rejection| RequestError::from(rejection).at(revision))?;
        let applied = WriteResult {
            revision,
            replayed: false,
            result,
        };
        applied.of_kind(Success::into_txn)
    }

    /// The limit on keys counts no deleted keys and no history, so the time bounds the scan. It also stops if the client disconnects.
    async fn scan_txn(&self, context: &Context<'_>, txn: &Arc<Txn>) -> Result<TxnRead, FailedRequest> {
        let (client_deadline, max_timeout) = (context.queue_deadline(), self.0.config.limits.max_timeout);
        let (_running, stopped) = tokio::sync::watch::channel(());
        let to_read = txn.clone();
        let read = move |reader: &StateReader, admit: Admit<'_>| {
            let deadline = client_deadline.unwrap_or_else(|| Instant::now() + max_timeout);
            let must_stop = || Instant::now() >= deadline || stopped.has_changed().is_err();
            let read = reader.read_txn_if(&to_read, &must_stop, admit)?;
            admit(memory_of_read(&read));
            Ok(read)
        };
        let mut comparisons = Vec::new();
        collect_scanning_comparisons(txn, &mut comparisons);
        let threads = if range_operations(txn) + comparisons.len() > MANY_RANGES {
            Threads::Surveys
        } else {
            Threads::Scans
        };
        self.0.access.page(context, Request::Txn(txn), threads, read, |read| read).await
    }
}

fn memory_of_read((_, result): &TxnRead) -> u64 {
    let Ok(Success::Txn(result)) = result else { return 0 };
    memory_of_txn(&result.responses)
}

fn memory_of_txn(responses: &[TxnResponse]) -> u64 {
    let of_response = |response: &TxnResponse| match response {
        TxnResponse::Get { kvs, .. } | TxnResponse::Delete { prev: kvs, .. } => memory_of(kvs),
        TxnResponse::Put { prev, .. } => memory_of(prev),
        TxnResponse::Txn { responses, .. } => memory_of_txn(responses),
    };
    responses.iter().map(of_response).sum()
}

/// Returns whether a transaction or one of its nested transactions has a matching operation, in any branch.
fn has_operation(txn: &Txn, matches: fn(&TxnOpBody) -> bool) -> bool {
    let mut bodies = txn.then.iter().chain(&txn.or_else).filter_map(|op| op.body.as_ref());
    bodies.any(|body| matches(body) || matches!(body, TxnOpBody::Txn(nested) if has_operation(nested, matches)))
}

/// Returns whether no branch can write.
pub(crate) fn only_reads(txn: &Txn) -> bool {
    !has_operation(txn, |body| matches!(body, TxnOpBody::Put(_) | TxnOpBody::Delete(_)))
}

/// Returns whether the response can contain key-values.
pub(super) fn returns_values(txn: &Txn) -> bool {
    has_operation(txn, |body| match body {
        TxnOpBody::Get(_) => true,
        TxnOpBody::Put(put) => put.want_prev,
        TxnOpBody::Delete(delete) => delete.want_prev,
        TxnOpBody::Txn(_) => false,
    })
}

/// Returns the highest revision that a get of a read-only transaction names.
fn highest_revision(txn: &Txn) -> Option<u64> {
    let revision_of = |op: &TxnOp| match op.body.as_ref()? {
        TxnOpBody::Get(get) => get.revision,
        TxnOpBody::Txn(nested) => highest_revision(nested),
        TxnOpBody::Put(_) | TxnOpBody::Delete(_) => None,
    };
    txn.then.iter().chain(&txn.or_else).filter_map(revision_of).max()
}

/// Returns whether a transaction reads at most [`FEW_KEYS`] single keys.
fn reads_few_keys(txn: &Txn) -> bool {
    let mut ops = txn.then.iter().chain(&txn.or_else);
    let reads_one = |op: &TxnOp| matches!(&op.body, Some(TxnOpBody::Get(get)) if get.span.is_single());
    let is_short = txn.compare.len() + txn.then.len() + txn.or_else.len() <= FEW_KEYS;
    is_short && txn.compare.iter().all(|compare| compare.span.is_none()) && ops.all(reads_one)
}

/// Returns the size limit of the key-values in the response to a write.
pub(super) fn max_response_bytes(limits: &LimitsConfig) -> u64 {
    MAX_ANSWER_BYTES.max(limits.max_request_bytes).max(limits.max_value_bytes)
}

/// Returns the number of operations and comparisons that a parser may hold before it has checked the whole request. Each takes up to a
/// hundred times its size in the request. Nested transactions can have more in total, and then take a second pass.
pub(crate) fn max_unchecked_elements(request_bytes: usize, max_txn_ops: usize) -> usize {
    // etcd's command line permits any limit.
    (request_bytes / 128).max(3 * max_txn_ops.min(10_000))
}

/// The lengths of the lists of a transaction. They decide on `limits.max_txn_ops` without the operations in memory.
#[derive(Debug, Default)]
pub(crate) struct TxnLengths {
    pub(crate) compare: usize,
    pub(crate) then: usize,
    pub(crate) or_else: usize,
    /// The nested transaction that needs the highest limit, and that limit.
    largest: Option<(Box<TxnLengths>, usize)>,
}

impl TxnLengths {
    pub(crate) fn add_nested(&mut self, nested: TxnLengths) {
        let needed = nested.longest() + nested.needed_by_nested();
        if needed > self.needed_by_nested() {
            self.largest = Some((Box::new(nested), needed));
        }
    }

    fn needed_by_nested(&self) -> usize {
        self.largest.as_ref().map_or(0, |(_, needed)| *needed)
    }

    fn longest(&self) -> usize {
        self.compare.max(self.then).max(self.or_else)
    }

    /// Returns the limit of the nested transactions, which is `max` minus the length of the longest list.
    pub(crate) fn check(&self, max: usize) -> Result<usize, RequestError> {
        for (list, length) in [
            (TxnList::Compare, self.compare),
            (TxnList::Then, self.then),
            (TxnList::Else, self.or_else),
        ] {
            if length > max {
                return Err(RequestError::TooManyOperations { list, length, max });
            }
        }
        let left = max - self.longest();
        if let Some((nested, _)) = &self.largest {
            nested.check(left)?;
        }
        Ok(left)
    }
}

/// Validates a transaction and sets the limits for apply.
pub(crate) fn check_txn(txn: &mut Txn, limits: &LimitsConfig) -> Result<(), RequestError> {
    check_level(txn, limits, limits.max_txn_ops, MAX_TXN_DEPTH)?;
    if !only_reads(txn) {
        check_ranges(txn, limits.max_txn_range_ops)?;
    }
    txn.max_response_bytes = max_response_bytes(limits);
    txn.max_keys = MAX_KEYS.max(limits.max_range_delete);
    Ok(())
}

/// Bounds the work of apply that the size of the request does not bound. Apply itself counts only the keys that exist, and a change of its
/// limits would change the result of entries in old logs.
fn check_ranges(txn: &Txn, max: usize) -> Result<(), RequestError> {
    let count = range_operations(txn);
    if count > max {
        return Err(RequestError::TooManyRangeOperations { count, max });
    }
    let mut comparisons = Vec::new();
    collect_scanning_comparisons(txn, &mut comparisons);
    if comparisons.len() > max {
        let count = deepest_overlap(&comparisons);
        if count > max {
            return Err(RequestError::TooManyRangeComparisons { count, max });
        }
    }
    Ok(())
}

/// Returns the highest number of gets and deletes of ranges that can run. A put that keeps its value also costs more than its size.
fn range_operations(txn: &Txn) -> usize {
    let of_operation = |op: &TxnOp| match &op.body {
        Some(TxnOpBody::Get(get)) => usize::from(!get.span.is_single()),
        Some(TxnOpBody::Delete(delete)) => usize::from(!delete.span.is_single()),
        Some(TxnOpBody::Put(put)) => usize::from(put.keep_value),
        Some(TxnOpBody::Txn(nested)) => range_operations(nested),
        None => 0,
    };
    let of_branch = |branch: &[TxnOp]| branch.iter().map(of_operation).sum::<usize>();
    of_branch(&txn.then).max(of_branch(&txn.or_else))
}

fn collect_scanning_comparisons<'a>(txn: &'a Txn, found: &mut Vec<&'a Compare>) {
    found.extend(
        txn.compare
            .iter()
            .filter(|compare| compare.span.is_some() || compare.orders_values()),
    );
    for op in txn.then.iter().chain(&txn.or_else) {
        if let Some(TxnOpBody::Txn(nested)) = &op.body {
            collect_scanning_comparisons(nested, found);
        }
    }
}

/// Returns the highest number of comparisons that visit the same key. Disjoint ranges together cost as much as one, and a sync compares
/// each range between two keys with a lease. The order of a single value counts for all keys.
fn deepest_overlap(comparisons: &[&Compare]) -> usize {
    let spans = || comparisons.iter().filter_map(|compare| compare.span.as_ref());
    let starts = spans().filter(|span| !span.is_empty()).map(|span| (&span.start, true));
    let ends = spans()
        .filter(|span| !span.is_empty())
        .filter_map(|span| Some((span.end.as_ref()?, false)));
    let mut bounds = Vec::from_iter(starts.chain(ends));
    // An end precedes a start at the same key.
    bounds.sort_unstable();
    let (mut depth, mut deepest) = (0, 0);
    for (_, is_start) in bounds {
        depth = if is_start { depth + 1 } else { depth - 1 };
        deepest = deepest.max(depth);
    }
    deepest + comparisons.len() - spans().count()
}

/// Validates one nesting level.
fn check_level(txn: &mut Txn, limits: &LimitsConfig, max: usize, depth: usize) -> Result<(), RequestError> {
    if depth == 0 {
        return Err(RequestError::TxnTooDeep { max: MAX_TXN_DEPTH });
    }
    let lengths = TxnLengths {
        compare: txn.compare.len(),
        then: txn.then.len(),
        or_else: txn.or_else.len(),
        largest: None,
    };
    let left = lengths.check(max)?;
    for compare in txn.compare.iter().filter(|compare| compare.span.is_none()) {
        check_key(&compare.key)?;
    }
    for op in txn.then.iter_mut().chain(&mut txn.or_else) {
        match &mut op.body {
            Some(TxnOpBody::Put(put)) => check_put(put, limits)?,
            Some(TxnOpBody::Delete(delete)) => delete.max_keys = limits.max_range_delete,
            Some(TxnOpBody::Get(_)) => {}
            Some(TxnOpBody::Txn(txn)) => check_level(txn, limits, left, depth - 1)?,
            None => return Err(RequestError::Invalid("an operation of the transaction is empty".to_owned())),
        }
    }
    Ok(())
}

/// Checks that no branch puts a key twice, or puts and deletes the same key. Nested transactions are checked separately.
pub fn changes_each_key_once(txn: &Txn) -> Result<(), RequestError> {
    changes_once(TxnList::Then, &txn.then)?;
    changes_once(TxnList::Else, &txn.or_else)?;
    for op in txn.then.iter().chain(&txn.or_else) {
        if let Some(TxnOpBody::Txn(txn)) = &op.body {
            changes_each_key_once(txn)?;
        }
    }
    Ok(())
}

fn changes_once(list: TxnList, ops: &[TxnOp]) -> Result<(), RequestError> {
    let bodies = || ops.iter().filter_map(|op| op.body.as_ref());
    let mut put_keys: Vec<&Bytes> = bodies()
        .filter_map(|body| if let TxnOpBody::Put(put) = body { Some(&put.key) } else { None })
        .collect();
    put_keys.sort_unstable();
    if let Some(pair) = put_keys.windows(2).find(|pair| pair[0] == pair[1]) {
        return Err(RequestError::PutTwice {
            list,
            key: pair[0].clone(),
        });
    }
    for body in bodies() {
        let TxnOpBody::Delete(delete) = body else { continue };
        let first = put_keys.get(put_keys.partition_point(|key| **key < delete.span.start));
        if let Some(&key) = first.filter(|key| delete.span.contains(key)) {
            return Err(RequestError::PutAndDeleted { list, key: key.clone() });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use metcd_core::state::command::{DeleteRange, KeySpan, Put, TxnGet};

    fn limits() -> LimitsConfig {
        let second = std::time::Duration::from_secs(1);
        LimitsConfig {
            max_value_bytes: 8,
            max_txn_ops: 3,
            max_txn_range_ops: 3,
            max_request_bytes: 1 << 20,
            max_range_delete: 100,
            max_stream: second,
            min_free_disk: None,
            max_store_bytes: 0,
            max_connections: 1,
            max_watchers: 1,
            max_leases_per_user: 1,
            request_timeout: second,
            max_timeout: second,
            header_timeout: second,
            idle_timeout: second,
        }
    }

    fn put(key: &'static str, value: &'static str) -> TxnOpBody {
        TxnOpBody::Put(Put {
            key: key.into(),
            value: value.into(),
            ..Put::default()
        })
    }

    fn get() -> TxnOpBody {
        TxnOpBody::Get(TxnGet::default())
    }

    fn delete(prefix: &[u8]) -> TxnOpBody {
        TxnOpBody::Delete(DeleteRange {
            span: KeySpan::prefix(prefix),
            ..DeleteRange::default()
        })
    }

    fn ops<const N: usize>(ops: [TxnOpBody; N]) -> Vec<TxnOp> {
        ops.into_iter().map(|body| TxnOp { body: Some(body) }).collect()
    }

    fn checked(then: Vec<TxnOp>, or_else: Vec<TxnOp>) -> Result<Txn, RequestError> {
        let mut txn = Txn {
            then,
            or_else,
            ..Txn::default()
        };
        check_txn(&mut txn, &limits())
            .and_then(|()| changes_each_key_once(&txn))
            .map(|()| txn)
    }

    fn within(txn: Txn) -> Vec<TxnOp> {
        ops([TxnOpBody::Txn(txn)])
    }

    #[test]
    fn a_branch_may_change_a_key_only_once() {
        let key = || Bytes::from("a");
        let list = TxnList::Then;
        let twice = checked(ops([put("a", ""), put("b", ""), put("a", "x")]), Vec::new());
        assert_eq!(twice, Err(RequestError::PutTwice { list, key: key() }));
        let list = TxnList::Else;
        let gone = checked(Vec::new(), ops([put("a", ""), delete(b"")]));
        assert_eq!(gone, Err(RequestError::PutAndDeleted { list, key: key() }));
        checked(ops([put("a", ""), delete(b"b")]), ops([put("a", "")])).unwrap();
    }

    #[test]
    fn limits_are_enforced_and_set() {
        let txn = checked(ops([get(), get(), delete(b"a")]), Vec::new()).unwrap();
        assert_eq!((txn.max_response_bytes, txn.max_keys), (MAX_ANSWER_BYTES, MAX_KEYS));
        assert!(matches!(&txn.then[2].body, Some(TxnOpBody::Delete(delete)) if delete.max_keys == 100));
        let (list, length, max) = (TxnList::Else, 4, 3);
        let many = checked(Vec::new(), ops([get(), get(), get(), get()]));
        assert_eq!(many, Err(RequestError::TooManyOperations { list, length, max }));
        assert_eq!(
            checked(ops([put("a", "123456789")]), Vec::new()),
            Err(RequestError::ValueTooLarge { max: 8 })
        );
        assert_eq!(checked(ops([put("", "")]), Vec::new()), Err(RequestError::EmptyKey));
        assert!(matches!(checked(vec![TxnOp::default()], Vec::new()), Err(RequestError::Invalid(_))));
    }

    #[test]
    fn nested_txn_gets_the_remaining_operations_and_the_same_limits() {
        let inner = |ops| Txn {
            or_else: ops,
            ..Txn::default()
        };
        let txn = checked(within(inner(ops([get(), delete(b"a")]))), Vec::new()).unwrap();
        let Some(TxnOpBody::Txn(txn)) = &txn.then[0].body else {
            panic!("{txn:?}")
        };
        assert!(matches!(&txn.or_else[1].body, Some(TxnOpBody::Delete(delete)) if delete.max_keys == 100));
        let (list, length, max) = (TxnList::Else, 3, 2);
        let many = checked(within(inner(ops([get(), get(), get()]))), Vec::new());
        assert_eq!(many, Err(RequestError::TooManyOperations { list, length, max }));
        let large = checked(within(inner(ops([put("a", "123456789")]))), Vec::new());
        assert_eq!(large, Err(RequestError::ValueTooLarge { max: 8 }));
    }

    /// An entry that cannot be decoded would stop all members.
    #[test]
    fn the_deepest_transaction_can_be_read_from_the_log() {
        use prost::Message;
        let mut limits = limits();
        limits.max_txn_ops = 128;
        let nested = |depth: usize| {
            let innermost = Txn {
                then: ops([put("a", "")]),
                ..Txn::default()
            };
            (1..depth).fold(innermost, |txn, _| Txn {
                then: within(txn),
                ..Txn::default()
            })
        };
        let max = MAX_TXN_DEPTH;
        assert_eq!(check_txn(&mut nested(max + 1), &limits), Err(RequestError::TxnTooDeep { max }));
        let mut deepest = nested(max);
        check_txn(&mut deepest, &limits).unwrap();
        let command = metcd_core::state::command::Command {
            body: Some(Body::Txn(deepest)),
            ..Default::default()
        };
        let payload = metcd_core::state::command::EntryPayload {
            commands: vec![command],
            ..Default::default()
        };
        let bytes = payload.encode_to_vec();
        assert_eq!(metcd_core::state::command::EntryPayload::decode(&bytes[..]), Ok(payload));
    }
}

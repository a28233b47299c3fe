//! The memory for the keys that a command deletes or selects, under the rule of [`metcd_core::resources::turns`].

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use metcd_core::resources::Shortage;
use metcd_core::resources::turns::{DELETED_KEY_BYTES, SMALL_DELETION_BYTES, SMALL_READ_BYTES, TOMBSTONE_BYTES, deletion_bytes};
use metcd_core::state::command::{Body, DeleteRange, Evict, SortBy, Txn, TxnOp, TxnOpBody};
use metcd_core::state::lease::MAX_ATOMIC_KEYS;
use metcd_core::state::reader::{RangeQuery, StateReader};
use metcd_core::state::{DEFAULT_GET_LIMIT, RESPONSE_OVERHEAD};
use tokio::sync::OwnedSemaphorePermit;
use tokio::sync::oneshot::{self, Sender};
use tokio::time::{Instant, sleep_until};

use super::context::Context;
use super::error::{FailedRequest, RequestError};
use super::node::Node;
use super::scans::{Admit, Scans, Threads, blocking, wait_until};
use super::txn::{FEW_KEYS, MAX_ANSWER_BYTES};
use crate::raft_loop::{NodeShared, Stages};

/// The number of keys from which the length of all keys in a range is estimated.
const SAMPLE_KEYS: usize = 16;
const SAMPLE_BYTES: usize = 16 << 10;
/// The time for which a command without a caller keeps its memory at most.
const MAX_ABANDONED: Duration = Duration::from_secs(20);

/// Waits for the memory of a command. The caller sends a message to the result when the command has been applied, or never will be.
pub(super) async fn reserve(node: &Node, scans: &Scans, context: &Context<'_>, body: &Body) -> Result<Option<Sender<()>>, FailedRequest> {
    let shared = node.shared();
    let selected = reserve_for_gets(node.reader(), scans, context, body).await?;
    let memory = *shared.resources.memory.read();
    let Some(mut free) = memory.for_commands else { return Ok(None) };
    let mut bytes = selected + measure_deletions(node, body).await?;
    if memory.is_critical && bytes > free {
        return Err(no_memory(shared, selected));
    }
    if bytes <= SMALL_DELETION_BYTES {
        return Ok(None);
    }
    if let Some(permit) = shared.resources.turns.try_small_command(bytes, free) {
        return Ok(Some(hold_until_settled(node.clone(), permit)));
    }
    loop {
        let wait = shared.resources.turns.wait_as_command(bytes, free, selected > 0);
        let permit = Box::pin(context.in_queue(wait_while_available(shared, context, wait))).await?;
        // The earlier commands may have deleted the keys, or used the memory.
        bytes = selected + measure_deletions(node, body).await?;
        free = shared.resources.memory.read().for_commands.unwrap_or(u64::MAX);
        if bytes > free {
            return Err(no_memory(shared, selected));
        }
        if shared.resources.turns.covers(&permit, bytes, free) {
            return Ok(Some(hold_until_settled(node.clone(), permit)));
        }
    }
}

pub(super) async fn wait_while_available<T>(
    shared: &NodeShared,
    context: &Context<'_>,
    wait: impl Future<Output = Option<T>>,
) -> Result<T, FailedRequest> {
    // The default timeout ends the wait only if the cluster is unavailable.
    let unavailable = sleep_until(context.extended_deadline()).then(|()| shared.cut_off());
    tokio::select! {
        permit = wait_until(context.queue_deadline(), wait) => Ok(permit?.ok_or(RequestError::Internal)?),
        cause = unavailable => Err(cause.into()),
    }
}

/// After a timeout or a disconnect, a command can still be applied. Its permit then ends with a later command that has no effect.
pub(super) fn hold_until_settled(node: Node, permit: OwnedSemaphorePermit) -> Sender<()> {
    let (settled, is_settled) = oneshot::channel();
    tokio::spawn(async move {
        if is_settled.await.is_err() {
            let (void, deadline) = (Body::Evict(Evict::default()), Instant::now() + MAX_ABANDONED);
            let _ = node
                .propose_as(None, usize::MAX / 2, void, None, deadline, &Stages::default())
                .await;
        }
        drop(permit);
    });
    settled
}

fn no_memory(shared: &NodeShared, selected_bytes: u64) -> FailedRequest {
    let shortage = match selected_bytes {
        1.. => Shortage::Selection,
        0 if shared.store.keeps_records() => Shortage::Deletion,
        0 => Shortage::DeletionInMemory {
            revision: shared.reader.revision(),
        },
    };
    RequestError::Shortage(shortage).into()
}

/// Waits for the response budget of the gets of a write, whose result can neither wait nor be read again. Returns the memory in which
/// apply selects their keys. The local state gives both estimates.
async fn reserve_for_gets(reader: &StateReader, scans: &Scans, context: &Context<'_>, body: &Body) -> Result<u64, FailedRequest> {
    let Body::Txn(txn) = body else { return Ok(0) };
    let (max_bytes, max_keys, mut branches) = (txn.max_response_bytes, key_limit(txn), Vec::new());
    collect_large_gets(txn, max_bytes, reader.revision(), &mut branches);
    let Some(first) = branches.iter().flatten().next().cloned() else {
        return Ok(0);
    };
    let has_many = branches.iter().map(Vec::len).sum::<usize>() > FEW_KEYS;
    let measure = move |reader: &StateReader, admit: Admit<'_>| {
        let (mut bytes, mut selected) = (0, 0);
        let ranges = branches.iter().flat_map(|ranges| {
            if has_many {
                up_to_key_limit(reader, ranges, max_keys)
            } else {
                ranges
            }
        });
        for range in ranges {
            // The gets of the other branch can have filled the result. The selection then follows from the first keys and the count.
            let mut range = RangeQuery::clone(range);
            if bytes >= max_bytes {
                limit_to_sample(&mut range);
            }
            // A member that cannot read can still propose.
            let (of_result, of_selection) = reader.memory_of(&range).unwrap_or_default();
            if bytes < max_bytes {
                bytes += of_result;
            }
            selected = selected.max(of_selection);
        }
        admit(bytes);
        Ok(if selected > SMALL_READ_BYTES { selected } else { 0 })
    };
    let threads = if has_many { Threads::Scans } else { Threads::OfRange(&first) };
    let reserved = scans.page(reader, threads, context.queue_deadline(), measure, |bytes| bytes);
    Box::pin(context.in_queue(reserved)).await
}

fn key_limit(txn: &Txn) -> u64 {
    if txn.max_keys == 0 { u64::MAX } else { txn.max_keys }
}

/// Returns the gets of a branch before the one at which apply would reject the transaction.
fn up_to_key_limit<'a>(reader: &StateReader, ranges: &'a [Arc<RangeQuery>], max_keys: u64) -> &'a [Arc<RangeQuery>] {
    let mut keys = 0;
    let fits = |range: &&Arc<RangeQuery>| {
        let count = RangeQuery {
            count_only: true,
            revision: range.revision,
            ..RangeQuery::of(range.span.clone())
        };
        keys += reader.range(&count).map_or(0, |page| page.count);
        keys <= max_keys
    };
    &ranges[..ranges.iter().take_while(fits).count()]
}

fn limit_to_sample(range: &mut RangeQuery) {
    range.max_bytes = SAMPLE_BYTES;
    // A list without values ignores its size limit.
    range.keys_only = false;
}

/// Adds a list for each branch, with its gets that can hold more than [`FEW_KEYS`]. The transactions of locks have none.
fn collect_large_gets(txn: &Txn, max_bytes: u64, current: u64, branches: &mut Vec<Vec<Arc<RangeQuery>>>) {
    for branch in [&txn.then, &txn.or_else] {
        let mut ranges = Vec::new();
        for op in branch {
            if let Some(TxnOpBody::Txn(nested)) = &op.body {
                collect_large_gets(nested, max_bytes, current, branches);
            }
            let Some(TxnOpBody::Get(get)) = &op.body else { continue };
            let limit = if get.limit == 0 { DEFAULT_GET_LIMIT } else { get.limit };
            let limit = if get.is_unlimited { u64::MAX } else { limit };
            if get.count_only || get.span.is_single() || (limit <= FEW_KEYS as u64 && get.sort_by() != SortBy::Value) {
                continue;
            }
            ranges.push(Arc::new(RangeQuery {
                // A lagging member does not have the revision yet.
                revision: get.revision.filter(|revision| *revision <= current),
                limit: limit.min(max_bytes / RESPONSE_OVERHEAD) as usize,
                descending: get.descending,
                keys_only: get.keys_only,
                max_bytes: max_bytes as usize,
                sort_by: get.sort_by(),
                ..RangeQuery::of(get.span.clone())
            }));
        }
        branches.extend((!ranges.is_empty()).then_some(ranges));
    }
}

/// The count of a range can wait for the disk, and many counts take long. Neither must delay the other requests of this thread.
async fn measure_deletions(node: &Node, body: &Body) -> Result<u64, FailedRequest> {
    let ranges = if let Body::Txn(txn) = body {
        range_deletions(txn)
    } else {
        usize::from(matches!(body, Body::DeleteRange(_)))
    };
    let returns_much = ranges > 0 && !large_results(body).0.is_empty();
    if ranges == 0 || (ranges <= FEW_KEYS && !returns_much && !node.shared().store.keeps_records()) {
        return Ok(bytes_to_delete(node.reader(), body));
    }
    let (reader, body) = (node.reader().clone(), body.clone());
    Box::pin(blocking(move || Ok(bytes_to_delete(&reader, &body)))).await
}

fn range_deletions(txn: &Txn) -> usize {
    let of_operation = |op: &TxnOp| match &op.body {
        Some(TxnOpBody::Delete(delete)) => usize::from(!delete.span.is_single()),
        Some(TxnOpBody::Txn(nested)) => range_deletions(nested),
        Some(TxnOpBody::Get(_) | TxnOpBody::Put(_)) | None => 0,
    };
    txn.then.iter().chain(&txn.or_else).map(of_operation).sum()
}

#[expect(clippy::wildcard_enum_match_arm, reason = "the other commands of clients delete no keys")]
fn bytes_to_delete(reader: &StateReader, body: &Body) -> u64 {
    match body {
        Body::Delete(_) => DELETED_KEY_BYTES,
        Body::DeleteRange(delete) => measure_range(reader, delete).0 + measure_previous_values(reader, body),
        Body::Txn(txn) => measure_transaction(reader, txn, key_limit(txn)).0 + measure_previous_values(reader, body),
        Body::LeaseRevoke(revoke) => match reader.count_lease_keys(revoke.id, usize::MAX) {
            count @ ..=MAX_ATOMIC_KEYS => count as u64 * DELETED_KEY_BYTES,
            // Such a lease is deleted in steps.
            count => count as u64 * TOMBSTONE_BYTES,
        },
        _ => 0,
    }
}

/// Returns the most memory that a branch needs, and the fewest keys that a branch visits.
fn measure_transaction(reader: &StateReader, txn: &Txn, max_keys: u64) -> (u64, u64) {
    let of_branch = |branch: &[TxnOp]| {
        let (mut bytes, mut keys) = (0, 0);
        for op in branch {
            let (more_bytes, more_keys) = match &op.body {
                Some(TxnOpBody::Delete(delete)) => measure_range(reader, delete),
                Some(TxnOpBody::Txn(nested)) => measure_transaction(reader, nested, max_keys - keys),
                Some(TxnOpBody::Get(_) | TxnOpBody::Put(_)) | None => (0, 0),
            };
            (bytes, keys) = (bytes + more_bytes, keys + more_keys);
            // Apply rejects this branch with its own error.
            if keys > max_keys {
                return (0, keys);
            }
        }
        (bytes, keys)
    };
    let (then, or_else) = (of_branch(&txn.then), of_branch(&txn.or_else));
    (then.0.max(or_else.0), then.1.min(or_else.1))
}

/// Returns the deletions that can return more than the usual limit, as with etcd's command line, and their limit.
fn large_results(body: &Body) -> (Vec<&DeleteRange>, u64) {
    fn collect<'a>(txn: &'a Txn, deletes: &mut Vec<&'a DeleteRange>) {
        for op in txn.then.iter().chain(&txn.or_else) {
            match &op.body {
                Some(TxnOpBody::Delete(delete)) => deletes.push(delete),
                Some(TxnOpBody::Txn(nested)) => collect(nested, deletes),
                Some(TxnOpBody::Get(_) | TxnOpBody::Put(_)) | None => {}
            }
        }
    }
    let (mut deletes, mut max_bytes) = (Vec::new(), 0);
    if let Body::DeleteRange(delete) = body {
        deletes.push(delete);
        max_bytes = delete.max_response_bytes;
    } else if let Body::Txn(txn) = body
        && txn.max_response_bytes > MAX_ANSWER_BYTES
    {
        collect(txn, &mut deletes);
        max_bytes = txn.max_response_bytes;
    }
    deletes.retain(|delete| max_bytes > MAX_ANSWER_BYTES && delete.want_prev && !delete.span.is_single());
    (deletes, max_bytes)
}

/// Each member loads the previous values of a deletion at once.
fn measure_previous_values(reader: &StateReader, body: &Body) -> u64 {
    let (deletes, max_bytes) = large_results(body);
    // The read fails while a snapshot replaces the state.
    let measure = |delete: &DeleteRange| reader.memory_of(&RangeQuery::of(delete.span.clone())).unwrap_or_default().0;
    let bytes = deletes.into_iter().map(measure).sum::<u64>().min(max_bytes);
    if bytes > MAX_ANSWER_BYTES { bytes } else { 0 }
}

/// Returns the memory of a deletion, and the number of keys in its range.
fn measure_range(reader: &StateReader, delete: &DeleteRange) -> (u64, u64) {
    if delete.span.is_single() {
        return (DELETED_KEY_BYTES, 0);
    }
    let sample = RangeQuery {
        limit: SAMPLE_KEYS,
        keys_only: true,
        with_count: true,
        ..RangeQuery::of(delete.span.clone())
    };
    // The read fails while a snapshot replaces the state.
    let Ok(page) = reader.range(&sample) else { return (0, 0) };
    // Apply rejects this command with its own error.
    if delete.max_keys != 0 && page.count > delete.max_keys {
        return (0, page.count);
    }
    let mean_length = page.kvs.iter().map(|kv| kv.key.len()).sum::<usize>() / page.kvs.len().max(1);
    (deletion_bytes(page.count, mean_length as u64), page.count)
}

#[cfg(test)]
mod tests {
    use super::*;
    use metcd_core::kv_store::MemoryStore;
    use metcd_core::state::command::KeySpan;
    use metcd_core::testing::fixtures::{entry_of, put_of, single_member};

    #[test]
    fn measurement_of_a_branch_ends_at_the_key_limit() {
        let mut state = single_member(Arc::new(MemoryStore::new())).unwrap();
        state
            .apply(&[entry_of(2, 1, (1..=10).map(|seq| put_of(format!("{seq}"))))])
            .unwrap();
        let (reader, span) = (state.reader(), KeySpan::prefix(b""));
        let get = Arc::new(RangeQuery::of(span.clone()));
        let gets = vec![get; 100];
        assert_eq!(up_to_key_limit(&reader, &gets, 30).len(), 3);

        let delete = TxnOp {
            body: Some(TxnOpBody::Delete(DeleteRange {
                span,
                ..DeleteRange::default()
            })),
        };
        let measure = |then, or_else| {
            let txn = Txn {
                then: vec![delete.clone(); then],
                or_else: vec![delete.clone(); or_else],
                ..Txn::default()
            };
            measure_transaction(&reader, &txn, 30)
        };
        let (one, _) = measure(1, 0);
        assert!(one > 0);
        assert_eq!(
            [measure(3, 0), measure(100, 1), measure(100, 100)],
            [(3 * one, 0), (one, 10), (0, 40)]
        );
    }

    #[test]
    fn sample_of_a_list_without_values_is_short_and_gives_the_same_selection() {
        let mut state = single_member(Arc::new(MemoryStore::new())).unwrap();
        let entry = entry_of(2, 1, (1..=2000).map(|seq| put_of(format!("{seq:0100}"))));
        state.apply(&[entry]).unwrap();
        let mut range = RangeQuery {
            limit: 100_000,
            keys_only: true,
            ..RangeQuery::of(KeySpan::prefix(b""))
        };
        let (whole, selection) = state.reader().memory_of(&range).unwrap();
        limit_to_sample(&mut range);
        let (sample, estimate) = state.reader().memory_of(&range).unwrap();
        assert!(
            sample < whole / 10 && estimate == selection,
            "{sample} of {whole}, {estimate} for {selection}"
        );
    }
}

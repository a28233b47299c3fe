//! Rejects the one deletion or sorted list for which the kernel would kill a member with the memory store.
//!
//! Both need memory for each key at once. A deletion also adds tombstones, and only the next compaction frees anything.

use std::sync::atomic::{AtomicU64, Ordering};

use super::{NodeShared, ProposeError};
use crate::state::command::{Body, DeleteRange, KeySpan, SortBy, Txn, TxnOp, TxnOpBody};
use crate::state::lease::MAX_ATOMIC_KEYS;
use crate::state::reader::RangeQuery;

/// The memory of a deleted key during apply, and the number of copies of the key.
const DELETED_KEY_BYTES: u64 = 700;
const DELETED_KEY_COPIES: u64 = 5;
/// The part that stays until the compaction.
const TOMBSTONE_BYTES: u64 = 100;
const SORTED_KEY_BYTES: u64 = 250;
/// The number of keys from which the length of all keys in a range is estimated.
const SAMPLE_KEYS: usize = 16;

/// Counts the memory of a request until it is dropped, because the next measurement can come too late for concurrent requests.
pub(crate) struct Reservation<'a> {
    total: &'a AtomicU64,
    bytes: u64,
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        if self.bytes > 0 {
            self.total.fetch_sub(self.bytes, Ordering::Relaxed);
        }
    }
}

#[derive(Default)]
struct Keys {
    count: u64,
    mean_length: u64,
}

impl NodeShared {
    /// Reserves the memory for the keys that a command deletes.
    pub(crate) fn reserve_for_command(&self, body: &Body) -> Result<Reservation<'_>, ProposeError> {
        self.reserve(|| self.bytes_to_apply(body)).ok_or_else(|| {
            // Unlike `Quota`, this variant keeps its text in etcd's API.
            ProposeError::PrefixQuota(format!(
                "the deletion does not fit into this member's {} MiB of memory, because deleted keys need memory until their compaction: \
                 delete fewer keys at once (`metcd del --prefix P --batches`). If that also fails, add memory, or discard all history \
                 with `metcd compact {}`",
                self.quota.memory().limit_bytes >> 20,
                self.reader.revision()
            ))
        })
    }

    /// Reserves the memory for the keys that a list sorts.
    pub(crate) fn reserve_for_list(&self, query: &RangeQuery) -> Result<Reservation<'_>, ProposeError> {
        let bytes = || {
            // A filter can select any part of the range, such as the one predecessor of a lock waiter.
            if query.count_only || query.sort_by == SortBy::Key || query.filter.is_some() || query.limit <= SAMPLE_KEYS {
                return 0;
            }
            let keys = self.keys_in(&query.span);
            keys.count.min((query.limit as u64).saturating_mul(2)) * (SORTED_KEY_BYTES + keys.mean_length)
        };
        self.reserve(bytes).ok_or_else(|| {
            ProposeError::PrefixQuota(format!(
                "the sorted list does not fit into this member's {} MiB of memory: set a lower limit, or list the keys in their own order",
                self.quota.memory().limit_bytes >> 20
            ))
        })
    }

    /// Whether a list can keep this much compacted history in the store. Writes need most of the free memory.
    pub(crate) fn can_retain(&self, bytes: u64) -> bool {
        let memory = self.quota.memory();
        let free_bytes = memory.limit_bytes / 100 * 100_u64.saturating_sub(memory.percent);
        memory.limit_bytes == 0 || bytes <= free_bytes / 4
    }

    fn reserve(&self, estimate: impl FnOnce() -> u64) -> Option<Reservation<'_>> {
        let total = &self.quota.reserved_bytes;
        let Some(available) = self.quota.memory().for_requests else {
            return Some(Reservation { total, bytes: 0 });
        };
        let reservation = Reservation { total, bytes: estimate() };
        let bytes = reservation.bytes;
        (bytes == 0 || total.fetch_add(bytes, Ordering::Relaxed) + bytes <= available).then_some(reservation)
    }

    fn bytes_to_apply(&self, body: &Body) -> u64 {
        match body {
            Body::Delete(_) => DELETED_KEY_BYTES,
            Body::DeleteRange(delete) => self.bytes_to_delete(delete),
            Body::Txn(txn) => self.bytes_of_transaction(txn),
            Body::LeaseRevoke(revoke) => match self.reader.count_lease_keys(revoke.id, usize::MAX) {
                count @ ..=MAX_ATOMIC_KEYS => count as u64 * DELETED_KEY_BYTES,
                // Such a lease is deleted in steps.
                count => count as u64 * TOMBSTONE_BYTES,
            },
            Body::Put(_)
            | Body::LeaseGrant(_)
            | Body::LeaseExpire(_)
            | Body::LeaseExpiries(_)
            | Body::Compact(_)
            | Body::RevisionJump(_)
            | Body::Evict(_)
            | Body::MemberUpdate(_)
            | Body::HashReport(_)
            | Body::SetQuota(_)
            | Body::Auth(_) => 0,
        }
    }

    fn bytes_of_transaction(&self, txn: &Txn) -> u64 {
        let of_operation = |op: &TxnOp| match &op.body {
            Some(TxnOpBody::Delete(delete)) => self.bytes_to_delete(delete),
            Some(TxnOpBody::Txn(nested)) => self.bytes_of_transaction(nested),
            Some(TxnOpBody::Put(_) | TxnOpBody::Get(_)) | None => 0,
        };
        let of_branch = |branch: &[TxnOp]| branch.iter().map(of_operation).sum::<u64>();
        of_branch(&txn.then).max(of_branch(&txn.or_else))
    }

    fn bytes_to_delete(&self, delete: &DeleteRange) -> u64 {
        if delete.span.is_single() {
            return DELETED_KEY_BYTES;
        }
        let keys = self.keys_in(&delete.span);
        // Apply rejects this command with its own error.
        if delete.max_keys != 0 && keys.count > delete.max_keys {
            return 0;
        }
        keys.count * (DELETED_KEY_BYTES + DELETED_KEY_COPIES * keys.mean_length)
    }

    /// Returns no keys while a snapshot replaces the state.
    fn keys_in(&self, span: &KeySpan) -> Keys {
        let query = RangeQuery {
            limit: SAMPLE_KEYS,
            keys_only: true,
            with_count: true,
            ..RangeQuery::of(span.clone())
        };
        let Ok(page) = self.reader.range(&query) else {
            return Keys::default();
        };
        let length: usize = page.kvs.iter().map(|kv| kv.key.len()).sum();
        Keys {
            count: page.count,
            mean_length: (length / page.kvs.len().max(1)) as u64,
        }
    }
}

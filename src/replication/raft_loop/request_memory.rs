//! Rejects the one deletion or transaction for which the kernel would kill a member with the memory store.
//!
//! A deletion needs memory for all its keys at once. It also adds tombstones, and only the next compaction frees anything.

use std::sync::atomic::{AtomicU64, Ordering};

use super::{NodeShared, ProposeError};
use crate::state::command::{Body, DeleteRange, SortBy, Txn, TxnGet, TxnOp, TxnOpBody};
use crate::state::lease::MAX_ATOMIC_KEYS;
use crate::state::reader::RangeQuery;

/// The memory of a deleted key during apply, and the number of copies of the key.
const DELETED_KEY_BYTES: u64 = 700;
const DELETED_KEY_COPIES: u64 = 5;
/// The part that stays until the compaction.
const TOMBSTONE_BYTES: u64 = 100;
/// Locks and leases need deletions up to this size, so these are rejected last.
const SMALL_BYTES: u64 = 32 * DELETED_KEY_BYTES;
/// The memory of a key that a transaction selects, without its bytes.
const SELECTED_KEY_BYTES: u64 = 350;
/// Gets up to this size are never rejected, because locks and elections need them.
const SMALL_GET_BYTES: u64 = 1 << 20;
/// A list that is read promptly survives a compaction, also on a full member.
const MIN_RETAINED_BYTES: u64 = 4 << 20;
/// The number of keys from which the length of all keys in a range is estimated.
const SAMPLE_KEYS: usize = 16;
/// The same for the values, whose sizes vary more.
const SAMPLE_VALUES: usize = 1000;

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
    /// Reserves the memory for the keys that a command deletes or selects.
    pub(crate) fn reserve_for_command(&self, body: &Body) -> Result<Reservation<'_>, ProposeError> {
        self.reserve(body).ok_or_else(|| {
            if matches!(body, Body::Txn(txn) if self.has_large_get(txn)) {
                return ProposeError::of_memory(
                    "the keys that the transaction selects: set a lower limit, narrow the range, or add memory",
                );
            }
            ProposeError::of_memory(&format!(
                "the deletion, because deleted keys need memory until their compaction: delete fewer keys at once (`metcd del --prefix P \
                 --batches`). If that also fails, add memory, or discard all history with `metcd compact {}`",
                self.reader.revision()
            ))
        })
    }

    /// Whether a list can keep this much compacted history in the store. Writes need most of the free memory.
    pub(crate) fn can_retain(&self, bytes: u64) -> bool {
        let memory = self.quota.memory();
        let free_bytes = memory.limit_bytes / 100 * 100_u64.saturating_sub(memory.percent);
        memory.limit_bytes == 0 || bytes <= MIN_RETAINED_BYTES.max(free_bytes / 4)
    }

    fn reserve(&self, body: &Body) -> Option<Reservation<'_>> {
        let (total, memory) = (&self.quota.reserved_bytes, self.quota.memory());
        let Some(available) = memory.for_requests else {
            return Some(Reservation { total, bytes: 0 });
        };
        let bytes = self.bytes_to_apply(body);
        if bytes == 0 || (bytes <= SMALL_BYTES && !memory.is_critical) {
            return Some(Reservation { total, bytes: 0 });
        }
        let add = |reserved: u64| Some(reserved + bytes).filter(|sum| *sum <= available);
        total.fetch_update(Ordering::Relaxed, Ordering::Relaxed, add).ok()?;
        Some(Reservation { total, bytes })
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
            Some(TxnOpBody::Get(get)) => self.bytes_to_select(get),
            Some(TxnOpBody::Put(_)) | None => 0,
        };
        let of_branch = |branch: &[TxnOp]| branch.iter().map(of_operation).sum::<u64>();
        of_branch(&txn.then).max(of_branch(&txn.or_else))
    }

    fn has_large_get(&self, txn: &Txn) -> bool {
        txn.then.iter().chain(&txn.or_else).any(|op| match &op.body {
            Some(TxnOpBody::Get(get)) => self.bytes_to_select(get) > 0,
            Some(TxnOpBody::Txn(nested)) => self.has_large_get(nested),
            Some(TxnOpBody::Put(_) | TxnOpBody::Delete(_)) | None => false,
        })
    }

    fn bytes_to_select(&self, get: &TxnGet) -> u64 {
        let sorts_values = get.sort_by() == SortBy::Value;
        // A sort collects twice its limit before it discards keys.
        let max_keys = if get.is_unlimited || sorts_values {
            u64::MAX
        } else {
            get.limit.saturating_mul(2)
        };
        if get.count_only || get.span.is_single() || max_keys <= SMALL_GET_BYTES / SELECTED_KEY_BYTES {
            return 0;
        }
        let query = RangeQuery {
            // A lagging member does not have the revision yet.
            revision: get.revision.filter(|revision| *revision <= self.reader.revision()),
            ..RangeQuery::of(get.span.clone())
        };
        let keys = self.keys_in(query.clone());
        let mut bytes = keys.count.min(max_keys) * (SELECTED_KEY_BYTES + keys.mean_length);
        if sorts_values {
            let sample = RangeQuery {
                limit: SAMPLE_VALUES,
                max_bytes: usize::MAX,
                ..query
            };
            let sampled = keys.count.clamp(1, SAMPLE_VALUES as u64);
            let max_values = if get.is_unlimited {
                u64::MAX
            } else {
                get.limit.max(sampled).saturating_mul(3)
            };
            // The sort has the row and a copy of each value.
            bytes += 2 * self.reader.memory_of(&sample).unwrap_or(0) / sampled * keys.count.min(max_values);
        }
        if bytes > SMALL_GET_BYTES { bytes } else { 0 }
    }

    fn bytes_to_delete(&self, delete: &DeleteRange) -> u64 {
        if delete.span.is_single() {
            return DELETED_KEY_BYTES;
        }
        let keys = self.keys_in(RangeQuery::of(delete.span.clone()));
        // Apply rejects this command with its own error.
        if delete.max_keys != 0 && keys.count > delete.max_keys {
            return 0;
        }
        keys.count * (DELETED_KEY_BYTES + DELETED_KEY_COPIES * keys.mean_length)
    }

    /// Returns no keys while a snapshot replaces the state.
    fn keys_in(&self, query: RangeQuery) -> Keys {
        let query = RangeQuery {
            limit: SAMPLE_KEYS,
            keys_only: true,
            with_count: true,
            ..query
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

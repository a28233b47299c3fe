//! Quotas per prefix. Only the limits are replicated. Each member counts the usage (`read::quota`) and checks a write before it proposes it.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;

use crate::kv_store::{KvStore, Table, WriteBatch};
use crate::state::error::StateError;
use crate::state::log::command::SetQuota;
use crate::state::log::level::decode_whole;
use crate::state::log::outcome::CommandError;

/// Key of the quotas in [`Table::Meta`]. The record is absent without quotas, and therefore below feature level 4.
pub(in crate::state) const QUOTAS_KEY: &[u8] = b"quotas";

/// The limits of one prefix in logical bytes. 0 is no limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(in crate::state) struct Limits {
    pub(in crate::state) total: u64,
    pub(in crate::state) per_child: u64,
}

/// All quotas. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(in crate::state) struct Quotas {
    by_prefix: Arc<BTreeMap<Bytes, Limits>>,
    is_dirty: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
struct QuotasRecord {
    #[prost(message, repeated, tag = "1")]
    quotas: Vec<SetQuota>,
}

impl Quotas {
    pub(in crate::state) fn load(store: &dyn KvStore) -> Result<Quotas, StateError> {
        let mut quotas = Quotas::default();
        if let Some(record) = store.get(Table::Meta, QUOTAS_KEY)? {
            let corrupt = || StateError::Corrupt("the quotas cannot be decoded".into());
            for quota in decode_whole::<QuotasRecord>(&record).ok_or_else(corrupt)?.quotas {
                quotas.set(&quota).map_err(|_| corrupt())?;
            }
        }
        quotas.is_dirty = false;
        Ok(quotas)
    }

    /// Sets or removes a quota. The removal of a missing quota fails.
    pub(in crate::state) fn set(&mut self, quota: &SetQuota) -> Result<(), CommandError> {
        let mut limits = self.get(&quota.prefix);
        let limit = if quota.per_child {
            &mut limits.per_child
        } else {
            &mut limits.total
        };
        if std::mem::replace(limit, quota.max_bytes) == 0 && quota.max_bytes == 0 {
            return Err(CommandError::NotFound);
        }
        let by_prefix = Arc::make_mut(&mut self.by_prefix);
        if limits == Limits::default() {
            by_prefix.remove(&quota.prefix);
        } else {
            // The prefix is a slice of the entry.
            by_prefix.insert(Bytes::copy_from_slice(&quota.prefix), limits);
        }
        self.is_dirty = true;
        Ok(())
    }

    pub(in crate::state) fn get(&self, prefix: &[u8]) -> Limits {
        self.by_prefix.get(prefix).copied().unwrap_or_default()
    }

    pub(in crate::state) fn is_empty(&self) -> bool {
        self.by_prefix.is_empty()
    }

    /// Returns whether no quota has changed since one value was cloned from the other.
    pub(in crate::state) fn is_clone_of(&self, other: &Quotas) -> bool {
        Arc::ptr_eq(&self.by_prefix, &other.by_prefix)
    }

    /// Returns the quotas, ordered by prefix.
    pub(in crate::state) fn all(&self) -> impl Iterator<Item = SetQuota> {
        self.by_prefix.iter().flat_map(|(prefix, limits)| {
            let set = [(false, limits.total), (true, limits.per_child)]
                .into_iter()
                .filter(|(_, max)| *max > 0);
            set.map(|(per_child, max_bytes)| SetQuota {
                prefix: prefix.clone(),
                per_child,
                max_bytes,
            })
        })
    }

    /// Returns the prefixes of `key` that have a quota, longest first.
    pub(in crate::state) fn matching<'a>(&'a self, key: &'a [u8]) -> impl Iterator<Item = (&'a [u8], Limits)> {
        let mut upper = Bound::Included(key);
        std::iter::from_fn(move || {
            loop {
                let (prefix, limits) = self.by_prefix.range::<[u8], _>((Bound::Unbounded, upper)).next_back()?;
                let common = prefix.iter().zip(key).take_while(|(a, b)| a == b).count();
                if common == prefix.len() {
                    upper = Bound::Excluded(&prefix[..]);
                    return Some((&prefix[..], *limits));
                }
                upper = Bound::Included(&key[..common]);
            }
        })
    }

    /// Returns the record, or `None` without quotas.
    pub(in crate::state) fn encode(&self) -> Option<Vec<u8>> {
        let quotas = self.all().collect();
        (!self.is_empty()).then(|| QuotasRecord { quotas }.encode_to_vec())
    }

    /// Writes the changes since the last call. Returns whether there were any.
    pub(in crate::state) fn store(&mut self, batch: &mut WriteBatch) -> bool {
        let was_dirty = std::mem::take(&mut self.is_dirty);
        if was_dirty {
            match self.encode() {
                Some(record) => batch.put(Table::Meta, QUOTAS_KEY, record),
                None => batch.delete(Table::Meta, QUOTAS_KEY),
            }
        }
        was_dirty
    }
}

//! Leases and their attached keys. The leader's clock determines when a lease expires.

use std::collections::BTreeSet;

use bytes::Bytes;
use imbl::{OrdMap, OrdSet};
use prost::Message;

use crate::kv_store::{KvStore, Table, WriteBatch};
use crate::state::auth::Reach;
use crate::state::error::StateError;
use crate::state::log::level::decode_whole;
use crate::state::work;

/// Number of keys up to which a lease is deleted in one revision. From feature level 4, a larger lease is deleted in steps, so that other
/// commands can run in between. Apply enforces both constants, so a change needs a new feature level.
pub const MAX_ATOMIC_KEYS: usize = 50_000;
/// Number of keys that one step deletes while more than [`MAX_ATOMIC_KEYS`] remain.
pub const STEP_KEYS: usize = 10_000;

/// A lease as seen by readers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaseInfo {
    pub id: u64,
    /// Granted TTL in milliseconds, or 0 if the lease has expired or was revoked and its keys are being deleted in steps.
    pub ttl_ms: u64,
    /// Belongs to a single key (`?ttl=`).
    pub owned: bool,
}

/// A change of the lease table. The leader updates its deadlines from these.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaseChange {
    /// A lease was granted. A TTL of 0 means that a step of its deletion has left keys, so the lease is due again.
    Granted {
        id: u64,
        /// The TTL in milliseconds.
        ttl_ms: u64,
    },
    /// A lease was revoked or expired, or the key that owned it was overwritten, detached or deleted.
    Removed { id: u64 },
}

/// A granted lease.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(in crate::state) struct Lease {
    #[prost(uint64, tag = "1")]
    pub ttl_ms: u64,
    /// The lease belongs to a single key (`?ttl=`) and is deleted with it.
    #[prost(bool, tag = "2")]
    pub(in crate::state) is_owned: bool,
    /// The user ID of the creator, or 0.
    #[prost(uint64, tag = "3")]
    pub(in crate::state) user: u64,
    /// The expiry in cluster time, from feature level 5. The leader withdraws it for a lease that is being renewed.
    #[prost(uint64, optional, tag = "4")]
    pub(in crate::state) ends_ms: Option<u64>,
}

impl Lease {
    pub(in crate::state) fn info(&self, id: u64) -> LeaseInfo {
        LeaseInfo {
            id,
            ttl_ms: self.ttl_ms,
            owned: self.is_owned,
        }
    }

    /// Returns whether the lease counts toward its creator's limit. The store quota already bounds leases that belong to a key.
    fn is_charged(&self) -> bool {
        self.user != 0 && !self.is_owned
    }
}

/// All leases. Clones share their memory.
#[derive(Debug, Clone, Default)]
pub(in crate::state) struct Leases {
    by_id: OrdMap<u64, Lease>,
    keys: OrdSet<(u64, Bytes)>,
    /// Number of leases per user. Rebuilt from the records on load.
    by_user: OrdMap<u64, u64>,
    /// Pending writes: a lease, or one of its keys.
    dirty: BTreeSet<(u64, Option<Bytes>)>,
    changes: Vec<LeaseChange>,
}

impl Leases {
    pub(in crate::state) fn load(store: &dyn KvStore) -> Result<Leases, StateError> {
        let mut leases = Leases::default();
        super::read_all(store, Table::Lease, &mut |key, record| {
            let id = u64::from_be_bytes(key.try_into().ok()?);
            leases.insert(id, decode_whole(record)?);
            Some(())
        })?;
        super::read_all(store, Table::LeaseKey, &mut |key, _| {
            let (id, key) = key.split_first_chunk::<8>()?;
            leases.keys.insert((u64::from_be_bytes(*id), Bytes::copy_from_slice(key)));
            Some(())
        })?;
        Ok(leases)
    }

    fn insert(&mut self, id: u64, lease: Lease) {
        if lease.is_charged() {
            *self.by_user.entry(lease.user).or_default() += 1;
        }
        self.by_id.insert(id, lease);
    }

    pub(in crate::state) fn granted_to(&self, user: u64) -> u64 {
        self.by_user.get(&user).copied().unwrap_or(0)
    }

    pub(in crate::state) fn get(&self, id: u64) -> Option<Lease> {
        self.by_id.get(&id).copied()
    }

    /// Returns whether the lease exists, is not owned by a key and is not being deleted.
    pub(in crate::state) fn is_attachable(&self, id: u64) -> bool {
        self.get(id).is_some_and(|lease| !lease.is_owned && lease.ttl_ms != 0)
    }

    pub(in crate::state) fn grant(&mut self, id: u64, ttl_ms: u64, is_owned: bool, user: u64) {
        self.insert(
            id,
            Lease {
                ttl_ms,
                is_owned,
                user,
                ends_ms: None,
            },
        );
        self.dirty.insert((id, None));
        self.changes.push(LeaseChange::Granted { id, ttl_ms });
    }

    /// Records, postpones or withdraws the expiry of a lease.
    pub(in crate::state) fn set_expiry(&mut self, id: u64, ends_ms: Option<u64>) {
        let Some(lease) = self.by_id.get_mut(&id) else { return };
        // An earlier time was meant for an earlier lease with the same ID.
        if ends_ms.is_some() && ends_ms < lease.ends_ms {
            return;
        }
        lease.ends_ms = ends_ms;
        self.dirty.insert((id, None));
    }

    /// Withdraws all recorded expiries, so that the next leader gives each lease its full TTL.
    pub(in crate::state) fn forget_expiries(&mut self) {
        for id in self.by_id.clone().keys() {
            self.set_expiry(*id, None);
        }
    }

    /// Marks a lease whose deletion needs another step.
    pub(in crate::state) fn keep_for_next_step(&mut self, id: u64) {
        if let Some(lease) = self.by_id.get_mut(&id) {
            lease.ttl_ms = 0;
            self.dirty.insert((id, None));
            self.changes.push(LeaseChange::Granted { id, ttl_ms: 0 });
        }
    }

    /// Removes a lease whose keys are detached already.
    pub(in crate::state) fn remove(&mut self, id: u64) {
        if let Some(lease) = self.by_id.remove(&id) {
            if lease.is_charged() {
                match self.granted_to(lease.user) {
                    0 | 1 => self.by_user.remove(&lease.user),
                    held => self.by_user.insert(lease.user, held - 1),
                };
            }
            self.dirty.insert((id, None));
            self.changes.push(LeaseChange::Removed { id });
        }
    }

    pub(in crate::state) fn attach(&mut self, id: u64, key: &[u8]) {
        let key = Bytes::copy_from_slice(key);
        self.keys.insert((id, key.clone()));
        self.dirty.insert((id, Some(key)));
    }

    /// Detaches a key, and deletes the lease if the key owned it.
    pub(in crate::state) fn detach(&mut self, id: u64, key: &[u8]) {
        let entry = (id, Bytes::copy_from_slice(key));
        if self.keys.remove(&entry).is_some() {
            self.dirty.insert((id, Some(entry.1)));
        }
        if self.get(id).is_some_and(|lease| lease.is_owned) {
            self.remove(id);
        }
    }

    /// The keys of a lease, in byte order.
    pub(in crate::state) fn keys(&self, id: u64) -> impl Iterator<Item = &Bytes> {
        self.keys
            .range((id, Bytes::new())..)
            .take_while(move |(owner, _)| *owner == id)
            .map(|(_, key)| key)
            .inspect(|_| work::step())
    }

    /// Returns whether a user has permission on all attached keys, or created a lease without keys. `reach` returns the end of the
    /// permitted range that contains a key, so the cost is one lookup per permitted range, not per key.
    pub(in crate::state) fn allow<'a>(&self, id: u64, user: u64, reach: impl Fn(&[u8]) -> Option<Reach<'a>>) -> bool {
        let next = |from: &[u8]| {
            let from = (id, Bytes::copy_from_slice(from));
            self.keys.range(from..).next().filter(|(owner, _)| *owner == id).map(|(_, key)| key)
        };
        let mut key = next(&[]);
        if key.is_none() {
            return self.get(id).is_some_and(|lease| lease.user == 0 || lease.user == user);
        }
        while let Some(at) = key {
            work::step();
            key = match reach(at) {
                None => return false,
                Some(Reach::Open) => return true,
                Some(Reach::Before(end)) => next(end),
            };
        }
        true
    }

    pub(in crate::state) fn len(&self) -> usize {
        self.by_id.len()
    }

    /// Lists all leases, sorted by ID.
    pub(in crate::state) fn all(&self) -> Vec<LeaseInfo> {
        self.by_id.iter().map(|(id, lease)| lease.info(*id)).collect()
    }

    /// Returns the changes since the last call.
    pub(in crate::state) fn take_changes(&mut self) -> Vec<LeaseChange> {
        std::mem::take(&mut self.changes)
    }

    /// Writes the changes since the last call. Returns whether there were any.
    pub(in crate::state) fn store(&mut self, batch: &mut WriteBatch) -> bool {
        let was_dirty = !self.dirty.is_empty();
        while let Some((id, key)) = self.dirty.pop_first() {
            match key {
                None => match self.by_id.get(&id) {
                    Some(lease) => batch.put(Table::Lease, id.to_be_bytes(), lease.encode_to_vec()),
                    None => batch.delete(Table::Lease, id.to_be_bytes()),
                },
                Some(key) => {
                    let record_key = key_record(id, &key);
                    if self.keys.contains(&(id, key)) {
                        batch.put(Table::LeaseKey, record_key, Vec::new());
                    } else {
                        batch.delete(Table::LeaseKey, record_key);
                    }
                }
            }
        }
        was_dirty
    }

    /// The record of [`Table::Lease`] that follows `after`, for snapshots.
    pub(in crate::state) fn record_after(&self, after: Option<&[u8]>) -> Option<(Vec<u8>, Vec<u8>)> {
        let from = match after {
            None => 0,
            Some(key) => u64::from_be_bytes(key.try_into().ok()?).checked_add(1)?,
        };
        let (id, lease) = self.by_id.range(from..).next()?;
        Some((id.to_be_bytes().to_vec(), lease.encode_to_vec()))
    }

    /// The record of [`Table::LeaseKey`] that follows `after`, for snapshots.
    pub(in crate::state) fn key_record_after(&self, after: Option<&[u8]>) -> Option<(Vec<u8>, Vec<u8>)> {
        let from = match after {
            None => (0, Bytes::new()),
            Some(record_key) => {
                let (id, key) = record_key.split_first_chunk::<8>()?;
                let mut next = key.to_vec();
                next.push(0);
                (u64::from_be_bytes(*id), next.into())
            }
        };
        let (id, key) = self.keys.range(from..).next()?;
        Some((key_record(*id, key), Vec::new()))
    }
}

fn key_record(id: u64, key: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(8 + key.len());
    out.extend_from_slice(&id.to_be_bytes());
    out.extend_from_slice(key);
    out
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn lease_permission_costs_one_lookup_per_permitted_range() {
        let mut leases = Leases::default();
        for id in [1, 2, 3] {
            leases.grant(id, 1000, false, 7);
        }
        for n in 0..1000 {
            leases.attach(2, format!("{}/{n:03}", ["a", "b", "c"][n % 3]).as_bytes());
        }
        leases.attach(1, b"z");
        leases.attach(3, b"z");
        let looks = Cell::new(0);
        let may = |id, ranges: &[(&[u8], Reach<'static>)]| {
            looks.set(0);
            leases.allow(id, 7, |key| {
                looks.set(looks.get() + 1);
                let range = ranges.iter().find(|(start, end)| *start <= key && Reach::Before(key) < *end);
                range.map(|(_, end)| *end)
            })
        };
        let (a, b, c) = (
            (&b"a/"[..], Reach::Before(b"a0")),
            (&b"b/"[..], Reach::Before(b"b0")),
            (&b"c/"[..], Reach::Open),
        );
        assert!(may(2, &[a, b, c]) && looks.get() == 3);
        assert!(may(2, &[a, b, (b"c/", Reach::Before(b"c0"))]) && looks.get() == 3);
        assert!(!may(2, &[a, c]) && looks.get() == 2);
        assert!(!may(2, &[a, (b"b/", Reach::Before(b"b/997")), c]));
        assert!(may(1, &[c]) && !may(1, &[a, b]));
    }
}

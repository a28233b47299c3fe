//! Table migrations, run when a state is opened.
//!
//! Tables may be older than the state's feature level: migrating when the level rises would stall all members at once. A build therefore
//! reads the formats of all supported levels, writes the format of [`Core::tables`](crate::state::core::Core::tables), and migrates at the
//! next start. A migration waits until the cluster has its level, so that a rollback remains possible.
//!
//! *Invariant*: a step and its marker are one atomic batch.

use crate::kv_store::{KvStore, Table, WriteBatch};
use crate::state::error::StateError;

/// Key of the marker in [`Table::Meta`]: the level of the tables, 4 bytes big endian. Absent means level 1.
pub(in crate::state) const TABLES_KEY: &[u8] = b"tables";

/// Adds the changes of one migration to a batch.
type Rewrite = fn(&dyn KvStore, &mut WriteBatch) -> Result<(), StateError>;

/// A level and its migration. Only for small tables. Large tables use self-describing records.
pub(crate) type Step = (u32, Rewrite);

/// Sorted by level. No level has needed a migration yet.
pub(in crate::state) const STEPS: &[Step] = &[];

/// Runs the pending steps up to the cluster's level. Returns the resulting level of the tables.
pub(in crate::state) fn bring_up_to_date(store: &dyn KvStore, cluster_level: u32, steps: &[Step]) -> Result<u32, StateError> {
    let mut tables = match store.get(Table::Meta, TABLES_KEY)? {
        Some(mark) => decode(&mark).ok_or_else(|| StateError::Corrupt("the format marker of the tables cannot be decoded".into()))?,
        None => crate::state::log::level::FIRST,
    };
    for (level, rewrite) in steps {
        if *level <= tables || *level > cluster_level {
            continue;
        }
        let mut batch = WriteBatch::default();
        rewrite(store, &mut batch)?;
        batch.put(Table::Meta, TABLES_KEY, encode(*level));
        store.write(batch)?;
        tables = *level;
    }
    Ok(tables)
}

pub(in crate::state) fn encode(tables: u32) -> Vec<u8> {
    tables.to_be_bytes().to_vec()
}

fn decode(mark: &[u8]) -> Option<u32> {
    mark.try_into().ok().map(u32::from_be_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv_store::{MemoryStore, Order};
    use std::ops::{Bound, ControlFlow};

    /// An example: level 2 writes each lease's record with one more byte.
    const LONGER_LEASES: &[Step] = &[(2, |store, batch| {
        let all = (Bound::Unbounded, Bound::Unbounded);
        store.scan(Table::Lease, all, Order::Asc, &mut |key, record| {
            batch.put(Table::Lease, key, [record, &[0]].concat());
            ControlFlow::Continue(())
        })?;
        Ok(())
    })];

    #[test]
    fn migration_runs_once_and_only_when_the_cluster_has_the_level() {
        let store = MemoryStore::new();
        let mut batch = WriteBatch::default();
        batch.put(Table::Lease, *b"a", *b"1");
        store.write(batch).unwrap();
        let lease = || store.get(Table::Lease, b"a").unwrap().unwrap().to_vec();

        assert_eq!(bring_up_to_date(&store, 1, LONGER_LEASES).unwrap(), 1);
        assert_eq!(lease(), b"1", "a rollback must remain possible");
        for _ in 0..2 {
            assert_eq!(bring_up_to_date(&store, 2, LONGER_LEASES).unwrap(), 2);
            assert_eq!(lease(), b"1\0");
        }
    }
}

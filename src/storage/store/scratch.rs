//! A temporary on-disk store for offline tools that process more data than fits in memory.
//!
//! It is not durable ([`KvStore::survives_crashes`]). Tools save their result as a snapshot file.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::files::remove_tree;
use super::sled::SledStore;
use super::{KeyRange, KvStore, Order, StoreError, Table, Visitor, WriteBatch};

/// Page cache size. Smaller than in the server, because tools make a single pass.
const CACHE_BYTES: u64 = 16 << 20;

/// A store that is deleted on drop. The field order closes the engine before its files are removed.
#[derive(Debug)]
pub struct Scratch {
    inner: SledStore,
    _dir: Removed,
}

/// Removes a directory on drop.
#[derive(Debug)]
struct Removed(PathBuf);

impl Scratch {
    /// Creates an empty store in `dir`, deleting any previous contents.
    ///
    /// # Errors
    /// Fails if the directory cannot be created or written.
    pub fn create(dir: &Path) -> Result<Arc<Scratch>, StoreError> {
        remove_tree(dir)?;
        Ok(Arc::new(Scratch {
            inner: SledStore::open(dir, CACHE_BYTES)?,
            _dir: Removed(dir.to_owned()),
        }))
    }
}

impl Drop for Removed {
    fn drop(&mut self) {
        // If this fails, the next `create` removes the directory.
        let _ = remove_tree(&self.0);
    }
}

impl KvStore for Scratch {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Arc<[u8]>>, StoreError> {
        self.inner.get(table, key)
    }

    fn scan(&self, table: Table, range: KeyRange<'_>, order: Order, visit: Visitor<'_>) -> Result<(), StoreError> {
        self.inner.scan(table, range, order, visit)
    }

    fn write(&self, batch: WriteBatch) -> Result<(), StoreError> {
        self.inner.write(batch)
    }

    fn sync(&self) -> Result<(), StoreError> {
        Ok(())
    }

    fn survives_crashes(&self) -> bool {
        false
    }

    fn keeps_records(&self) -> bool {
        false
    }

    fn clear(&self) -> Result<(), StoreError> {
        self.inner.clear()
    }

    fn bytes(&self) -> u64 {
        self.inner.bytes()
    }

    fn backend(&self) -> &'static str {
        "scratch"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scratch_store_starts_empty_and_is_removed_on_drop() {
        let parent = tempfile::tempdir().expect("tempdir");
        let dir = parent.path().join("scratch");
        std::fs::create_dir(&dir).expect("create");
        std::fs::write(dir.join("left"), b"over").expect("write");
        let scratch = Scratch::create(&dir).expect("create");
        let mut batch = WriteBatch::default();
        batch.put(Table::Meta, b"k".to_vec(), b"v".to_vec());
        scratch.write(batch).expect("write");
        assert_eq!(scratch.get(Table::Meta, b"k").expect("get").as_deref(), Some(&b"v"[..]));
        assert!(!scratch.survives_crashes() && !scratch.keeps_records() && !dir.join("left").exists());
        drop(scratch);
        assert!(!dir.exists());
    }
}

//! A temporary on-disk store for offline tools that process more data than fits in memory.
//!
//! It is not durable ([`KvStore::survives_crashes`]). Tools save their result as a snapshot file.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use metcd_core::kv_store::{KeyRange, KvStore, Order, StoreError, Table, Visitor, WriteBatch};

use super::files::remove_tree;
use super::open::with_history;
use super::sled::SledStore;

/// Page cache size. Smaller than in the server, because tools make a single pass.
const CACHE_BYTES: u64 = 16 << 20;
/// From this size, RocksDB is worth its buffers. sled needs several times the disk space, and its memory grows with the store.
#[cfg(feature = "rocksdb")]
const LARGE_BYTES: u64 = 128 << 20;

/// A store that is deleted on drop. The field order closes the engine before its files are removed.
pub struct Scratch {
    inner: Arc<dyn KvStore>,
    dir: Removed,
}

impl std::fmt::Debug for Scratch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Scratch").field("dir", &self.dir).finish_non_exhaustive()
    }
}

/// Removes a directory on drop.
#[derive(Debug)]
struct Removed(PathBuf);

impl Scratch {
    /// Creates an empty store in `dir`, deleting any previous contents. It has the best engine of this build for about `bytes` of records.
    ///
    /// # Errors
    /// Fails if the directory cannot be created or written.
    pub fn for_size(dir: &Path, bytes: u64) -> Result<Arc<Scratch>, StoreError> {
        remove_tree(dir)?;
        let dir = Removed(dir.to_owned());
        let inner = match bytes {
            #[cfg(feature = "rocksdb")]
            LARGE_BYTES.. => with_history(super::rocksdb::RocksDbStore::open_unchecked(&dir.0)?)?,
            _ => with_history(SledStore::open(&dir.0, CACHE_BYTES)?)?,
        };
        Ok(Arc::new(Scratch { inner, dir }))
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

    fn get_rows(&self, keys: &[&[u8]]) -> Result<Vec<Option<Arc<[u8]>>>, StoreError> {
        self.inner.get_rows(keys)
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

    fn is_compact(&self) -> bool {
        self.inner.is_compact()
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
        for (bytes, is_rocksdb) in [(0, false), (u64::MAX, cfg!(feature = "rocksdb"))] {
            let parent = tempfile::tempdir().expect("tempdir");
            let dir = parent.path().join("scratch");
            std::fs::create_dir(&dir).expect("create");
            std::fs::write(dir.join("left"), b"over").expect("write");
            let scratch = Scratch::for_size(&dir, bytes).expect("create");
            assert_eq!(scratch.inner.backend() == "rocksdb", is_rocksdb);
            let mut batch = WriteBatch::default();
            batch.put(Table::Meta, b"k".to_vec(), b"v".to_vec());
            scratch.write(batch).expect("write");
            assert_eq!(scratch.get(Table::Meta, b"k").expect("get").as_deref(), Some(&b"v"[..]));
            assert!(!scratch.survives_crashes() && !scratch.keeps_records() && !dir.join("left").exists());
            drop(scratch);
            assert!(!dir.exists());
        }
    }
}

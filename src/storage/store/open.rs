//! Selects the engine of a store.

use std::path::Path;
use std::sync::Arc;

use super::history::History;
use super::member::DiskEngine;
#[cfg(feature = "rocksdb")]
use super::rocksdb;
use super::{MemberStore, files, sled};
use crate::store::StoreBackend;
use metcd_core::kv_store::{KvStore, MemoryStore, StoreError};

/// Opens or creates the store in `dir`. The memory engine writes only a marker file.
///
/// Returns `Refused` with a remedy if the directory belongs to another engine or format, if this build lacks the engine, or if a
/// [crash-safe](KvStore::survives_crashes) engine has lost [synced](KvStore::sync) records. Other engines are empty unless they were
/// [closed](KvStore::close).
pub fn open(backend: StoreBackend, dir: &Path) -> Result<Arc<dyn KvStore>, StoreError> {
    let store = open_unchecked(backend, dir)?;
    match store.suspected_loss() {
        Some(error) => Err(error),
        None => Ok(store),
    }
}

/// Like [`open`], but the caller must check for a [suspected loss](MemberStore::suspected_loss).
pub fn open_unchecked(backend: StoreBackend, dir: &Path) -> Result<Arc<dyn MemberStore>, StoreError> {
    match backend {
        StoreBackend::Memory => {
            files::claim(dir, "memory")?;
            Ok(Arc::new(MemoryStore::new()))
        }
        StoreBackend::Sled => with_history(sled::SledStore::open(dir, sled::DEFAULT_CACHE_BYTES)?),
        #[cfg(feature = "rocksdb")]
        StoreBackend::RocksDb => with_history(rocksdb::RocksDbStore::open_unchecked(dir)?),
        #[cfg(not(feature = "rocksdb"))]
        StoreBackend::RocksDb => Err(StoreError::Refused(
            "this build has no RocksDB; build it with `cargo build --release --features rocksdb`, or choose store.backend = \"sled\""
                .into(),
        )),
    }
}

/// Completes an engine to a store. Before its [migration](super::migrate), the engine has the history itself.
pub(super) fn with_history(engine: impl DiskEngine) -> Result<Arc<dyn MemberStore>, StoreError> {
    if engine.files().marker().needs_migration {
        return Ok(Arc::new(engine));
    }
    Ok(Arc::new(History::open(Box::new(engine))?))
}

/// Checks the engine and format of a directory like [`open`], without modifying it.
pub fn check(backend: StoreBackend, dir: &Path) -> Result<(), StoreError> {
    files::check(dir, backend.name())
}

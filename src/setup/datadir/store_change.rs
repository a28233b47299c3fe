//! The files of a change of the store. `recovery::store_change` has the steps and the invariants.

use std::path::{Path, PathBuf};

use metcd_storage::store::{self, StoreBackend};

use super::{DataDir, DataDirError, Identity, STORE_NAME, names, replace};

/// Returns the store of a data directory, without opening it. Opening reports unreadable files.
pub fn store_backend_of(path: &Path) -> Option<StoreBackend> {
    let identity = Identity::read(path).ok()??;
    // After a crash at the end of a change, the identity still names the old store.
    let owner = store::stored_backend(&names::locate(path, STORE_NAME)).ok()?;
    owner.or(StoreBackend::named(&identity.store_backend))
}

impl DataDir {
    /// Returns the directory in which the new store is built.
    pub fn next_store_dir(&self) -> PathBuf {
        self.store_dir().join(replace::NEXT_NAME)
    }

    /// Records durably which engine owns the store.
    pub fn note_store_backend(&mut self, backend: StoreBackend) -> Result<(), DataDirError> {
        if self.identity.store_backend == backend.name() {
            return Ok(());
        }
        let identity = Identity {
            store_backend: backend.name().to_owned(),
            ..self.identity.clone()
        };
        identity.write(&self.path)?;
        self.identity = identity;
        Ok(())
    }

    /// Completes a committed change, or discards an uncommitted one.
    pub fn finish_store_change(&mut self) -> Result<(), DataDirError> {
        let (dir, next) = (self.store_dir(), self.next_store_dir());
        if !next.exists() {
            return Ok(());
        }
        let failed = |error| DataDirError::io(&dir, std::io::Error::other(error));
        if let Some(owner) = store::stored_backend(&dir).map_err(failed)? {
            // This comes first, because the disk can be full.
            store::remove_other_engines(&dir, owner).map_err(failed)?;
            self.note_store_backend(owner)?;
        }
        replace::remove_tree(&next).map_err(|source| DataDirError::io(&next, source))
    }
}

//! Computes snapshot statistics without loading the state.

use super::new_cluster::Newest;
use super::view::Record;
use crate::state::error::StateError;
use crate::state::mvcc::key::unescape;

/// Count and hash of the live keys in a snapshot. The hash equals that of `/v1/hash` at the snapshot's revision.
#[derive(Debug, Default)]
pub struct ContentTally {
    keys: u64,
    hash: u128,
    newest: Newest,
    scratch: Vec<u8>,
}

impl ContentTally {
    /// Processes a record. Index records must be in snapshot order: by key, newest first.
    ///
    /// # Errors
    /// Fails if the record cannot be decoded.
    pub fn note(&mut self, record: &Record) -> Result<(), StateError> {
        if let Some((escaped, version)) = self.newest.take(record)? {
            let key = unescape(escaped).ok_or_else(|| StateError::Corrupt("a key of the index cannot be decoded".into()))?;
            self.keys += 1;
            self.hash = self.hash.wrapping_add(version.digest(&key, &mut self.scratch));
        }
        Ok(())
    }

    /// Returns the number of live keys.
    pub fn keys(&self) -> u64 {
        self.keys
    }

    /// Returns the hash of the live keys.
    pub fn hash(&self) -> u128 {
        self.hash
    }
}

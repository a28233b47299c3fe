//! The first pass over settings or a regular file, which finds errors before the first write.
//!
//! *Invariants*
//! - It needs no permission that the import lacks. A limit or a permission that cannot be read is left to the server.
//! - It rejects only writes that the server would reject while the other keys are unchanged.
//! - Its memory is bounded, and its requests grow with the permissions of the user, not with the file. Only if the file cannot fit beside all
//!   existing keys, a further pass reads the values that it overwrites.

use std::collections::HashSet;

use bytes::Bytes;
use metcd_client::ClientError;
use xxhash_rust::xxh3::xxh3_64;

use super::permissions::Permissions;
use crate::cli::CliError;
use crate::cli::changes::batch::{Batch, Change, KeyResult, Write};
use crate::cli::changes::compare::read_keys;
use crate::cli::changes::space::{Shortfall, Space};
use crate::cli::client::Session;
use crate::cli::io::output::argument;

/// Needs 9 MiB.
const MAX_SEEN_KEYS: usize = 900_000;

/// The keys of the input so far.
#[derive(Default)]
struct SeenKeys {
    hashes: HashSet<u64>,
    /// An export is sorted, so each of its keys is known to be new, also beyond [`MAX_SEEN_KEYS`].
    greatest: Bytes,
}

impl SeenKeys {
    /// Adds a key. Returns true only if it is certainly new.
    fn insert(&mut self, key: &Bytes) -> bool {
        let is_recorded = self.hashes.len() < MAX_SEEN_KEYS && self.hashes.insert(xxh3_64(key));
        let is_greatest = *key > self.greatest;
        if is_greatest {
            self.greatest = key.clone();
        }
        is_recorded || is_greatest
    }
}

/// Takes the place of the writer.
pub(super) struct Check {
    session: Session,
    /// Read for the first batch, so that an error in the first lines needs no server.
    space: Option<Space>,
    permissions: Permissions,
    seen: SeenKeys,
    stage: Stage,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    First,
    /// The further pass reads the values that the import overwrites.
    Overwritten,
    /// A read of that pass has failed, for example because the user can only write.
    Unreadable,
}

impl Check {
    pub(super) fn new(session: &Session) -> Check {
        Check {
            session: session.clone(),
            space: None,
            permissions: Permissions::default(),
            seen: SeenKeys::default(),
            stage: Stage::First,
        }
    }

    /// Reports the expected results of a batch.
    pub(super) async fn add(&mut self, batch: &Batch<u64>, mut report: impl FnMut(&Write<u64>, KeyResult)) -> Result<(), CliError> {
        if self.stage != Stage::First {
            self.add_overwritten(batch).await;
            return Ok(());
        }
        if self.space.is_none() {
            self.permissions.try_prefix(&self.session, b"").await?;
            self.space = Some(Space::read_for_import(&self.session).await);
        }
        let mut writes = Vec::new();
        for write in batch.writes() {
            match write.check_key() {
                Ok(()) => writes.push(write),
                Err(why) => report(write, KeyResult::TooLarge(why)),
            }
        }
        let keys = Vec::from_iter(writes.iter().map(|write| &write.key[..]));
        for write in &writes {
            if !self.permissions.can_write(&self.session, &write.key, &keys).await? {
                return Err(CliError::Failed(format!(
                    "line {}: permission denied: the import requires `write` on the key {} (permission_denied)",
                    write.origin,
                    argument(&write.key)
                )));
            }
        }
        writes.iter().for_each(|write| report(write, KeyResult::Written));
        if let Some(space) = &mut self.space {
            // A key can expire during the import, and a repeated key needs its space only once.
            space.add_import(batch, |write| {
                self.seen.insert(&write.key) && matches!(write.change, Change::Put { .. })
            });
        }
        Ok(())
    }

    async fn add_overwritten(&mut self, batch: &Batch<u64>) {
        let Some(space) = self.space.as_mut().filter(|_| self.stage == Stage::Overwritten) else {
            return;
        };
        if read_overwritten(&self.session, batch.writes(), space).await.is_err() {
            space.forget_overwritten();
            self.stage = Stage::Unreadable;
        }
    }

    /// Ends a pass. If the first pass leaves a doubt, returns `None`, and the input [needs another pass](Self::needs_another_pass).
    pub(super) async fn shortage(&mut self) -> Option<Shortfall> {
        let space = self.space.as_ref()?;
        if self.stage == Stage::First && space.needs_overwritten(&self.session).await {
            self.stage = Stage::Overwritten;
            return None;
        }
        space.shortage(&self.session).await
    }

    /// Valid after the first pass.
    pub(super) fn needs_another_pass(&self) -> bool {
        self.stage == Stage::Overwritten
    }
}

/// Adds the current versions of the written keys to `space`.
async fn read_overwritten(session: &Session, writes: &[Write<u64>], space: &mut Space) -> Result<(), ClientError> {
    let keys = Vec::from_iter(writes.iter().map(|write| &write.key[..]));
    read_keys(session, &keys, None)
        .await?
        .iter()
        .for_each(|current| space.add_overwritten(current.as_slice()));
    Ok(())
}

//! The first pass over a regular file, which finds errors before the first write.
//!
//! *Invariants*
//! - It needs no permission that the import lacks. A limit or a permission that cannot be read is left to the server.
//! - It rejects only writes that the server would reject while the other keys are unchanged.
//! - Its memory is bounded, and its requests grow with the permissions of the user, not with the file. Only if the file cannot fit beside all
//!   existing keys, a further pass reads the values that it overwrites.

use std::collections::BTreeSet;
use std::ops::Bound;

use futures_util::future::try_join_all;
use serde_json::json;

use super::batch::{Batch, Change, KeyResult, Write};
use super::preview::CONCURRENT_READS;
use super::repeats::SeenKeys;
use super::space::{Shortfall, Space};
use super::undo::common_prefix;
use crate::cli::CliError;
use crate::cli::client::Session;
use crate::cli::io::output::argument;
use crate::client::{ClientError, Op, OpResponse, Txn};
use crate::v1::set_bytes;

/// Takes the place of the writer.
pub(super) struct Check {
    session: Session,
    /// Read for the first batch, so that an error in the first lines needs no server.
    space: Option<Space>,
    /// Prefixes whose keys are all writable. None of them can be shortened, so none starts with another.
    writable: BTreeSet<Vec<u8>>,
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
    pub(super) fn new(session: &Session, input_bytes: u64) -> Check {
        Check {
            session: session.clone(),
            space: None,
            writable: BTreeSet::new(),
            seen: SeenKeys::for_input(input_bytes),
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
            if self.can_write("prefix", b"").await? {
                self.writable.insert(Vec::new());
            }
            self.space = Some(Space::read_for_import(&self.session).await);
        }
        let mut writes = Vec::new();
        for write in batch.writes() {
            match write.check_key() {
                Ok(()) => writes.push(write),
                Err(why) => report(write, KeyResult::TooLarge(why)),
            }
        }
        for write in &writes {
            self.require_permission(write).await?;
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

    /// Finds the shortest writable prefix of a key, which also covers later keys in any order.
    async fn require_permission(&mut self, write: &Write<u64>) -> Result<(), CliError> {
        let key = &write.key[..];
        let before = self.writable.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back();
        if before.is_some_and(|prefix| key.starts_with(prefix)) {
            return Ok(());
        }
        if !self.can_write("prefix", key).await? {
            if self.can_write("key", key).await? {
                return Ok(());
            }
            return Err(CliError::Failed(format!(
                "line {}: permission denied: the import requires `write` on the key {} (permission_denied)",
                write.origin,
                argument(key)
            )));
        }
        let after = self.writable.range::<[u8], _>((Bound::Excluded(key), Bound::Unbounded)).next();
        let shared = before.into_iter().chain(after).map(|prefix| common_prefix(prefix, key).len());
        let (mut denied, mut allowed) = (shared.max().unwrap_or(0), key.len());
        while denied + 1 < allowed {
            let middle = denied.midpoint(allowed);
            match self.can_write("prefix", &key[..middle]).await? {
                true => allowed = middle,
                false => denied = middle,
            }
        }
        self.writable.insert(key[..allowed].to_vec());
        Ok(())
    }

    /// Returns false only if the server denies the permission. `kind` is `key` or `prefix`.
    async fn can_write(&self, kind: &str, name: &[u8]) -> Result<bool, ClientError> {
        let mut permission = json!({"access": "write"});
        set_bytes(&mut permission, kind, name);
        match self.session.client.check_permission(None, &permission).await {
            Ok(verdict) => Ok(verdict["allowed"] != false),
            // An older release or a proxy can reject the question, and accept the writes.
            Err(ClientError::Refused(_) | ClientError::Protocol(_)) => Ok(true),
            Err(error) => Err(error),
        }
    }
}

/// Adds the current versions of the written keys to `space`.
async fn read_overwritten(session: &Session, writes: &[Write<u64>], space: &mut Space) -> Result<(), ClientError> {
    let client = session.client.clone().without_idempotency_keys();
    let gets = writes.iter().map(|write| Op::get(&write.key[..]));
    if let Ok(done) = client.transact(&gets.fold(Txn::new(), Txn::then)).await {
        for response in done.responses {
            if let OpResponse::Get { kvs, .. } = response {
                space.add_overwritten(&kvs);
            }
        }
        return Ok(());
    }
    // The transaction can exceed `limits.max_txn_ops` or the size of a response.
    for part in writes.chunks(CONCURRENT_READS) {
        let found = try_join_all(part.iter().map(|write| client.get(&write.key))).await?;
        found.iter().for_each(|current| space.add_overwritten(current.as_slice()));
    }
    Ok(())
}

//! Finds out with few requests which keys the user can write.
//!
//! The search asks only for a prefix at which two keys of the input branch, shortest first, and for none twice. Its requests and its
//! memory therefore grow with the permissions that the input uses, in any order of the keys.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use metcd_client::{Access, ClientError, Permission, Range};

use crate::cli::changes::undo::common_prefix;
use crate::cli::client::Session;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Scope {
    Key,
    Prefix,
}

/// The verdicts of the server so far.
#[derive(Default)]
pub(super) struct Permissions {
    /// No entry starts with the prefix of another one.
    writable: BTreeMap<Vec<u8>, Scope>,
    /// Prefixes with a key that is not writable.
    denied: BTreeSet<Vec<u8>>,
}

impl Permissions {
    /// Returns false only if the server denies the key. `batch` has further keys of the input.
    pub(super) async fn can_write(&mut self, session: &Session, key: &[u8], batch: &[&[u8]]) -> Result<bool, ClientError> {
        let before = self.writable.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back();
        if before.is_some_and(|(name, scope)| name == key || (*scope == Scope::Prefix && key.starts_with(name))) {
            return Ok(true);
        }
        let after = self.writable.range::<[u8], _>((Bound::Excluded(key), Bound::Unbounded)).next();
        let neighbors = before.into_iter().chain(after).map(|(name, _)| &name[..]);
        let others = neighbors.chain(batch.iter().copied()).filter(|other| *other != key);
        for length in BTreeSet::from_iter(others.map(|other| common_prefix(key, other).len())) {
            if self.try_prefix(session, &key[..length]).await? {
                return Ok(true);
            }
        }
        let is_allowed = ask(session, Scope::Key, key).await?;
        if is_allowed {
            self.writable.insert(key.to_vec(), Scope::Key);
        }
        Ok(is_allowed)
    }

    /// Returns whether all keys with this prefix are writable, and records the verdict.
    pub(super) async fn try_prefix(&mut self, session: &Session, prefix: &[u8]) -> Result<bool, ClientError> {
        let from_prefix = (Bound::Included(prefix), Bound::Unbounded);
        let longer = self.denied.range::<[u8], _>(from_prefix).next();
        if longer.is_some_and(|denied| denied.starts_with(prefix)) {
            return Ok(false);
        }
        if !ask(session, Scope::Prefix, prefix).await? {
            self.denied.insert(prefix.to_vec());
            return Ok(false);
        }
        let names = self.writable.range::<[u8], _>(from_prefix).map(|(name, _)| name);
        for covered in Vec::from_iter(names.take_while(|name| name.starts_with(prefix)).cloned()) {
            self.writable.remove(&covered);
        }
        self.writable.insert(prefix.to_vec(), Scope::Prefix);
        Ok(true)
    }
}

/// Returns false only if the server denies the permission.
async fn ask(session: &Session, scope: Scope, name: &[u8]) -> Result<bool, ClientError> {
    let permission = match scope {
        Scope::Key => Permission::new(Access::Write, name),
        Scope::Prefix => Permission::new(Access::Write, Range::prefix(name)),
    };
    match session.client.check_permission(None, &permission).await {
        Ok(verdict) => Ok(verdict.allowed),
        // An older release or a proxy can reject the question, and accept the writes.
        Err(ClientError::Refused(_) | ClientError::Protocol(_)) => Ok(true),
        Err(error) => Err(error),
    }
}

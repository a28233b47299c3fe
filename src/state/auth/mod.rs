//! Users, roles and tokens. As in etcd, a user has the union of the permissions of its roles, and there are no deny rules.
//!
//! Reading order: [`command`] (log format), [`needs`] (required permissions), `rights` (granted permissions), `authorize` (authentication and
//! authorization), `change` (execution).
//!
//! *Invariants*
//! - A command is authorized by the state at its index. A rejection is an ordinary result, equal on all members.
//! - User and token IDs are never reused, so a recreated user inherits nothing.
//! - A derived token expires no later than its parent, and is deleted in the same command as its parent.
//! - Tokens and passwords are stored as hashes. The slow password hash is computed before the proposal.
//! - The records have their own table. Members compare its digest ([`AuthMeta`]).

mod accounts;
mod audit;
mod authorize;
mod change;
mod credentials;
mod permissions;
pub mod reader;
pub mod share;

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use imbl::{OrdMap, OrdSet};
use prost::Message;

pub use self::accounts::{Account, Accounts, Password, is_bcrypt};
pub use self::audit::AccountChange;
pub(super) use self::change::Moment;
pub use self::credentials::{Credentials, first_token, hash_of, hash_of_first_token, local_token_text, new_secret, token_text};
use self::permissions::PermissionSet;
pub(super) use self::permissions::Reach;
use super::error::StateError;
use super::log::auth_command::Permission;
pub use super::log::auth_outcome::{AuthDone, AuthError, Needed};
use super::log::level::decode_whole;
use super::log::needs::BuiltIn;
pub use super::log::{auth_command as command, needs};
use super::work;
use crate::store::{KvStore, Table, WriteBatch};

/// The user whose roles apply to requests without credentials.
pub const ANONYMOUS: &str = "anonymous";

const USER: u8 = b'u';
const ROLE: u8 = b'r';
const TOKEN: u8 = b't';

/// The authentication fields of the meta record, which members compare.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(super) struct AuthMeta {
    #[prost(bool, tag = "1")]
    pub(super) enabled: bool,
    /// Changes so far; see [`revision`](Self::revision).
    #[prost(uint64, tag = "2")]
    changes: u64,
    /// The last assigned IDs.
    #[prost(uint64, tag = "3")]
    last_user: u64,
    #[prost(uint64, tag = "4")]
    last_token: u64,
    /// Sum of the digests of all records, two halves of a `u128`.
    #[prost(fixed64, tag = "5")]
    digest_high: u64,
    #[prost(fixed64, tag = "6")]
    digest_low: u64,
}

impl AuthMeta {
    /// The auth revision: 1 before the first change.
    pub(super) fn revision(&self) -> u64 {
        self.changes + 1
    }

    /// Returns a value that changes with any record and with `enabled`.
    pub(super) fn stamp(&self) -> u64 {
        self.digest_low.wrapping_add(u64::from(self.enabled))
    }
}

#[derive(Clone, PartialEq, prost::Message)]
struct UserRecord {
    #[prost(uint64, tag = "1")]
    id: u64,
    /// Sorted.
    #[prost(string, repeated, tag = "2")]
    roles: Vec<String>,
    #[prost(bool, tag = "3")]
    certificate: bool,
    /// The auth revision of the last change.
    #[prost(uint64, tag = "4")]
    revision: u64,
    /// The password hash as a PHC string, or the bcrypt hash of a user from etcd. Empty if the user has no password.
    #[prost(string, tag = "5")]
    password: String,
    /// Identifies the password in commands, or 0. Allocated from the token IDs, so it is never reused.
    #[prost(uint64, tag = "6")]
    password_id: u64,
    /// A bcrypt hash of the same password, for snapshots in the format of etcd. Always empty before feature level 3.
    #[prost(string, tag = "7")]
    bcrypt: String,
}

#[derive(Clone, PartialEq, prost::Message)]
struct RoleRecord {
    #[prost(message, repeated, tag = "1")]
    permissions: Vec<Permission>,
    #[prost(uint64, tag = "2")]
    revision: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct TokenRecord {
    #[prost(uint64, tag = "1")]
    user: u64,
    #[prost(bytes = "bytes", tag = "2")]
    hash: Bytes,
    #[prost(string, tag = "3")]
    label: String,
    #[prost(uint64, tag = "4")]
    ttl_ms: u64,
    /// Expiry in milliseconds of cluster time, or 0 for none.
    #[prost(uint64, tag = "5")]
    ends_ms: u64,
    /// A login token. A password change revokes it.
    #[prost(bool, tag = "6")]
    is_login: bool,
    /// Use renews the TTL.
    #[prost(bool, tag = "7")]
    is_renewed: bool,
    /// The ID of the token or password from which this token is derived, or 0 if it is independent. Always 0 before feature level 3.
    #[prost(uint64, tag = "8")]
    parent: u64,
}

impl TokenRecord {
    fn is_over(&self, now_ms: u64) -> bool {
        self.ends_ms != 0 && self.ends_ms <= now_ms
    }

    /// Returns the time of creation or of the last renewal.
    fn begun_ms(&self) -> u64 {
        self.ends_ms.saturating_sub(self.ttl_ms)
    }
}

/// A user with the merged permissions of its roles.
#[derive(Debug, PartialEq)]
struct User {
    record: UserRecord,
    built_in: Vec<BuiltIn>,
    rights: PermissionSet,
}

impl User {
    fn has(&self, role: BuiltIn) -> bool {
        work::step();
        self.built_in.contains(&role)
    }
}

/// The authentication state. Clones share memory.
#[derive(Debug, Clone, Default)]
pub(super) struct Auth {
    pub(super) meta: AuthMeta,
    /// The encoded records of the table.
    records: OrdMap<Vec<u8>, Arc<[u8]>>,
    users: OrdMap<String, Arc<User>>,
    names: OrdMap<u64, String>,
    roles: OrdMap<String, Arc<RoleRecord>>,
    tokens: OrdMap<u64, Arc<TokenRecord>>,
    /// (user, token)
    owned: OrdSet<(u64, u64)>,
    /// (parent, token)
    derived: OrdSet<(u64, u64)>,
    /// (cluster time in ms, token)
    ends: OrdSet<(u64, u64)>,
    dirty: BTreeSet<Vec<u8>>,
    /// Keys of the records that the current command changed. An empty key means that `enabled` changed.
    touched: Vec<Vec<u8>>,
}

impl Auth {
    pub(super) fn load(store: &dyn KvStore, meta: Option<AuthMeta>) -> Result<Auth, StateError> {
        let mut auth = Auth {
            meta: meta.unwrap_or_default(),
            ..Auth::default()
        };
        let mut users: Vec<(String, UserRecord)> = Vec::new();
        super::tables::read_all(store, Table::Auth, &mut |key, record| {
            let (kind, name) = key.split_first()?;
            match *kind {
                USER => users.push((String::from_utf8(name.to_vec()).ok()?, decode_whole(record)?)),
                ROLE => drop(
                    auth.roles
                        .insert(String::from_utf8(name.to_vec()).ok()?, Arc::new(decode_whole(record)?)),
                ),
                TOKEN => auth.know_token(u64::from_be_bytes(name.try_into().ok()?), decode_whole(record)?),
                _ => return None,
            }
            auth.records.insert(key.to_vec(), record.into());
            Some(())
        })?;
        for (name, record) in users {
            auth.know_user(name, record);
        }
        Ok(auth)
    }

    /// Writes the changes since the last call. Returns whether there were any.
    pub(super) fn store(&mut self, batch: &mut WriteBatch) -> bool {
        let was_dirty = !self.dirty.is_empty();
        while let Some(key) = self.dirty.pop_first() {
            match self.records.get(&key) {
                Some(record) => batch.put(Table::Auth, key, record.clone()),
                None => batch.delete(Table::Auth, key),
            }
        }
        was_dirty
    }

    /// The record that follows `after`, for snapshots.
    pub(super) fn record_after(&self, after: Option<&[u8]>) -> Option<(Vec<u8>, Arc<[u8]>)> {
        let from = after.map_or_else(Vec::new, |key| [key, &[0]].concat());
        self.records.range(from..).next().map(|(key, record)| (key.clone(), record.clone()))
    }

    /// Stores or deletes a record and updates the digest.
    fn keep(&mut self, key: Vec<u8>, record: Option<Vec<u8>>) {
        let mut digest = u128::from(self.meta.digest_high) << 64 | u128::from(self.meta.digest_low);
        let old = match &record {
            Some(record) => self.records.insert(key.clone(), record.as_slice().into()),
            None => self.records.remove(&key),
        };
        if let Some(old) = old {
            digest = digest.wrapping_sub(digest_of(&key, &old));
        }
        if let Some(record) = record {
            digest = digest.wrapping_add(digest_of(&key, &record));
        }
        (self.meta.digest_high, self.meta.digest_low) = ((digest >> 64) as u64, digest as u64);
        self.touched.push(key.clone());
        self.dirty.insert(key);
    }

    fn know_user(&mut self, name: String, record: UserRecord) {
        let built_in = record.roles.iter().filter_map(|role| BuiltIn::named(role)).collect();
        let roles = record.roles.iter().filter_map(|role| self.roles.get(role));
        let rights = PermissionSet::of(roles.flat_map(|role| &role.permissions));
        self.names.insert(record.id, name.clone());
        let user = User { record, built_in, rights };
        self.users.insert(name, Arc::new(user));
    }

    fn know_token(&mut self, id: u64, record: TokenRecord) {
        self.owned.insert((record.user, id));
        if record.parent != 0 {
            self.derived.insert((record.parent, id));
        }
        if record.ends_ms != 0 {
            self.ends.insert((record.ends_ms, id));
        }
        self.tokens.insert(id, Arc::new(record));
    }

    fn tokens_of(&self, user: u64) -> impl Iterator<Item = (u64, &Arc<TokenRecord>)> {
        let owned = self.owned.range((user, 0)..).take_while(move |(owner, _)| *owner == user);
        owned.filter_map(|(_, id)| Some((*id, self.tokens.get(id)?)))
    }

    /// Returns the name of a user that exists.
    pub(super) fn name(&self, id: u64) -> Option<&str> {
        self.names.get(&id).map(String::as_str)
    }
}

fn record_key(kind: u8, name: &[u8]) -> Vec<u8> {
    [&[kind], name].concat()
}

fn digest_of(key: &[u8], record: &[u8]) -> u128 {
    let mut hasher = xxhash_rust::xxh3::Xxh3::new();
    hasher.update(&(key.len() as u64).to_le_bytes());
    hasher.update(key);
    hasher.update(record);
    hasher.digest128()
}

fn encoded(record: &impl Message) -> Option<Vec<u8>> {
    Some(record.encode_to_vec())
}

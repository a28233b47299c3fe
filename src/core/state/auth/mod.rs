//! Users, roles and tokens. As in etcd, a user has the union of the permissions of its roles, and there are no deny rules.
//!
//! Reading order: [`command`] (log format), [`needs`] (required permissions), `permissions` (granted permissions), `authorize` (authentication and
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
pub mod etcd_role_names;
mod permissions;
pub mod reader;
pub mod share;

use std::sync::Arc;

use bytes::Bytes;
use imbl::{OrdMap, OrdSet};
use parking_lot::Mutex;
use prost::Message;

pub use self::accounts::{Account, Accounts, Password, is_bcrypt};
pub use self::audit::{AUDIT_TARGET, AccountChange};
pub(super) use self::change::Moment;
pub use self::credentials::{Credentials, first_token, hash_of, hash_of_first_token, local_token_text, new_secret, token_text};
pub(super) use self::permissions::Reach;
use self::permissions::{PermissionSet, Rights};
use super::error::StateError;
use super::log::auth_command::Permission;
pub use super::log::auth_outcome::{AuthDone, AuthError, Needed};
use super::log::level::decode_whole;
use super::log::needs::BuiltIn;
pub use super::log::{auth_command as command, needs};
use super::work;
use crate::kv_store::{KvStore, Table, WriteBatch};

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

    /// Continues the IDs of tokens at `base`, so that the revocation of a lost token cannot hit another one.
    pub(super) fn move_token_ids(&mut self, base: u64) {
        // Without any credentials so far, the token in `auth.root_token_file` needs the ID 1.
        if self.last_token != 0 {
            self.last_token = base;
        }
    }

    /// Skips the auth revisions up to `revision`. They are the `ETag`s of users and roles.
    pub(super) fn raise_revision(&mut self, revision: u64) {
        self.changes = self.changes.max(revision);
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

/// A role. All its users share the merged permissions.
#[derive(Debug)]
struct Role {
    record: RoleRecord,
    set: Arc<PermissionSet>,
}

#[derive(Debug)]
struct User {
    record: UserRecord,
    built_in: Vec<BuiltIn>,
    /// Collected at the first check after a change of any role, and valid for this [`Auth::roles_digest`].
    rights: Mutex<Option<(u128, Rights)>>,
}

/// The number of a user's tokens.
#[derive(Debug, Clone, Copy, Default)]
struct TokenCount {
    all: usize,
    without_expiry: usize,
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
    roles: OrdMap<String, Arc<Role>>,
    /// Sum of the digests of all role records.
    roles_digest: u128,
    /// (role, user)
    holders: OrdSet<(String, u64)>,
    /// The administrators that have a password or a token without expiry.
    admins_with_secret: OrdSet<u64>,
    admins_with_certificate: OrdSet<u64>,
    token_counts: OrdMap<u64, TokenCount>,
    tokens: OrdMap<u64, Arc<TokenRecord>>,
    /// (user, token)
    owned: OrdSet<(u64, u64)>,
    /// (parent, token)
    derived: OrdSet<(u64, u64)>,
    /// (cluster time in ms, token)
    ends: OrdSet<(u64, u64)>,
    dirty: OrdSet<Vec<u8>>,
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
                ROLE => {
                    auth.know_role(String::from_utf8(name.to_vec()).ok()?, decode_whole(record)?);
                    auth.roles_digest = auth.roles_digest.wrapping_add(digest_of(key, record));
                }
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
        while let Some(key) = self.dirty.remove_min() {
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
        let old = match &record {
            Some(record) => self.records.insert(key.clone(), record.as_slice().into()),
            None => self.records.remove(&key),
        };
        let digest = |record: Option<&[u8]>| record.map_or(0, |record| digest_of(&key, record));
        let change = digest(record.as_deref()).wrapping_sub(digest(old.as_deref()));
        if key.first() == Some(&ROLE) {
            self.roles_digest = self.roles_digest.wrapping_add(change);
        }
        let digest = (u128::from(self.meta.digest_high) << 64 | u128::from(self.meta.digest_low)).wrapping_add(change);
        (self.meta.digest_high, self.meta.digest_low) = ((digest >> 64) as u64, digest as u64);
        self.touched.push(key.clone());
        self.dirty.insert(key);
    }

    fn know_role(&mut self, name: String, record: RoleRecord) {
        let set = Arc::new(PermissionSet::of(record.permissions.iter()));
        self.roles.insert(name, Arc::new(Role { record, set }));
    }

    fn know_user(&mut self, name: String, record: UserRecord) {
        let (id, old) = (record.id, self.users.get(&name).cloned());
        let old_roles = old.as_ref().map_or(&[][..], |old| &old.record.roles);
        for role in old_roles.iter().filter(|role| record.roles.binary_search(role).is_err()) {
            self.holders.remove(&(role.clone(), id));
        }
        for role in record.roles.iter().filter(|role| old_roles.binary_search(role).is_err()) {
            self.holders.insert((role.clone(), id));
        }
        let user = User {
            built_in: record.roles.iter().filter_map(|role| BuiltIn::named(role)).collect(),
            record,
            rights: Mutex::new(None),
        };
        self.names.insert(id, name.clone());
        self.users.insert(name, Arc::new(user));
        self.note_admin(id);
    }

    fn forget_user(&mut self, name: &str) {
        let Some(user) = self.users.remove(name) else { return };
        for role in &user.record.roles {
            self.holders.remove(&(role.clone(), user.record.id));
        }
        self.names.remove(&user.record.id);
        self.note_admin(user.record.id);
    }

    /// Updates the sets of administrators after a change of a user or its tokens.
    fn note_admin(&mut self, id: u64) {
        let user = self.name(id).and_then(|name| self.users.get(name));
        let admin = user.filter(|user| user.has(BuiltIn::Root)).map(|user| &user.record);
        let has_secret = admin.is_some_and(|admin| admin.password_id != 0 || self.token_count(id).without_expiry > 0);
        let has_certificate = admin.is_some_and(|admin| admin.certificate);
        for (admins, is_one) in [
            (&mut self.admins_with_secret, has_secret),
            (&mut self.admins_with_certificate, has_certificate),
        ] {
            match is_one {
                true => admins.insert(id),
                false => admins.remove(&id),
            };
        }
    }

    /// Returns the permissions of a user's roles.
    fn rights(&self, user: &User) -> Rights {
        let mut cached = user.rights.lock();
        cached.take_if(|(digest, _)| *digest != self.roles_digest);
        let collect = || {
            let roles = user.record.roles.iter().filter_map(|role| self.roles.get(role));
            let rights = Rights::of(roles.map(|role| (&role.record.permissions[..], &role.set)).collect());
            (self.roles_digest, rights)
        };
        cached.get_or_insert_with(collect).1.clone()
    }

    fn know_token(&mut self, id: u64, record: TokenRecord) {
        self.forget_token(id);
        self.owned.insert((record.user, id));
        if record.parent != 0 {
            self.derived.insert((record.parent, id));
        }
        if record.ends_ms != 0 {
            self.ends.insert((record.ends_ms, id));
        }
        let count = self.token_counts.entry(record.user).or_default();
        count.all += 1;
        count.without_expiry += usize::from(record.ends_ms == 0);
        self.note_admin(record.user);
        self.tokens.insert(id, Arc::new(record));
    }

    /// Returns whether the token existed.
    fn forget_token(&mut self, id: u64) -> bool {
        let Some(token) = self.tokens.remove(&id) else { return false };
        self.owned.remove(&(token.user, id));
        self.derived.remove(&(token.parent, id));
        self.ends.remove(&(token.ends_ms, id));
        if let Some(mut count) = self.token_counts.remove(&token.user).filter(|count| count.all > 1) {
            count.all -= 1;
            count.without_expiry -= usize::from(token.ends_ms == 0);
            self.token_counts.insert(token.user, count);
        }
        self.note_admin(token.user);
        true
    }

    fn token_count(&self, user: u64) -> TokenCount {
        self.token_counts.get(&user).copied().unwrap_or_default()
    }

    fn tokens_of(&self, user: u64) -> impl Iterator<Item = (u64, &Arc<TokenRecord>)> {
        let owned = self.owned.range((user, 0)..).take_while(move |(owner, _)| *owner == user);
        owned
            .inspect(|_| work::step())
            .filter_map(|(_, id)| Some((*id, self.tokens.get(id)?)))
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

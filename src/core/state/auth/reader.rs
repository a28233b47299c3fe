//! Read access to the authentication state: permission checks and listings.

use std::sync::Arc;

use super::authorize::Principal;
use super::credentials::Proof;
use super::{Credentials, RoleRecord, TokenRecord, User};
use crate::kv_store::Table;
use crate::state::log::auth_command::{CallerId, Permission, PermissionType};
use crate::state::log::auth_outcome::AuthError;
use crate::state::log::command::KeySpan;
use crate::state::log::needs::{BuiltIn, Need};
use crate::state::log::outcome::CommandError;
use crate::state::read::reader::StateReader;
use crate::state::tables::idempotency::{is_answer_to, own_key};
use crate::state::work;

/// A user, without its password hash.
#[derive(Debug, Clone, PartialEq)]
pub struct UserInfo {
    pub name: String,
    /// Role names, sorted.
    pub roles: Vec<String>,
    /// Whether client certificates with this name authenticate the user.
    pub certificate: bool,
    /// The auth revision of the last change.
    pub revision: u64,
}

#[derive(Debug, Clone, PartialEq)]
pub struct RoleInfo {
    pub name: String,
    pub permissions: Vec<Permission>,
    /// The auth revision of the last change, or 0 for a built-in role.
    pub revision: u64,
}

/// A token, without its secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TokenInfo {
    pub id: u64,
    /// The owner.
    pub user: String,
    /// The description.
    pub label: String,
    /// The granted TTL, or 0 for no expiry.
    pub ttl_ms: u64,
    /// Expiry in cluster time, or 0 for none.
    pub ends_ms: u64,
}

/// A stored password hash. Does not implement `Debug`, so that it cannot be logged.
#[derive(Clone)]
pub struct KnownPassword {
    /// The user ID.
    pub user: u64,
    /// The unique password ID.
    pub id: u64,
    /// A PHC string or a bcrypt hash.
    pub hash: String,
    /// Whether a bcrypt hash of the password is stored.
    pub has_bcrypt: bool,
}

impl StateReader {
    /// Returns whether authentication is enabled, and the auth revision.
    pub fn auth(&self) -> (bool, u64) {
        self.shared
            .with(|published| (published.auth.meta.enabled, published.auth.meta.revision()))
    }

    /// Authenticates the credentials and checks the requirements from `needs`. Always succeeds if authentication is disabled.
    ///
    /// # Errors
    /// An [`AuthError`], or `LeaseNotFound` for an inaccessible lease.
    pub fn authorize(
        &self,
        credentials: Option<&Credentials>,
        needs: impl FnOnce(&mut dyn FnMut(Need<'_>) -> Result<(), CommandError>) -> Result<(), CommandError>,
    ) -> Result<CallerId, CommandError> {
        self.shared.with(|published| {
            let (auth, now_ms) = (&published.auth, published.meta.cluster_time_ms);
            if !auth.meta.enabled {
                return Ok(CallerId::default());
            }
            let Some(credentials) = credentials else {
                let nobody = CallerId::default();
                auth.check_all(&auth.who(nobody, now_ms)?, &published.leases, needs)?;
                return Ok(nobody);
            };
            let known = auth.recognize(credentials, now_ms)?;
            auth.check_all(&Principal::User(&known.user), &published.leases, needs)?;
            Ok(known.caller)
        })
    }

    /// Returns the name of the user that the credentials authenticate.
    ///
    /// # Errors
    /// The credentials are missing or invalid.
    pub fn user_of(&self, credentials: Option<&Credentials>) -> Result<String, AuthError> {
        self.shared.with(|published| {
            let caller = published.auth.authenticate_caller(credentials, published.meta.cluster_time_ms)?;
            let name = published.auth.name(caller.user);
            name.map(str::to_owned).ok_or(AuthError::NoCredentials)
        })
    }

    /// Returns the name of the user with this ID.
    pub fn user_name(&self, id: u64) -> Option<String> {
        self.shared.with(|published| published.auth.name(id).map(str::to_owned))
    }

    /// Returns the password record of a user.
    pub fn password_of(&self, name: &str) -> Option<KnownPassword> {
        self.shared.with(|published| {
            let record = &published.auth.users.get(name)?.record;
            (record.password_id != 0).then(|| KnownPassword {
                user: record.id,
                id: record.password_id,
                hash: record.password.clone(),
                has_bcrypt: record.bcrypt_hash().is_some(),
            })
        })
    }

    /// Returns the ID of the token if using it renews its TTL.
    pub fn renewed_token(&self, credentials: &Credentials) -> Option<u64> {
        let Proof::Token(id, _) = credentials.proof else { return None };
        if let Some(known) = credentials.known.0.lock().as_ref() {
            return known.is_renewed.then_some(id);
        }
        self.shared
            .with(|published| published.auth.tokens.get(&id).is_some_and(|token| token.is_renewed))
            .then_some(id)
    }

    /// Returns whether a user has a permission on a whole key range, or `None` if the user does not exist.
    pub fn may(&self, user: &str, access: PermissionType, span: &KeySpan) -> Option<bool> {
        self.shared.with(|published| {
            let user = published.auth.users.get(user)?;
            Some(user.has(BuiltIn::Root) || published.auth.rights(user).allow(access, &span.into()))
        })
    }

    /// Lists all users, sorted by name.
    pub fn users(&self) -> Vec<UserInfo> {
        let auth = self.shared.with(|published| published.auth.clone());
        auth.users.iter().map(|(name, user)| describe(name, user)).collect()
    }

    pub fn user(&self, name: &str) -> Option<UserInfo> {
        self.shared
            .with(|published| published.auth.users.get(name).map(|user| describe(name, user)))
    }

    /// Lists all roles, built-in roles first.
    pub fn roles(&self) -> Vec<RoleInfo> {
        let auth = self.shared.with(|published| published.auth.clone());
        let made = auth.roles.iter().filter(|(name, _)| BuiltIn::named(name).is_none());
        let made = made.map(|(name, role)| describe_role(name, &role.record));
        BuiltIn::ALL.into_iter().map(built_in).chain(made).collect()
    }

    pub fn role(&self, name: &str) -> Option<RoleInfo> {
        if let Some(role) = BuiltIn::named(name) {
            return Some(built_in(role));
        }
        let role = self.shared.with(|published| published.auth.roles.get(name).cloned())?;
        Some(describe_role(name, &role.record))
    }

    /// Returns whether a role was created. A built-in role exists without that.
    pub fn is_role_defined(&self, name: &str) -> bool {
        self.shared.with(|published| published.auth.roles.contains_key(name))
    }

    /// Returns the granted TTL of a token in milliseconds, or 0 if the token does not expire.
    pub fn token_ttl(&self, id: u64) -> Option<u64> {
        self.shared
            .with(|published| published.auth.tokens.get(&id).map(|token| token.ttl_ms))
    }

    /// Lists the tokens of one user or of all users, sorted by ID.
    pub fn tokens(&self, of: Option<&str>) -> Vec<TokenInfo> {
        let auth = self.shared.with(|published| published.auth.clone());
        let describe = |(id, token): (u64, &Arc<TokenRecord>)| {
            work::step();
            TokenInfo {
                id,
                user: auth.name(token.user).unwrap_or_default().to_owned(),
                label: token.label.clone(),
                ttl_ms: token.ttl_ms,
                ends_ms: token.ends_ms,
            }
        };
        match of.map(|name| auth.users.get(name)) {
            None => auth.tokens.iter().map(|(id, token)| describe((*id, token))).collect(),
            Some(user) => user.iter().flat_map(|user| auth.tokens_of(user.record.id)).map(describe).collect(),
        }
    }

    /// After authentication was disabled, returns the per-user key under which this request's result was stored before.
    pub fn stored_result_key(&self, key: &str, fingerprint: &[u8]) -> Option<String> {
        // Try all owners of the key: disabling authentication may have revoked the caller's credentials.
        let owners: Vec<CallerId> = self.shared.with(|published| match published.auth.meta.enabled {
            true => Vec::new(),
            false => published.record_owners.of(key).collect(),
        });
        let mut keys = owners.into_iter().map(|owner| own_key(key, Some(owner)).into_owned());
        let is_answered = |key: &String| {
            let record = self.shared.store.get(Table::Idempotency, key.as_bytes());
            record.is_ok_and(|record| record.is_some_and(|record| is_answer_to(fingerprint, &record)))
        };
        keys.find(is_answered)
    }

    /// Returns the cluster time (ms) of the next token expiry.
    pub fn next_token_end(&self) -> Option<u64> {
        self.shared
            .with(|published| published.auth.ends.get_min().map(|(ends_ms, _)| *ends_ms))
    }
}

fn describe(name: &str, user: &User) -> UserInfo {
    UserInfo {
        name: name.to_owned(),
        roles: user.record.roles.clone(),
        certificate: user.record.certificate,
        revision: user.record.revision,
    }
}

fn describe_role(name: &str, role: &RoleRecord) -> RoleInfo {
    RoleInfo {
        name: name.to_owned(),
        permissions: role.permissions.clone(),
        revision: role.revision,
    }
}

fn built_in(role: BuiltIn) -> RoleInfo {
    describe_role(role.name(), &RoleRecord::default())
}

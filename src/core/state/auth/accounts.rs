//! All users and roles as one value, for the exchange with etcd.

use std::collections::BTreeMap;

use super::{Auth, UserRecord};
use crate::state::log::auth_command::{Permission, PutRole, PutUser, RoleNames};
use crate::state::log::auth_outcome::AuthError;

/// The authentication state without tokens.
#[derive(Clone, Default, PartialEq)]
pub struct Accounts {
    /// Whether authentication is enabled.
    pub is_enabled: bool,
    /// The auth revision.
    pub revision: u64,
    /// Sorted by name.
    pub users: Vec<Account>,
    /// The permissions by role name. Built-in roles may be absent.
    pub roles: BTreeMap<String, Vec<Permission>>,
}

/// A user. Does not implement `Debug`, so that its hash cannot be logged.
#[derive(Clone, PartialEq)]
pub struct Account {
    pub name: String,
    /// Role names.
    pub roles: Vec<String>,
    /// Whether client certificates with this name authenticate the user.
    pub certificate: bool,
    pub password: Password,
}

/// The password of an [`Account`].
#[derive(Clone, PartialEq, Eq)]
pub enum Password {
    /// The user has no password.
    None,
    /// The bcrypt hash of the password.
    Bcrypt(String),
    /// The password has no bcrypt hash.
    Other,
}

/// Returns whether a password hash has the format of bcrypt.
pub fn is_bcrypt(hash: &str) -> bool {
    hash.len() == 60 && ["$2a$", "$2b$", "$2y$"].iter().any(|prefix| hash.starts_with(prefix))
}

impl UserRecord {
    /// Returns the bcrypt hash of the password, if there is one.
    pub(super) fn bcrypt_hash(&self) -> Option<&String> {
        [&self.bcrypt, &self.password].into_iter().find(|hash| is_bcrypt(hash))
    }
}

impl Auth {
    pub(in crate::state) fn accounts(&self) -> Accounts {
        let users = self.users.iter().map(|(name, user)| Account {
            name: name.clone(),
            roles: user.record.roles.clone(),
            certificate: user.record.certificate,
            password: match user.record.bcrypt_hash() {
                Some(hash) => Password::Bcrypt(hash.clone()),
                None if user.record.password_id == 0 => Password::None,
                None => Password::Other,
            },
        });
        let roles = self
            .roles
            .iter()
            .map(|(name, role)| (name.clone(), role.record.permissions.clone()));
        Accounts {
            is_enabled: self.meta.enabled,
            revision: self.meta.revision(),
            users: users.collect(),
            roles: roles.collect(),
        }
    }

    /// Creates the users and roles with the checks of the corresponding commands.
    pub(in crate::state) fn from_accounts(accounts: &Accounts) -> Result<Auth, AuthError> {
        let mut auth = Auth::default();
        for (name, permissions) in &accounts.roles {
            auth.put_role(&PutRole {
                name: name.clone(),
                permissions: permissions.clone(),
                conditions: None,
            })?;
        }
        for user in &accounts.users {
            auth.put_user(&PutUser {
                name: user.name.clone(),
                roles: Some(RoleNames { names: user.roles.clone() }),
                certificate: Some(user.certificate),
                password: match &user.password {
                    Password::Bcrypt(hash) => Some(hash.clone()),
                    Password::None | Password::Other => None,
                },
                ..PutUser::default()
            })?;
        }
        auth.meta.enabled = accounts.is_enabled;
        auth.meta.changes = auth.meta.changes.max(accounts.revision.saturating_sub(1));
        auth.touched.clear();
        Ok(auth)
    }
}

//! Converts users and roles between metcd and etcd.
//!
//! *Invariants*
//! - A conversion never disables authentication and never adds a permission.
//! - Each user that loses its credentials or changes its meaning is named in a warning.

use std::collections::BTreeMap;

use bytes::Bytes;
use metcd_core::state::auth::command::{Permission, PermissionType};
use metcd_core::state::auth::needs::BuiltIn;
use metcd_core::state::auth::{ANONYMOUS, Account, Accounts, Password, etcd_role_names, is_bcrypt};
use metcd_core::state::command::KeySpan;

use super::schema::{PermissionRecord, RoleRecord, UserOptions, UserRecord};

/// The smallest key, and etcd's notation for a range without an upper bound.
const ZERO: Bytes = Bytes::from_static(b"\0");
/// Number of names that a warning lists.
const LISTED_NAMES: usize = 20;

/// The content of etcd's authentication buckets. Users and roles are sorted by name.
#[derive(Clone, Default)]
pub(super) struct EtcdAccounts {
    pub(super) is_enabled: bool,
    pub(super) revision: u64,
    pub(super) users: Vec<UserRecord>,
    pub(super) roles: Vec<RoleRecord>,
    pub(super) warnings: Vec<String>,
}

/// Converts the accounts of metcd.
pub(super) fn to_etcd(accounts: Accounts) -> Result<EtcdAccounts, NoAdministrator> {
    let (mut users, roles, mut warnings) = (accounts.users, accounts.roles, Vec::new());
    if let Some(at) = users.iter().position(|user| user.name == ANONYMOUS) {
        users.remove(at);
        warnings.push(format!(
            "the user `{ANONYMOUS}` is omitted, because etcd has no permissions for requests without credentials"
        ));
    }
    let administrators = || {
        users
            .iter()
            .filter(|user| user.roles.iter().any(|role| role == BuiltIn::Root.name()))
    };
    if accounts.is_enabled && !administrators().any(|user| matches!(user.password, Password::Bcrypt(_))) {
        if !administrators().any(uses_only_certificates) {
            return Err(NoAdministrator);
        }
        warnings.push("administrators of the restored etcd need a client certificate: start etcd with --client-cert-auth".to_owned());
    }
    let needs_password = |user: &&Account| !matches!(user.password, Password::Bcrypt(_)) && !uses_only_certificates(user);
    if let Some(names) = list(users.iter().filter(needs_password).map(|user| &user.name)) {
        warnings.push(format!(
            "these users need new passwords in the restored etcd, because they have no bcrypt hash (auth.store_bcrypt): {names}"
        ));
    }
    let is_replaced = |role: &String| {
        let own_role = etcd_role_names::stored(role);
        BuiltIn::named(role).is_some() && own_role != *role && roles.contains_key(&own_role)
    };
    for user in &mut users {
        // A built-in role has no permissions in etcd, and must not get those of the role with its name.
        user.roles.retain(|role| !is_replaced(role));
        user.roles = etcd_role_names::shown(&user.roles);
    }
    let rename = |(name, permissions): (String, Vec<Permission>)| (etcd_role_names::in_etcd(&name).to_owned(), permissions);
    let mut roles: BTreeMap<_, _> = roles.into_iter().map(rename).collect();
    // Built-in roles have no record in metcd.
    for role in users.iter().flat_map(|user| &user.roles) {
        roles.entry(role.clone()).or_default();
    }
    Ok(EtcdAccounts {
        is_enabled: accounts.is_enabled,
        revision: accounts.revision,
        users: users.into_iter().map(user_to_etcd).collect(),
        roles: roles.into_iter().map(role_to_etcd).collect(),
        warnings,
    })
}

fn uses_only_certificates(user: &Account) -> bool {
    user.certificate && user.password == Password::None
}

fn user_to_etcd(user: Account) -> UserRecord {
    let no_password = uses_only_certificates(&user);
    UserRecord {
        name: user.name,
        password: match user.password {
            Password::Bcrypt(hash) => hash.into_bytes(),
            Password::None | Password::Other => Vec::new(),
        },
        roles: user.roles,
        options: Some(UserOptions { no_password }),
    }
}

fn role_to_etcd((name, permissions): (String, Vec<Permission>)) -> RoleRecord {
    let convert = |Permission { access, span }| {
        let span = KeySpan {
            start: Ord::max(span.start, ZERO),
            end: span.end,
        };
        (!is_empty(&span)).then(|| PermissionRecord {
            access,
            range_end: if span.is_single() { Bytes::new() } else { span.end.unwrap_or(ZERO) },
            key: span.start,
        })
    };
    let mut permissions: Vec<_> = permissions.into_iter().filter_map(convert).collect();
    permissions.sort_by(|one, other| one.key.cmp(&other.key));
    RoleRecord { name, permissions }
}

/// Converts the accounts of etcd. Returns them with the warnings.
pub(super) fn from_etcd(etcd: EtcdAccounts) -> (Accounts, Vec<String>) {
    let mut warnings = etcd.warnings;
    let root = BuiltIn::Root.name();
    // etcd grants the role `root` without a record.
    let mut names = BTreeMap::from([(root.to_owned(), root.to_owned())]);
    let mut roles = BTreeMap::new();
    for role in &etcd.roles {
        let name = etcd_role_names::stored(&role.name);
        if name != role.name {
            warnings.push(format!(
                "the role `{}` is renamed to `{name}`, because metcd reserves that name. It keeps its name in the etcd API",
                role.name
            ));
        }
        let permissions = role.permissions.iter().filter(|_| name != root).filter_map(permission_from_etcd);
        roles.insert(name.clone(), permissions.collect());
        names.insert(role.name.clone(), name);
    }
    let (mut users, mut without_hash) = (Vec::new(), Vec::new());
    for user in etcd.users {
        if user.name == ANONYMOUS {
            warnings.push(format!(
                "the user `{ANONYMOUS}` is omitted, because metcd would grant its roles to requests without credentials: create a user with another name"
            ));
            continue;
        }
        let has_password = !user.options.is_some_and(|options| options.no_password);
        let hash = String::from_utf8(user.password).ok().filter(|hash| has_password && is_bcrypt(hash));
        if has_password && hash.is_none() {
            without_hash.push(user.name.clone());
        }
        users.push(Account {
            name: user.name,
            roles: user.roles.iter().filter_map(|role| names.get(role).cloned()).collect(),
            // In etcd, every user can authenticate with a client certificate.
            certificate: true,
            password: hash.map_or(Password::None, Password::Bcrypt),
        });
    }
    if let Some(names) = list(without_hash.iter()) {
        warnings.push(format!(
            "these users need new passwords, because the file has no bcrypt hash for them: {names}"
        ));
    }
    let accounts = Accounts {
        is_enabled: etcd.is_enabled,
        revision: etcd.revision,
        users,
        roles,
    };
    (accounts, warnings)
}

/// Returns `None` if the permission grants nothing.
fn permission_from_etcd(permission: &PermissionRecord) -> Option<Permission> {
    let access = PermissionType::try_from(permission.access).ok()? as i32;
    let start = permission.key.clone();
    let span = match &permission.range_end {
        end if end.is_empty() => KeySpan::single(&start),
        end => KeySpan {
            start,
            end: (*end != ZERO).then(|| end.clone()),
        },
    };
    (!is_empty(&span)).then_some(Permission { access, span })
}

fn is_empty(span: &KeySpan) -> bool {
    span.end.as_ref().is_some_and(|end| *end <= span.start || *end == ZERO)
}

/// Joins the first names. Returns `None` if there are none.
fn list<'a>(mut names: impl Iterator<Item = &'a String>) -> Option<String> {
    let listed: Vec<String> = names
        .by_ref()
        .take(LISTED_NAMES)
        .map(|name| name.escape_debug().to_string())
        .collect();
    match names.count() {
        0 => (!listed.is_empty()).then(|| listed.join(", ")),
        more => Some(format!("{} and {more} more", listed.join(", "))),
    }
}

/// Authentication is enabled, and no administrator could authenticate in the restored etcd.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "restored users would need new passwords, and no administrator could log in to set them: etcd verifies only bcrypt hashes, and no \
     user with the role root has one. Set auth.store_bcrypt = true on all members, then set the password of root or log in with it, or use `metcd \
     snapshot save`"
)]
pub struct NoAdministrator;

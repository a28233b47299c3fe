//! Changes of etcd's users and roles, and the permission checks that etcd makes when it applies an entry.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;

use super::request::{Caller, UserChange};
use super::spans::{Span, Spans};
use crate::etcd_proto::authpb::Permission;
use crate::etcd_proto::authpb::permission::Type;
use crate::snapshot::etcd::accounts::EtcdAccounts;
use crate::snapshot::etcd::schema::{PermissionRecord, RoleRecord, UserOptions, UserRecord};

const ROOT: &str = "root";
/// The default of etcd's `--bcrypt-cost`. The fuzzer needs the minimum.
const BCRYPT_COST: u32 = if cfg!(feature = "fuzzing") { 4 } else { 10 };

/// The keys that a caller can read and write.
pub(super) enum Rights {
    All,
    Only { read: Spans, write: Spans },
}

impl Rights {
    pub(super) fn can_read(&self, span: &Span) -> bool {
        match self {
            Rights::All => true,
            Rights::Only { read, .. } => read.covers(span),
        }
    }

    pub(super) fn can_write(&self, span: &Span) -> bool {
        match self {
            Rights::All => true,
            Rights::Only { write, .. } => write.covers(span),
        }
    }
}

impl EtcdAccounts {
    fn user_at(&self, name: &str) -> Result<usize, usize> {
        self.users.binary_search_by(|user| user.name.as_str().cmp(name))
    }

    fn role_at(&self, name: &str) -> Result<usize, usize> {
        self.roles.binary_search_by(|role| role.name.as_str().cmp(name))
    }

    fn user_mut(&mut self, name: &str) -> Option<&mut UserRecord> {
        self.user_at(name).ok().map(|at| &mut self.users[at])
    }

    fn permissions_mut(&mut self, role: &str) -> Option<&mut Vec<PermissionRecord>> {
        self.role_at(role).ok().map(|at| &mut self.roles[at].permissions)
    }

    fn roles_of(&self, user: &str) -> &[String] {
        self.user_at(user).map_or(&[], |at| &self.users[at].roles)
    }

    fn has_root_role(&self, user: &str) -> bool {
        self.roles_of(user).iter().any(|role| role == ROOT)
    }

    pub(super) fn is_administrator(&self, caller: &Caller) -> bool {
        !self.is_enabled || self.has_root_role(&caller.user)
    }

    /// A caller that was authenticated before the last change of the users has no rights.
    pub(super) fn rights(&self, caller: &Caller) -> Rights {
        let is_current = caller.revision >= self.revision.max(1);
        if !self.is_enabled || (is_current && self.has_root_role(&caller.user)) {
            return Rights::All;
        }
        let spans = |access: Type| {
            let roles = self.roles_of(&caller.user).iter().filter(|_| is_current);
            let permissions = roles
                .filter_map(|role| self.role_at(role).ok())
                .flat_map(|at| &self.roles[at].permissions);
            let granted = permissions.filter(|permission| [access as i32, Type::Readwrite as i32].contains(&permission.access));
            Spans::union(
                granted
                    .map(|permission| Span::new(&permission.key, &permission.range_end))
                    .collect(),
            )
        };
        Rights::Only {
            read: spans(Type::Read),
            write: spans(Type::Write),
        }
    }

    /// Applies a change, unless etcd rejects it.
    pub(super) fn apply(&mut self, change: UserChange, caller: &Caller) {
        if self.is_administrator(caller) && self.change(change, caller).is_some() {
            self.revision += 1;
        }
    }

    /// Returns `None` if the revision stays.
    pub(super) fn change(&mut self, change: UserChange, caller: &Caller) -> Option<()> {
        let is_protected = |names: &[&String]| self.is_enabled && names.iter().all(|name| *name == ROOT);
        match change {
            UserChange::Enable(_) => {
                self.is_enabled |= self.has_root_role(ROOT);
                return None;
            }
            UserChange::Disable(_) => std::mem::take(&mut self.is_enabled).then_some(())?,
            UserChange::DeleteUser(request) if is_protected(&[&request.name]) => return None,
            UserChange::RevokeRole(request) if is_protected(&[&request.name, &request.role]) => return None,
            UserChange::DeleteRole(request) if is_protected(&[&request.role]) => return None,
            UserChange::AddUser(request) => {
                let at = self.user_at(&request.name).err().filter(|_| !request.name.is_empty())?;
                let no_password = request.options.is_some_and(|options| options.no_password);
                let user = UserRecord {
                    password: stored_password(no_password, &request.password, &request.hashed_password, caller)?,
                    name: request.name,
                    roles: Vec::new(),
                    options: Some(UserOptions { no_password }),
                };
                self.users.insert(at, user);
            }
            UserChange::DeleteUser(request) => drop(self.users.remove(self.user_at(&request.name).ok()?)),
            UserChange::ChangePassword(request) => {
                let user = self.user_mut(&request.name)?;
                let no_password = user.options.as_ref().is_some_and(|options| options.no_password);
                user.password = stored_password(no_password, &request.password, &request.hashed_password, caller)?;
            }
            UserChange::GrantRole(request) => {
                (request.role == ROOT || self.role_at(&request.role).is_ok()).then_some(())?;
                let roles = &mut self.user_mut(&request.user)?.roles;
                roles.insert(roles.binary_search(&request.role).err()?, request.role);
            }
            UserChange::RevokeRole(request) => remove(&mut self.user_mut(&request.name)?.roles, |role| *role == request.role)?,
            UserChange::AddRole(request) => {
                let at = self.role_at(&request.name).err().filter(|_| !request.name.is_empty())?;
                let (name, permissions) = (request.name, Vec::new());
                self.roles.insert(at, RoleRecord { name, permissions });
            }
            UserChange::DeleteRole(request) => {
                self.roles.remove(self.role_at(&request.role).ok()?);
                for user in &mut self.users {
                    user.roles.retain(|role| *role != request.role);
                }
            }
            UserChange::GrantPermission(request) => grant(self.permissions_mut(&request.name)?, request.perm?)?,
            UserChange::RevokePermission(request) => remove(self.permissions_mut(&request.role)?, |permission| {
                permission.key == request.key && permission.range_end == request.range_end
            })?,
        }
        Some(())
    }
}

/// Returns `None` if no item matches.
fn remove<T>(items: &mut Vec<T>, matches: impl Fn(&T) -> bool) -> Option<()> {
    let before = items.len();
    items.retain(|item| !matches(item));
    (items.len() < before).then_some(())
}

/// As in etcd, only the first permission with the same key can be replaced.
fn grant(permissions: &mut Vec<PermissionRecord>, Permission { perm_type, key, range_end }: Permission) -> Option<()> {
    (!key.is_empty() && (matches!(&range_end[..], [] | [0]) || key < range_end)).then_some(())?;
    let (first, end) = (
        permissions.partition_point(|other| other.key < key),
        permissions.partition_point(|other| other.key <= key),
    );
    match permissions
        .get_mut(first)
        .filter(|old| old.key == key && old.range_end == range_end)
    {
        Some(old) => old.access = perm_type,
        None => {
            let access = perm_type;
            permissions.insert(end, PermissionRecord { access, key, range_end });
        }
    }
    Some(())
}

/// The entries of etcd 3.4 have the password instead of its hash. The salt follows from the request, so that all members get one hash.
fn stored_password(no_password: bool, password: &str, encoded_hash: &str, caller: &Caller) -> Option<Vec<u8>> {
    if no_password {
        return Some(Vec::new());
    }
    if !encoded_hash.is_empty() {
        return BASE64_STANDARD.decode(encoded_hash).ok();
    }
    let salt = *blake3::hash(&caller.request_id.to_le_bytes()).as_bytes().first_chunk()?;
    let hash = bcrypt::hash_with_salt(password, BCRYPT_COST, salt).ok()?;
    Some(hash.format_for_version(bcrypt::Version::TwoA).into_bytes())
}

//! Log format of callers and of changes to users, roles and tokens. Requires feature level 2.

use bytes::Bytes;

use super::keys::{Conditions, KeySpan};

/// The caller of a command. Uses IDs, because a name may belong to a different user when the command is applied.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct CallerId {
    /// The user ID, or 0 for a request without credentials.
    #[prost(uint64, tag = "1")]
    pub user: u64,
    /// The ID of the token or password that authenticated the user, or 0 for a client certificate.
    #[prost(uint64, tag = "2")]
    pub token: u64,
    /// The caller presented the `admin-token` of the proposing member and has all permissions.
    #[prost(bool, tag = "3")]
    pub is_local: bool,
}

impl CallerId {
    /// Returns the caller that uses the admin token from the data directory.
    pub fn local() -> CallerId {
        CallerId {
            is_local: true,
            ..CallerId::default()
        }
    }

    /// Returns whether a client certificate authenticated the user. Requires feature level 3.
    pub(crate) fn is_certificate(&self) -> bool {
        self.user != 0 && self.token == 0
    }
}

/// A change of users, roles or tokens.
#[derive(Clone, PartialEq, prost::Message)]
pub struct AuthCommand {
    /// The change.
    #[prost(oneof = "AuthChange", tags = "1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12")]
    pub change: Option<AuthChange>,
}

/// The kinds of change.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum AuthChange {
    /// Enables or disables authentication.
    #[prost(bool, tag = "1")]
    Enable(bool),
    /// Creates or updates a user.
    #[prost(message, tag = "2")]
    PutUser(PutUser),
    /// Deletes a user and revokes its tokens.
    #[prost(message, tag = "3")]
    DeleteUser(DeleteNamed),
    /// Creates or updates a role.
    #[prost(message, tag = "4")]
    PutRole(PutRole),
    /// Deletes a role and revokes it from all users.
    #[prost(message, tag = "5")]
    DeleteRole(DeleteNamed),
    /// Creates a token.
    #[prost(message, tag = "6")]
    CreateToken(CreateToken),
    /// Revokes the token with this ID.
    #[prost(uint64, tag = "7")]
    DeleteToken(u64),
    /// Deletes the tokens that expired by this cluster time (ms). Proposed by the leader.
    #[prost(uint64, tag = "8")]
    EndTokens(u64),
    /// Creates `root` with a token of this hash and enables authentication. Rejected if the cluster already has keys or users.
    #[prost(bytes = "bytes", tag = "9")]
    Found(Bytes),
    /// Renews the token with this ID if it is renewable and the minimum interval has passed.
    #[prost(uint64, tag = "10")]
    RenewToken(u64),
    /// Changes the caller's own password.
    #[prost(message, tag = "11")]
    ChangePassword(ChangePassword),
    /// Adds a bcrypt hash to an existing password. Requires feature level 3.
    #[prost(message, tag = "12")]
    AddBcrypt(AddBcrypt),
}

/// Creates a user, or updates the fields that are present.
#[derive(Clone, PartialEq, prost::Message)]
pub struct PutUser {
    /// Name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// Replaces all roles, if present.
    #[prost(message, optional, tag = "2")]
    pub roles: Option<RoleNames>,
    /// Whether client certificates with this name authenticate the user. Unchanged if absent.
    #[prost(bool, optional, tag = "3")]
    pub certificate: Option<bool>,
    /// Fail if the user does not exist.
    #[prost(bool, tag = "4")]
    pub must_exist: bool,
    /// Conditions on the auth revision of the user's last change.
    #[prost(message, optional, tag = "5")]
    pub conditions: Option<Conditions>,
    /// The new password hash as a PHC string. Empty removes the password. Unchanged if absent.
    #[prost(string, optional, tag = "6")]
    pub password: Option<String>,
    /// A bcrypt hash of the new password, or empty. Requires feature level 3.
    #[prost(string, tag = "7")]
    pub bcrypt: String,
}

/// Changes a password after the old password was verified.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ChangePassword {
    /// The user's name.
    #[prost(string, tag = "1")]
    pub user: String,
    /// The ID of the verified password. The command fails if the password has changed since.
    #[prost(uint64, tag = "2")]
    pub old: u64,
    /// As in [`PutUser`].
    #[prost(string, tag = "3")]
    pub password: String,
    /// As in [`PutUser`].
    #[prost(string, tag = "4")]
    pub bcrypt: String,
}

/// Stores a bcrypt hash of a password that was verified at a login.
#[derive(Clone, PartialEq, prost::Message)]
pub struct AddBcrypt {
    /// The user's name.
    #[prost(string, tag = "1")]
    pub user: String,
    /// The ID of the verified password. The command fails if the password has changed since.
    #[prost(uint64, tag = "2")]
    pub password: u64,
    /// The hash.
    #[prost(string, tag = "3")]
    pub bcrypt: String,
}

/// Names of roles.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RoleNames {
    /// In any order.
    #[prost(string, repeated, tag = "1")]
    pub names: Vec<String>,
}

/// Creates a role or replaces its permissions.
#[derive(Clone, PartialEq, prost::Message)]
pub struct PutRole {
    /// Name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The complete list of permissions.
    #[prost(message, repeated, tag = "2")]
    pub permissions: Vec<Permission>,
    /// Conditions on the auth revision of the role's last change.
    #[prost(message, optional, tag = "3")]
    pub conditions: Option<Conditions>,
}

/// Deletes a user or role.
#[derive(Clone, PartialEq, prost::Message)]
pub struct DeleteNamed {
    /// Name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// As in [`PutUser`] and [`PutRole`].
    #[prost(message, optional, tag = "2")]
    pub conditions: Option<Conditions>,
}

/// Creates a token for a user.
#[derive(Clone, PartialEq, prost::Message)]
pub struct CreateToken {
    /// The user's name.
    #[prost(string, tag = "1")]
    pub user: String,
    /// [`hash_of`](crate::state::auth::hash_of) its secret.
    #[prost(bytes = "bytes", tag = "2")]
    pub hash: Bytes,
    /// A description chosen by the creator.
    #[prost(string, tag = "3")]
    pub label: String,
    /// TTL in milliseconds of cluster time, or 0 for no expiry.
    #[prost(uint64, tag = "4")]
    pub ttl_ms: u64,
    /// A login token. It is revoked by a password change, and may be evicted at the user's token limit.
    #[prost(bool, tag = "5")]
    pub is_login: bool,
    /// Use renews the TTL.
    #[prost(bool, tag = "6")]
    pub is_renewed: bool,
}

/// A permission on a key range.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Permission {
    /// The permission type.
    #[prost(enumeration = "PermissionType", tag = "1")]
    pub access: i32,
    /// The key range.
    #[prost(message, required, tag = "2")]
    pub span: KeySpan,
}

/// The permission types, numbered as in etcd.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum PermissionType {
    /// Get, list and watch.
    Read = 0,
    /// Put and delete.
    Write = 1,
    /// Both.
    ReadWrite = 2,
}

impl PutUser {
    /// Returns the command that gives the user `root` the role `root`.
    pub fn root() -> PutUser {
        let name = BuiltIn::Root.name().to_owned();
        PutUser {
            roles: Some(RoleNames { names: vec![name.clone()] }),
            name,
            ..PutUser::default()
        }
    }
}

/// The built-in roles.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum BuiltIn {
    /// All permissions.
    Root,
    /// Reads metrics.
    Monitor,
    /// Downloads snapshots, which contain all data, and reads the hash of the store.
    Backup,
    /// Joins as a member, which receives all data.
    Join,
}

impl BuiltIn {
    /// All built-in roles.
    pub(crate) const ALL: [BuiltIn; 4] = [BuiltIn::Root, BuiltIn::Monitor, BuiltIn::Backup, BuiltIn::Join];

    /// Returns the role name.
    pub fn name(self) -> &'static str {
        match self {
            BuiltIn::Root => "root",
            BuiltIn::Monitor => "monitor",
            BuiltIn::Backup => "backup",
            BuiltIn::Join => "join",
        }
    }

    /// Returns the built-in role with this name.
    pub fn named(name: &str) -> Option<BuiltIn> {
        BuiltIn::ALL.into_iter().find(|role| role.name() == name)
    }
}

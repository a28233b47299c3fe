//! Users, roles and tokens.

use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Number;

use super::Permission;

/// A user.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, Serialize)]
pub struct User {
    /// Name.
    pub name: String,
    /// Roles. The user has the union of their permissions.
    pub roles: Vec<String>,
    /// Whether the user can authenticate with a client certificate.
    #[serde(default)]
    pub certificate: bool,
}

/// A role.
#[derive(Debug, Clone, PartialEq, Deserialize, Serialize)]
pub struct Role {
    /// Name.
    pub name: String,
    /// The permissions of each user with this role.
    pub permissions: Vec<Permission>,
    /// Whether the role is predefined and immutable.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub builtin: bool,
}

/// A token, without its secret.
#[derive(Debug, Clone, PartialEq, Deserialize, Serialize)]
pub struct Token {
    /// Token ID, in decimal.
    pub id: String,
    /// Owner of the token.
    pub user: String,
    /// Description of its purpose.
    pub label: String,
    /// Remaining TTL in seconds, or `None` if the token does not expire.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub remaining: Option<f64>,
}

/// A new token. The server returns the secret only once.
#[derive(Clone, PartialEq, Eq, Deserialize, Serialize)]
pub struct NewToken {
    /// Token ID, in decimal.
    pub id: String,
    /// Owner of the token.
    pub user: String,
    /// The secret bearer token.
    pub token: String,
}

/// Omits the secret.
impl std::fmt::Debug for NewToken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NewToken")
            .field("id", &self.id)
            .field("user", &self.user)
            .finish_non_exhaustive()
    }
}

/// The response to a login or to the creation of a token.
#[derive(Deserialize, Serialize)]
pub struct CreatedToken {
    #[serde(flatten)]
    pub token: NewToken,
    /// Seconds, or `None` if the token does not expire.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl: Option<Number>,
}

/// The body of `PUT /v1/auth`.
#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct EnableAuth {
    pub enabled: bool,
}

/// The state of authentication, from [`Client::auth_status`](crate::Client::auth_status).
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
#[non_exhaustive]
pub struct AuthStatus {
    /// Whether requests need credentials.
    pub enabled: bool,
    /// Increases with each change of a permission.
    pub revision: u64,
    /// Insecure listeners of the responding member. Only a PUT reports them.
    #[doc(hidden)]
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// The body of `POST /v1/auth/login`.
#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Login {
    pub user: String,
    pub password: String,
}

/// The body of `PUT` and `PATCH /v1/auth/users/{name}`.
#[derive(Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct UserUpdate {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub roles: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub certificate: Option<bool>,
    /// `null` removes the password. An absent field keeps it, even in a PUT, because clients cannot read it.
    #[serde(default, deserialize_with = "nullable", skip_serializing_if = "Option::is_none")]
    pub password: Option<Option<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub old_password: Option<String>,
}

/// Distinguishes `null` from an absent field.
fn nullable<'de, D: Deserializer<'de>>(json: D) -> Result<Option<Option<String>>, D::Error> {
    Option::deserialize(json).map(Some)
}

/// The response of `GET /v1/auth/users`.
#[derive(Deserialize, Serialize)]
pub struct Users {
    #[serde(default)]
    pub users: Vec<User>,
}

/// The response of `GET /v1/auth/roles`.
#[derive(Deserialize, Serialize)]
pub struct Roles {
    #[serde(default)]
    pub roles: Vec<Role>,
}

/// The response of `GET /v1/auth/tokens`. The server adds `ttl` to each [`Token`] that expires.
#[derive(Deserialize, Serialize)]
pub struct Tokens<T> {
    #[serde(default = "Vec::new")]
    pub tokens: Vec<T>,
}

/// The body of `PUT /v1/auth/roles/{name}`.
#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct RoleUpdate {
    #[serde(default)]
    pub permissions: Vec<Permission>,
}

/// The body of `POST /v1/auth/tokens`.
#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct TokenRequest {
    /// Defaults to the caller.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    #[serde(default)]
    pub label: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl: Option<super::Ttl>,
}

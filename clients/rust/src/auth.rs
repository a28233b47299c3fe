//! Users, roles and tokens.

use std::sync::Arc;
use std::time::Duration;

use http::{Method, StatusCode, header};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::credentials::{Credentials, bearer};
use super::encode::Target;
use super::request::ClientRequest;
use super::{Client, ClientError, json, percent_encode};
use crate::v1::{
    AuthStatus, CreatedToken, EnableAuth, Login, NewToken, Permission, PermissionCheck, Role, RoleUpdate, Roles, Token, TokenRequest,
    Tokens, User, UserUpdate, Users,
};

/// Maximum number of attempts of a read-modify-write that conflicts with concurrent changes.
const EDITS: usize = 5;

/// The body of `POST /v1/auth/check`.
#[derive(Serialize)]
struct CheckRequest<'a> {
    #[serde(flatten)]
    permission: &'a Permission,
    #[serde(skip_serializing_if = "Option::is_none")]
    user: Option<&'a str>,
}

/// The response of `GET /v1/auth/me`.
#[derive(Deserialize)]
struct Caller {
    user: Option<String>,
    #[serde(default)]
    permissions: Vec<Permission>,
}

impl Client {
    /// Authenticates all requests with `token`.
    ///
    /// # Errors
    /// Fails if the token is not a valid header value.
    pub fn with_token(mut self, token: &str) -> Result<Client, ClientError> {
        self.credentials = Some(Credentials::Constant(bearer(token)?));
        Ok(self)
    }

    /// Authenticates with the result of a function, which is called again when a member rejects the token. Watches, local copies and
    /// leases treat a failure of the function or a rejected token as an outage.
    #[must_use]
    pub fn with_token_fn<F, E>(mut self, token: impl Fn() -> F + Send + Sync + 'static) -> Client
    where
        F: Future<Output = Result<String, E>> + Send + 'static,
        E: std::fmt::Display,
    {
        self.credentials = Some(Credentials::Function {
            fetch: Arc::new(move || {
                let token = token();
                Box::pin(async { token.await.map_err(|error| error.to_string()) })
            }),
            cached: Arc::default(),
        });
        self
    }

    /// Logs in with a password and returns a token that is valid for 12 hours.
    ///
    /// # Errors
    /// See [`ClientError`]. A wrong user name or password fails with 401 `unauthenticated`.
    pub async fn login(&self, user: &str, password: &str) -> Result<NewToken, ClientError> {
        let (user, password) = (user.to_owned(), password.to_owned());
        let body = json::to_bytes(&Login { user, password })?;
        let call = ClientRequest::once(Method::POST, Target::new("/v1/auth/login"), body);
        self.fetch(&call).await
    }

    /// Revokes this client's token and returns its ID.
    ///
    /// # Errors
    /// See [`ClientError`]. Fails if the client has no token.
    pub async fn logout(&self) -> Result<String, ClientError> {
        let authorization = self.authorization().await?;
        let token = authorization.as_ref().and_then(|value| value.to_str().ok());
        let id = token.and_then(|token| token.split('_').nth(1));
        let id = id.ok_or_else(|| ClientError::Invalid("there is no token to revoke".to_owned()))?;
        self.remove_token(id).await.map(|()| id.to_owned())
    }

    /// Returns whether authentication is enabled.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn auth_status(&self) -> Result<AuthStatus, ClientError> {
        self.auth_status_as().await
    }

    /// Like [`auth_status`](Client::auth_status), with another type for the response.
    #[doc(hidden)]
    pub async fn auth_status_as<T: DeserializeOwned>(&self) -> Result<T, ClientError> {
        self.fetch(&self.reading(Target::new("/v1/auth"))).await
    }

    /// Enables or disables authentication. Returns warnings about insecure listeners of the responding member.
    ///
    /// # Errors
    /// See [`ClientError`]. Fails with 409 `last_admin` if no user with the role `root` has credentials.
    pub async fn enable_auth(&self, enabled: bool) -> Result<Vec<String>, ClientError> {
        let body = json::to_bytes(&EnableAuth { enabled })?;
        let call = ClientRequest::once(Method::PUT, Target::new("/v1/auth"), body).harmless().slow();
        let AuthStatus { warnings, .. } = self.fetch(&call).await?;
        Ok(warnings)
    }

    /// Checks whether a user (by default the caller) has a permission.
    ///
    /// # Errors
    /// See [`ClientError`]. Fails with `user_not_found` for an unknown user.
    pub async fn check_permission(&self, user: Option<&str>, permission: &Permission) -> Result<PermissionCheck, ClientError> {
        self.check_permission_as(user, permission).await
    }

    /// Like [`check_permission`](Client::check_permission), with another type for the response.
    #[doc(hidden)]
    pub async fn check_permission_as<T: DeserializeOwned>(&self, user: Option<&str>, permission: &Permission) -> Result<T, ClientError> {
        let body = CheckRequest { permission, user };
        let call = ClientRequest::once(Method::POST, Target::new("/v1/auth/check"), json::to_bytes(&body)?).harmless();
        self.fetch(&call).await
    }

    /// Lists all users.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn users(&self) -> Result<Vec<User>, ClientError> {
        let Users { users } = self.fetch(&self.reading(Target::new("/v1/auth/users"))).await?;
        Ok(users)
    }

    /// Creates a user. Returns `None` if the user already exists.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn add_user(&self, name: &str, roles: &[String]) -> Result<Option<User>, ClientError> {
        self.add(&user_target(name), &with_roles(roles)).await
    }

    /// Creates a user with a password. Returns `None` if the user already exists.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn add_user_with_password(&self, name: &str, roles: &[String], password: &str) -> Result<Option<User>, ClientError> {
        let mut user = with_roles(roles);
        user.password = Some(Some(password.to_owned()));
        self.add(&user_target(name), &user).await
    }

    /// Selects whether client certificates with the name of this user authenticate it.
    ///
    /// # Errors
    /// See [`ClientError`]. Can fail with `user_not_found` or `last_admin`.
    pub async fn set_certificate_auth(&self, name: &str, is_enabled: bool) -> Result<User, ClientError> {
        let body = UserUpdate {
            certificate: Some(is_enabled),
            ..UserUpdate::default()
        };
        let call = ClientRequest::once(Method::PATCH, user_target(name), json::to_bytes(&body)?);
        self.fetch(&call).await
    }

    /// Changes a user's password and revokes the user's login tokens. With the `old` password, no other permission is required.
    ///
    /// # Errors
    /// See [`ClientError`]. Fails with `user_not_found` for an unknown user.
    pub async fn set_password(&self, name: &str, old: Option<&str>, password: &str) -> Result<User, ClientError> {
        let body = UserUpdate {
            password: Some(Some(password.to_owned())),
            old_password: old.map(str::to_owned),
            ..UserUpdate::default()
        };
        let call = ClientRequest::once(Method::PATCH, user_target(name), json::to_bytes(&body)?);
        self.fetch(&call).await
    }

    /// Returns the name of the authenticated user, or `None` if authentication is disabled.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn own_name(&self) -> Result<Option<String>, ClientError> {
        let own: Caller = self.fetch(&self.reading(Target::new("/v1/auth/me"))).await?;
        Ok(own.user)
    }

    /// Returns the permissions of the authenticated user.
    ///
    /// # Errors
    /// See [`ClientError`].
    #[doc(hidden)]
    pub async fn own_permissions(&self) -> Result<Vec<Permission>, ClientError> {
        let own: Caller = self.fetch(&self.reading(Target::new("/v1/auth/me"))).await?;
        Ok(own.permissions)
    }

    /// Changes the roles of a user.
    ///
    /// # Errors
    /// See [`ClientError`]; `user_not_found`.
    pub async fn edit_roles_of(&self, name: &str, edit: impl Fn(&mut Vec<String>)) -> Result<User, ClientError> {
        self.edit(&user_target(name), |mut user: User| {
            edit(&mut user.roles);
            UserUpdate {
                certificate: Some(user.certificate),
                ..with_roles(&user.roles)
            }
        })
        .await
    }

    /// Deletes a user and revokes the user's tokens.
    ///
    /// # Errors
    /// See [`ClientError`]. Can fail with `user_not_found` or `last_admin`.
    pub async fn remove_user(&self, name: &str) -> Result<(), ClientError> {
        self.remove(user_target(name)).await
    }

    /// Lists all roles.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn roles(&self) -> Result<Vec<Role>, ClientError> {
        let Roles { roles } = self.fetch(&self.reading(Target::new("/v1/auth/roles"))).await?;
        Ok(roles)
    }

    /// Creates a role. Returns `None` if the role already exists.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn add_role(&self, name: &str, permissions: &[Permission]) -> Result<Option<Role>, ClientError> {
        let permissions = permissions.to_vec();
        self.add(&role_target(name), &RoleUpdate { permissions }).await
    }

    /// Changes the permissions of a role.
    ///
    /// # Errors
    /// See [`ClientError`]. Fails with `role_not_found` for an unknown role.
    pub async fn edit_permissions_of(&self, name: &str, edit: impl Fn(&mut Vec<Permission>)) -> Result<Role, ClientError> {
        self.edit(&role_target(name), |Role { mut permissions, .. }| {
            edit(&mut permissions);
            RoleUpdate { permissions }
        })
        .await
    }

    /// Deletes a role and revokes it from all users.
    ///
    /// # Errors
    /// See [`ClientError`]. Fails with `role_not_found` for an unknown role.
    pub async fn remove_role(&self, name: &str) -> Result<(), ClientError> {
        self.remove(role_target(name)).await
    }

    /// Lists the tokens visible to the caller.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn tokens(&self) -> Result<Vec<Token>, ClientError> {
        let Tokens { tokens } = self.fetch(&self.reading(Target::new("/v1/auth/tokens"))).await?;
        Ok(tokens)
    }

    /// Creates a token for a user (by default the caller).
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn new_token(&self, user: Option<&str>, label: &str, ttl: Option<Duration>) -> Result<NewToken, ClientError> {
        Ok(self.new_token_with_ttl(user, label, ttl).await?.0)
    }

    /// Like [`new_token`](Client::new_token), but also returns the effective TTL, which the server caps at that of the caller's credentials.
    #[doc(hidden)]
    pub async fn new_token_with_ttl(
        &self,
        user: Option<&str>,
        label: &str,
        ttl: Option<Duration>,
    ) -> Result<(NewToken, Option<Duration>), ClientError> {
        let body = TokenRequest {
            user: user.map(str::to_owned),
            label: label.to_owned(),
            ttl: ttl.map(|ttl| crate::v1::Ttl::Seconds(ttl.as_secs_f64())),
        };
        let call = ClientRequest::once(Method::POST, Target::new("/v1/auth/tokens"), json::to_bytes(&body)?);
        let CreatedToken { token, ttl } = self.fetch(&call).await?;
        Ok((token, ttl.and_then(|seconds| Duration::try_from_secs_f64(seconds.as_f64()?).ok())))
    }

    /// Revokes a token.
    ///
    /// # Errors
    /// See [`ClientError`]. Fails with `token_not_found` for an unknown ID.
    pub async fn remove_token(&self, id: &str) -> Result<(), ClientError> {
        let target = Target::new(&format!("/v1/auth/tokens/{}", percent_encode(id.as_bytes())));
        self.remove(target).await
    }

    /// Sends a DELETE without an idempotency key.
    pub(super) async fn remove(&self, target: Target) -> Result<(), ClientError> {
        self.send(&ClientRequest::once(Method::DELETE, target, "")).await.map(drop)
    }

    async fn add<T: DeserializeOwned>(&self, target: &Target, body: &impl Serialize) -> Result<Option<T>, ClientError> {
        let call = ClientRequest::once(Method::PUT, target.clone(), json::to_bytes(body)?).header(header::IF_NONE_MATCH, "*")?;
        match self.send(&call).await {
            Ok(answer) => answer.json().map(Some),
            Err(error) if is_changed(&error) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Performs a read-modify-write with `If-Match` and retries on conflicts.
    async fn edit<T: DeserializeOwned, B: Serialize>(&self, target: &Target, edit: impl Fn(T) -> B) -> Result<T, ClientError> {
        for left in (0..EDITS).rev() {
            let found = self.send(&self.reading(target.clone())).await?;
            let tag = found.headers.get(header::ETAG).cloned();
            let tag = tag.ok_or_else(|| ClientError::Protocol("no ETag".to_owned()))?;
            let body = edit(found.json()?);
            let call = ClientRequest::once(Method::PUT, target.clone(), json::to_bytes(&body)?).header(header::IF_MATCH, tag)?;
            match self.send(&call).await {
                Err(error) if is_changed(&error) && left > 0 => {}
                answer => return answer?.json(),
            }
        }
        Err(ClientError::Protocol("too many concurrent changes; retry later".to_owned()))
    }
}

fn with_roles(roles: &[String]) -> UserUpdate {
    UserUpdate {
        roles: Some(roles.to_vec()),
        ..UserUpdate::default()
    }
}

fn is_changed(error: &ClientError) -> bool {
    let status = error.problem().map(|problem| problem.status);
    status == Some(StatusCode::PRECONDITION_FAILED.as_u16())
}

fn user_target(name: &str) -> Target {
    Target::new(&format!("/v1/auth/users/{}", percent_encode(name.as_bytes())))
}

fn role_target(name: &str) -> Target {
    Target::new(&format!("/v1/auth/roles/{}", percent_encode(name.as_bytes())))
}

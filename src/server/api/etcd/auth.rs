//! The `Auth` service. It manages the same users, roles and permissions as `/v1/auth`.

use std::time::Duration;

use bytes::Bytes;
use metcd_storage::etcd_proto::authpb;
use metcd_storage::etcd_proto::etcdserverpb::{
    AuthDisableRequest, AuthEnableRequest, AuthEnableResponse, AuthRoleAddRequest, AuthRoleDeleteRequest, AuthRoleGetRequest,
    AuthRoleGetResponse, AuthRoleGrantPermissionRequest, AuthRoleListRequest, AuthRoleListResponse, AuthRoleRevokePermissionRequest,
    AuthStatusRequest, AuthStatusResponse, AuthUserAddRequest, AuthUserChangePasswordRequest, AuthUserDeleteRequest, AuthUserGetRequest,
    AuthUserGetResponse, AuthUserGrantRoleRequest, AuthUserListRequest, AuthUserListResponse, AuthUserRevokeRoleRequest,
    AuthenticateRequest, AuthenticateResponse, ResponseHeader,
};
use prost::Message as _;
use tokio::time::{Instant, sleep};

use super::call::RpcCall;
use super::message::{FRAME_HEAD, ResponseFrames};
use super::services::{Requests, one};
use super::status::{Code, Status};
use super::{Handlers, error, range};
use crate::api::{
    ANONYMOUS, AuthError, Authenticated, BuiltIn, Caller, Conditions, Context, Credentials, DeleteNamed, FailedRequest, KeyAccess, KeySpan,
    LoginLifetime, NewPassword, Permission, PutRole, PutUser, RequestError, etcd_role_names as role_names,
};

/// Name of the user and the role that etcd requires while authentication is enabled.
const ROOT: &str = "root";

/// Delay before a login enters the queue of password checks again.
const LOGIN_RETRY_DELAY: Duration = Duration::from_millis(250);

/// The response to a change. All of them have only a header, so their encoding is the same.
type Done = AuthEnableResponse;

impl Handlers {
    /// Dispatches a call of the `Auth` service.
    pub(super) async fn answer_auth(&self, call: &RpcCall, method: &str, messages: Requests<'_>) -> Result<ResponseFrames, Status> {
        match method {
            "AuthEnable" => one(messages, |AuthEnableRequest {}| self.auth_enable(call)).await,
            "AuthDisable" => one(messages, |AuthDisableRequest {}| self.auth_disable(call)).await,
            "AuthStatus" => one(messages, |AuthStatusRequest {}| self.auth_status(call)).await,
            "Authenticate" => one(messages, |request| self.authenticate(call, request)).await,
            "UserAdd" => one(messages, |request| self.user_add(call, request)).await,
            "UserGet" => one(messages, |request| self.user_get(call, request)).await,
            "UserList" => one(messages, |AuthUserListRequest {}| self.user_list(call)).await,
            "UserDelete" => one(messages, |request| self.user_delete(call, request)).await,
            "UserChangePassword" => one(messages, |request| self.user_change_password(call, request)).await,
            "UserGrantRole" => one(messages, |request| self.user_grant_role(call, request)).await,
            "UserRevokeRole" => one(messages, |request| self.user_revoke_role(call, request)).await,
            "RoleAdd" => one(messages, |request| self.role_add(call, request)).await,
            "RoleGet" => one(messages, |request| self.role_get(call, request)).await,
            "RoleList" => one(messages, |AuthRoleListRequest {}| self.role_list(call)).await,
            "RoleDelete" => one(messages, |request| self.role_delete(call, request)).await,
            "RoleGrantPermission" => one(messages, |request| self.role_grant_permission(call, request)).await,
            "RoleRevokePermission" => one(messages, |request| self.role_revoke_permission(call, request)).await,
            _ => Err(Status::unimplemented(format!("unknown method etcdserverpb.Auth/{method}"))),
        }
    }

    fn header_now(&self) -> Option<ResponseHeader> {
        self.header(self.api.revision())
    }

    fn done(&self) -> Done {
        Done { header: self.header_now() }
    }

    fn changed<T>(&self, result: Result<T, FailedRequest>) -> Result<Done, Status> {
        result.map(|_| self.done()).map_err(error::rejected_change)
    }

    // ---- authentication status and login

    async fn auth_enable(&self, call: &RpcCall) -> Result<Done, Status> {
        let context = call.context();
        if !self.api.is_auth_enabled() {
            match self.api.user(&context, ROOT).await {
                Ok(root) if root.roles.iter().any(|role| role == ROOT) => {}
                Ok(_) => return Err(unmet("root user does not have root role")),
                Err(rejected) if matches!(rejected.auth_error(), Some(AuthError::NoSuchUser(_))) => {
                    return Err(unmet("root user does not exist"));
                }
                Err(rejected) => return Err(error::refused(rejected)),
            }
        }
        self.changed(self.api.enable_auth(&context, true).await)
    }

    async fn auth_disable(&self, call: &RpcCall) -> Result<Done, Status> {
        self.changed(self.api.enable_auth(&call.context(), false).await)
    }

    async fn auth_status(&self, call: &RpcCall) -> Result<AuthStatusResponse, Status> {
        let status = self.api.auth_status(&call.context()).await.map_err(error::refused)?;
        Ok(AuthStatusResponse {
            header: self.header_now(),
            enabled: status.enabled,
            auth_revision: status.revision,
        })
    }

    /// A token that is sent as the password is returned unchanged. This lets clients that support only passwords use tokens.
    async fn authenticate(&self, call: &RpcCall, request: AuthenticateRequest) -> Result<AuthenticateResponse, Status> {
        let AuthenticateRequest { name, password } = request;
        if let Some(claimed) = &self.claimed_user {
            claimed.set(&name);
        }
        let mut context = call.context();
        // A lagging member may not have applied `auth enable` yet.
        if !self.api.is_auth_enabled() && !self.api.auth_status(&context).await.map_err(error::refused)?.enabled {
            // After this error, clients continue without credentials.
            return Err(unmet("authentication is not enabled"));
        }
        let credentials = Credentials::new(Some(&name), &password);
        let token = if credentials.is_token() {
            context.caller = Caller::Known(credentials.into());
            self.api.authenticate_caller(&context).await.map(|_| password)
        } else {
            self.log_in(context, &name, &password).await
        };
        let token = token.map_err(|rejected| match error::refused(rejected) {
            status if status.code == Code::Unauthenticated => error::invalid("authentication failed, invalid user ID or password"),
            status => status,
        })?;
        let header = self.header_now();
        Ok(AuthenticateResponse { header, token })
    }

    /// Returns a token. With etcd's command line, a login waits if too many passwords are being checked, because etcd has no such limit.
    async fn log_in(&self, mut context: Context<'_>, name: &str, password: &str) -> Result<String, FailedRequest> {
        let give_up = Instant::now() + self.config.limits.max_timeout;
        loop {
            let failed = match self.api.login(&context, name, password, LoginLifetime::WhileUsed).await {
                Ok(token) => return Ok(token.text),
                Err(failed) => failed,
            };
            let waits = self.config.as_etcd.is_some() && failed.rejection == RequestError::TooManyLogins;
            if !waits || Instant::now() >= give_up {
                return Err(failed);
            }
            context.deadline = give_up;
            sleep(LOGIN_RETRY_DELAY).await;
        }
    }

    // ---- users

    async fn user_add(&self, call: &RpcCall, request: AuthUserAddRequest) -> Result<Done, Status> {
        reject_hash(&request.hashed_password)?;
        let AuthUserAddRequest {
            name, password, options, ..
        } = request;
        if name.is_empty() {
            return Err(error::invalid("user name is empty"));
        }
        let has_none = password.is_empty() || options.is_some_and(|options| options.no_password);
        let password = if has_none {
            NewPassword::Same
        } else {
            NewPassword::Text(&password)
        };
        let put = PutUser {
            // In etcd, every user can authenticate with a client certificate.
            certificate: Some(name != ANONYMOUS),
            name,
            conditions: Some(is_new()),
            ..PutUser::default()
        };
        let added = self.api.put_user(&call.context(), put, password).await;
        added.map_err(|rejected| match rejected.auth_error() {
            Some(AuthError::Changed { .. }) => unmet("user name already exists"),
            _ => error::rejected_change(rejected),
        })?;
        Ok(self.done())
    }

    async fn user_get(&self, call: &RpcCall, request: AuthUserGetRequest) -> Result<AuthUserGetResponse, Status> {
        let user = self.api.user(&call.context(), &request.name).await.map_err(error::refused)?;
        let (header, roles) = (self.header_now(), role_names::shown(&user.roles));
        Ok(AuthUserGetResponse { header, roles })
    }

    async fn user_list(&self, call: &RpcCall) -> Result<AuthUserListResponse, Status> {
        let users = self.api.users(&call.context()).await.map_err(error::refused)?;
        let users = users.into_iter().map(|user| user.name).collect();
        let header = self.header_now();
        Ok(AuthUserListResponse { header, users })
    }

    async fn user_delete(&self, call: &RpcCall, request: AuthUserDeleteRequest) -> Result<Done, Status> {
        if request.name == ROOT {
            self.keep_root(call).await?;
        }
        let delete = DeleteNamed {
            name: request.name,
            conditions: None,
        };
        self.changed(self.api.delete_user(&call.context(), delete).await)
    }

    /// Rejects the removal of `root` while authentication is enabled. etcd does this even if other administrators exist.
    async fn keep_root(&self, call: &RpcCall) -> Result<(), Status> {
        if self.api.is_auth_enabled() {
            // A permission error takes precedence.
            self.api.users(&call.context()).await.map_err(error::refused)?;
            return Err(error::invalid("invalid auth management"));
        }
        Ok(())
    }

    async fn user_change_password(&self, call: &RpcCall, request: AuthUserChangePasswordRequest) -> Result<Done, Status> {
        reject_hash(&request.hashed_password)?;
        let put = PutUser {
            name: request.name,
            must_exist: true,
            ..PutUser::default()
        };
        self.changed(self.api.set_password(&call.context(), put, &request.password).await)
    }

    async fn user_grant_role(&self, call: &RpcCall, request: AuthUserGrantRoleRequest) -> Result<Done, Status> {
        let AuthUserGrantRoleRequest { user, role } = request;
        let role = self.existing_role(call, role).await?;
        let grant = |roles: &mut Vec<String>| {
            if !roles.contains(&role) {
                roles.push(role.clone());
            }
            true
        };
        self.changed(self.api.edit_roles(&call.context(), &user, grant).await)
    }

    async fn user_revoke_role(&self, call: &RpcCall, request: AuthUserRevokeRoleRequest) -> Result<Done, Status> {
        let AuthUserRevokeRoleRequest { name, role } = request;
        if name == ROOT && role == ROOT {
            self.keep_root(call).await?;
        }
        let existing = self.existing_role(call, role.clone()).await?;
        // The user can have both roles that appear under this name.
        let is_revoked = |has: &String| *has == existing || (*has == role && BuiltIn::named(&role).is_some());
        let revoke = |roles: &mut Vec<String>| {
            let before = roles.len();
            roles.retain(|has| !is_revoked(has));
            roles.len() < before
        };
        let revoked = self.api.edit_roles(&call.context(), &name, revoke).await;
        let revoked = revoked.map_err(error::rejected_change)?;
        revoked.ok_or_else(|| unmet("role is not granted to the user"))?;
        Ok(self.done())
    }

    // ---- roles

    /// Returns the stored name of a role. Unless the client has defined its own role, the name keeps its meaning in the HTTP API, so that
    /// the built-in roles can be granted.
    async fn existing_role(&self, call: &RpcCall, name: String) -> Result<String, Status> {
        if !role_names::is_renamed(&name) {
            return Ok(name);
        }
        let stored = role_names::stored(&name);
        let is_defined = self.api.is_role_defined(&call.context(), &stored).await.map_err(error::refused)?;
        Ok(if is_defined { stored } else { name })
    }

    async fn role_add(&self, call: &RpcCall, request: AuthRoleAddRequest) -> Result<Done, Status> {
        if request.name.is_empty() {
            return Err(error::invalid("role name is empty"));
        }
        let put = PutRole {
            name: role_names::stored(&request.name),
            permissions: Vec::new(),
            conditions: Some(is_new()),
        };
        let added = self.api.put_role(&call.context(), put).await;
        added.map_err(|rejected| match rejected.auth_error() {
            Some(AuthError::Changed { .. }) => unmet("role name already exists"),
            _ => error::rejected_change(rejected),
        })?;
        Ok(self.done())
    }

    async fn role_get(&self, call: &RpcCall, request: AuthRoleGetRequest) -> Result<AuthRoleGetResponse, Status> {
        let context = call.context();
        let name = self.existing_role(call, request.role.clone()).await?;
        let role = self.api.role(&context, &name).await.map_err(error::refused)?;
        // A script that adds only missing roles would grant the built-in role. `etcdctl user get --detail` needs the roles of each user.
        if is_hidden(&name) && !self.api.is_role_granted(&context, &name).await.map_err(error::refused)? {
            return Err(unmet("role name not found"));
        }
        let mut permissions = role.permissions;
        permissions.sort_by(|one, other| one.span.start.cmp(&other.span.start));
        let mut perm: Vec<authpb::Permission> = permissions.into_iter().map(described).collect();
        if request.role == ROOT {
            perm.push(described(Permission {
                access: KeyAccess::ReadWrite as i32,
                span: KeySpan::prefix(b""),
            }));
        }
        let header = self.header_now();
        Ok(AuthRoleGetResponse { header, perm })
    }

    async fn role_list(&self, call: &RpcCall) -> Result<AuthRoleListResponse, Status> {
        let roles = self.api.roles(&call.context()).await.map_err(error::refused)?;
        let mut names: Vec<String> = roles.into_iter().map(|role| role.name).collect();
        // As in etcd, each listed role can be deleted.
        names.retain(|name| BuiltIn::named(name).is_none());
        if self.api.is_role_defined(&call.context(), ROOT).await.map_err(error::refused)? {
            names.push(ROOT.to_owned());
        }
        let roles = role_names::shown(&names);
        let header = self.header_now();
        Ok(AuthRoleListResponse { header, roles })
    }

    async fn role_delete(&self, call: &RpcCall, request: AuthRoleDeleteRequest) -> Result<Done, Status> {
        if request.role == ROOT {
            self.keep_root(call).await?;
        }
        let delete = DeleteNamed {
            name: self.existing_role(call, request.role).await?,
            conditions: None,
        };
        self.changed(self.api.delete_role(&call.context(), delete).await)
    }

    async fn role_grant_permission(&self, call: &RpcCall, request: AuthRoleGrantPermissionRequest) -> Result<Done, Status> {
        let AuthRoleGrantPermissionRequest { name, perm } = request;
        let granted = permission(perm.ok_or_else(|| error::invalid("permission not given"))?)?;
        let context = call.context();
        let mut name = self.existing_role(call, name).await?;
        // A script that has found the built-in role defines its own role with this call.
        if is_hidden(&name) {
            self.role_add(call, AuthRoleAddRequest { name: name.clone() }).await?;
            name = role_names::stored(&name);
        }
        if name == ROOT {
            // The role already has all permissions. Only the caller's permission is checked.
            self.api.roles(&context).await.map_err(error::refused)?;
        } else {
            let grant = |permissions: &mut Vec<Permission>| {
                let is_replaced = |known: &Permission| known.span.has_same_keys(&granted.span);
                let position = permissions.iter().position(is_replaced).unwrap_or(permissions.len());
                permissions.retain(|known| !is_replaced(known));
                permissions.insert(position, granted.clone());
                true
            };
            let done = self.api.edit_permissions(&context, &name, grant).await;
            done.map_err(error::rejected_change)?;
        }
        Ok(self.done())
    }

    async fn role_revoke_permission(&self, call: &RpcCall, request: AuthRoleRevokePermissionRequest) -> Result<Done, Status> {
        let AuthRoleRevokePermissionRequest { role, key, range_end } = request;
        let role = self.existing_role(call, role).await?;
        let span = range::span(key, range_end);
        let revoke = |permissions: &mut Vec<Permission>| {
            let before = permissions.len();
            permissions.retain(|known| !known.span.has_same_keys(&span));
            permissions.len() < before
        };
        let revoked = self.api.edit_permissions(&call.context(), &role, revoke).await;
        let revoked = revoked.map_err(error::rejected_change)?;
        revoked.ok_or_else(|| unmet("permission is not granted to the role"))?;
        Ok(self.done())
    }
}

/// Returns the user who logged in if the call is `Authenticate`.
pub(super) fn authenticated_by(name: &str, response: &Bytes) -> Option<Authenticated> {
    if name != "etcdserverpb.Auth/Authenticate" {
        return None;
    }
    let response = AuthenticateResponse::decode(response.slice(FRAME_HEAD..)).ok()?;
    Some(Authenticated(Caller::with_token(&response.token)))
}

/// Returns whether a stored name is that of a built-in role that etcd lacks.
fn is_hidden(role: &str) -> bool {
    role != ROOT && BuiltIn::named(role).is_some()
}

fn unmet(message: &str) -> Status {
    error::known(Code::FailedPrecondition, message)
}

fn is_new() -> Conditions {
    Conditions {
        if_none_match_any: true,
        ..Conditions::default()
    }
}

/// Rejects `hashedPassword`, which etcd uses only between its own members.
fn reject_hash(hash: &str) -> Result<(), Status> {
    match hash {
        "" => Ok(()),
        _ => Err(error::invalid("hashedPassword is not understood: send the password")),
    }
}

/// Converts a permission from etcd's format.
fn permission(granted: authpb::Permission) -> Result<Permission, Status> {
    let access = KeyAccess::try_from(granted.perm_type).map_err(|_| error::invalid("invalid auth management"))?;
    let span = range::span(granted.key, granted.range_end);
    if span.start.is_empty() || span.is_empty() {
        return Err(error::invalid("invalid auth management"));
    }
    Ok(Permission {
        access: access as i32,
        span,
    })
}

/// Converts a permission to etcd's format.
fn described(permission: Permission) -> authpb::Permission {
    let is_single = permission.span.is_single();
    let KeySpan { start, end } = permission.span;
    authpb::Permission {
        perm_type: permission.access,
        key: start,
        range_end: match end {
            _ if is_single => Bytes::new(),
            Some(end) => end,
            None => Bytes::from_static(b"\0"),
        },
    }
}

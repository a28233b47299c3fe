//! Users, roles and tokens: `/v1/auth`.

use axum::response::Response;
use http::{StatusCode, header};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::call::{HttpCall, Reply};
use super::conditions::ConditionHeaders;
use super::error::ApiError;
use super::json::{Object, each, invalid, optional_bytes, parse};
use super::lease::ttl_ms;
use super::params::decimal;
use super::{respond, span};
use crate::api::{
    AuthStatus, Authenticated, Caller, ClaimedUser, Context, DeleteNamed, KeyAccess, KeySpan, LoginLifetime, NewPassword, NewToken,
    Permission, PutRole, PutUser, RoleInfo, RoleNames, UserInfo, check_key,
};
use crate::v1::{self, Access, seconds};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PermissionJson {
    access: Access,
    key: Option<String>,
    key_base64: Option<String>,
    prefix: Option<String>,
    prefix_base64: Option<String>,
    start: Option<String>,
    start_base64: Option<String>,
    end: Option<String>,
    end_base64: Option<String>,
}

/// `GET /v1/auth`
pub(super) async fn status(call: &mut HttpCall<'_>) -> Reply {
    let context = call.finish_read_params()?;
    let status = describe_status(call.app.api.auth_status(&context).await?);
    Ok(respond::ok(&status))
}

/// `PUT /v1/auth`
pub(super) async fn enable(call: &mut HttpCall<'_>) -> Reply {
    let context = call.finish_params()?;
    call.reject_conditions()?;
    let v1::EnableAuth { enabled } = call.read_json(context.deadline).await?;
    let mut status = describe_status(call.app.api.enable_auth(&context, enabled).await?);
    if enabled {
        status.warnings = call.app.config.unauthenticated_ports();
    }
    Ok(respond::ok(&status))
}

fn describe_status(status: AuthStatus) -> v1::AuthStatus {
    v1::AuthStatus {
        enabled: status.enabled,
        revision: status.revision,
        warnings: Vec::new(),
    }
}

/// `GET /v1/auth/me`
pub(super) async fn oneself(call: &mut HttpCall<'_>) -> Reply {
    let context = call.finish_read_params()?;
    let Some(user) = call.app.api.oneself(&context).await? else {
        // Authentication is disabled, or the caller uses the admin token from the data directory.
        return Ok(respond::ok(&json!({"user": null, "roles": ["root"], "permissions": []})));
    };
    let mut permissions = Vec::new();
    for role in &user.roles {
        // A concurrently deleted role grants no permissions.
        if let Ok(role) = call.app.api.role(&context, role).await {
            permissions.extend(role.permissions.iter().map(describe_permission));
        }
    }
    let body = json!({"user": user.name, "roles": user.roles, "permissions": permissions});
    Ok(respond::ok(&body))
}

/// `POST /v1/auth/login`
pub(super) async fn login(call: &mut HttpCall<'_>) -> Reply {
    let context = call.finish_params()?;
    call.reject_conditions()?;
    let v1::Login { user, password } = call.read_login(context.deadline).await?;
    if let Some(claimed) = call.parts.extensions.get::<ClaimedUser>() {
        claimed.set(&user);
    }
    let created = call.app.api.login(&context, &user, &password, LoginLifetime::HalfADay).await?;
    let mut response = describe_new(&created);
    response.extensions_mut().insert(Authenticated(Caller::with_token(&created.text)));
    Ok(response)
}

/// `POST /v1/auth/check`
pub(super) async fn check(call: &mut HttpCall<'_>) -> Reply {
    let context = call.finish_read_params()?;
    // The body is a permission with an optional `user` field.
    let mut fields: Map<String, Value> = call.read_json(context.deadline).await?;
    let user = match fields.remove("user") {
        None | Some(Value::Null) => None,
        Some(Value::String(user)) => Some(user),
        Some(_) => return Err(invalid("`user` must be a string")),
    };
    let wanted = permission(parse(Value::Object(fields).to_string().as_bytes())?)?;
    let missing = call.app.api.missing_permissions(&context, user, &wanted).await?;
    let missing: Vec<Value> = missing.iter().map(describe_permission).collect();
    Ok(respond::ok(&json!({"allowed": missing.is_empty(), "missing": missing})))
}

// ---- users

/// `GET /v1/auth/users`
pub(super) async fn users(call: &mut HttpCall<'_>) -> Reply {
    let context = call.finish_read_params()?;
    let users: Vec<_> = call.app.api.users(&context).await?.iter().map(describe_user).collect();
    Ok(respond::ok(&v1::Users { users }))
}

/// `GET /v1/auth/users/{name}`
pub(super) async fn user(call: &mut HttpCall<'_>) -> Reply {
    let name = name(call)?;
    let context = call.finish_read_params()?;
    let user = call.app.api.user(&context, &name).await?;
    Ok(tagged(respond::ok(&describe_user(&user)), user.revision))
}

/// `PUT` and `PATCH /v1/auth/users/{name}`
pub(super) async fn put_user(call: &mut HttpCall<'_>) -> Reply {
    let is_patch = call.parts.method == http::Method::PATCH;
    let name = name(call)?;
    let context = call.finish_params()?;
    let conditions = ConditionHeaders::parse(call.headers())?.to_command();
    let v1::UserUpdate {
        roles,
        certificate,
        password,
        old_password,
    } = call.read_json(context.deadline).await?;
    let password = match &password {
        None => NewPassword::Same,
        Some(None) => NewPassword::Removed,
        Some(Some(text)) => NewPassword::Text(text),
    };
    if let Some(old) = old_password {
        let is_alone = is_patch && roles.is_none() && certificate.is_none() && conditions.is_none();
        let NewPassword::Text(new) = password else {
            return Err(invalid("`old_password` requires a new `password`"));
        };
        if !is_alone {
            return Err(invalid(
                "`old_password` requires a PATCH with `password`, without other fields or conditions",
            ));
        }
        call.app.api.change_password(&context, &name, &old, new).await?;
        return respond_with_user(call, context, &name, false).await;
    }
    let put = PutUser {
        name: name.clone(),
        // PUT resets absent fields. PATCH keeps them.
        roles: roles.or((!is_patch).then(Vec::new)).map(|names| RoleNames { names }),
        certificate: certificate.or((!is_patch).then_some(false)),
        must_exist: is_patch,
        conditions,
        password: None,
        bcrypt: String::new(),
    };
    let created = call.app.api.put_user(&context, put, password).await?.created;
    respond_with_user(call, context, &name, created).await
}

/// Responds with the current state of the user.
async fn respond_with_user(call: &HttpCall<'_>, context: Context<'_>, name: &str, created: bool) -> Reply {
    let user = call.app.api.user(&applied_here(context), name).await?;
    Ok(tagged(respond::json(created_or_ok(created), &describe_user(&user)), user.revision))
}

/// `DELETE /v1/auth/users/{name}`
pub(super) async fn delete_user(call: &mut HttpCall<'_>) -> Reply {
    let (context, delete) = deletion(call)?;
    call.app.api.delete_user(&context, delete).await?;
    Ok(respond::empty(StatusCode::NO_CONTENT))
}

fn describe_user(user: &UserInfo) -> v1::User {
    v1::User {
        name: user.name.clone(),
        roles: user.roles.clone(),
        certificate: user.certificate,
    }
}

// ---- roles

/// `GET /v1/auth/roles`
pub(super) async fn roles(call: &mut HttpCall<'_>) -> Reply {
    let context = call.finish_read_params()?;
    let roles: Vec<_> = call.app.api.roles(&context).await?.iter().map(describe_role).collect();
    Ok(respond::ok(&v1::Roles { roles }))
}

/// `GET /v1/auth/roles/{name}`
pub(super) async fn role(call: &mut HttpCall<'_>) -> Reply {
    let name = name(call)?;
    let context = call.finish_read_params()?;
    let role = call.app.api.role(&context, &name).await?;
    Ok(tagged(respond::ok(&describe_role(&role)), role.revision))
}

/// `PUT /v1/auth/roles/{name}`
pub(super) async fn put_role(call: &mut HttpCall<'_>) -> Reply {
    let name = name(call)?;
    let context = call.finish_params()?;
    let conditions = ConditionHeaders::parse(call.headers())?.to_command();
    let role: v1::RoleUpdate<Object<PermissionJson>> = call.read_json(context.deadline).await?;
    let put = PutRole {
        name: name.clone(),
        permissions: each("permissions", role.permissions, permission)?,
        conditions,
    };
    let created = call.app.api.put_role(&context, put).await?.created;
    let context = applied_here(context);
    let role = call.app.api.role(&context, &name).await?;
    Ok(tagged(respond::json(created_or_ok(created), &describe_role(&role)), role.revision))
}

/// `DELETE /v1/auth/roles/{name}`
pub(super) async fn delete_role(call: &mut HttpCall<'_>) -> Reply {
    let (context, delete) = deletion(call)?;
    call.app.api.delete_role(&context, delete).await?;
    Ok(respond::empty(StatusCode::NO_CONTENT))
}

fn permission(json: PermissionJson) -> Result<Permission, ApiError> {
    let key = optional_bytes("key", json.key, json.key_base64)?;
    let prefix = optional_bytes("prefix", json.prefix, json.prefix_base64)?;
    let start = optional_bytes("start", json.start, json.start_base64)?;
    let end = optional_bytes("end", json.end, json.end_base64)?;
    let span = match (key, span::from_bounds(prefix, start, end)?) {
        (Some(key), None) => {
            check_key(&key)?;
            KeySpan::single(&key)
        }
        (None, Some(span)) if span.is_empty() => {
            return Err(invalid("`end` must be greater than `start`"));
        }
        (None, Some(span)) => span,
        (Some(_), Some(_)) | (None, None) => {
            return Err(invalid("exactly one of `key`, `prefix`, and `start` with `end` is required"));
        }
    };
    let access = match json.access {
        Access::Read => KeyAccess::Read,
        Access::Write => KeyAccess::Write,
        Access::Readwrite => KeyAccess::ReadWrite,
    };
    Ok(Permission {
        access: access as i32,
        span,
    })
}

fn describe_role(role: &RoleInfo) -> v1::Role {
    v1::Role {
        name: role.name.clone(),
        permissions: role.permissions.iter().map(describe_permission).collect(),
        builtin: role.revision == 0,
    }
}

fn describe_permission(permission: &Permission) -> Value {
    let access = match permission.access() {
        KeyAccess::Read => Access::Read,
        KeyAccess::Write => Access::Write,
        KeyAccess::ReadWrite => Access::Readwrite,
    };
    let mut described = json!({"access": access});
    let mut set = |name: &str, bytes: &[u8]| v1::set_bytes(&mut described, name, bytes);
    let span = &permission.span;
    if span.is_single() {
        set("key", &span.start);
    } else if span.is_prefix() {
        set("prefix", &span.start);
    } else {
        set("start", &span.start);
        if let Some(end) = &span.end {
            set("end", end);
        }
    }
    described
}

// ---- tokens

/// `GET /v1/auth/tokens`
pub(super) async fn tokens(call: &mut HttpCall<'_>) -> Reply {
    let context = call.finish_read_params()?;
    let tokens = call.app.api.tokens(&context).await?;
    let tokens = tokens.iter().map(|(token, left_ms)| {
        let mut described = json!(v1::Token {
            id: token.id.to_string(),
            user: token.user.clone(),
            label: token.label.clone(),
            remaining: None,
        });
        // The released type of the client has no `ttl`, which precedes `remaining`.
        if let Some(left_ms) = left_ms {
            described["ttl"] = seconds(token.ttl_ms).into();
            described["remaining"] = seconds(*left_ms).into();
        }
        described
    });
    Ok(respond::ok(&v1::Tokens { tokens: tokens.collect() }))
}

/// `POST /v1/auth/tokens`
pub(super) async fn create_token(call: &mut HttpCall<'_>) -> Reply {
    let context = call.finish_params()?;
    call.reject_conditions()?;
    let v1::TokenRequest { user, label, ttl } = call.read_json(context.deadline).await?;
    let ttl_ms = ttl.map(ttl_ms).transpose()?;
    let created = call.app.api.create_token(&context, user, label, ttl_ms).await?;
    Ok(describe_new(&created))
}

/// Builds the only response that contains the secret of a token.
fn describe_new(created: &NewToken) -> Response {
    let token = v1::NewToken {
        id: created.id.to_string(),
        user: created.user.clone(),
        token: created.text.clone(),
    };
    let ttl = created.ttl_ms.map(seconds);
    respond::json(StatusCode::CREATED, &v1::CreatedToken { token, ttl })
}

/// `DELETE /v1/auth/tokens/{id}`
pub(super) async fn delete_token(call: &mut HttpCall<'_>) -> Reply {
    let id = decimal(&call.argument).ok_or_else(|| invalid("a token ID must be a decimal number: the digits after `mct_`"))?;
    let context = call.finish_params()?;
    call.reject_conditions()?;
    call.read_nothing(context.deadline).await?;
    call.app.api.delete_token(&context, id).await?;
    Ok(respond::empty(StatusCode::NO_CONTENT))
}

// ---- helpers

fn name(call: &HttpCall<'_>) -> Result<String, ApiError> {
    String::from_utf8(call.argument.to_vec()).map_err(|_| invalid("the name is not valid UTF-8"))
}

fn deletion<'a>(call: &mut HttpCall<'a>) -> Result<(Context<'a>, DeleteNamed), ApiError> {
    let name = name(call)?;
    let context = call.finish_params()?;
    let conditions = ConditionHeaders::parse(call.headers())?.to_command();
    Ok((context, DeleteNamed { name, conditions }))
}

/// Returns a context for reading back a change that this member has applied. It skips the permission check, because the change may have
/// revoked the caller's credentials.
fn applied_here(mut context: Context<'_>) -> Context<'_> {
    context.consistency.serializable = true;
    context.caller = Caller::Local;
    context
}

fn created_or_ok(created: bool) -> StatusCode {
    if created { StatusCode::CREATED } else { StatusCode::OK }
}

/// Sets the `ETag` to the auth revision of the last change, for use in `If-Match`.
fn tagged(mut response: Response, revision: u64) -> Response {
    response.headers_mut().insert(header::ETAG, respond::etag(revision, false));
    response
}

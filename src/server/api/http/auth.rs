//! Users, roles and tokens: `/v1/auth`.

use std::marker::PhantomData;
use std::sync::Arc;

use axum::extract::State;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use http::{Method, StatusCode, header};
use metcd_client::Range;
use metcd_client::v1::{self, Access, seconds};
use serde::de::DeserializeSeed as _;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Map, Number, Value, json};

use super::conditions::ConditionHeaders;
use super::error::{ApiError, Reply};
use super::extract::{EmptyBody, Idempotency, JsonBody, LoginBody, Name, NoQuery, RawBody, Reader, Requester, TokenId, Unconditional};
use super::json::{Each, Object, invalid, optional_bytes, parse, parse_with};
use super::lease::ttl_ms;
use super::state::App;
use super::{respond, span};
use crate::api::{
    Api, AuthChange, AuthDone, AuthError, AuthStatus, Authenticated, Caller, ClaimedUser, Context, DeleteNamed, FailedRequest, KeyAccess,
    KeySpan, LoginLifetime, NewPassword, NewToken, Permission, PutRole, PutUser, RoleInfo, RoleNames, UserInfo, WriteResult, check_key,
};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct PermissionJson {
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

/// [`v1::RoleUpdate`], whose permissions are converted while they are parsed.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RoleJson {
    #[serde(default, deserialize_with = "permissions")]
    permissions: Option<Reply<Vec<Permission>>>,
}

fn permissions<'de, D: Deserializer<'de>>(json: D) -> Result<Option<Reply<Vec<Permission>>>, D::Error> {
    let mut permissions = Vec::new();
    let each = Each {
        name: "permissions",
        element: PhantomData,
        take: |Object(element)| permission(element).map(|converted| permissions.push(converted)),
    };
    let length = each.deserialize(json)?;
    Ok(Some(length.map(|_| permissions)))
}

/// `GET /v1/auth`
pub(crate) async fn status(State(api): State<Api>, caller: Reader, _: NoQuery) -> Reply<Json<v1::AuthStatus>> {
    let status = describe_status(api.auth_status(&caller.context()).await?);
    Ok(Json(status))
}

/// `PUT /v1/auth`
pub(crate) async fn enable(
    State(app): State<Arc<App>>,
    caller: Requester,
    _: NoQuery,
    _: Unconditional,
    idempotency: Idempotency,
    RawBody(body): RawBody,
) -> Reply {
    let v1::EnableAuth { enabled } = parse(&body)?;
    let context = caller.context();
    let changed = app
        .api
        .change_once(&context, AuthChange::Enable(enabled), idempotency.key_for(None, &body))
        .await?;
    let revision = changed.result.revision;
    let mut status = describe_status(AuthStatus { enabled, revision });
    if changed.replayed {
        status = describe_status(app.api.auth_status(&applied_here(context)).await?);
    }
    if status.enabled {
        status.warnings = app.config.unauthenticated_ports();
    }
    Ok(respond::mark_replay(&changed, Json(status)))
}

fn describe_status(status: AuthStatus) -> v1::AuthStatus {
    let mut described = v1::AuthStatus::default();
    (described.enabled, described.revision) = (status.enabled, status.revision);
    described
}

/// `GET /v1/auth/me`
pub(crate) async fn oneself(State(api): State<Api>, caller: Reader, _: NoQuery) -> Reply<Json<Value>> {
    let context = caller.context();
    let Some(user) = api.oneself(&context).await? else {
        // Authentication is disabled, or the caller uses the admin token from the data directory.
        return Ok(Json(json!({"user": null, "roles": ["root"], "permissions": []})));
    };
    let mut permissions = Vec::new();
    for role in &user.roles {
        // A concurrently deleted role grants no permissions.
        if let Ok(role) = api.role(&context, role).await {
            permissions.extend(role.permissions.iter().map(describe_permission));
        }
    }
    let body = json!({"user": user.name, "roles": user.roles, "permissions": permissions});
    Ok(Json(body))
}

/// `POST /v1/auth/login`
pub(crate) async fn login(
    State(api): State<Api>,
    caller: Requester,
    _: NoQuery,
    _: Unconditional,
    Extension(claimed): Extension<ClaimedUser>,
    LoginBody(v1::Login { user, password }): LoginBody,
) -> Reply {
    claimed.set(&user);
    let created = api.login(&caller.context(), &user, &password, LoginLifetime::HalfADay).await?;
    let mut response = describe_new(&created);
    response.extensions_mut().insert(Authenticated(Caller::with_token(&created.text)));
    Ok(response)
}

/// `POST /v1/auth/check`
pub(crate) async fn check(
    State(api): State<Api>,
    caller: Reader,
    _: NoQuery,
    JsonBody(mut fields): JsonBody<Map<String, Value>>,
) -> Reply<Json<Value>> {
    // The body is a permission with an optional `user` field.
    let user = match fields.remove("user") {
        None | Some(Value::Null) => None,
        Some(Value::String(user)) => Some(user),
        Some(_) => return Err(invalid("`user` must be a string")),
    };
    let wanted = permission(parse(Value::Object(fields).to_string().as_bytes())?)?;
    let missing = api.missing_permissions(&caller.context(), user, &wanted).await?;
    let missing: Vec<v1::Permission> = missing.iter().map(describe_permission).collect();
    Ok(Json(json!({"allowed": missing.is_empty(), "missing": missing})))
}

// ---- users

/// `GET /v1/auth/users`
pub(crate) async fn users(State(api): State<Api>, caller: Reader, _: NoQuery) -> Reply<Json<v1::Users>> {
    let users: Vec<_> = api.users(&caller.context()).await?.iter().map(describe_user).collect();
    Ok(Json(v1::Users { users }))
}

/// `GET /v1/auth/users/{name}`
pub(crate) async fn user(State(api): State<Api>, Name(name): Name, caller: Reader, _: NoQuery) -> Reply {
    let user = api.user(&caller.context(), &name).await?;
    Ok(tagged(Json(describe_user(&user)), user.revision))
}

/// `PUT` and `PATCH /v1/auth/users/{name}`
#[expect(clippy::too_many_arguments, reason = "each argument is an extractor")]
pub(crate) async fn put_user(
    State(api): State<Api>,
    Name(name): Name,
    caller: Requester,
    _: NoQuery,
    method: Method,
    conditions: ConditionHeaders,
    idempotency: Idempotency,
    JsonBody(update): JsonBody<v1::UserUpdate>,
) -> Reply {
    let context = caller.context();
    let is_patch = method == Method::PATCH;
    let conditions = conditions.to_command();
    let v1::UserUpdate {
        roles,
        certificate,
        password,
        old_password,
    } = update;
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
        // The old password prevents a second application, so the idempotency key is not used.
        api.change_password(&context, &name, &old, new).await?;
        let user = api.user(&applied_here(context), &name).await?;
        return Ok(tagged(Json(describe_user(&user)), user.revision));
    }
    let without_password = json!([roles, certificate, password == NewPassword::Removed]).to_string();
    let idempotency = idempotency.key_for(conditions.as_ref(), without_password.as_bytes());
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
    let changed = api.put_user_once(&context, put, password, idempotency).await?;
    match api.user(&applied_here(context), &name).await {
        Ok(user) => Ok(respond_to_put(&changed, Json(describe_user(&user)), user.revision)),
        Err(failed) => respond_if_deleted(&changed, failed),
    }
}

/// `DELETE /v1/auth/users/{name}`
pub(crate) async fn delete_user(
    State(api): State<Api>,
    Name(name): Name,
    caller: Requester,
    _: NoQuery,
    conditions: ConditionHeaders,
    idempotency: Idempotency,
) -> Reply {
    let conditions = conditions.to_command();
    let idempotency = idempotency.key_for(conditions.as_ref(), b"");
    let delete = AuthChange::DeleteUser(DeleteNamed { name, conditions });
    let deleted = api.change_once(&caller.context(), delete, idempotency).await?;
    Ok(respond::mark_replay(&deleted, StatusCode::NO_CONTENT))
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
pub(crate) async fn roles(State(api): State<Api>, caller: Reader, _: NoQuery) -> Reply<Json<v1::Roles>> {
    let roles: Vec<_> = api.roles(&caller.context()).await?.iter().map(describe_role).collect();
    Ok(Json(v1::Roles { roles }))
}

/// `GET /v1/auth/roles/{name}`
pub(crate) async fn role(State(api): State<Api>, Name(name): Name, caller: Reader, _: NoQuery) -> Reply {
    let role = api.role(&caller.context(), &name).await?;
    Ok(tagged(Json(describe_role(&role)), role.revision))
}

/// `PUT /v1/auth/roles/{name}`
pub(crate) async fn put_role(
    State(api): State<Api>,
    Name(name): Name,
    caller: Requester,
    _: NoQuery,
    conditions: ConditionHeaders,
    idempotency: Idempotency,
    RawBody(body): RawBody,
) -> Reply {
    let Object(RoleJson { permissions }) = parse_with(&body, PhantomData)?;
    let context = caller.context();
    let conditions = conditions.to_command();
    let idempotency = idempotency.key_for(conditions.as_ref(), &body);
    let put = PutRole {
        name: name.clone(),
        permissions: permissions.transpose()?.unwrap_or_default(),
        conditions,
    };
    let changed = api.put_role_once(&context, put, idempotency).await?;
    match api.role(&applied_here(context), &name).await {
        Ok(role) => Ok(respond_to_put(&changed, Json(describe_role(&role)), role.revision)),
        Err(failed) => respond_if_deleted(&changed, failed),
    }
}

/// `DELETE /v1/auth/roles/{name}`
pub(crate) async fn delete_role(
    State(api): State<Api>,
    Name(name): Name,
    caller: Requester,
    _: NoQuery,
    conditions: ConditionHeaders,
    idempotency: Idempotency,
) -> Reply {
    let conditions = conditions.to_command();
    let idempotency = idempotency.key_for(conditions.as_ref(), b"");
    let delete = AuthChange::DeleteRole(DeleteNamed { name, conditions });
    let deleted = api.change_once(&caller.context(), delete, idempotency).await?;
    Ok(respond::mark_replay(&deleted, StatusCode::NO_CONTENT))
}

fn permission(json: PermissionJson) -> Result<Permission, ApiError> {
    let key = optional_bytes("key", json.key, json.key_base64)?;
    let prefix = optional_bytes("prefix", json.prefix, json.prefix_base64)?;
    let start = optional_bytes("start", json.start, json.start_base64)?;
    let end = optional_bytes("end", json.end, json.end_base64)?;
    span::reject_bare_start(start.as_deref(), end.as_deref())?;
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
        _ => return Err(invalid("`access` must be `read`, `write` or `readwrite`")),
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

fn describe_permission(permission: &Permission) -> v1::Permission {
    let access = match permission.access() {
        KeyAccess::Read => Access::Read,
        KeyAccess::Write => Access::Write,
        KeyAccess::ReadWrite => Access::Readwrite,
    };
    let span = &permission.span;
    if span.is_single() {
        v1::Permission::new(access, &span.start)
    } else if span.is_prefix() {
        v1::Permission::new(access, Range::prefix(&span.start))
    } else {
        let (start, end) = (Some(span.start.to_vec()), span.end.as_deref().map(<[u8]>::to_vec));
        v1::Permission::new(access, Range::Between { start, end })
    }
}

// ---- tokens

/// An entry of `GET /v1/auth/tokens`. The times are seconds, and are missing if the token does not expire.
#[derive(Serialize)]
pub(crate) struct ListedToken {
    id: String,
    user: String,
    label: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    ttl: Option<Number>,
    #[serde(skip_serializing_if = "Option::is_none")]
    remaining: Option<Number>,
}

/// `GET /v1/auth/tokens`
pub(crate) async fn tokens(State(api): State<Api>, caller: Reader, _: NoQuery) -> Reply<Json<v1::Tokens<ListedToken>>> {
    let tokens = api.tokens(&caller.context()).await?;
    let tokens = tokens.iter().map(|(token, left_ms)| ListedToken {
        id: token.id.to_string(),
        user: token.user.clone(),
        label: token.label.clone(),
        ttl: left_ms.map(|_| seconds(token.ttl_ms)),
        remaining: left_ms.map(seconds),
    });
    Ok(Json(v1::Tokens { tokens: tokens.collect() }))
}

/// `POST /v1/auth/tokens`
pub(crate) async fn create_token(
    State(api): State<Api>,
    caller: Requester,
    _: NoQuery,
    _: Unconditional,
    JsonBody(v1::TokenRequest { user, label, ttl }): JsonBody<v1::TokenRequest>,
) -> Reply {
    let ttl_ms = ttl.map(ttl_ms).transpose()?;
    let created = api.create_token(&caller.context(), user, label, ttl_ms).await?;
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
    (StatusCode::CREATED, Json(v1::CreatedToken { token, ttl })).into_response()
}

/// `DELETE /v1/auth/tokens/{id}`
pub(crate) async fn delete_token(
    State(api): State<Api>,
    TokenId(id): TokenId,
    caller: Requester,
    _: NoQuery,
    _: Unconditional,
    idempotency: Idempotency,
    _: EmptyBody,
) -> Reply {
    let deleted = api
        .change_once(&caller.context(), AuthChange::DeleteToken(id), idempotency.key())
        .await?;
    Ok(respond::mark_replay(&deleted, StatusCode::NO_CONTENT))
}

// ---- helpers

/// Returns a context for reading back a change that this member has applied. It skips the permission check, because the change may have
/// revoked the caller's credentials.
fn applied_here(mut context: Context<'_>) -> Context<'_> {
    context.consistency.serializable = true;
    context.caller = Caller::Local;
    context
}

/// Responds with the current state of a user or role.
fn respond_to_put(changed: &WriteResult<AuthDone>, body: impl IntoResponse, revision: u64) -> Response {
    let status = if changed.result.created {
        StatusCode::CREATED
    } else {
        StatusCode::OK
    };
    respond::mark_replay(changed, tagged((status, body), revision))
}

/// Reports a change whose user or role was deleted afterwards. A 404 would claim that the change was not applied.
fn respond_if_deleted(changed: &WriteResult<AuthDone>, failed: FailedRequest) -> Reply {
    if matches!(failed.auth_error(), Some(AuthError::NoSuchUser(_) | AuthError::NoSuchRole(_))) {
        return Ok(respond::mark_replay(changed, StatusCode::NO_CONTENT));
    }
    Err(failed.into())
}

/// Sets the `ETag` to the auth revision of the last change, for use in `If-Match`.
fn tagged(response: impl IntoResponse, revision: u64) -> Response {
    ([(header::ETAG, respond::etag(revision, false))], response).into_response()
}

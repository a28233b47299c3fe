//! Management of users, roles and tokens.

use bytes::Bytes;
use metcd_core::state::StateReader;
use metcd_core::state::auth::command::{
    AuthChange, AuthCommand, CreateToken, DeleteNamed, Permission, PermissionType, PutRole, PutUser, RoleNames,
};
use metcd_core::state::auth::reader::{RoleInfo, TokenInfo, UserInfo};
use metcd_core::state::auth::share::Tier;
use metcd_core::state::auth::{ANONYMOUS, AuthDone, AuthError, hash_of, new_secret, token_text};
use metcd_core::state::command::{Body, Conditions};
use metcd_core::state::outcome::Success;

use super::authentication::NewPassword;
use super::context::{Caller, Context, IdempotencyKey, Written};
use super::error::{FailedRequest, RequestError};
use super::passwords::Algorithm;
use super::request::Request;
use super::{Api, CommandError};
use crate::raft_loop::Unavailable;

/// Maximum length of a user name, role name or token label.
const MAX_NAME_BYTES: usize = 256;

/// Authentication status of the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct AuthStatus {
    /// Whether authentication is enabled.
    pub enabled: bool,
    /// The auth revision. Each change of permissions increments it.
    pub revision: u64,
}

/// A new token. Its secret cannot be retrieved later.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct NewToken {
    pub id: u64,
    /// The user that owns the token.
    pub user: String,
    /// The token as clients send it, including the secret.
    pub text: String,
    /// The granted TTL. Shorter than requested if the caller's own token expires earlier.
    pub ttl_ms: Option<u64>,
}

impl Api {
    /// Returns whether authentication is enabled in the local state.
    pub(crate) fn is_auth_enabled(&self) -> bool {
        self.0.access.is_auth_enabled()
    }

    /// Returns whether this is the hash of `admin-token` in the data directory.
    pub(crate) fn is_local_token(&self, hash: [u8; 32]) -> bool {
        // Compared in constant time.
        self.0.local_token.is_some_and(|own| blake3::Hash::from_bytes(own) == hash)
    }

    /// Splits `USER:SECRET` of Basic authentication after the longest existing user name. RFC 7617 splits at the first colon, but user names
    /// may contain colons, as in etcd.
    pub(crate) fn split_after_user<'a>(&self, pair: &'a str) -> Option<(&'a str, &'a str)> {
        let colons = pair.match_indices(':').map(|(at, _)| at).take_while(|at| *at <= MAX_NAME_BYTES);
        let at = colons.filter(|at| self.0.access.user_exists(&pair[..*at])).max()?;
        Some((&pair[..at], &pair[at + 1..]))
    }

    /// Returns the caller's user name according to the local state.
    pub(crate) fn name_of(&self, caller: &Caller) -> Option<String> {
        match caller {
            Caller::Anonymous => None,
            Caller::Local => Some("(local)".to_owned()),
            Caller::Known(_) => self.0.access.name_of(caller),
        }
    }

    /// Returns whether the local state authenticates the caller. A password must be cached.
    pub(crate) fn knows(&self, caller: &Caller) -> bool {
        self.0.access.authorized_node(caller, Request::Identity).is_ok()
    }

    /// Checks the permission to read or change the log filter. A member that is loading its state may lack the current users.
    pub(crate) fn authorize_log_filter(&self, caller: &Caller) -> Result<(), FailedRequest> {
        let node = self.0.access.authorized_node(caller, Request::Log)?;
        match node.ensure_serving() {
            Err(error @ Unavailable::NotReady(_)) if *caller != Caller::Local && node.reader().applied_index() > 0 => Err(error.into()),
            Ok(()) | Err(_) => Ok(()),
        }
    }

    /// Returns whether authentication is enabled and the caller is an administrator.
    pub(crate) fn is_administrator(&self, caller: &Caller) -> bool {
        self.tier_of(caller) == Some(Tier::Admin)
    }

    /// Returns whether the caller is a user without any key permission.
    pub(crate) fn is_unprivileged(&self, caller: &Caller) -> bool {
        self.tier_of(caller) == Some(Tier::Unprivileged)
    }

    fn tier_of(&self, caller: &Caller) -> Option<Tier> {
        Some(self.0.access.consumer(caller)?.tier)
    }

    /// Waits for pending authentication changes (rule 31). The API layer calls this before it authenticates a request.
    pub(crate) async fn wait_for_auth_state(&self, context: &Context<'_>) -> Result<(), FailedRequest> {
        if context.caller == Caller::Local {
            return Ok(());
        }
        self.0
            .access
            .wait_for_auth_state(context.deadline, !context.consistency.serializable)
            .await
    }

    /// Returns the authentication status. Requires no credentials.
    pub(crate) async fn auth_status(&self, context: &Context<'_>) -> Result<AuthStatus, FailedRequest> {
        if !context.consistency.serializable {
            self.0.access.catch_up(context.deadline).await?;
        }
        let (enabled, revision) = self.0.access.authorized_node(&Caller::Local, Request::Identity)?.reader().auth();
        Ok(AuthStatus { enabled, revision })
    }

    /// Enables or disables authentication.
    pub(crate) async fn enable_auth(&self, context: &Context<'_>, enabled: bool) -> Result<AuthStatus, FailedRequest> {
        let AuthDone { revision, .. } = self.change(context, AuthChange::Enable(enabled)).await?;
        Ok(AuthStatus { enabled, revision })
    }

    pub(super) async fn change(&self, context: &Context<'_>, change: AuthChange) -> Result<AuthDone, FailedRequest> {
        Ok(self.change_once(context, change, None).await?.result)
    }

    /// Applies a change at most once per idempotency key. A replayed result has only default values, because its record has no details.
    pub(crate) async fn change_once(
        &self,
        context: &Context<'_>,
        change: AuthChange,
        idempotency: Option<IdempotencyKey>,
    ) -> Written<AuthDone> {
        let command = Body::Auth(AuthCommand { change: Some(change) });
        let pick = |success: Success| {
            if matches!(success, Success::Done) {
                return Ok(AuthDone::default());
            }
            success.into_auth()
        };
        self.write(context, command, idempotency, pick).await
    }

    /// Returns the parts of `wanted` that the user lacks. The default user is the caller.
    pub(crate) async fn missing_permissions(
        &self,
        context: &Context<'_>,
        user: Option<String>,
        wanted: &Permission,
    ) -> Result<Vec<Permission>, FailedRequest> {
        let request = user.as_deref().map_or(Request::Identity, Request::Account);
        let reader = self.0.access.read(context, request).await?;
        let user = match (user, &context.caller) {
            (Some(user), _) => user,
            (None, Caller::Local) => return Ok(Vec::new()),
            (None, _) if !reader.is_auth_enabled() => return Ok(Vec::new()),
            (None, Caller::Anonymous) => ANONYMOUS.to_owned(),
            (None, Caller::Known(credentials)) => reader.user_of(Some(credentials)).map_err(CommandError::Auth)?,
        };
        let accesses = match wanted.access() {
            PermissionType::Read => &[PermissionType::Read][..],
            PermissionType::Write => &[PermissionType::Write],
            PermissionType::ReadWrite => &[PermissionType::Read, PermissionType::Write],
        };
        let mut missing = Vec::new();
        for &access in accesses {
            match reader.may(&user, access, &wanted.span) {
                None => return Err(CommandError::Auth(AuthError::NoSuchUser(user)).into()),
                Some(true) => {}
                Some(false) => missing.push(Permission {
                    access: access as i32,
                    span: wanted.span.clone(),
                }),
            }
        }
        Ok(missing)
    }

    // ---- users

    /// Returns the caller's user, or `None` if authentication is disabled.
    pub(crate) async fn oneself(&self, context: &Context<'_>) -> Result<Option<UserInfo>, FailedRequest> {
        let reader = self.0.access.read(context, Request::Identity).await?;
        if !reader.is_auth_enabled() || context.caller == Caller::Local {
            return Ok(None);
        }
        let name = reader.user_of(context.caller.credentials()).map_err(CommandError::Auth)?;
        Ok(reader.user(&name))
    }

    pub(crate) async fn users(&self, context: &Context<'_>) -> Result<Vec<UserInfo>, FailedRequest> {
        self.0.access.find(context, Request::Accounts, StateReader::users).await
    }

    pub(crate) async fn user(&self, context: &Context<'_>, name: &str) -> Result<UserInfo, FailedRequest> {
        let find = |reader: &StateReader| reader.user(name);
        let user = self.0.access.find(context, Request::Account(name), find).await?;
        user.ok_or_else(|| CommandError::Auth(AuthError::NoSuchUser(name.to_owned())).into())
    }

    /// Creates or updates a user.
    pub(crate) async fn put_user(&self, context: &Context<'_>, put: PutUser, password: NewPassword<'_>) -> Result<AuthDone, FailedRequest> {
        Ok(self.put_user_once(context, put, password, None).await?.result)
    }

    /// Like [`put_user`](Self::put_user), but an unchanged password keeps the user's logins. Setup scripts for etcd set it on each run.
    pub(crate) async fn set_password(&self, context: &Context<'_>, mut put: PutUser, password: &str) -> Result<AuthDone, FailedRequest> {
        check_name("user", &put.name)?;
        self.0.access.admit(context, Request::Accounts).await?;
        put.password = Some(self.hash_for(context, &put.name, password).await?);
        put.bcrypt = self.bcrypt_hash(context, password).await?;
        self.change(context, AuthChange::PutUser(put)).await
    }

    /// Like [`put_user`](Self::put_user). The fingerprint must not cover the password, which is added here.
    pub(crate) async fn put_user_once(
        &self,
        context: &Context<'_>,
        mut put: PutUser,
        password: NewPassword<'_>,
        mut idempotency: Option<IdempotencyKey>,
    ) -> Written<AuthDone> {
        check_name("user", &put.name)?;
        put.password = match password {
            NewPassword::Same => None,
            NewPassword::Removed => Some(String::new()),
            NewPassword::Text(text) => {
                // Hashing is expensive, so check permissions first.
                self.0.access.admit(context, Request::Accounts).await?;
                let hash = self.hash_password(context, text).await?;
                put.bcrypt = self.bcrypt_hash(context, text).await?;
                if let Some(idempotency) = &mut idempotency {
                    idempotency.fingerprint = self.fingerprint_with(context, idempotency, text).await?;
                }
                Some(hash)
            }
        };
        self.change_once(context, AuthChange::PutUser(put), idempotency).await
    }

    /// Adds a password to a fingerprint. Fingerprints are in the log and in backups, so a fast hash would expose the password to guessing.
    async fn fingerprint_with(&self, context: &Context<'_>, idempotency: &IdempotencyKey, password: &str) -> Result<Bytes, FailedRequest> {
        let mut hasher = blake3::Hasher::new();
        hasher.update(&idempotency.fingerprint).update(idempotency.key.as_bytes());
        let mut salt = [0; 16];
        hasher.finalize_xof().fill(&mut salt);
        let hash = self.0.access.hash_password(context, password, Algorithm::Fingerprint(salt)).await?;
        Ok(Bytes::copy_from_slice(blake3::hash(hash.as_bytes()).as_bytes()))
    }

    /// Edits the roles of a user, and retries after a concurrent change. Returns `None` if `edit` changes nothing.
    pub(crate) async fn edit_roles(
        &self,
        context: &Context<'_>,
        user: &str,
        edit: impl Fn(&mut Vec<String>) -> bool,
    ) -> Result<Option<AuthDone>, FailedRequest> {
        loop {
            let UserInfo { mut roles, revision, .. } = self.user(context, user).await?;
            if !edit(&mut roles) {
                // An edit without effect still requires an administrator.
                self.0.access.admit(context, Request::Accounts).await?;
                return Ok(None);
            }
            let put = PutUser {
                name: user.to_owned(),
                roles: Some(RoleNames { names: roles }),
                must_exist: true,
                conditions: Some(at_revision(revision)),
                ..PutUser::default()
            };
            match self.change(context, AuthChange::PutUser(put)).await {
                Err(failed) if matches!(failed.auth_error(), Some(AuthError::Changed { .. })) => {}
                done => return done.map(Some),
            }
        }
    }

    /// Deletes a user and revokes its tokens.
    pub(crate) async fn delete_user(&self, context: &Context<'_>, delete: DeleteNamed) -> Result<AuthDone, FailedRequest> {
        self.change(context, AuthChange::DeleteUser(delete)).await
    }

    // ---- roles

    /// Lists all roles, built-in roles first.
    pub(crate) async fn roles(&self, context: &Context<'_>) -> Result<Vec<RoleInfo>, FailedRequest> {
        self.0.access.find(context, Request::Accounts, StateReader::roles).await
    }

    /// Returns one role. Users may read their own roles.
    pub(crate) async fn role(&self, context: &Context<'_>, name: &str) -> Result<RoleInfo, FailedRequest> {
        let own = self.oneself(context).await?;
        let has_it = own.is_some_and(|user| user.roles.iter().any(|role| role == name));
        let request = if has_it { Request::Identity } else { Request::Accounts };
        let role = self.0.access.authorized_node(&context.caller, request)?.reader().role(name);
        role.ok_or_else(|| CommandError::Auth(AuthError::NoSuchRole(name.to_owned())).into())
    }

    /// Returns whether a role was created, unlike a built-in role. Checks no permission, so the result is only for administrators.
    pub(crate) async fn is_role_defined(&self, context: &Context<'_>, name: &str) -> Result<bool, FailedRequest> {
        self.0
            .access
            .find(context, Request::Identity, |reader| reader.is_role_defined(name))
            .await
    }

    /// Returns whether any user has a role. Like [`is_role_defined`](Self::is_role_defined), it checks no permission.
    pub(crate) async fn is_role_granted(&self, context: &Context<'_>, name: &str) -> Result<bool, FailedRequest> {
        let users = self.0.access.find(context, Request::Identity, StateReader::users).await?;
        Ok(users.iter().any(|user| user.roles.iter().any(|role| role == name)))
    }

    /// Creates or updates a role.
    pub(crate) async fn put_role(&self, context: &Context<'_>, put: PutRole) -> Result<AuthDone, FailedRequest> {
        Ok(self.put_role_once(context, put, None).await?.result)
    }

    pub(crate) async fn put_role_once(
        &self,
        context: &Context<'_>,
        put: PutRole,
        idempotency: Option<IdempotencyKey>,
    ) -> Written<AuthDone> {
        check_name("role", &put.name)?;
        self.change_once(context, AuthChange::PutRole(put), idempotency).await
    }

    /// Edits the permissions of a role, and retries after a concurrent change. Returns `None` if `edit` changes nothing.
    pub(crate) async fn edit_permissions(
        &self,
        context: &Context<'_>,
        role: &str,
        edit: impl Fn(&mut Vec<Permission>) -> bool,
    ) -> Result<Option<AuthDone>, FailedRequest> {
        loop {
            let RoleInfo {
                mut permissions, revision, ..
            } = self.role(context, role).await?;
            if !edit(&mut permissions) {
                // An edit without effect still requires an administrator.
                self.0.access.admit(context, Request::Accounts).await?;
                return Ok(None);
            }
            let put = PutRole {
                name: role.to_owned(),
                permissions,
                // Built-in roles have no revision. Apply rejects changes to them.
                conditions: (revision != 0).then(|| at_revision(revision)),
            };
            match self.change(context, AuthChange::PutRole(put)).await {
                Err(failed) if matches!(failed.auth_error(), Some(AuthError::Changed { .. })) => {}
                done => return done.map(Some),
            }
        }
    }

    /// Deletes a role and revokes it from all users.
    pub(crate) async fn delete_role(&self, context: &Context<'_>, delete: DeleteNamed) -> Result<AuthDone, FailedRequest> {
        self.change(context, AuthChange::DeleteRole(delete)).await
    }

    // ---- tokens

    /// Lists tokens with their remaining TTL in milliseconds. Administrators get all tokens, other users their own.
    pub(crate) async fn tokens(&self, context: &Context<'_>) -> Result<Vec<(TokenInfo, Option<u64>)>, FailedRequest> {
        let own = self.oneself(context).await?;
        let access = &self.0.access;
        let reader = access.authorized_node(&context.caller, Request::Identity)?.reader();
        let tokens = match (access.authorized_node(&context.caller, Request::Accounts), &own) {
            (Ok(_), _) => reader.tokens(None),
            (Err(_), Some(user)) => reader.tokens(Some(&user.name)),
            // Authentication was enabled during this request.
            (Err(failed), None) => return Err(failed),
        };
        let now_ms = reader.cluster_time_ms();
        let left = |token: &TokenInfo| (token.ends_ms != 0).then(|| token.ends_ms.saturating_sub(now_ms));
        Ok(tokens.into_iter().map(|token| (token.clone(), left(&token))).collect())
    }

    /// Creates a token. The default user is the caller.
    pub(crate) async fn create_token(
        &self,
        context: &Context<'_>,
        user: Option<String>,
        label: String,
        ttl_ms: Option<u64>,
    ) -> Result<NewToken, FailedRequest> {
        if label.len() > MAX_NAME_BYTES {
            return Err(RequestError::Invalid(format!("the `label` of a token must not exceed {MAX_NAME_BYTES} bytes")).into());
        }
        let no_user = || RequestError::invalid("`user` is required, because the request is not authenticated as a user");
        let user = match user {
            Some(user) => user,
            None => self.oneself(context).await?.ok_or_else(no_user)?.name,
        };
        let create = CreateToken {
            user,
            label,
            ttl_ms: ttl_ms.unwrap_or(0),
            ..CreateToken::default()
        };
        self.make_token(context, create).await
    }

    /// Creates a token with a random secret.
    pub(super) async fn make_token(&self, context: &Context<'_>, mut create: CreateToken) -> Result<NewToken, FailedRequest> {
        let (secret, user) = (new_secret(rand::random()), create.user.clone());
        create.hash = hash_of(&secret).to_vec().into();
        let requested_ms = create.ttl_ms;
        let done = self.change(context, AuthChange::CreateToken(create)).await?;
        let ttl_ms = self.0.access.token_ttl(done.token).unwrap_or(requested_ms);
        Ok(NewToken {
            id: done.token,
            user,
            text: token_text(done.token, &secret),
            ttl_ms: (ttl_ms != 0).then_some(ttl_ms),
        })
    }
}

fn at_revision(revision: u64) -> Conditions {
    Conditions {
        if_match: vec![revision],
        ..Conditions::default()
    }
}

fn check_name(what: &str, name: &str) -> Result<(), RequestError> {
    if name.is_empty() || name.len() > MAX_NAME_BYTES || name.chars().any(char::is_control) {
        return Err(RequestError::Invalid(format!(
            "a {what} name must have 1 to {MAX_NAME_BYTES} bytes and no control characters"
        )));
    }
    Ok(())
}

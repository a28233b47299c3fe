//! Execution of the commands in [`crate::state::log::auth_command`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;

use super::authorize::Principal;
use super::{ANONYMOUS, Auth, ROLE, RoleRecord, TOKEN, TokenRecord, USER, UserRecord, encoded, record_key};
use crate::state::log::auth_command::{
    AddBcrypt, AuthChange, AuthCommand, CallerId, ChangePassword, CreateToken, DeleteNamed, PutRole, PutUser,
};
use crate::state::log::auth_outcome::{AuthDone, AuthError};
use crate::state::log::command::{Conditions, hold_at};
use crate::state::log::level::{CLIENT_CERTIFICATES, DERIVED_TOKENS, EARLY_TOKEN_RENEWAL};
use crate::state::log::needs::BuiltIn;
use crate::state::log::outcome::{CommandError, Success};

/// Maximum number of tokens per user.
const MAX_TOKENS: usize = 1000;
/// Minimum interval between renewals of a token. Each renewal is a log entry.
const RENEWED_AFTER_MS: u64 = 300_000;

/// The context in which a command is applied.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Moment {
    /// Cluster time.
    pub(in crate::state) now_ms: u64,
    /// The store's revision.
    pub(in crate::state) revision: u64,
    /// The cluster's feature level.
    pub(in crate::state) level: u32,
    pub(in crate::state) caller: Option<CallerId>,
}

impl Auth {
    /// Executes a command. A rejected command changes nothing.
    pub(in crate::state) fn change(&mut self, command: &AuthCommand, at: Moment) -> Result<Success, CommandError> {
        let before = self.clone();
        let changed = self.run(command, at);
        let locks_out = self.meta.enabled && !self.has_admin(at.level) && (before.has_admin(at.level) || !before.meta.enabled);
        // Token expiry cannot be rejected.
        let is_asked_for = !matches!(command.change, Some(AuthChange::EndTokens(_)));
        let result = match changed {
            Ok(_) if locks_out && is_asked_for => Err(AuthError::LastAdmin),
            result => result,
        };
        match result {
            Ok(done) => Ok(Success::Auth(AuthDone {
                revision: self.meta.revision(),
                ..done
            })),
            Err(rejection) => {
                *self = before;
                Err(rejection.into())
            }
        }
    }

    fn run(&mut self, command: &AuthCommand, at: Moment) -> Result<AuthDone, AuthError> {
        let nothing = AuthDone::default();
        let done = |()| nothing;
        match &command.change {
            Some(AuthChange::Enable(enabled)) => {
                // As in etcd, only disabling authentication increments the auth revision.
                self.meta.changes += u64::from(self.meta.enabled && !enabled);
                self.meta.enabled = *enabled;
                if !enabled {
                    self.revoke_logins(None);
                }
                Ok(nothing)
            }
            Some(AuthChange::PutUser(put)) => self.put_user(put).map(|created| AuthDone { created, ..nothing }),
            Some(AuthChange::DeleteUser(delete)) => self.delete_user(delete).map(done),
            Some(AuthChange::PutRole(put)) => self.put_role(put).map(|created| AuthDone { created, ..nothing }),
            Some(AuthChange::DeleteRole(delete)) => self.delete_role(delete).map(done),
            Some(AuthChange::CreateToken(create)) => self.create_token(create, at).map(|token| AuthDone { token, ..nothing }),
            Some(AuthChange::DeleteToken(id)) => self.delete_token(*id).map(done),
            Some(AuthChange::RenewToken(id)) => self.renew_token(*id, at).map(|token| AuthDone { token, ..nothing }),
            Some(AuthChange::ChangePassword(change)) => self.change_password(change).map(done),
            Some(AuthChange::AddBcrypt(add)) => self.add_bcrypt(add).map(done),
            Some(AuthChange::EndTokens(until_ms)) => {
                self.end_tokens(*until_ms);
                Ok(nothing)
            }
            Some(AuthChange::Found(hash)) => self.found(hash, at).map(|token| AuthDone { token, ..nothing }),
            None => Err(AuthError::Invalid("the authentication command is empty")),
        }
    }

    /// Returns whether an administrator has a password, a token without expiry or the attribute `certificate`.
    fn has_admin(&self, level: u32) -> bool {
        !self.admins_with_secret.is_empty() || level >= CLIENT_CERTIFICATES && !self.admins_with_certificate.is_empty()
    }

    // ---- users

    pub(super) fn put_user(&mut self, put: &PutUser) -> Result<bool, AuthError> {
        let known = self.users.get(&put.name).cloned();
        if put.must_exist && known.is_none() {
            return Err(AuthError::NoSuchUser(put.name.clone()));
        }
        check(put.conditions.as_ref(), known.as_ref().map(|user| user.record.revision))?;
        let mut record = known.as_ref().map(|user| user.record.clone()).unwrap_or_default();
        if let Some(roles) = &put.roles {
            record.roles.clone_from(&roles.names);
            record.roles.sort_unstable();
            record.roles.dedup();
        }
        record.certificate = put.certificate.unwrap_or(record.certificate);
        let is_there = |role: &&String| BuiltIn::named(role).is_some() || self.roles.contains_key(*role);
        if let Some(missing) = record.roles.iter().find(|role| !is_there(role)) {
            return Err(AuthError::NoSuchRole(missing.clone()));
        }
        if let Some(password) = put.password.as_ref().filter(|password| **password != record.password) {
            self.meta.last_token += u64::from(!password.is_empty());
            record.password_id = if password.is_empty() { 0 } else { self.meta.last_token };
            record.password.clone_from(password);
            record.bcrypt.clone_from(&put.bcrypt);
        }
        let signs_in = record.certificate || !record.password.is_empty();
        if put.name == ANONYMOUS && (signs_in || record.roles.iter().any(|role| role == BuiltIn::Root.name())) {
            return Err(AuthError::Invalid(
                "`anonymous` represents requests without credentials and cannot have the role `root`, a password or a certificate",
            ));
        }
        if known.as_ref().is_some_and(|user| user.record == record) {
            return Ok(false);
        }
        match &known {
            None => {
                self.meta.last_user += 1;
                record.id = self.meta.last_user;
            }
            Some(known) if known.record.password_id != record.password_id => {
                self.revoke_logins(Some(record.id));
                self.revoke(known.record.password_id);
            }
            Some(_) => {}
        }
        self.meta.changes += 1;
        record.revision = self.meta.revision();
        self.keep(record_key(USER, put.name.as_bytes()), encoded(&record));
        self.know_user(put.name.clone(), record);
        Ok(known.is_none())
    }

    fn change_password(&mut self, change: &ChangePassword) -> Result<(), AuthError> {
        let Some(user) = self.users.get(&change.user) else {
            return Err(AuthError::NoSuchUser(change.user.clone()));
        };
        if change.old == 0 || user.record.password_id != change.old {
            return Err(AuthError::WrongCredentials);
        }
        let put = PutUser {
            name: change.user.clone(),
            password: Some(change.password.clone()),
            bcrypt: change.bcrypt.clone(),
            ..PutUser::default()
        };
        self.put_user(&put).map(drop)
    }

    /// Changes no credentials, so the auth revision stays and the audit log gets no event.
    fn add_bcrypt(&mut self, add: &AddBcrypt) -> Result<(), AuthError> {
        let user = self.users.get(&add.user);
        let user = user.filter(|user| add.password != 0 && user.record.password_id == add.password);
        let mut record = user.ok_or(AuthError::WrongCredentials)?.record.clone();
        if record.bcrypt_hash().is_none() {
            record.bcrypt.clone_from(&add.bcrypt);
            self.keep(record_key(USER, add.user.as_bytes()), encoded(&record));
            self.touched.pop();
            self.know_user(add.user.clone(), record);
        }
        Ok(())
    }

    fn delete_user(&mut self, delete: &DeleteNamed) -> Result<(), AuthError> {
        let Some(user) = self.users.get(&delete.name).cloned() else {
            return Err(AuthError::NoSuchUser(delete.name.clone()));
        };
        check(delete.conditions.as_ref(), Some(user.record.revision))?;
        let tokens: Vec<u64> = self.tokens_of(user.record.id).map(|(id, _)| id).collect();
        tokens.into_iter().for_each(|id| self.revoke(id));
        self.revoke(user.record.password_id);
        self.forget_user(&delete.name);
        self.keep(record_key(USER, delete.name.as_bytes()), None);
        self.meta.changes += 1;
        Ok(())
    }

    // ---- roles

    pub(super) fn put_role(&mut self, put: &PutRole) -> Result<bool, AuthError> {
        if BuiltIn::named(&put.name).is_some_and(|role| role != BuiltIn::Root || !put.permissions.is_empty()) {
            return Err(AuthError::Invalid("the permissions of a built-in role cannot be changed"));
        }
        let known = self.roles.get(&put.name).cloned();
        check(put.conditions.as_ref(), known.as_ref().map(|role| role.record.revision))?;
        if known.as_ref().is_some_and(|role| role.record.permissions == put.permissions) {
            return Ok(false);
        }
        self.meta.changes += 1;
        let record = RoleRecord {
            permissions: put.permissions.clone(),
            revision: self.meta.revision(),
        };
        self.keep(record_key(ROLE, put.name.as_bytes()), encoded(&record));
        self.know_role(put.name.clone(), record);
        Ok(known.is_none())
    }

    fn delete_role(&mut self, delete: &DeleteNamed) -> Result<(), AuthError> {
        let Some(role) = self.roles.get(&delete.name).cloned() else {
            return Err(AuthError::NoSuchRole(delete.name.clone()));
        };
        check(delete.conditions.as_ref(), Some(role.record.revision))?;
        self.meta.changes += 1;
        self.roles.remove(&delete.name);
        self.keep(record_key(ROLE, delete.name.as_bytes()), None);
        // A new role with the same name must not inherit the users.
        for (name, mut record) in self.users_of(&delete.name) {
            record.roles.retain(|role| *role != delete.name);
            record.revision = self.meta.revision();
            self.keep(record_key(USER, name.as_bytes()), encoded(&record));
            self.know_user(name, record);
        }
        Ok(())
    }

    /// Returns the users with this role, sorted by name.
    fn users_of(&self, role: &str) -> BTreeMap<String, UserRecord> {
        let holders = self.holders.range((role.to_owned(), 0)..=(role.to_owned(), u64::MAX));
        let users = holders.filter_map(|(_, id)| self.users.get_key_value(self.name(*id)?));
        users.map(|(name, user)| (name.clone(), user.record.clone())).collect()
    }

    // ---- tokens

    fn create_token(&mut self, create: &CreateToken, at: Moment) -> Result<u64, AuthError> {
        if create.user == ANONYMOUS {
            return Err(AuthError::Invalid(
                "`anonymous` represents requests without credentials and cannot have tokens",
            ));
        }
        let Some(user) = self.users.get(&create.user).map(|user| user.record.id) else {
            return Err(AuthError::NoSuchUser(create.user.clone()));
        };
        let parent = self.parent_for(create, at)?;
        if self.token_count(user).all >= MAX_TOKENS && !self.evict_oldest_login(user, parent) {
            return Err(AuthError::Invalid(
                "this user already has 1000 tokens: revoke unused tokens with `metcd token remove`",
            ));
        }
        let ttl_ms = self.capped_ttl(create.ttl_ms, parent, at.now_ms);
        let ends_ms = if ttl_ms == 0 { 0 } else { at.now_ms.saturating_add(ttl_ms) };
        let record = TokenRecord {
            user,
            hash: Bytes::copy_from_slice(&create.hash),
            label: create.label.clone(),
            ttl_ms,
            ends_ms,
            is_login: create.is_login,
            is_renewed: create.is_renewed,
            parent,
        };
        Ok(self.add_token(record))
    }

    /// Returns the ID of the caller's token or password, or 0 if the new token is independent.
    ///
    /// An administrator's independent token without expiry issues independent tokens. Otherwise that token could not be rotated, and
    /// revoking it would revoke the tokens of all services.
    fn parent_for(&self, create: &CreateToken, at: Moment) -> Result<u64, AuthError> {
        let Some(caller) = at
            .caller
            .filter(|caller| at.level >= DERIVED_TOKENS && self.meta.enabled && caller.user != 0)
        else {
            return Ok(0);
        };
        let Principal::User(user) = self.who(caller, at.now_ms)? else {
            return Ok(0);
        };
        // The state does not know when a certificate expires or is revoked, so its tokens would outlive it.
        if caller.is_certificate() && !user.has(BuiltIn::Root) {
            return Err(AuthError::Invalid(
                "only administrators can create a token with a client certificate: use a password or a token",
            ));
        }
        let is_permanent = self
            .tokens
            .get(&caller.token)
            .is_some_and(|token| token.ends_ms == 0 && token.parent == 0);
        let is_independent = is_permanent && user.has(BuiltIn::Root) && !create.is_login;
        Ok(if is_independent { 0 } else { caller.token })
    }

    /// Limits a TTL (0 is unlimited) to the remaining TTL of `parent`, which has not expired.
    fn capped_ttl(&self, ttl_ms: u64, parent: u64, now_ms: u64) -> u64 {
        let Some(parent) = self.tokens.get(&parent).filter(|parent| parent.ends_ms != 0) else {
            return ttl_ms;
        };
        let remaining_ms = parent.ends_ms.saturating_sub(now_ms).max(1);
        if ttl_ms == 0 { remaining_ms } else { ttl_ms.min(remaining_ms) }
    }

    fn add_token(&mut self, record: TokenRecord) -> u64 {
        self.meta.last_token += 1;
        let id = self.meta.last_token;
        self.keep(record_key(TOKEN, &id.to_be_bytes()), encoded(&record));
        self.know_token(id, record);
        id
    }

    fn delete_token(&mut self, id: u64) -> Result<(), AuthError> {
        if !self.tokens.contains_key(&id) {
            return Err(AuthError::NoSuchToken(id));
        }
        self.revoke(id);
        self.meta.changes += 1;
        Ok(())
    }

    /// Returns the token ID if the token was renewed, or 0.
    fn renew_token(&mut self, id: u64, Moment { now_ms, level, .. }: Moment) -> Result<u64, AuthError> {
        let token = self.tokens.get(&id).filter(|token| !token.is_over(now_ms));
        let mut record = TokenRecord::clone(token.ok_or(AuthError::NoSuchToken(id))?);
        // A token with a short TTL would expire before its first renewal.
        let after_ms = if level >= EARLY_TOKEN_RENEWAL {
            RENEWED_AFTER_MS.min(record.ttl_ms / 2)
        } else {
            RENEWED_AFTER_MS
        };
        if !record.is_renewed || now_ms < record.begun_ms() + after_ms {
            return Ok(0);
        }
        record.ends_ms = now_ms + self.capped_ttl(record.ttl_ms, record.parent, now_ms);
        self.keep(record_key(TOKEN, &id.to_be_bytes()), encoded(&record));
        // Renewals are not audited.
        self.touched.pop();
        self.know_token(id, record);
        Ok(id)
    }

    /// Evicts the least recently renewed login other than `parent` and its ancestors. Does not increment the auth revision.
    fn evict_oldest_login(&mut self, user: u64, parent: u64) -> bool {
        let ancestors: BTreeSet<u64> = std::iter::successors(Some(parent), |id| Some(self.tokens.get(id)?.parent)).collect();
        let logins = self.tokens_of(user).filter(|(id, token)| token.is_login && !ancestors.contains(id));
        let oldest = logins.map(|(id, token)| (token.begun_ms(), id)).min();
        oldest.inspect(|(_, id)| self.revoke(*id)).is_some()
    }

    /// Revokes the logins of one user, or of all users.
    fn revoke_logins(&mut self, of: Option<u64>) {
        let login = |(id, token): (u64, &Arc<TokenRecord>)| token.is_login.then_some(id);
        let logins: Vec<u64> = match of {
            Some(user) => self.tokens_of(user).filter_map(login).collect(),
            None => self.tokens.iter().filter_map(|(id, token)| login((*id, token))).collect(),
        };
        logins.into_iter().for_each(|id| self.revoke(id));
    }

    /// Deletes the token with this ID and all tokens derived from it. For a password ID, deletes the derived tokens.
    fn revoke(&mut self, id: u64) {
        // Not recursive, because clients control the length of a chain.
        let mut pending = vec![id];
        while let Some(id) = pending.pop() {
            pending.extend(
                self.derived
                    .range((id, 0)..)
                    .take_while(|(parent, _)| *parent == id)
                    .map(|(_, child)| *child),
            );
            if self.forget_token(id) {
                self.keep(record_key(TOKEN, &id.to_be_bytes()), None);
            }
        }
    }

    fn end_tokens(&mut self, until_ms: u64) {
        while let Some((ends_ms, id)) = self.ends.get_min().copied()
            && ends_ms <= until_ms
        {
            self.revoke(id);
            self.meta.changes += 1;
        }
    }

    /// Revokes all tokens. Used on restore, because tokens may have been revoked after the backup.
    pub(in crate::state) fn forget_tokens(&mut self) {
        let tokens: Vec<u64> = self.tokens.keys().copied().collect();
        self.meta.changes += u64::from(!tokens.is_empty());
        tokens.into_iter().for_each(|id| self.revoke(id));
    }

    // ---- bootstrap

    fn found(&mut self, hash: &Bytes, at: Moment) -> Result<u64, AuthError> {
        if at.revision != 1 || self.meta != super::AuthMeta::default() {
            return Err(AuthError::Invalid("the cluster already contains keys or users"));
        }
        let root = PutUser::root();
        self.put_user(&root)?;
        self.meta.enabled = true;
        let create = CreateToken {
            user: root.name,
            hash: hash.clone(),
            label: "the cluster's first".to_owned(),
            ..CreateToken::default()
        };
        self.create_token(&create, at)
    }
}

fn check(conditions: Option<&Conditions>, current: Option<u64>) -> Result<(), AuthError> {
    match conditions {
        Some(conditions) if !hold_at(conditions, current) => Err(AuthError::Changed { current }),
        Some(_) | None => Ok(()),
    }
}

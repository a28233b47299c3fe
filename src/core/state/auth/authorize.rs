//! Authentication and permission checks.

use std::sync::Arc;

use super::credentials::{Authenticated, Proof};
use super::{ANONYMOUS, Auth, Credentials, User};
use crate::state::log::auth_command::CallerId;
use crate::state::log::auth_outcome::{AuthError, Needed};
use crate::state::log::command::Body;
use crate::state::log::facts;
use crate::state::log::needs::{BuiltIn, Need};
use crate::state::log::outcome::CommandError;
use crate::state::tables::lease::Leases;

/// An authenticated caller.
pub(super) enum Principal<'a> {
    /// A member, or the holder of its `admin-token`.
    Member,
    User(&'a Arc<User>),
}

impl Auth {
    /// Authorizes a command by the current state. Returns the caller's user ID, or 0 if the caller is not a user.
    pub(in crate::state) fn authorize(
        &self,
        caller: Option<&CallerId>,
        body: &Body,
        leases: &Leases,
        now_ms: u64,
    ) -> Result<u64, CommandError> {
        if !self.meta.enabled || (caller.is_none() && facts::is_internal(body)) {
            return Ok(0);
        }
        let who = self.who(caller.copied().unwrap_or_default(), now_ms)?;
        self.check_all(&who, leases, |need| facts::needs(body, need))?;
        Ok(match who {
            Principal::Member => 0,
            Principal::User(user) => user.record.id,
        })
    }

    /// Authenticates credentials and caches the result in them.
    pub(super) fn recognize(&self, credentials: &Credentials, now_ms: u64) -> Result<Authenticated, AuthError> {
        let mut known = credentials.known.0.lock();
        let is_valid = |known: &&Authenticated| known.meta == self.meta && (known.ends_ms == 0 || known.ends_ms > now_ms);
        if let Some(known) = known.as_ref().filter(is_valid) {
            return Ok(known.clone());
        }
        let caller = self.authenticate_caller(Some(credentials), now_ms)?;
        let Principal::User(user) = self.who(caller, now_ms)? else {
            return Err(AuthError::WrongCredentials);
        };
        let token = self.tokens.get(&caller.token);
        let authenticated = Authenticated {
            meta: self.meta,
            ends_ms: token.map_or(0, |token| token.ends_ms),
            is_renewed: token.is_some_and(|token| token.is_renewed),
            caller,
            user: user.clone(),
        };
        *known = Some(authenticated.clone());
        Ok(authenticated)
    }

    /// Authenticates credentials without the cache.
    pub(super) fn authenticate_caller(&self, credentials: Option<&Credentials>, now_ms: u64) -> Result<CallerId, AuthError> {
        let Some(credentials) = credentials else {
            return Ok(CallerId::default());
        };
        let (id, hash) = match &credentials.proof {
            Proof::Token(id, hash) => (*id, *hash),
            Proof::Compared(password) => return self.know_password(credentials, *password),
            Proof::Certificate => return self.know_certificate(credentials),
            Proof::Nothing | Proof::Password(_) => return Err(AuthError::WrongCredentials),
        };
        let token = self.tokens.get(&id).filter(|token| !token.is_over(now_ms));
        let token = token.filter(|token| blake3::Hash::from_slice(&token.hash).is_ok_and(|kept| kept == hash));
        let user = token.ok_or(AuthError::WrongCredentials)?.user;
        if credentials.user.as_deref().is_some_and(|name| self.name(user) != Some(name)) {
            return Err(AuthError::WrongCredentials);
        }
        Ok(CallerId {
            user,
            token: id,
            is_local: false,
        })
    }

    /// Authenticates a verified password, unless it has changed since.
    fn know_password(&self, credentials: &Credentials, password: u64) -> Result<CallerId, AuthError> {
        let user = credentials.user.as_ref().and_then(|name| self.users.get(name));
        let user = user.filter(|user| user.record.password_id == password && password != 0);
        Ok(CallerId {
            user: user.ok_or(AuthError::WrongCredentials)?.record.id,
            token: password,
            is_local: false,
        })
    }

    fn know_certificate(&self, credentials: &Credentials) -> Result<CallerId, AuthError> {
        let user = credentials.user.as_ref().and_then(|name| self.users.get(name));
        let user = user.filter(|user| user.record.certificate).ok_or(AuthError::NoCertificateUser)?;
        Ok(CallerId {
            user: user.record.id,
            ..CallerId::default()
        })
    }

    /// Resolves a caller's IDs if the user and its credentials are still valid.
    pub(super) fn who(&self, caller: CallerId, now_ms: u64) -> Result<Principal<'_>, AuthError> {
        if caller.is_local {
            return Ok(Principal::Member);
        }
        if caller.user == 0 {
            let anonymous = self.users.get(ANONYMOUS);
            return anonymous.map(Principal::User).ok_or(AuthError::NoCredentials);
        }
        let token = self.tokens.get(&caller.token);
        let is_valid = token.is_some_and(|token| token.user == caller.user && !token.is_over(now_ms));
        let user = self.name(caller.user).and_then(|name| self.users.get(name));
        let has_password = |user: &User| caller.token != 0 && user.record.password_id == caller.token;
        user.filter(|user| is_valid || has_password(user) || caller.is_certificate() && user.record.certificate)
            .map(Principal::User)
            .ok_or(AuthError::WrongCredentials)
    }

    /// Checks all requirements. An inaccessible lease must be indistinguishable from a missing one. Lease errors therefore come last, and
    /// name the first lease that is missing or inaccessible.
    pub(super) fn check_all(
        &self,
        who: &Principal<'_>,
        leases: &Leases,
        needs: impl FnOnce(&mut dyn FnMut(Need<'_>) -> Result<(), CommandError>) -> Result<(), CommandError>,
    ) -> Result<(), CommandError> {
        let (mut first, mut is_hidden, mut last) = (None, false, None);
        needs(&mut |need| {
            let Need::Lease(access, id) = need else {
                return self.check(who, need, leases);
            };
            // The puts of a transaction often share a lease.
            if last.replace((access, id)) == Some((access, id)) {
                return Ok(());
            }
            let checked = self.check(who, need, leases);
            if checked.is_err() || leases.get(id).is_none() {
                first.get_or_insert(id);
            }
            is_hidden |= checked.is_err();
            Ok(())
        })?;
        match first {
            Some(id) if is_hidden => Err(CommandError::LeaseNotFound { id }),
            Some(_) | None => Ok(()),
        }
    }

    /// Checks one requirement.
    fn check(&self, who: &Principal<'_>, need: Need<'_>, leases: &Leases) -> Result<(), CommandError> {
        let user = match who {
            Principal::Member => return Ok(()),
            Principal::User(user) => *user,
        };
        if user.has(BuiltIn::Root) {
            return Ok(());
        }
        let may = match need {
            Need::Authenticated => true,
            Need::Keys(access, span) => self.rights(user).allow(access, &span),
            Need::Role(role) => user.has(role),
            Need::Account(name) => self.name(user.record.id) == Some(name) && name != ANONYMOUS,
            Need::Token(id) => self.owned.contains(&(user.record.id, id)),
            Need::Lease(access, id) => {
                // The command itself reports a missing lease, so that a retry can still get its stored result.
                let is_there = leases.get(id).is_some();
                let rights = self.rights(user);
                let may = !is_there || leases.allow(id, user.record.id, |key| rights.reach(access, key));
                // An inaccessible lease is reported as missing.
                return if may { Ok(()) } else { Err(CommandError::LeaseNotFound { id }) };
            }
        };
        if may {
            Ok(())
        } else {
            Err(AuthError::Denied(Needed::from(need)).into())
        }
    }
}

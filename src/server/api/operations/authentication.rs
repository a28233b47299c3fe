//! Authentication and login. A token is verified with each permission check. A password is verified here, once per request.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use metcd_core::state::auth::command::{AuthChange, ChangePassword, CreateToken};
use metcd_core::state::auth::{AuthError, Credentials, is_bcrypt};
use metcd_setup::config::{Config, TokenLifetime};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout_at};

use super::context::{Caller, Context};
use super::error::{FailedRequest, RequestError};
use super::passwords::{Algorithm, MAX_PASSWORD_BYTES};
use super::request::Request;
use super::{Api, AuthDone, CommandError, NewToken, Stages, Unavailable};

/// bcrypt ignores the rest of a longer password.
const BCRYPT_BYTES: usize = 72;

/// The periods of the tokens of etcd's clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct TokenTimes {
    /// The stored TTL. It exceeds the configured lifetime, because not every use is a renewal.
    ttl: Duration,
    /// Minimum time between two renewals.
    renewal: Duration,
    /// Time for which logins share a token. Also the delay after a failed renewal, and between the checks of an open stream.
    pause: Duration,
    /// Otherwise, only an open stream renews a token.
    is_renewed_by_requests: bool,
}

impl TokenTimes {
    /// The state machine allows a renewal after this time, or after half of a shorter TTL.
    const RENEWAL: Duration = Duration::from_secs(300);

    pub(super) fn of(config: &Config) -> TokenTimes {
        TokenTimes::new(config.as_etcd.as_ref().map_or_else(TokenLifetime::default, |etcd| etcd.tokens))
    }

    fn new(lifetime: TokenLifetime) -> TokenTimes {
        let (TokenLifetime::Idle(time) | TokenLifetime::Fixed(time)) = lifetime;
        let is_renewed_by_requests = matches!(lifetime, TokenLifetime::Idle(_));
        let pause = time.min(Self::RENEWAL) / 5;
        let ttl = time + if is_renewed_by_requests { time.min(Self::RENEWAL) } else { pause };
        TokenTimes {
            ttl,
            // The margin covers the difference between the local clock and cluster time.
            renewal: (ttl / 2).min(Self::RENEWAL) + pause / 60,
            pause,
            is_renewed_by_requests,
        }
    }
}

/// The lifetime of a login token.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LoginLifetime {
    /// Twelve hours.
    HalfADay,
    /// Ten minutes, renewed by use. For etcd clients, which log in again automatically. Logins with the same password share one token for
    /// 60 seconds. etcd's flags can change both times.
    WhileUsed,
}

impl LoginLifetime {
    /// Returns the initial TTL without etcd's flags.
    pub(crate) fn ttl(self) -> Duration {
        Duration::from_secs(match self {
            LoginLifetime::HalfADay => 12 * 3600,
            LoginLifetime::WhileUsed => 600,
        })
    }
}

/// The change to a user's password.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum NewPassword<'a> {
    /// Keep the password.
    Same,
    /// Remove the password.
    Removed,
    /// Set this password.
    Text(&'a str),
}

/// The earliest time of the next renewal, by token ID.
pub(super) struct Renewals {
    next: Mutex<HashMap<u64, Instant>>,
    times: TokenTimes,
}

impl Renewals {
    /// Above this size, entries that are due are evicted periodically. The cost is at most one extra proposal per token.
    const KEPT: usize = 4096;

    pub(super) fn new(times: TokenTimes) -> Renewals {
        Renewals {
            next: Mutex::default(),
            times,
        }
    }

    /// Returns whether to propose a renewal now. If so, other requests skip it for [`TokenTimes::pause`].
    fn is_due(&self, token: u64, now: Instant) -> bool {
        let mut next = self.next.lock();
        let is_due = next.get(&token).is_none_or(|next| *next <= now);
        if is_due {
            Renewals::wait(&mut next, token, now, self.times.pause);
        }
        is_due
    }

    /// Records a successful renewal.
    fn note(&self, token: u64, now: Instant) {
        Renewals::wait(&mut self.next.lock(), token, now, self.times.renewal);
    }

    fn wait(next: &mut HashMap<u64, Instant>, token: u64, now: Instant, time: Duration) {
        next.insert(token, now + time);
        // Scanning only at powers of two amortizes the cost.
        if next.len() >= Renewals::KEPT && next.len().is_power_of_two() {
            next.retain(|_, next| *next > now);
        }
    }
}

impl Api {
    /// Authenticates a request and returns the verified caller. Called first on all routes that require credentials.
    pub(crate) async fn authenticate_caller(&self, context: &Context<'_>) -> Result<Caller, FailedRequest> {
        let access = &self.0.access;
        let mut context = context.clone();
        context.caller = access.verified_caller(&context).await?;
        if context.consistency.serializable {
            access.authorized_node(&context.caller, Request::Identity)?;
        } else {
            access.admit(&context, Request::Identity).await?;
        }
        self.note_use(&context.caller);
        Ok(context.caller)
    }

    /// Fast path of [`authenticate_caller`](Self::authenticate_caller) for a token or certificate that is valid in the local state.
    pub(crate) fn knows_token(&self, caller: &Caller) -> bool {
        let is_known = (caller.token().is_some() || caller.certificate_user().is_some()) && self.knows(caller);
        if is_known {
            self.note_use(caller);
        }
        is_known
    }

    /// Returns whether the local state contains this user. The result must not be revealed to clients.
    pub(crate) fn user_exists(&self, name: &str) -> bool {
        let node = self.0.access.authorized_node(&Caller::Local, Request::Identity);
        node.is_ok_and(|node| node.reader().user(name).is_some())
    }

    /// Returns a login token for a user's password or token. Ignores the caller in `context`.
    pub(crate) async fn login(
        &self,
        context: &Context<'_>,
        user: &str,
        password: &str,
        lasting: LoginLifetime,
    ) -> Result<NewToken, FailedRequest> {
        let mut context = context.clone();
        context.caller = Caller::Known(Arc::new(Credentials::new(Some(user), password)));
        context.caller = self.0.access.verified_caller(&context).await?;
        self.add_bcrypt_hash(&context, user, password).await;
        let known = context.caller.credentials().and_then(Credentials::password_id);
        let shared = known.filter(|_| lasting == LoginLifetime::WhileUsed);
        let shared = shared.and_then(|password| self.0.logins.of(password, Instant::now()));
        if shared.is_some() || self.name_of(&context.caller).is_none() {
            // The local state may lack a new token, or the revocation of the cached token.
            self.0.access.catch_up(context.extended_deadline()).await?;
        }
        let Some(shared) = shared else {
            return self.new_login(&context, lasting).await;
        };
        // A concurrent login with a later deadline may hold the lock.
        let late = |_elapsed| RequestError::Unavailable(Unavailable::NoLeader);
        let mut shared = timeout_at(context.extended_deadline(), shared.lock()).await.map_err(late)?;
        let is_valid = |token: &&NewToken| self.name_of(&Caller::with_token(&token.text)).is_some();
        if let Some(token) = shared.get(Instant::now()).filter(is_valid) {
            return Ok(token.clone());
        }
        let token = self.new_login(&context, lasting).await?;
        shared.set(token.clone(), Instant::now() + self.0.renewals.times.pause);
        Ok(token)
    }

    async fn new_login(&self, context: &Context<'_>, lasting: LoginLifetime) -> Result<NewToken, FailedRequest> {
        let name = self.name_of(&context.caller);
        let ttl = match lasting {
            LoginLifetime::HalfADay => lasting.ttl(),
            LoginLifetime::WhileUsed => self.0.renewals.times.ttl,
        };
        let create = CreateToken {
            user: name.ok_or(RequestError::State(CommandError::Auth(AuthError::WrongCredentials)))?,
            label: "login".to_owned(),
            ttl_ms: ttl.as_millis() as u64,
            is_login: true,
            is_renewed: lasting == LoginLifetime::WhileUsed,
            ..CreateToken::default()
        };
        let token = self.make_token(context, create).await?;
        if lasting == LoginLifetime::WhileUsed {
            self.0.renewals.note(token.id, Instant::now());
        }
        Ok(token)
    }

    // ---- passwords

    /// Returns the hash to store for a user. An unchanged password keeps its hash, because a new hash revokes the user's logins.
    /// If the local state is outdated, the result is still a hash of `password`.
    pub(super) async fn hash_for(&self, context: &Context<'_>, user: &str, password: &str) -> Result<String, FailedRequest> {
        self.validate_password(password)?;
        let access = &self.0.access;
        let known = access
            .authorized_node(&Caller::Local, Request::Identity)?
            .reader()
            .password_of(user);
        // Only a new hash adds or removes the bcrypt hash.
        let is_stored_as_configured = known.is_some_and(|known| known.has_bcrypt == self.0.config.auth.store_bcrypt);
        if is_stored_as_configured && let Some(known) = access.check_password(context, user, password).await? {
            let is_compared_in_full = !is_bcrypt(&known.hash) || password.len() < BCRYPT_BYTES;
            if is_compared_in_full {
                return Ok(known.hash);
            }
        }
        access.hash_password(context, password, Algorithm::Argon2id).await
    }

    /// Validates and hashes a new password.
    pub(super) async fn hash_password(&self, context: &Context<'_>, password: &str) -> Result<String, FailedRequest> {
        self.validate_password(password)?;
        self.0.access.hash_password(context, password, Algorithm::Argon2id).await
    }

    fn validate_password(&self, password: &str) -> Result<(), FailedRequest> {
        let min = self.0.config.auth.min_password;
        let wrong = match password.len() {
            length if length < min => format!("a password must have at least {min} bytes (`auth.min_password`)"),
            length if length > MAX_PASSWORD_BYTES => format!("a password must have at most {MAX_PASSWORD_BYTES} bytes"),
            _ if Credentials::new(None, password).is_token() => "a password must not look like a token".to_owned(),
            _ => return Ok(()),
        };
        Err(RequestError::Invalid(wrong).into())
    }

    /// Changes a user's own password. Requires the old password and no permission.
    pub(crate) async fn change_password(&self, context: &Context<'_>, user: &str, old: &str, new: &str) -> Result<AuthDone, FailedRequest> {
        let access = &self.0.access;
        // Prevents guessing the passwords of other users through this route.
        access.admit(context, Request::Account(user)).await?;
        access.catch_up(context.deadline).await?;
        let Some(known) = access.check_password(context, user, old).await? else {
            return Err(RequestError::invalid("`old_password` is not this user's password").into());
        };
        let change = ChangePassword {
            user: user.to_owned(),
            old: known.id,
            password: self.hash_password(context, new).await?,
            bcrypt: self.bcrypt_hash(context, new).await?,
        };
        self.change(context, AuthChange::ChangePassword(change)).await
    }

    // ---- token renewal

    fn note_use(&self, caller: &Caller) {
        if self.0.renewals.times.is_renewed_by_requests {
            self.renew_if_due(caller);
        }
    }

    /// Renews a renewable token in the background.
    fn renew_if_due(&self, caller: &Caller) {
        let token = self.0.access.renewed_token(caller);
        let Some(token) = token.filter(|token| self.0.renewals.is_due(*token, Instant::now())) else {
            return;
        };
        let (api, caller) = (self.clone(), caller.clone());
        tokio::spawn(async move {
            let stages = Stages::default();
            let context = api.context(caller, None, Instant::now(), &stages);
            // After a failure, a later use retries.
            if let Ok(done) = api.change(&context, AuthChange::RenewToken(token)).await
                && done.token == token
            {
                api.0.renewals.note(token, Instant::now());
            }
        });
    }

    /// Keeps renewing the token of a stream until the receiver is dropped. Returns `None` if the token is not renewable.
    pub(crate) fn keep_token_alive(&self, caller: &Caller) -> Option<oneshot::Receiver<()>> {
        self.0.access.renewed_token(caller)?;
        let (mut open, stream) = oneshot::channel();
        let (api, caller) = (self.clone(), caller.clone());
        tokio::spawn(async move {
            loop {
                tokio::select! {
                    () = open.closed() => return,
                    () = sleep(api.0.renewals.times.pause) => api.renew_if_due(&caller),
                }
            }
        });
        Some(stream)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_outlives_its_lifetime_and_can_be_renewed_before_it_expires() {
        assert_eq!(TokenTimes::new(TokenLifetime::default()).ttl, LoginLifetime::WhileUsed.ttl());
        for time in [1, 2, 299, 300, 86_400].map(Duration::from_secs) {
            let [idle, fixed] = [TokenLifetime::Idle(time), TokenLifetime::Fixed(time)].map(TokenTimes::new);
            assert!(idle.ttl <= 2 * time && idle.ttl - idle.renewal >= time - time / 100, "{idle:?}");
            assert!(
                fixed.ttl - fixed.pause == time && fixed.renewal + 2 * fixed.pause < fixed.ttl,
                "{fixed:?}"
            );
        }
    }

    #[test]
    fn a_token_is_renewed_every_five_minutes_however_often_it_is_used() {
        let (renewals, begun) = (Renewals::new(TokenTimes::new(TokenLifetime::default())), Instant::now());
        let after = |seconds| begun + Duration::from_secs(seconds);
        assert!(renewals.is_due(7, begun) && !renewals.is_due(7, begun));
        renewals.note(7, begun);
        let is_renewed = |seconds: &u64| {
            let is_due = renewals.is_due(7, after(*seconds));
            if is_due {
                renewals.note(7, after(*seconds));
            }
            is_due
        };
        let renewed: Vec<u64> = (1..900).filter(is_renewed).collect();
        assert_eq!(renewed, [301, 602]);
        // Unused tokens are evicted.
        (0..10_000).for_each(|token| renewals.note(token, begun));
        (10_000..20_000).for_each(|token| renewals.note(token, after(400)));
        assert!(renewals.next.lock().len() < 16_384);
    }
}

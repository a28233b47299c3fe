//! Cache of login tokens. etcd clients log in at each start and the number of logins per user is limited, so logins with the same password
//! share one token, by default for 60 seconds.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::NewToken;

/// The cache entry of one password. Concurrent logins wait on the mutex while the token is created.
pub(super) type CachedLogin = Arc<tokio::sync::Mutex<Login>>;

/// Cache entries by password ID. The secrets exist only here and are never logged.
#[derive(Default)]
pub(super) struct Logins(Mutex<HashMap<u64, CachedLogin>>);

/// A cached token and the expiry of the cache entry.
#[derive(Default)]
pub(super) struct Login(Option<(NewToken, Instant)>);

impl Logins {
    /// Cache capacity. If the cache is full, each login creates a token.
    const KEPT: usize = 1024;

    /// Returns the entry for a password, or `None` if the cache is full.
    pub(super) fn of(&self, password: u64, now: Instant) -> Option<CachedLogin> {
        let mut logins = self.0.lock();
        // A locked entry belongs to a login in progress.
        logins.retain(|_, login| Arc::strong_count(login) > 1 || login.try_lock().is_ok_and(|login| login.get(now).is_some()));
        if logins.len() >= Logins::KEPT && !logins.contains_key(&password) {
            return None;
        }
        Some(logins.entry(password).or_default().clone())
    }
}

impl Login {
    pub(super) fn get(&self, now: Instant) -> Option<&NewToken> {
        self.0.as_ref().filter(|(_, until)| now < *until).map(|(token, _)| token)
    }

    /// `until` must be long before the expiry of the unused token.
    pub(super) fn set(&mut self, token: NewToken, until: Instant) {
        self.0 = Some((token, until));
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn tokens_are_cached_for_a_minute_and_the_cache_is_bounded() {
        let (logins, begun) = (Logins::default(), Instant::now());
        let after = |seconds| begun + Duration::from_secs(seconds);
        let token = |id: u64| NewToken {
            id,
            user: "alice".to_owned(),
            text: String::new(),
            ttl_ms: None,
        };
        let given = |password, now| {
            let login = logins.of(password, now)?;
            let login = login.try_lock().unwrap();
            login.get(now).map(|token| token.id)
        };
        let set = |password: u64, now: Instant| {
            logins
                .of(password, now)
                .unwrap()
                .try_lock()
                .unwrap()
                .set(token(password), now + Duration::from_secs(60))
        };
        set(7, begun);
        assert_eq!(
            [given(7, after(59)), given(8, after(59)), given(7, after(60))],
            [Some(7), None, None]
        );
        (0..1024).for_each(|password| set(password, after(100)));
        assert!(logins.of(1024, after(159)).is_none() && given(0, after(159)) == Some(0));
        // An entry in use is not evicted.
        let made = logins.of(5, after(159)).unwrap();
        assert!(logins.of(1024, after(160)).is_some());
        assert!(Arc::ptr_eq(&made, &logins.of(5, after(160)).unwrap()));
        assert!(logins.0.lock().len() <= 2);
    }
}

//! Parses `Authorization` and builds the `WWW-Authenticate` challenge.

use std::borrow::Cow;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::header::{AUTHORIZATION, HeaderMap, HeaderValue, USER_AGENT, WWW_AUTHENTICATE};
use http::request::Parts;

use super::state::App;
use crate::api::{Caller, Credentials};
use crate::listener::Remote;

/// Headers that show that a proxy forwarded the request.
const PROXY_HEADERS: [&str; 6] = [
    "forwarded",
    "via",
    "x-forwarded-for",
    "x-forwarded-host",
    "x-forwarded-proto",
    "x-real-ip",
];

impl App {
    /// Returns the claimed identity. `Authorization` takes precedence over the client certificate.
    pub(crate) fn caller_of(&self, parts: &Parts) -> Caller {
        let remote = parts.extensions.get::<Remote>();
        let certificate_user = remote.and_then(|remote| remote.certificate_user.as_ref());
        if !parts.headers.contains_key(AUTHORIZATION) {
            return Caller::Anonymous.or_certificate(certificate_user);
        }
        let remembers = remote.zip(only(&parts.headers));
        if let Some(credentials) = remembers.and_then(|(remote, header)| remote.token.get(header)) {
            return Caller::Known(credentials);
        }
        let mut given = Given::of(&parts.headers);
        if let Given::Token(Some(user), secret) = &given
            && secret.contains(':')
            && let Some((user, secret)) = self.api.split_after_user(&format!("{user}:{secret}"))
        {
            given = Given::Token(Some(user.to_owned()), secret.to_owned().into());
        }
        let caller = match &given {
            Given::Token(_, token) if self.is_local(token, parts) => Caller::Local,
            Given::Nothing | Given::Token(..) | Given::Unreadable => given.into_caller(),
        };
        if let (Some((remote, header)), Caller::Known(credentials)) = (remembers, &caller)
            && credentials.is_token()
        {
            remote.token.set(header, credentials.clone());
        }
        caller.or_certificate(certificate_user)
    }

    /// Returns whether this is the admin token from the data directory, sent from this machine.
    fn is_local(&self, token: &str, parts: &Parts) -> bool {
        Credentials::local(token).is_some_and(|hash| self.api.is_local_token(hash)) && self.is_from_here(parts)
    }

    /// Returns whether the credentials are valid in the local state. Always true while authentication is disabled.
    pub(crate) fn knows_caller(&self, parts: &Parts) -> bool {
        !self.api.is_auth_enabled() || self.api.knows(&self.caller_of(parts))
    }

    /// Returns whether a request comes directly from this machine. A local proxy also connects from a local address.
    fn is_from_here(&self, parts: &Parts) -> bool {
        if PROXY_HEADERS.iter().any(|name| parts.headers.contains_key(*name)) {
            return false;
        }
        let remote = parts.extensions.get::<Remote>().map(|remote| remote.addr.ip().to_canonical());
        let own = self.config.listen.client.ip().to_canonical();
        remote.is_some_and(|remote| remote.is_loopback() || remote == own)
    }
}

/// `Authorization`: `Bearer TOKEN`, or `Basic` with a password or token.
enum Given<'a> {
    Nothing,
    /// An optional user name and the secret.
    Token(Option<String>, Cow<'a, str>),
    Unreadable,
}

/// Returns the `Authorization` header if it occurs exactly once.
fn only(headers: &HeaderMap) -> Option<&HeaderValue> {
    let mut given = headers.get_all(AUTHORIZATION).iter();
    given.next().filter(|_| given.next().is_none())
}

impl Given<'_> {
    fn of(headers: &HeaderMap) -> Given<'_> {
        if !headers.contains_key(AUTHORIZATION) {
            return Given::Nothing;
        }
        let credentials = only(headers).and_then(read);
        credentials.map_or(Given::Unreadable, |(user, token)| Given::Token(user, token))
    }

    /// A malformed header counts as invalid credentials, never as an anonymous request.
    fn into_caller(self) -> Caller {
        Caller::Known(Arc::new(match self {
            Given::Nothing => return Caller::Anonymous,
            Given::Token(user, token) => Credentials::new(user.as_deref(), &token),
            Given::Unreadable => Credentials::unreadable(),
        }))
    }
}

fn read(header: &HeaderValue) -> Option<(Option<String>, Cow<'_, str>)> {
    let (scheme, value) = header.to_str().ok()?.split_once(' ')?;
    let value = value.trim();
    if scheme.eq_ignore_ascii_case("bearer") {
        return Some((None, value.into()));
    }
    if !scheme.eq_ignore_ascii_case("basic") {
        return None;
    }
    let pair = String::from_utf8(STANDARD.decode(value).ok()?).ok()?;
    let (user, token) = pair.split_once(':')?;
    Some((Some(user.to_owned()), token.to_owned().into()))
}

/// Returns the unverified user name of Basic credentials.
pub(crate) fn basic_user(headers: &HeaderMap) -> Option<String> {
    only(headers).and_then(read)?.0
}

/// Returns whether `Authorization` lacks the scheme or the credentials.
pub(super) fn is_one_word(headers: &HeaderMap) -> bool {
    let given = only(headers).map(|header| header.as_bytes().trim_ascii());
    given.is_some_and(|given| !given.is_empty() && !given.contains(&b' '))
}

/// Adds `WWW-Authenticate`. Browsers are not offered `Basic`, because they would open a dialog and cache the password.
pub(crate) fn add_challenge(headers: &mut HeaderMap, request: &HeaderMap) {
    let agent = request.get(USER_AGENT).map(HeaderValue::as_bytes).unwrap_or_default();
    if !agent.starts_with(b"Mozilla/") {
        headers.append(
            WWW_AUTHENTICATE,
            HeaderValue::from_static("Basic realm=\"metcd\", charset=\"UTF-8\""),
        );
    }
    headers.append(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer realm=\"metcd\""));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn caller(values: &[&'static str]) -> Caller {
        let mut headers = HeaderMap::new();
        for value in values {
            headers.append(AUTHORIZATION, HeaderValue::from_static(value));
        }
        Given::of(&headers).into_caller()
    }

    #[test]
    fn a_token_is_accepted_as_bearer_and_as_password() {
        let known = |user, token| Caller::Known(Arc::new(Credentials::new(user, token)));
        assert_eq!(caller(&["Bearer mct_7_aa"]), known(None, "mct_7_aa"));
        assert_eq!(caller(&["bearer  mct_7_aa "]), known(None, "mct_7_aa"));
        // alice:mct_7_aa
        assert_eq!(caller(&["Basic YWxpY2U6bWN0XzdfYWE="]), known(Some("alice"), "mct_7_aa"));
        assert_ne!(caller(&["Basic YWxpY2U6bWN0XzdfYWE="]), known(Some("bob"), "mct_7_aa"));
        assert_eq!(caller(&[]), Caller::Anonymous);
    }

    #[test]
    fn a_malformed_header_is_not_anonymous() {
        let unreadable = Caller::Known(Arc::new(Credentials::unreadable()));
        for values in [
            &["Digest x"][..],
            &["Bearer"],
            &["Bearer x"],
            &["Basic !"],
            &["Basic YWxpY2U="],
            &["Bearer mct_7_aa", "Bearer mct_7_aa"],
        ] {
            assert_eq!(caller(values), unreadable, "{values:?}");
        }
    }
}

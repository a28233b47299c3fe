//! Validation of member URLs (`http://host:port` or `https://host:port`) from the configuration, requests and the command line. Callers add
//! a remedy to the error.

use std::fmt;
use std::net::IpAddr;

use http::Uri;
use http::uri::Authority;

/// Reason for rejecting a URL. The message is meant to follow the URL.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Flaw {
    /// The URL cannot be parsed.
    #[error("is not a URL")]
    Unreadable,
    /// The scheme is missing or unsupported.
    #[error("is not an http URL")]
    Scheme,
    /// `user:password@`.
    #[error("has user information")]
    User,
    /// The host is empty.
    #[error("has no host")]
    NoHost,
    /// The port is empty or a required port is missing.
    #[error("has no port")]
    NoPort,
    /// The port is 0.
    #[error("has port 0 instead of a port from 1 to 65535")]
    PortZero,
    /// The port is too large or not a number.
    #[error("has a port that is not a number from 1 to 65535")]
    Port,
    /// A path, a query or a fragment.
    #[error("has more than host and port")]
    More,
    /// `0.0.0.0`, `[::]` or `*`.
    #[error("has a wildcard host, which is not reachable")]
    Wildcard,
}

/// A validated URL. `Display` prints the normalized form.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberUrl {
    is_secure: bool,
    authority: Authority,
}

impl MemberUrl {
    /// Parses a URL with an optional port.
    ///
    /// # Errors
    /// Returns any [`Flaw`] except [`Flaw::Wildcard`].
    pub fn parse(text: &str) -> Result<Self, Flaw> {
        let uri: Uri = text.parse().map_err(|_| Flaw::Unreadable)?;
        let is_secure = match uri.scheme_str() {
            Some("http") => false,
            Some("https") => true,
            Some(_) | None => return Err(Flaw::Scheme),
        };
        let authority = uri.authority().ok_or(Flaw::NoHost)?;
        if authority.as_str().contains('@') {
            return Err(Flaw::User);
        }
        if authority.host().is_empty() {
            return Err(Flaw::NoHost);
        }
        if !uri.path().trim_matches('/').is_empty() || uri.query().is_some() || text.contains('#') {
            return Err(Flaw::More);
        }
        match (authority.port_u16(), authority.as_str().strip_prefix(authority.host())) {
            (Some(1..), _) | (None, Some("")) => Ok(Self {
                is_secure,
                authority: authority.clone(),
            }),
            (Some(0), _) => Err(Flaw::PortZero),
            (None, Some(":")) => Err(Flaw::NoPort),
            (None, _) => Err(Flaw::Port),
        }
    }

    /// Checks that the URL can be advertised.
    ///
    /// # Errors
    /// Returns [`Flaw::Wildcard`] for a wildcard host.
    pub fn reachable(self) -> Result<Self, Flaw> {
        let is_wildcard = self.authority.host() == "*" || self.ip().is_some_and(|ip| ip.to_canonical().is_unspecified());
        if is_wildcard { Err(Flaw::Wildcard) } else { Ok(self) }
    }

    /// Normalizes the scheme to `http`, so that a peer URL does not change when TLS is enabled or disabled.
    #[must_use]
    pub fn of_peer(self) -> Self {
        Self { is_secure: false, ..self }
    }

    /// Returns the explicit port, if any.
    pub fn port(&self) -> Option<u16> {
        self.authority.port_u16()
    }

    /// Whether the host is `localhost` or a loopback address.
    pub fn is_loopback(&self) -> bool {
        self.authority.host() == "localhost" || self.ip().is_some_and(|ip| ip.is_loopback())
    }

    /// Returns the host. An IPv6 address has brackets.
    pub fn host(&self) -> &str {
        self.authority.host()
    }

    /// Returns the host if it is an IP address.
    pub fn ip(&self) -> Option<IpAddr> {
        self.authority.host().trim_matches(['[', ']']).parse().ok()
    }
}

impl fmt::Display for MemberUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.is_secure { "https" } else { "http" };
        write!(f, "{scheme}://{}", self.authority)
    }
}

/// Redacts the user information of a URL for error messages.
pub fn without_password(url: &str) -> String {
    let Some((before, host)) = url.rsplit_once('@') else {
        return url.to_owned();
    };
    let scheme = before.find("://").and_then(|end| before.get(..end + 3)).unwrap_or_default();
    format!("{scheme}…@{host}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_is_http_host_and_port() {
        for good in [
            "http://127.0.0.1:6380",
            "http://[::1]:6380",
            "http://kv-4.example",
            "http://0.0.0.0:1",
            "https://a:1",
        ] {
            assert_eq!(
                MemberUrl::parse(&format!("{good}/")).map(|url| url.to_string()).as_deref(),
                Ok(good)
            );
        }
        for (bad, flaw) in [
            ("", Flaw::Unreadable),
            ("127.0.0.1:6380", Flaw::Scheme),
            ("ftp://a:1", Flaw::Scheme),
            ("http://u:p@a:1", Flaw::User),
            ("http://:1", Flaw::NoHost),
            ("http://a:", Flaw::NoPort),
            ("http://a:0", Flaw::PortZero),
            ("http://a:99999", Flaw::Port),
            ("http://a:1/raft", Flaw::More),
            ("http://a:1?x", Flaw::More),
            ("http://a:1#x", Flaw::More),
        ] {
            assert_eq!(MemberUrl::parse(bad), Err(flaw), "{bad}");
        }
    }

    #[test]
    fn peer_url_ignores_the_scheme() {
        let named = |text: &str| MemberUrl::parse(text).map(|url| url.of_peer().to_string());
        assert_eq!(named("https://a:1"), named("http://a:1"));
    }

    #[test]
    fn wildcard_hosts_are_rejected() {
        let reachable = |text: &str| MemberUrl::parse(text).and_then(MemberUrl::reachable).map(|_| ());
        for text in ["http://0.0.0.0:1", "http://[::]:1", "http://[::ffff:0.0.0.0]:1", "http://*:1"] {
            assert_eq!(reachable(text), Err(Flaw::Wildcard), "{text}");
        }
        assert_eq!(reachable("http://10.0.0.1:1"), Ok(()));
    }

    #[test]
    fn loopback_hosts_are_detected() {
        let is_loopback = |text: &str| MemberUrl::parse(text).is_ok_and(|url| url.is_loopback());
        for text in ["http://localhost:1", "http://127.0.0.2:1", "http://[::1]"] {
            assert!(is_loopback(text), "{text}");
        }
        assert!(!is_loopback("http://node1:1") && !is_loopback("http://10.0.0.1:1"));
    }
}

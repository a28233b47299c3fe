//! Endpoint parsing and selection.

use std::net::Ipv6Addr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use super::ClientError;
use crate::member_url::{MemberUrl, without_password};
use crate::socket_url::SocketUrl;

/// The client URLs. The endpoint that responded last is preferred.
#[derive(Debug)]
pub(super) struct Endpoints {
    /// URLs without a trailing slash. Never empty.
    urls: Vec<String>,
    preferred: AtomicUsize,
    /// Per endpoint: whether it rejected the requested timeout as too long.
    refuses_timeout: Vec<AtomicBool>,
}

impl Endpoints {
    pub(super) fn parse<E: AsRef<str>>(endpoints: impl IntoIterator<Item = E>) -> Result<Endpoints, ClientError> {
        let urls = endpoints.into_iter().flat_map(|typed| spelled_out(typed.as_ref()));
        let urls: Vec<String> = urls.map(|url| parse_url(&url)).collect::<Result<_, _>>()?;
        if urls.is_empty() {
            return Err(ClientError::Invalid("no endpoint given".to_owned()));
        }
        Ok(Endpoints {
            refuses_timeout: urls.iter().map(|_| AtomicBool::new(false)).collect(),
            urls,
            preferred: AtomicUsize::new(0),
        })
    }

    pub(super) fn urls(&self) -> impl Iterator<Item = &str> {
        self.urls.iter().map(String::as_str)
    }

    pub(super) fn len(&self) -> usize {
        self.urls.len()
    }

    /// Whether requests to this endpoint include `?timeout=`.
    pub(super) fn takes_timeout(&self, index: usize) -> bool {
        !self.refuses_timeout[index % self.len()].load(Ordering::Relaxed)
    }

    /// Omits `?timeout=` from future requests, so that the server's default applies.
    pub(super) fn leave_timeout_to_server(&self, index: usize) {
        self.refuses_timeout[index % self.len()].store(true, Ordering::Relaxed);
    }

    /// Returns the index of the endpoint to try first.
    pub(super) fn preferred(&self) -> usize {
        self.preferred.load(Ordering::Relaxed) % self.urls.len()
    }

    pub(super) fn url(&self, index: usize) -> &str {
        self.urls.get(index % self.urls.len()).map_or("", String::as_str)
    }

    /// Returns the endpoint after `failed` and makes it the preferred endpoint, unless another request has already switched.
    pub(super) fn after(&self, failed: usize) -> usize {
        let next = (failed + 1) % self.urls.len();
        // Losing the race is harmless, because the winner also switched away from the failed endpoint.
        let _ = self.preferred.compare_exchange(failed, next, Ordering::Relaxed, Ordering::Relaxed);
        next
    }
}

/// Port for an address without a scheme and port.
const DEFAULT_PORT: u16 = 3379;
const DEFAULT_PEER_PORT: u16 = 3380;
const ETCD_PORT: u16 = 2379;

/// Expands user input to URLs. Addresses are separated by commas or whitespace. Quotes and `http://` are optional.
pub fn spelled_out(typed: &str) -> Vec<String> {
    spelled_out_as("http", typed)
}

/// Like [`spelled_out`], with `scheme` as the default scheme.
pub fn spelled_out_as(scheme: &str, typed: &str) -> Vec<String> {
    each_spelled_out(typed, scheme, DEFAULT_PORT)
}

/// Like [`spelled_out_as`], with etcd's default port.
pub fn etcd_spelled_out(scheme: &str, typed: &str) -> Vec<String> {
    each_spelled_out(typed, scheme, ETCD_PORT)
}

/// Expands a single peer address.
pub fn peer_spelled_out(typed: &str) -> Option<String> {
    match each_spelled_out(typed, "http", DEFAULT_PEER_PORT).as_slice() {
        [url] => Some(url.clone()),
        _ => None,
    }
}

fn each_spelled_out(typed: &str, scheme: &str, port: u16) -> Vec<String> {
    let parts = typed.split(|c: char| c == ',' || c.is_whitespace());
    let parts = parts.map(|part| part.trim_matches(['"', '\'', '`', '“', '”', '‘', '’']));
    parts
        .filter(|part| !part.is_empty())
        .map(|part| with_scheme(part, scheme, port))
        .collect()
}

fn with_scheme(part: &str, scheme: &str, port: u16) -> String {
    if part.contains("://") || SocketUrl::parse(part).is_some() {
        return part.to_owned();
    }
    if part.parse::<Ipv6Addr>().is_ok() {
        return format!("{scheme}://[{part}]:{port}");
    }
    let (address, path) = part.split_at(part.find('/').unwrap_or(part.len()));
    let has_port = address.rsplit(']').next().is_some_and(|rest| rest.contains(':'));
    match has_port {
        true => format!("{scheme}://{part}"),
        false => format!("{scheme}://{address}:{port}{path}"),
    }
}

fn parse_url(text: &str) -> Result<String, ClientError> {
    if let Some(socket) = SocketUrl::parse(text) {
        return socket
            .map(String::from)
            .map_err(|error| ClientError::Invalid(format!("endpoint {error}")));
    }
    let url = MemberUrl::parse(text).map_err(|flaw| {
        let shown = without_password(text);
        ClientError::Invalid(format!("endpoint {shown:?} {flaw}: use the format http://host:port"))
    })?;
    Ok(url.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endpoint_is_a_host_and_a_port() {
        let endpoints = Endpoints::parse(["http://a:1/", " http://[::1]:3379", "https://plain"]).unwrap();
        assert_eq!(
            endpoints.urls().collect::<Vec<_>>(),
            ["http://a:1", "http://[::1]:3379", "https://plain"]
        );
        for bad in [
            "",
            " ,",
            ":1",
            "a:1/x",
            "http://a:1/x",
            "http://a:1?x",
            "http://u@a:1",
            "http://a:0",
            "http://a:99999",
            "http://a:",
            "ftp://a",
        ] {
            assert!(Endpoints::parse([bad]).is_err(), "{bad}");
        }
        assert!(Endpoints::parse(Vec::<String>::new()).is_err());
    }

    #[test]
    fn pasted_endpoints_are_normalized() {
        for (typed, meant) in [
            ("a:1", &["http://a:1"][..]),
            ("a", &["http://a:3379"]),
            ("'http://a:1/',", &["http://a:1"]),
            ("\"a:1, http://b//\"", &["http://a:1", "http://b"]),
            ("a:1/\nb:1/\n", &["http://a:1", "http://b:1"]),
            ("::1,[::1],[::1]:1", &["http://[::1]:3379", "http://[::1]:3379", "http://[::1]:1"]),
            ("HTTP://a:1", &["http://a:1"]),
        ] {
            let endpoints = Endpoints::parse([typed]).unwrap();
            assert_eq!(endpoints.urls().collect::<Vec<_>>(), meant, "{typed:?}");
        }
    }

    #[test]
    fn a_password_is_not_shown() {
        for typed in ["http://root:hunter2@a:1", "root:hunter2@a", "https://root:hunt@er2@a:1/x"] {
            let error = Endpoints::parse([typed]).unwrap_err().to_string();
            assert!(error.contains("…@a") && !error.contains("er2"), "{error}");
        }
    }

    #[test]
    fn failover_changes_the_preferred_endpoint_once() {
        let endpoints = Endpoints::parse(["http://a:1", "http://b:1"]).unwrap();
        assert_eq!(endpoints.after(0), 1);
        assert_eq!(endpoints.preferred(), 1);
        assert_eq!(endpoints.after(0), 1, "another request also fails at the first endpoint");
        assert_eq!(endpoints.preferred(), 1);
        assert_eq!(endpoints.after(1), 0);
    }
}

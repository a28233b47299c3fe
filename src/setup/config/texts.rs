//! Validation of names, paths, addresses and URLs. Each function returns the normalized string or an error message.

use std::fmt::Display;
use std::net::SocketAddr;

use metcd_client::member_url::{Flaw, MemberUrl, without_password};
use metcd_client::socket_url::SocketUrl;
use url::Url;

use super::types::{ListenUrl, LogRotation};
use super::{MAX_NAME_BYTES, filter};

const CLIENT_PORT: u16 = 3379;
const PEER_PORT: u16 = 3380;

pub(super) fn name(name: &str) -> Result<String, String> {
    if name.is_empty() || name.len() > MAX_NAME_BYTES || name.chars().any(char::is_control) {
        return Err(format!(
            "{name:?} is not a name: 1 to {MAX_NAME_BYTES} bytes, no control characters"
        ));
    }
    Ok(name.to_owned())
}

pub(super) fn path(path: &str) -> Result<String, String> {
    if path.is_empty() || path.contains('\0') {
        return Err(format!("{path:?} is not a path"));
    }
    Ok(path.to_owned())
}

pub(super) fn client_address(text: &str) -> Result<String, String> {
    address(text, "\"127.0.0.1:3379\" or \"[::1]:3379\"")
}

pub(super) fn peer_address(text: &str) -> Result<String, String> {
    address(text, "\"127.0.0.1:3380\" or \"[::1]:3380\"")
}

/// The example differs from the default of `listen.peer`.
pub(super) fn extra_peer_address(text: &str) -> Result<String, String> {
    address(text, "\"127.0.0.1:2380\"")
}

fn address(text: &str, examples: &str) -> Result<String, String> {
    let address = text
        .parse::<SocketAddr>()
        .map_err(|_| format!("{text:?} is not an address to listen on: write an IP address and a port, like {examples}"))?;
    Ok(address.to_string())
}

pub(super) fn listen_url(text: &str) -> Result<String, String> {
    text.parse().map(|url: ListenUrl| url.to_string())
}

pub(super) fn socket_url(text: &str) -> Result<String, String> {
    SocketUrl::try_from(text.to_owned()).map(String::from)
}

/// etcd accepts any text. An entry that is no host name matches no request.
pub(super) fn whitelisted_host(text: &str) -> Result<String, String> {
    match text.trim() {
        "" => Err("a host name is empty: write it like \"kv.example.com\"".to_owned()),
        host => Ok(host.to_ascii_lowercase()),
    }
}

/// Validates an entry of `allowed_names`.
pub(super) fn certificate_name(text: &str) -> Result<String, String> {
    if text.strip_prefix("CN=").is_some_and(|name| !name.is_empty()) || text.parse::<std::net::IpAddr>().is_ok() {
        return Ok(text.to_owned());
    }
    host(text)
        .map_err(|_| format!("{text:?} is not a certificate name: write a host name, \"*.example.com\", an IP address or \"CN=name\""))
}

pub(super) fn cipher_suite(text: &str) -> Result<String, String> {
    let supported = crate::tls::cipher_suites();
    match supported.contains(&text) {
        true => Ok(text.to_owned()),
        false => Err(format!(
            "{text:?} is not a supported cipher suite: choose from {}",
            supported.join(", ")
        )),
    }
}

pub(super) fn rotation(text: &str) -> Result<String, String> {
    text.parse().map(|rotation: LogRotation| rotation.to_string())
}

pub(super) fn backup_url(text: &str) -> Result<String, String> {
    text.parse().map(|url: super::BackupUrl| url.to_string())
}

pub(super) fn log_filter(text: &str) -> Result<String, String> {
    filter::parse_filter(text).map(|_| text.to_owned())
}

/// Validates an advertised client URL and removes a trailing slash.
pub(super) fn client_url(text: &str) -> Result<String, String> {
    if let Some(socket) = SocketUrl::parse(text) {
        return socket.map(String::from);
    }
    member_url(text, CLIENT_PORT, MemberUrl::reachable)
}

/// Validates an advertised peer URL. `http` and `https` are equivalent, because `tls.peer` selects the protocol.
pub fn peer_url(text: &str) -> Result<String, String> {
    member_url(text, PEER_PORT, |url| url.reachable().map(MemberUrl::of_peer))
}

/// Validates a client URL in `cluster.join`.
pub(super) fn join_url(text: &str) -> Result<String, String> {
    member_url(text, CLIENT_PORT, Ok)
}

/// `port` is that of the example in the error.
pub(super) fn member_url(text: &str, port: u16, check: fn(MemberUrl) -> Result<MemberUrl, Flaw>) -> Result<String, String> {
    let shown = without_password(text);
    let wrong = |why: &dyn Display| format!("{shown:?} {why}: use the format \"http://10.0.0.1:{port}\"");
    let url = Url::parse(text).map_err(|error| wrong(&format!("is not a URL ({error})")))?;
    let checked = MemberUrl::parse(url.as_str()).and_then(check);
    checked.map(|url| url.to_string()).map_err(|flaw| {
        if flaw == Flaw::User {
            "the URL must not contain a user name or password".to_owned()
        } else {
            wrong(&flaw)
        }
    })
}

/// Validates a web origin in the form that browsers send.
pub(super) fn origin(text: &str) -> Result<String, String> {
    let origin = Url::parse(text).map(|url| url.origin());
    let is_origin = origin.is_ok_and(|origin| origin.is_tuple() && origin.ascii_serialization() == text);
    is_origin
        .then(|| text.to_owned())
        .ok_or_else(|| format!("{text:?} is not an origin: write scheme, host and port only, like \"https://console.example.com\""))
}

/// Validates a host name without a port. `*.example.com` matches all subdomains.
pub(super) fn host(text: &str) -> Result<String, String> {
    let allowed = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
    let name = text.strip_prefix("*.").unwrap_or(text);
    if name.is_empty() || text.len() > 253 || !name.chars().all(allowed) {
        return Err(format!(
            "{text:?} is not a host name: write it without scheme and port, like \"kv.example.com\" or \"*.example.com\""
        ));
    }
    Ok(text.to_ascii_lowercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn base_urls_are_normalized() {
        for (typed, meant) in [
            ("http://127.0.0.1:3380/", "http://127.0.0.1:3380"),
            ("HTTP://Node-1.Example:3380", "http://node-1.example:3380"),
            ("http://[0:0::1]:3380", "http://[::1]:3380"),
            ("http://kv.example.com:80", "http://kv.example.com"),
        ] {
            assert_eq!(client_url(typed).as_deref(), Ok(meant));
        }
    }

    #[test]
    fn unreachable_addresses_are_rejected() {
        for text in ["http://0.0.0.0:3380", "http://[::]:3380", "http://0:3380", "http://*:3380"] {
            assert!(client_url(text).is_err_and(|e| e.contains("wildcard")), "{text}");
            assert!(join_url(text).is_ok(), "{text}");
        }
        assert!(client_url("http://127.0.0.1:0").is_err_and(|e| e.contains("port 0")));
    }

    #[test]
    fn invalid_base_urls_are_rejected_without_echoing_passwords() {
        for text in [
            "",
            "127.0.0.1:3380",
            "ftp://a:1",
            "http://a:1/raft",
            "http://a:1?x",
            "http://a:1#x",
            "http://a:99999",
            "unix:/x/",
        ] {
            assert!(client_url(text).is_err() && join_url(text).is_err(), "{text}");
        }
        for text in ["http://root:hunter2@a:1", "http://root:hunter2@a:99999", "https://root:hunter2@a:1"] {
            assert!(join_url(text).is_err_and(|e| !e.contains("hunter2")), "{text}");
        }
    }

    #[test]
    fn origins_and_hosts_are_checked() {
        assert!(origin("https://console.example.com").is_ok());
        for text in ["*", "null", "https://a/", "https://a/x", "a.example", "https://A.example"] {
            assert!(origin(text).is_err(), "{text}");
        }
        assert_eq!(host("KV.example.com").as_deref(), Ok("kv.example.com"));
        assert!(host("*.example.com").is_ok());
        for text in ["", "http://a", "a:80", "a/b", "ä"] {
            assert!(host(text).is_err(), "{text}");
        }
    }
}

//! URLs of Unix sockets, with etcd's syntax: `unix:///absolute/path` or `unix://relative/path`, and `unixs://` for TLS.

use std::fmt;
use std::io;

use serde::{Deserialize, Serialize};
use tokio::net::TcpStream;

/// The longest path that Linux accepts in a socket address.
const MAX_PATH_BYTES: usize = 107;

/// The URL of a Unix socket. `Display` prints the normalized form.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct SocketUrl {
    /// The scheme is `unixs`.
    pub is_secure: bool,
    /// The socket file. A relative path is resolved against the working directory.
    pub path: String,
}

impl SocketUrl {
    /// Returns `None` if the scheme is neither `unix` nor `unixs`, and an error with a remedy for an invalid path.
    pub fn parse(text: &str) -> Option<Result<SocketUrl, String>> {
        let (scheme, rest) = text.split_once(':')?;
        let is_secure = scheme.eq_ignore_ascii_case("unixs");
        // `unix:3379` is a host with a port.
        if !(is_secure || scheme.eq_ignore_ascii_case("unix")) || rest.parse::<u16>().is_ok() {
            return None;
        }
        let path = rest.strip_prefix("//").unwrap_or(rest).to_owned();
        if path.is_empty() || path.len() > MAX_PATH_BYTES || path.ends_with('/') || path.contains(char::is_control) {
            return Some(Err(format!(
                "{text:?} is not the URL of a Unix socket: write a file path of at most {MAX_PATH_BYTES} bytes, like \"unix:///run/metcd.sock\""
            )));
        }
        Some(Ok(SocketUrl { is_secure, path }))
    }

    /// Returns the URL that requests use on the connection. The certificate of a `unixs` socket must be valid for `localhost`.
    pub fn http_url(&self) -> http::Uri {
        http::Uri::from_static(if self.is_secure { "https://localhost" } else { "http://localhost" })
    }

    /// Connects to the socket, without a TLS handshake. See `as_tcp`.
    #[cfg(unix)]
    pub async fn connect(&self) -> io::Result<TcpStream> {
        as_tcp(tokio::net::UnixStream::connect(&self.path).await?)
    }

    /// Fails, because this system has no Unix sockets.
    #[cfg(not(unix))]
    pub async fn connect(&self) -> io::Result<TcpStream> {
        let message = "Unix sockets are not supported on this system: use an http:// or https:// endpoint";
        Err(io::Error::new(io::ErrorKind::Unsupported, message))
    }
}

/// Converts a connection to the type that the layers above use. Reading, writing, peeking and closing are the same system calls for all
/// stream sockets. Only TCP options and the address methods fail.
#[cfg(unix)]
pub fn as_tcp(stream: tokio::net::UnixStream) -> io::Result<TcpStream> {
    TcpStream::from_std(std::os::fd::OwnedFd::from(stream.into_std()?).into())
}

impl fmt::Display for SocketUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}", if self.is_secure { "unixs" } else { "unix" }, self.path)
    }
}

impl TryFrom<String> for SocketUrl {
    type Error = String;

    fn try_from(text: String) -> Result<SocketUrl, String> {
        let other = || {
            Err(format!(
                "{text:?} is not the URL of a Unix socket: write it like \"unix:///run/metcd.sock\""
            ))
        };
        SocketUrl::parse(&text).unwrap_or_else(other)
    }
}

impl From<SocketUrl> for String {
    fn from(url: SocketUrl) -> String {
        url.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_and_path_form_the_file_name() {
        let parsed = |text: &str| SocketUrl::parse(text).map(|url| url.ok().map(|url| (url.is_secure, url.path)));
        for (text, is_secure, path) in [
            ("unix:///run/a.sock", false, "/run/a.sock"),
            ("unix:/run/a.sock", false, "/run/a.sock"),
            ("unixs://localhost:2379", true, "localhost:2379"),
            ("unix:run/a.sock", false, "run/a.sock"),
        ] {
            assert_eq!(parsed(text), Some(Some((is_secure, path.to_owned()))), "{text}");
        }
        for text in ["unix://", "unix:///run/", "unix://a\0", &format!("unix:///{}", "a".repeat(107))] {
            assert_eq!(parsed(text), Some(None), "{text}");
        }
        for text in ["http://a:1", "unix:3379", "unix"] {
            assert_eq!(parsed(text), None, "{text}");
        }
    }
}

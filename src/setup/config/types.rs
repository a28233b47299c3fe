//! Enums and structured types of settings.

use std::fmt;
use std::net::SocketAddr;
use std::str::FromStr;

use metcd_core::units::{format_size, parse_size};
use serde::{Deserialize, Serialize};

/// Defines an enum with a configuration name for each variant.
macro_rules! choice {
    ($(#[doc = $about:literal])* $Type:ident: $($(#[doc = $help:literal])* $Variant:ident = $name:literal,)*) => {
        $(#[doc = $about])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
        pub enum $Type {
            $($(#[doc = $help])* #[serde(rename = $name)] $Variant,)*
        }

        impl $Type {
            /// All names.
            pub const NAMES: &[&'static str] = &[$($name),*];

            /// The name in configuration files, `/status` and data directories.
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$Variant => $name,)*
                }
            }
        }
    };
}

choice! {
    /// Format of log lines.
    LogFormat:
    /// Human-readable text.
    Text = "text",
    /// One JSON object per line.
    Json = "json",
    /// One JSON object per line, with the fields of etcd's log.
    Zap = "zap",
}

choice! {
    /// Policy for a plaintext listener that other machines can reach.
    InsecurePort:
    /// Log a warning at startup.
    Warn = "warn",
    /// Do not start.
    Refuse = "refuse",
}

choice! {
    /// Policy for plaintext HTTP on a TLS port.
    PlainHttp:
    /// Reject the request with a hint to use TLS.
    Refuse = "refuse",
    /// Serve the request.
    Accept = "accept",
}

choice! {
    /// Mode of the web UI at `/ui`.
    Ui:
    /// Enabled.
    On = "on",
    /// Enabled without the controls that write.
    ReadOnly = "read-only",
    /// Disabled.
    Off = "off",
}

choice! {
    /// A version of TLS.
    TlsVersion:
    /// TLS 1.2.
    V12 = "tls1.2",
    /// TLS 1.3.
    V13 = "tls1.3",
}

choice! {
    /// The credential that a member presents to its peers.
    PeerCredential:
    /// The key that is derived from `tls.peer.secret_file`.
    Secret = "secret",
    /// `tls.peer.cert`.
    Cert = "cert",
}

/// A listen address with its protocol, such as `https://10.0.0.1:2379`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ListenUrl {
    /// The scheme is `https`.
    pub is_secure: bool,
    /// IP address and port.
    pub address: SocketAddr,
}

/// The host is an IP address or `localhost`.
impl FromStr for ListenUrl {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parse = || {
            let (scheme, address) = text.split_once("://")?;
            let address = address.trim_end_matches('/');
            let address = match address.strip_prefix("localhost:") {
                Some(port) => SocketAddr::from(([127, 0, 0, 1], port.parse().ok()?)),
                None => address.parse().ok()?,
            };
            let is_secure = scheme == "https";
            (is_secure || scheme == "http").then_some(ListenUrl { is_secure, address })
        };
        parse().ok_or_else(|| {
            format!("{text:?} is not a listen URL: write http or https, an IP address and a port, like \"http://127.0.0.1:3381\"")
        })
    }
}

impl fmt::Display for ListenUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}", if self.is_secure { "https" } else { "http" }, self.address)
    }
}

/// An initial member of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InitialMember {
    /// Member ID, never 0.
    pub id: u64,
    /// Peer URL.
    pub peer_url: String,
}

/// Log rotation policy. Either limit triggers a rotation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct LogRotation {
    /// Rotates at the start of each hour or day.
    pub period: Option<LogPeriod>,
    /// Rotates at this file size.
    pub max_bytes: Option<u64>,
}

/// Period of a [`LogRotation`], in UTC.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogPeriod {
    /// Every hour.
    Hourly,
    /// Every day.
    Daily,
}

/// `never`, `hourly`, `daily`, a size of at least 4 KiB, or a period and a size with a comma between them.
impl FromStr for LogRotation {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text == "never" {
            return Ok(Self::default());
        }
        let wrong = || {
            format!(
                "{text:?} is not a rotation: write \"never\", \"hourly\", \"daily\", a size of 4KiB or more, like \"100MiB\", or both, like \"daily,100MiB\""
            )
        };
        let mut rotation = Self::default();
        for part in text.split(',').map(str::trim) {
            let is_new = match part {
                "hourly" => rotation.period.replace(LogPeriod::Hourly).is_none(),
                "daily" => rotation.period.replace(LogPeriod::Daily).is_none(),
                size => {
                    let bytes = parse_size(size).ok().filter(|&bytes| bytes >= 4096).ok_or_else(wrong)?;
                    rotation.max_bytes.replace(bytes).is_none()
                }
            };
            if !is_new {
                return Err(wrong());
            }
        }
        Ok(rotation)
    }
}

impl fmt::Display for LogRotation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let period = match self.period {
            None if self.max_bytes.is_none() => "never",
            None => "",
            Some(LogPeriod::Hourly) => "hourly",
            Some(LogPeriod::Daily) => "daily",
        };
        let size = self.max_bytes.map(format_size).unwrap_or_default();
        let comma = if period.is_empty() || size.is_empty() { "" } else { "," };
        write!(f, "{period}{comma}{size}")
    }
}

/// Implements the conversions that `#[serde(try_from = "String", into = "String")]` needs with `FromStr` and `Display`.
macro_rules! string_conversions {
    ($($Type:ty),*) => {$(
        impl TryFrom<String> for $Type {
            type Error = String;

            fn try_from(text: String) -> Result<Self, String> {
                text.parse()
            }
        }

        impl From<$Type> for String {
            fn from(value: $Type) -> Self {
                value.to_string()
            }
        }
    )*};
}

string_conversions!(super::BackupUrl, ListenUrl, LogRotation);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rotation_is_a_period_a_size_or_both() {
        let parsed = |text: &str| text.parse().map(|rotation: LogRotation| (rotation.period, rotation.max_bytes));
        assert_eq!(parsed("never"), Ok((None, None)));
        assert_eq!(parsed("daily"), Ok((Some(LogPeriod::Daily), None)));
        assert_eq!(parsed("4KiB"), Ok((None, Some(4096))));
        for both in ["hourly,100MiB", "100MiB, hourly"] {
            assert_eq!(parsed(both), Ok((Some(LogPeriod::Hourly), Some(100 << 20))), "{both}");
        }
        for bad in ["", "weekly", "never,1MiB", "daily,hourly", "1MiB,2MiB", "1KiB", "daily,"] {
            assert!(parsed(bad).is_err_and(|error| error.contains("daily,100MiB")), "{bad:?}");
        }
    }
}

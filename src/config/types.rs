//! Enums and structured types of settings.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::units::{format_size, parse_size};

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
    /// Storage engine of the write-ahead log.
    WalEngine:
    /// sled, the default.
    Sled = "sled",
    /// TiKV's raft-engine.
    RaftEngine = "raft-engine",
    /// RocksDB. Requires the `rocksdb` feature.
    RocksDb = "rocksdb",
}

choice! {
    /// Backend of the store.
    StoreBackend:
    /// In memory, the default.
    Memory = "memory",
    /// sled, on disk.
    Sled = "sled",
    /// RocksDB, on disk. Requires the `rocksdb` feature.
    RocksDb = "rocksdb",
}

choice! {
    /// Format of log lines.
    LogFormat:
    /// Human-readable text.
    Text = "text",
    /// One JSON object per line.
    Json = "json",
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

impl TryFrom<String> for LogRotation {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<LogRotation> for String {
    fn from(rotation: LogRotation) -> Self {
        rotation.to_string()
    }
}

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

//! Usage per prefix, quotas and load.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};

use crate::text::escape::visible;

/// A prefix with at least this share of the listed bytes is replaced by its children in [`Usage::largest`].
const DOMINANT_PERCENT: u64 = 90;

/// Selects and groups the keys of a [`Usage`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UsageQuery {
    /// Only keys with this prefix count.
    pub prefix: Vec<u8>,
    /// Ends the name of a level.
    pub delimiter: Vec<u8>,
    /// Number of levels below the prefix.
    pub depth: usize,
    /// Maximum number of entries.
    pub limit: usize,
}

impl UsageQuery {
    /// The largest `depth` that a client can request.
    pub const MAX_DEPTH: u64 = 32;
    /// The largest `limit` that a client can request.
    pub const MAX_LIMIT: u64 = 10_000;
}

/// The field that names an entry. A key or prefix that is not UTF-8 is in base64.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Name {
    Key(String),
    KeyBase64(String),
    Prefix(String),
    PrefixBase64(String),
    User(String),
    Address(String),
}

impl Name {
    pub fn key(key: Vec<u8>) -> Name {
        String::from_utf8(key).map_or_else(|error| Name::KeyBase64(STANDARD.encode(error.as_bytes())), Name::Key)
    }

    pub fn prefix(prefix: Vec<u8>) -> Name {
        String::from_utf8(prefix).map_or_else(|error| Name::PrefixBase64(STANDARD.encode(error.as_bytes())), Name::Prefix)
    }

    pub fn is_prefix(&self) -> bool {
        matches!(self, Name::Prefix(_) | Name::PrefixBase64(_))
    }

    /// Returns the decoded name. Invalid base64 is returned unchanged.
    pub fn bytes(&self) -> Vec<u8> {
        match self {
            Name::Key(text) | Name::Prefix(text) | Name::User(text) | Name::Address(text) => text.clone().into_bytes(),
            Name::KeyBase64(text) | Name::PrefixBase64(text) => STANDARD.decode(text).unwrap_or_else(|_| text.clone().into_bytes()),
        }
    }
}

/// The size of a set of keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Amount {
    pub keys: u64,
    pub live_bytes: u64,
    pub history_bytes: u64,
}

impl Amount {
    pub fn bytes(&self) -> u64 {
        self.live_bytes.saturating_add(self.history_bytes)
    }
}

/// A prefix or key of [`Usage`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsageEntry {
    #[serde(flatten)]
    pub name: Name,
    pub depth: usize,
    #[serde(flatten)]
    pub amount: Amount,
}

/// The response of `GET /v1/usage`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    pub revision: u64,
    pub compacted_revision: u64,
    #[serde(flatten)]
    pub total: Amount,
    pub entries: Vec<UsageEntry>,
    pub omitted: u64,
}

impl Usage {
    /// Returns the query for [`largest`](Self::largest).
    pub fn overview() -> UsageQuery {
        UsageQuery {
            prefix: Vec::new(),
            delimiter: b"/".to_vec(),
            depth: 4,
            limit: 100,
        }
    }

    /// Describes the three entries that explain most of the usage. Descends into a prefix that has almost all bytes, such as `/registry/`,
    /// if it has a large child.
    pub fn largest(&self) -> String {
        let percent = |entry: &UsageEntry| entry.amount.bytes().saturating_mul(100) / self.total.bytes().max(1);
        let children = |parent: &[u8], depth: usize| -> Vec<&UsageEntry> {
            let is_child = |entry: &&UsageEntry| entry.depth == depth + 1 && entry.name.bytes().starts_with(parent);
            self.entries.iter().filter(is_child).take(3).collect()
        };
        let mut level = children(b"", 0);
        while let Some(first) = level
            .first()
            .filter(|first| first.name.is_prefix() && percent(first) >= DOMINANT_PERCENT)
        {
            let below = children(&first.name.bytes(), first.depth);
            if below.first().is_none_or(|largest| percent(largest) < 25) {
                break;
            }
            level = below;
        }
        let described = level
            .iter()
            .map(|entry| format!("`{}` {} %", visible(&entry.name.bytes(), false), percent(entry)));
        let history = self.total.history_bytes.saturating_mul(100) / self.total.bytes().max(1);
        format!("{}; history {history} %", described.collect::<Vec<_>>().join(", "))
    }
}

/// The body of `PUT /v1/quotas`.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewQuota {
    pub max_bytes: u64,
}

/// A quota with its usage.
#[derive(Debug, Serialize, Deserialize)]
pub struct Quota {
    #[serde(flatten)]
    pub name: Name,
    pub per_child: bool,
    pub max_bytes: u64,
    pub bytes: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub largest_child: Option<Name>,
}

/// The response of `GET /v1/quotas`.
#[derive(Debug, Serialize, Deserialize)]
pub struct Quotas {
    pub revision: u64,
    pub quotas: Vec<Quota>,
}

/// Operations during the interval of [`Top`].
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct Load {
    pub writes: u64,
    pub written_bytes: u64,
    pub reads: u64,
}

/// A key, prefix, user or address of [`Top`].
#[derive(Debug, Serialize, Deserialize)]
pub struct TopEntry {
    #[serde(flatten)]
    pub name: Name,
    #[serde(flatten)]
    pub load: Load,
}

/// The response of `GET /v1/top`.
#[derive(Debug, Serialize, Deserialize)]
pub struct Top {
    #[serde(serialize_with = "super::number")]
    pub seconds: f64,
    #[serde(flatten)]
    pub total: Load,
    pub keys: Vec<TopEntry>,
    pub prefixes: Vec<TopEntry>,
    pub users: Vec<TopEntry>,
    pub addresses: Vec<TopEntry>,
}

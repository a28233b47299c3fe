//! Usage per prefix, quotas and load.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};

use crate::api;
use crate::text::escape::visible;

/// A prefix with at least this share of the listed bytes is replaced by its children in [`Usage::largest`].
const DOMINANT_PERCENT: u64 = 90;

/// The field that names an entry. A key or prefix that is not UTF-8 is in base64.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Name {
    Key(String),
    KeyBase64(String),
    Prefix(String),
    PrefixBase64(String),
    User(String),
    Address(String),
}

impl Name {
    pub(crate) fn key(key: Vec<u8>) -> Name {
        String::from_utf8(key).map_or_else(|error| Name::KeyBase64(STANDARD.encode(error.as_bytes())), Name::Key)
    }

    pub(crate) fn prefix(prefix: Vec<u8>) -> Name {
        String::from_utf8(prefix).map_or_else(|error| Name::PrefixBase64(STANDARD.encode(error.as_bytes())), Name::Prefix)
    }

    pub(crate) fn is_prefix(&self) -> bool {
        matches!(self, Name::Prefix(_) | Name::PrefixBase64(_))
    }

    /// Returns the decoded name. Invalid base64 is returned unchanged.
    pub(crate) fn bytes(&self) -> Vec<u8> {
        match self {
            Name::Key(text) | Name::Prefix(text) | Name::User(text) | Name::Address(text) => text.clone().into_bytes(),
            Name::KeyBase64(text) | Name::PrefixBase64(text) => STANDARD.decode(text).unwrap_or_else(|_| text.clone().into_bytes()),
        }
    }
}

/// The size of a set of keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Amount {
    pub(crate) keys: u64,
    pub(crate) live_bytes: u64,
    pub(crate) history_bytes: u64,
}

impl Amount {
    pub(crate) fn bytes(&self) -> u64 {
        self.live_bytes.saturating_add(self.history_bytes)
    }
}

/// A prefix or key of [`Usage`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UsageEntry {
    #[serde(flatten)]
    pub(crate) name: Name,
    pub(crate) depth: usize,
    #[serde(flatten)]
    pub(crate) amount: Amount,
}

/// The response of `GET /v1/usage`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Usage {
    pub(crate) revision: u64,
    pub(crate) compacted_revision: u64,
    #[serde(flatten)]
    pub(crate) total: Amount,
    pub(crate) entries: Vec<UsageEntry>,
    pub(crate) omitted: u64,
}

impl From<api::Usage> for Usage {
    fn from(usage: api::Usage) -> Usage {
        let amount = |amount: api::Amount| Amount {
            keys: amount.keys,
            live_bytes: amount.live_bytes,
            history_bytes: amount.history_bytes,
        };
        let entries = usage.entries.into_iter().map(|entry| UsageEntry {
            name: if entry.is_key {
                Name::key(entry.name)
            } else {
                Name::prefix(entry.name)
            },
            depth: entry.depth,
            amount: amount(entry.amount),
        });
        Usage {
            revision: usage.revision,
            compacted_revision: usage.compacted_revision,
            total: amount(usage.total),
            entries: entries.collect(),
            omitted: usage.omitted,
        }
    }
}

impl Usage {
    /// Returns the query for [`largest`](Self::largest).
    pub(crate) fn overview() -> api::UsageQuery {
        api::UsageQuery {
            prefix: Vec::new(),
            delimiter: b"/".to_vec(),
            depth: 4,
            limit: 100,
        }
    }

    /// Describes the three entries that explain most of the usage. Descends into a prefix that has almost all bytes, such as `/registry/`,
    /// if it has a large child.
    pub(crate) fn largest(&self) -> String {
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
pub(crate) struct NewQuota {
    pub(crate) max_bytes: u64,
}

/// A quota with its usage.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Quota {
    #[serde(flatten)]
    pub(crate) name: Name,
    pub(crate) per_child: bool,
    pub(crate) max_bytes: u64,
    pub(crate) bytes: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) largest_child: Option<Name>,
}

/// The response of `GET /v1/quotas`.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Quotas {
    pub(crate) revision: u64,
    pub(crate) quotas: Vec<Quota>,
}

/// Operations during the interval of [`Top`].
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct Load {
    pub(crate) writes: u64,
    pub(crate) written_bytes: u64,
    pub(crate) reads: u64,
}

/// A key, prefix, user or address of [`Top`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct TopEntry {
    #[serde(flatten)]
    pub(crate) name: Name,
    #[serde(flatten)]
    pub(crate) load: Load,
}

/// The response of `GET /v1/top`.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Top {
    #[serde(serialize_with = "super::number")]
    pub(crate) seconds: f64,
    #[serde(flatten)]
    pub(crate) total: Load,
    pub(crate) keys: Vec<TopEntry>,
    pub(crate) prefixes: Vec<TopEntry>,
    pub(crate) users: Vec<TopEntry>,
    pub(crate) addresses: Vec<TopEntry>,
}

//! Leases.

use serde::{Deserialize, Serialize};

/// A lease.
#[derive(Debug, Clone, PartialEq, Deserialize, Serialize)]
pub struct Lease {
    /// Lease ID, in decimal.
    pub id: String,
    /// Granted TTL in seconds.
    #[serde(serialize_with = "super::number")]
    pub ttl: f64,
}

impl Lease {
    #[doc(hidden)]
    #[inline]
    pub fn new(id: u64, ttl_ms: u64) -> Lease {
        let (id, ttl) = (id.to_string(), ttl_ms as f64 / 1000.0);
        Lease { id, ttl }
    }
}

/// A lease with its attached keys.
#[derive(Debug, Clone, PartialEq, Deserialize, Serialize)]
pub struct LeaseDetail {
    /// Lease ID, in decimal.
    pub id: String,
    /// Granted TTL in seconds.
    #[serde(serialize_with = "super::number")]
    pub ttl: f64,
    /// Remaining TTL in seconds, as reported by the leader.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub remaining: Option<f64>,
    /// Whether the lease was created by a put with a TTL and is deleted with its key.
    #[serde(default)]
    pub owned: bool,
    /// Attached keys that are valid UTF-8.
    #[serde(default)]
    pub keys: Vec<String>,
    /// Other attached keys, in base64.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub keys_base64: Vec<String>,
}

/// The body of `POST /v1/leases`.
#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Grant {
    pub ttl: Ttl,
    /// If absent, the cluster assigns the ID.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<LeaseId>,
}

/// A TTL in a request, with millisecond precision. Clients send seconds, which all releases accept.
#[derive(Deserialize, Serialize)]
#[serde(untagged, expecting = "expected a number of seconds or a duration such as \"30s\"")]
pub enum Ttl {
    Seconds(f64),
    Duration(String),
}

/// A lease ID in a request. Responses always use the string form.
#[derive(Deserialize, Serialize)]
#[serde(untagged, expecting = "expected a decimal lease ID")]
pub enum LeaseId {
    Number(u64),
    Text(String),
}

/// The response of `GET /v1/leases`. The server omits the keys of each lease.
#[derive(Deserialize, Serialize)]
pub struct LeaseList<T> {
    #[serde(default)]
    pub revision: u64,
    pub leases: Vec<T>,
}

//! Keys: put, get, delete, list.

use std::time::Duration;

use bytes::Bytes;
use http::{Method, StatusCode, header};
use serde::{Deserialize, Serialize};

use super::encode::{Target, millis};
use super::request::ClientRequest;
use super::{Client, ClientError};
use crate::v1::{Deleted, KeyValue, Page};

/// Precondition of a put or delete.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Condition {
    /// No condition.
    #[default]
    Always,
    /// The key has this `mod_revision`.
    Revision(u64),
    /// The key exists.
    Exists,
    /// The key does not exist.
    Absent,
}

impl Condition {
    fn apply(self, call: ClientRequest) -> Result<ClientRequest, ClientError> {
        match self {
            Self::Always => Ok(call),
            Self::Revision(revision) => call.header(header::IF_MATCH, format!("\"{revision}\"")),
            Self::Exists => call.header(header::IF_MATCH, "*"),
            Self::Absent => call.header(header::IF_NONE_MATCH, "*"),
        }
    }
}

/// Options of a put.
#[derive(Debug, Clone, Copy, Default)]
pub struct PutOptions {
    /// Grants a lease with this TTL that is owned by the key.
    pub ttl: Option<Duration>,
    /// An existing lease.
    pub lease: Option<u64>,
    /// The precondition.
    pub condition: Condition,
    /// Returns the previous value.
    pub prev: bool,
}

/// Result of a put.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Put {
    /// The revision of the put.
    pub revision: u64,
    /// Whether the key is new.
    pub created: bool,
    /// The previous value, if requested.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prev: Option<KeyValue>,
}

/// Options of a get.
#[derive(Debug, Clone, Copy, Default)]
pub struct GetOptions {
    /// Reads at this past revision.
    pub revision: Option<u64>,
    /// Wait until the member has applied this revision.
    pub min_revision: Option<u64>,
}

/// A key range.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Range {
    /// All keys with this prefix. An empty prefix matches every key.
    Prefix(Vec<u8>),
    /// A half-open interval. `None` means unbounded.
    Between {
        /// Inclusive lower bound.
        start: Option<Vec<u8>>,
        /// Exclusive upper bound.
        end: Option<Vec<u8>>,
    },
}

impl Range {
    /// Returns the range of all keys that start with this text or these bytes.
    #[must_use]
    pub fn prefix(prefix: impl AsRef<[u8]>) -> Range {
        Range::Prefix(prefix.as_ref().to_vec())
    }

    /// Returns the range of all keys, in the form that [`Client::delete_range`] accepts.
    #[must_use]
    pub fn all() -> Range {
        Range::Between {
            start: Some(vec![0]),
            end: None,
        }
    }

    pub(super) fn set(&self, target: &mut Target) {
        match self {
            Self::Prefix(prefix) => target.set("prefix", prefix),
            Self::Between { start, end } => {
                for (name, bound) in [("start", start), ("end", end)] {
                    if let Some(bound) = bound {
                        target.set(name, bound);
                    }
                }
            }
        }
    }
}

/// Options of a list request.
#[derive(Debug, Clone, Default)]
pub struct ListOptions {
    /// Maximum number of keys per page. The server's default is 1000.
    pub limit: Option<u64>,
    /// The `next` cursor of the previous page.
    pub after: Option<String>,
    /// Reads at this past revision.
    pub revision: Option<u64>,
    /// Omits values.
    pub keys_only: bool,
    /// Returns only the number of keys.
    pub count_only: bool,
    /// Sorts in descending key order.
    pub descending: bool,
}

#[derive(Deserialize)]
struct WithPrev {
    revision: u64,
    prev: Option<KeyValue>,
}

impl Client {
    /// Sets a key.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn put(&self, key: &[u8], value: impl Into<Bytes>) -> Result<Put, ClientError> {
        self.put_with(key, value, &PutOptions::default()).await
    }

    /// Sets a key with a condition, a lease or other options.
    ///
    /// # Errors
    /// See [`ClientError`]. A failed condition is reported as `precondition_failed`.
    pub async fn put_with(&self, key: &[u8], value: impl Into<Bytes>, options: &PutOptions) -> Result<Put, ClientError> {
        let mut target = Target::key(check(key)?);
        if let Some(ttl) = options.ttl {
            target.set("ttl", millis(ttl));
        }
        target.set_number("lease", options.lease);
        target.set_flag("prev", options.prev);
        let call = options.condition.apply(self.writing(Method::PUT, target, value))?;
        let response = self.send(&call).await?;
        let WithPrev { revision, prev } = match options.prev {
            true => response.json()?,
            false => WithPrev {
                revision: response.revision()?,
                prev: None,
            },
        };
        let created = if options.prev {
            prev.is_none()
        } else {
            response.status == StatusCode::CREATED
        };
        Ok(Put { revision, created, prev })
    }

    /// Reads a key. Returns `None` if the key does not exist.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn get(&self, key: &[u8]) -> Result<Option<KeyValue>, ClientError> {
        self.get_with(key, &GetOptions::default()).await
    }

    /// Reads a key at a past revision or with a minimum revision.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn get_with(&self, key: &[u8], options: &GetOptions) -> Result<Option<KeyValue>, ClientError> {
        let mut target = Target::key(check(key)?);
        target.set_number("revision", options.revision);
        target.set_number("min_revision", options.min_revision);
        let call = self.reading(target).accept("application/json");
        found(self.send(&call).await.and_then(|response| response.json()))
    }

    /// Deletes a key. Returns `None` if the key did not exist.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn delete(&self, key: &[u8], condition: Condition) -> Result<Option<Deleted>, ClientError> {
        let call = self.writing(Method::DELETE, Target::key(check(key)?), Bytes::new());
        let response = self.send(&condition.apply(call)?).await;
        let revision = found(response.and_then(|response| response.revision()))?;
        Ok(revision.map(|revision| Deleted { revision, deleted: 1 }))
    }

    /// Deletes all keys of a range in one revision.
    ///
    /// # Errors
    /// See [`ClientError`]. An empty prefix or bound is rejected: to delete all keys, pass [`Range::all`].
    pub async fn delete_range(&self, range: &Range) -> Result<Deleted, ClientError> {
        if matches!(range, Range::Prefix(first) | Range::Between { start: Some(first), .. } if first.is_empty()) {
            let advice = "the prefix or start is empty: to delete all keys, pass Range::all()";
            return Err(ClientError::Invalid(advice.to_owned()));
        }
        let mut target = Target::new("/v1/kv");
        range.set(&mut target);
        self.fetch(&self.writing(Method::DELETE, target, Bytes::new())).await
    }

    /// Returns one page of a key range.
    ///
    /// # Errors
    /// See [`ClientError`]. Fails with `compacted` if the revision is no longer available.
    pub async fn list(&self, range: &Range, options: &ListOptions) -> Result<Page, ClientError> {
        self.fetch(&self.list_call(range, options)).await
    }

    /// Returns a page that contains only the number of keys and the revision.
    #[doc(hidden)]
    pub async fn count(&self, range: &Range, revision: Option<u64>) -> Result<Page, ClientError> {
        let options = ListOptions {
            count_only: true,
            revision,
            ..ListOptions::default()
        };
        self.list(range, &options).await
    }

    pub(super) fn list_call(&self, range: &Range, options: &ListOptions) -> ClientRequest {
        let mut target = Target::new("/v1/kv");
        range.set(&mut target);
        target.set_number("limit", options.limit);
        if let Some(after) = &options.after {
            target.set("after", after);
        }
        target.set_number("revision", options.revision);
        target.set_flag("keys_only", options.keys_only);
        target.set_flag("count_only", options.count_only);
        if options.descending {
            target.set("order", "desc");
        }
        self.reading(target)
    }

    /// Builds a write of keys with this client's fence.
    pub(super) fn writing(&self, method: Method, mut target: Target, body: impl Into<Bytes>) -> ClientRequest {
        if let Some((name, token)) = &self.fence {
            target.set("lock", name);
            target.set_number("fencing_token", Some(*token));
        }
        ClientRequest::keyed(method, target, body)
    }

    /// Builds a read with this client's consistency level.
    pub(super) fn reading(&self, mut target: Target) -> ClientRequest {
        if self.serializable {
            target.set("consistency", "serializable");
        }
        ClientRequest::read(target)
    }
}

/// Rejects an empty key, because its path would address the entire key space.
pub(super) fn check(key: &[u8]) -> Result<&[u8], ClientError> {
    if key.is_empty() {
        return Err(ClientError::Invalid("the key must not be empty".to_owned()));
    }
    Ok(key)
}

fn found<T>(result: Result<T, ClientError>) -> Result<Option<T>, ClientError> {
    match result {
        Ok(found) => Ok(Some(found)),
        Err(error) if error.code() == Some("not_found") => Ok(None),
        Err(error) => Err(error),
    }
}

//! Key ranges and conditions, which commands on keys and on users share.

use bytes::Bytes;

use crate::state::work;

/// The key range `start..end` in byte order. An empty `start` or an absent `end` is unbounded.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct KeySpan {
    /// First key.
    #[prost(bytes = "bytes", tag = "1")]
    pub start: Bytes,
    /// The exclusive end.
    #[prost(bytes = "bytes", optional, tag = "2")]
    pub end: Option<Bytes>,
}

impl KeySpan {
    /// Exactly one key.
    pub fn single(key: &[u8]) -> KeySpan {
        let mut end = Vec::with_capacity(key.len() + 1);
        end.extend_from_slice(key);
        end.push(0);
        KeySpan {
            start: Bytes::copy_from_slice(key),
            end: Some(end.into()),
        }
    }

    /// Returns whether the range is a single key.
    pub fn is_single(&self) -> bool {
        self.end.as_ref().is_some_and(|end| end.strip_suffix(&[0]) == Some(&self.start[..]))
    }

    /// Returns whether the range contains exactly the keys with the prefix `start`.
    pub fn is_prefix(&self) -> bool {
        *self == KeySpan::prefix(&self.start)
    }

    /// All keys with `prefix`. The empty prefix matches all keys.
    pub fn prefix(prefix: &[u8]) -> KeySpan {
        // Increments the last byte that can be incremented. A prefix without such a byte has no upper bound.
        let last = prefix.iter().rposition(|byte| *byte < 0xff);
        KeySpan {
            start: Bytes::copy_from_slice(prefix),
            end: last.map(|at| [&prefix[..at], &[prefix[at] + 1]].concat().into()),
        }
    }

    /// Returns whether both ranges contain the same keys. Keys are never empty, so an empty start equals the smallest key, with which
    /// etcdctl starts "all keys".
    pub fn has_same_keys(&self, other: &KeySpan) -> bool {
        let is_smallest = |start: &[u8]| matches!(start, [] | [0]);
        self.end == other.end && (self.start == other.start || is_smallest(&self.start) && is_smallest(&other.start))
    }

    /// Returns whether the range contains no key.
    pub fn is_empty(&self) -> bool {
        self.end.as_ref().is_some_and(|end| *end <= self.start)
    }

    /// Returns whether the range contains `key`.
    pub fn contains(&self, key: &[u8]) -> bool {
        work::step();
        key >= &self.start[..] && self.end.as_ref().is_none_or(|end| key < &end[..])
    }
}

/// Conditions of a PUT or DELETE, evaluated at apply. Absent conditions are true.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Conditions {
    /// `If-Match: *`: the key exists.
    #[prost(bool, tag = "1")]
    pub if_match_any: bool,
    /// `If-Match: "7", "9"`: the key's mod_revision is one of these.
    #[prost(uint64, repeated, tag = "2")]
    pub if_match: Vec<u64>,
    /// `If-None-Match: *`: the key does not exist.
    #[prost(bool, tag = "3")]
    pub if_none_match_any: bool,
    /// `If-None-Match: "7"`: the key's mod_revision is none of these.
    #[prost(uint64, repeated, tag = "4")]
    pub if_none_match: Vec<u64>,
    /// `If-Match` contains only weak or foreign tags, so it always fails.
    #[prost(bool, tag = "5")]
    pub if_match_never: bool,
}

/// Evaluates conditions against the revision of the last change, which is `None` if the resource does not exist.
pub(in crate::state) fn hold_at(conditions: &Conditions, mod_revision: Option<u64>) -> bool {
    let is_one_of = |revisions: &[u64]| mod_revision.is_some_and(|revision| revisions.contains(&revision));
    let match_fails = conditions.if_match_never
        || (conditions.if_match_any && mod_revision.is_none())
        || (!conditions.if_match.is_empty() && !conditions.if_match_any && !is_one_of(&conditions.if_match));
    let none_match_fails = (conditions.if_none_match_any && mod_revision.is_some()) || is_one_of(&conditions.if_none_match);
    !match_fails && !none_match_fails
}

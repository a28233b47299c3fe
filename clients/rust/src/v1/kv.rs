//! Keys, values, events and history. A key or value is a string if it is valid UTF-8, and otherwise base64 in a separate field.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::de::Error as _;
use serde::ser::SerializeMap;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// A key with its value and metadata.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct KeyValue {
    /// The key.
    pub key: Vec<u8>,
    /// The value. Empty in keys-only results and delete events.
    pub value: Vec<u8>,
    /// The revision that created the key.
    pub create_revision: u64,
    /// The revision that last modified or deleted the key.
    pub mod_revision: u64,
    /// Number of writes since the key was created. 0 in a delete event.
    pub version: u64,
    /// The lease it is attached to.
    pub lease: Option<u64>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Wire {
    key: Option<String>,
    key_base64: Option<String>,
    value: Option<String>,
    value_base64: Option<String>,
    create_revision: u64,
    mod_revision: u64,
    version: u64,
    lease: Option<String>,
}

impl<'de> Deserialize<'de> for KeyValue {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<KeyValue, D::Error> {
        let wire = Wire::deserialize(deserializer)?;
        let lease = wire
            .lease
            .map(|id| id.parse().map_err(|_| D::Error::custom("`lease` is not a number")));
        let key = bytes("key", wire.key, wire.key_base64).map_err(D::Error::custom)?;
        Ok(KeyValue {
            key: key.ok_or_else(|| D::Error::missing_field("key"))?,
            value: bytes("value", wire.value, wire.value_base64)
                .map_err(D::Error::custom)?
                .unwrap_or_default(),
            create_revision: wire.create_revision,
            mod_revision: wire.mod_revision,
            version: wire.version,
            lease: lease.transpose()?,
        })
    }
}

impl Serialize for KeyValue {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Selected(self, Fields::All).serialize(serializer)
    }
}

/// The fields of a key that have a meaning in a result.
#[derive(Clone, Copy)]
pub enum Fields {
    All,
    WithoutValue,
    OfDeletion,
}

/// A key that is serialized with these fields.
pub struct Selected<'a>(pub &'a KeyValue, pub Fields);

impl Serialize for Selected<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Selected(kv, fields) = *self;
        let mut map = serializer.serialize_map(None)?;
        write_bytes(&mut map, "key", "key_base64", &kv.key)?;
        if matches!(fields, Fields::All) {
            write_bytes(&mut map, "value", "value_base64", &kv.value)?;
        }
        let exists = !matches!(fields, Fields::OfDeletion);
        if exists {
            map.serialize_entry("create_revision", &kv.create_revision)?;
        }
        map.serialize_entry("mod_revision", &kv.mod_revision)?;
        if exists {
            map.serialize_entry("version", &kv.version)?;
        }
        if let Some(lease) = kv.lease {
            map.serialize_entry("lease", &lease.to_string())?;
        }
        map.end()
    }
}

/// Writes the field `name` if the bytes are UTF-8, and otherwise `base64_name`.
pub(crate) fn write_bytes<M: SerializeMap>(map: &mut M, name: &str, base64_name: &str, bytes: &[u8]) -> Result<(), M::Error> {
    match std::str::from_utf8(bytes) {
        Ok(text) => map.serialize_entry(name, text),
        Err(_) => map.serialize_entry(base64_name, &STANDARD.encode(bytes)),
    }
}

/// Returns the bytes of the field `name` or `name_base64`.
pub(super) fn bytes(name: &str, text: Option<String>, base64: Option<String>) -> Result<Option<Vec<u8>>, String> {
    match (text, base64) {
        (Some(text), None) => Ok(Some(text.into_bytes())),
        (None, Some(base64)) => STANDARD
            .decode(base64)
            .map(Some)
            .map_err(|_| format!("`{name}_base64` is not base64")),
        (None, None) => Ok(None),
        (Some(_), Some(_)) => Err(format!("both `{name}` and `{name}_base64`")),
    }
}

/// One page of a list.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, Serialize)]
pub struct Page {
    /// The revision at which all pages are read.
    pub revision: u64,
    /// The keys, in byte order.
    pub kvs: Vec<KeyValue>,
    /// Total number of keys in the range.
    pub count: u64,
    /// Whether a page follows.
    pub more: bool,
    /// Cursor for [`ListOptions::after`](crate::ListOptions::after).
    pub next: Option<String>,
}

/// Result of a delete.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deleted {
    /// The revision after the delete.
    pub revision: u64,
    /// Number of deleted keys.
    pub deleted: u64,
}

/// Type of an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum EventKind {
    /// The key was written.
    Put,
    /// The key was deleted, directly or with its lease.
    Delete,
}

impl EventKind {
    #[doc(hidden)]
    #[inline]
    pub fn name(self) -> &'static str {
        match self {
            EventKind::Put => "put",
            EventKind::Delete => "delete",
        }
    }
}

/// A change of one key.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, Serialize)]
pub struct Event {
    /// The event type.
    #[serde(rename = "type")]
    pub kind: EventKind,
    /// The new state of the key. For a delete, only `key` and `mod_revision` are set.
    pub kv: KeyValue,
    /// The previous state, if requested and the key existed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prev: Option<KeyValue>,
}

/// A page of history.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, Serialize)]
pub struct Changes {
    /// Changes, newest first. Can be empty even if more pages follow.
    pub changes: Vec<PastChange>,
    /// Value for [`HistoryOptions::before`](crate::HistoryOptions::before), or `None` on the last page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<u64>,
}

/// The changes of one revision.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, Serialize)]
pub struct PastChange {
    /// The revision.
    pub revision: u64,
    /// Time on the leader's clock (RFC 3339). `None` for revisions written before feature level 2.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time: Option<String>,
    /// Name of the user at the time of the change, if authentication was enabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// One event per changed key.
    pub events: Vec<Event>,
}

/// The body of `POST /v1/compact`.
#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Compact {
    pub revision: u64,
    /// Allows a future revision: the store jumps to it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub leap: bool,
}

/// Result of a compaction or a revision jump.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, Serialize)]
#[non_exhaustive]
pub struct Compacted {
    /// The current revision.
    pub revision: u64,
    /// The history before this revision is deleted.
    pub compacted_revision: u64,
}

/// The hash of the store. All members have the same hash at one revision.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, Serialize)]
#[non_exhaustive]
pub struct StoreHash {
    /// The hashed revision.
    pub revision: u64,
    /// 32 hexadecimal digits.
    pub hash: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn binary_keys_and_values_round_trip() {
        let kv = KeyValue {
            key: b"\xff\0".to_vec(),
            value: "ä\n".into(),
            create_revision: 2,
            mod_revision: 3,
            version: 4,
            lease: Some(u64::MAX),
        };
        let text = serde_json::to_string(&kv).unwrap();
        assert!(
            text.contains(r#""key_base64":"/wA=""#) && text.contains(r#""lease":"18446744073709551615""#),
            "{text}"
        );
        assert_eq!(serde_json::from_str::<KeyValue>(&text).unwrap(), kv);
    }

    #[test]
    fn value_is_optional_but_key_is_required() {
        let kv: KeyValue = serde_json::from_str(r#"{"key":"a","mod_revision":7}"#).unwrap();
        assert_eq!((kv.key.as_slice(), kv.value.len(), kv.mod_revision), (&b"a"[..], 0, 7));
        assert!(serde_json::from_str::<KeyValue>(r#"{"value":"a"}"#).is_err());
        assert!(serde_json::from_str::<KeyValue>(r#"{"key":"a","key_base64":"YQ=="}"#).is_err());
    }
}

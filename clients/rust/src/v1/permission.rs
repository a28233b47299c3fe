//! The permissions of a role.

use serde::de::Error as _;
use serde::ser::SerializeMap as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Map, Value};

use super::kv::bytes;
use crate::{Keys, Range};

/// The type of a [`Permission`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Access {
    /// Get, list and watch.
    Read,
    /// Put and delete.
    Write,
    /// Read and write.
    Readwrite,
}

impl Access {
    #[doc(hidden)]
    pub fn name(self) -> &'static str {
        match self {
            Access::Read => "read",
            Access::Write => "write",
            Access::Readwrite => "readwrite",
        }
    }
}

/// Read or write access to a key or a key range.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Permission {
    /// The permitted requests.
    pub access: Access,
    /// The keys to which the permission applies.
    pub keys: Keys,
    /// The fields of a newer release. They can restrict the permission, so an edit of its role must send them again.
    unknown: Map<String, Value>,
}

impl Permission {
    /// Creates a permission for a key or a [`Range`].
    #[must_use]
    pub fn new(access: Access, keys: impl Into<Keys>) -> Permission {
        let (keys, unknown) = (keys.into(), Map::new());
        Permission { access, keys, unknown }
    }
}

impl Serialize for Permission {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("access", &self.access)?;
        self.keys.write(&mut map)?;
        self.unknown.iter().try_for_each(|(name, value)| map.serialize_entry(name, value))?;
        map.end()
    }
}

#[derive(Deserialize)]
struct Wire {
    access: Access,
    key: Option<String>,
    key_base64: Option<String>,
    prefix: Option<String>,
    prefix_base64: Option<String>,
    start: Option<String>,
    start_base64: Option<String>,
    end: Option<String>,
    end_base64: Option<String>,
    #[serde(flatten)]
    unknown: Map<String, Value>,
}

impl<'de> Deserialize<'de> for Permission {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Permission, D::Error> {
        let wire = Wire::deserialize(deserializer)?;
        let field = |name, text, base64| bytes(name, text, base64).map_err(D::Error::custom);
        let key = field("key", wire.key, wire.key_base64)?;
        let prefix = field("prefix", wire.prefix, wire.prefix_base64)?;
        let (start, end) = (
            field("start", wire.start, wire.start_base64)?,
            field("end", wire.end, wire.end_base64)?,
        );
        let keys = match (key, prefix, start, end) {
            (Some(key), None, None, None) => Keys::One(key),
            (None, Some(prefix), None, None) => Keys::Range(Range::Prefix(prefix)),
            (None, None, start, end) => Keys::Range(Range::Between { start, end }),
            _ => {
                return Err(D::Error::custom(
                    "a permission has only one of `key`, `prefix`, and `start` with `end`",
                ));
            }
        };
        let (access, unknown) = (wire.access, wire.unknown);
        Ok(Permission { access, keys, unknown })
    }
}

/// Result of [`Client::check_permission`](crate::Client::check_permission).
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, Serialize)]
#[non_exhaustive]
pub struct PermissionCheck {
    /// Whether the user has the whole permission.
    pub allowed: bool,
    /// The parts that the user lacks.
    #[serde(default)]
    pub missing: Vec<Permission>,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_permission_keeps_known_and_unknown_fields() {
        let (start, end) = (Some(b"a".to_vec()), Some(b"\xff".to_vec()));
        for (json, keys) in [
            (json!({"access": "read", "key": "a"}), Keys::from("a")),
            (json!({"access": "write", "key_base64": "/w=="}), Keys::from(b"\xff")),
            (json!({"access": "readwrite", "prefix": "", "until": 7}), Range::prefix("").into()),
            (
                json!({"access": "read", "start": "a", "end_base64": "/w=="}),
                Range::Between { start, end }.into(),
            ),
        ] {
            let permission = Permission::deserialize(&json).unwrap();
            assert_eq!(permission.keys, keys);
            assert_eq!(json["access"], permission.access.name());
            assert_eq!(json!(permission), json);
        }
        Permission::deserialize(json!({"access": "write", "prefix": "a/", "end": "a/m"})).unwrap_err();
    }
}

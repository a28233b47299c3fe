//! The JSON objects that several responses contain.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Serialize, Serializer};

use super::error::Problem;
use crate::api::KeyValue;

/// Encodes an object that is not a complete response.
pub(super) fn encode(object: &impl Serialize) -> String {
    // Serialization fails only for a map whose keys are not strings.
    serde_json::to_string(object).unwrap_or_default()
}

/// `{"NAME":"text"}` if the bytes are UTF-8, otherwise `{"NAME_base64":"…"}`. Use it with `#[serde(flatten)]`.
pub(super) struct BytesField<'a>(pub(super) &'static str, pub(super) &'a [u8]);

impl Serialize for BytesField<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let BytesField(name, bytes) = self;
        match std::str::from_utf8(bytes) {
            Ok(text) => serializer.collect_map([(name, text)]),
            Err(_) => serializer.collect_map([(format!("{name}_base64"), STANDARD.encode(bytes))]),
        }
    }
}

/// A key with its metadata.
#[derive(Serialize)]
pub(super) struct Kv<'a> {
    #[serde(flatten)]
    key: BytesField<'a>,
    #[serde(flatten)]
    value: Option<BytesField<'a>>,
    create_revision: u64,
    mod_revision: u64,
    version: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    lease: Option<String>,
}

impl Kv<'_> {
    pub(super) fn of(kv: &KeyValue, with_value: bool) -> Kv<'_> {
        Kv {
            key: BytesField("key", &kv.key),
            value: if with_value { Some(BytesField("value", &kv.value)) } else { None },
            create_revision: kv.create_revision,
            mod_revision: kv.mod_revision,
            version: kv.version,
            lease: lease_of(kv),
        }
    }
}

/// The holder of a lock, or a waiter.
#[derive(Serialize)]
pub(super) struct LockEntry<'a> {
    #[serde(flatten)]
    key: BytesField<'a>,
    #[serde(flatten)]
    value: BytesField<'a>,
    fencing_token: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    lease: Option<String>,
}

impl LockEntry<'_> {
    pub(super) fn of(entry: &KeyValue) -> LockEntry<'_> {
        LockEntry {
            key: BytesField("key", &entry.key),
            value: BytesField("value", &entry.value),
            fencing_token: entry.create_revision,
            lease: lease_of(entry),
        }
    }
}

/// A lease ID is a string, because many JSON parsers would round a 64-bit number.
fn lease_of(kv: &KeyValue) -> Option<String> {
    match kv.lease {
        0 => None,
        id => Some(id.to_string()),
    }
}

/// The error that ends a stream.
#[derive(Serialize)]
pub(super) struct StreamError {
    /// The type of an NDJSON message.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) r#type: Option<&'static str>,
    code: &'static str,
    detail: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    compacted_revision: Option<u64>,
}

impl StreamError {
    pub(super) fn of(problem: &Problem) -> StreamError {
        StreamError {
            r#type: None,
            code: problem.code(),
            detail: problem.detail(),
            compacted_revision: problem.compacted_revision(),
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn the_hot_paths_encode_a_key_like_serde() {
        for (bytes, lease, with_value) in [(&b"a\"\n"[..], 0, true), (b"\xff", u64::MAX, true), (b"a", 7, false)] {
            let kv = KeyValue {
                key: Bytes::from_static(bytes),
                value: Bytes::from_static(bytes),
                create_revision: 1,
                mod_revision: 2,
                version: 3,
                lease,
            };
            let mut direct = Vec::new();
            super::super::json::write_kv(&mut direct, &kv, with_value);
            assert_eq!(encode(&Kv::of(&kv, with_value)), String::from_utf8(direct).unwrap());
        }
    }
}

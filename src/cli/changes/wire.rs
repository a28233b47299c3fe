//! The JSON of a transaction, which borrows its keys and values.
//!
//! [`metcd_client::Txn`] allocates a JSON object for each comparison, and a sync has one comparison for each key.

use std::borrow::Cow;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use metcd_client::ClientError;
use serde::ser::SerializeMap;
use serde::{Serialize, Serializer};

#[derive(Default, Serialize)]
pub(in crate::cli) struct Txn<'a> {
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    pub(in crate::cli) compare: &'a [Comparison<'a>],
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(in crate::cli) then: Vec<Operation<'a>>,
    #[serde(rename = "else", skip_serializing_if = "Vec::is_empty")]
    pub(in crate::cli) or_else: Vec<Operation<'a>>,
}

impl Txn<'_> {
    pub(in crate::cli) fn text(&self) -> Result<Bytes, ClientError> {
        let text = serde_json::to_vec(self).map_err(|error| ClientError::Invalid(error.to_string()))?;
        Ok(text.into())
    }
}

#[derive(Serialize)]
pub(in crate::cli) struct Comparison<'a> {
    pub(super) target: &'static str,
    pub(super) op: &'static str,
    pub(super) value: u64,
    /// One key, or the start of a range.
    #[serde(flatten)]
    pub(super) first: Field<'a>,
    #[serde(flatten)]
    pub(super) end: Option<Field<'a>>,
}

pub(in crate::cli) fn comparison<'a>(key: &'a [u8], target: &'static str, op: &'static str, value: u64) -> Comparison<'a> {
    let (first, end) = (Field::new("key", key), None);
    Comparison {
        target,
        op,
        value,
        first,
        end,
    }
}

#[derive(Serialize)]
#[serde(rename_all = "lowercase")]
pub(in crate::cli) enum Operation<'a> {
    Put {
        #[serde(flatten)]
        key: Field<'a>,
        #[serde(flatten)]
        value: Field<'a>,
        #[serde(skip_serializing_if = "Option::is_none")]
        lease: Option<String>,
    },
    Get {
        #[serde(flatten)]
        key: Field<'a>,
        revision: i64,
    },
    Delete(Field<'a>),
    Txn(Txn<'a>),
}

/// The field `NAME` if the bytes are UTF-8, and otherwise `NAME_base64`.
pub(in crate::cli) struct Field<'a>(&'static str, Cow<'a, [u8]>);

impl<'a> Field<'a> {
    pub(super) fn new(name: &'static str, bytes: impl Into<Cow<'a, [u8]>>) -> Field<'a> {
        Field(name, bytes.into())
    }
}

impl Serialize for Field<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Field(name, bytes) = self;
        let mut map = serializer.serialize_map(Some(1))?;
        match std::str::from_utf8(bytes) {
            Ok(text) => map.serialize_entry(name, text)?,
            Err(_) => map.serialize_entry(&format!("{name}_base64"), &STANDARD.encode(bytes))?,
        }
        map.end()
    }
}

//! The fields of a transaction, and their JSON. A sync has one comparison for each key, so the encoder builds no tree of JSON values.

use bytes::Bytes;
use serde::ser::{Error as _, SerializeMap as _};
use serde::{Serialize, Serializer};

use super::{CompareOp, Keys};
use crate::ListOptions;
use crate::v1::write_bytes;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub(super) struct Body {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) compare: Vec<Comparison>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) then: Vec<Operation>,
    #[serde(rename = "else", skip_serializing_if = "Vec::is_empty")]
    pub(super) or_else: Vec<Operation>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Comparison {
    pub(super) keys: Keys,
    pub(super) op: CompareOp,
    pub(super) operand: Operand,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Operand {
    Value(Vec<u8>),
    Number { target: &'static str, number: u64 },
}

impl Serialize for Comparison {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        self.keys.write(&mut map)?;
        let op = match self.op {
            CompareOp::Equal => "=",
            CompareOp::NotEqual => "!=",
            CompareOp::Less => "<",
            CompareOp::Greater => ">",
        };
        map.serialize_entry("op", op)?;
        match &self.operand {
            Operand::Value(value) => {
                map.serialize_entry("target", "value")?;
                write_bytes(&mut map, "value", "value_base64", value)?;
            }
            Operand::Number { target, number } => {
                map.serialize_entry("target", target)?;
                map.serialize_entry("value", number)?;
            }
        }
        map.end()
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Operation {
    pub(super) kind: Kind,
    pub(super) options: Options,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Kind {
    Put { key: Bytes, value: Bytes },
    Get(Keys),
    Delete(Keys),
    Txn(Body),
}

/// The options of all operations. The server rejects an option that does not apply.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub(super) struct Options {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) lease: Option<u64>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) prev: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) revision: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    limit: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    after: Option<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    keys_only: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    count_only: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    order: Option<&'static str>,
}

impl Options {
    pub(super) fn of_list(list: &ListOptions) -> Options {
        Options {
            revision: list.revision,
            limit: list.limit,
            after: list.after.clone(),
            keys_only: list.keys_only,
            count_only: list.count_only,
            order: list.descending.then_some("desc"),
            ..Options::default()
        }
    }
}

impl Serialize for Operation {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let options = &self.options;
        let (name, subject) = match &self.kind {
            Kind::Put { key, value } => ("put", Subject::Put { key, value }),
            Kind::Get(keys) => ("get", Subject::Keys(keys)),
            Kind::Delete(keys) => ("delete", Subject::Keys(keys)),
            Kind::Txn(body) if *options == Options::default() => return serializer.collect_map([("txn", body)]),
            Kind::Txn(_) => {
                let message = "a nested transaction has no options: call `with_lease`, `with_prev` and `with_revision` on its operations";
                return Err(S::Error::custom(message));
            }
        };
        serializer.collect_map([(name, Arguments { subject, options })])
    }
}

/// The object below the name of a put, get or delete.
#[derive(Serialize)]
struct Arguments<'a> {
    #[serde(flatten)]
    subject: Subject<'a>,
    #[serde(flatten)]
    options: &'a Options,
}

enum Subject<'a> {
    Put { key: &'a [u8], value: &'a [u8] },
    Keys(&'a Keys),
}

impl Serialize for Subject<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        match self {
            Subject::Put { key, value } => {
                write_bytes(&mut map, "key", "key_base64", key)?;
                write_bytes(&mut map, "value", "value_base64", value)?;
            }
            Subject::Keys(keys) => keys.write(&mut map)?,
        }
        map.end()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::{ClientError, Compare, CompareOp, ListOptions, Op, Range, Txn};

    fn encoded(txn: &Txn) -> Value {
        serde_json::from_slice(&txn.encode().unwrap()).unwrap()
    }

    #[test]
    fn each_field_has_the_name_of_the_http_api() {
        let list = ListOptions {
            limit: Some(2),
            revision: Some(3),
            keys_only: true,
            count_only: true,
            descending: true,
            after: None,
        };
        let (start, end) = (None, Some(b"\xff".to_vec()));
        let txn = Txn::new()
            .when(Compare::value(b"\xff", CompareOp::NotEqual, b"\xfe"))
            .when(Compare::lease(Range::Between { start, end }, CompareOp::Less, u64::MAX))
            .then(Op::put("a", "1").with_lease(7).with_prev())
            .then(Op::list(Range::prefix("b/"), &list))
            .or_else(Op::txn(Txn::new().then(Op::delete("c")).or_else(Op::get("d").with_revision(4))));
        let expected = json!({
            "compare": [
                {"key_base64": "/w==", "target": "value", "op": "!=", "value_base64": "/g=="},
                {"start": "", "end_base64": "/w==", "target": "lease", "op": "<", "value": u64::MAX},
            ],
            "then": [
                {"put": {"key": "a", "value": "1", "lease": 7, "prev": true}},
                {"get": {"prefix": "b/", "limit": 2, "revision": 3, "keys_only": true, "count_only": true, "order": "desc"}},
            ],
            "else": [{"txn": {"then": [{"delete": {"key": "c"}}], "else": [{"get": {"key": "d", "revision": 4}}]}}],
        });
        assert_eq!(encoded(&txn), expected);
        assert_eq!(encoded(&Txn::new()), json!({}));
    }

    #[test]
    fn a_nested_transaction_with_an_option_is_not_sent() {
        let error = Txn::new().then(Op::txn(Txn::new()).with_revision(1)).encode();
        assert!(matches!(error, Err(ClientError::Invalid(_))), "{error:?}");
    }
}

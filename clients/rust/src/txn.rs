//! Typed transactions.

use http::Method;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::encode::Target;
use super::{Client, ClientError, ListOptions, Range};
use crate::v1::{KeyValue, set_bytes};

impl Client {
    /// Executes a transaction atomically. A false comparison is a result, not an error.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn transact(&self, txn: &Txn) -> Result<TxnResponse, ClientError> {
        let body = super::json::to_bytes(&txn.to_wire()?)?;
        self.fetch(&self.writing(Method::POST, Target::new("/v1/txn"), body)).await
    }
}

/// A transaction for [`Client::transact`]. If all comparisons are true, the `then` operations run. Otherwise the
/// `or_else` operations run. All changes have one revision.
///
/// ```no_run
/// # async fn example(client: metcd_client::Client) -> Result<(), metcd_client::ClientError> {
/// use metcd_client::{Compare, CompareOp, Op, OpResponse, Txn};
///
/// let claim = Txn::new()
///     .when(Compare::version("owner", CompareOp::Equal, 0))
///     .then(Op::put("owner", "me"))
///     .or_else(Op::get("owner"));
/// if let [OpResponse::Get { kvs, .. }] = &client.transact(&claim).await?.responses[..] {
///     println!("the owner is {}", kvs[0].value.escape_ascii());
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[must_use]
pub struct Txn {
    compare: Vec<Compare>,
    then: Vec<Op>,
    or_else: Vec<Op>,
}

impl Txn {
    /// Creates a transaction without comparisons and operations.
    pub fn new() -> Txn {
        Txn::default()
    }

    /// Adds a comparison.
    pub fn when(mut self, compare: Compare) -> Txn {
        self.compare.push(compare);
        self
    }

    /// Adds an operation that runs if all comparisons are true.
    pub fn then(mut self, op: Op) -> Txn {
        self.then.push(op);
        self
    }

    /// Adds an operation that runs if a comparison is false.
    pub fn or_else(mut self, op: Op) -> Txn {
        self.or_else.push(op);
        self
    }

    fn to_wire(&self) -> Result<TxnWire<'_>, ClientError> {
        Ok(TxnWire {
            compare: self.compare.iter().map(|compare| &compare.0).collect(),
            then: self.then.iter().map(Op::to_wire).collect::<Result<_, _>>()?,
            or_else: self.or_else.iter().map(Op::to_wire).collect::<Result<_, _>>()?,
        })
    }
}

#[derive(Serialize)]
struct TxnWire<'a> {
    compare: Vec<&'a Value>,
    then: Vec<OpWire<'a>>,
    #[serde(rename = "else")]
    or_else: Vec<OpWire<'a>>,
}

#[derive(Serialize)]
#[serde(rename_all = "lowercase")]
enum OpWire<'a> {
    Put(&'a Value),
    Get(&'a Value),
    Delete(&'a Value),
    Txn(TxnWire<'a>),
}

/// One key or a key range. Strings, byte strings and [`Range`] convert to this type.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Keys {
    /// One key.
    One(Vec<u8>),
    /// All keys of a range.
    Range(Range),
}

impl<K: AsRef<[u8]>> From<K> for Keys {
    fn from(key: K) -> Keys {
        Keys::One(key.as_ref().to_vec())
    }
}

impl From<Range> for Keys {
    fn from(range: Range) -> Keys {
        Keys::Range(range)
    }
}

impl Keys {
    fn to_json(&self) -> Value {
        let mut fields = json!({});
        match self {
            Keys::One(key) => set_bytes(&mut fields, "key", key),
            Keys::Range(Range::Prefix(prefix)) => set_bytes(&mut fields, "prefix", prefix),
            Keys::Range(Range::Between { start, end }) => {
                // No key is empty, so an empty start is unbounded.
                set_bytes(&mut fields, "start", start.as_deref().unwrap_or_default());
                end.iter().for_each(|end| set_bytes(&mut fields, "end", end));
            }
        }
        fields
    }
}

/// The relation of a [`Compare`]. The stored value is on the left.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CompareOp {
    /// `=`
    Equal,
    /// `!=`
    NotEqual,
    /// `<`
    Less,
    /// `>`
    Greater,
}

/// A comparison. For a range, it must be true for each key. The numbers of a missing key are 0.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub struct Compare(Value);

impl Compare {
    /// Compares the value in byte order. Each relation is false for a missing key.
    pub fn value(keys: impl Into<Keys>, op: CompareOp, value: impl AsRef<[u8]>) -> Compare {
        let mut fields = Compare::fields(&keys.into(), "value", op);
        set_bytes(&mut fields, "value", value.as_ref());
        Compare(fields)
    }

    /// Compares the number of writes since the key was created.
    pub fn version(keys: impl Into<Keys>, op: CompareOp, version: u64) -> Compare {
        Compare::number(&keys.into(), "version", op, version)
    }

    /// Compares the revision that created the key.
    pub fn create_revision(keys: impl Into<Keys>, op: CompareOp, revision: u64) -> Compare {
        Compare::number(&keys.into(), "create_revision", op, revision)
    }

    /// Compares the revision that last modified the key.
    pub fn mod_revision(keys: impl Into<Keys>, op: CompareOp, revision: u64) -> Compare {
        Compare::number(&keys.into(), "mod_revision", op, revision)
    }

    /// Compares the ID of the key's lease, which is 0 without a lease.
    pub fn lease(keys: impl Into<Keys>, op: CompareOp, lease: u64) -> Compare {
        Compare::number(&keys.into(), "lease", op, lease)
    }

    fn number(keys: &Keys, target: &str, op: CompareOp, number: u64) -> Compare {
        let mut fields = Compare::fields(keys, target, op);
        fields["value"] = number.into();
        Compare(fields)
    }

    fn fields(keys: &Keys, target: &str, op: CompareOp) -> Value {
        let mut fields = keys.to_json();
        fields["target"] = target.into();
        fields["op"] = Value::from(match op {
            CompareOp::Equal => "=",
            CompareOp::NotEqual => "!=",
            CompareOp::Less => "<",
            CompareOp::Greater => ">",
        });
        fields
    }
}

/// An operation of a transaction. An option that does not apply to the operation fails the request.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub struct Op {
    kind: Kind,
    /// The JSON object with the keys and options.
    fields: Value,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Kind {
    Put,
    Get,
    Delete,
    Txn(Txn),
}

impl Op {
    /// Sets a key.
    pub fn put(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Op {
        let mut op = Op::new(Kind::Put, Keys::from(key).to_json());
        set_bytes(&mut op.fields, "value", value.as_ref());
        op
    }

    /// Reads a key, or the first 1,000 keys of a range.
    pub fn get(keys: impl Into<Keys>) -> Op {
        Op::new(Kind::Get, keys.into().to_json())
    }

    /// Reads one page of a range. A transaction has no cursor, so [`ListOptions::after`] must be `None`.
    pub fn list(range: Range, options: &ListOptions) -> Op {
        Op::get(range)
            .with("limit", options.limit)
            .with("after", options.after.clone())
            .with("revision", options.revision)
            .with("keys_only", options.keys_only.then_some(true))
            .with("count_only", options.count_only.then_some(true))
            .with("order", options.descending.then_some("desc"))
    }

    /// Deletes a key or a range.
    pub fn delete(keys: impl Into<Keys>) -> Op {
        Op::new(Kind::Delete, keys.into().to_json())
    }

    /// Runs a nested transaction. Its comparisons use the state before the outer transaction.
    pub fn txn(txn: Txn) -> Op {
        Op::new(Kind::Txn(txn), json!({}))
    }

    /// Attaches the key of a put to a lease.
    pub fn with_lease(self, lease: u64) -> Op {
        self.with("lease", Some(lease))
    }

    /// Returns the previous values of a put or delete.
    pub fn with_prev(self) -> Op {
        self.with("prev", Some(true))
    }

    fn new(kind: Kind, fields: Value) -> Op {
        Op { kind, fields }
    }

    fn with(mut self, name: &str, value: Option<impl Into<Value>>) -> Op {
        if let Some(value) = value {
            self.fields[name] = value.into();
        }
        self
    }

    fn to_wire(&self) -> Result<OpWire<'_>, ClientError> {
        Ok(match &self.kind {
            Kind::Put => OpWire::Put(&self.fields),
            Kind::Get => OpWire::Get(&self.fields),
            Kind::Delete => OpWire::Delete(&self.fields),
            Kind::Txn(txn) if self.fields == json!({}) => OpWire::Txn(txn.to_wire()?),
            Kind::Txn(_) => {
                let message = "a nested transaction has no options: call `with_lease` and `with_prev` on its operations";
                return Err(ClientError::Invalid(message.to_owned()));
            }
        })
    }
}

/// Result of a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct TxnResponse {
    /// The revision after the transaction.
    pub revision: u64,
    /// Whether all comparisons were true.
    pub succeeded: bool,
    /// One result for each operation of the branch that ran.
    pub responses: Vec<OpResponse>,
}

/// Result of one operation.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum OpResponse {
    /// Result of [`Op::put`].
    #[non_exhaustive]
    Put {
        /// Whether the key is new.
        created: bool,
        /// The previous value, if requested.
        prev: Option<KeyValue>,
    },
    /// Result of [`Op::get`] and [`Op::list`].
    #[non_exhaustive]
    Get {
        /// The keys that exist.
        kvs: Vec<KeyValue>,
        /// Total number of keys in the range.
        count: u64,
        /// Whether the limit excluded keys.
        more: bool,
    },
    /// Result of [`Op::delete`].
    #[non_exhaustive]
    Delete {
        /// Number of deleted keys.
        deleted: u64,
        /// The deleted keys with their values, if requested.
        #[serde(default)]
        prev: Vec<KeyValue>,
    },
    /// Result of [`Op::txn`].
    #[non_exhaustive]
    Txn {
        /// Whether all comparisons of the nested transaction were true.
        succeeded: bool,
        /// One result for each operation of the branch that ran.
        responses: Vec<OpResponse>,
    },
}

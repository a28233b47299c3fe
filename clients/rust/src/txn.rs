//! Typed transactions.

mod body;

use bytes::Bytes;
use http::Method;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde::ser::SerializeMap;

use self::body::{Body, Comparison, Kind, Operand, Operation, Options};
use super::encode::Target;
use super::{Client, ClientError, ListOptions, Range, json};
use crate::v1::{KeyValue, write_bytes};

impl Client {
    /// Executes a transaction atomically. A false comparison is a result, not an error.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn transact(&self, txn: &Txn) -> Result<TxnResponse, ClientError> {
        self.transact_text(txn.encode()?).await
    }

    /// Like [`transact`](Client::transact), for JSON text that is sent unchanged.
    #[doc(hidden)]
    pub async fn transact_text<T: DeserializeOwned>(&self, text: impl Into<Bytes>) -> Result<T, ClientError> {
        self.fetch(&self.writing(Method::POST, Target::new("/v1/txn"), text)).await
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
pub struct Txn(Body);

impl Txn {
    /// Creates a transaction without comparisons and operations.
    pub fn new() -> Txn {
        Txn::default()
    }

    /// Adds a comparison.
    pub fn when(mut self, compare: Compare) -> Txn {
        self.0.compare.push(compare.0);
        self
    }

    /// Adds an operation that runs if all comparisons are true.
    pub fn then(mut self, op: Op) -> Txn {
        self.0.then.push(op.0);
        self
    }

    /// Adds an operation that runs if a comparison is false.
    pub fn or_else(mut self, op: Op) -> Txn {
        self.0.or_else.push(op.0);
        self
    }

    /// Returns the body of the request, for a caller that needs its size or sends it repeatedly.
    #[doc(hidden)]
    pub fn encode(&self) -> Result<Bytes, ClientError> {
        json::to_bytes(&self.0)
    }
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
    /// Writes the fields that select these keys.
    pub(crate) fn write<M: SerializeMap>(&self, map: &mut M) -> Result<(), M::Error> {
        match self {
            Keys::One(key) => write_bytes(map, "key", "key_base64", key),
            Keys::Range(Range::Prefix(prefix)) => write_bytes(map, "prefix", "prefix_base64", prefix),
            Keys::Range(Range::Between { start, end }) => {
                // No key is empty, so an empty start is unbounded.
                write_bytes(map, "start", "start_base64", start.as_deref().unwrap_or_default())?;
                end.iter().try_for_each(|end| write_bytes(map, "end", "end_base64", end))
            }
        }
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
pub struct Compare(Comparison);

impl Compare {
    /// Compares the value in byte order. Each relation is false for a missing key.
    pub fn value(keys: impl Into<Keys>, op: CompareOp, value: impl AsRef<[u8]>) -> Compare {
        let (keys, operand) = (keys.into(), Operand::Value(value.as_ref().to_vec()));
        Compare(Comparison { keys, op, operand })
    }

    /// Compares the number of writes since the key was created.
    pub fn version(keys: impl Into<Keys>, op: CompareOp, version: u64) -> Compare {
        Compare::number(keys.into(), "version", op, version)
    }

    /// Compares the revision that created the key.
    pub fn create_revision(keys: impl Into<Keys>, op: CompareOp, revision: u64) -> Compare {
        Compare::number(keys.into(), "create_revision", op, revision)
    }

    /// Compares the revision that last modified the key.
    pub fn mod_revision(keys: impl Into<Keys>, op: CompareOp, revision: u64) -> Compare {
        Compare::number(keys.into(), "mod_revision", op, revision)
    }

    /// Compares the ID of the key's lease, which is 0 without a lease.
    pub fn lease(keys: impl Into<Keys>, op: CompareOp, lease: u64) -> Compare {
        Compare::number(keys.into(), "lease", op, lease)
    }

    fn number(keys: Keys, target: &'static str, op: CompareOp, number: u64) -> Compare {
        let operand = Operand::Number { target, number };
        Compare(Comparison { keys, op, operand })
    }
}

/// An operation of a transaction. An option that does not apply to the operation fails the request.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub struct Op(Operation);

impl Op {
    /// Sets a key.
    pub fn put(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Op {
        Op::put_shared(Bytes::copy_from_slice(key.as_ref()), Bytes::copy_from_slice(value.as_ref()))
    }

    /// Like [`put`](Op::put), without a copy of the value.
    #[doc(hidden)]
    pub fn put_shared(key: Bytes, value: Bytes) -> Op {
        Op::new(Kind::Put { key, value })
    }

    /// Reads a key, or the first 1,000 keys of a range.
    pub fn get(keys: impl Into<Keys>) -> Op {
        Op::new(Kind::Get(keys.into()))
    }

    /// Reads one page of a range. A transaction has no cursor, so [`ListOptions::after`] must be `None`.
    pub fn list(range: Range, options: &ListOptions) -> Op {
        let (kind, options) = (Kind::Get(range.into()), Options::of_list(options));
        Op(Operation { kind, options })
    }

    /// Deletes a key or a range.
    pub fn delete(keys: impl Into<Keys>) -> Op {
        Op::new(Kind::Delete(keys.into()))
    }

    /// Runs a nested transaction. Its comparisons use the state before the outer transaction.
    pub fn txn(txn: Txn) -> Op {
        Op::new(Kind::Txn(txn.0))
    }

    /// Attaches the key of a put to a lease.
    pub fn with_lease(mut self, lease: u64) -> Op {
        self.0.options.lease = Some(lease);
        self
    }

    /// Returns the previous values of a put or delete.
    pub fn with_prev(mut self) -> Op {
        self.0.options.prev = true;
        self
    }

    /// Makes a get read at a past revision.
    pub fn with_revision(mut self, revision: u64) -> Op {
        self.0.options.revision = Some(revision);
        self
    }

    fn new(kind: Kind) -> Op {
        let options = Options::default();
        Op(Operation { kind, options })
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

//! Parses the lists of a transaction. Each element is converted and counted at once, so a long list is rejected without being held.

use std::cell::Cell;
use std::fmt;
use std::marker::PhantomData;

use serde::de::{DeserializeSeed, Error, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};

use super::{compare, delete, get, put};
use crate::api::http::error::ApiError;
use crate::api::http::json::{Each, Object, invalid, parse_with};
use crate::api::{MAX_TXN_DEPTH, RequestError, Txn, TxnOp, TxnOpBody, check_txn_lengths, max_txn_elements};

/// Converts a body to a command. The `api` module checks and sets its other limits.
pub(in crate::api::http) fn parse(body: &[u8], max_txn_ops: usize) -> Result<Txn, ApiError> {
    let count = &Count {
        elements: Cell::new(0),
        max_txn_ops,
    };
    parse_with(body, TxnSeed { count, depth: 1 })?
}

/// The comparisons and operations of all levels. Those above the limit are only counted.
struct Count {
    elements: Cell<usize>,
    max_txn_ops: usize,
}

impl Count {
    fn push<T>(&self, list: &mut Vec<T>, element: T) {
        self.elements.set(self.elements.get() + 1);
        if self.elements.get() <= max_txn_elements(self.max_txn_ops) {
            list.push(element);
        }
    }

    /// Fails if an element was discarded. `lengths` are those of the outermost lists.
    fn check(&self, lengths: [usize; 3]) -> Result<(), ApiError> {
        let (elements, max) = (self.elements.get(), max_txn_elements(self.max_txn_ops));
        if elements <= max {
            return Ok(());
        }
        check_txn_lengths(lengths, self.max_txn_ops)?;
        Err(invalid(format!(
            "the transaction and its nested transactions have {elements} comparisons and operations, at most {max} are allowed: split it"
        )))
    }
}

/// Rejects a repeated field.
fn note_field<E: Error>(is_seen: &mut bool, name: &'static str) -> Result<(), E> {
    if std::mem::replace(is_seen, true) {
        return Err(E::duplicate_field(name));
    }
    Ok(())
}

#[derive(Clone, Copy, Deserialize)]
#[serde(field_identifier, rename_all = "lowercase")]
enum TxnField {
    Compare,
    Then,
    Else,
}

#[derive(Clone, Copy)]
struct TxnSeed<'a> {
    count: &'a Count,
    depth: usize,
}

impl<'de> DeserializeSeed<'de> for TxnSeed<'_> {
    type Value = Result<Txn, ApiError>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_map(self)
    }
}

impl<'de> Visitor<'de> for TxnSeed<'_> {
    type Value = Result<Txn, ApiError>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<Self::Value, A::Error> {
        let mut txn = Txn::default();
        let (mut seen, mut results) = ([false; 3], [Ok(0), Ok(0), Ok(0)]);
        while let Some(field) = fields.next_key::<TxnField>()? {
            let name = ["compare", "then", "else"][field as usize];
            note_field(&mut seen[field as usize], name)?;
            let branch = match field {
                TxnField::Then => &mut txn.then,
                TxnField::Else => &mut txn.or_else,
                TxnField::Compare => {
                    let take = |Object(element)| compare(element).map(|converted| self.count.push(&mut txn.compare, converted));
                    let element = PhantomData;
                    results[field as usize] = fields.next_value_seed(Each { name, element, take })?;
                    continue;
                }
            };
            let take = |body: Result<TxnOpBody, ApiError>| body.map(|body| self.count.push(branch, TxnOp { body: Some(body) }));
            let element = OperationSeed(self);
            results[field as usize] = fields.next_value_seed(Each { name, element, take })?;
        }
        Ok(self.finish(txn, results))
    }
}

impl TxnSeed<'_> {
    fn finish(self, mut txn: Txn, results: [Result<usize, ApiError>; 3]) -> Result<Txn, ApiError> {
        let [compare, then, or_else] = results;
        let lengths = [compare?, then?, or_else?];
        if self.depth > MAX_TXN_DEPTH {
            return Err(RequestError::TxnTooDeep { max: MAX_TXN_DEPTH }.into());
        }
        if self.depth == 1 {
            return self.count.check(lengths).map(|()| txn);
        }
        // The spare capacity of many short lists would exceed their content.
        txn.compare.shrink_to_fit();
        txn.then.shrink_to_fit();
        txn.or_else.shrink_to_fit();
        Ok(txn)
    }
}

/// A nested transaction, or `null` like each absent operation.
struct Nested<'a>(TxnSeed<'a>);

impl<'de> DeserializeSeed<'de> for Nested<'_> {
    type Value = Option<Result<Txn, ApiError>>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_option(self)
    }
}

impl<'de> Visitor<'de> for Nested<'_> {
    type Value = Option<Result<Txn, ApiError>>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_none<E>(self) -> Result<Self::Value, E> {
        Ok(None)
    }

    fn visit_some<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        let depth = self.0.depth + 1;
        TxnSeed { depth, ..self.0 }.deserialize(deserializer).map(Some)
    }
}

#[derive(Clone, Copy, Deserialize)]
#[serde(field_identifier, rename_all = "lowercase")]
enum OperationField {
    Put,
    Get,
    Delete,
    Txn,
}

/// An operation of this transaction. Exactly one field must be set.
#[derive(Clone, Copy)]
struct OperationSeed<'a>(TxnSeed<'a>);

impl<'de> DeserializeSeed<'de> for OperationSeed<'_> {
    type Value = Result<TxnOpBody, ApiError>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_map(self)
    }
}

impl<'de> Visitor<'de> for OperationSeed<'_> {
    type Value = Result<TxnOpBody, ApiError>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<Self::Value, A::Error> {
        let (mut seen, mut count, mut last) = ([false; 4], 0, None);
        while let Some(field) = fields.next_key::<OperationField>()? {
            let name = ["put", "get", "delete", "txn"][field as usize];
            note_field(&mut seen[field as usize], name)?;
            let operation = match field {
                OperationField::Put => convert(fields.next_value()?, put, TxnOpBody::Put),
                OperationField::Get => convert(fields.next_value()?, get, TxnOpBody::Get),
                OperationField::Delete => convert(fields.next_value()?, delete, TxnOpBody::Delete),
                OperationField::Txn => fields.next_value_seed(Nested(self.0))?.map(|txn| txn.map(TxnOpBody::Txn)),
            };
            if let Some(operation) = operation {
                count += 1;
                last = Some(operation.map_err(|error| error.within(name)));
            }
        }
        Ok(match last {
            Some(operation) if count == 1 => operation,
            Some(_) | None => Err(invalid("exactly one of `put`, `get`, `delete` and `txn` is required")),
        })
    }
}

fn convert<J, T>(
    json: Option<Object<J>>,
    check: impl FnOnce(J) -> Result<T, ApiError>,
    body: impl FnOnce(T) -> TxnOpBody,
) -> Option<Result<TxnOpBody, ApiError>> {
    json.map(|Object(json)| check(json).map(body))
}

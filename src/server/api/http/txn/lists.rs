//! Parses the lists of a transaction. Each element is converted and counted at once, so a long list is rejected without being held.

use std::cell::Cell;
use std::fmt;
use std::marker::PhantomData;

use serde::de::{DeserializeSeed, Error, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};

use super::{compare, delete, get, put};
use crate::api::http::error::ApiError;
use crate::api::http::json::{Each, Object, invalid, parse_with};
use crate::api::{MAX_TXN_DEPTH, RequestError, Txn, TxnLengths, TxnOp, TxnOpBody, max_unchecked_elements};

/// Converts a body to a command. The `api` module checks and sets the limits of a command that was small enough to be held.
pub(in crate::api::http) fn parse(body: &[u8], max_txn_ops: usize) -> Result<Txn, ApiError> {
    let pass = Pass::holding(max_unchecked_elements(body.len(), max_txn_ops));
    let (txn, lengths) = parse_with(body, TxnSeed { pass: &pass, depth: 1 })??;
    if pass.is_complete() {
        return Ok(txn);
    }
    drop(txn);
    lengths.check(max_txn_ops)?;
    let pass = Pass::holding(usize::MAX);
    Ok(parse_with(body, TxnSeed { pass: &pass, depth: 1 })??.0)
}

/// One pass through the body. It discards the elements above its bound.
struct Pass {
    elements: Cell<usize>,
    max_elements: usize,
}

impl Pass {
    fn holding(max_elements: usize) -> Pass {
        let elements = Cell::new(0);
        Pass { elements, max_elements }
    }

    fn push<T>(&self, list: &mut Vec<T>, element: T) {
        self.elements.set(self.elements.get() + 1);
        if self.is_complete() {
            list.push(element);
        }
    }

    fn is_complete(&self) -> bool {
        self.elements.get() <= self.max_elements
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
    pass: &'a Pass,
    depth: usize,
}

impl<'de> DeserializeSeed<'de> for TxnSeed<'_> {
    type Value = Result<(Txn, TxnLengths), ApiError>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_map(self)
    }
}

impl<'de> Visitor<'de> for TxnSeed<'_> {
    type Value = Result<(Txn, TxnLengths), ApiError>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<Self::Value, A::Error> {
        let (mut txn, mut lengths) = (Txn::default(), TxnLengths::default());
        let (mut seen, mut results) = ([false; 3], [Ok(0), Ok(0), Ok(0)]);
        while let Some(field) = fields.next_key::<TxnField>()? {
            let name = ["compare", "then", "else"][field as usize];
            note_field(&mut seen[field as usize], name)?;
            let branch = match field {
                TxnField::Then => &mut txn.then,
                TxnField::Else => &mut txn.or_else,
                TxnField::Compare => {
                    let take = |Object(element)| compare(element).map(|converted| self.pass.push(&mut txn.compare, converted));
                    let element = PhantomData;
                    results[field as usize] = fields.next_value_seed(Each { name, element, take })?;
                    continue;
                }
            };
            let take = |operation: Result<Operation, ApiError>| {
                let Operation { body, nested } = operation?;
                if let Some(nested) = nested {
                    lengths.add_nested(nested);
                }
                self.pass.push(branch, TxnOp { body: Some(body) });
                Ok(())
            };
            let element = OperationSeed(self);
            results[field as usize] = fields.next_value_seed(Each { name, element, take })?;
        }
        Ok(self.finish(txn, lengths, results))
    }
}

impl TxnSeed<'_> {
    fn finish(self, mut txn: Txn, mut lengths: TxnLengths, results: [Result<usize, ApiError>; 3]) -> Result<(Txn, TxnLengths), ApiError> {
        let [compare, then, or_else] = results;
        (lengths.compare, lengths.then, lengths.or_else) = (compare?, then?, or_else?);
        if self.depth > MAX_TXN_DEPTH {
            return Err(RequestError::TxnTooDeep { max: MAX_TXN_DEPTH }.into());
        }
        // The spare capacity of many short lists would exceed their content.
        if self.depth > 1 {
            txn.compare.shrink_to_fit();
            txn.then.shrink_to_fit();
            txn.or_else.shrink_to_fit();
        }
        Ok((txn, lengths))
    }
}

/// A nested transaction, or `null` like each absent operation.
struct Nested<'a>(TxnSeed<'a>);

impl<'de> DeserializeSeed<'de> for Nested<'_> {
    type Value = Option<Result<(Txn, TxnLengths), ApiError>>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_option(self)
    }
}

impl<'de> Visitor<'de> for Nested<'_> {
    type Value = Option<Result<(Txn, TxnLengths), ApiError>>;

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

struct Operation {
    body: TxnOpBody,
    nested: Option<TxnLengths>,
}

impl Operation {
    fn of(body: TxnOpBody) -> Operation {
        Operation { body, nested: None }
    }

    fn nested((txn, lengths): (Txn, TxnLengths)) -> Operation {
        Operation {
            body: TxnOpBody::Txn(txn),
            nested: Some(lengths),
        }
    }
}

/// An operation of this transaction. Exactly one field must be set.
#[derive(Clone, Copy)]
struct OperationSeed<'a>(TxnSeed<'a>);

impl<'de> DeserializeSeed<'de> for OperationSeed<'_> {
    type Value = Result<Operation, ApiError>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_map(self)
    }
}

impl<'de> Visitor<'de> for OperationSeed<'_> {
    type Value = Result<Operation, ApiError>;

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
                OperationField::Txn => fields.next_value_seed(Nested(self.0))?.map(|txn| txn.map(Operation::nested)),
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
) -> Option<Result<Operation, ApiError>> {
    json.map(|Object(json)| check(json).map(body).map(Operation::of))
}

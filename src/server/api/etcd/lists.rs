//! Checks the lists of a request before it is decoded, because an element of two bytes can take a hundred times that in memory.
//!
//! The filters of a watch need no check: each takes four bytes, and its message has at most 64 KiB.

use bytes::Bytes;
use metcd_setup::config::Config;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

use super::message::decode;
use super::status::Status;
use super::{error, txn};
use crate::api::{MAX_TXN_DEPTH, RequestError, TxnLengths, max_unchecked_elements};

/// The most peer URLs of a member, and the most filters in the JSON of a watch.
pub(super) const MAX_SCALARS: usize = 1024;

/// The fields of `TxnRequest`, and the field of `RequestOp` for a nested transaction.
const COMPARE: u32 = 1;
const SUCCESS: u32 = 2;
const FAILURE: u32 = 3;
const REQUEST_TXN: u32 = 4;

/// Checks the request of the method `name`.
pub(super) fn check(name: &str, message: &Bytes, config: &Config) -> Result<(), Status> {
    match name {
        "etcdserverpb.KV/Txn" => check_txn(message, config.limits.max_txn_ops, config.etcd.max_request_bytes),
        "etcdserverpb.Cluster/MemberAdd" | "etcdserverpb.Cluster/MemberUpdate" if fields(message).count() > MAX_SCALARS => {
            Err(error::invalid("given member URLs are invalid"))
        }
        _ => Ok(()),
    }
}

/// Rejects a transaction with many elements if it is invalid. The handler checks the others, in the order of etcd.
pub(super) fn check_txn(message: &Bytes, max_txn_ops: usize, max_bytes: u64) -> Result<(), Status> {
    let max_unchecked = max_unchecked_elements(message.len(), max_txn_ops);
    // Each element takes at least two bytes.
    if message.len() / 2 <= max_unchecked {
        return Ok(());
    }
    let (mut lengths, mut elements) = (TxnLengths::default(), 0);
    walk(message, 1, &mut lengths, &mut |_| {
        elements += 1;
        Ok(())
    })?;
    if elements <= max_unchecked {
        return Ok(());
    }
    lengths.check(max_txn_ops).map_err(error::of)?;
    walk(message, 1, &mut TxnLengths::default(), &mut |element| match element {
        Element::Compare(compare) => txn::compare(decode(message.slice_ref(compare))?).map(drop),
        Element::Operation(operation) => txn::operation(decode(message.slice_ref(operation))?, 0).map(drop),
        Element::Txn => Ok(()),
    })?;
    if message.len() as u64 > max_bytes {
        return Err(error::invalid("request is too large"));
    }
    Ok(())
}

/// Returns the objects of a transaction for [`Api::txn_turn`](crate::api::Api::txn_turn).
pub(super) fn count_objects(message: &[u8]) -> usize {
    let mut objects = 0;
    // The decoder reports a malformed message.
    let _ = walk(message, 1, &mut TxnLengths::default(), &mut |element| {
        objects += if let Element::Compare(_) = element { 1 } else { 2 };
        Ok(())
    });
    objects
}

enum Element<'a> {
    Compare(&'a [u8]),
    Operation(&'a [u8]),
    /// Follows the elements of the nested transaction.
    Txn,
}

/// Visits the elements of a transaction, and adds them to `lengths`.
fn walk(
    txn: &[u8],
    depth: usize,
    lengths: &mut TxnLengths,
    visit: &mut dyn FnMut(Element<'_>) -> Result<(), Status>,
) -> Result<(), Status> {
    if depth > MAX_TXN_DEPTH {
        return Err(error::of(RequestError::TxnTooDeep { max: MAX_TXN_DEPTH }));
    }
    for field in fields(txn) {
        let (number, content) = field?;
        match number {
            COMPARE => {
                lengths.compare += 1;
                visit(Element::Compare(content))?;
                continue;
            }
            SUCCESS => lengths.then += 1,
            FAILURE => lengths.or_else += 1,
            _ => continue,
        }
        // Protobuf merges the repetitions of a message.
        let mut nested = None;
        for field in fields(content) {
            if let (REQUEST_TXN, part) = field? {
                walk(part, depth + 1, nested.get_or_insert_default(), visit)?;
            }
        }
        match nested {
            Some(nested) => {
                lengths.add_nested(nested);
                visit(Element::Txn)?;
            }
            None => visit(Element::Operation(content))?,
        }
    }
    Ok(())
}

/// Returns the number and the content of each field that has a length, and an error for a malformed field. The decoder would read a field
/// that exceeds its message completely before it fails.
fn fields(mut message: &[u8]) -> impl Iterator<Item = Result<(u32, &[u8]), Status>> {
    std::iter::from_fn(move || {
        while !message.is_empty() {
            match take_field(&mut message) {
                Some((number, Some(content))) => return Some(Ok((number, content))),
                Some((_, None)) => {}
                None => {
                    message = &[];
                    return Some(Err(Status::internal(
                        "cannot decode the request: a field is truncated or malformed",
                    )));
                }
            }
        }
        None
    })
}

/// Returns the number of the first field, and its content if it has a length.
fn take_field<'a>(message: &mut &'a [u8]) -> Option<(u32, Option<&'a [u8]>)> {
    let (number, wire_type) = decode_key(message).ok()?;
    if wire_type != WireType::LengthDelimited {
        skip_field(wire_type, number, message, DecodeContext::default()).ok()?;
        return Some((number, None));
    }
    let length = usize::try_from(decode_varint(message).ok()?).ok()?;
    Some((number, Some(message.split_off(..length)?)))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use prost_reflect::Kind;

    #[test]
    fn each_list_in_a_request_is_known() {
        let descriptions = super::super::json::descriptions();
        let methods = descriptions.services().flat_map(|service| service.methods().collect::<Vec<_>>());
        let mut pending = Vec::from_iter(methods.map(|method| method.input()));
        let (mut seen, mut lists) = (BTreeSet::new(), BTreeSet::new());
        while let Some(message) = pending.pop() {
            for field in message.fields().filter(|field| seen.insert(field.full_name().to_owned())) {
                if field.is_list() || field.is_map() {
                    lists.insert(format!("{}.{}", message.name(), field.name()));
                }
                if let Kind::Message(inner) = field.kind() {
                    pending.push(inner);
                }
            }
        }
        let known = "MemberAddRequest.peerURLs MemberUpdateRequest.peerURLs TxnRequest.compare TxnRequest.failure TxnRequest.success \
                     WatchCreateRequest.filters";
        assert_eq!(Vec::from_iter(lists).join(" "), known);
    }
}

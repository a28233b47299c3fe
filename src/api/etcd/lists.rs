//! Checks the lists of a request before it is decoded, because an element of two bytes can take a hundred times that in memory.
//!
//! The filters of a watch need no check: each takes four bytes, and its message has at most 64 KiB.

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

use super::error;
use super::status::Status;
use crate::api::{MAX_TXN_DEPTH, max_txn_elements};
use crate::config::Config;

/// The most peer URLs of a member, and the most filters in the JSON of a watch.
pub(super) const MAX_SCALARS: usize = 1024;

/// The fields of `TxnRequest`, and the field of `RequestOp` for a nested transaction.
const COMPARE: u32 = 1;
const SUCCESS: u32 = 2;
const FAILURE: u32 = 3;
const REQUEST_TXN: u32 = 4;

/// Checks the request of the method `name`.
pub(super) fn check(name: &str, message: &[u8], config: &Config) -> Result<(), Status> {
    match name {
        "etcdserverpb.KV/Txn" => {
            let mut left = max_txn_elements(config.limits.max_txn_ops);
            // Each element takes at least two bytes.
            if message.len() / 2 <= left {
                return Ok(());
            }
            count_txn(message, 1, &mut left)
        }
        "etcdserverpb.Cluster/MemberAdd" | "etcdserverpb.Cluster/MemberUpdate" if fields(message).count() > MAX_SCALARS => {
            Err(error::invalid("given member URLs are invalid"))
        }
        _ => Ok(()),
    }
}

/// Subtracts the comparisons and operations of all levels from `left`. The handler checks the other limits, in the order of etcd.
pub(super) fn count_txn(txn: &[u8], depth: usize, left: &mut usize) -> Result<(), Status> {
    let too_many = || error::invalid("too many operations in txn request");
    if depth > MAX_TXN_DEPTH {
        return Err(too_many());
    }
    for field in fields(txn) {
        let (number, element) = field?;
        if matches!(number, COMPARE | SUCCESS | FAILURE) {
            *left = left.checked_sub(1).ok_or_else(too_many)?;
        }
        if matches!(number, SUCCESS | FAILURE) {
            // Protobuf merges the repetitions of a message.
            for field in fields(element) {
                if let (REQUEST_TXN, nested) = field? {
                    count_txn(nested, depth + 1, left)?;
                }
            }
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

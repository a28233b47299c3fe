//! See [`crate::fuzzing`].

#![cfg(any(feature = "fuzzing", debug_assertions))]

use std::sync::LazyLock;

use bytes::Bytes;
use metcd_storage::etcd_proto::etcdserverpb::TxnRequest;
use prost::Message as _;
use prost_reflect::{DeserializeOptions, DynamicMessage, MessageDescriptor};

use super::json::scanner::Scanner;
use super::json::{codec, descriptions};
use super::message::{FRAME_HEAD, decode};
use super::{lists, range, txn, watch, write};
use crate::api::{MAX_TXN_DEPTH, Txn, TxnOp, TxnOpBody};

static MESSAGES: LazyLock<Vec<MessageDescriptor>> = LazyLock::new(|| {
    let descriptions = descriptions();
    let calls = descriptions
        .services()
        .flat_map(|service| service.methods().collect::<Vec<_>>())
        .map(|method| method.input());
    calls.collect()
});

/// Decodes the input as a protobuf request and as a JSON request. For JSON, the first byte selects the message type.
pub(crate) fn messages(data: &[u8]) {
    scan(data);
    parse(&Bytes::copy_from_slice(data));
    let Some((&which, json)) = data.split_first() else { return };
    let descriptor = &MESSAGES[usize::from(which) % MESSAGES.len()];
    let Ok(message) = codec::read(descriptor, json) else { return };
    let options = DeserializeOptions::new().deny_unknown_fields(false);
    let whole = DynamicMessage::deserialize_with_options(descriptor.clone(), &mut serde_json::Deserializer::from_slice(json), &options);
    if !json.trim_ascii().is_empty() {
        assert_eq!(whole.ok().map(|whole| whole.encode_to_vec()).as_deref(), Some(&message[..]));
    }
    parse(&message);
    let frame = [&[0; FRAME_HEAD], &message[..]].concat();
    let written = codec::write(descriptor.clone(), frame.into());
    let again = written.and_then(|json| codec::read(descriptor, &json));
    assert_eq!(again, Ok(message), "the JSON round trip changed the message");
}

/// Checks that the scanner finds the same end as the parser when it gets one byte at a time.
fn scan(data: &[u8]) {
    let mut scanner = Scanner::default();
    let end = (0..=data.len()).find_map(|length| scanner.find_end(&data[..length]));
    let mut documents = serde_json::Deserializer::from_slice(data).into_iter::<serde::de::IgnoredAny>();
    if data.starts_with(b"{") && matches!(documents.next(), Some(Ok(_))) {
        assert_eq!(end, Some(documents.byte_offset()));
    }
}

/// Runs all request conversions. They must not panic.
fn parse(message: &Bytes) {
    let _ = decode(message.clone()).map(range::query);
    let _ = decode(message.clone()).map(write::put);
    let _ = decode(message.clone()).map(write::delete);
    for max in [1, 3, 128] {
        let checked = lists::check_txn(message, max, u64::MAX);
        // Protobuf lets a field replace an earlier one, which the check still counts. No encoder does that.
        if let Ok(request) = decode::<TxnRequest>(message.clone())
            && request.encode_to_vec() == *message
            && txn::txn(request, max).is_ok_and(|txn| depth_of(&txn) <= MAX_TXN_DEPTH)
        {
            assert_eq!(checked, Ok(()), "a valid transaction was rejected");
        }
    }
    let _ = decode(message.clone()).map(watch::filter);
}

fn depth_of(txn: &Txn) -> usize {
    let nested = |op: &TxnOp| {
        if let Some(TxnOpBody::Txn(txn)) = &op.body {
            depth_of(txn)
        } else {
            0
        }
    };
    1 + txn.then.iter().chain(&txn.or_else).map(nested).max().unwrap_or(0)
}

//! Fuzzing entry points, see [`crate::fuzzing`].

#![cfg(any(feature = "fuzzing", debug_assertions))]

use bytes::Bytes;
use http::HeaderMap;
use metcd_core::consensus::fuzzing::{OWN, PEERS};
use raft::eraftpb::Message;

use super::duplex::{Frame, Frames};
use super::wire::{self, Addressing};
use super::{checksum, validate};

/// Returns the messages of a body that pass validation, after rewriting their sender and receiver to valid IDs.
pub(crate) fn received(body: &[u8]) -> Vec<Message> {
    frames(body);
    let body = Bytes::copy_from_slice(body);
    let first = wire::decode_first(&body, 1 << 20);
    let Ok(messages) = wire::decode_batch(&body) else {
        return Vec::new();
    };
    if let (Some(message), Ok(Some((first, _)))) = (messages.first(), first) {
        assert_eq!(*message, first, "single and batch decoding must agree");
    }
    encode_again(&messages);
    let mut admitted = Vec::new();
    for mut message in messages {
        let (from, to) = (message.from, message.to);
        // Checks only for panics.
        let _ = validate::check_snapshot(&message, from, to);
        message.from = PEERS[(from % 2) as usize];
        message.to = OWN;
        if validate::check(&message, message.from, OWN).is_ok() {
            admitted.push(message);
        }
    }
    admitted
}

/// Checks that the frames of a duplex request are a prefix of its body. A fuzzer cannot guess checksums, so the first frame is valid.
fn frames(input: &[u8]) {
    let valid = Frame {
        body: Bytes::copy_from_slice(input),
        ..Frame::default()
    };
    let body = [&valid.encode()[..], input].concat();
    let mut frames = Frames::new(input.len());
    let mut again = Vec::new();
    'request: for chunk in body.chunks(1 + input.len() % 31) {
        frames.push(Bytes::copy_from_slice(chunk));
        while let Some(frame) = frames.pop().transpose() {
            let Ok(frame) = frame else { break 'request };
            again.extend_from_slice(&frame.encode());
        }
    }
    assert!(again.len() > input.len() && body.starts_with(&again));
}

fn encode_again(messages: &[Message]) {
    let mut bytes = Vec::new();
    for message in messages {
        assert_eq!(wire::encode_into(&mut bytes, message), Ok(()));
    }
    // Compare as text: if a nested message occurs twice, the decoder keeps an empty table of unknown fields, which differs from no table.
    let text = |messages: &[Message]| format!("{messages:?}");
    assert_eq!(wire::decode_batch(&bytes.into()).as_deref().map(text), Ok(text(messages)));
}

/// Checks that parsed peer headers survive a round trip.
pub(crate) fn headers(headers: &HeaderMap) {
    if let Some(addressing) = Addressing::parse(headers) {
        let again = HeaderMap::from_iter([(wire::PEER, addressing.header())]);
        // The sender's URL is in a separate header.
        let named = |it: &Addressing| (it.cluster_id, it.from, it.incarnation, it.to);
        assert_eq!(Addressing::parse(&again).as_ref().map(named), Some(named(&addressing)));
    }
    // Checks only for panics.
    let _ = checksum::verify_body(headers, b"");
    let mut sent = headers.clone();
    checksum::add_for_headers(&mut sent);
    assert_eq!(checksum::verify_headers(&sent), Ok(()));
}

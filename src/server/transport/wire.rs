//! Wire format of `POST /raft`: length-delimited protobuf messages, and headers that identify the sender.
//!
//! The decoder is safe for arbitrary input. [`scan`] checks the framing before the protobuf library parses a message. Each length must fit
//! the input, because the library allocates first. Groups are rejected, because the schema has none. Entries and unknown fields are
//! limited, because they need far more space in memory than on the wire.

use std::sync::Arc;
use std::time::Duration;

use axum::http::{HeaderMap, HeaderName, HeaderValue};
use bytes::Bytes;
use protobuf::{CodedOutputStream, Message as _};
use raft::eraftpb::Message;

use super::{Identity, SenderIdentity, checksum};

/// Cluster ID, sender, incarnation and receiver. They share one header to reduce the cost per request.
pub(super) const PEER: HeaderName = HeaderName::from_static("metcd-peer");
/// The sender's advertised URL. It is a separate header so that releases without it can still parse [`PEER`].
pub(super) const PEER_URL: HeaderName = HeaderName::from_static("metcd-peer-url");
/// The receiver's latest boot ID known to the sender. Omitted if unknown.
pub(super) const RECEIVER_BOOT: HeaderName = HeaderName::from_static("metcd-receiver-boot");
/// ID of the responding member, for diagnostics.
pub(super) const MEMBER: HeaderName = HeaderName::from_static("metcd-member");
/// Response header: milliseconds for which the responder has been unable to reach the requester. Omitted on a healthy link.
pub(super) const UNREACHED_MS: HeaderName = HeaderName::from_static("metcd-unreached-ms");
/// Marks a request of the append stream. Its value has no meaning.
pub(super) const STREAM: HeaderName = HeaderName::from_static("metcd-stream");
/// Estimated size of a snapshot.
pub(super) const SNAPSHOT_BYTES: HeaderName = HeaderName::from_static("metcd-snapshot-bytes-estimate");
/// Timeout of a relayed request in milliseconds.
pub(super) const DEADLINE_MS: HeaderName = HeaderName::from_static("metcd-deadline-ms");

/// Maximum number of entries per body. Even an empty entry needs about 150 bytes of memory.
const MAX_ENTRIES: usize = 1 << 18;
/// Maximum number of messages per body.
const MAX_MESSAGES: usize = 1 << 16;
/// Maximum number of unknown fields per body. Newer releases can add fields.
const MAX_UNKNOWN_FIELDS: usize = 1 << 16;

pub(super) const FIRST_START_PATH: &str = "raft/first-start";

/// Sender and intended receiver of a request. It owns its data, so that a duplex request parses it once for all batches.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Addressing {
    pub(super) cluster_id: u64,
    pub(super) from: u64,
    pub(super) incarnation: u64,
    peer_url: Option<Arc<str>>,
    /// 0 matches any member.
    pub(super) to: u64,
}

/// Returns the headers of every request from `own` to `to`.
pub(super) fn own_headers(own: &Identity, to: u64) -> HeaderMap {
    let addressing = Addressing::new(own, to);
    let mut headers = HeaderMap::from_iter([(PEER, addressing.header())]);
    if let Ok(url) = HeaderValue::from_str(&own.peer_url) {
        headers.insert(PEER_URL, url);
    }
    headers
}

/// Parses a header with a number. Returns `None` if the header is missing or invalid.
pub(super) fn number(headers: &HeaderMap, name: HeaderName) -> Option<u64> {
    headers.get(name)?.to_str().ok()?.parse().ok()
}

/// Parses [`UNREACHED_MS`].
pub(super) fn unreached(headers: &HeaderMap) -> Option<Duration> {
    number(headers, UNREACHED_MS).map(Duration::from_millis)
}

impl Addressing {
    fn new(own: &Identity, to: u64) -> Addressing {
        Addressing {
            cluster_id: own.cluster_id,
            from: own.member,
            incarnation: own.incarnation,
            peer_url: Some(own.peer_url.clone()),
            to,
        }
    }

    pub(super) fn sender(&self) -> SenderIdentity<'_> {
        SenderIdentity {
            cluster_id: self.cluster_id,
            member: self.from,
            incarnation: self.incarnation,
            peer_url: self.peer_url.as_deref(),
        }
    }

    pub(super) fn header(&self) -> HeaderValue {
        let text = format!(
            "cluster={:016x};from={};incarnation={:016x};to={}",
            self.cluster_id, self.from, self.incarnation, self.to
        );
        // Hexadecimal and decimal digits are always a valid header value.
        HeaderValue::try_from(text).unwrap_or(HeaderValue::from_static(""))
    }

    /// Returns `None` if the headers are missing, malformed or corrupted.
    pub(super) fn parse(headers: &HeaderMap) -> Option<Addressing> {
        checksum::verify_headers(headers).ok()?;
        let text = headers.get(PEER)?.to_str().ok()?;
        let mut parts = text.split(';');
        let mut part = |name: &str| parts.next()?.strip_prefix(name)?.strip_prefix('=');
        let hex = |text: &str| u64::from_str_radix(text, 16).ok();
        let addressing = Addressing {
            cluster_id: hex(part("cluster")?)?,
            from: part("from")?.parse().ok()?,
            incarnation: hex(part("incarnation")?)?,
            peer_url: headers.get(PEER_URL).and_then(|url| url.to_str().ok()).map(Arc::from),
            to: part("to")?.parse().ok()?,
        };
        parts.next().is_none().then_some(addressing)
    }
}

/// An encoding or decoding error.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(crate) struct WireError(pub String);

/// Appends `message` with a length prefix. [`protobuf`] computes the exact size before writing.
pub(super) fn encode_into(buffer: &mut Vec<u8>, message: &Message) -> Result<(), WireError> {
    let size = message.compute_size();
    buffer.reserve(size as usize + 5);
    let mut out = CodedOutputStream::vec(buffer);
    out.write_raw_varint32(size)
        .and_then(|()| message.write_to_with_cached_sizes(&mut out))
        .and_then(|()| out.flush())
        .map_err(|err| WireError(err.to_string()))
}

/// Decodes all messages of a body. The entries reference `body`, so its buffer should hold no other data.
pub(super) fn decode_batch(body: &Bytes) -> Result<Vec<Message>, WireError> {
    let mut budget = Budget::default();
    let mut messages = Vec::new();
    let mut at = 0;
    while at < body.len() {
        let (message, next) = decode_one(body, at, &mut budget)?;
        if messages.len() == MAX_MESSAGES {
            return Err(WireError(format!("more than {MAX_MESSAGES} messages")));
        }
        messages.push(message);
        at = next;
    }
    Ok(messages)
}

/// Decodes the first message of a body and returns the offset after it. Returns `Ok(None)` if the message is incomplete.
pub(super) fn decode_first(body: &Bytes, max_bytes: usize) -> Result<Option<(Message, usize)>, WireError> {
    let mut cursor = Cursor { bytes: body, at: 0 };
    let Some(length) = cursor.varint() else {
        return if body.len() < 10 { Ok(None) } else { Err(truncated()) };
    };
    if length > max_bytes as u64 {
        return Err(WireError(format!("a message of {length} bytes, more than {max_bytes}")));
    }
    if cursor.take(length).is_none() {
        return Ok(None);
    }
    decode_one(body, 0, &mut Budget::default()).map(Some)
}

fn decode_one(body: &Bytes, at: usize, budget: &mut Budget) -> Result<(Message, usize), WireError> {
    let mut cursor = Cursor { bytes: body, at };
    let length = cursor.varint().ok_or_else(truncated)?;
    let begin = cursor.at;
    let bytes = cursor.take(length).ok_or_else(truncated)?;
    scan(bytes, Level::Message, budget)?;
    let message = Message::parse_from_carllerche_bytes(&body.slice(begin..cursor.at)).map_err(|err| WireError(err.to_string()))?;
    Ok((message, cursor.at))
}

fn truncated() -> WireError {
    WireError("a message is truncated".into())
}

/// Remaining limits for one body.
struct Budget {
    entries: usize,
    unknown: usize,
}

impl Default for Budget {
    fn default() -> Self {
        Budget {
            entries: MAX_ENTRIES,
            unknown: MAX_UNKNOWN_FIELDS,
        }
    }
}

/// Nested message types of the Raft schema.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Level {
    Message,
    Entry,
    Snapshot,
    Metadata,
    ConfState,
}

impl Level {
    /// The level of a nested message in `field`.
    fn nested(self, field: u64) -> Option<Level> {
        match (self, field) {
            (Level::Message, 7) => Some(Level::Entry),
            (Level::Message, 9) => Some(Level::Snapshot),
            (Level::Snapshot, 2) => Some(Level::Metadata),
            (Level::Metadata, 1) => Some(Level::ConfState),
            _ => None,
        }
    }

    /// The highest field number this build knows.
    fn last_field(self) -> u64 {
        match self {
            Level::Message => 16,
            Level::Entry => 6,
            Level::Snapshot => 2,
            Level::Metadata => 3,
            Level::ConfState => 5,
        }
    }
}

/// Checks the framing of one message. Recursion is bounded by the schema.
fn scan(bytes: &[u8], level: Level, budget: &mut Budget) -> Result<(), WireError> {
    let mut cursor = Cursor { bytes, at: 0 };
    while cursor.at < bytes.len() {
        let tag = cursor.varint().ok_or_else(truncated)?;
        let (field, wire_type) = (tag >> 3, tag & 7);
        if field > level.last_field() {
            budget.unknown = budget
                .unknown
                .checked_sub(1)
                .ok_or_else(|| WireError("too many unknown fields".into()))?;
        }
        match wire_type {
            0 => drop(cursor.varint().ok_or_else(truncated)?),
            1 => drop(cursor.take(8).ok_or_else(truncated)?),
            5 => drop(cursor.take(4).ok_or_else(truncated)?),
            2 => {
                let length = cursor.varint().ok_or_else(truncated)?;
                let inner = cursor.take(length).ok_or_else(truncated)?;
                if let Some(nested) = level.nested(field) {
                    if nested == Level::Entry {
                        budget.entries = budget.entries.checked_sub(1).ok_or_else(|| WireError("too many entries".into()))?;
                    }
                    scan(inner, nested, budget)?;
                }
            }
            _ => return Err(WireError(format!("wire type {wire_type}"))),
        }
    }
    Ok(())
}

/// A bounds-checked reader for protobuf framing.
struct Cursor<'a> {
    bytes: &'a [u8],
    at: usize,
}

impl<'a> Cursor<'a> {
    fn varint(&mut self) -> Option<u64> {
        let mut value = 0u64;
        for shift in (0..64).step_by(7) {
            let byte = *self.bytes.get(self.at)?;
            self.at += 1;
            value |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Some(value);
            }
        }
        None
    }

    fn take(&mut self, length: u64) -> Option<&'a [u8]> {
        let end = self.at.checked_add(usize::try_from(length).ok()?)?;
        let taken = self.bytes.get(self.at..end)?;
        self.at = end;
        Some(taken)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use raft::eraftpb::{Entry, MessageType};

    use super::*;

    fn message(index: u64, entries: usize) -> Message {
        let mut message = Message {
            from: 1,
            to: 2,
            term: 3,
            index,
            log_term: 3,
            ..Message::default()
        };
        message.set_msg_type(MessageType::MsgAppend);
        let entry = |i| Entry {
            index: index + 1 + i as u64,
            term: 3,
            data: vec![i as u8; 40].into(),
            context: vec![9; 8].into(),
            ..Entry::default()
        };
        message.set_entries((0..entries).map(entry).collect::<Vec<_>>().into());
        message
    }

    fn batch(messages: &[Message]) -> Bytes {
        let mut buffer = Vec::new();
        for message in messages {
            encode_into(&mut buffer, message).expect("encodes");
        }
        buffer.into()
    }

    #[test]
    fn batch_round_trips() {
        let messages = [message(5, 3), message(8, 0), message(8, 1)];
        assert_eq!(decode_batch(&batch(&messages)), Ok(messages.to_vec()));
        assert_eq!(decode_batch(&Bytes::new()), Ok(vec![]));
    }

    #[test]
    fn groups_are_rejected() {
        // A length prefix followed by 1 MiB of start-group tags.
        let body = [&[0x80, 0x80, 0x40][..], &[0x0b; 1 << 20]].concat();
        assert_eq!(decode_batch(&body.into()), Err(WireError("wire type 3".into())));
    }

    #[test]
    fn too_many_entries_are_rejected() {
        // An empty entry is two bytes on the wire.
        let inner = [0x3a, 0].repeat(MAX_ENTRIES + 1);
        assert_eq!(inner.len(), 2 + (0x20 << 14), "the length prefix must match");
        let body = [&[0x82, 0x80, 0x20][..], &inner].concat();
        assert_eq!(decode_batch(&body.into()), Err(WireError("too many entries".into())));
    }

    #[test]
    fn first_message_is_decoded_as_soon_as_it_is_complete() {
        let whole = batch(&[message(5, 2)]);
        for cut in 0..whole.len() {
            assert_eq!(decode_first(&whole.slice(..cut), 1 << 20), Ok(None), "cut at {cut}");
        }
        let followed: Bytes = [&whole[..], b"rest"].concat().into();
        assert_eq!(decode_first(&followed, 1 << 20), Ok(Some((message(5, 2), whole.len()))));
        assert!(decode_first(&followed, 10).is_err());
    }

    #[test]
    fn headers_round_trip() {
        let own = Identity {
            cluster_id: 0xfeed,
            member: 3,
            incarnation: u64::MAX,
            boot: 4,
            peer_url: "http://[::1]:6380".into(),
        };
        let mut headers = own_headers(&own, 2);
        checksum::add_for_headers(&mut headers);
        assert_eq!(Addressing::parse(&headers), Some(Addressing::new(&own, 2)));
        for name in [PEER, PEER_URL, RECEIVER_BOOT, UNREACHED_MS, SNAPSHOT_BYTES, DEADLINE_MS] {
            let mut corrupted = headers.clone();
            corrupted.insert(&name, Addressing::new(&own, 3).header());
            assert_eq!(Addressing::parse(&corrupted), None, "{name}");
        }
        assert_eq!(Addressing::parse(&HeaderMap::new()), None);
    }

    proptest! {
        #[test]
        fn rule_27_no_bytes_panic_the_decoder(bytes in proptest::collection::vec(any::<u8>(), 0..400)) {
            let _ = decode_batch(&Bytes::from(bytes.clone()));
            let _ = decode_first(&Bytes::from(bytes), 1 << 20);
        }

        #[test]
        fn rule_27_no_flipped_bits_panic_the_decoder(flips in proptest::collection::vec((any::<prop::sample::Index>(), 0u8..8), 1..6)) {
            let mut bytes = batch(&[message(5, 3), message(8, 2)]).to_vec();
            for (at, bit) in flips {
                let at = at.index(bytes.len());
                bytes[at] ^= 1 << bit;
            }
            if let Ok(messages) = decode_batch(&bytes.into()) {
                for message in &messages {
                    let _ = super::super::validate::check(message, 1, 2);
                }
            }
        }

        #[test]
        fn rule_27_no_header_panics_the_parser(text in "[ -~]{0,80}") {
            if let Ok(value) = HeaderValue::try_from(text) {
                let headers = HeaderMap::from_iter([(PEER, value)]);
                let _ = Addressing::parse(&headers);
            }
        }
    }
}

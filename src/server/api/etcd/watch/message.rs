//! Encodes events as watch responses, in fragments if the client requests them.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use metcd_storage::etcd_proto::etcdserverpb::WatchResponse;
use metcd_storage::etcd_proto::mvccpb::Event;
use metcd_storage::etcd_proto::mvccpb::event::EventType;

use crate::api::etcd::Handlers;
use crate::api::etcd::header::pair;
use crate::api::etcd::message::Framed;
use crate::api::{self, Changes, EventKind};

/// Maximum size of a fragment, unless a single event is larger.
const CHUNK_BYTES: usize = 2 << 20;
/// Upper bound for the size of a fragment without its events.
const HEAD_BYTES: usize = 128;
/// Protobuf field number of `events`.
const EVENTS: u32 = 11;

/// A watch response.
pub(super) struct Message {
    /// All fields except the events.
    pub(super) response: WatchResponse,
    /// The encoded events.
    pub(super) events: Bytes,
    /// The batch, if it is a large revision and the message has all its events.
    large: Option<Changes>,
}

impl From<WatchResponse> for Message {
    fn from(response: WatchResponse) -> Message {
        Message {
            response,
            events: Bytes::new(),
            large: None,
        }
    }
}

impl Message {
    /// Encodes the response with its gRPC prefix.
    pub(super) fn frame(&self) -> Framed {
        let mut framed = Framed::with_fields(&self.response, &self.events);
        if !framed.shared.is_empty() {
            framed.large.clone_from(&self.large);
        }
        framed
    }
}

/// Queues changes as one message or as consecutive fragments.
pub(super) fn push(messages: &mut VecDeque<Message>, handlers: &Handlers, watch_id: i64, changes: &Changes, fragment: bool) {
    let revision = changes.last().map_or(0, |change| change.revision);
    let header = handlers.header(revision);
    // A recent revision keeps its encodings between two watchers. Its batch does not.
    let encoded = match &changes[..] {
        [change] if changes.is_large() => &change.encoded,
        _ => changes.encoded(),
    };
    let events = changes.iter().flat_map(|change| change.events.iter());
    let all = changes.keep_for(encoded.protobuf.get_or_init(|| encode(events)).clone());
    let chunks = if fragment && HEAD_BYTES + all.len() > CHUNK_BYTES {
        split(all)
    } else {
        vec![all]
    };
    let last = chunks.len() - 1;
    messages.extend(chunks.into_iter().enumerate().map(|(at, events)| Message {
        response: WatchResponse {
            header,
            watch_id,
            fragment: at < last,
            ..WatchResponse::default()
        },
        events,
        large: (last == 0 && changes.is_large()).then(|| changes.clone()),
    }));
}

fn encode<'a>(events: impl IntoIterator<Item = &'a api::Event>) -> Bytes {
    let events: Vec<Event> = events.into_iter().map(message).collect();
    let mut out = BytesMut::with_capacity(prost::encoding::message::encoded_len_repeated(EVENTS, &events));
    prost::encoding::message::encode_repeated(EVENTS, &events, &mut out);
    out.freeze()
}

fn message(event: &api::Event) -> Event {
    let kind = match event.kind {
        EventKind::Put => EventType::Put,
        EventKind::Delete => EventType::Delete,
    };
    let mut kv = pair(event.kv.clone());
    if kind == EventType::Delete {
        // A delete event has only the key and the modification revision.
        (kv.create_revision, kv.version, kv.lease) = (0, 0, 0);
    }
    Event {
        r#type: kind as i32,
        kv: Some(kv),
        prev_kv: event.prev.clone().map(pair),
    }
}

/// Splits encoded events into at least one fragment, without a copy.
fn split(mut events: Bytes) -> Vec<Bytes> {
    let (mut chunks, mut len) = (Vec::new(), 0);
    // Each event has a tag of one byte, and its length.
    while let Some(Ok(message)) = events.get(len + 1..).map(prost::decode_length_delimiter) {
        let event = 1 + prost::length_delimiter_len(message) + message;
        if len > 0 && HEAD_BYTES + len + event > CHUNK_BYTES {
            chunks.push(events.split_to(std::mem::take(&mut len)));
        }
        len += event;
    }
    chunks.push(events);
    chunks
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_single_event_exceeds_the_fragment_size() {
        let sizes = |events: &[usize]| -> Vec<usize> {
            let mut all = Vec::new();
            for bytes in events {
                let head = 1 + prost::encoding::encoded_len_varint(*bytes as u64);
                prost::encoding::bytes::encode(EVENTS, &vec![0_u8; bytes - head], &mut all);
            }
            split(all.into()).iter().map(Bytes::len).collect()
        };
        assert_eq!(sizes(&[]), [0]);
        assert_eq!(sizes(&[900_000, 900_000, 900_000, 900_000]), [1_800_000, 1_800_000]);
        assert_eq!(sizes(&[3_000_000, 2, 2, 3_000_000]), [3_000_000, 4, 3_000_000]);
        assert_eq!(sizes(&[CHUNK_BYTES / 2, CHUNK_BYTES / 2]), [CHUNK_BYTES / 2, CHUNK_BYTES / 2]);
    }
}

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
}

impl From<WatchResponse> for Message {
    fn from(response: WatchResponse) -> Message {
        Message {
            response,
            events: Bytes::new(),
        }
    }
}

impl Message {
    /// Encodes the response with its gRPC prefix.
    pub(super) fn frame(&self) -> Framed {
        Framed::with_fields(&self.response, &self.events)
    }
}

/// Queues changes as one message or as consecutive fragments.
pub(super) fn push(messages: &mut VecDeque<Message>, handlers: &Handlers, watch_id: i64, changes: &Changes, fragment: bool) {
    let revision = changes.last().map_or(0, |change| change.revision);
    let header = handlers.header(revision);
    let events = || changes.iter().flat_map(|change| change.events.iter());
    let all = changes.encoded().protobuf.get_or_init(|| encode(events())).clone();
    let chunks = if fragment && HEAD_BYTES + all.len() > CHUNK_BYTES {
        split(events().map(|event| encode([event])))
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

/// Returns at least one fragment.
fn split(events: impl Iterator<Item = Bytes>) -> Vec<Bytes> {
    let (mut chunks, mut chunk) = (Vec::new(), BytesMut::new());
    for event in events {
        if !chunk.is_empty() && HEAD_BYTES + chunk.len() + event.len() > CHUNK_BYTES {
            chunks.push(chunk.split().freeze());
        }
        chunk.extend_from_slice(&event);
    }
    chunks.push(chunk.freeze());
    chunks
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_single_event_exceeds_the_fragment_size() {
        let sizes = |events: &[usize]| -> Vec<usize> {
            split(events.iter().map(|bytes| vec![0; *bytes].into()))
                .iter()
                .map(Bytes::len)
                .collect()
        };
        assert_eq!(sizes(&[]), [0]);
        assert_eq!(sizes(&[900_000, 900_000, 900_000, 900_000]), [1_800_000, 1_800_000]);
        assert_eq!(sizes(&[3_000_000, 1, 1, 3_000_000]), [3_000_000, 2, 3_000_000]);
        assert_eq!(sizes(&[CHUNK_BYTES / 2, CHUNK_BYTES / 2]), [CHUNK_BYTES / 2, CHUNK_BYTES / 2]);
    }
}

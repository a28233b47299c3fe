//! Piggybacking of Raft responses on HTTP responses. A piggybacked batch is called a *ride*.
//!
//! A follower acknowledges an append after one sync. A separate request for the acknowledgement would cost both members about as much as
//! the append. The append's HTTP response is therefore delayed briefly and carries the acknowledgement. The sender validates these messages
//! like the messages of a request.
//!
//! At most one response per peer and stream is delayed. The next request releases it with an empty body, so that the sender's in-flight
//! window does not shrink. It is also released after [`TIMEOUT`]. If no response is pending, the messages are sent in a request.

use std::time::Duration;

use bytes::Bytes;
use metcd_core::sender::StreamKind;
use parking_lot::Mutex;
use raft::eraftpb::{Message, MessageType};
use tokio::sync::oneshot;

/// Maximum delay of a response. It covers several syncs of a fast disk.
const TIMEOUT: Duration = Duration::from_millis(20);

/// The delayed responses to one peer, by stream.
#[derive(Default)]
pub(super) struct Rides(Mutex<Places>);

#[derive(Default)]
struct Places {
    control: Option<oneshot::Sender<Bytes>>,
    append: Option<oneshot::Sender<Bytes>>,
}

impl Rides {
    /// Waits for a batch to piggyback on a response of this stream. Returns an empty body if none arrives.
    pub(super) async fn wait(&self, kind: StreamKind) -> Bytes {
        let (place, filled) = oneshot::channel();
        {
            let mut places = self.0.lock();
            match kind {
                StreamKind::Control => places.control = Some(place),
                StreamKind::Append => places.append = Some(place),
            }
        }
        match tokio::time::timeout(TIMEOUT, filled).await {
            Ok(Ok(body)) => body,
            // Replaced by the next request, or timed out.
            Ok(Err(_)) | Err(_) => Bytes::new(),
        }
    }

    /// Whether a response may be waiting.
    pub(super) fn is_any(&self) -> bool {
        let places = self.0.lock();
        [&places.append, &places.control]
            .into_iter()
            .flatten()
            .any(|place| !place.is_closed())
    }

    /// Passes a batch to a waiting response, or returns it if none is waiting. A batch is never sent both ways.
    pub(super) fn give(&self, body: Bytes) -> Result<(), Bytes> {
        let mut body = body;
        loop {
            let place = {
                let mut places = self.0.lock();
                places.append.take().or_else(|| places.control.take())
            };
            let Some(place) = place else { return Err(body) };
            match place.send(body) {
                Ok(()) => return Ok(()),
                // That response has timed out.
                Err(returned) => body = returned,
            }
        }
    }
}

/// Whether Raft responds promptly to any of these messages, so that delaying the HTTP response is worthwhile.
pub(super) fn expects_response(messages: &[Message]) -> bool {
    messages.iter().any(|message| {
        matches!(
            message.get_msg_type(),
            MessageType::MsgAppend
                | MessageType::MsgHeartbeat
                | MessageType::MsgReadIndex
                | MessageType::MsgRequestVote
                | MessageType::MsgRequestPreVote
        )
    })
}

/// Whether the message probes reachability and must be sent in a request. If it were piggybacked, the peer's response would make an
/// unreachable peer appear healthy (rule 24).
pub(super) fn probes_reachability(message: &Message) -> bool {
    matches!(
        message.get_msg_type(),
        MessageType::MsgAppend
            | MessageType::MsgHeartbeat
            | MessageType::MsgRequestVote
            | MessageType::MsgRequestPreVote
            | MessageType::MsgTimeoutNow
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn batch_is_piggybacked_only_if_a_response_is_waiting() {
        let rides = Rides::default();
        assert_eq!(rides.give(Bytes::from_static(b"a")), Err(Bytes::from_static(b"a")));
        let (response, ()) = tokio::join!(rides.wait(StreamKind::Append), async {
            assert!(rides.is_any());
            assert_eq!(rides.give(Bytes::from_static(b"a")), Ok(()));
        });
        assert_eq!(response, b"a"[..]);
        assert!(!rides.is_any());
    }

    #[tokio::test]
    async fn next_request_releases_the_previous_response() {
        let rides = Rides::default();
        let (first, second, other, ()) = tokio::join!(
            rides.wait(StreamKind::Append),
            rides.wait(StreamKind::Append),
            rides.wait(StreamKind::Control),
            async {
                assert_eq!(rides.give(Bytes::from_static(b"1")), Ok(()));
                assert_eq!(rides.give(Bytes::from_static(b"2")), Ok(()));
            }
        );
        assert_eq!(
            (first, second, other),
            (Bytes::new(), Bytes::from_static(b"1"), Bytes::from_static(b"2"))
        );
    }

    #[tokio::test]
    async fn timed_out_response_is_empty_and_consumes_no_batch() {
        let rides = Rides::default();
        assert_eq!(rides.wait(StreamKind::Control).await, Bytes::new());
        assert!(!rides.is_any());
        assert_eq!(rides.give(Bytes::from_static(b"late")), Err(Bytes::from_static(b"late")));
    }
}

//! `POST /raft/duplex`: one request that carries many batches in order. Its response carries their results at the same time.
//!
//! A busy stream uses it, because HTTP costs more than a small batch. Each batch gets the checks and the result of a `POST /raft` with
//! the same headers. The two kinds of request can therefore alternate, and a peer or proxy without duplex requests needs no setting.
//!
//! ```text
//! frame = body length: u32 | number: u64 | status: u16 | unreached milliseconds: u32 | body        (big endian)
//! ```
//!
//! The number of a batch is its position in the stream, and its result repeats that number. Only a result has a status. The empty frame with
//! the number [`HANDSHAKE`] proves that both directions pass.
//!
//! A request lasts only for [`LIFETIME`]. A changed address, a rotated key and a shutdown thus take effect as they do for other requests.

mod receiver;
mod sender;

use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

pub(super) use receiver::answer;
pub(super) use sender::Duplex;

use super::WireError;

/// Time for which a sender uses one request.
const LIFETIME: Duration = Duration::from_secs(1);
/// A larger batch gets its own request, so that it blocks no other batch.
const MAX_BATCH_BYTES: usize = 64 << 10;
const HANDSHAKE: u64 = 0;
const HEAD_BYTES: usize = 18;

/// A batch or its result.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Frame {
    pub(super) number: u64,
    pub(super) status: u16,
    /// As in the header `metcd-unreached-ms`, or 0.
    pub(super) unreached_ms: u32,
    pub(super) body: Bytes,
}

impl Frame {
    pub(super) fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(HEAD_BYTES + self.body.len());
        // The limit of a body is far below 4 GiB.
        out.put_u32(self.body.len() as u32);
        out.put_u64(self.number);
        out.put_u16(self.status);
        out.put_u32(self.unreached_ms);
        out.put_slice(&self.body);
        out.into()
    }
}

/// Splits the chunks of a body into frames.
pub(super) struct Frames {
    buffer: BytesMut,
    max_body_bytes: usize,
}

impl Frames {
    pub(super) fn new(max_body_bytes: usize) -> Frames {
        Frames {
            buffer: BytesMut::new(),
            max_body_bytes,
        }
    }

    pub(super) fn push(&mut self, chunk: &[u8]) {
        self.buffer.extend_from_slice(chunk);
    }

    /// Returns the next complete frame. Its body has its own buffer, because Raft keeps the entries in it.
    pub(super) fn pop(&mut self) -> Result<Option<Frame>, WireError> {
        let Some((mut head, rest)) = self.buffer.split_at_checked(HEAD_BYTES) else {
            return Ok(None);
        };
        let length = head.get_u32() as usize;
        if length > self.max_body_bytes {
            return Err(WireError(format!("a frame of {length} bytes, more than {}", self.max_body_bytes)));
        }
        let Some(body) = rest.get(..length) else { return Ok(None) };
        let frame = Frame {
            number: head.get_u64(),
            status: head.get_u16(),
            unreached_ms: head.get_u32(),
            body: Bytes::copy_from_slice(body),
        };
        self.buffer.advance(HEAD_BYTES + length);
        Ok(Some(frame))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_do_not_depend_on_the_chunks() {
        let frame = |length: usize| Frame {
            number: u64::MAX - length as u64,
            status: 429,
            unreached_ms: 7,
            body: vec![length as u8; length].into(),
        };
        let sent = [0, 1, 100, 0, 17].map(frame);
        let bytes = sent.each_ref().map(Frame::encode).concat();
        for chunk_bytes in 1..=bytes.len() {
            let (mut frames, mut received) = (Frames::new(100), Vec::new());
            for chunk in bytes.chunks(chunk_bytes) {
                frames.push(chunk);
                received.extend(std::iter::from_fn(|| frames.pop().unwrap()));
            }
            assert_eq!(received, sent);
        }
        let mut frames = Frames::new(100);
        frames.push(&frame(101).encode()[..HEAD_BYTES]);
        assert!(frames.pop().is_err(), "the length is checked before the body arrives");
    }
}

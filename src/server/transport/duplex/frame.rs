//! The frames in both directions of a duplex request.
//!
//! ```text
//! head  = body length: u32 | number: u64 | status: u16 | unreached milliseconds: u32 | CRC-32C of the body: u32        (big endian)
//! frame = head | CRC-32C of the head: u32 | body
//! ```
//!
//! A result repeats the number of its batch. Only a result has a status.

use bytes::{Buf as _, BufMut as _, Bytes};
use crc32c::crc32c;

use super::super::checksum::Corrupted;

/// The number of an empty frame that only shows that data passes: in the handshake, and while a large batch arrives.
pub(super) const PROGRESS: u64 = 0;
/// Size of the head with its checksum.
const HEAD_BYTES: usize = 26;
/// The buffer of a larger body grows as data arrives.
const MAX_RESERVED_BYTES: usize = 2 << 20;

/// A batch or its result.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(in super::super) struct Frame {
    pub(in super::super) number: u64,
    pub(in super::super) status: u16,
    /// As in the header `metcd-unreached-ms`, or 0.
    pub(in super::super) unreached_ms: u32,
    pub(in super::super) body: Bytes,
}

/// An invalid frame. The connection is unusable afterwards.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(in super::super) enum FrameError {
    #[error(transparent)]
    Corrupted(#[from] Corrupted),
    #[error("a frame of {0} bytes exceeds the size limit")]
    TooLarge(usize),
}

impl Frame {
    /// Returns the bytes that precede the body.
    pub(super) fn head(&self) -> [u8; HEAD_BYTES] {
        let mut head = [0; HEAD_BYTES];
        let (fields, checksum) = head.split_at_mut(HEAD_BYTES - 4);
        let mut out = &mut *fields;
        // The limit of a body is far below 4 GiB.
        out.put_u32(self.body.len() as u32);
        out.put_u64(self.number);
        out.put_u16(self.status);
        out.put_u32(self.unreached_ms);
        out.put_u32(crc32c(&self.body));
        checksum.copy_from_slice(&crc32c(fields).to_be_bytes());
        head
    }

    pub(in super::super) fn encode(&self) -> Bytes {
        [&self.head()[..], &self.body].concat().into()
    }
}

/// Splits the chunks of a body into frames.
#[derive(Default)]
pub(in super::super) struct Frames {
    /// The unread part of the last chunk.
    chunk: Bytes,
    head: Vec<u8>,
    body: Vec<u8>,
    body_checksum: u32,
    max_body_bytes: usize,
}

impl Frames {
    pub(in super::super) fn new(max_body_bytes: usize) -> Frames {
        Frames {
            max_body_bytes,
            ..Frames::default()
        }
    }

    /// Adds the next chunk, after [`pop`](Self::pop) has returned `None`.
    pub(in super::super) fn push(&mut self, chunk: Bytes) {
        debug_assert!(self.chunk.is_empty());
        self.chunk = chunk;
    }

    pub(super) fn is_within_frame(&self) -> bool {
        !self.head.is_empty()
    }

    /// Returns the next complete frame. Its body has its own buffer, because Raft keeps the entries in it.
    pub(in super::super) fn pop(&mut self) -> Result<Option<Frame>, FrameError> {
        let part = self.take(HEAD_BYTES - self.head.len());
        self.head.extend_from_slice(&part);
        let Ok(head) = <[u8; HEAD_BYTES]>::try_from(&self.head[..]) else {
            return Ok(None);
        };
        let (mut fields, mut checksum) = head.split_at(HEAD_BYTES - 4);
        // With a corrupted length, the reader would wait for data that never comes.
        if crc32c(fields) != checksum.get_u32() {
            return Err(Corrupted.into());
        }
        let length = fields.get_u32() as usize;
        if length > self.max_body_bytes {
            return Err(FrameError::TooLarge(length));
        }
        if self.body.is_empty() {
            self.body.reserve_exact(length.min(MAX_RESERVED_BYTES));
        }
        let part = self.take(length - self.body.len());
        self.body.extend_from_slice(&part);
        self.body_checksum = crc32c::crc32c_append(self.body_checksum, &part);
        if self.body.len() < length {
            return Ok(None);
        }
        self.head.clear();
        let frame = Frame {
            number: fields.get_u64(),
            status: fields.get_u16(),
            unreached_ms: fields.get_u32(),
            body: std::mem::take(&mut self.body).into(),
        };
        if std::mem::take(&mut self.body_checksum) != fields.get_u32() {
            return Err(Corrupted.into());
        }
        Ok(Some(frame))
    }

    fn take(&mut self, max_bytes: usize) -> Bytes {
        if max_bytes >= self.chunk.len() {
            return std::mem::take(&mut self.chunk);
        }
        self.chunk.split_to(max_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(length: usize) -> Frame {
        Frame {
            number: u64::MAX - length as u64,
            status: 429,
            unreached_ms: 7,
            body: vec![length as u8; length].into(),
        }
    }

    #[test]
    fn frames_do_not_depend_on_the_chunks() {
        let sent = [0, 1, 100, 0, 17].map(frame);
        let bytes = sent.each_ref().map(Frame::encode).concat();
        for chunk_bytes in 1..=bytes.len() {
            let mut frames = Frames::new(100);
            let mut received = Vec::new();
            for chunk in bytes.chunks(chunk_bytes) {
                frames.push(Bytes::copy_from_slice(chunk));
                received.extend(std::iter::from_fn(|| frames.pop().unwrap()));
            }
            assert_eq!(received, sent);
        }
    }

    #[test]
    fn length_is_checked_before_the_body_arrives() {
        let mut frames = Frames::new(100);
        frames.push(frame(101).encode().slice(..HEAD_BYTES));
        assert_eq!(frames.pop(), Err(FrameError::TooLarge(101)));
    }

    #[test]
    fn rule_8_each_flipped_bit_of_a_frame_is_detected() {
        let intact = frame(17).encode();
        for bit in 0..8 * intact.len() {
            let mut bytes = intact.to_vec();
            bytes[bit / 8] ^= 1 << (bit % 8);
            let mut frames = Frames::new(usize::MAX);
            frames.push(bytes.into());
            assert_eq!(frames.pop(), Err(Corrupted.into()), "bit {bit}");
        }
    }
}

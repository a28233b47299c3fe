//! Framing of length-prefixed gRPC messages.

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use futures_util::stream::BoxStream;
use futures_util::{StreamExt as _, stream};
use http_body_util::BodyExt as _;
use prost::Message;

use super::status::{Code, Status};

/// Largest message that is taken in. etcd's clients send at most 2 MiB; what is too large for a write is told them in etcd's words.
pub(super) const MAX_MESSAGE_BYTES: usize = (2 << 20) + (64 << 10);
/// Size of the message prefix: compression flag and length.
pub(super) const FRAME_HEAD: usize = 5;

/// A stream of request messages or response frames.
pub(super) type Stream<T> = BoxStream<'static, Result<T, Status>>;

/// The framed response of a call.
pub(super) enum Answer {
    One(Bytes),
    Many(Stream<Bytes>),
}

/// Encodes a message with its prefix.
pub(super) fn frame(message: &impl Message) -> Bytes {
    frame_with(message, &[])
}

/// Like [`frame`], and appends fields that are already encoded.
pub(super) fn frame_with(message: &impl Message, fields: &[u8]) -> Bytes {
    let length = message.encoded_len() + fields.len();
    let mut frame = BytesMut::with_capacity(FRAME_HEAD + length);
    frame.put_u8(0);
    // Response limits are far below 4 GiB.
    frame.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
    // The buffer has sufficient capacity.
    let _ = message.encode(&mut frame);
    frame.extend_from_slice(fields);
    frame.freeze()
}

/// Splits a request body into messages. The size of each message is checked before it is buffered.
pub(super) fn read(body: axum::body::Body, max_bytes: usize) -> Stream<Bytes> {
    let frames = Frames {
        body,
        max_bytes,
        buffer: BytesMut::new(),
        is_over: false,
    };
    let messages = stream::unfold(frames, |mut frames| async {
        let message = frames.next().await.transpose()?;
        frames.is_over |= message.is_err();
        Some((message, frames))
    });
    messages.boxed()
}

struct Frames {
    body: axum::body::Body,
    max_bytes: usize,
    buffer: BytesMut,
    is_over: bool,
}

impl Frames {
    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        while !self.is_over {
            if let Some(message) = self.take()? {
                return Ok(Some(message));
            }
            match self.body.frame().await {
                Some(Ok(frame)) => self.buffer.extend_from_slice(frame.data_ref().map_or(&[], |data| data)),
                Some(Err(_)) => return Err(Status::new(Code::Cancelled, "the request was aborted")),
                None if self.buffer.is_empty() => return Ok(None),
                None => return Err(Status::internal("the request ends in the middle of a message")),
            }
        }
        Ok(None)
    }

    fn take(&mut self) -> Result<Option<Bytes>, Status> {
        let Some(mut head) = self.buffer.get(..FRAME_HEAD) else {
            return Ok(None);
        };
        if head.get_u8() != 0 {
            return Err(Status::unimplemented("compressed messages are not understood"));
        }
        let length = head.get_u32() as usize;
        if length > self.max_bytes {
            let detail = format!("received message larger than max ({length} vs. {})", self.max_bytes);
            return Err(Status::new(Code::ResourceExhausted, detail));
        }
        if self.buffer.len() < FRAME_HEAD + length {
            return Ok(None);
        }
        self.buffer.advance(FRAME_HEAD);
        Ok(Some(self.buffer.split_to(length).freeze()))
    }
}

/// Decodes a request message.
pub(super) fn decode<T: Message + Default>(message: Bytes) -> Result<T, Status> {
    T::decode(message).map_err(|error| Status::internal(format!("cannot decode the request: {error}")))
}

/// Decodes a stream of requests.
pub(super) fn decode_all<T: Message + Default + 'static>(messages: Stream<Bytes>) -> Stream<T> {
    messages.map(|message| decode(message?)).boxed()
}

/// Encodes a stream of responses.
pub(super) fn encode_all<T: Message + 'static>(answers: Stream<T>) -> Answer {
    Answer::Many(answers.map(|answer| Ok(frame(&answer?))).boxed())
}

#[cfg(test)]
mod tests {
    use axum::body::Body;

    use super::*;

    async fn messages(pieces: &[&[u8]]) -> Vec<Result<Bytes, Code>> {
        let pieces: Vec<_> = pieces.iter().map(|piece| Ok::<_, std::io::Error>(piece.to_vec())).collect();
        let messages = read(Body::from_stream(stream::iter(pieces)), MAX_MESSAGE_BYTES);
        messages.map(|message| message.map_err(|status| status.code)).collect().await
    }

    #[tokio::test]
    async fn messages_are_independent_of_chunk_boundaries() {
        let two = b"\0\0\0\0\x02ab\0\0\0\0\0";
        let expected = vec![Ok("ab".into()), Ok(Bytes::new())];
        assert_eq!(messages(&[two]).await, expected);
        for cut in 0..two.len() {
            assert_eq!(messages(&[&two[..cut], &two[cut..]]).await, expected, "{cut}");
        }
    }

    #[tokio::test]
    async fn invalid_message_ends_the_stream() {
        assert_eq!(messages(&[b"\0\0\0\0\x02a"]).await, [Err(Code::Internal)]);
        assert_eq!(messages(&[b"\x01\0\0\0\0\0\0\0\0\0"]).await, [Err(Code::Unimplemented)]);
        assert_eq!(messages(&[b"\0\xff\0\0\0"]).await, [Err(Code::ResourceExhausted)]);
    }
}

//! Framing of length-prefixed gRPC messages.

use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use futures_util::stream::BoxStream;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use http_body_util::BodyExt as _;
use metcd_storage::etcd_proto::etcdserverpb::{RangeResponse, ResponseHeader};
use prost::Message;
use prost::encoding::encoded_len_varint;

use super::error;
use super::gzip::Gzip;
use super::header::{pair, signed};
use super::status::{Code, Status};
use super::temporary::aborted_request;
use crate::api::{Changes, Chunk, KeyShape, LargePage, Received, Upload};

/// Size of the message prefix: compression flag and length.
pub(super) const FRAME_HEAD: usize = 5;
/// From this size, sharing a buffer is cheaper than copying it.
const LARGE_BYTES: usize = 8 << 10;

/// A stream of request messages or response frames.
pub(super) type Stream<T> = BoxStream<'static, Result<T, Status>>;

/// The framed response of a call.
pub(super) enum ResponseFrames {
    One(Bytes),
    Large(Box<LargeRange>),
    Many(Stream<Framed>),
}

/// A range response whose key-values are read and encoded when the connection can send them.
pub(super) struct LargeRange {
    /// The size of the message with its prefix.
    pub(super) len: usize,
    /// The fields before the key-values.
    pub(super) head: RangeResponse,
    pub(super) page: LargePage,
    /// The fields after the key-values.
    pub(super) tail: RangeResponse,
}

impl LargeRange {
    /// `page` must be measured with [`encoded_len`].
    pub(super) fn new(header: Option<ResponseHeader>, page: LargePage) -> LargeRange {
        let head = RangeResponse {
            header,
            ..RangeResponse::default()
        };
        let tail = RangeResponse {
            more: page.summary.more,
            count: signed(page.summary.count),
            ..RangeResponse::default()
        };
        LargeRange {
            len: FRAME_HEAD + head.encoded_len() + page.summary.encoded_len as usize + tail.encoded_len(),
            head,
            page,
            tail,
        }
    }

    /// Returns the chunks of the framed message. Protobuf merges messages that follow each other.
    pub(super) fn into_chunks(self) -> Stream<Bytes> {
        let head = frame_with(&self.head, &[], self.len - FRAME_HEAD - self.head.encoded_len());
        let tail = self.tail;
        let chunks = self
            .page
            .into_chunks(move |chunk| Bytes::from(response_of(chunk, &tail).encode_to_vec()));
        stream::iter([Ok(head)]).chain(chunks.map_err(error::refused)).boxed()
    }
}

/// Returns a response with the key-values of a chunk. That of the last chunk also has the fields of `last`.
pub(super) fn response_of(chunk: Chunk, last: &RangeResponse) -> RangeResponse {
    let fields = if chunk.is_last { last.clone() } else { RangeResponse::default() };
    RangeResponse {
        kvs: chunk.kvs.into_iter().map(pair).collect(),
        ..fields
    }
}

/// Returns the size of a key-value as a field of a range response. Each tag has one byte, and empty fields are omitted.
pub(super) fn encoded_len(shape: &KeyShape) -> u64 {
    let field = |number: u64| if number == 0 { 0 } else { 1 + encoded_len_varint(number) as u64 };
    let numbers = [shape.create_revision, shape.mod_revision, shape.version, shape.lease];
    let numbers: u64 = numbers.into_iter().map(|number| field(signed(number).cast_unsigned())).sum();
    let message = numbers + field(shape.key_len) + shape.key_len + field(shape.value_len) + shape.value_len;
    field(message) + message
}

/// A message of a stream, with its prefix.
pub(super) struct Framed {
    pub(super) head: Bytes,
    /// The end of the message, if it is large and other streams can send the same bytes. Otherwise empty.
    pub(super) shared: Bytes,
    /// A large revision whose events are exactly `shared`.
    pub(super) large: Option<Changes>,
}

impl From<Bytes> for Framed {
    fn from(head: Bytes) -> Framed {
        let (shared, large) = (Bytes::new(), None);
        Framed { head, shared, large }
    }
}

impl Framed {
    /// Encodes a message, followed by fields that are already encoded.
    pub(super) fn with_fields(message: &impl Message, fields: &Bytes) -> Framed {
        match fields.len() < LARGE_BYTES {
            true => frame_with(message, fields, 0).into(),
            false => Framed {
                head: frame_with(message, &[], fields.len()),
                shared: fields.clone(),
                large: None,
            },
        }
    }

    pub(super) fn len(&self) -> usize {
        self.head.len() + self.shared.len()
    }

    pub(super) fn into_contiguous(self) -> Bytes {
        match self.shared.is_empty() {
            true => self.head,
            false => [self.head, self.shared].concat().into(),
        }
    }
}

/// Encodes a message with its prefix.
pub(super) fn frame(message: &impl Message) -> Bytes {
    frame_with(message, &[], 0)
}

/// Like [`frame`], and appends fields that are already encoded. The prefix includes `omitted` bytes that the caller sends afterwards.
fn frame_with(message: &impl Message, fields: &[u8], omitted: usize) -> Bytes {
    let length = message.encoded_len() + fields.len();
    let mut frame = BytesMut::with_capacity(FRAME_HEAD + length);
    frame.put_u8(0);
    // Response limits are far below 4 GiB.
    frame.put_u32(u32::try_from(length + omitted).unwrap_or(u32::MAX));
    // The buffer has sufficient capacity.
    let _ = message.encode(&mut frame);
    frame.extend_from_slice(fields);
    frame.freeze()
}

/// Limits and encoding of a request body.
pub(super) struct ReadOptions {
    /// Applies before and after decompression.
    pub(super) max_bytes: usize,
    /// Set if the request has `grpc-encoding: gzip`.
    pub(super) gzip: Option<Gzip>,
    /// Maximum pause in the body. Request streams have none.
    pub(super) stall_timeout: Option<Duration>,
    /// Counts the memory of a single request. The messages of a request stream are short.
    pub(super) upload: Option<Upload>,
}

/// Splits a request body into messages. The size of each message is checked before it is buffered.
pub(super) fn read(body: axum::body::Body, options: ReadOptions) -> Stream<Bytes> {
    let frames = Frames {
        body,
        options,
        buffer: BytesMut::new(),
        rest: Received::default(),
        missing: 0,
        is_over: false,
    };
    let messages = stream::unfold(frames, |mut frames| async {
        let mut message = frames.next().await.transpose()?;
        if let Some(upload) = &mut frames.options.upload {
            message = message.and_then(|message| upload.attach(message).map_err(error::of));
        }
        frames.is_over |= message.is_err();
        Some((message, frames))
    });
    messages.boxed()
}

struct Frames {
    body: axum::body::Body,
    options: ReadOptions,
    buffer: BytesMut,
    /// The data after `buffer`, until it has the `missing` bytes of the first message.
    rest: Received,
    missing: usize,
    is_over: bool,
}

impl Frames {
    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        while !self.is_over {
            if let Some((is_compressed, message)) = self.take()? {
                let Some(gzip) = self.options.gzip.as_ref().filter(|_| is_compressed) else {
                    return Ok(Some(message));
                };
                // A few buffered kilobytes can take long to decompress, so other tasks run between messages.
                tokio::task::yield_now().await;
                return gzip.decompress(&message, self.options.max_bytes).map(Some);
            }
            let frame = tokio::select! {
                biased;
                frame = self.body.frame() => frame,
                Some(status) = stalled(self.options.stall_timeout) => return Err(status),
            };
            match frame {
                Some(Ok(frame)) => {
                    let data = frame.into_data().unwrap_or_default();
                    if self.is_large_whole_message(&data) {
                        return Ok(Some(data.slice(FRAME_HEAD..)));
                    }
                    if let Some(upload) = &mut self.options.upload {
                        upload
                            .grow_to(self.buffer.len() + self.rest.len() + data.len())
                            .map_err(error::of)?;
                    }
                    if self.missing > 0 {
                        self.rest.push(&data);
                        if self.rest.len() >= self.missing {
                            std::mem::take(&mut self.rest).append_to(&mut self.buffer);
                        }
                        continue;
                    }
                    self.buffer.extend_from_slice(&data);
                }
                Some(Err(cause)) => return Err(aborted_request(&cause)),
                None if self.buffer.is_empty() => return Ok(None),
                None => return Err(Status::internal("the request ends in the middle of a message")),
            }
        }
        Ok(None)
    }

    /// Returns whether `data` needs no copy. A small message is copied, because a watch would keep the connection's read buffer.
    fn is_large_whole_message(&self, data: &[u8]) -> bool {
        let Some(([0, length @ ..], message)) = data.split_first_chunk::<FRAME_HEAD>() else {
            return false;
        };
        let is_whole = self.buffer.is_empty() && u32::from_be_bytes(*length) as usize == message.len();
        is_whole && (LARGE_BYTES..=self.options.max_bytes).contains(&message.len())
    }

    /// Removes a complete message from the buffer and returns it with its compression flag.
    fn take(&mut self) -> Result<Option<(bool, Bytes)>, Status> {
        let Some(mut head) = self.buffer.get(..FRAME_HEAD) else {
            return Ok(None);
        };
        let is_compressed = match head.get_u8() {
            0 => false,
            1 if self.options.gzip.is_some() => true,
            _ => return Err(Status::unimplemented("unsupported compression: use grpc-encoding gzip or identity")),
        };
        let length = head.get_u32() as usize;
        if length > self.options.max_bytes {
            let detail = format!("received message larger than max ({length} vs. {})", self.options.max_bytes);
            return Err(Status::new(Code::ResourceExhausted, detail));
        }
        self.missing = (FRAME_HEAD + length).saturating_sub(self.buffer.len());
        if self.missing > 0 {
            return Ok(None);
        }
        self.buffer.advance(FRAME_HEAD);
        Ok(Some((is_compressed, self.buffer.split_to(length).freeze())))
    }
}

async fn stalled(timeout: Option<Duration>) -> Option<Status> {
    tokio::time::sleep(timeout?).await;
    Some(Status::new(
        Code::DeadlineExceeded,
        "timed out waiting for the request message (limits.header_timeout)",
    ))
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
pub(super) fn encode_all<T: Message + 'static>(responses: Stream<T>) -> ResponseFrames {
    ResponseFrames::Many(responses.map(|response| Ok(frame(&response?).into())).boxed())
}

#[cfg(test)]
mod tests {
    use axum::body::Body;

    use super::*;

    async fn messages(chunks: &[&[u8]]) -> Vec<Result<Bytes, Code>> {
        let chunks: Vec<_> = chunks.iter().map(|chunk| Ok::<_, std::io::Error>(chunk.to_vec())).collect();
        let options = ReadOptions {
            max_bytes: 2 * LARGE_BYTES,
            gzip: None,
            stall_timeout: None,
            upload: None,
        };
        let messages = read(Body::from_stream(stream::iter(chunks)), options);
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
    async fn large_messages_have_the_same_checks_and_boundaries() {
        let framed = |flag: u8, len: usize| [&[flag][..], &(len as u32).to_be_bytes(), &vec![0; len]].concat();
        let (large, content) = (framed(0, LARGE_BYTES), Ok(Bytes::from(vec![0; LARGE_BYTES])));
        assert_eq!(messages(&[&large, &large[..9], &large[9..]]).await, [content.clone(), content]);
        assert_eq!(messages(&[&framed(1, LARGE_BYTES)]).await, [Err(Code::Unimplemented)]);
        assert_eq!(messages(&[&framed(0, 2 * LARGE_BYTES + 1)]).await, [Err(Code::ResourceExhausted)]);
        // The second chunk only looks like a message.
        let outer = &framed(0, large.len())[..FRAME_HEAD];
        assert_eq!(messages(&[outer, &large]).await, [Ok(large.clone().into())]);
    }

    #[test]
    fn shared_fields_complete_the_same_frame() {
        let message = 7u64;
        for len in [LARGE_BYTES - 1, LARGE_BYTES] {
            let fields = Bytes::from(vec![1; len]);
            let framed = Framed::with_fields(&message, &fields);
            assert_eq!(framed.shared.as_ptr() == fields.as_ptr(), len == LARGE_BYTES);
            assert_eq!(framed.into_contiguous(), frame_with(&message, &fields, 0));
        }
    }

    #[test]
    fn the_size_of_a_key_value_is_known_before_its_encoding() {
        for value_len in [0, 1, 110, 127, 128, 20_000] {
            for number in [0, 1, 127, 128, 1 << 40, u64::MAX] {
                let kv = crate::api::KeyValue {
                    key: "key".into(),
                    value: vec![0; value_len].into(),
                    create_revision: 2,
                    mod_revision: number,
                    version: 300,
                    lease: number,
                };
                let shape = KeyShape {
                    key_len: 3,
                    value_len: value_len as u64,
                    create_revision: 2,
                    mod_revision: number,
                    version: 300,
                    lease: number,
                };
                let response = RangeResponse {
                    kvs: vec![pair(kv)],
                    ..RangeResponse::default()
                };
                assert_eq!(encoded_len(&shape), response.encoded_len() as u64, "{value_len} {number}");
            }
        }
    }

    #[tokio::test]
    async fn invalid_message_ends_the_stream() {
        assert_eq!(messages(&[b"\0\0\0\0\x02a"]).await, [Err(Code::Internal)]);
        assert_eq!(messages(&[b"\x01\0\0\0\0\0\0\0\0\0"]).await, [Err(Code::Unimplemented)]);
        assert_eq!(messages(&[b"\0\xff\0\0\0"]).await, [Err(Code::ResourceExhausted)]);
    }
}

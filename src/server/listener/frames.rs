//! Adapts inbound HTTP/2 frames that etcd accepts and the `h2` crate does not.
//!
//! - Header blocks pass through the [`AuthorityRewriter`].
//! - Adjacent DATA frames of a stream are merged, and empty ones are dropped. `h2` closes a connection with too many small unread
//!   frames, and a pause of the server leaves thousands of keep-alives in the socket. Flow control counts the same bytes.
//! - The preface is passed on in one piece. hyper first reads it as HTTP/1, and would respond to a part of it with `400`.
//!
//! All other bytes pass unchanged, including protocol errors, which `h2` reports. At most one header block is buffered.

use std::{borrow::Cow, io};

use super::authority::AuthorityRewriter;

pub(super) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const HEADER_BYTES: usize = 9;
/// The server's `SETTINGS_MAX_FRAME_SIZE`.
pub(super) const MAX_PAYLOAD_BYTES: usize = 16 << 10;
/// Above the size at which `h2` stops responding with `431` and closes the connection.
const MAX_BLOCK_BYTES: usize = 512 << 10;

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const CONTINUATION: u8 = 9;

const END_STREAM: u8 = 0x01;
const END_HEADERS: u8 = 0x04;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;

#[derive(Clone, Copy)]
struct Header {
    length: usize,
    kind: u8,
    flags: u8,
    stream: [u8; 4],
}

impl Header {
    fn decode([high, middle, low, kind, flags, stream @ ..]: [u8; HEADER_BYTES]) -> Header {
        let length = u32::from_be_bytes([0, high, middle, low]) as usize;
        Header {
            length,
            kind,
            flags,
            stream,
        }
    }

    fn encode(self) -> [u8; HEADER_BYTES] {
        let ([_, high, middle, low], [a, b, c, d]) = ((self.length as u32).to_be_bytes(), self.stream);
        [high, middle, low, self.kind, self.flags, a, b, c, d]
    }
}

/// Frames that were passed on to `h2`.
#[derive(Default, Clone, Copy)]
pub(super) struct FrameCounts {
    pub(super) frames: u32,
    pub(super) resets: u32,
}

/// Incremental filter for the inbound bytes of one connection.
#[derive(Default)]
pub(super) struct FrameFilter {
    preface_matched: usize,
    is_http1: bool,
    header: [u8; HEADER_BYTES],
    header_filled: usize,
    /// Missing payload bytes of the current frame.
    remaining: usize,
    /// The frames of an incomplete header block, including the current frame.
    block: Vec<u8>,
    authority: AuthorityRewriter,
}

impl FrameFilter {
    /// Consumes `input` and returns true if it needs no filtering: HTTP/1, the end of the input, or the inside of a payload.
    pub(super) fn skip(&mut self, input: &[u8]) -> bool {
        if self.is_http1 || input.is_empty() {
            return true;
        }
        if self.preface_matched == 0 && !self.continues_preface(input) {
            self.is_http1 = true;
        } else if self.block.is_empty() && input.len() <= self.remaining {
            self.remaining -= input.len();
        } else {
            return false;
        }
        true
    }

    pub(super) fn is_http1(&self) -> bool {
        self.is_http1
    }

    fn continues_preface(&self, input: &[u8]) -> bool {
        PREFACE[self.preface_matched..]
            .iter()
            .zip(input)
            .all(|(expected, byte)| expected == byte)
    }

    /// Appends the filtered form of `input`, for which [`FrameFilter::skip`] returned false, to `output`.
    pub(super) fn filter(&mut self, mut input: &[u8], output: &mut Vec<u8>) -> io::Result<FrameCounts> {
        output.reserve(input.len() + HEADER_BYTES);
        if !self.continues_preface(input) {
            self.is_http1 = true;
            output.extend_from_slice(&PREFACE[..self.preface_matched]);
            output.extend_from_slice(input);
            return Ok(FrameCounts::default());
        }
        if self.preface_matched < PREFACE.len() {
            self.preface_matched += take(&mut input, PREFACE.len() - self.preface_matched).len();
            if self.preface_matched == PREFACE.len() {
                output.extend_from_slice(PREFACE);
            }
        }
        let mut counts = FrameCounts::default();
        // Offset and header of the last frame in `output`, if it is a DATA frame that can grow.
        let mut last_data = None;
        while !input.is_empty() {
            if self.remaining == 0 {
                let Some(header) = self.read_header(&mut input) else { break };
                // An incomplete frame is not merged, because it would delay the messages before it.
                let is_mergeable = header.kind == DATA && header.flags == 0 && header.length <= input.len() && self.block.is_empty();
                if header.kind == DATA && header.flags == 0 && header.length == 0 && self.block.is_empty() {
                    continue;
                }
                if !(is_mergeable && merge(&mut last_data, header, output)) {
                    last_data = is_mergeable.then_some((output.len(), header));
                    counts.frames += 1;
                    counts.resets += u32::from(header.kind == RST_STREAM);
                    self.start_frame(header, output)?;
                }
            }
            let payload = take(&mut input, self.remaining);
            self.remaining -= payload.len();
            if self.block.is_empty() {
                output.extend_from_slice(payload);
            } else {
                self.block.extend_from_slice(payload);
                if self.remaining == 0 && Header::decode(self.header).flags & END_HEADERS != 0 {
                    self.finish_block(output);
                }
            }
        }
        Ok(counts)
    }

    fn read_header(&mut self, input: &mut &[u8]) -> Option<Header> {
        let part = take(input, HEADER_BYTES - self.header_filled);
        self.header[self.header_filled..][..part.len()].copy_from_slice(part);
        self.header_filled += part.len();
        if self.header_filled < HEADER_BYTES {
            return None;
        }
        let header = Header::decode(self.header);
        (self.header_filled, self.remaining) = (0, header.length);
        Some(header)
    }

    fn start_frame(&mut self, header: Header, output: &mut Vec<u8>) -> io::Result<()> {
        let is_in_block = match self.block.first_chunk() {
            Some(&first) => header.kind == CONTINUATION && header.stream == Header::decode(first).stream,
            None => header.kind == HEADERS,
        };
        if !is_in_block || header.length > MAX_PAYLOAD_BYTES {
            // An interrupted block is a protocol error.
            output.append(&mut self.block);
            output.extend_from_slice(&self.header);
        } else if self.block.len() + header.length > MAX_BLOCK_BYTES {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "the HTTP/2 header block is too large"));
        } else {
            self.block.extend_from_slice(&self.header);
        }
        Ok(())
    }

    fn finish_block(&mut self, output: &mut Vec<u8>) {
        match join_block(&self.block).and_then(|(first, fields)| Some((first, self.authority.rewrite(&fields)?))) {
            Some((first, fields)) => write_block(first, &fields, output),
            None => output.extend_from_slice(&self.block),
        }
        self.block.clear();
        self.block.shrink_to(1024);
    }
}

fn take<'a>(input: &mut &'a [u8], max: usize) -> &'a [u8] {
    input.split_off(..max.min(input.len())).unwrap_or_default()
}

/// Extends the length of the last frame in `output` to cover `next`, if possible.
fn merge(last: &mut Option<(usize, Header)>, next: Header, output: &mut [u8]) -> bool {
    match last {
        Some((offset, last)) if last.stream == next.stream && last.length + next.length <= MAX_PAYLOAD_BYTES => {
            last.length += next.length;
            output[*offset..][..HEADER_BYTES].copy_from_slice(&last.encode());
            true
        }
        Some(_) | None => false,
    }
}

fn read_frame<'a>(frames: &mut &'a [u8]) -> Option<(Header, &'a [u8])> {
    let header = Header::decode(frames.split_off(..HEADER_BYTES)?.try_into().ok()?);
    Some((header, frames.split_off(..header.length)?))
}

/// Returns the first frame header and the HPACK data of a header block.
fn join_block(mut frames: &[u8]) -> Option<(Header, Cow<'_, [u8]>)> {
    let (first, mut payload) = read_frame(&mut frames)?;
    if first.flags & PADDED != 0 {
        let padding = usize::from(*payload.split_off_first()?);
        payload = &payload[..payload.len().checked_sub(padding)?];
    }
    if first.flags & PRIORITY != 0 {
        payload = payload.get(5..)?;
    }
    let mut fields = Cow::Borrowed(payload);
    while let Some((_, payload)) = read_frame(&mut frames) {
        fields.to_mut().extend_from_slice(payload);
    }
    Some((first, fields))
}

/// Writes a header block without padding and priority, both of which `h2` ignores.
fn write_block(mut header: Header, mut fields: &[u8], output: &mut Vec<u8>) {
    header.flags &= END_STREAM;
    while !fields.is_empty() {
        let payload = take(&mut fields, MAX_PAYLOAD_BYTES);
        header.length = payload.len();
        if fields.is_empty() {
            header.flags |= END_HEADERS;
        }
        output.extend_from_slice(&header.encode());
        output.extend_from_slice(payload);
        (header.kind, header.flags) = (CONTINUATION, 0);
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    fn frame(kind: u8, flags: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
        [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags, 0, 0, 0, stream], payload].concat()
    }

    fn filtered(frames: &[Vec<u8>], chunk_bytes: usize) -> io::Result<Vec<u8>> {
        let (mut filter, mut output) = (FrameFilter::default(), Vec::new());
        for chunk in [PREFACE, &frames.concat()].concat().chunks(chunk_bytes) {
            if filter.skip(chunk) {
                output.extend_from_slice(chunk);
            } else {
                filter.filter(chunk, &mut output)?;
            }
        }
        Ok(output.strip_prefix(PREFACE).unwrap().to_vec())
    }

    #[test]
    fn the_preface_is_passed_on_in_one_piece_and_http1_unchanged() {
        for sent in [PREFACE, b"PUT /a HTTP/1.1\r\n\r\n", b"PRI * HTTP/2.0\r\n\r\nSX\r\n\r\n"] {
            for chunk_bytes in 1..=sent.len() {
                let (mut filter, mut output) = (FrameFilter::default(), Vec::new());
                for chunk in sent.chunks(chunk_bytes) {
                    assert!(sent != PREFACE || output.is_empty(), "{chunk_bytes}");
                    if filter.skip(chunk) {
                        output.extend_from_slice(chunk);
                    } else {
                        filter.filter(chunk, &mut output).unwrap();
                    }
                }
                assert_eq!(output, sent, "{chunk_bytes}");
            }
        }
    }

    #[test]
    fn authority_is_replaced_across_frames_and_reads() {
        let data = frame(DATA, 0, 1, b"\x41\x03a/b");
        let input = [
            frame(HEADERS, PADDED | PRIORITY | END_STREAM, 3, b"\x02\0\0\0\0\0\x41\x03a\0\0"),
            frame(CONTINUATION, 0, 3, b"/b"),
            frame(CONTINUATION, END_HEADERS, 3, b""),
            data.clone(),
        ];
        let expected = [frame(HEADERS, END_HEADERS | END_STREAM, 3, b"\x41\x03x.i"), data].concat();
        for chunk_bytes in 1..100 {
            assert_eq!(filtered(&input, chunk_bytes).unwrap(), expected, "{chunk_bytes}");
        }
    }

    #[test]
    fn only_adjacent_data_of_one_stream_is_merged() {
        let data = |stream, payload: &[u8]| frame(DATA, 0, stream, payload);
        let unchanged = [
            data(3, b"c"),
            data(3, &[0; MAX_PAYLOAD_BYTES]),
            data(1, b"d"),
            frame(DATA, END_STREAM, 1, b""),
        ]
        .concat();
        let input = [data(1, b"a"), data(3, b""), data(1, b"b"), unchanged.clone()];
        assert_eq!(filtered(&input, usize::MAX).unwrap(), [data(1, b"ab"), unchanged].concat());
    }

    #[test]
    fn endless_header_block_is_rejected() {
        for (length, count) in [(0, 60_000), (MAX_PAYLOAD_BYTES, 40)] {
            let input = [frame(HEADERS, 0, 1, b""), frame(CONTINUATION, 0, 1, &vec![0; length]).repeat(count)];
            assert!(filtered(&input, 4096).is_err());
        }
    }

    proptest! {
        #[test]
        fn arbitrary_frames_keep_their_data(
            frames in vec((0..10_u8, 0..64_u8, 1..3_u8, vec(any::<u8>(), 0..20)), 0..200),
            chunk_bytes in 1..300_usize,
        ) {
            let data_of = |mut bytes: &[u8]| {
                let data = std::iter::from_fn(|| read_frame(&mut bytes)).filter(|(header, _)| header.kind == DATA);
                data.flat_map(|(header, payload)| payload.iter().map(move |&byte| (header.stream, byte))).collect::<Vec<_>>()
            };
            let input: Vec<_> = frames.iter().map(|(kind, flags, stream, payload)| frame(*kind, *flags, *stream, payload)).collect();
            prop_assert_eq!(data_of(&filtered(&input, chunk_bytes).unwrap()), data_of(&input.concat()));
        }
    }
}

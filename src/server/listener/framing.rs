//! Finds the request lines in the bytes of an HTTP/1 connection, for the checks that hyper omits.
//!
//! A request target has no fragment (RFC 9112, 3.2), but the `http` crate drops one without a trace. An unescaped
//! `DELETE /v1/kv?prefix=#tmp/` would delete all keys. HTTP/2 targets are not checked.
//!
//! Invariants:
//! - The bytes are only read.
//! - The result depends only on the bytes, not on their splits or on the progress of hyper.
//! - A request is served only if its line was [approved](Framing::observe). After a doubt, no further line is approved.
//! - hyper rejects invalid framing and closes the connection, so only valid framing must be followed.

/// Above the limit of the request headers. hyper does not limit the line with the size of a chunk.
const MAX_LINE_BYTES: usize = 128 << 10;
/// The capacity that an idle connection keeps.
const KEPT_BYTES: usize = 256;
/// hyper parses its whole buffer again after each empty line before a request.
const MAX_EMPTY_LINES: usize = 64;

/// The kind of the next line.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Line {
    #[default]
    Request,
    Header {
        length: u64,
        is_chunked: bool,
    },
    ChunkSize,
    Trailer,
}

#[derive(Debug, Default)]
pub(super) struct Framing {
    /// Bytes of a body that precede the next line.
    body_bytes: u64,
    next: Line,
    /// The received part of that line.
    line: Vec<u8>,
    /// The empty lines since the last request line.
    empty_lines: usize,
    has_doubt: bool,
    has_valid_line: bool,
}

impl Framing {
    /// Follows the next bytes of the connection. Returns the number of request lines that it approves.
    pub(super) fn observe(&mut self, mut bytes: &[u8]) -> usize {
        let mut approved = 0;
        loop {
            let skipped = self.body_bytes.min(bytes.len() as u64);
            self.body_bytes -= skipped;
            bytes = &bytes[skipped as usize..];
            let end = bytes.iter().position(|byte| *byte == b'\n');
            let part = &bytes[..end.unwrap_or(bytes.len())];
            let room = MAX_LINE_BYTES - self.line.len();
            self.has_doubt |= part.len() > room;
            self.line.extend_from_slice(&part[..part.len().min(room)]);
            let Some(end) = end else { return approved };
            bytes = &bytes[end + 1..];
            approved += usize::from(self.end_line() && !self.has_doubt);
            self.line.clear();
            self.line.shrink_to(KEPT_BYTES);
        }
    }

    /// Processes a complete line. Returns whether it is a request line.
    fn end_line(&mut self) -> bool {
        let line = self.line.strip_suffix(b"\r").unwrap_or(&self.line);
        let is_request = self.next == Line::Request && !line.is_empty();
        self.next = match self.next {
            Line::Request if line.is_empty() => {
                self.empty_lines = self.empty_lines.saturating_add(1);
                Line::Request
            }
            Line::Request => {
                let needs_escaping = |byte: &&u8| matches!(byte, 0..=b' ' | b'"' | b'#' | b'<' | b'>' | b'`' | 0x7f);
                self.has_valid_line = line.iter().filter(needs_escaping).eq(b"  ");
                self.has_doubt |= line.contains(&b'#');
                self.empty_lines = 0;
                Line::Header {
                    length: 0,
                    is_chunked: false,
                }
            }
            Line::Header { is_chunked: true, .. } if line.is_empty() => Line::ChunkSize,
            Line::Header { length, .. } if line.is_empty() => {
                self.body_bytes = length;
                Line::Request
            }
            Line::Header { length, is_chunked } => Line::Header {
                length: value_of(line, b"content-length:").map_or(length, |value| number(value, 10)),
                // The last coding of a valid request is always `chunked`.
                is_chunked: is_chunked || value_of(line, b"transfer-encoding:").is_some(),
            },
            Line::ChunkSize => match number(line, 16) {
                0 => Line::Trailer,
                size => {
                    self.body_bytes = size.saturating_add(b"\r\n".len() as u64);
                    Line::ChunkSize
                }
            },
            Line::Trailer if line.is_empty() => Line::Request,
            Line::Trailer => Line::Trailer,
        };
        is_request
    }

    /// Returns whether the last request line is complete, and its target needs no further escaping.
    pub(super) fn has_valid_line(&self) -> bool {
        self.has_valid_line && !self.is_in_request_line()
    }

    pub(super) fn is_in_request_line(&self) -> bool {
        self.next == Line::Request && !self.line.is_empty()
    }

    /// Returns whether request headers have begun and are incomplete.
    pub(super) fn is_in_headers(&self) -> bool {
        self.is_in_request_line() || matches!(self.next, Line::Header { .. })
    }

    /// Returns whether the connection must end instead of waiting for the next request.
    pub(super) fn has_too_many_empty_lines(&self) -> bool {
        self.empty_lines > MAX_EMPTY_LINES
    }
}

/// `name` includes the colon.
fn value_of<'a>(line: &'a [u8], name: &[u8]) -> Option<&'a [u8]> {
    let (start, value) = line.split_at_checked(name.len())?;
    start.eq_ignore_ascii_case(name).then(|| value.trim_ascii_start())
}

/// Parses the digits at the start of `text`.
fn number(text: &[u8], radix: u32) -> u64 {
    let digits = text.iter().map_while(|byte| char::from(*byte).to_digit(radix));
    digits.fold(0, |sum, digit| sum.saturating_mul(radix.into()).saturating_add(digit.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_request_is_approved_after_a_line_that_is_too_long() {
        let mut framing = Framing::default();
        assert_eq!(framing.observe(b"PUT /a HTTP/1.1\r\ntransfer-encoding: chunked\r\n\r\n"), 1);
        assert_eq!(framing.observe(&b"0".repeat(2 * MAX_LINE_BYTES)), 0);
        assert_eq!(framing.line.len(), MAX_LINE_BYTES);
        assert_eq!(framing.observe(b"\r\n\r\nGET /a HTTP/1.1\r\n\r\n"), 0);
        assert!(framing.line.capacity() <= KEPT_BYTES);
    }
}

//! Decodes configuration files, JSON bodies, transactions, imports, scripts and credentials with `encoding_rs`.
//!
//! *Invariants*
//! - A byte-order mark selects the encoding. Without one, the text is UTF-8, unless the user has named another encoding.
//! - Nothing is guessed or replaced. An invalid byte is an error with its line.
//! - NUL is an error too, because UTF-16 without a mark would otherwise pass as UTF-8.

use std::borrow::Cow;
use std::io::{self, BufRead, Read};
use std::ops::Range;
use std::path::Path;

use encoding_rs::{Decoder, DecoderResult, Encoding, UTF_8};

use super::BOM;

/// Bytes of UTF-8 that are decoded at once.
const CHUNK_BYTES: usize = 16 << 10;

/// The reason why a line is not text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Fault {
    /// The bytes are invalid in the encoding with this name.
    #[error("not {0}")]
    Malformed(&'static str),
    /// The line contains NUL.
    #[error("not text, or UTF-16 without a byte-order mark (it contains NUL)")]
    Nul,
}

/// The error of the decoding. It shows no content, which can be a secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("line {line} is {fault}: save the text as UTF-8")]
#[non_exhaustive]
pub struct InvalidText {
    /// The first line has the number 1.
    pub line: u64,
    /// The cause.
    pub fault: Fault,
}

impl InvalidText {
    /// Returns the error of the decoding, if a read has failed with one.
    #[must_use]
    pub fn of(error: &io::Error) -> Option<InvalidText> {
        error.get_ref()?.downcast_ref().copied()
    }
}

/// Decodes a whole text.
///
/// # Errors
/// Contains an [`InvalidText`].
pub fn decode(bytes: &[u8]) -> io::Result<Cow<'_, str>> {
    // The body of a request can be large, and is not copied without need.
    match std::str::from_utf8(bytes) {
        Ok(text) if !bytes.contains(&0) => Ok(Cow::Borrowed(text.strip_prefix(BOM).unwrap_or(text))),
        Ok(_) | Err(_) => io::read_to_string(TextReader::new(bytes)).map(Cow::Owned),
    }
}

/// Reads a small text file.
///
/// # Errors
/// The file cannot be read, or the error contains an [`InvalidText`].
pub fn read_file(path: &Path) -> io::Result<String> {
    decode(&std::fs::read(path)?).map(Cow::into_owned)
}

/// Decodes a stream to UTF-8. It returns all text before an [`InvalidText`], and continues after the invalid bytes.
pub struct TextReader<R> {
    input: R,
    decoder: Decoder,
    chunk: Vec<u8>,
    /// The part of `chunk` that was not returned yet.
    unread: Range<usize>,
    next: Next,
    /// The line of the first unread byte.
    line: u64,
    /// CR, LF and CRLF each end one line.
    follows_cr: bool,
}

/// The part of the input that follows the chunk.
#[derive(Clone, Copy)]
enum Next {
    Text,
    Malformed,
    End,
}

impl<R: BufRead> TextReader<R> {
    /// Expects UTF-8 or a byte-order mark.
    pub fn new(input: R) -> TextReader<R> {
        TextReader::with_encoding(input, UTF_8)
    }

    /// Expects `encoding` or a byte-order mark.
    pub fn with_encoding(input: R, encoding: &'static Encoding) -> TextReader<R> {
        TextReader {
            input,
            decoder: encoding.new_decoder(),
            chunk: vec![0; CHUNK_BYTES],
            unread: 0..0,
            next: Next::Text,
            line: 1,
            follows_cr: false,
        }
    }

    fn decode_chunk(&mut self) -> io::Result<()> {
        let bytes = self.input.fill_buf()?;
        let is_last = bytes.is_empty();
        let (result, read, written) = self.decoder.decode_to_utf8_without_replacement(bytes, &mut self.chunk, is_last);
        self.input.consume(read);
        self.unread = 0..written;
        self.next = match result {
            DecoderResult::Malformed(..) => Next::Malformed,
            DecoderResult::InputEmpty if is_last => Next::End,
            DecoderResult::InputEmpty | DecoderResult::OutputFull => Next::Text,
        };
        Ok(())
    }

    fn invalid(&mut self, fault: Fault) -> io::Error {
        self.follows_cr = false;
        io::Error::new(io::ErrorKind::InvalidData, InvalidText { line: self.line, fault })
    }
}

impl<R: BufRead> Read for TextReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.unread.is_empty() {
            match self.next {
                Next::Text => self.decode_chunk()?,
                Next::End => return Ok(0),
                Next::Malformed => {
                    self.next = Next::Text;
                    return Err(self.invalid(Fault::Malformed(self.decoder.encoding().name())));
                }
            }
        }
        let text = self.chunk.get(self.unread.clone()).unwrap_or_default();
        if text.first() == Some(&0) {
            self.unread.start += 1;
            return Err(self.invalid(Fault::Nul));
        }
        let mut count = 0;
        for (&byte, slot) in text.iter().zip(buffer) {
            if byte == 0 {
                break;
            }
            if byte == b'\r' || (byte == b'\n' && !self.follows_cr) {
                self.line += 1;
            }
            self.follows_cr = byte == b'\r';
            *slot = byte;
            count += 1;
        }
        self.unread.start += count;
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use std::io::BufReader;

    use super::*;

    fn utf16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(bytes).collect()
    }

    /// Also checks that the short reads of a pipe have the same result.
    fn decoded(bytes: &[u8]) -> Result<String, InvalidText> {
        let typed = |error| InvalidText::of(&error).unwrap();
        let whole = decode(bytes).map(Cow::into_owned).map_err(typed);
        for capacity in [1, 3, 1000] {
            let streamed = io::read_to_string(TextReader::new(BufReader::with_capacity(capacity, bytes)));
            assert_eq!(streamed.map_err(typed), whole, "{capacity} at a time: {:?}", bytes.get(..8));
        }
        whole
    }

    #[test]
    fn each_byte_order_mark_yields_the_same_text() {
        for text in ["", "a", "ab", "[raft]\n", &"{\"a\":\"ä€𝄞\"}\r\n".repeat(3_000)] {
            let marked = format!("{BOM}{text}");
            for bytes in [
                text.into(),
                marked.clone().into(),
                utf16(&marked, u16::to_le_bytes),
                utf16(&marked, u16::to_be_bytes),
            ] {
                assert_eq!(decoded(&bytes).as_deref(), Ok(text));
            }
        }
    }

    #[test]
    fn an_error_has_the_line_and_the_cause() {
        let [utf8, utf16le] = ["UTF-8", "UTF-16LE"].map(Fault::Malformed);
        for (bytes, line, fault) in [
            (&b"a\r\nb\rc\n\ncaf\xe9\n"[..], 5, utf8),
            (b"\xef\xbb\xbf\n\xe9", 2, utf8),
            (b"\xef\xbb", 1, utf8),
            (b"\xff\xfe\n\0}", 2, utf16le),
            (b"\xff\xfe\0\xdc{\0", 1, utf16le),
            (&utf16("a=1", u16::to_le_bytes), 1, Fault::Nul),
            (&utf16("ключ=1", u16::to_be_bytes), 1, Fault::Nul),
            // UTF-32.
            (b"\xff\xfe\0\0a\0\0\0", 1, Fault::Nul),
            // `>>` of PowerShell appends UTF-16 to a file in UTF-8.
            (b"a=1\nb\0=\0", 2, Fault::Nul),
        ] {
            assert_eq!(decoded(bytes), Err(InvalidText { line, fault }), "{bytes:?}");
        }
    }
}

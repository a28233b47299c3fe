//! Converts user-written text to UTF-8: configuration files, JSON bodies, transactions, imports, scripts and credentials.
//!
//! *Invariants*
//! - The encoding is detected only from a byte-order mark, or from a NUL in the first two bytes (UTF-16 without a mark). This assumes that
//!   texts start with an ASCII character and contain no NUL.
//! - Input other than UTF-16 is passed through without its mark. The caller validates it, because the caller can report the line.
//! - [`Utf8Reader`] buffers one chunk at a time.

pub mod escape;

use std::borrow::Cow;
use std::io::{self, Read};
use std::path::Path;

/// The byte-order mark.
pub const BOM: char = '\u{feff}';

/// Bytes of UTF-16 converted at once.
const CHUNK_BYTES: usize = 16 << 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Encoding {
    /// UTF-8, not validated.
    Plain,
    Utf16Le,
    Utf16Be,
}

/// Returns the encoding and the length of the byte-order mark.
#[inline]
fn recognise(head: &[u8]) -> (Encoding, usize) {
    match head {
        [0xef, 0xbb, 0xbf, ..] => (Encoding::Plain, 3),
        [0xff, 0xfe, ..] => (Encoding::Utf16Le, 2),
        [0xfe, 0xff, ..] => (Encoding::Utf16Be, 2),
        [1..=255, 0, ..] => (Encoding::Utf16Le, 0),
        [0, 1..=255, ..] => (Encoding::Utf16Be, 0),
        _ => (Encoding::Plain, 0),
    }
}

/// Converts the text to UTF-8 and removes a byte-order mark.
///
/// # Errors
/// The text is invalid UTF-16.
#[inline]
pub fn to_utf8(text: &[u8]) -> io::Result<Cow<'_, [u8]>> {
    match recognise(text) {
        (Encoding::Plain, mark) => Ok(Cow::Borrowed(text.get(mark..).unwrap_or_default())),
        _ => {
            let mut converted = Vec::with_capacity(text.len());
            Utf8Reader::new(text).read_to_end(&mut converted)?;
            Ok(Cow::Owned(converted))
        }
    }
}

/// Reads a small text file.
///
/// # Errors
/// The file cannot be read, or is neither UTF-8 nor UTF-16.
pub fn read_file(path: &Path) -> io::Result<String> {
    let text = std::fs::read(path)?;
    let text = String::from_utf8(to_utf8(&text)?.into_owned());
    text.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Removes whitespace and a byte-order mark around a text, such as a token from `$(cat FILE)`.
#[must_use]
#[inline]
pub fn trim(text: &str) -> &str {
    text.trim_matches(|c: char| c == BOM || c.is_whitespace())
}

/// Decodes Windows-1252, which Excel uses for CSV in Western locales. Returns `None` for NUL and for unassigned bytes.
#[must_use]
pub fn from_windows_1252(bytes: &[u8]) -> Option<String> {
    /// The characters 0x80 to 0x9f. All other bytes equal their Unicode code point.
    const HIGH: &str = "€\0‚ƒ„…†‡ˆ‰Š‹Œ\0Ž\0\0‘’“”•–—˜™š›œ\0žŸ";
    let decode = |byte: u8| match byte {
        0x80..=0x9f => HIGH.chars().nth(usize::from(byte - 0x80)),
        _ => Some(char::from(byte)),
    };
    bytes.iter().map(|byte| decode(*byte).filter(|c| *c != '\0')).collect()
}

/// The streaming version of [`to_utf8`].
#[derive(Debug)]
pub struct Utf8Reader<R> {
    input: R,
    /// `None` before the first read.
    encoding: Option<Encoding>,
    /// Converted output. The bytes before `given` were already returned.
    ready: Vec<u8>,
    given: usize,
    /// An incomplete code unit or surrogate pair.
    rest: Vec<u8>,
}

impl<R: Read> Utf8Reader<R> {
    /// Wraps `input`.
    pub fn new(input: R) -> Utf8Reader<R> {
        Utf8Reader {
            input,
            encoding: None,
            ready: Vec::new(),
            given: 0,
            rest: Vec::new(),
        }
    }

    /// Detects the encoding from as few bytes as possible, so that a pipe does not block needlessly.
    fn begin(&mut self) -> io::Result<Encoding> {
        let mut head = Vec::new();
        while matches!(head[..], [] | [_] | [0xef, 0xbb]) {
            let mut byte = [0];
            if read_some(&mut self.input, &mut byte)? == 0 {
                break;
            }
            head.extend(byte);
        }
        let (encoding, mark) = recognise(&head);
        let content = head.split_off(mark);
        match encoding {
            Encoding::Plain => self.ready = content,
            Encoding::Utf16Le | Encoding::Utf16Be => self.rest = content,
        }
        self.encoding = Some(encoding);
        Ok(encoding)
    }

    /// Converts the next chunk of UTF-16 into `ready`, which stays empty at the end of the input.
    fn convert(&mut self, unit: fn([u8; 2]) -> u16) -> io::Result<()> {
        let mut chunk = vec![0; CHUNK_BYTES];
        (self.given, self.ready) = (0, Vec::new());
        while self.ready.is_empty() {
            let read = read_some(&mut self.input, &mut chunk)?;
            self.rest.extend_from_slice(chunk.get(..read).unwrap_or_default());
            let is_end = read == 0;
            if is_end && self.rest.is_empty() {
                return Ok(());
            }
            let (pairs, odd) = self.rest.as_chunks::<2>();
            let mut units: Vec<u16> = pairs.iter().map(|pair| unit(*pair)).collect();
            let mut left = odd.to_vec();
            if !is_end && units.last().is_some_and(|last| (0xd800..0xdc00).contains(last)) {
                units.pop();
                left.splice(0..0, pairs.last().copied().unwrap_or_default());
            }
            let text = String::from_utf16(&units).ok().filter(|_| !is_end || odd.is_empty());
            let text = text.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "invalid UTF-16: save the text as UTF-8"))?;
            self.ready = text.into_bytes();
            self.rest = left;
        }
        Ok(())
    }
}

fn read_some(input: &mut impl Read, buffer: &mut [u8]) -> io::Result<usize> {
    loop {
        match input.read(buffer) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            other => return other,
        }
    }
}

impl<R: Read> Read for Utf8Reader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let encoding = match self.encoding {
            Some(encoding) => encoding,
            None => self.begin()?,
        };
        if self.given == self.ready.len() {
            match encoding {
                Encoding::Plain => return self.input.read(buffer),
                Encoding::Utf16Le => self.convert(u16::from_le_bytes)?,
                Encoding::Utf16Be => self.convert(u16::from_be_bytes)?,
            }
        }
        let read = self.ready.get(self.given..).unwrap_or_default().read(buffer)?;
        self.given += read;
        Ok(read)
    }
}

/// Returns the message of the innermost source of an error.
pub fn root_cause(error: &dyn std::error::Error) -> String {
    let mut cause = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    cause.to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a text longer than one chunk, with characters of one to four bytes.
    fn long() -> String {
        "{\"a\":\"ä€𝄞\"}\r\n".repeat(3_000)
    }

    fn utf16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(bytes).collect()
    }

    /// Simulates the short reads of a pipe.
    struct Dripping<'a>(&'a [u8], usize);

    impl Read for Dripping<'_> {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            let most = buffer.len().min(self.1);
            self.0.read(&mut buffer[..most])
        }
    }

    #[test]
    fn all_encodings_yield_the_same_text() {
        for text in ["", "a", "ab", "{}", "[raft]\n", &long()] {
            let marked = |text: &str| format!("\u{feff}{text}");
            let mut saved = vec![text.as_bytes().to_vec(), marked(text).into_bytes()];
            for bytes in [u16::to_le_bytes, u16::to_be_bytes] {
                saved.push(utf16(&marked(text), bytes));
                saved.push(utf16(text, bytes));
            }
            for bytes in saved {
                assert_eq!(to_utf8(&bytes).unwrap(), text.as_bytes(), "{:?}", bytes.get(..8));
                for most in [1, 3, 1000] {
                    let mut read = String::new();
                    Utf8Reader::new(Dripping(&bytes, most)).read_to_string(&mut read).unwrap();
                    assert_eq!(read, text, "{most} at a time: {:?}", bytes.get(..8));
                }
            }
        }
    }

    #[test]
    fn input_other_than_utf16_is_unchanged() {
        for bytes in [&b"\xffabc"[..], b"\0\0\0\0", b"\xef\xbb", b"caf\xe9", b"\xfe"] {
            assert_eq!(to_utf8(bytes).unwrap(), bytes);
        }
    }

    #[test]
    fn invalid_utf16_is_an_error() {
        for bytes in [&b"\xff\xfe{\0}"[..], b"\xff\xfe\0\xd8", b"\xff\xfe\0\xdc{\0"] {
            let error = to_utf8(bytes).unwrap_err().to_string();
            assert!(error.contains("UTF-16"), "{bytes:?}: {error}");
        }
    }
}

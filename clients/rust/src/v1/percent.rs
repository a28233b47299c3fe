//! Percent-encoding of bytes. Input is decoded exactly once and is not normalized.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};

/// Decodes `%XX` escapes. Returns `None` if an escape is invalid.
#[inline]
pub fn decode(raw: &[u8]) -> Option<Vec<u8>> {
    let mut bytes = Vec::with_capacity(raw.len());
    let mut rest = raw.iter();
    while let Some(&byte) = rest.next() {
        bytes.push(match byte {
            b'%' => (hex_digit(*rest.next()?)? << 4) | hex_digit(*rest.next()?)?,
            plain => plain,
        });
    }
    Some(bytes)
}

#[inline]
fn hex_digit(digit: u8) -> Option<u8> {
    char::from(digit).to_digit(16).map(|value| value as u8)
}

/// Encodes bytes for a path or a query value. `/` is not escaped, for readability.
#[inline]
pub fn encode(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    push_encoded(&mut text, bytes, true);
    text
}

/// Appends the bytes and escapes all except the unreserved characters of RFC 3986. With `keep_slash`, `/` is not escaped either.
#[inline]
pub fn push_encoded(text: &mut String, bytes: &[u8], keep_slash: bool) {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');
    const EXCEPT_SLASH: &AsciiSet = &ESCAPED.remove(b'/');
    text.extend(percent_encode(bytes, if keep_slash { EXCEPT_SLASH } else { ESCAPED }));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_byte_survives_encoding_and_one_decoding() {
        let all: Vec<u8> = (0..=255).collect();
        assert_eq!(decode(encode(&all).as_bytes()), Some(all));
    }

    #[test]
    fn decodes_once_and_keeps_plus() {
        assert_eq!(decode(b"a%252Fb+c%2f%00"), Some(b"a%2Fb+c/\0".to_vec()));
    }

    #[test]
    fn a_broken_escape_is_none() {
        for broken in ["%", "%4", "a%zz", "%4g", "%%41"] {
            assert_eq!(decode(broken.as_bytes()), None, "{broken}");
        }
    }
}

//! Escapes text of users for terminals and logs.
//!
//! *Invariants*
//! - Only [`is_unsafe`] decides which characters a terminal must not receive.
//! - Escaping is idempotent, because backslashes are unchanged. The final output can therefore escape everything again.

use std::borrow::Cow;
use std::fmt::Write as _;

/// Returns whether the character can control a terminal, reorder a line or hide a difference between two texts. U+200C and
/// U+200D are safe, because emoji and several scripts need them.
#[inline]
pub fn is_unsafe(c: char) -> bool {
    let is_direction = matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{206f}');
    let is_separator = matches!(c, '\u{2028}' | '\u{2029}');
    let is_invisible = matches!(c, '\u{200b}' | '\u{2060}'..='\u{2064}' | '\u{feff}' | '\u{fff9}'..='\u{fffb}');
    c.is_control() || is_direction || is_separator || is_invisible
}

/// Returns whether the character is invisible or looks like an ASCII space.
pub fn is_unseen(c: char) -> bool {
    !c.is_control() && (is_unsafe(c) || c.is_whitespace() && !c.is_ascii() || matches!(c, '\u{ad}' | '\u{200c}' | '\u{200d}'))
}

/// Escapes unsafe characters and invalid UTF-8. `keep_lines` leaves newlines and tabs unchanged.
pub fn visible(bytes: &[u8], keep_lines: bool) -> String {
    let mut out = String::with_capacity(bytes.len());
    push_visible(&mut out, bytes, keep_lines);
    out
}

/// Like [`visible`], but appends to `out`.
pub fn push_visible(out: &mut String, mut bytes: &[u8], keep_lines: bool) {
    while !bytes.is_empty() {
        // Printable ASCII is copied without decoding. It is never part of a longer character.
        let (printable, rest) = split_run(bytes, true);
        out.push_str(std::str::from_utf8(printable).unwrap_or_default());
        let (other, rest) = split_run(rest, false);
        if !other.is_empty() {
            push_escaped(out, other, |c| match c {
                '\n' | '\t' if keep_lines => Escape::None,
                c if c.is_control() => Escape::Bytes,
                c if is_unsafe(c) => Escape::Unicode,
                _ => Escape::None,
            });
        }
        bytes = rest;
    }
}

/// Splits after the leading bytes that are printable ASCII, or that are not.
fn split_run(bytes: &[u8], is_printable: bool) -> (&[u8], &[u8]) {
    let end = bytes.iter().position(|byte| matches!(byte, b' '..=b'~') != is_printable);
    bytes.split_at(end.unwrap_or(bytes.len()))
}

/// Escapes the unsafe characters that a JSON encoder leaves in strings. The value of the document is unchanged.
#[inline]
pub fn visible_json(json: &str) -> Cow<'_, str> {
    // Characters below DEL are already escaped, or are whitespace between tokens.
    let is_left = |c: char| c >= '\x7f' && is_unsafe(c);
    if (json.is_ascii() && memchr::memchr(0x7f, json.as_bytes()).is_none()) || !json.contains(is_left) {
        return Cow::Borrowed(json);
    }
    Cow::Owned(escaped(json.as_bytes(), |c| if is_left(c) { Escape::Json } else { Escape::None }))
}

/// The notation of a character in [`escaped`].
pub enum Escape {
    None,
    /// A backslash before the character.
    Backslash,
    /// `\n`, `\t`, `\r`, or `\xNN` for each byte.
    Bytes,
    /// `\u{NNNN}`.
    Unicode,
    /// `\uNNNN` for each unit of UTF-16.
    Json,
}

/// Writes each character in the notation that `escape` selects, and invalid UTF-8 as `\xNN`.
pub fn escaped(bytes: &[u8], escape: impl Fn(char) -> Escape) -> String {
    let mut out = String::with_capacity(bytes.len());
    push_escaped(&mut out, bytes, escape);
    out
}

fn push_escaped(out: &mut String, bytes: &[u8], escape: impl Fn(char) -> Escape) {
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            match escape(c) {
                Escape::None => out.push(c),
                Escape::Backslash => out.extend(['\\', c]),
                Escape::Bytes if matches!(c, '\n' | '\t' | '\r') => out.extend(c.escape_default()),
                Escape::Bytes => push_bytes(out, c.encode_utf8(&mut [0; 4]).as_bytes()),
                Escape::Unicode => out.extend(c.escape_unicode()),
                Escape::Json => push_units(out, c.encode_utf16(&mut [0; 2])),
            }
        }
        push_bytes(out, chunk.invalid());
    }
}

fn push_bytes(out: &mut String, bytes: &[u8]) {
    for byte in bytes {
        // Writing to a string cannot fail.
        let _ = write!(out, "\\x{byte:02x}");
    }
}

fn push_units(out: &mut String, units: &[u16]) {
    for unit in units {
        // Writing to a string cannot fail.
        let _ = write!(out, "\\u{unit:04x}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsafe_characters_and_invalid_bytes_are_escaped_once() {
        for (bytes, shown) in [
            (&b"a\x1b[2J\xff\n"[..], r"a\x1b[2J\xff\n"),
            (b"\xc3a\xa4\xc3\xa4~\x7f \x1f\xe2\x80", r"\xc3a\xa4ä~\x7f \x1f\xe2\x80"),
            ("\0\t\r\x7f\u{85}\u{9b}".as_bytes(), r"\x00\t\r\x7f\xc2\x85\xc2\x9b"),
            ("\u{202e}a\u{2066}\u{61c}\u{2028}".as_bytes(), r"\u{202e}a\u{2066}\u{61c}\u{2028}"),
            ("ä\\ 👩\u{200d}💻 שלום".as_bytes(), "ä\\ 👩\u{200d}💻 שלום"),
        ] {
            assert_eq!(visible(bytes, false), shown);
            assert_eq!(visible(shown.as_bytes(), false), shown);
        }
        assert_eq!(visible("ä\t\r\n".as_bytes(), true), "ä\t\\r\n");
    }

    #[test]
    fn escaped_json_has_the_same_value() {
        let text: String = ('\0'..='\u{ffff}').chain(['\\', '\x7f', '𝄞']).collect();
        let json = serde_json::to_string(&text).unwrap();
        let shown = visible_json(&json);
        assert!(!shown.contains(is_unsafe));
        assert_eq!(visible_json("\"\x7f\""), r#""\u007f""#);
        assert_eq!(serde_json::from_str::<String>(&shown).unwrap(), text);
    }
}

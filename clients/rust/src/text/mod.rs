//! The text of users: its decoding, and its escaping for terminals.

mod decode;
pub mod escape;

pub use self::decode::{Fault, InvalidText, TextReader, decode, read_file};

/// The byte-order mark.
pub const BOM: char = '\u{feff}';

/// Removes whitespace and a byte-order mark around a text, such as a token from `$(cat FILE)`.
#[must_use]
#[inline]
pub fn trim(text: &str) -> &str {
    text.trim_matches(|c: char| c == BOM || c.is_whitespace())
}

/// Returns the message of the innermost source of an error.
pub fn root_cause(error: &dyn std::error::Error) -> String {
    let mut cause = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    cause.to_string()
}

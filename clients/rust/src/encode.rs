//! URL construction. All bytes except the unreserved characters of RFC 3986 are percent-encoded, so that keys arrive unchanged.

use std::time::Duration;

use crate::v1::percent::push_encoded;

/// Percent-encodes all bytes except letters, digits and `-._~`.
#[must_use]
pub fn percent_encode(bytes: &[u8]) -> String {
    let mut out = String::with_capacity(bytes.len() + 16);
    push_encoded(&mut out, bytes, false);
    out
}

/// Builder for a path and query string.
#[derive(Debug, Clone)]
pub(super) struct Target {
    text: String,
}

impl Target {
    pub(super) fn new(path: &str) -> Target {
        Target { text: path.to_owned() }
    }

    /// The path of a key.
    pub(super) fn key(key: &[u8]) -> Target {
        let mut target = Target::new("/v1/kv/");
        push_encoded(&mut target.text, key, false);
        target
    }

    /// Appends a parameter.
    pub(super) fn set(&mut self, name: &str, value: impl AsRef<[u8]>) {
        self.text.push(if self.text.contains('?') { '&' } else { '?' });
        self.text.push_str(name);
        self.text.push('=');
        push_encoded(&mut self.text, value.as_ref(), false);
    }

    /// Appends a parameter if it has a value.
    pub(super) fn set_number(&mut self, name: &str, value: Option<u64>) {
        if let Some(value) = value {
            self.set(name, value.to_string());
        }
    }

    /// Appends `name=true` if `value` is true.
    pub(super) fn set_flag(&mut self, name: &str, value: bool) {
        if value {
            self.set(name, "true");
        }
    }

    pub(super) fn as_str(&self) -> &str {
        &self.text
    }
}

/// Formats a duration for a query parameter.
pub(super) fn millis(duration: Duration) -> String {
    format!("{}ms", duration.as_millis().max(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_byte_that_is_not_unreserved_is_encoded() {
        assert_eq!(percent_encode(b"aZ09-._~"), "aZ09-._~");
        assert_eq!(percent_encode(b"a/b c+%\0\xff\xc3\xa4"), "a%2Fb%20c%2B%25%00%FF%C3%A4");
        assert_eq!(percent_encode(b".."), "..");
    }

    #[test]
    fn parameters_are_joined_and_encoded() {
        let mut target = Target::key(b"a&b");
        target.set_number("revision", Some(7));
        target.set_number("limit", None);
        target.set_flag("prev", true);
        target.set("prefix", b"x=y&");
        assert_eq!(target.as_str(), "/v1/kv/a%26b?revision=7&prev=true&prefix=x%3Dy%26");
    }
}

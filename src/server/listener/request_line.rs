//! Checks of the HTTP/1 request line that the HTTP library omits.
//!
//! A request target has no fragment (RFC 9112, 3.2), but the `http` crate silently drops one. An unescaped `DELETE /v1/kv?prefix=#tmp/`
//! would delete all keys. Therefore `#` is replaced with a byte that the library rejects with `400`. HTTP/2 targets and pipelined requests
//! are not checked. Interactive clients do not pipeline.

/// hyper parses its whole buffer again after each empty line, so more of them before a request are turned into an error.
const MAX_LEADING_BYTES: u8 = 64;

/// Scans an HTTP/1 request up to the end of its request line.
#[derive(Debug, Default)]
pub(super) struct RequestLine {
    /// The request line has started. Empty lines may precede it.
    begun: bool,
    over: bool,
    leading: u8,
    /// Number of bytes that a target cannot contain. A valid line has two spaces and a carriage return.
    separators: u8,
}

impl RequestLine {
    /// Scans the next bytes of the connection.
    pub(super) fn take(&mut self, bytes: &mut [u8]) {
        for byte in bytes {
            match byte {
                _ if self.over => return,
                b'\r' | b'\n' if !self.begun && self.leading < MAX_LEADING_BYTES => self.leading += 1,
                b'\r' | b'\n' if !self.begun => (*byte, self.begun) = (0, true),
                b'\n' => self.over = true,
                b'#' => (*byte, self.separators) = (b'<', u8::MAX),
                ..=b' ' | b'"' | b'<' | b'>' | b'`' | 0x7f => (self.begun, self.separators) = (true, self.separators.saturating_add(1)),
                _ => self.begun = true,
            }
        }
    }

    /// Returns whether the request line is complete, and its target needs no further escaping.
    pub(super) fn looks_valid(&self) -> bool {
        self.over && self.separators == 3
    }

    /// Returns whether the request line has started and is incomplete.
    pub(super) fn is_open(&self) -> bool {
        self.begun && !self.over
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn taken(chunks: &[&str]) -> String {
        let mut line = RequestLine::default();
        let taken = chunks.iter().flat_map(|chunk| {
            let mut bytes = chunk.as_bytes().to_vec();
            line.take(&mut bytes);
            bytes
        });
        String::from_utf8(taken.collect()).expect("UTF-8")
    }

    #[test]
    fn too_many_leading_empty_lines_become_invalid() {
        assert_eq!(taken(&["\n"; 66]), "\n".repeat(64) + "\0\n");
    }

    #[test]
    fn only_the_request_line_is_modified() {
        assert_eq!(taken(&["PUT /a#b HTTP/1.1\r\nx: #\r\n\r\n#"]), "PUT /a<b HTTP/1.1\r\nx: #\r\n\r\n#");
        assert_eq!(
            taken(&["\r\n\r", "\nPUT /", "a", "#b H", "TTP/1.1\r", "\n#"]),
            "\r\n\r\nPUT /a<b HTTP/1.1\r\n#"
        );
        assert_eq!(taken(&["PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n##"]), "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n##");
    }
}

//! Finds the end of a JSON object in a growing buffer. Each byte is examined once, however the input is split.

/// Tracks strings and nesting. The parser validates the syntax afterwards.
#[derive(Default)]
pub(in crate::api::etcd) struct Scanner {
    scanned: usize,
    depth: usize,
    in_string: bool,
    is_escaped: bool,
}

impl Scanner {
    /// Returns the length of the object at the start of `buffer` once it is complete, and resets the scanner. Any other first byte
    /// is returned as a document, so that the parser rejects it immediately.
    pub(in crate::api::etcd) fn find_end(&mut self, buffer: &[u8]) -> Option<usize> {
        for &byte in buffer.get(self.scanned..)? {
            self.scanned += 1;
            match byte {
                _ if self.is_escaped => self.is_escaped = false,
                b'\\' if self.in_string => self.is_escaped = true,
                b'"' => self.in_string = !self.in_string,
                _ if self.in_string => {}
                b'{' => self.depth += 1,
                b'}' => self.depth = self.depth.saturating_sub(1),
                _ => {}
            }
            if self.depth == 0 {
                return Some(std::mem::take(self).scanned);
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_end_without_reading_a_byte_twice() {
        let document = br#"{"a}":["\"}",{"b":"\\"}],"{":{}}"#;
        let mut scanner = Scanner::default();
        for (offset, &byte) in document.iter().enumerate() {
            // Earlier bytes are overwritten, so reading them again would end the document.
            let buffer = [vec![b'}'; offset], vec![byte]].concat();
            assert_eq!(scanner.find_end(&buffer), (offset + 1 == document.len()).then_some(document.len()));
        }
        assert_eq!(scanner.find_end(b"{}{}"), Some(2));
        assert_eq!(scanner.find_end(b"nonsense"), Some(1));
    }
}

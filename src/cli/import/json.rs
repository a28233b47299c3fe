//! A streaming JSON reader that tracks line numbers and buffers one value at a time.

use std::io::{self, BufRead};

use metcd_client::text::InvalidText;

/// Maximum size of a JSON value. Exceeds the largest value that a server accepts, even if every byte is escaped.
const MAX_VALUE_BYTES: usize = 256 << 20;

const OTHER_ENCODING: &str =
    "save the file as UTF-8, or name its encoding with --encoding LABEL, such as windows-1252, windows-1251, shift_jis or utf-16le";

/// An input error with its line number.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct InputError {
    pub(super) line: u64,
    pub(super) why: String,
}

impl InputError {
    pub(super) fn new(line: u64, why: impl Into<String>) -> InputError {
        InputError { line, why: why.into() }
    }

    /// Describes a read that has failed in `line`.
    pub(super) fn of_read(line: u64, error: &io::Error) -> InputError {
        match InvalidText::of(error) {
            Some(InvalidText { line, fault, .. }) => InputError::new(line, format!("{fault}: {OTHER_ENCODING}")),
            None => InputError::new(line, format!("cannot be read: {error}")),
        }
    }
}

pub(super) struct Json<R> {
    input: R,
    /// The line of the next byte.
    line: u64,
    /// The line in which the current value started.
    began: u64,
}

impl<R: BufRead> Json<R> {
    pub(super) fn new(input: R) -> Json<R> {
        Json { input, line: 1, began: 1 }
    }

    /// The line of the next byte.
    pub(super) fn line(&self) -> u64 {
        self.line
    }

    fn not_json(&self, why: &str) -> InputError {
        InputError::new(self.line, format!("not JSON: {why}"))
    }

    /// Reports a truncated value at the line where it started.
    fn truncated(&self) -> InputError {
        InputError::new(self.began, "not JSON: the input ends before this value is complete")
    }

    /// Skips whitespace and returns the next byte without consuming it.
    pub(super) fn peek(&mut self) -> Result<Option<u8>, InputError> {
        loop {
            let Some(byte) = self.next_byte()? else { return Ok(None) };
            match byte {
                b' ' | b'\t' | b'\r' => {}
                b'\n' => self.line += 1,
                other => return Ok(Some(other)),
            }
            self.input.consume(1);
        }
    }

    fn next_byte(&mut self) -> Result<Option<u8>, InputError> {
        loop {
            match self.input.fill_buf() {
                Ok(buffer) => return Ok(buffer.first().copied()),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(InputError::of_read(self.line, &error)),
            }
        }
    }

    /// Consumes the opening bracket that [`peek`](Json::peek) returned.
    pub(super) fn open(&mut self) {
        self.began = self.line;
        self.input.consume(1);
    }

    /// Advances to the next item of an object or array. At the closing bracket, consumes it and returns false.
    fn next_item(&mut self, is_first: bool, end: u8) -> Result<bool, InputError> {
        let next = self.peek()?.ok_or_else(|| self.truncated())?;
        if next == end {
            self.input.consume(1);
            return Ok(false);
        }
        if is_first {
            return Ok(true);
        }
        if next != b',' {
            return Err(self.not_json(&format!("expected `,` or `{}`", char::from(end))));
        }
        self.input.consume(1);
        match self.peek()? {
            None => Err(self.truncated()),
            Some(next) if next == end => Err(self.not_json("trailing comma")),
            Some(_) => Ok(true),
        }
    }

    /// Advances to the next array element. Returns false at the end of the array.
    pub(super) fn element(&mut self, is_first: bool) -> Result<bool, InputError> {
        self.next_item(is_first, b']')
    }

    /// Reads the name of the next field and stops before its value. Returns `None` at the end of the object.
    pub(super) fn member(&mut self, is_first: bool) -> Result<Option<String>, InputError> {
        if !self.next_item(is_first, b'}')? {
            return Ok(None);
        }
        if self.peek()? != Some(b'"') {
            return Err(self.not_json("a name in double quotes is missing"));
        }
        let name = self.value()?;
        let serde_json::Value::String(name) = name else {
            return Err(self.not_json("a field name must be a string"));
        };
        match self.peek()? {
            Some(b':') => self.input.consume(1),
            // The name can be a misplaced value, which can be a secret.
            Some(_) => return Err(self.not_json("expected `:` after a name")),
            None => return Err(self.truncated()),
        }
        self.peek()?.ok_or_else(|| self.truncated())?;
        Ok(Some(name))
    }

    pub(super) fn value(&mut self) -> Result<serde_json::Value, InputError> {
        // Most values are valid and within the buffer. The end of the buffer could cut a number.
        if matches!(self.peek()?, Some(b'"' | b'{'))
            && let Ok(buffer) = self.input.fill_buf()
        {
            let mut values = serde_json::Deserializer::from_slice(buffer).into_iter::<serde_json::Value>();
            if let Some(Ok(value)) = values.next() {
                let count = values.byte_offset();
                if !value.is_string() {
                    self.line += newlines(&buffer[..count]);
                }
                self.input.consume(count);
                return Ok(value);
            }
        }
        let text = self.text()?;
        self.parse(&text)
    }

    /// Returns the next value and, unless it is a string, its source text.
    pub(super) fn value_as_written(&mut self) -> Result<(serde_json::Value, String), InputError> {
        let text = self.text()?;
        let value = self.parse(&text)?;
        let written = if value.is_string() { Vec::new() } else { text };
        Ok((value, String::from_utf8_lossy(&written).into_owned()))
    }

    fn parse(&self, text: &[u8]) -> Result<serde_json::Value, InputError> {
        if text.is_empty() {
            return Err(self.not_json("a value is missing"));
        }
        serde_json::from_slice(text).map_err(|error| {
            let message = error.to_string();
            // Remove the position, which is relative to this value.
            self.not_json(message.split(" at line ").next().unwrap_or_default())
        })
    }

    /// Reads the source text of the next value.
    fn text(&mut self) -> Result<Vec<u8>, InputError> {
        self.peek()?.ok_or_else(|| self.truncated())?;
        let mut text = Vec::new();
        let mut extent = Extent::default();
        loop {
            let buffer = match self.input.fill_buf() {
                Ok(buffer) => buffer,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => return Err(InputError::of_read(self.line, &error)),
            };
            if buffer.is_empty() {
                // The end of the input terminates a number.
                return if extent.is_scalar() { Ok(text) } else { Err(self.truncated()) };
            }
            let end = buffer.iter().position(|byte| extent.ends_before(*byte));
            let taken = buffer.get(..end.unwrap_or(buffer.len())).unwrap_or_default();
            text.extend_from_slice(taken);
            self.line += newlines(taken);
            let count = taken.len();
            self.input.consume(count);
            if extent.is_broken {
                return Err(self.not_json("unterminated string: add the closing quote, or write a newline as \\n"));
            }
            if end.is_some() {
                return Ok(text);
            }
            if text.len() > MAX_VALUE_BYTES {
                return Err(InputError::new(
                    self.began,
                    format!("the value is longer than {} MiB", MAX_VALUE_BYTES >> 20),
                ));
            }
        }
    }
}

fn newlines(text: &[u8]) -> u64 {
    text.iter().filter(|byte| **byte == b'\n').count() as u64
}

/// Finds the end of a value.
#[derive(Debug, Default)]
struct Extent {
    depth: usize,
    in_string: bool,
    is_escaped: bool,
    has_begun: bool,
    is_over: bool,
    is_broken: bool,
}

impl Extent {
    /// Returns true if `byte` follows the end of the value. Otherwise consumes the byte.
    fn ends_before(&mut self, byte: u8) -> bool {
        if self.is_over {
            return true;
        }
        if self.in_string {
            match byte {
                b'\n' => (self.is_broken, self.is_over) = (true, true),
                _ if self.is_escaped => self.is_escaped = false,
                b'\\' => self.is_escaped = true,
                b'"' => (self.in_string, self.is_over) = (false, self.depth == 0),
                _ => {}
            }
            return self.is_broken;
        }
        match byte {
            b'"' if self.depth > 0 || !self.has_begun => self.in_string = true,
            b'{' | b'[' if self.depth > 0 || !self.has_begun => self.depth += 1,
            b'}' | b']' if self.depth > 0 => {
                self.depth -= 1;
                self.is_over = self.depth == 0;
            }
            b'}' | b']' | b',' | b':' | b'"' | b'{' | b'[' | b' ' | b'\t' | b'\r' | b'\n' if self.depth == 0 => return true,
            _ => {}
        }
        self.has_begun = true;
        false
    }

    /// Returns whether the value is complete, or is a number or literal that can end here.
    fn is_scalar(&self) -> bool {
        self.is_over || (self.has_begun && self.depth == 0 && !self.in_string)
    }
}

#[cfg(test)]
mod tests {
    use std::io::BufReader;

    use serde_json::json;

    use super::*;

    #[test]
    fn values_are_read_with_any_buffer_size() {
        let text = "{\"a\":1}\n [1, \"]\\\"\"]\n\n\"x\" {\n\t\"b\": [{}, \"}\"]\n}true null -1.5e3";
        let wanted = [
            (1, json!({"a": 1})),
            (2, json!([1, "]\""])),
            (4, json!("x")),
            (4, json!({"b": [{}, "}"]})),
            (6, json!(true)),
            (6, json!(null)),
            (6, json!(-1500.0)),
        ];
        for capacity in [1, 2, 7, 1000] {
            let mut json = Json::new(BufReader::with_capacity(capacity, text.as_bytes()));
            for (line, value) in &wanted {
                assert!(json.peek().unwrap().is_some());
                assert_eq!((json.line(), json.value().unwrap()), (*line, value.clone()), "{capacity}");
            }
            assert_eq!(json.peek(), Ok(None));
        }
    }

    #[test]
    fn objects_and_arrays_can_be_walked_through() {
        let mut json = Json::new(&b"{\"a\": [1, {\"b\":2}], \"c\" : 1.10}"[..]);
        assert_eq!(json.peek(), Ok(Some(b'{')));
        json.open();
        assert_eq!(json.member(true), Ok(Some("a".to_owned())));
        json.open();
        assert_eq!((json.element(true), json.value()), (Ok(true), Ok(json!(1))));
        assert_eq!((json.element(false), json.value()), (Ok(true), Ok(json!({"b": 2}))));
        assert_eq!(json.element(false), Ok(false));
        assert_eq!(json.member(false), Ok(Some("c".to_owned())));
        assert_eq!(json.value_as_written(), Ok((json!(1.1), "1.10".to_owned())));
        assert_eq!((json.member(false), json.peek()), (Ok(None), Ok(None)));
    }

    #[test]
    fn errors_include_the_line_number() {
        for (text, line, why) in [
            ("\n{\"a\":\n", 2, "ends before"),
            ("\n\"abc\n", 2, "unterminated string"),
            ("\n\n01", 3, "not JSON: invalid number"),
            ("nul", 1, "not JSON"),
            ("\"\\x\"", 1, "invalid escape"),
        ] {
            let mut json = Json::new(text.as_bytes());
            json.peek().unwrap();
            json.began = json.line();
            let wrong = json.value().unwrap_err();
            assert!(wrong.line == line && wrong.why.contains(why), "{text:?}: {wrong:?}");
        }
    }
}

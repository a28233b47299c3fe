//! Reads files with one name and value per line: Java properties, and `.env` files with the syntax in [`super::env`].

use std::collections::VecDeque;
use std::io::BufRead;

use super::entry::Entry;
use super::json::InputError;

const YAML: &str = "the line looks like YAML, and properties have no nesting or lists: store a YAML file as one value. In properties, write \
                    an empty value as `name=`, and a leading dash as `\\-`";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Syntax {
    Env,
    Properties,
}

/// The names and values of a flat file.
pub(super) struct Flat<R> {
    input: R,
    syntax: Syntax,
    /// Lines read so far.
    line: u64,
    /// Buffered lines of a file that uses only CR as its line ending.
    ahead: VecDeque<String>,
    /// The indentation of the previous property, if it was only `name:`.
    bare_name_indent: Option<usize>,
}

impl<R: BufRead> Flat<R> {
    pub(super) fn new(input: R, syntax: Syntax) -> Flat<R> {
        Flat {
            input,
            syntax,
            line: 0,
            ahead: VecDeque::new(),
            bare_name_indent: None,
        }
    }

    /// Returns the line number, name and value of the next entry.
    fn read_entry(&mut self) -> Result<Option<(u64, String, String)>, InputError> {
        while let Some(line) = self.read_line()? {
            let number = self.line;
            // Concatenated files can have a byte-order mark on any line.
            let line = line.trim_start_matches(metcd_client::text::BOM);
            let text = match self.syntax {
                Syntax::Env => line.trim_start(),
                // Java keeps each other space of Unicode.
                Syntax::Properties => line.trim_ascii_start(),
            };
            let indent = line.len() - text.len();
            let is_comment = text.starts_with('#') || (self.syntax == Syntax::Properties && text.starts_with('!'));
            if text.is_empty() || is_comment {
                continue;
            }
            if text.starts_with('[') && text.trim_end().ends_with(']') {
                return Err(self.wrong("a section header is not supported: add the section name to each key instead"));
            }
            if text.starts_with("{\"") || text.starts_with("[{") || matches!(text.trim_end(), "{" | "[") {
                return Err(self.wrong("the input is JSON: use --format json or --format json-map"));
            }
            if text.starts_with("<?xml") {
                return Err(self.wrong("XML is not supported: convert the file to NAME=VALUE lines"));
            }
            let pair = match self.syntax {
                Syntax::Env => self.env(text)?,
                Syntax::Properties => Some(self.properties(text, indent)?),
            };
            if let Some((name, value)) = pair {
                return Ok(Some((number, name, value)));
            }
        }
        Ok(None)
    }

    /// Returns the number of the last line that was read.
    pub(super) fn line(&self) -> u64 {
        self.line
    }

    /// Reads a line and strips the line ending.
    pub(super) fn read_line(&mut self) -> Result<Option<String>, InputError> {
        if self.ahead.is_empty() {
            let mut read = String::new();
            let result = self.input.read_line(&mut read);
            if result.map_err(|error| InputError::of_read(self.line + 1, &error))? == 0 {
                return Ok(None);
            }
            let line = read.strip_suffix('\n').unwrap_or(&read);
            let line = line.strip_suffix('\r').unwrap_or(line);
            let mut lines = line.split('\r');
            let first_bytes = lines.next().map_or(0, str::len);
            self.ahead.extend(lines.map(str::to_owned));
            read.truncate(first_bytes);
            self.ahead.push_front(read);
        }
        self.line += 1;
        Ok(self.ahead.pop_front())
    }

    pub(super) fn wrong(&self, why: impl Into<String>) -> InputError {
        InputError::new(self.line, why)
    }

    /// Parses `name=value`, `name: value` or `name value`, with Java escapes.
    fn properties(&mut self, text: &str, indent: usize) -> Result<(String, String), InputError> {
        // Without a nested line, `name:` is an empty property.
        if text.starts_with("- ") || self.bare_name_indent.is_some_and(|outer| indent > outer) {
            return Err(self.wrong(YAML));
        }
        let is_bare_name = text.trim_end().ends_with(':') && !text.trim_end().contains(['=', ' ']);
        self.bare_name_indent = is_bare_name.then_some(indent);
        let mut logical = text.to_owned();
        while logical.bytes().rev().take_while(|byte| *byte == b'\\').count() % 2 == 1 {
            logical.pop();
            let Some(next) = self.read_line()? else { break };
            logical.push_str(next.trim_ascii_start());
        }
        let mut is_escaped = false;
        let name_end = logical.find(|c: char| {
            let ends = !is_escaped && (matches!(c, '=' | ':') || c.is_ascii_whitespace());
            is_escaped = c == '\\' && !is_escaped;
            ends
        });
        let (name, rest) = logical.split_at(name_end.unwrap_or(logical.len()));
        let rest = rest.trim_ascii_start();
        let value = rest.strip_prefix(['=', ':']).unwrap_or(rest).trim_ascii_start();
        let unescaped = |text| unescape(text).ok_or_else(|| self.wrong("\\u requires four hexadecimal digits that encode a character"));
        Ok((unescaped(name)?, unescaped(value)?))
    }
}

impl<R: BufRead> Iterator for Flat<R> {
    type Item = Result<(u64, Entry), InputError>;

    fn next(&mut self) -> Option<Self::Item> {
        let entry = self.read_entry().transpose()?;
        Some(entry.map(|(line, name, value)| (line, Entry::new(name, value))))
    }
}

/// Resolves Java escapes. Two `\u` escapes can form a UTF-16 surrogate pair.
fn unescape(text: &str) -> Option<String> {
    let mut units: Vec<u16> = Vec::with_capacity(text.len());
    let mut chars = text.chars();
    while let Some(c) = chars.next() {
        let plain = match c {
            '\\' => match chars.next() {
                Some('n') => '\n',
                Some('r') => '\r',
                Some('t') => '\t',
                Some('f') => '\u{c}',
                Some('u') => {
                    let digits: String = chars.by_ref().take(4).collect();
                    let is_hex = digits.len() == 4 && digits.bytes().all(|byte| byte.is_ascii_hexdigit());
                    units.push(u16::from_str_radix(&digits, 16).ok().filter(|_| is_hex)?);
                    continue;
                }
                Some(other) => other,
                None => break,
            },
            c => c,
        };
        units.extend_from_slice(plain.encode_utf16(&mut [0; 2]));
    }
    String::from_utf16(&units).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str, syntax: Syntax) -> Result<Vec<(u64, String, String)>, InputError> {
        let mut flat = Flat::new(text.as_bytes(), syntax);
        std::iter::from_fn(|| flat.read_entry().transpose()).collect()
    }

    fn pairs(text: &str, syntax: Syntax) -> Vec<(String, String)> {
        let read = read(text, syntax).unwrap();
        read.into_iter().map(|(_, name, value)| (name, value)).collect()
    }

    #[test]
    fn properties_are_read_as_java_would() {
        let text =
            "! comment\na=1\nb : two words \nc three\n\\ d\\=e = f\ng = long \\\n    line\nh=\\u00e4\\ud834\\udd1e\\t.\ni\nj=c:\\\\x\n";
        let wanted = [
            ("a", "1"),
            ("b", "two words "),
            ("c", "three"),
            (" d=e", "f"),
            ("g", "long line"),
            ("h", "\u{e4}\u{1d11e}\t."),
            ("i", ""),
            ("j", "c:\\x"),
        ];
        assert_eq!(
            pairs(text, Syntax::Properties),
            wanted.map(|(name, value)| (name.to_owned(), value.to_owned()))
        );
    }

    #[test]
    fn all_line_endings_are_accepted() {
        for end in ["\n", "\r\n", "\r"] {
            for syntax in [Syntax::Env, Syntax::Properties] {
                let text = ["# c", "A=1", "", "B=2", ""].join(end);
                let wanted = [(2, "A".to_owned(), "1".to_owned()), (4, "B".to_owned(), "2".to_owned())];
                assert_eq!(read(&text, syntax), Ok(wanted.to_vec()), "{end:?}");
            }
        }
    }

    #[test]
    fn errors_include_the_line_number() {
        for (text, syntax, line, why) in [
            ("A=1\nB\n", Syntax::Env, 2, "NAME=VALUE"),
            ("A='1\nB=2\n", Syntax::Env, 1, "closing quote is missing"),
            ("A='1'2\n", Syntax::Env, 1, "follows the closing quote"),
            ("[db]\na=1\n", Syntax::Properties, 1, "section"),
            ("a=\\u12\n", Syntax::Properties, 1, "four hexadecimal digits"),
        ] {
            let wrong = read(text, syntax).unwrap_err();
            assert!(wrong.line == line && wrong.why.contains(why), "{text:?}: {wrong:?}");
        }
    }
}

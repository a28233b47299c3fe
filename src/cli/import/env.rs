//! The syntax of `.env` files, and of the variables that `export -p` and `declare -p` print.
//!
//! Shells, Docker and the dotenv libraries disagree about several notations. A notation with two plausible meanings is an error, and so
//! is shell code that is not one assignment. No message contains a part of a line, because values can be secrets.

use std::io::BufRead;

use super::flat::Flat;
use super::json::InputError;
use crate::cli::io::output::is_unseen;

const COMMENT: &str = "`#` can start a comment or belong to the value: write A='text #1' for text, or A=text # comment";
const REFERENCE: &str = "a reference such as ${NAME} or $NAME is not expanded: replace it with its value. For text, write A='${NAME}' or \
                         A=\"\\${NAME}\"";
const PATH: &str = "\\n, \\r and \\t in double quotes are control characters: write a Windows path as A='C:\\temp'";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Quote {
    Single,
    Double,
    /// `$'…'`, in which bash prints control characters.
    Dollar,
}

impl<R: BufRead> Flat<R> {
    /// Parses `NAME=value` or `export NAME="value"`. Returns `None` for `export NAME`, which assigns nothing.
    pub(super) fn env(&mut self, line: &str) -> Result<Option<(String, String)>, InputError> {
        let assignment = without_keyword(line).map_err(|why| self.wrong(why))?;
        let (is_shell, text) = (assignment.is_some(), assignment.unwrap_or(line));
        let Some((name, value)) = text.split_once('=') else {
            return match is_shell && text.split_whitespace().all(is_identifier) {
                true => Ok(None),
                false => Err(self.wrong("expected NAME=VALUE")),
            };
        };
        let name = name.trim();
        if !is_name(name) {
            return Err(self.wrong(
                "the text before `=` is not a name: write NAME=VALUE, without a command, quotes or invisible characters before the `=`",
            ));
        }
        let quotes = [("'", Quote::Single), ("\"", Quote::Double), ("$'", Quote::Dollar)];
        let opened = |(opening, quote)| Some((value.trim_start().strip_prefix(opening)?, quote));
        let value = match quotes.into_iter().find_map(opened) {
            Some((text, quote)) => self.quoted(text, quote)?,
            None => self.unquoted(value, is_shell)?.to_owned(),
        };
        Ok(Some((name.to_owned(), value)))
    }

    /// As in a shell, `#` starts a comment only after whitespace.
    fn unquoted<'a>(&self, text: &'a str, is_shell: bool) -> Result<&'a str, InputError> {
        // The value of `NAME=# text` is `#` in a shell, and empty in most libraries.
        let is_bare_comment = text.starts_with("# ") || text.starts_with("#\t");
        let start = text
            .match_indices('#')
            .find_map(|(at, _)| text[..at].strip_suffix([' ', '\t']))
            .map(str::len);
        let (value, comment) = text.split_at(if is_bare_comment { 0 } else { start.unwrap_or(text.len()) });
        let is_spaced = |comment: &str| comment.is_empty() || comment.starts_with(char::is_whitespace);
        if is_bare_comment || !is_spaced(comment.trim_start().trim_start_matches('#')) {
            return Err(self.wrong(COMMENT));
        }
        let value = value.trim();
        let is_assignment = |word: &str| word.split_once('=').is_some_and(|(name, _)| is_identifier(name));
        let has_more = is_shell && (value.ends_with(';') || value.split_whitespace().skip(1).any(is_assignment));
        if has_more || value.contains("; export ") {
            return Err(self.wrong("shell code follows the value: write one NAME=VALUE per line, or put the value in quotes"));
        }
        if has_reference(value.as_bytes()) {
            return Err(self.wrong(REFERENCE));
        }
        Ok(value)
    }

    /// Reads a value after its opening quote. It can span several lines.
    fn quoted(&mut self, text: &str, quote: Quote) -> Result<String, InputError> {
        let began = self.line();
        let (mut line, mut value) = (text.to_owned(), Vec::new());
        let mut rest = line.as_bytes();
        loop {
            let after = take_quoted(rest, quote, &mut value);
            let (taken, _) = rest.split_at(rest.len() - after.map_or(0, <[u8]>::len));
            if quote == Quote::Double && has_reference(taken) {
                return Err(self.wrong(REFERENCE));
            }
            let Some(after) = after else {
                let next = self.read_line()?;
                line = next.ok_or_else(|| InputError::new(began, "the closing quote is missing"))?;
                rest = line.as_bytes();
                continue;
            };
            // Shells write an apostrophe between two quoted parts.
            rest = after;
            while let Some(next) = rest
                .strip_prefix(b"\\'")
                .or(rest.strip_prefix(b"\"'\""))
                .filter(|_| quote == Quote::Single)
            {
                value.push(b'\'');
                rest = next;
            }
            match rest.strip_prefix(b"'").filter(|_| rest.len() < after.len()) {
                Some(next) => rest = next,
                None => break,
            }
        }
        // A `#` directly after the quote can belong to a value that contains a quote.
        if rest.starts_with(b"#") {
            return Err(self.wrong(COMMENT));
        }
        if !matches!(rest.trim_ascii(), [] | [b'#', ..]) {
            return Err(self.wrong("text follows the closing quote: put a value that contains \" in single quotes, or write \\\""));
        }
        let is_path = matches!(text.as_bytes(), [drive, b':', b'\\', ..] if drive.is_ascii_alphabetic()) || text.starts_with("\\\\");
        if quote == Quote::Double && is_path && value.iter().any(u8::is_ascii_control) {
            return Err(self.wrong(PATH));
        }
        String::from_utf8(value)
            .map_err(|_| self.wrong("the escapes do not form UTF-8: import a binary value as JSON, with `value_base64`"))
    }
}

/// Returns the rest of a line that starts with `export`, `declare -x` or a similar command.
fn without_keyword(line: &str) -> Result<Option<&str>, &'static str> {
    let after_keyword = |keyword| line.strip_prefix(keyword)?.strip_prefix([' ', '\t']);
    let Some(mut rest) = ["export", "declare", "typeset", "readonly"].into_iter().find_map(after_keyword) else {
        return Ok(None);
    };
    while let Some((option, after)) = rest.trim_start().strip_prefix('-').and_then(|rest| rest.split_once([' ', '\t'])) {
        if option.contains(['a', 'A', 'f', 'n']) {
            return Err("an array, a function or a reference cannot be imported: remove the line");
        }
        rest = after;
    }
    // In `export = 1`, the keyword is the name.
    Ok(Some(rest.trim_start()).filter(|rest| !rest.starts_with('=')))
}

/// Returns whether a shell would expand a variable or a command in the text.
fn has_reference(mut text: &[u8]) -> bool {
    loop {
        text = match text {
            [] => return false,
            [b'$', b'{' | b'(' | b'_' | b'a'..=b'z' | b'A'..=b'Z', ..] => return true,
            [b'\\', _, rest @ ..] | [_, rest @ ..] => rest,
        };
    }
}

fn is_identifier(word: &str) -> bool {
    !word.is_empty() && word.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
}

/// Accepts more than a shell, because keys often contain `/`, `.` or `-`. Rejects the notations of other languages, such as `A+=1`, `A:=1`,
/// `$env:A=1` and `;A=1`.
fn is_name(name: &str) -> bool {
    let is_foreign = |c: char| c.is_whitespace() || c.is_control() || is_unseen(c) || "\"'".contains(c);
    !name.contains(is_foreign) && !name.starts_with(['$', ';']) && !name.ends_with(['+', ':', '?'])
}

/// Appends the text before the closing quote to `value`, and returns the text after that quote. Returns `None` if the value continues in
/// the next line.
fn take_quoted<'a>(mut text: &'a [u8], quote: Quote, value: &mut Vec<u8>) -> Option<&'a [u8]> {
    loop {
        text = match (quote, text) {
            (_, []) => {
                value.push(b'\n');
                return None;
            }
            (Quote::Double, [b'"', rest @ ..]) | (Quote::Single | Quote::Dollar, [b'\'', rest @ ..]) => return Some(rest),
            (Quote::Double, [b'\\']) => return None,
            (Quote::Double | Quote::Dollar, [b'\\', rest @ ..]) => {
                let (byte, rest) = escape(rest, quote).unwrap_or((b'\\', rest));
                value.push(byte);
                rest
            }
            (_, [byte, rest @ ..]) => {
                value.push(*byte);
                rest
            }
        };
    }
}

/// Decodes the escape after a backslash, and returns the text after it.
fn escape(text: &[u8], quote: Quote) -> Option<(u8, &[u8])> {
    let (&first, rest) = text.split_first()?;
    let byte = match (first, quote == Quote::Dollar) {
        (b'n', _) => b'\n',
        (b'r', _) => b'\r',
        (b't', _) => b'\t',
        (b'"' | b'\\', _) | (b'$' | b'`', false) | (b'\'' | b'?', true) => first,
        (b'a', true) => 0x07,
        (b'b', true) => 0x08,
        (b'v', true) => 0x0b,
        (b'f', true) => 0x0c,
        (b'e' | b'E', true) => 0x1b,
        (b'x', true) => return number(rest, 16, 2),
        (b'0'..=b'7', true) => return number(text, 8, 3),
        _ => return None,
    };
    Some((byte, rest))
}

/// Reads a byte of at most `most` digits.
fn number(text: &[u8], radix: u32, most: usize) -> Option<(u8, &[u8])> {
    let count = text.iter().take(most).take_while(|&&byte| char::from(byte).is_digit(radix)).count();
    let (digits, rest) = text.split_at(count);
    Some((u8::from_str_radix(std::str::from_utf8(digits).ok()?, radix).ok()?, rest))
}

#[cfg(test)]
mod tests {
    use super::super::flat::Syntax;
    use super::*;

    /// Returns the entries as `NAME=value`.
    fn read(text: &str) -> Result<Vec<String>, InputError> {
        let entries = Flat::new(text.as_bytes(), Syntax::Env).map(|entry| entry.map(|(_, entry)| [entry.key, entry.value.unwrap()]));
        entries.map(|pair| Ok(String::from_utf8(pair?.join(&b'=')).unwrap())).collect()
    }

    #[test]
    fn unambiguous_lines_are_read() {
        for (text, wanted) in [
            ("# comment\r\n\nA=1\r\n", "A=1"),
            ("export B = two words  # why", "B=two words"),
            ("C='a # $b \\n'", "C=a # $b \\n"),
            ("D=\"x\\ty \\\"z\\\" \\$1 \\d\" # d", "D=x\ty \"z\" $1 \\d"),
            ("E=", "E="),
            ("E=\"\\${A} 5$ $1\" # ${B}", "E=${A} 5$ $1"),
            ("E=^a$ # ${B}", "E=^a$"),
            ("F=\"first\nsecond \\\nthird\"", "F=first\nsecond third"),
            ("G=a=b#c", "G=a=b#c"),
            ("H= # nothing", "H="),
            ("COLOR=#ff0000 ## red", "COLOR=#ff0000"),
            ("app/db.dsn=host=a user=b;", "app/db.dsn=host=a user=b;"),
            ("DIR=C:\\new\\", "DIR=C:\\new\\"),
            ("DIR=\"C:\\\\new\"", "DIR=C:\\new"),
            ("export\tA=1\nexport A B", "A=1"),
            ("declare -x OLDPWD\ndeclare -rx PORT=\"1\"", "PORT=1"),
            ("typeset -x -i A=1", "A=1"),
            ("declare -- A=\"1\"", "A=1"),
            ("export = 1", "export=1"),
            ("declare -x A=$'a\\nb\\'\\E\\303\\244\\x41'", "A=a\nb'\u{1b}äA"),
            ("A='it'\\''s'", "A=it's"),
            ("export A=''\"'\"'a'\"'\"", "A='a'"),
        ] {
            assert_eq!(read(text), Ok(vec![wanted.to_owned()]), "{text}");
        }
    }

    #[test]
    fn ambiguous_lines_are_rejected() {
        for (text, why) in [
            ("A = #ff0000\n", COMMENT),
            ("A=Issue #12\n", COMMENT),
            ("A=# unset\n", COMMENT),
            ("A=\"a\"#b\"\n", COMMENT),
            ("A=\"C:\\temp\"\n", PATH),
            ("A=${HOST}:${PORT}\n", REFERENCE),
            ("A=\"http://$HOST\"\n", REFERENCE),
            ("A=\"\\\\${HOST:-a}/\"\n", REFERENCE),
            ("export A=$(hostname)\n", REFERENCE),
        ] {
            assert_eq!(read(text), Err(InputError::new(1, why)), "{text}");
        }
    }

    #[test]
    fn other_languages_are_rejected_without_showing_the_line() {
        for (text, why) in [
            ("secret", "expected NAME=VALUE"),
            ("A='secret\nB=2", "closing quote is missing"),
            ("A=\"x\"secret\"", "follows the closing quote"),
            ("A='x''secret'", "follows the closing quote"),
            ("set A=secret", "not a name"),
            ("$env:A=secret", "not a name"),
            ("A+=secret", "not a name"),
            ("A := secret", "not a name"),
            ("A: secret=", "not a name"),
            ("\"A\"=secret", "not a name"),
            ("A\u{200b}=secret", "not a name"),
            (";A=secret", "not a name"),
            ("export A=1 B=secret", "shell code"),
            ("A=secret; export A;", "shell code"),
            ("declare -ax A=([0]=\"secret\")", "array"),
            ("A=$'secret\\377'", "UTF-8"),
            ("[secret]", "section"),
            ("{\"a\":\"secret=\"}", "JSON"),
        ] {
            let error = read(text).unwrap_err();
            assert!(error.line == 1 && error.why.contains(why), "{text}: {error:?}");
            assert!(!error.why.contains("secret"), "{error:?}");
        }
    }
}

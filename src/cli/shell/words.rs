//! Splits a line into words, with quotes and backslash escapes. In double quotes, `\xNN` is a byte.
//!
//! JSON keeps its quotes, and a backslash before a letter or digit is literal. The existing crates for shell words do not support this, raw
//! bytes, or locating an unfinished word for completion.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::str::CharIndices;

use metcd_client::text::escape::{self, Escape};
use serde::de::IgnoredAny;

use crate::cli::io::output::is_unseen;

/// Splits a line into words.
///
/// # Errors
/// A quote is not closed, or an escape is invalid.
pub(super) fn split(line: &str) -> Result<Vec<OsString>, String> {
    let Cut {
        mut words, open, trouble, ..
    } = cut(line);
    if let Some(trouble) = trouble {
        return Err(trouble);
    }
    words.extend(open.map(|word| word.bytes));
    Ok(words.into_iter().map(OsString::from_vec).collect())
}

/// The word at the end of a line that is still being typed.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Unfinished {
    /// The preceding words.
    pub(super) before: Vec<OsString>,
    /// Offset of the word, including its opening quote.
    pub(super) start: usize,
    /// The unescaped text so far. Empty after a space.
    pub(super) bytes: Vec<u8>,
}

/// Returns the word being typed at the end of `line`, or `None` in a comment or after a syntax error.
pub(super) fn unfinished(line: &str) -> Option<Unfinished> {
    let cut = cut(line);
    if !cut.is_whole {
        return None;
    }
    let nothing_yet = Open {
        start: line.len(),
        bytes: Vec::new(),
    };
    let Open { start, bytes } = cut.open.unwrap_or(nothing_yet);
    let before = cut.words.into_iter().map(OsString::from_vec).collect();
    Some(Unfinished { before, start, bytes })
}

/// Quotes a word if necessary, or unconditionally if `always` is set.
pub(crate) fn quoted(word: &[u8], always: bool) -> String {
    let is_plain = |c: char| !c.is_whitespace() && !c.is_control() && !is_unseen(c) && !"'\"\\#".contains(c);
    if let Ok(text) = std::str::from_utf8(word)
        && !always
        && !text.is_empty()
        && text.chars().all(is_plain)
    {
        return text.to_owned();
    }
    let text = escape::escaped(word, |c| match c {
        '"' | '\\' => Escape::Backslash,
        c if is_unseen(c) => Escape::Unicode,
        c if c.is_control() => Escape::Bytes,
        _ => Escape::None,
    });
    format!("\"{text}\"")
}

#[derive(Default)]
struct Cut {
    words: Vec<Vec<u8>>,
    /// The last word, which may be incomplete.
    open: Option<Open>,
    /// The syntax error in the last word.
    trouble: Option<String>,
    /// False if parsing stopped early at a comment or an error.
    is_whole: bool,
}

struct Open {
    start: usize,
    bytes: Vec<u8>,
}

fn cut(line: &str) -> Cut {
    let mut cut = Cut {
        is_whole: true,
        ..Cut::default()
    };
    let mut rest = line.char_indices();
    while let Some((start, c)) = rest.next() {
        if matches!(c, ' ' | '\t' | '\n' | '\r') {
            cut.words.extend(cut.open.take().map(|word| word.bytes));
            continue;
        }
        if c == '#' && cut.open.is_none() {
            cut.is_whole = false;
            break;
        }
        if cut.open.is_none()
            && matches!(c, '{' | '[')
            && let Some(taken) = line.get(start..).and_then(structured)
        {
            let bytes = taken.as_bytes().to_vec();
            cut.open = Some(Open { start, bytes });
            while rest.offset() < start + taken.len() {
                rest.next();
            }
            continue;
        }
        let word = cut.open.get_or_insert(Open { start, bytes: Vec::new() });
        let taken = match c {
            '\'' => single_quoted(&mut rest, &mut word.bytes),
            '"' => double_quoted(&mut rest, &mut word.bytes),
            '\\' => escaped(&mut rest, &mut word.bytes),
            c => {
                push(&mut word.bytes, c);
                Ok(())
            }
        };
        if let Err(trouble) = taken {
            cut.trouble = Some(trouble);
            cut.is_whole = rest.as_str().is_empty();
            break;
        }
    }
    cut
}

/// Returns a word that starts with a bracket, verbatim. Valid JSON extends to its end, and JSON-like text to the next unquoted space.
fn structured(text: &str) -> Option<&str> {
    let ends = |end: usize| {
        text.get(end..)
            .is_some_and(|rest| rest.is_empty() || rest.starts_with([' ', '\t', '\r', '\n']))
    };
    let mut json = serde_json::Deserializer::from_str(text).into_iter::<IgnoredAny>();
    if let Some(Ok(_)) = json.next()
        && ends(json.byte_offset())
    {
        return text.get(..json.byte_offset());
    }
    let mut quote = None;
    let mut has_quotes = false;
    let mut rest = text.char_indices();
    while let Some((at, c)) = rest.next() {
        match (quote, c) {
            (None, ' ' | '\t' | '\r' | '\n') => return text.get(..at).filter(|_| has_quotes),
            (None, '"' | '\'') => (quote, has_quotes) = (Some(c), true),
            (Some(open), c) if c == open => quote = None,
            (Some('"'), '\\') => _ = rest.next(),
            (None | Some(_), _) => {}
        }
    }
    (quote.is_none() && has_quotes).then_some(text)
}

fn push(word: &mut Vec<u8>, c: char) {
    word.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes());
}

fn escaped(rest: &mut CharIndices<'_>, word: &mut Vec<u8>) -> Result<(), String> {
    let (_, next) = rest.next().ok_or("nothing follows the backslash")?;
    if next.is_alphanumeric() {
        word.push(b'\\');
    }
    push(word, next);
    Ok(())
}

fn single_quoted(rest: &mut CharIndices<'_>, word: &mut Vec<u8>) -> Result<(), String> {
    for (_, c) in rest {
        match c {
            '\'' => return Ok(()),
            c => push(word, c),
        }
    }
    Err("a quote is not closed".to_owned())
}

fn double_quoted(rest: &mut CharIndices<'_>, word: &mut Vec<u8>) -> Result<(), String> {
    while let Some((_, c)) = rest.next() {
        match c {
            '"' => return Ok(()),
            '\\' => match rest.next().map(|(_, c)| c) {
                Some('n') => word.push(b'\n'),
                Some('t') => word.push(b'\t'),
                Some('r') => word.push(b'\r'),
                Some('x') => {
                    let digits: String = rest.by_ref().take(2).map(|(_, c)| c).collect();
                    let byte = u8::from_str_radix(&digits, 16).map_err(|_| "\\x requires two hexadecimal digits")?;
                    word.push(byte);
                }
                Some('u') if rest.as_str().starts_with('{') => {
                    let digits: String = rest.by_ref().skip(1).map(|(_, c)| c).take_while(|c| *c != '}').collect();
                    let c = u32::from_str_radix(&digits, 16).ok().and_then(char::from_u32);
                    push(word, c.ok_or("\\u requires a code point, as in \\u{feff}")?);
                }
                Some(c) if c.is_alphanumeric() => {
                    word.push(b'\\');
                    push(word, c);
                }
                Some(c) => push(word, c),
                None => return Err("nothing follows the backslash".to_owned()),
            },
            c => push(word, c),
        }
    }
    Err("a quote is not closed".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(line: &str) -> Vec<Vec<u8>> {
        split(line).unwrap().into_iter().map(OsString::into_vec).collect()
    }

    #[test]
    fn quotes_and_backslashes_keep_words_together() {
        assert_eq!(words("  set a\thello-world "), [&b"set"[..], b"a", b"hello-world"]);
        assert_eq!(words(r#"set 'a b' "c \"d\"" e\ f"#), [&b"set"[..], b"a b", b"c \"d\"", b"e f"]);
        assert_eq!(words(r#"set "\xff\n" ''"#), [&b"set"[..], b"\xff\n", b""]);
        assert_eq!(words("ls # all of them"), [&b"ls"[..]]);
        assert_eq!(words("set a #b"), [&b"set"[..], b"a"]);
        assert_eq!(words("set a x#b"), [&b"set"[..], b"a", b"x#b"]);
        assert_eq!(words(r#"C:\dir "\d \u{41}\u00e9\r""#), [&br"C:\dir"[..], b"\\d A\\u00e9\r"]);
        assert!(words("").is_empty());
    }

    #[test]
    fn json_is_one_verbatim_word() {
        for json in [
            r#"{"a": "b \" c"}"#,
            "[1, [2, 3]]",
            r##"{"it's":"#1"}"##,
            "{}",
            r#"{'a b':1}"#,
            r#"{a:"x"}"#,
        ] {
            assert_eq!(
                words(&format!("set a {json} -o json")),
                [&b"set"[..], b"a", json.as_bytes(), b"-o", b"json"]
            );
            assert_eq!(words(&format!("set a {json}\r")).last().unwrap(), json.as_bytes());
        }
        // Without quotes, invalid JSON is split normally.
        assert_eq!(words("get [a b]"), [&b"get"[..], b"[a", b"b]"]);
        assert_eq!(words(r"get {a\ b"), [&b"get"[..], b"{a b"]);
    }

    #[test]
    fn unclosed_quotes_and_invalid_escapes_are_rejected() {
        for bad in ["set 'a", "set \"a", "set a\\", r#"set "\xg1""#] {
            assert!(split(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn quoting_round_trips() {
        assert_eq!(quoted(b"some/key-1", false), "some/key-1");
        assert_eq!(quoted(b"a b", false), r#""a b""#);
        assert_eq!(quoted(b"plain", true), r#""plain""#);
        assert_eq!(quoted("a\r\u{feff}".as_bytes(), false), r#""a\r\u{feff}""#);
        for word in [
            &b""[..],
            b"a b",
            b"#x",
            b"it's \"so\"\\",
            b"\n\t\r\x1b",
            b"\xff\xc3\xa4 \xc3",
            "\u{85}\u{a0}\u{3000}\u{200b}".as_bytes(),
            b"{\"a\":1}",
            b"[a",
        ] {
            assert_eq!(words(&quoted(word, false)), [word], "{}", quoted(word, false));
        }
    }

    #[test]
    fn unfinished_word_is_found_inside_quotes() {
        let typed = |line: &str| unfinished(line).map(|word| (word.before.len(), word.start, word.bytes));
        assert_eq!(typed(""), Some((0, 0, b"".to_vec())));
        assert_eq!(typed("ge"), Some((0, 0, b"ge".to_vec())));
        assert_eq!(typed("get "), Some((1, 4, b"".to_vec())));
        assert_eq!(typed("get \"a b"), Some((1, 4, b"a b".to_vec())));
        assert_eq!(typed("get 'a b"), Some((1, 4, b"a b".to_vec())));
        assert_eq!(typed("get a\\ b"), Some((1, 4, b"a b".to_vec())));
        assert_eq!(typed("get 'a b' c"), Some((2, 10, b"c".to_vec())));
        assert_eq!(typed("get # a"), None);
        assert_eq!(typed(r#"get "\xzz" b"#), None);
    }
}

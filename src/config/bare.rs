//! Accepts unquoted strings in TOML, such as `sync = True`, `tick = 100ms` or `data_dir = /var/lib/metcd`.

use std::collections::BTreeSet;

use toml::de::DeTable;

/// Adds the missing quotes if the result is valid TOML. Line numbers are preserved.
pub(super) fn quote_words(text: &str) -> Option<String> {
    let (_, errors) = DeTable::parse_recoverable(text);
    let starts = errors.iter().map(|error| error.span().map(|span| span.start));
    // Return `None` if the text is already valid, or if an error has no position and so cannot be fixed by quoting.
    let starts: BTreeSet<usize> = starts
        .collect::<Option<_>>()
        .filter(|starts: &BTreeSet<usize>| !starts.is_empty())?;
    let mut quoted = String::with_capacity(text.len() + 2 * starts.len());
    for line in text.split_inclusive('\n') {
        let begin = line_offset(line, text);
        let is_blamed = starts.range(begin..begin + line.len()).next().is_some();
        match is_blamed {
            true => quoted.push_str(&quote(line)?),
            false => quoted.push_str(line),
        }
    }
    DeTable::parse(&quoted).is_ok().then_some(quoted)
}

/// Returns the byte offset of `line`, which must be a slice of `text`.
fn line_offset(line: &str, text: &str) -> usize {
    line.as_ptr().addr() - text.as_ptr().addr()
}

/// Quotes the value in `key = word`.
fn quote(line: &str) -> Option<String> {
    let (key, rest) = line.split_once('=')?;
    let end = rest.find('#').unwrap_or(rest.trim_end().len());
    let (value, comment) = rest.split_at(end);
    let word = value.trim();
    let is_word = !word.is_empty() && !word.contains(['\'', '"', '[', ']', '{', '}', ',', '=']);
    is_word.then(|| format!("{key}= '{word}' {comment}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unquoted_strings_are_quoted() {
        let text = "[wal]\r\nsync = True\r\n[raft]\ntick = 100ms # fast\nmax_inflight = 7\n[node]\ndata_dir=~/x y";
        let quoted = quote_words(text).unwrap();
        assert_eq!(quoted.lines().count(), text.lines().count());
        let table: toml::Table = quoted.parse().unwrap();
        assert_eq!(table["wal"]["sync"].as_str(), Some("True"));
        assert_eq!(table["raft"]["tick"].as_str(), Some("100ms"));
        assert_eq!(table["raft"]["max_inflight"].as_integer(), Some(7));
        assert_eq!(table["node"]["data_dir"].as_str(), Some("~/x y"));
    }

    #[test]
    fn valid_toml_and_other_errors_are_not_modified() {
        for text in [
            "",
            "[raft]\ntick = \"1s\"\n",
            "[raft]\ntick = \n",
            "[raft\n",
            "a = 1\na = 2\n",
            "a = \"b\n",
            "a = [b, c]\n",
        ] {
            assert_eq!(quote_words(text), None, "{text}");
        }
    }
}

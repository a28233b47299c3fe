//! Value types of configuration keys, parsed from typed TOML values or from the text of variables and flags.
//!
//! Parsing normalizes a value to the serde representation of its field: a size becomes a number of bytes, a choice its documented spelling.
//! The derived serde implementations can then build and display the sections of `Config`.

use std::time::Duration;

use metcd_core::replica::MAX_MEMBER_ID;
use metcd_core::units::{format_duration, format_size, parse_duration, parse_size};
use toml::Value;

use super::texts;
use super::typos::nearest;

/// Type of a key's value. Bounds are inclusive.
pub(super) enum Kind {
    /// `true` or `false`.
    Bool,
    Integer(u64, u64),
    /// A number of bytes, or a string with a unit.
    Size(u64, u64),
    /// A string with a unit.
    Duration(Duration, Duration),
    /// One of a fixed set of strings.
    Choice(&'static [&'static str]),
    /// A string that the function validates and normalizes.
    Text(fn(&str) -> Result<String, String>),
    /// A file path. In a configuration file it is relative to that file, so that both can be moved together.
    File,
    /// A directory path, relative to the working directory.
    Directory,
    /// A list of validated strings.
    TextList(fn(&str) -> Result<String, String>),
    /// `[{ id, peer_url }, …]`, or a list of `ID=PEER_URL`. The function validates a URL.
    Members(fn(&str) -> Result<String, String>),
}

pub(super) const fn ms(n: u64) -> Duration {
    Duration::from_millis(n)
}

pub(super) const fn secs(n: u64) -> Duration {
    Duration::from_secs(n)
}

pub(super) const fn mins(n: u64) -> Duration {
    secs(n * 60)
}

pub(super) const fn hours(n: u64) -> Duration {
    mins(n * 60)
}

pub(super) const fn days(n: u64) -> Duration {
    hours(n * 24)
}

/// Accepted spellings of `true` and `false`.
const BOOLEANS: [(&str, bool); 8] = [
    ("true", true),
    ("yes", true),
    ("on", true),
    ("1", true),
    ("false", false),
    ("no", false),
    ("off", false),
    ("0", false),
];

impl Kind {
    /// Parses a value. Accepts unambiguous variants: `"yes"` for `true`, `"8"` for 8, a string for a list with one item.
    ///
    /// # Errors
    /// Returns a message with the valid values. The caller adds the key name. `example` is from [`Key::example_value`](super::keys::Key::example_value).
    pub(crate) fn read(&self, value: &Value, example: &str) -> Result<Value, String> {
        match self {
            Self::Bool => boolean(value).map(Value::from),
            Self::Integer(min, max) => in_range(whole(value)?, *min, *max, |n| n.to_string()).map(Value::from),
            Self::Size(min, max) => in_range(size(value, example)?, *min, *max, format_size).map(Value::from),
            Self::Duration(min, max) => duration(value, *min, *max, example),
            Self::Choice(words) => choice(text(value)?, words).map(Value::from),
            Self::Text(read) => read(text(value)?).map(Value::from),
            Self::File | Self::Directory => texts::path(text(value)?).map(Value::from),
            Self::TextList(read) => each(value, |item| read(text(item)?).map(Value::from)),
            Self::Members(url) => each(value, |item| member(item, *url)),
        }
    }

    /// Parses the text of a variable or flag: a bare value, a quoted TOML string, or a TOML or JSON list.
    ///
    /// # Errors
    /// See [`read`](Self::read).
    pub(crate) fn read_text(&self, raw: &str, example: &str) -> Result<Value, String> {
        let raw = raw.trim();
        let is_list = matches!(self, Self::TextList(_) | Self::Members(_));
        let value = match raw.chars().next() {
            // Deployment tools often generate JSON. If both parsers fail, report the TOML error.
            Some('[') if is_list => parse_toml_value(raw).or_else(|error| serde_json::from_str(raw).map_err(|_| error))?,
            Some('"' | '\'') if !is_list => parse_toml_value(raw)?,
            // `docker run --env-file` keeps the quotes, around the entire list or around each item.
            Some('"' | '\'') => match parse_toml_value(raw) {
                Ok(Value::String(list)) => return self.read_text(&list, example),
                _ => parse_toml_value(&format!("[{raw}]"))?,
            },
            _ => Value::from(raw),
        };
        self.read(&value, example)
    }

    /// Converts a parsed value to its human-readable form.
    pub(crate) fn show(&self, value: Value) -> Value {
        let text = match self {
            Self::Size(..) => value.as_integer().map(|bytes| format_size(bytes.unsigned_abs())),
            Self::Duration(..) => value.clone().try_into().ok().map(format_duration),
            Self::Bool
            | Self::Integer(..)
            | Self::Choice(_)
            | Self::Text(_)
            | Self::File
            | Self::Directory
            | Self::TextList(_)
            | Self::Members(_) => None,
        };
        text.map_or(value, Value::from)
    }

    /// Describes the valid values, such as `10ms to 1s` or `One of "text", "json"`, if the type has bounds or choices.
    #[cfg(test)]
    pub(crate) fn range(&self) -> Option<String> {
        match self {
            Self::Integer(min, max) => Some(format!("{min} to {max}")),
            Self::Size(min, max) => Some(format!("{} to {}", format_size(*min), format_size(*max))),
            Self::Duration(min, max) => Some(format!("{} to {}", format_duration(*min), format_duration(*max))),
            Self::Choice(words) => Some(format!("One of {}", quoted(words))),
            Self::Bool | Self::Text(_) | Self::File | Self::Directory | Self::TextList(_) | Self::Members(_) => None,
        }
    }
}

fn boolean(value: &Value) -> Result<bool, String> {
    let word = match value {
        Value::Boolean(flag) => return Ok(*flag),
        Value::Integer(number) => number.to_string(),
        Value::String(word) => word.trim().to_owned(),
        Value::Float(_) | Value::Datetime(_) | Value::Array(_) | Value::Table(_) => String::new(),
    };
    let found = BOOLEANS.iter().find(|(name, _)| name.eq_ignore_ascii_case(&word));
    found.map(|(_, flag)| *flag).ok_or_else(|| expected("true or false", value))
}

fn whole(value: &Value) -> Result<i128, String> {
    let number = value.as_integer().map(i128::from);
    let number = number.or_else(|| value.as_str()?.trim().parse().ok());
    number.ok_or_else(|| expected("an integer", value))
}

fn size(value: &Value, example: &str) -> Result<i128, String> {
    match (value.as_integer(), value.as_str()) {
        (Some(bytes), _) => Ok(bytes.into()),
        (_, Some(text)) => parse_size(text).map(i128::from).map_err(|_| {
            format!("{text:?} is not a size: write bytes, or a number with a unit such as KiB, MiB, GiB or MB, like {example}")
        }),
        (None, None) => Err(expected(&format!("a size like {example}"), value)),
    }
}

/// Checks the bounds, which always fit into a TOML integer.
fn in_range(number: i128, min: u64, max: u64, show: impl Fn(u64) -> String) -> Result<i64, String> {
    let shown = u64::try_from(number).map_or_else(|_| number.to_string(), &show);
    let within = (i128::from(min)..=i128::from(max)).contains(&number);
    let found = i64::try_from(number).ok().filter(|_| within);
    found.ok_or_else(|| out_of_range(&shown, &show(min), &show(max)))
}

fn duration(value: &Value, min: Duration, max: Duration, example: &str) -> Result<Value, String> {
    let duration = match (value.as_str(), value.as_integer()) {
        (Some(text), _) => parse_duration(text)
            .map_err(|_| format!("{text:?} is not a duration: write a number with the unit ms, s, m, h or d, like {example}"))?,
        (_, Some(0)) => Duration::ZERO,
        (None, _) => return Err(expected(&format!("a duration with its unit, like {example}"), value)),
    };
    if duration < min || duration > max {
        let [shown, min, max] = [duration, min, max].map(format_duration);
        return Err(out_of_range(&shown, &min, &max));
    }
    Value::try_from(duration).map_err(|error| error.to_string())
}

/// Matches a choice, ignoring case and treating `_` as `-`: `RocksDB`, `raft_engine`.
fn choice(word: &str, words: &[&'static str]) -> Result<&'static str, String> {
    let plain = word.trim().to_ascii_lowercase().replace('_', "-");
    let found = words.iter().copied().find(|known| *known == plain);
    found.ok_or_else(|| {
        let near = nearest(word, words.iter().copied());
        let hint = near.map(|near| format!(" (did you mean {near:?}?)")).unwrap_or_default();
        format!("{word:?} is not one of {}{hint}", quoted(words))
    })
}

fn quoted(words: &[&str]) -> String {
    words.iter().map(|word| format!("{word:?}")).collect::<Vec<_>>().join(", ")
}

fn text(value: &Value) -> Result<&str, String> {
    value.as_str().ok_or_else(|| expected("a string in quotes", value))
}

/// Parses the items of an array or a comma-separated string.
fn each(value: &Value, read: impl Fn(&Value) -> Result<Value, String>) -> Result<Value, String> {
    let items = match value {
        Value::Array(items) => items.iter().map(read).collect::<Result<_, _>>()?,
        Value::String(text) => {
            let items = text.split(',').map(str::trim).filter(|item| !item.is_empty());
            items.map(|item| read(&Value::from(item))).collect::<Result<_, _>>()?
        }
        Value::Integer(_) | Value::Float(_) | Value::Boolean(_) | Value::Datetime(_) | Value::Table(_) => {
            return Err(expected("a list in [ ]", value));
        }
    };
    Ok(Value::Array(items))
}

/// Parses an initial member: `{ id = 2, peer_url = "http://10.0.0.2:3380" }` or `2=http://10.0.0.2:3380`.
fn member(value: &Value, read_url: fn(&str) -> Result<String, String>) -> Result<Value, String> {
    let (id, peer_url) = match value {
        Value::Table(table) => member_fields(table)?,
        Value::String(text) => {
            let wrong = || format!("{text:?} is not a member: use the format 2=http://10.0.0.2:3380");
            let (id, peer_url) = text.split_once('=').ok_or_else(wrong)?;
            (id.trim().parse::<i64>().map_err(|_| wrong())?.into(), peer_url.trim())
        }
        Value::Integer(_) | Value::Float(_) | Value::Boolean(_) | Value::Datetime(_) | Value::Array(_) => {
            return Err(expected("a member like { id = 1, peer_url = \"http://127.0.0.1:3380\" }", value));
        }
    };
    let id = in_range(id, 1, MAX_MEMBER_ID, |n| format!("ID {n}"))?;
    let peer_url = read_url(peer_url)?;
    let fields = [("id".to_owned(), Value::from(id)), ("peer_url".to_owned(), Value::from(peer_url))];
    Ok(Value::Table(fields.into_iter().collect()))
}

fn member_fields(table: &toml::Table) -> Result<(i128, &str), String> {
    if let Some(unknown) = table.keys().find(|name| !["id", "peer_url"].contains(&name.as_str())) {
        return Err(format!("a member has id and peer_url, not {unknown:?}"));
    }
    let id = whole(table.get("id").ok_or("a member needs an id")?)?;
    let peer_url = table.get("peer_url").ok_or_else(|| format!("member {id} needs a peer_url"))?;
    Ok((id, text(peer_url)?))
}

fn parse_toml_value(raw: &str) -> Result<Value, String> {
    let wrong = |why: &str| format!("{raw:?} is not a TOML value{why}");
    let mut document: toml::Table = toml::from_str(&format!("v = {raw}")).map_err(|e| wrong(&format!(": {}", e.message())))?;
    document.remove("v").ok_or_else(|| wrong(""))
}

fn out_of_range(shown: &str, min: &str, max: &str) -> String {
    format!("{shown} is out of range: the valid range is {min} to {max}")
}

fn expected(what: &str, found: &Value) -> String {
    let found = match found {
        Value::String(text) => format!("{text:?}"),
        Value::Integer(number) => format!("the number {number}"),
        Value::Float(number) => format!("the number {number}"),
        Value::Boolean(flag) => flag.to_string(),
        Value::Datetime(_) => "a date".to_owned(),
        Value::Array(_) => "a list".to_owned(),
        Value::Table(_) => "a table".to_owned(),
    };
    format!("expected {what}, found {found}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::names::find;

    fn read(path: &str, value: impl Into<Value>) -> Result<Value, String> {
        find(path).expect(path).kind.read(&value.into(), "")
    }

    fn read_text(path: &str, text: &str) -> Result<Value, String> {
        find(path).expect(path).kind.read_text(text, "")
    }

    #[test]
    fn out_of_range_error_reports_the_range() {
        for (path, value, failed) in [
            (
                "raft.tick",
                Value::from("5ms"),
                "5ms is out of range: the valid range is 10ms to 1s",
            ),
            (
                "limits.max_value_bytes",
                Value::from("33MiB"),
                "33MiB is out of range: the valid range is 1B to 32MiB",
            ),
            (
                "limits.max_value_bytes",
                Value::from(-4),
                "-4 is out of range: the valid range is 1B to 32MiB",
            ),
            (
                "node.id",
                Value::from(0),
                "0 is out of range: the valid range is 1 to 9007199254740991",
            ),
        ] {
            assert_eq!(read(path, value), Err(failed.to_owned()));
        }
        assert!(read("raft.tick", "1s").is_ok());
        assert!(read("raft.tick", 50).is_err_and(|e| e.contains("with its unit")));
    }

    #[test]
    fn unambiguous_variants_are_accepted() {
        for (word, meant) in [
            ("yes", true),
            ("True", true),
            ("ON", true),
            ("no", false),
            ("False", false),
            ("off", false),
        ] {
            assert_eq!(read("wal.sync", word), Ok(Value::from(meant)), "{word}");
        }
        for word in ["2", "y", "maybe"] {
            assert!(read("wal.sync", word).is_err_and(|e| e.contains("true or false")), "{word}");
        }
        assert_eq!(read("node.id", "8"), Ok(Value::from(8)));
        assert_eq!(read("wal.engine", "Raft_Engine"), Ok(Value::from("raft-engine")));
        assert!(read("wal.engine", "raft-engin").is_err_and(|e| e.contains("did you mean \"raft-engine\"?")));
        assert_eq!(read("cluster.join", "http://a:1"), Ok(Value::from(vec!["http://a:1"])));
    }

    #[test]
    fn lists_are_parsed_in_every_notation() {
        let members = |text: &str| read_text("cluster.members", text);
        let plain = members("1=http://a:1, 2=http://b:2").expect("plain");
        let inline = members("[{id = 1, peer_url = \"http://a:1\"}, {id = 2, peer_url = 'http://b:2'}]");
        assert_eq!(inline.as_ref(), Ok(&plain));
        let json = members(r#"[{"id": 1, "peer_url": "http://a:1"}, {"id": 2, "peer_url": "http://b:2"}]"#);
        assert_eq!(json, Ok(plain));
        assert!(members("[{1: 2}]").is_err_and(|error| error.contains("is not a TOML value")));
        let list = read_text("cluster.join", "[\"http://a:1\", \"http://b:1\"]");
        assert_eq!(read_text("cluster.join", "http://a:1,http://b:1"), list);
        assert_eq!(read_text("node.name", "\"a b\""), Ok(Value::from("a b")));
        assert_eq!(read_text("node.name", "17"), Ok(Value::from("17")));
    }
}

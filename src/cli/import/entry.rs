//! Converts a JSON object in the format of metcd, etcd or Consul to a key and value. etcd and Consul use base64.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use metcd_core::units::{read_duration, read_duration_or_seconds};
use serde_json::Value;

/// The fields of an object in input order.
pub(super) type Fields = Vec<(String, Value)>;

/// A key to set.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) key: Vec<u8>,
    /// `None` if etcd omitted the value because it is empty or was not requested.
    pub(super) value: Option<Vec<u8>>,
    pub(super) ttl: Option<Duration>,
    /// The TTL is a number, as `metcd export` writes it. Users add a text such as `1h`.
    pub(super) has_numeric_ttl: bool,
    /// The key was attached to a lease in the source.
    pub(super) had_lease: bool,
    /// The key was locked by a Consul session, which it outlives.
    pub(super) had_session: bool,
    /// The key had Consul flags.
    pub(super) had_flags: bool,
    /// The key was in a Consul namespace or partition.
    pub(super) had_namespace: bool,
}

impl Entry {
    /// Whether the value is Base64 of text, or `None` without a value.
    pub(super) fn looks_encoded(&self) -> Option<bool> {
        let value = self.value.as_ref().filter(|value| !value.is_empty())?;
        let text = STANDARD.decode(value).ok().and_then(|bytes| String::from_utf8(bytes).ok());
        Some(text.is_some_and(|text| text.chars().all(|c| c.is_whitespace() || !c.is_control())))
    }

    /// Returns an entry without a TTL or attributes.
    pub(super) fn new(key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) -> Entry {
        Entry {
            key: key.into(),
            value: Some(value.into()),
            ..Entry::default()
        }
    }
}

/// The program that wrote an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Dialect {
    Metcd,
    Etcd,
    Consul,
}

impl Dialect {
    /// Detects the dialect from the names and order of the fields. etcd writes the value last, metcd writes it after the key, and only
    /// Consul has flags. Returns `None` if the fields were reordered and the strings could be base64.
    pub(super) fn of(fields: &Fields) -> Option<Dialect> {
        let at = |name: &str| fields.iter().position(|(field, _)| field == name);
        if at("flags").or(at("Flags")).is_some() {
            return Some(Self::Consul);
        }
        let (Some(key), Some(value), Some(version)) = (at("key"), at("value"), at("version")) else {
            return Some(Self::Metcd);
        };
        let decoded = |at: usize| fields.get(at).and_then(|(_, text)| STANDARD.decode(text.as_str()?).ok());
        let is_readable = |key: Vec<u8>| String::from_utf8(key).is_ok_and(|key| !key.contains(char::is_control));
        match (key, value) {
            (0, 1) => Some(Self::Metcd),
            (0, value) if value > version && at("create_revision").is_some() && decoded(key).and(decoded(value)).is_some() => {
                Some(Self::Etcd)
            }
            _ if decoded(value).is_some() && decoded(key).is_some_and(is_readable) => None,
            _ => Some(Self::Metcd),
        }
    }

    /// Like [`Self::of`], but fails on ambiguous input. `has_text` records that an earlier string was not base64, which resolves the
    /// ambiguity.
    pub(super) fn guess(fields: &Fields, has_text: &mut bool) -> Result<Dialect, String> {
        let is_text = |(name, value): &(String, Value)| {
            ["key", "value"].contains(&name.as_str()) && value.as_str().is_some_and(|text| STANDARD.decode(text).is_err())
        };
        let dialect = Self::of(fields);
        *has_text = *has_text || dialect == Some(Self::Metcd) && fields.iter().any(is_text);
        dialect.or(has_text.then_some(Self::Metcd)).ok_or_else(|| {
            "the key may be text or etcd's base64: use --format etcd for the output of `etcdctl get`, or --format metcd for text".to_owned()
        })
    }

    pub(super) fn read(self, fields: Fields) -> Result<Entry, String> {
        match self {
            Self::Metcd => metcd(fields),
            Self::Etcd => etcd(fields),
            Self::Consul => consul(fields),
        }
    }
}

const OWN_FIELDS: [&str; 9] = [
    "key",
    "key_base64",
    "value",
    "value_base64",
    "ttl",
    "lease",
    "create_revision",
    "mod_revision",
    "version",
];

fn metcd(fields: Fields) -> Result<Entry, String> {
    let mut entry = Entry::default();
    let (mut key, mut is_null) = (None, false);
    for (name, value) in fields {
        let (target, other) = match name.as_str() {
            "key" | "key_base64" => (&mut key, "key"),
            "value" | "value_base64" => (&mut entry.value, "value"),
            "ttl" => {
                (entry.ttl, entry.has_numeric_ttl) = (ttl(&value)?, value.is_number());
                continue;
            }
            "lease" => {
                entry.had_lease = is_set(&value);
                continue;
            }
            // The server assigns new revisions and versions.
            "create_revision" | "mod_revision" | "version" => continue,
            _ => return Err(unknown(&name)),
        };
        if value.is_null() {
            // Serializers often write null for the unused field of the pair.
            is_null |= other == "value";
            continue;
        }
        let bytes = if name == other {
            text(&name, value)?.into_bytes()
        } else {
            base64(&name, value)?
        };
        if target.replace(bytes).is_some() {
            return Err(format!("both `{other}` and `{other}_base64`"));
        }
    }
    entry.key = key.ok_or("missing field `key`")?;
    if entry.value.is_none() && is_null {
        return Err("`value` is null: write \"\" for an empty value, or remove the entry".to_owned());
    }
    if entry.value.is_none() {
        return Err("there is no value".to_owned());
    }
    Ok(entry)
}

fn etcd(fields: Fields) -> Result<Entry, String> {
    let mut entry = Entry::default();
    for (name, value) in fields {
        match name.as_str() {
            "key" => entry.key = base64(&name, value)?,
            "value" => entry.value = Some(base64(&name, value)?),
            "lease" => entry.had_lease = is_set(&value),
            "create_revision" | "mod_revision" | "version" => {}
            _ => return Err(unknown(&name)),
        }
    }
    Ok(entry)
}

/// Reads the format of `consul kv export`, or of Consul's HTTP API with its capitalized names.
fn consul(fields: Fields) -> Result<Entry, String> {
    let mut entry = Entry::new("", "");
    for (name, value) in fields {
        match name.to_ascii_lowercase().as_str() {
            "key" => entry.key = text(&name, value)?.into_bytes(),
            // The API represents an empty value as null.
            "value" if value.is_null() => {}
            "value" => entry.value = Some(base64(&name, value)?),
            "flags" => entry.had_flags = is_set(&value),
            "session" => entry.had_session = is_set(&value),
            "namespace" | "partition" => entry.had_namespace |= is_set(&value) && value != "default",
            "lockindex" | "createindex" | "modifyindex" => {}
            _ => return Err(unknown(&name)),
        }
    }
    Ok(entry)
}

/// Returns the error for an unknown field. Ignoring the field would lose data silently.
fn unknown(name: &str) -> String {
    let nearest = OWN_FIELDS.iter().map(|known| (strsim::osa_distance(name, known), known)).min();
    let hint = match nearest {
        Some((slips, known)) if slips <= 2 => format!("did you mean `{known}`?"),
        _ => "expected objects like {\"key\":\"a\",\"value\":\"b\"}. For one object that maps keys to values, use --format json-map"
            .to_owned(),
    };
    format!("unknown field `{name}`: {hint}")
}

pub(super) fn kind(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "true or false",
        Value::Number(_) => "a number",
        Value::String(_) => "text",
        Value::Array(_) => "an array",
        Value::Object(_) => "an object",
    }
}

fn text(name: &str, value: Value) -> Result<String, String> {
    if let Value::String(text) = value {
        return Ok(text);
    }
    Err(format!("`{name}` is {}: write it as text, in double quotes", kind(&value)))
}

fn base64(name: &str, value: Value) -> Result<Vec<u8>, String> {
    STANDARD
        .decode(text(name, value)?)
        .map_err(|_| format!("`{name}` is not base64 (standard alphabet, padded)"))
}

/// Returns false for null, 0 and the empty string.
fn is_set(value: &Value) -> bool {
    !(value.is_null() || value == 0 || value == "" || value == "0")
}

/// Parses a number of seconds or a duration such as `30s`.
pub(super) fn ttl(value: &Value) -> Result<Option<Duration>, &'static str> {
    // No error repeats the text, which can be the end of a secret with an unquoted delimiter.
    let read = match value {
        Value::Null => return Ok(None),
        Value::Number(seconds) => read_duration(&format!("{seconds}s")),
        Value::String(text) if may_have_thousands_separator(text.trim()) => {
            return Err("`ttl` can be a fraction or have a thousands separator: remove the separator, or add the unit s");
        }
        Value::String(text) => read_duration_or_seconds(text.trim()),
        Value::Bool(_) | Value::Array(_) | Value::Object(_) => None,
    };
    read.filter(|ttl| !ttl.is_zero())
        .map(Some)
        .ok_or("`ttl` is invalid: expected a positive number of seconds, or a duration such as \"30s\"")
}

/// Detects numbers such as `3.600`.
fn may_have_thousands_separator(text: &str) -> bool {
    let has_digits = |part: &str, counts: std::ops::RangeInclusive<usize>| {
        counts.contains(&part.len()) && part.bytes().all(|byte| byte.is_ascii_digit())
    };
    text.split_once('.')
        .is_some_and(|(high, low)| has_digits(high, 1..=3) && !high.starts_with('0') && has_digits(low, 3..=3))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn read(object: Value) -> (Dialect, Result<Entry, String>) {
        let Value::Object(object) = object else { panic!("{object}") };
        let fields: Fields = object.into_iter().collect();
        let dialect = Dialect::of(&fields).unwrap();
        (dialect, dialect.read(fields))
    }

    fn entry(key: &str, value: &str) -> Entry {
        Entry {
            key: key.into(),
            value: Some(value.into()),
            ..Entry::default()
        }
    }

    #[test]
    fn dialect_is_detected_from_the_fields() {
        let own = json!({"key": "Zm9v", "value": "YmFy", "create_revision": 2, "mod_revision": 2, "version": 1, "lease": "7"});
        let leased = Entry {
            had_lease: true,
            ..entry("Zm9v", "YmFy")
        };
        assert_eq!(read(own), (Dialect::Metcd, Ok(leased)));
        let etcd = json!({"key": "Zm9v", "create_revision": 2, "mod_revision": 2, "version": 1, "value": "YmFy", "lease": 7587i64});
        let leased = Entry {
            had_lease: true,
            ..entry("foo", "bar")
        };
        assert_eq!(read(etcd), (Dialect::Etcd, Ok(leased)));
        let consul = json!({"key": "Zm9v", "flags": 42, "value": "YmFy", "namespace": "default"});
        let flagged = Entry {
            had_flags: true,
            ..entry("Zm9v", "bar")
        };
        assert_eq!(read(consul), (Dialect::Consul, Ok(flagged)));
        let api = json!({"LockIndex": 0, "Key": "a/", "Flags": 0, "Value": null, "CreateIndex": 7, "ModifyIndex": 7});
        assert_eq!(read(api), (Dialect::Consul, Ok(entry("a/", ""))));
    }

    #[test]
    fn sorted_fields_can_be_ambiguous() {
        let sorted = |key: &str, value: &str| {
            let object = json!({"create_revision": 2, "key": key, "mod_revision": 2, "value": value, "version": 1});
            Dialect::of(&object.as_object().unwrap().clone().into_iter().collect())
        };
        assert_eq!(sorted("Zm9v", "YmFy"), None);
        for (key, value) in [("foo", "YmFy"), ("Zm9v", "bar"), ("test", "YmFy")] {
            assert_eq!(sorted(key, value), Some(Dialect::Metcd), "{key}");
        }
        // These objects have the field order of etcd, but are not valid etcd output.
        for own in [
            json!({"key": "foo", "create_revision": 2, "mod_revision": 2, "version": 1, "value": "true"}),
            json!({"key": "name", "version": 1, "value": "true"}),
        ] {
            assert_eq!(read(own).0, Dialect::Metcd);
        }
    }

    #[test]
    fn a_ttl_is_seconds_or_a_duration() {
        for (ttl, ms) in [
            (json!(30), 30_000),
            (json!(1.5), 1_500),
            (json!("30"), 30_000),
            (json!("3600.0"), 3_600_000),
            (json!("0.500"), 500),
            (json!("1h30m"), 5_400_000),
        ] {
            let (_, entry) = read(json!({"key": "a", "value": "b", "ttl": ttl, "lease": "7"}));
            let entry = entry.unwrap();
            assert_eq!(entry.ttl, Some(Duration::from_millis(ms)), "{ttl}");
        }
        for ttl in [
            json!(0),
            json!(-1),
            json!("soon"),
            json!(true),
            json!(""),
            json!("3.600"),
            json!("3,600"),
        ] {
            let (_, entry) = read(json!({"key": "a", "value": "b", "ttl": ttl}));
            assert!(entry.unwrap_err().contains("`ttl`"), "{ttl}");
        }
    }

    #[test]
    fn null_fields_are_treated_as_missing() {
        for (object, value) in [
            (
                json!({"key": "a", "key_base64": null, "value": null, "value_base64": "YWI=", "lease": null}),
                "ab",
            ),
            (
                json!({"key": null, "key_base64": "YQ==", "value": "ab", "value_base64": null, "version": null}),
                "ab",
            ),
        ] {
            assert_eq!(read(object.clone()), (Dialect::Metcd, Ok(entry("a", value))), "{object}");
        }
        assert!(read(json!({"key": null, "value": "b"})).1.is_err());
    }

    #[test]
    fn errors_name_the_invalid_field() {
        for (object, why) in [
            (
                json!({"key": "a", "value": "b", "tll": 3}),
                "unknown field `tll`: did you mean `ttl`?",
            ),
            (json!({"database_url": "x"}), "--format json-map"),
            (json!({"Key": "a", "Value": "abcd"}), "unknown field `Key`: did you mean `key`?"),
            (json!({"key": "a", "value": 1}), "`value` is a number"),
            (
                json!({"key": "a", "key_base64": "YQ==", "value": ""}),
                "both `key` and `key_base64`",
            ),
            (json!({"key": "a", "value_base64": "YQ"}), "`value_base64` is not base64"),
            (json!({"key": "a", "flags": 0, "value": "%"}), "`value` is not base64"),
            (json!({"value": "a"}), "missing field `key`"),
            (json!({"key": "a", "value": null}), "`value` is null"),
            (json!({"key": "a"}), "there is no value"),
        ] {
            let (_, entry) = read(object.clone());
            assert!(entry.as_ref().is_err_and(|error| error.contains(why)), "{object}: {entry:?}");
        }
    }
}

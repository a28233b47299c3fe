//! Parses one configuration layer and records the origin of each value. The `config` crate merges layers, but loses line numbers.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::ops::Range;
use std::path::Path;

use config::{Map, Source};
use metcd_client::text::escape::is_unseen;
use serde::Deserialize;
use toml::de::{DeTable, DeValue, ValueDeserializer};
use toml::{Spanned, Value};

use super::error::{ConfigError, Problem};
use super::keys::{KEYS, Key};
use super::kind::Kind;
use super::names::{self, find, split};
use super::{environment, unquoted};

/// Origin of default values.
pub(super) const DEFAULT_ORIGIN: &str = "default";

/// A value and its origin.
#[derive(Debug, Clone)]
pub(super) struct Setting {
    /// The normalized value.
    pub value: Value,
    /// `node1.toml:12`, `METCD__RAFT__TICK`, `--set`, …
    pub origin: String,
}

/// A setting given on the command line.
#[derive(Debug, Clone, PartialEq)]
pub struct Flag {
    /// `section.key`.
    pub path: String,
    /// The value as text or, from a repeatable flag, as a list.
    pub value: FlagValue,
    /// `--listen-client`.
    pub origin: String,
}

/// The value of a [`Flag`].
#[derive(Debug, Clone, PartialEq)]
pub enum FlagValue {
    /// One value as text.
    Text(String),
    /// Items of a list.
    List(Vec<String>),
}

/// Settings of one layer, by path.
#[derive(Debug, Clone, Default)]
pub(super) struct Layer(BTreeMap<&'static str, Setting>);

impl Layer {
    /// The built-in defaults.
    pub(crate) fn defaults() -> Result<Self, ConfigError> {
        let mut layer = Self::default();
        for key in KEYS {
            let Some(text) = key.default else { continue };
            let value = key.kind.read_text(text, key.example_value());
            layer.set(
                key.path,
                value.map_err(|message| ConfigError::one(key.path, message))?,
                DEFAULT_ORIGIN,
            );
        }
        Ok(layer)
    }

    /// Parses a TOML document. `name` is the file name used in messages. Problems are reported in file order.
    pub(crate) fn from_toml(name: &str, text: &str) -> Result<Self, ConfigError> {
        let file = File { name, text };
        let document = DeTable::parse(text).map_err(|error| {
            let span = error.span().unwrap_or_default();
            let line = file.line(&span).unwrap_or_default();
            let mut cause = unquoted::advice(line).unwrap_or_else(|| error.message().replace('\n', "; "));
            if let Some(unseen) = line.chars().find(|c| is_unseen(*c)) {
                cause += &format!(" (the line contains the invisible character U+{:04X})", u32::from(unseen));
            }
            ConfigError::one(file.origin(&span), format!("not valid TOML: {cause}"))
        })?;
        let mut layer = Self::default();
        let mut problems = Vec::new();
        layer.read_table(&file, "", document.into_inner(), &mut problems);
        problems.sort_by_key(|(span, _)| span.start);
        let problems = problems
            .into_iter()
            .map(|(span, message)| Problem::new(file.origin(&span), message));
        layer.unless(problems.collect())
    }

    /// Reads the sections and keys below `section`, which is empty for the document.
    fn read_table(&mut self, file: &File<'_>, section: &str, table: DeTable<'_>, problems: &mut Vec<Located>) {
        for (name, value) in table {
            let span = name.span();
            let name = name.into_inner();
            let path = if section.is_empty() {
                name.into_owned()
            } else {
                format!("{section}.{name}")
            };
            if let Some(key) = find(&path) {
                match read(key, value) {
                    Ok(value) => self.set(key.path, file.resolved(&key.kind, value), &file.origin(&span)),
                    Err((span, message)) => problems.push((span, format!("{path}: {message}"))),
                }
                continue;
            }
            if let DeValue::Table(below) = value.into_inner()
                && names::is_section(&path)
            {
                self.read_table(file, &path, below, problems);
            } else {
                problems.push((span, names::explain_unknown(&path)));
            }
        }
    }

    /// Reads the `METCD__SECTION__KEY` variables. [`environment::misspelled_variables`] checks the remaining variables.
    pub(crate) fn from_env(variables: &[(OsString, OsString)]) -> Result<Self, ConfigError> {
        let mut layer = Self::default();
        let mut problems = Vec::new();
        for (name, value) in variables {
            let Some(name) = name.to_str() else { continue };
            let Some(path) = environment::path_of(name) else { continue };
            let result = match value.to_str() {
                Some(text) => layer.read_text(&path, &FlagValue::Text(text.to_owned()), name, None),
                None => Err("the value is not valid UTF-8".to_owned()),
            };
            problems.extend(result.err().map(|message| Problem::new(name, message)));
        }
        problems.sort_by(|a, b| a.origin.cmp(&b.origin));
        layer.unless(problems)
    }

    /// Reads the command-line settings. A duplicate key is ambiguous and is rejected.
    /// `other_kind` can replace the type of a key.
    pub(crate) fn from_flags(flags: &[Flag], other_kind: fn(&str) -> Option<Kind>) -> Result<Self, ConfigError> {
        let mut layer = Self::default();
        let mut problems = Vec::new();
        for flag in flags {
            let result = match layer.0.get(flag.path.as_str()) {
                Some(first) => Err(format!("{} is already given by {}", flag.path, first.origin)),
                None => layer.read_text(&flag.path, &flag.value, &flag.origin, other_kind(&flag.path)),
            };
            problems.extend(result.err().map(|message| Problem {
                is_rejection: names_a_url(flag),
                ..Problem::new(&flag.origin, message)
            }));
        }
        layer.unless(problems)
    }

    fn read_text(&mut self, path: &str, value: &FlagValue, origin: &str, kind: Option<Kind>) -> Result<(), String> {
        let key = find(path).ok_or_else(|| names::explain_unknown(path))?;
        let kind = kind.as_ref().unwrap_or(&key.kind);
        let value = match value {
            FlagValue::Text(text) => kind.read_text(text, key.example_value())?,
            FlagValue::List(items) => kind.read(&Value::from(items.clone()), key.example_value())?,
        };
        self.set(key.path, value, origin);
        Ok(())
    }

    fn set(&mut self, path: &'static str, value: Value, origin: &str) {
        let origin = origin.to_owned();
        self.0.insert(path, Setting { value, origin });
    }

    fn unless(self, problems: Vec<Problem>) -> Result<Self, ConfigError> {
        if problems.is_empty() {
            Ok(self)
        } else {
            Err(ConfigError { problems })
        }
    }

    pub(crate) fn get(&self, path: &str) -> Option<&Setting> {
        self.0.get(path)
    }

    pub(crate) fn get_mut(&mut self, path: &str) -> Option<&mut Setting> {
        self.0.get_mut(path)
    }
}

impl Source for Layer {
    fn clone_into_box(&self) -> Box<dyn Source + Send + Sync> {
        Box::new(self.clone())
    }

    fn collect(&self) -> Result<Map<String, config::Value>, config::ConfigError> {
        let settings = KEYS.iter().filter_map(|key| Some((key, self.get(key.path)?)));
        let settings = settings.map(|(key, setting)| {
            let value = setting.value.clone().try_into();
            let value = value.map_err(|error: toml::de::Error| config::ConfigError::Foreign(Box::new(error)))?;
            Ok((format!("{}.{}", key.section, split(key.path).1), value))
        });
        settings.collect()
    }
}

/// A byte range in a file and an error message.
type Located = (Range<usize>, String);

struct File<'a> {
    name: &'a str,
    text: &'a str,
}

impl File<'_> {
    /// Resolves a relative file path against the directory of this file.
    fn resolved(&self, kind: &Kind, value: Value) -> Value {
        match (kind, value.as_str(), Path::new(self.name).parent()) {
            // Paths that start with `~` are expanded later. `join` preserves absolute paths.
            (Kind::File, Some(path), Some(here)) if !path.starts_with('~') => Value::from(here.join(path).display().to_string()),
            _ => value,
        }
    }

    /// `node1.toml:12`.
    fn origin(&self, span: &Range<usize>) -> String {
        format!("{}:{}", self.name, self.lines_before(span) + 1)
    }

    /// Returns the line in which a span starts.
    fn line(&self, span: &Range<usize>) -> Option<&str> {
        self.text.lines().nth(self.lines_before(span))
    }

    fn lines_before(&self, span: &Range<usize>) -> usize {
        self.text.bytes().take(span.start).filter(|byte| *byte == b'\n').count()
    }
}

/// Parses a value. For a list, the error points to the invalid item.
fn read(key: &Key, value: Spanned<DeValue<'_>>) -> Result<Value, Located> {
    let span = value.span();
    let items: Vec<Range<usize>> = value.get_ref().as_array().into_iter().flatten().map(Spanned::span).collect();
    let value =
        Value::deserialize(ValueDeserializer::from(value)).map_err(|e| (e.span().unwrap_or(span.clone()), e.message().to_owned()))?;
    key.kind.read(&value, key.example_value()).map_err(|message| {
        let is_bad = |item: &Value| key.kind.read(&Value::Array(vec![item.clone()]), key.example_value()).is_err();
        let bad = value.as_array().and_then(|list| list.iter().position(is_bad));
        (bad.and_then(|at| items.get(at).cloned()).unwrap_or(span), message)
    })
}

/// Whether the flag has the syntax of a URL (`ID=URL` for members). An unusable URL is a configuration error, not a usage error.
fn names_a_url(flag: &Flag) -> bool {
    let has_form = |item: &str| match flag.path.as_str() {
        "cluster.members" => item
            .split_once('=')
            .is_some_and(|(id, url)| id.trim().parse::<u64>().is_ok() && url.contains("://")),
        _ => item.contains("://"),
    };
    match &flag.value {
        FlagValue::Text(text) => has_form(text),
        FlagValue::List(items) => items.iter().any(|item| has_form(item)),
    }
}

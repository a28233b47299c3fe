//! Reads etcd's flags, its `ETCD_*` variables and its configuration file.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;
use std::time::Duration;

use serde_norway::Value;

use super::flags::{self, Definition, Kind};
use crate::cli::CliError;

const VARIABLE_PREFIX: &str = "ETCD_";
/// The keys of the configuration file that contain other keys.
const SECTIONS: [&str; 5] = [
    "client-transport-security",
    "peer-transport-security",
    "socket-options",
    "discovery-config",
    "discovery-config: client",
];

/// The meaning of a command line.
pub(super) enum Request {
    Help,
    Version,
    Serve(Input),
}

/// The value of a flag.
#[derive(Debug, Clone)]
pub(super) struct Given {
    pub flag: Definition,
    /// The value. A boolean is `true` or `false`.
    pub value: String,
    /// `--name`, `ETCD_NAME` or `etcd.yml: name`.
    pub origin: String,
}

/// The flags that have a value, from all sources.
#[derive(Debug, Default)]
pub(super) struct Input {
    pub given: BTreeMap<&'static str, Given>,
    pub warnings: Vec<String>,
}

impl Input {
    /// Validates and stores a value. A later value replaces an earlier one.
    fn set(&mut self, flag: Definition, value: &str, origin: String) -> Result<(), CliError> {
        let invalid = |expected: &str| CliError::Usage(format!("{origin}: {value:?} is not {expected}"));
        let value = match flag.kind {
            Kind::Bool => parse_bool(value).ok_or_else(|| invalid("true or false"))?.to_string(),
            Kind::Number if value.parse::<i64>().is_err() => return Err(invalid("an integer")),
            Kind::Duration if parse_duration(value).is_none() => return Err(invalid("a duration, such as 5s or 1m30s")),
            Kind::Number | Kind::Duration | Kind::Text => value.to_owned(),
        };
        self.given.insert(flag.name, Given { flag, value, origin });
        Ok(())
    }

    /// Returns a flag unless it is missing or empty.
    pub fn get(&self, name: &str) -> Option<&Given> {
        debug_assert!(flags::find(name).is_some(), "{name} is not a flag");
        self.given.get(name).filter(|given| !given.value.is_empty())
    }

    pub fn text(&self, name: &str) -> Option<&str> {
        self.get(name).map(|given| given.value.as_str())
    }

    pub fn number(&self, name: &str) -> Option<i64> {
        self.text(name)?.parse().ok()
    }

    pub fn is_true(&self, name: &str) -> bool {
        self.text(name) == Some("true")
    }

    /// Returns the items of a comma-separated list, without duplicates.
    pub fn list(&self, name: &str) -> Vec<&str> {
        let items = self.text(name).unwrap_or_default().split(',').map(str::trim);
        let mut seen = std::collections::BTreeSet::new();
        items.filter(|item| !item.is_empty() && seen.insert(*item)).collect()
    }
}

/// Reads all sources. As in etcd, a configuration file replaces the flags and the variables.
pub(super) fn read(args: &[OsString], env: &[(OsString, OsString)]) -> Result<Request, CliError> {
    let has = |names: &[&str]| args.iter().any(|arg| names.iter().any(|name| arg == name));
    if has(&["-h", "-help", "--help"]) {
        return Ok(Request::Help);
    }
    if has(&["-version", "--version"]) {
        return Ok(Request::Version);
    }
    let mut input = from_flags(args)?;
    let variable = env.iter().find(|(name, value)| name == "ETCD_CONFIG_FILE" && !value.is_empty());
    let file = input
        .text("config-file")
        .map(OsString::from)
        .or(variable.map(|(_, value)| value.clone()));
    let Some(file) = file else {
        add_variables(&mut input, env)?;
        return Ok(Request::Serve(input));
    };
    let name = Path::new(&file).display().to_string();
    let text = crate::text::read_file(Path::new(&file)).map_err(|error| CliError::Failed(format!("{name}: cannot be read: {error}")))?;
    let mut from_file = from_yaml(&name, &text).map_err(CliError::failed)?;
    let others = input.given.values().filter(|given| given.flag.name != "config-file");
    let others = others.map(|given| format!("{} is ignored, because {name} replaces all flags", given.origin));
    from_file.warnings.extend(others);
    let is_setting = |variable: &str| {
        let flag = variable.strip_prefix(VARIABLE_PREFIX).and_then(flag_of_variable);
        flag.is_some_and(|flag| flag.name != "config-file")
    };
    let variables = env
        .iter()
        .filter(|(_, value)| !value.is_empty())
        .map(|(variable, _)| variable.to_string_lossy());
    let variables = variables.filter(|variable| is_setting(variable));
    (from_file.warnings).extend(variables.map(|variable| format!("{variable} is ignored, because {name} replaces all variables")));
    Ok(Request::Serve(from_file))
}

/// Parses Go's syntax: one or two dashes, and a value after `=` or in the next argument. A boolean takes its value only after `=`.
pub(super) fn from_flags(args: &[OsString]) -> Result<Input, CliError> {
    let mut input = Input::default();
    let mut args = args.iter().map(|arg| {
        let not_utf8 = || CliError::Usage(format!("the argument {} is not valid UTF-8", arg.display()));
        arg.to_str().ok_or_else(not_utf8)
    });
    while let Some(arg) = args.next().transpose()? {
        let Some(body) = arg.strip_prefix("--").or_else(|| arg.strip_prefix('-')) else {
            return Err(CliError::Usage(format!(
                "{arg:?} is not a flag: write a boolean as --flag=false, and see --help for the supported flags"
            )));
        };
        let (name, value) = body.split_once('=').map_or((body, None), |(name, value)| (name, Some(value)));
        let flag = flags::find(name).ok_or_else(|| CliError::Usage(format!("unknown flag --{name}{}", suggestion(name, "--"))))?;
        let value = match value {
            Some(value) => value,
            None if flag.kind == Kind::Bool => "true",
            None => args.next().ok_or_else(|| CliError::Usage(format!("--{name} needs a value")))??,
        };
        input.set(flag, value, format!("--{name}"))?;
    }
    Ok(input)
}

fn suggestion(name: &str, prefix: &str) -> String {
    let nearest = flags::all().find(|flag| name.len() < 64 && strsim::damerau_levenshtein(flag.name, name) <= 2);
    nearest.map_or_else(String::new, |flag| format!(": did you mean {prefix}{}?", flag.name))
}

/// Without its member list, each member would create a cluster of its own.
fn reject_misspelled_cluster_setting(name: &str, origin: &str) -> Result<(), CliError> {
    let letters = |text: &str| text.to_lowercase().replace(['-', '_'], "");
    let is_meant = |flag: &&str| name.len() < 64 && strsim::damerau_levenshtein(&letters(flag), &letters(name)) <= 2;
    match ["initial-cluster", "initial-cluster-state"].into_iter().find(is_meant) {
        Some(flag) => Err(CliError::Failed(format!(
            "{origin} is not a setting of etcd, so this member could create a second cluster: did you mean {flag}?"
        ))),
        None => Ok(()),
    }
}

/// `name` has no prefix.
fn flag_of_variable(name: &str) -> Option<Definition> {
    flags::find(&name.to_lowercase().replace('_', "-"))
}

fn add_variables(input: &mut Input, env: &[(OsString, OsString)]) -> Result<(), CliError> {
    for (variable, value) in env {
        let variable = variable.to_string_lossy();
        let Some(name) = variable.strip_prefix(VARIABLE_PREFIX).filter(|_| !value.is_empty()) else {
            continue;
        };
        // Kubernetes sets variables such as ETCD_PORT for a Service named etcd, so an unknown variable is no error.
        let Some(flag) = flag_of_variable(name) else {
            reject_misspelled_cluster_setting(name, &variable)?;
            input.warnings.push(format!("{variable} is not a setting of etcd and is ignored"));
            continue;
        };
        if let Some(other) = input.given.get(flag.name) {
            return Err(CliError::Failed(format!(
                "{variable} conflicts with {}: remove one of them",
                other.origin
            )));
        }
        let value = value
            .to_str()
            .ok_or_else(|| CliError::Usage(format!("{variable} is not valid UTF-8")))?;
        input.set(flag, value, variable.into_owned())?;
    }
    Ok(())
}

/// Parses a configuration file. As in etcd, an unknown key is no error, unless it could weaken TLS.
pub(super) fn from_yaml(file: &str, text: &str) -> Result<Input, CliError> {
    let document: Value = serde_norway::from_str(text).map_err(|error| CliError::Failed(format!("{file}: not valid YAML: {error}")))?;
    let mut input = Input::default();
    add_section(&mut input, file, "", &document)?;
    Ok(input)
}

fn add_section(input: &mut Input, file: &str, section: &str, entries: &Value) -> Result<(), CliError> {
    let entries = match entries {
        Value::Null => return Ok(()),
        Value::Mapping(entries) => entries,
        Value::Bool(_) | Value::Number(_) | Value::String(_) | Value::Sequence(_) | Value::Tagged(_) => {
            return Err(CliError::Failed(format!(
                "{file}: {section}expected lines of the form `name: value`"
            )));
        }
    };
    for (key, value) in entries {
        // etcd matches keys without regard to case.
        let key = scalar(key).unwrap_or_default().to_lowercase();
        let origin = format!("{file}: {section}{key}");
        if SECTIONS.contains(&format!("{section}{key}").as_str()) {
            add_section(input, file, &format!("{section}{key}: "), value)?;
            continue;
        }
        let Some(flag) = flags::find(&flag_of(section, &key)) else {
            if section.contains("security") && !value.is_null() {
                return Err(CliError::Failed(format!(
                    "{origin} is not a known TLS setting: correct or remove it"
                )));
            }
            reject_misspelled_cluster_setting(&key, &origin)?;
            input
                .warnings
                .push(format!("{origin} is not a setting of etcd and is ignored{}", suggestion(&key, "")));
            continue;
        };
        let text = match value {
            Value::Null => continue,
            Value::Number(nanoseconds) if flag.kind == Kind::Duration => Some(format!("{nanoseconds}ns")),
            Value::Sequence(items) => items.iter().map(scalar).collect::<Option<Vec<_>>>().map(|items| items.join(",")),
            Value::Bool(_) | Value::Number(_) | Value::String(_) | Value::Mapping(_) | Value::Tagged(_) => scalar(value),
        };
        let text = text.ok_or_else(|| CliError::Failed(format!("{origin}: expected a value or a list of values")))?;
        input.set(flag, &text, origin)?;
    }
    Ok(())
}

/// Returns the name of the flag for a key of the file.
fn flag_of(section: &str, key: &str) -> String {
    match (section.split('-').next().unwrap_or_default(), key) {
        ("client", "allowed-cn" | "allowed-hostname") => format!("client-cert-{key}"),
        ("client", "crl-file") => format!("client-{key}"),
        ("client", "skip-client-san-verification") => format!("peer-{key}"),
        ("peer", "allowed-cn" | "allowed-hostname") => format!("peer-cert-{key}"),
        (prefix @ ("peer" | "socket" | "discovery"), _) => format!("{prefix}-{key}"),
        _ => key.to_owned(),
    }
}

fn scalar(value: &Value) -> Option<String> {
    match value {
        Value::Bool(value) => Some(value.to_string()),
        Value::Number(value) => Some(value.to_string()),
        Value::String(value) => Some(value.clone()),
        Value::Null | Value::Sequence(_) | Value::Mapping(_) | Value::Tagged(_) => None,
    }
}

/// Accepts Go's spellings, and the booleans of YAML 1.1, which etcd's file uses.
fn parse_bool(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "t" | "1" | "yes" | "on" => Some(true),
        "false" | "f" | "0" | "no" | "off" => Some(false),
        _ => None,
    }
}

/// Parses Go's syntax: `0`, or a sequence of decimal numbers with units, such as `1h30m` or `0.5s`.
pub(super) fn parse_duration(text: &str) -> Option<Duration> {
    let is_numeric = |c: char| c.is_ascii_digit() || c == '.';
    if text == "0" {
        return Some(Duration::ZERO);
    }
    let (mut rest, mut seconds) = (text, 0.0);
    loop {
        let (number, after) = rest.split_at(rest.find(|c| !is_numeric(c))?);
        let (unit, after) = after.split_at(after.find(is_numeric).unwrap_or(after.len()));
        let units = [
            ("ns", 1e-9),
            ("us", 1e-6),
            ("µs", 1e-6),
            ("ms", 1e-3),
            ("s", 1.0),
            ("m", 60.0),
            ("h", 3600.0),
        ];
        let (_, factor) = units.iter().find(|(name, _)| *name == unit)?;
        seconds += number.parse::<f64>().ok()? * factor;
        if after.is_empty() {
            return Duration::try_from_secs_f64(seconds).ok();
        }
        rest = after;
    }
}

//! Reads etcd's flags, its `ETCD_*` variables and its configuration file.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::iter::Peekable;
use std::path::Path;

use super::flags::{self, Definition, Kind};
use super::go::{parse_bool, parse_duration, parse_integer};
use super::yaml::Node;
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

/// Without these flags, a member has other data or admits anyone.
const DATA_AND_ACCESS: [&str; 5] = [
    "data-dir",
    "client-cert-auth",
    "peer-client-cert-auth",
    "trusted-ca-file",
    "peer-trusted-ca-file",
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
    /// The value. A boolean is `true` or `false`, and a number is decimal.
    pub value: String,
    /// `--name`, `ETCD_NAME` or `etcd.yml: name`.
    pub origin: String,
}

/// The flags that have a value, from all sources.
#[derive(Debug, Default)]
pub(super) struct Input {
    pub given: BTreeMap<&'static str, Given>,
    pub warnings: Vec<String>,
    /// The values come from a configuration file.
    pub is_file: bool,
    /// The rejected flags, variables and keys.
    errors: Vec<String>,
    /// The origins of unknown names that resemble one of [`DATA_AND_ACCESS`], each with that flag.
    near_misses: Vec<(String, &'static str)>,
}

impl Input {
    /// Validates and stores a value. A later value replaces an earlier one.
    fn set(&mut self, flag: Definition, value: &str, origin: String) -> Result<(), String> {
        let invalid = |expected: &str| format!("{origin}: {value:?} is not {expected}");
        let value = match flag.kind {
            Kind::Bool => parse_bool(value).ok_or_else(|| invalid("true or false"))?.to_string(),
            Kind::Number => parse_integer(value).ok_or_else(|| invalid("an integer"))?.to_string(),
            Kind::Duration if parse_duration(value).is_none() => return Err(invalid("a duration, such as 5s or 1m30s")),
            Kind::Duration | Kind::Text | Kind::Obsolete => value.to_owned(),
        };
        self.given.insert(flag.name, Given { flag, value, origin });
        Ok(())
    }

    fn note_unknown(&mut self, name: &str, origin: &str) -> Result<(), String> {
        let meant = misspelled(name, &DATA_AND_ACCESS);
        self.near_misses.extend(meant.map(|flag| (origin.to_owned(), flag)));
        // Without its member list, each member would create a cluster of its own.
        misspelled(name, &["initial-cluster", "initial-cluster-state"]).map_or(Ok(()), |flag| {
            Err(format!(
                "{origin} is not a setting of etcd, so this member could create a second cluster: did you mean {flag}?"
            ))
        })
    }

    /// Fails with one line for each error.
    fn checked(mut self, error: fn(String) -> CliError) -> Result<Input, CliError> {
        // A wrapper can pass its own variable in the flag.
        for (origin, flag) in self.near_misses.iter().filter(|(_, flag)| !self.given.contains_key(flag)) {
            let mut message = format!("{origin} is not a setting of etcd, and {flag} is not set: correct the name, or remove the setting");
            if *flag == "data-dir" {
                message.push_str(". If this member has run before, its data is in NAME.etcd: move it before you set data-dir");
            }
            self.errors.push(message);
        }
        if self.errors.is_empty() {
            Ok(self)
        } else {
            Err(error(self.errors.join("\n")))
        }
    }

    /// Returns a flag unless it is missing or empty.
    pub(crate) fn get(&self, name: &str) -> Option<&Given> {
        debug_assert!(flags::find(name).is_some(), "{name} is not a flag");
        self.given.get(name).filter(|given| !given.value.is_empty())
    }

    pub(crate) fn text(&self, name: &str) -> Option<&str> {
        self.get(name).map(|given| given.value.as_str())
    }

    pub(crate) fn number(&self, name: &str) -> Option<i64> {
        self.text(name)?.parse().ok()
    }

    pub(crate) fn is_true(&self, name: &str) -> bool {
        self.text(name) == Some("true")
    }

    /// Returns the items of a comma-separated list, without duplicates.
    pub(crate) fn list(&self, name: &str) -> Vec<&str> {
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
    if has(&["-version", "--version", "-version=true", "--version=true"]) {
        return Ok(Request::Version);
    }
    if let Some(command) = args.first().filter(|first| *first == "gateway" || *first == "grpc-proxy") {
        return Err(CliError::Failed(format!(
            "`etcd {}` is not supported: connect the clients to the members, or run the proxy with etcd's program",
            command.display()
        )));
    }
    let mut input = from_flags(args)?;
    let variable = env.iter().find(|(name, value)| name == "ETCD_CONFIG_FILE" && !value.is_empty());
    let file = input
        .text("config-file")
        .map(OsString::from)
        .or(variable.map(|(_, value)| value.clone()));
    let Some(file) = file else {
        for (variable, value) in env {
            let result = add_variable(&mut input, &variable.to_string_lossy(), value);
            input.errors.extend(result.err());
        }
        return input.checked(CliError::Failed).map(Request::Serve);
    };
    let name = Path::new(&file).display().to_string();
    let text =
        metcd_client::text::read_file(Path::new(&file)).map_err(|error| CliError::Failed(format!("{name}: cannot be read: {error}")))?;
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
    let args = args.iter().map(|arg| {
        let not_utf8 = || CliError::Usage(format!("the argument {} is not valid UTF-8", arg.display()));
        arg.to_str().ok_or_else(not_utf8)
    });
    let mut args = args.collect::<Result<Vec<_>, _>>()?.into_iter().peekable();
    while let Some(arg) = args.next() {
        if ["-version=false", "--version=false"].contains(&arg) || arg == "--" && args.peek().is_none() {
            continue;
        }
        let result = add_flag(&mut input, arg, &mut args);
        input.errors.extend(result.err());
    }
    input.checked(CliError::Usage)
}

fn add_flag<'a>(input: &mut Input, arg: &'a str, rest: &mut Peekable<impl Iterator<Item = &'a str>>) -> Result<(), String> {
    let Some(body) = arg.strip_prefix("--").or_else(|| arg.strip_prefix('-')) else {
        return Err(format!(
            "{arg:?} is not a flag: write a boolean as --flag=false, and see --help for the supported flags"
        ));
    };
    let (name, value) = body.split_once('=').map_or((body, None), |(name, value)| (name, Some(value)));
    let Some(flag) = flags::find(name) else {
        // The value of an unknown flag is no second error.
        rest.next_if(|next| value.is_none() && !next.starts_with('-'));
        return Err(format!("unknown flag --{name}{}", suggestion(name, "--")));
    };
    let value = match value {
        Some(value) => value,
        None if matches!(flag.kind, Kind::Bool | Kind::Obsolete) => "true",
        None => rest.next().ok_or_else(|| format!("--{name} needs a value"))?,
    };
    input.set(flag, value, format!("--{name}"))
}

fn suggestion(name: &str, prefix: &str) -> String {
    let nearest =
        flags::all().find(|flag| flag.kind != Kind::Obsolete && name.len() < 64 && strsim::damerau_levenshtein(flag.name, name) <= 2);
    nearest.map_or_else(String::new, |flag| format!(": did you mean {prefix}{}?", flag.name))
}

/// Returns the name that `name` resembles, if any.
pub(super) fn misspelled<'a>(name: &str, names: &[&'a str]) -> Option<&'a str> {
    let letters = |text: &str| text.to_lowercase().replace(['-', '_'], "");
    let is_meant = |other: &&str| name.len() < 64 && strsim::damerau_levenshtein(&letters(other), &letters(name)) <= 2;
    names.iter().copied().find(is_meant)
}

/// `name` has no prefix.
fn flag_of_variable(name: &str) -> Option<Definition> {
    flags::find(&name.to_lowercase().replace('_', "-"))
}

fn add_variable(input: &mut Input, variable: &str, value: &OsStr) -> Result<(), String> {
    let Some(name) = variable.strip_prefix(VARIABLE_PREFIX).filter(|_| !value.is_empty()) else {
        return Ok(());
    };
    // Kubernetes sets variables such as ETCD_PORT for a Service named etcd, so an unknown variable is no error.
    let Some(flag) = flag_of_variable(name) else {
        input.note_unknown(name, variable)?;
        input.warnings.push(format!("{variable} is not a setting of etcd and is ignored"));
        return Ok(());
    };
    if let Some(other) = input.given.get(flag.name).map(|other| other.origin.clone()) {
        let is_old = |origin: &str| origin.to_lowercase().contains("experimental");
        match (is_old(variable), is_old(&other)) {
            // etcd 3.7 knows only the name without the prefix.
            (false, true) => {}
            (true, false) => {
                input.warnings.push(format!("{variable} is ignored, because {other} is set"));
                return Ok(());
            }
            _ => return Err(format!("{variable} conflicts with {other}: remove one of them")),
        }
    }
    let value = value.to_str().ok_or_else(|| format!("{variable} is not valid UTF-8"))?;
    input.set(flag, value, variable.to_owned())
}

/// Parses a configuration file. As in etcd, an unknown key is no error, unless it is a misspelled protection.
pub(super) fn from_yaml(file: &str, text: &str) -> Result<Input, CliError> {
    let document = Node::parse(text).map_err(|error| CliError::Failed(format!("{file}: not valid YAML: {error}")))?;
    let mut input = Input {
        is_file: true,
        ..Input::default()
    };
    add_section(&mut input, file, "", &document);
    input.checked(CliError::Failed)
}

fn add_section(input: &mut Input, file: &str, section: &str, entries: &Node) {
    let entries = match entries {
        Node::Null => return,
        Node::Map(entries) => entries,
        Node::Number(_) | Node::Text(_) | Node::List(_) => {
            return input
                .errors
                .push(format!("{file}: {section}expected lines of the form `name: value`"));
        }
    };
    // etcd matches keys without regard to case.
    let entries = entries.iter().map(|(key, value)| (key.to_lowercase(), value));
    let (sections, keys): (Vec<_>, Vec<_>) = entries.partition(|(key, _)| SECTIONS.contains(&format!("{section}{key}").as_str()));
    for (key, value) in keys {
        let result = add_key(input, format!("{file}: {section}{key}"), section, &key, value);
        input.errors.extend(result.err());
    }
    // A section takes precedence over the name of a flag at the top level, which etcd ignores.
    for (key, value) in sections {
        add_section(input, file, &format!("{section}{key}: "), value);
    }
}

fn add_key(input: &mut Input, origin: String, section: &str, key: &str, value: &Node) -> Result<(), String> {
    const PROTECTIONS: [&str; 4] = ["client-cert-auth", "trusted-ca-file", "allowed-cn", "allowed-hostname"];
    if *value == Node::Null {
        return Ok(());
    }
    // The name `experimental-…` does not replace the current name.
    let is_replaced = |flag: &Definition| key.starts_with("experimental-") && input.given.contains_key(flag.name);
    let Some(flag) = flags::find(&flag_of(section, key)).filter(|flag| !is_replaced(flag)) else {
        if let Some(meant) = misspelled(key, &PROTECTIONS).filter(|_| section.contains("security")) {
            return Err(format!("{origin} is not a known TLS setting: did you mean {meant}?"));
        }
        if section.is_empty() {
            input.note_unknown(key, &origin)?;
        }
        let suggestion = if section.is_empty() { suggestion(key, "") } else { String::new() };
        input
            .warnings
            .push(format!("{origin} is not a setting of etcd and is ignored{suggestion}"));
        return Ok(());
    };
    let text = match value {
        Node::Number(nanoseconds) if flag.kind == Kind::Duration => Some(format!("{nanoseconds}ns")),
        Node::List(items) => items
            .iter()
            .map(Node::scalar)
            .collect::<Option<Vec<_>>>()
            .map(|items| items.join(",")),
        Node::Null | Node::Number(_) | Node::Text(_) | Node::Map(_) => value.scalar().map(str::to_owned),
    };
    let text = text.ok_or_else(|| format!("{origin}: expected a value or a list of values"))?;
    input.set(flag, &text, origin)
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

//! Maps environment variables to configuration keys and detects misspelled variables.

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

use toml::{Table, Value};

use super::error::Problem;
use super::keys::Key;
use super::kind::Kind;
use super::names::{self, split};
use super::{Config, find_home, own_directory, texts};

/// Prefix of variables that set a configuration key.
const SETTING: &str = "METCD__";
/// Prefix of all metcd variables.
const METCD_PREFIX: &str = "METCD_";

/// The starts of the keys that decide where the data is and who can access it.
pub const DATA_AND_ACCESS: &[&str] = &["node.data_dir", "cluster.", "auth.", "tls.", "backup."];
/// A name with more edits can be an unrelated variable, such as `METCD_CLUSTER_SIZE`.
const TYPO_EDITS: usize = 2;

/// Variables used by the client commands and scripts.
const OTHERS: [&str; 17] = [
    "DEFAULT_CONFIG",
    "ENDPOINTS",
    // The client commands check it. It does not mean `backup.url`.
    "URL",
    "CLIENT_CERT",
    "CLIENT_KEY",
    "TOKEN_FILE",
    "EVENT",
    "KEY",
    "REVISION",
    "LOCK_KEY",
    "LEASE_ID",
    "FENCING_TOKEN",
    "BIN",
    "FEATURES",
    "VERSION",
    "CLUSTER_DIR",
    "CLUSTER_PORTS",
];

/// Common wrong names, each with the intended key.
const MISNOMERS: [(&str, &str); 16] = [
    ("port", "listen.client"),
    ("host", "listen.client"),
    ("client_port", "listen.client"),
    ("peer_port", "listen.peer"),
    ("listen", "listen.client"),
    ("listen_client_urls", "listen.client"),
    ("listen_peer_urls", "listen.peer"),
    ("initial_cluster", "cluster.members"),
    ("store", "store.backend"),
    ("wal", "wal.engine"),
    ("log", "log.level"),
    ("log_dir", "log.directory"),
    ("data", "node.data_dir"),
    ("data_path", "node.data_dir"),
    ("data_directory", "node.data_dir"),
    ("dir", "node.data_dir"),
];

/// Converts `METCD__RAFT__TICK` to `raft.tick`. Returns `None` for variables without the prefix.
pub(super) fn path_of(name: &str) -> Option<String> {
    let path = name.strip_prefix(SETTING)?;
    Some(path.trim_start_matches('_').to_lowercase().replace("__", "."))
}

/// The variables that resemble settings, sorted by name.
#[derive(Debug, Default)]
pub struct Misspelled {
    pub errors: Vec<Problem>,
    pub warnings: Vec<String>,
}

/// Finds the misspelled variables. A variable is an error if its right name would have an effect: its key starts with one of `strict`, is
/// not among the keys `of_flags`, which override variables, and has another value in `config`.
pub fn misspelled_variables(variables: &[(OsString, OsString)], config: &Config, strict: &[&str], of_flags: &[&str]) -> Misspelled {
    let mut variables: Vec<(&str, &OsString)> = variables.iter().filter_map(|(name, value)| Some((name.to_str()?, value))).collect();
    variables.sort();
    let mut found = Misspelled::default();
    for (name, value) in variables {
        let Some(rest) = name.strip_prefix(METCD_PREFIX) else { continue };
        if path_of(name).is_some() || OTHERS.contains(&rest) || is_service_link(rest, value) {
            continue;
        }
        let word = rest.to_lowercase().replace("__", "_");
        if word == "config" || word == "config_file" {
            found.warnings.push(format!("{name} is ignored: did you mean the flag --config?"));
            continue;
        }
        let Some((path, is_certain)) = intended_key(&word) else { continue };
        let right = format!("{SETTING}{}", path.replace('.', "__").to_uppercase());
        let is_strict = is_certain && strict.iter().any(|start| path.starts_with(start)) && !of_flags.contains(&path);
        if is_strict && !is_applied(&word, path, &value.to_string_lossy(), config) {
            let message = format!("this variable is not read, and {path} has another value: rename it to {right}, or unset it");
            found.errors.push(Problem::new(name, message));
        } else {
            found.warnings.push(format!("{name} is ignored: did you mean {right}?"));
        }
    }
    found
}

/// Returns the key for a name without its prefix, and whether the name can hardly mean anything else.
fn intended_key(word: &str) -> Option<(&'static str, bool)> {
    let exact = names::paths()
        .find(|path| path.replace('.', "_") == word || split(path).1 == word)
        .or_else(|| MISNOMERS.iter().find(|(other, _)| *other == word).map(|(_, path)| *path));
    if let Some(path) = exact {
        return Some((path, true));
    }
    // A single word, such as `certs` or `member`, can be a variable of a wrapper.
    let is_near = |name: &str| name.len() > 3 && strsim::damerau_levenshtein(word, name) == 1;
    if let Some(path) = names::paths().find(|path| is_near(split(path).1)) {
        return Some((path, split(path).1.contains('_')));
    }
    let path = names::nearest_variable(word)?;
    Some((path, strsim::damerau_levenshtein(word, &path.replace('.', "_")) <= TYPO_EDITS))
}

/// Whether the value of a variable is in effect. A word without a section, such as `cert`, can mean several keys.
fn is_applied(word: &str, path: &str, text: &str, config: &Config) -> bool {
    // Wrappers omit their flag if the variable is empty.
    if text.trim().is_empty() {
        return true;
    }
    let is_meant = |other: &&str| *other == path || [word, word.trim_end_matches("_file")].contains(&split(other).1);
    let mut keys = names::paths().filter(is_meant).filter_map(names::find);
    keys.any(|key| has_value(config, key, text).unwrap_or(false))
}

/// Returns `None` if the key is not set, or if the text is invalid for it.
fn has_value(config: &Config, key: &Key, text: &str) -> Option<bool> {
    let sections = Table::try_from(config).ok()?;
    let effective = sections.get(key.section)?.get(split(key.path).1)?;
    let given = key.kind.read_text(text, key.example_value());
    if given.as_ref() == Ok(effective) {
        return Some(true);
    }
    // A wrapper can split a list at spaces, and can add items.
    let mut items = text.split(|c: char| c == ',' || c.is_whitespace()).filter(|item| !item.is_empty());
    Some(match key.kind {
        Kind::File | Kind::Directory => {
            let mut given = find_home(Path::new(given.ok()?.as_str()?)).ok()?;
            if key.path == "node.data_dir" {
                given = own_directory(&given, config.as_etcd.is_some());
            }
            resolved(&given)? == resolved(Path::new(effective.as_str()?))?
        }
        Kind::TextList(read) => {
            let list = effective.as_array()?;
            items.all(|item| read(item).is_ok_and(|item| list.contains(&Value::from(item))))
        }
        // The flags of etcd have names instead of IDs, and become `cluster.join_peers` for an existing cluster.
        Kind::Members(_) => {
            let members = config.cluster.members.iter().map(|member| &member.peer_url);
            let urls: Vec<&String> = members
                .chain(&config.cluster.join_peers)
                .chain([&config.advertise.peer_url])
                .collect();
            let url_of = |item: &str| texts::peer_url(item.split_once('=').map_or(item, |(_, url)| url));
            items.all(|item| url_of(item).is_ok_and(|url| urls.contains(&&url)))
        }
        Kind::Bool | Kind::Integer(..) | Kind::Size(..) | Kind::Duration(..) | Kind::Choice(_) | Kind::Text(_) => false,
    })
}

/// Returns the absolute path, without links if it exists.
fn resolved(path: &Path) -> Option<PathBuf> {
    path.canonicalize().or_else(|_| std::path::absolute(path)).ok()
}

/// Whether this is a service link variable, which Kubernetes injects into each pod for a Service named `metcd` or `metcd-*`.
fn is_service_link(name: &str, value: &OsStr) -> bool {
    let is_of_service = |part: &str| name == part || name.ends_with(&format!("_{part}"));
    let is_link = value.as_encoded_bytes().windows(3).any(|bytes| bytes == b"://");
    is_of_service("SERVICE_HOST")
        || is_of_service("SERVICE_PORT")
        || name.starts_with("SERVICE_PORT_")
        || name.contains("_SERVICE_PORT_")
        || (is_of_service("PORT") && is_link)
        || name
            .split_once("PORT_")
            .is_some_and(|(_, port)| port.starts_with(|c: char| c.is_ascii_digit()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn warnings(variables: &[(&str, &str)]) -> Vec<String> {
        let variables: Vec<_> = variables.iter().map(|(name, value)| (name.into(), value.into())).collect();
        misspelled_variables(&variables, &Config::default(), &[], &[]).warnings
    }

    #[test]
    fn misspelled_variable_gets_a_suggestion() {
        for (name, right) in [
            ("METCD_DATA_DIR", "METCD__NODE__DATA_DIR"),
            ("METCD_NODE__ID", "METCD__NODE__ID"),
            ("METCD_NODE_ID", "METCD__NODE__ID"),
            ("METCD_ID", "METCD__NODE__ID"),
            ("METCD_RAFT_TICK", "METCD__RAFT__TICK"),
            ("METCD_LOG_LEVEL", "METCD__LOG__LEVEL"),
            ("METCD_LISTEN_CLIENT_URLS", "METCD__LISTEN__CLIENT"),
            ("METCD_ADVERTISE_CLIENT_URLS", "METCD__ADVERTISE__CLIENT_URL"),
            ("METCD_JOIN", "METCD__CLUSTER__JOIN"),
            ("METCD_DATA", "METCD__NODE__DATA_DIR"),
            ("METCD_PORT", "METCD__LISTEN__CLIENT"),
            ("METCD_CONFIG", "the flag --config"),
        ] {
            let found = warnings(&[(name, "3379")]);
            assert_eq!(found, [format!("{name} is ignored: did you mean {right}?")]);
        }
    }

    #[test]
    fn typo_without_a_section_is_an_error_unless_it_is_a_single_word() {
        let count = |name: &str| {
            let found = misspelled_variables(&[(name.into(), "/srv".into())], &Config::default(), DATA_AND_ACCESS, &[]);
            (found.errors.len(), found.warnings.len())
        };
        for name in ["METCD_DATA_DRI", "METCD_DATADIR", "METCD_DATA_PATH", "METCD_ROOT_TOKEN_FLIE"] {
            assert_eq!(count(name), (1, 0), "{name}");
        }
        for name in ["METCD_JOINS", "METCD_MEMBER", "METCD_CERTS"] {
            assert_eq!(count(name), (0, 1), "{name}");
        }
    }

    #[test]
    fn client_and_kubernetes_variables_cause_no_warning() {
        let quiet = [
            ("METCD_ENDPOINTS", "http://127.0.0.1:3379"),
            ("METCD_KEY", "a"),
            ("METCD_LEASE_ID", "7"),
            ("METCD__NODE__ID", "1"),
            ("METCD_PORT", "tcp://10.0.0.1:3379"),
            ("METCD_SERVICE_HOST", "10.0.0.1"),
            ("METCD_SERVICE_PORT", "3379"),
            ("METCD_SERVICE_PORT_CLIENT", "3379"),
            ("METCD_PORT_3379_TCP", "tcp://10.0.0.1:3379"),
            ("METCD_PORT_3379_TCP_ADDR", "10.0.0.1"),
            ("METCD_PORT_3379_TCP_PORT", "3379"),
            ("METCD_PORT_3379_TCP_PROTO", "tcp"),
            ("METCD_CLIENT_PORT", "tcp://10.0.0.1:3379"),
            ("METCD_CLIENT_SERVICE_HOST", "10.0.0.1"),
            ("METCD_PEER_PORT_3380_TCP_ADDR", "10.0.0.1"),
            ("METCD_PEER_SERVICE_PORT_PEER", "3380"),
            ("METCDX_DATA_DIR", "x"),
            ("PATH", "/"),
        ];
        assert_eq!(warnings(&quiet), [""; 0]);
    }
}

//! Maps environment variables to configuration keys and detects misspelled variables.

use std::ffi::{OsStr, OsString};

use super::names::{self, split};

/// Prefix of variables that set a configuration key.
const SETTING: &str = "METCD__";
/// Prefix of all metcd variables.
const METCD_PREFIX: &str = "METCD_";

/// Variables used by the client commands and scripts.
const OTHERS: [&str; 16] = [
    "DEFAULT_CONFIG",
    "ENDPOINTS",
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
    ("member", "cluster.members"),
    ("store", "store.backend"),
    ("wal", "wal.engine"),
    ("log", "log.level"),
    ("log_dir", "log.directory"),
    ("data", "node.data_dir"),
    ("datadir", "node.data_dir"),
    ("dir", "node.data_dir"),
];

/// Converts `METCD__RAFT__TICK` to `raft.tick`. Returns `None` for variables without the prefix.
pub(super) fn path_of(name: &str) -> Option<String> {
    let path = name.strip_prefix(SETTING)?;
    Some(path.trim_start_matches('_').to_lowercase().replace("__", "."))
}

/// Returns sorted warnings about ignored variables that resemble settings.
pub(super) fn ignored_variables(variables: &[(OsString, OsString)]) -> Vec<String> {
    let mut found: Vec<String> = variables
        .iter()
        .filter_map(|(name, value)| {
            let name = name.to_str()?;
            let rest = name.strip_prefix(METCD_PREFIX).filter(|_| path_of(name).is_none())?;
            let is_other = OTHERS.contains(&rest) || is_service_link(rest, value);
            let right = if is_other { None } else { suggestion(&rest.to_lowercase()) }?;
            Some(format!("{name} is ignored: did you mean {right}?"))
        })
        .collect();
    found.sort();
    found
}

/// Suggests the correct variable or flag for a name without its prefix.
fn suggestion(name: &str) -> Option<String> {
    let name = name.replace("__", "_");
    if name == "config" || name == "config_file" {
        return Some("the flag --config".to_owned());
    }
    let path = names::paths()
        .find(|path| path.replace('.', "_") == name || split(path).1 == name)
        .or_else(|| MISNOMERS.iter().find(|(other, _)| *other == name).map(|(_, path)| *path))
        .or_else(|| names::nearest_variable(&name))?;
    Some(format!("{SETTING}{}", path.replace('.', "__").to_uppercase()))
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
        ignored_variables(&variables)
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

//! Role names in the API and the files of etcd, in which only `root` is built in.
//!
//! A role with the name of another built-in role is stored with the prefix `etcd-`. A name that already has this form gets the prefix too,
//! so that two names never share a role.

use crate::state::log::needs::BuiltIn;

const PREFIX: &str = "etcd-";

/// Returns whether a role with this name is stored under another name.
pub fn is_renamed(name: &str) -> bool {
    BuiltIn::named(name.trim_start_matches(PREFIX)).is_some_and(|role| role != BuiltIn::Root)
}

/// Returns the name under which a new role is stored.
pub fn stored(name: &str) -> String {
    if is_renamed(name) {
        format!("{PREFIX}{name}")
    } else {
        name.to_owned()
    }
}

/// Returns the name of a stored role in etcd. It is the same for a built-in role and for the role that replaces it.
pub fn in_etcd(stored: &str) -> &str {
    stored.strip_prefix(PREFIX).filter(|name| is_renamed(name)).unwrap_or(stored)
}

/// Returns the sorted names of stored roles in etcd.
pub fn shown(stored: &[String]) -> Vec<String> {
    let mut names: Vec<String> = stored.iter().map(|stored| in_etcd(stored).to_owned()).collect();
    names.sort_unstable();
    names.dedup();
    names
}

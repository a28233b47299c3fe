//! Role names in the etcd API, in which only `root` is built in.
//!
//! A role with the name of another built-in role is stored with the prefix `etcd-`, as by the conversion from etcd. A name that already has
//! this form gets the prefix too, so that two names never share a role.

use crate::api::BuiltIn;

const PREFIX: &str = "etcd-";

/// Returns whether a role with this name is stored under another name.
pub(super) fn is_renamed(name: &str) -> bool {
    BuiltIn::named(name.trim_start_matches(PREFIX)).is_some_and(|role| role != BuiltIn::Root)
}

/// Returns the name under which a new role is stored.
pub(super) fn stored(name: &str) -> String {
    if is_renamed(name) {
        format!("{PREFIX}{name}")
    } else {
        name.to_owned()
    }
}

/// Returns the sorted names of stored roles.
pub(super) fn shown(stored: impl IntoIterator<Item = String>) -> Vec<String> {
    let show = |stored: String| match stored.strip_prefix(PREFIX) {
        Some(name) if is_renamed(name) => name.to_owned(),
        Some(_) | None => stored,
    };
    let mut names: Vec<String> = stored.into_iter().map(show).collect();
    names.sort_unstable();
    names.dedup();
    names
}

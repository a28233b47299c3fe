//! Lookup of key and section names, and suggestions for unknown names.

use super::keys::{KEYS, Key};
use super::typos::nearest;

/// Looks up `section.key`.
pub(crate) fn find(path: &str) -> Option<&'static Key> {
    KEYS.iter().find(|key| key.path == path)
}

/// Splits `raft.tick` into `raft` and `tick`.
pub(super) fn split(path: &str) -> (&str, &str) {
    path.rsplit_once('.').unwrap_or(("", path))
}

pub(super) fn paths() -> impl Iterator<Item = &'static str> {
    KEYS.iter().map(|key| key.path)
}

/// Whether `name` is a section or the parent of a section.
pub(super) fn is_section(name: &str) -> bool {
    paths().any(|path| path.strip_prefix(name).is_some_and(|rest| rest.starts_with('.')))
}

/// Returns the error message for an unknown key, with a suggestion if possible.
pub(super) fn explain_unknown(path: &str) -> String {
    if is_section(path) {
        return format!("[{path}] is a section, not a key: it has {}", names_in(path));
    }
    let (section, name) = split(path);
    if section.is_empty() {
        return unknown_section(name);
    }
    match nearest_key(section, name) {
        Some(nearest) => format!("unknown key {path:?}: did you mean {nearest:?}?"),
        None if is_section(section) => format!("unknown key {path:?}: [{section}] has {}", names_in(section)),
        None => unknown_section(section),
    }
}

fn unknown_section(name: &str) -> String {
    if let Some(home) = paths().find(|path| split(path).1 == name || path.replace('.', "_") == name) {
        return format!("{name:?} is not a section: did you mean {home:?}?");
    }
    match nearest(name, paths().map(|path| split(path).0)) {
        Some(nearest) => format!("unknown section [{name}]: did you mean [{nearest}]?"),
        None => format!("unknown section [{name}]: `metcd config show` lists all sections and keys"),
    }
}

/// Searches for a similar key in the same section, then for the same name in another section, then for any similar path.
fn nearest_key(section: &str, name: &str) -> Option<&'static str> {
    let full = format!("{section}.{name}");
    // Both sections select an engine, under different names.
    match (section, name) {
        ("store", "engine") => return Some("store.backend"),
        ("wal", "backend") => return Some("wal.engine"),
        _ => {}
    }
    nearest(&full, paths().filter(|path| split(path).0 == section))
        .or_else(|| paths().find(|path| split(path).1 == name))
        .or_else(|| nearest(&full, paths()))
}

/// Returns the key most similar to `section_key`.
pub(super) fn nearest_variable(name: &str) -> Option<&'static str> {
    let flat: Vec<String> = paths().map(|path| path.replace('.', "_")).collect();
    let found = nearest(name, flat.iter().map(String::as_str))?;
    paths().find(|path| path.replace('.', "_") == found)
}

fn names_in(section: &str) -> String {
    let names = paths().filter_map(|path| path.strip_prefix(section)?.strip_prefix('.'));
    names.collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_key_error_suggests_the_nearest_name() {
        for (typed, meant) in [
            ("raft.tik", "raft.tick"),
            ("raft.election_tick", "raft.election_ticks"),
            ("raft.data_dir", "node.data_dir"),
            ("store.engine", "store.backend"),
            ("wal.backend", "wal.engine"),
            ("lisen.client", "listen.client"),
            ("log.acces_log", "log.access_log"),
        ] {
            let text = explain_unknown(typed);
            assert!(text.contains(&format!("did you mean {meant:?}?")), "{typed}: {text}");
        }
        assert!(explain_unknown("raft.colour").contains("[raft] has tick, heartbeat_ticks"));
        assert!(explain_unknown("raft").contains("[raft] is a section, not a key: it has tick"));
        assert!(explain_unknown("rafd").contains("did you mean [raft]?"));
        assert!(explain_unknown("data_dir").contains("did you mean \"node.data_dir\"?"));
        assert!(explain_unknown("node_id").contains("did you mean \"node.id\"?"));
    }

    #[test]
    fn no_key_is_listed_twice() {
        for (position, path) in paths().enumerate() {
            assert!(paths().skip(position + 1).all(|other| other != path), "{path}");
        }
    }
}

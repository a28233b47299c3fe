//! Prints the effective configuration as a valid configuration file.

use toml::{Table, Value};

use super::Loaded;
use super::keys::KEYS;
use super::names::split;

/// Formats all effective values as TOML, each with its origin in a comment.
pub fn show(loaded: &Loaded) -> String {
    let mut config = loaded.config.clone();
    config.node.name = config.name();
    let sections = match Table::try_from(&config) {
        Ok(sections) => sections,
        // Fails only for a path that is not UTF-8, which can come from the home directory.
        Err(error) => return format!("# cannot be shown: {error}\n"),
    };
    let mut text = String::new();
    let mut shown = "";
    for key in KEYS {
        let (section, name) = split(key.path);
        if section != shown {
            let gap = if text.is_empty() { "" } else { "\n" };
            text.push_str(&format!("{gap}[{section}]\n"));
            shown = section;
        }
        let value = sections.get(key.section).and_then(|section| section.get(name)).cloned();
        // For a key without a default, an empty list means that the key is not set.
        let value = value.filter(|value| key.default.is_some() || *value != Value::Array(Vec::new()));
        match value.map(|value| key.kind.show(value)) {
            Some(value) => text.push_str(&format!("{name} = {value}  # {}\n", loaded.origins[key.path])),
            None => text.push_str(&format!("# {name} is not set\n")),
        }
    }
    text
}

//! The error message for a TOML string without quotes, such as `tick = 100ms`.

use metcd_client::member_url::without_password;
use toml::Value;
use toml::de::DeTable;

use super::names::{paths, split};

/// Returns the advice with the corrected line, if the quotes around its value are missing.
pub(super) fn advice(line: &str) -> Option<String> {
    let (key, rest) = line.split_once('=')?;
    // The value of another key can be a secret.
    if !paths().any(|path| split(path).1 == split(key.trim()).1) {
        return None;
    }
    // A `#` without whitespace before it is more probably a part of the value, as in `/srv/disk#2`.
    let comment_start = rest.find(" #").into_iter().chain(rest.find("\t#")).min();
    let (value, comment) = rest.split_at(comment_start.unwrap_or(rest.len()));
    let value = value.trim();
    if value.is_empty() || value.starts_with(['"', '\'', '“', '„', '‘', '{']) || value.ends_with(['"', '\'']) {
        return None;
    }
    // An IPv6 address also starts with a bracket.
    let is_list = value.starts_with('[') && !value.contains("]:");
    if is_list || DeTable::parse(line).is_ok() {
        return None;
    }
    let quoted = Value::from(without_password(value));
    let line = format!("{} = {quoted} {}", key.trim(), comment.trim());
    Some(format!("a string needs quotes: write {}", line.trim_end()))
}

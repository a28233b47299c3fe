//! Quotes the arguments of the commands that messages advise.

use metcd_client::text::escape::{Escape, escaped, is_unseen};
use metcd_core::units::format_size;

/// Quotes bytes as a shell argument. Uses `$'…'` (bash, zsh, ksh) for invisible characters.
pub fn argument(bytes: &[u8]) -> String {
    let is_plain = |c: char| c.is_alphanumeric() || "-._/:@%+=,".contains(c);
    let is_seen = |c: char| !c.is_control() && !is_unseen(c);
    match std::str::from_utf8(bytes) {
        Ok(text) if !text.is_empty() && text.chars().all(is_plain) => return text.to_owned(),
        Ok(text) if text.chars().all(is_seen) => return format!("'{}'", text.replace('\'', r"'\''")),
        Ok(_) | Err(_) => {}
    }
    let text = escaped(bytes, |c| match c {
        '\'' | '\\' => Escape::Backslash,
        c if !is_seen(c) => Escape::Bytes,
        _ => Escape::None,
    });
    format!("$'{text}'")
}

/// Returns the arguments of `metcd quota set`.
pub fn quota_arguments(prefix: &[u8], is_per_child: bool, max_bytes: u64) -> String {
    let scope = if is_per_child { "--per-child " } else { "" };
    let separator = if prefix.starts_with(b"-") { "-- " } else { "" };
    let consent = if prefix.is_empty() { " --yes" } else { "" };
    format!("{scope}{separator}{} {}{consent}", argument(prefix), format_size(max_bytes))
}

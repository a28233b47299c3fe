//! The syntax of Go's booleans, integers and durations.

use std::time::Duration;

/// Also accepts the booleans of YAML 1.1, which etcd's file uses.
pub(super) fn parse_bool(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "t" | "1" | "yes" | "y" | "on" => Some(true),
        "false" | "f" | "0" | "no" | "n" | "off" => Some(false),
        _ => None,
    }
}

fn split_sign(text: &str) -> (bool, &str) {
    (text.starts_with('-'), text.strip_prefix(['-', '+']).unwrap_or(text))
}

/// Accepts underscores and the prefixes `0x`, `0o`, `0b` and `0`. An unsigned value above the range of the result is its maximum.
pub(super) fn parse_integer(text: &str) -> Option<i64> {
    let (is_negative, text) = split_sign(text);
    let lower = text.to_ascii_lowercase();
    let prefixes = [("0x", 16), ("0o", 8), ("0b", 2), ("0", 8)];
    let prefixed = (prefixes.into_iter()).find_map(|(prefix, radix)| (text != "0").then_some((lower.strip_prefix(prefix)?, radix)));
    let (digits, radix) = prefixed.unwrap_or((&lower, 10));
    if text.starts_with('_') || text.ends_with('_') || text.contains(['+', '-']) {
        return None;
    }
    let magnitude = i64::try_from(u64::from_str_radix(&digits.replace('_', ""), radix).ok()?).unwrap_or(i64::MAX);
    Some(if is_negative { -magnitude } else { magnitude })
}

/// Parses `0`, or a sequence of decimal numbers with units, such as `1h30m` or `0.5s`. A negative duration is zero.
pub(super) fn parse_duration(text: &str) -> Option<Duration> {
    const UNITS: [(&str, f64); 8] = [
        ("ns", 1e-9),
        ("us", 1e-6),
        ("\u{b5}s", 1e-6),
        ("\u{3bc}s", 1e-6),
        ("ms", 1e-3),
        ("s", 1.0),
        ("m", 60.0),
        ("h", 3600.0),
    ];
    let is_numeric = |c: char| c.is_ascii_digit() || c == '.';
    let ((is_negative, mut rest), mut seconds) = (split_sign(text), 0.0);
    if rest == "0" {
        return Some(Duration::ZERO);
    }
    loop {
        let (number, after) = rest.split_at(rest.find(|c| !is_numeric(c))?);
        let (unit, after) = after.split_at(after.find(is_numeric).unwrap_or(after.len()));
        let (_, factor) = UNITS.iter().find(|(name, _)| *name == unit)?;
        seconds += number.parse::<f64>().ok()? * factor;
        if after.is_empty() {
            return Duration::try_from_secs_f64(if is_negative { 0.0 } else { seconds }).ok();
        }
        rest = after;
    }
}

//! Parsing and formatting of durations and sizes, such as `"150ms"`, `"1h30m"` and `"64MiB"`.

use std::time::Duration;

/// Units of a duration in descending order, in milliseconds.
const DURATION_UNITS: [(&str, u64); 5] = [("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1_000), ("ms", 1)];

/// Size units in bytes. The binary units come first, in descending order, so that formatting finds the largest divisor.
const SIZE_UNITS: [(&str, u64); 9] = [
    ("TiB", 1 << 40),
    ("GiB", 1 << 30),
    ("MiB", 1 << 20),
    ("KiB", 1 << 10),
    ("TB", 1_000_000_000_000),
    ("GB", 1_000_000_000),
    ("MB", 1_000_000),
    ("KB", 1_000),
    ("B", 1),
];

/// Parses a duration such as `150ms`, `10s`, `1.5h`, `1h30m`, `1h 30m`, `5 minutes`, `7d` or `0`, rounded down to milliseconds. Larger
/// units must come first. Used for the configuration, URL parameters and the command line.
pub fn read_duration(text: &str) -> Option<Duration> {
    if text == "0" {
        return Some(Duration::ZERO);
    }
    let mut rest = text;
    let mut total_ms: u64 = 0;
    let mut smallest_unit = u64::MAX;
    while !rest.is_empty() {
        let (number, tail) = split_decimal(rest)?;
        let unit_end = tail.find(|c: char| !c.is_ascii_alphabetic()).unwrap_or(tail.len());
        let (unit, tail) = tail.split_at(unit_end);
        let scale = duration_unit(unit)?;
        if scale >= smallest_unit {
            return None;
        }
        smallest_unit = scale;
        total_ms = total_ms.checked_add(scaled(number, scale)?)?;
        // Spaces are allowed between parts, but not at the end.
        rest = Some(tail.trim_start_matches(' ')).filter(|next| !next.is_empty() || tail.is_empty())?;
    }
    (!text.is_empty()).then_some(Duration::from_millis(total_ms))
}

/// Like [`read_duration`], but a number without a unit means seconds.
pub fn read_duration_or_seconds(text: &str) -> Option<Duration> {
    match text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.') {
        true => read_duration(&format!("{text}s")),
        false => read_duration(text),
    }
}

/// Returns the length of a unit in milliseconds. Case is ignored, except that `M` is rejected because it could mean months.
fn duration_unit(name: &str) -> Option<u64> {
    let short = match name.to_ascii_lowercase().as_str() {
        "m" if name == "M" => return None,
        "day" | "days" => "d",
        "hr" | "hrs" | "hour" | "hours" => "h",
        "min" | "mins" | "minute" | "minutes" => "m",
        "sec" | "secs" | "second" | "seconds" => "s",
        "msec" | "msecs" | "millisecond" | "milliseconds" => "ms",
        short => DURATION_UNITS.iter().find(|(unit, _)| *unit == short)?.0,
    };
    DURATION_UNITS.iter().find(|(unit, _)| *unit == short).map(|(_, scale)| *scale)
}

/// Splits off a leading decimal number and skips the spaces after it.
fn split_decimal(text: &str) -> Option<(&str, &str)> {
    let end = text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len());
    let (number, rest) = text.split_at(end);
    (!number.is_empty()).then_some((number, rest.trim_start_matches(' ')))
}

/// A decimal number times `scale`, rounded down.
fn scaled(number: &str, scale: u64) -> Option<u64> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, "0"));
    if fraction.is_empty() || !fraction.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let whole: u64 = if whole.is_empty() { 0 } else { whole.parse().ok()? };
    // Further digits amount to less than a millisecond of a day, and are negligible for sizes.
    let fraction = &fraction[..fraction.len().min(9)];
    let part = u128::from(fraction.parse::<u64>().ok()?) * u128::from(scale) / 10u128.pow(fraction.len() as u32);
    whole.checked_mul(scale)?.checked_add(u64::try_from(part).ok()?)
}

/// Parses a duration in the configuration. See [`read_duration`].
///
/// # Errors
/// Returns a message with examples of the syntax.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    read_duration(text.trim())
        .ok_or_else(|| format!("{text:?} is not a duration: use a value like \"150ms\", \"10s\", \"5m\", \"1h30m\" or \"7d\""))
}

/// Formats a duration, truncated to milliseconds, in the largest unit that divides it.
pub fn format_duration(duration: Duration) -> String {
    let ms = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    if ms == 0 {
        return "0s".to_owned();
    }
    let (unit, scale) = DURATION_UNITS
        .iter()
        .find(|(_, scale)| ms.is_multiple_of(*scale))
        .unwrap_or(&("ms", 1));
    format!("{}{unit}", ms / scale)
}

/// Parses a size such as `"64MiB"`, `"1.5GiB"`, `"64M"`, `"10MB"` or `"512"`, rounded down to bytes. `TiB GiB MiB KiB` are powers of 1024,
/// as are the short forms (`T`, `Ti`), following `ls`, `dd` and systemd. `TB GB MB KB` are powers of 1000. The default unit is `B`.
///
/// # Errors
/// Returns a message with examples of the syntax.
pub fn parse_size(text: &str) -> Result<u64, String> {
    let read = || {
        let (number, unit) = split_decimal(text.trim())?;
        let scale = size_unit(unit)?;
        // A fractional number of bytes is probably a typo.
        let is_whole = scale > 1 || !number.contains('.');
        scaled(number, scale).filter(|_| is_whole)
    };
    read().ok_or_else(|| format!("{text:?} is not a size: use a value like \"64MiB\", \"10MB\" or a number of bytes"))
}

fn size_unit(name: &str) -> Option<u64> {
    let binary = |long: &str| {
        long.strip_suffix("iB").is_some_and(|letter| {
            name.eq_ignore_ascii_case(letter) || name.strip_suffix('i').is_some_and(|short| short.eq_ignore_ascii_case(letter))
        })
    };
    let found = SIZE_UNITS.iter().find(|(unit, _)| unit.eq_ignore_ascii_case(name) || binary(unit));
    found.map(|(_, scale)| *scale).or(name.is_empty().then_some(1))
}

/// Formats a size in the largest binary unit that divides it.
pub fn format_size(bytes: u64) -> String {
    let binary = SIZE_UNITS
        .iter()
        .take(4)
        .find(|(_, scale)| bytes > 0 && bytes.is_multiple_of(*scale));
    match binary {
        Some((unit, scale)) => format!("{}{unit}", bytes / scale),
        None => format!("{bytes}B"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_read_in_every_unit_and_combined() {
        for (text, ms) in [
            ("150ms", 150),
            ("10s", 10_000),
            ("5m", 300_000),
            ("1h", 3_600_000),
            ("1h30m", 5_400_000),
            ("1.5s", 1_500),
            ("0.0019s", 1),
            ("7d", 604_800_000),
            ("0s", 0),
            ("0", 0),
            (".5s", 500),
            ("1h 30m", 5_400_000),
            ("90 s", 90_000),
            ("5 minutes", 300_000),
            ("1 Hour 30 Min", 5_400_000),
            ("30S", 30_000),
        ] {
            assert_eq!(parse_duration(text), Ok(Duration::from_millis(ms)), "{text}");
        }
    }

    #[test]
    fn invalid_durations_are_rejected() {
        for text in [
            "",
            "10",
            "s",
            "-1s",
            "1..5s",
            "5.s",
            ".s",
            "5M",
            "s 5",
            "1h,30m",
            "1.+5s",
            "1e3s",
            "10 parsecs",
            "30m1h",
            "1s1s",
            "99999999999999999999s",
            "18446744073709551615d",
        ] {
            assert!(parse_duration(text).is_err(), "{text}");
        }
    }

    #[test]
    fn sizes_are_read_in_every_unit() {
        for (text, bytes) in [
            ("0", 0),
            ("512", 512),
            ("7B", 7),
            ("1KiB", 1024),
            ("64MiB", 64 << 20),
            ("2GiB", 2 << 30),
            ("10MB", 10_000_000),
            ("1 kb", 1000),
            ("64M", 64 << 20),
            ("64Mi", 64 << 20),
            ("512k", 512 << 10),
            ("1.5GiB", 3 << 29),
            ("0.5 MB", 500_000),
            ("64 MB", 64_000_000),
        ] {
            assert_eq!(parse_size(text), Ok(bytes), "{text}");
        }
    }

    #[test]
    fn invalid_sizes_are_rejected() {
        for text in [
            "",
            "MiB",
            "-1",
            "1.5",
            "1.5B",
            "1..5MiB",
            "5 apples",
            "5i",
            "18446744073709551615KiB",
        ] {
            assert!(parse_size(text).is_err(), "{text}");
        }
    }

    #[test]
    fn formatted_values_round_trip() {
        for ms in [0, 1, 150, 1_000, 90_000, 3_600_000, 86_400_000] {
            let duration = Duration::from_millis(ms);
            assert_eq!(parse_duration(&format_duration(duration)), Ok(duration));
        }
        for bytes in [0, 1, 1000, 1024, 8 << 20, (1 << 40) + 1] {
            assert_eq!(parse_size(&format_size(bytes)), Ok(bytes));
        }
        assert_eq!(format_duration(Duration::from_secs(90)), "90s");
        assert_eq!(format_size(64 << 20), "64MiB");
    }
}

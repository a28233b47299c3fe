//! Key ranges in requests: a prefix, or `start`..`end`.

use super::error::ApiError;
use super::json::invalid;
use super::params::Params;
use crate::api::{KeySpan, check_key, check_key_size};

/// Parses `?prefix=`, or `?start=` and `?end=`. Returns `None` if all are absent.
pub(super) fn from_params(params: &mut Params) -> Result<Option<KeySpan>, ApiError> {
    let (prefix, start, end) = (params.bytes("prefix"), params.bytes("start"), params.bytes("end"));
    from_bounds(prefix, start, end)
}

/// Builds a key range. An empty prefix matches all keys. A missing `start` or `end` leaves that side unbounded.
pub(super) fn from_bounds(prefix: Option<Vec<u8>>, start: Option<Vec<u8>>, end: Option<Vec<u8>>) -> Result<Option<KeySpan>, ApiError> {
    for bound in [&prefix, &start].into_iter().flatten() {
        check_key_size(bound)?;
    }
    if let Some(end) = &end {
        // The successor of the longest key is one byte longer.
        check_key_size(end.strip_suffix(b"\0").unwrap_or(end))?;
    }
    match (prefix, start, end) {
        (None, None, None) => Ok(None),
        (Some(prefix), None, None) => Ok(Some(KeySpan::prefix(&prefix))),
        (Some(_), _, _) => Err(invalid("`prefix` and `start` or `end` exclude each other")),
        // This range would be empty. The likely cause is an unset shell variable.
        (None, _, Some(end)) if end.is_empty() => Err(invalid("`end` is empty; omit it for a range without an upper bound")),
        (None, start, end) => Ok(Some(KeySpan {
            start: start.unwrap_or_default().into(),
            end: end.map(Into::into),
        })),
    }
}

/// Requires either `?key=` or a range.
pub(super) fn of_key_or_range(key: Option<Vec<u8>>, range: Option<KeySpan>) -> Result<KeySpan, ApiError> {
    match (key, range) {
        (Some(key), None) => {
            check_key(&key)?;
            Ok(KeySpan::single(&key))
        }
        (None, Some(span)) => Ok(span),
        (None, None) => Err(invalid("`key` or `prefix` is required; `prefix=` matches all keys")),
        (Some(_), Some(_)) => Err(invalid("`key` and a range exclude each other")),
    }
}

/// Rejects an empty `start` without `end` in a delete or a permission. An unset shell variable must not select all keys.
pub(super) fn reject_bare_start(start: Option<&[u8]>, end: Option<&[u8]>) -> Result<(), ApiError> {
    match (start, end) {
        (Some(b""), None) => Err(invalid("`start` is empty; to select all keys, use an empty `prefix`")),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn span(query: &str) -> Result<Option<KeySpan>, ApiError> {
        from_params(&mut Params::parse(Some(query)).unwrap())
    }

    #[test]
    fn prefixes_and_ranges_with_either_end_open() {
        assert_eq!(span("").unwrap(), None);
        for (query, start, end) in [
            ("prefix=", "", None),
            ("prefix=a/", "a/", Some("a0")),
            ("start=b", "b", None),
            ("end=b", "", Some("b")),
            ("start=a&end=b", "a", Some("b")),
        ] {
            let (start, end) = (start.into(), end.map(Into::into));
            assert_eq!(span(query).unwrap(), Some(KeySpan { start, end }), "{query}");
        }
    }

    #[test]
    fn a_prefix_excludes_a_range_and_an_empty_end_is_a_mistake() {
        for query in ["prefix=a&start=b", "prefix=a&end=b", "start=a&end="] {
            assert_eq!(span(query).unwrap_err().problem.code(), "invalid_request", "{query}");
        }
        let longest = "x".repeat(4096);
        for query in [format!("prefix={longest}x"), format!("start={longest}x"), format!("end={longest}x")] {
            assert_eq!(span(&query).unwrap_err().problem.code(), "key_too_large", "{query}");
        }
        assert!(
            span(&format!("start={longest}&end={longest}%00")).is_ok(),
            "the range that contains only the longest key"
        );
    }
}

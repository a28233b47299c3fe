//! Wall clock for certificate validity. Must not be used for any other decision.

use time::OffsetDateTime;

/// Returns the current time in UTC.
pub fn now() -> OffsetDateTime {
    OffsetDateTime::now_utc()
}

/// Returns the seconds until a Unix timestamp. Negative for a time in the past.
pub fn seconds_until(moment: i64) -> i64 {
    moment.saturating_sub(now().unix_timestamp())
}

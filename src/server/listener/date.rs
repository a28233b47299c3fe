//! Wall-clock time for the `Date` header of responses that bypass hyper. No decision depends on it.

use std::time::SystemTime;

/// Returns the current time in HTTP format (RFC 9110, 5.6.7).
pub(super) fn now() -> String {
    httpdate::fmt_http_date(SystemTime::now())
}

//! The differences of kine, which serves a part of etcd's API from an SQL database.
//!
//! - A range needs an upper bound. Only `\0` to `\0` means all keys, and that range ignores the limit.
//! - A lease is not stored. Its ID is a TTL, after which kine deletes each key that was not written again.
//! - With PostgreSQL and MySQL, a page can lack a write with a lower revision whose transaction commits later. The watch has that write.

use std::time::Duration;

use bytes::Bytes;

use super::source::{LeaseTime, Span};
use crate::api::etcd::client::Trouble;

/// Upper bounds for an open range, highest first. PostgreSQL accepts only UTF-8, and MySQL only ASCII.
pub(super) const BOUNDS: [&[u8]; 3] = [b"\xff\xff\xff\xff", "\u{10ffff}".as_bytes(), b"\x7f"];
/// The record of the compactions. kine lists two rows under this name, and their revisions have no meaning in metcd.
pub(super) const OWN_KEY: &[u8] = b"compact_rev_key";
/// A page with this number of keys has a key other than [`OWN_KEY`].
pub(super) const MIN_PAGE_KEYS: usize = 3;

/// Whether this is kine's response to a query of a lease.
pub(super) fn is_its_rejection(trouble: &Trouble) -> bool {
    matches!(trouble, Trouble::Refused(status) if status.message.contains("lease time to live is not supported"))
}

/// kine does not report the remaining TTL of a key. With the full TTL, no key expires early.
pub(super) fn lease_time(id: i64) -> Option<LeaseTime> {
    let ttl = Duration::from_secs(u64::try_from(id).ok()?);
    Some(LeaseTime { left: ttl, granted: ttl })
}

/// Returns the part of a range that can have the rows of [`OWN_KEY`].
pub(super) fn own_rows(span: &Span) -> Option<Span> {
    let rows = Span::prefix(OWN_KEY);
    let start = Bytes::max(rows.start, span.start.clone());
    let end = span.bound().map_or(&rows.end, |bound| bound.min(&rows.end)).clone();
    (start < end).then_some(Span { start, end })
}

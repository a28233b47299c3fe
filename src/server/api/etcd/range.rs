//! Converts etcd's key ranges and range options.

use bytes::Bytes;
use metcd_storage::etcd_proto::etcdserverpb::RangeRequest;
use metcd_storage::etcd_proto::etcdserverpb::range_request::{SortOrder, SortTarget};

use super::error;
use super::status::Status;
use crate::api::{KeySpan, RangeQuery, RevisionFilter, SortBy};

/// Maximum size of a unary range response.
pub(super) const MAX_ANSWER_BYTES: usize = 128 << 20;

/// Converts a key range. An empty `range_end` selects one key, and a single zero byte means no upper bound.
pub(super) fn span(key: Bytes, range_end: Bytes) -> KeySpan {
    match &range_end[..] {
        b"" => KeySpan::single(&key),
        b"\0" => KeySpan { start: key, end: None },
        _ => KeySpan {
            start: key,
            end: Some(range_end),
        },
    }
}

/// Converts a read revision. Zero and negative values select the current revision.
pub(super) fn revision(number: i64) -> Option<u64> {
    u64::try_from(number).ok().filter(|&revision| revision > 0)
}

/// Validates the key and the sort options.
pub(super) fn check(request: &RangeRequest) -> Result<(), Status> {
    if request.key.is_empty() {
        return Err(error::invalid("key is not provided"));
    }
    if SortOrder::try_from(request.sort_order).is_err() || SortTarget::try_from(request.sort_target).is_err() {
        return Err(error::invalid("invalid sort option"));
    }
    Ok(())
}

/// Returns whether the request has ascending key order and no filter.
pub(super) fn is_plain(request: &RangeRequest) -> bool {
    let is_ascending = request.sort_order() != SortOrder::Descend;
    // A sort target without an order implies ascending order.
    let by_key = request.sort_target() == SortTarget::Key;
    is_ascending && by_key && filter(request).is_none()
}

/// Returns whether the request has a sort target other than the key, no order and no filter. Such a range is sorted in memory.
pub(super) fn is_sorted(request: &RangeRequest) -> bool {
    request.sort_order() == SortOrder::None && request.sort_target() != SortTarget::Key && filter(request).is_none()
}

pub(super) fn is_descending(request: &RangeRequest) -> bool {
    request.sort_order() == SortOrder::Descend
}

pub(super) fn sort_by(request: &RangeRequest) -> SortBy {
    match request.sort_target() {
        SortTarget::Key => SortBy::Key,
        SortTarget::Version => SortBy::Version,
        SortTarget::Create => SortBy::CreateRevision,
        SortTarget::Mod => SortBy::ModRevision,
        SortTarget::Value => SortBy::Value,
    }
}

/// Converts the revision filters. Zero disables a bound, and a negative maximum matches no key.
pub(super) fn filter(request: &RangeRequest) -> Option<RevisionFilter> {
    let bound = |number: i64| (number != 0).then(|| u64::try_from(number).unwrap_or(0));
    let filter = RevisionFilter {
        min_mod: bound(request.min_mod_revision),
        max_mod: bound(request.max_mod_revision),
        min_create: bound(request.min_create_revision),
        max_create: bound(request.max_create_revision),
    };
    (filter != RevisionFilter::default()).then_some(filter)
}

/// Converts a range request to a query.
pub(super) fn query(request: RangeRequest) -> Result<RangeQuery, Status> {
    check(&request)?;
    Ok(RangeQuery {
        revision: revision(request.revision),
        limit: usize::try_from(request.limit).ok().filter(|&limit| limit > 0).unwrap_or(usize::MAX),
        descending: is_descending(&request),
        keys_only: request.keys_only,
        count_only: request.count_only,
        with_count: true,
        max_bytes: MAX_ANSWER_BYTES,
        sort_by: sort_by(&request),
        filter: filter(&request),
        ..RangeQuery::of(span(request.key, request.range_end))
    })
}

//! Converts puts and deletes to commands, for the `KV` service and for transactions.

use metcd_storage::etcd_proto::etcdserverpb::{DeleteRangeRequest, PutRequest};

use super::status::Status;
use super::{error, range};
use crate::api::{DeleteRange, Put};

/// Converts a delete request to a command.
pub(super) fn delete(request: DeleteRangeRequest) -> Result<DeleteRange, Status> {
    if request.key.is_empty() {
        return Err(error::invalid("key is not provided"));
    }
    Ok(DeleteRange {
        span: range::span(request.key, request.range_end),
        want_prev: request.prev_kv,
        ..DeleteRange::default()
    })
}

/// Converts a put request to a command.
pub(super) fn put(request: PutRequest) -> Result<Put, Status> {
    if request.key.is_empty() {
        return Err(error::invalid("key is not provided"));
    }
    if request.ignore_value && !request.value.is_empty() {
        return Err(error::invalid("value is provided"));
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(error::invalid("lease is provided"));
    }
    Ok(Put {
        key: request.key,
        value: request.value,
        conditions: None,
        lease: request.lease.cast_unsigned(),
        ttl_ms: 0,
        want_prev: request.prev_kv,
        keep_value: request.ignore_value,
        keep_lease: request.ignore_lease,
        compressed: false,
    })
}

//! Converts response headers and key-value pairs to etcd's format, which uses signed integers.

use metcd_storage::etcd_proto::etcdserverpb::ResponseHeader;
use metcd_storage::etcd_proto::mvccpb;

use super::Handlers;
use crate::api::KeyValue;

impl Handlers {
    /// Returns this member's response header for `revision`.
    pub(super) fn header(&self, revision: u64) -> Option<ResponseHeader> {
        let (cluster_id, raft_term) = self.api.etcd_cluster_and_term(self.api.term());
        Some(ResponseHeader {
            cluster_id,
            member_id: self.api.id(),
            revision: signed(revision),
            raft_term,
        })
    }
}

/// Converts a revision, version or ID. A lease ID from 2⁶³ on is negative in etcd's API.
pub(super) fn signed(number: u64) -> i64 {
    number.cast_signed()
}

/// Converts a key-value pair.
pub(super) fn pair(kv: KeyValue) -> mvccpb::KeyValue {
    mvccpb::KeyValue {
        key: kv.key,
        create_revision: signed(kv.create_revision),
        mod_revision: signed(kv.mod_revision),
        version: signed(kv.version),
        value: kv.value,
        lease: signed(kv.lease),
    }
}

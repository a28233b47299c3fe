//! Expresses the last revisions of a state as requests for the log of etcd.
//!
//! At its start, etcd can compare the history in its database with that of its peers. Uncommitted revisions can differ among the members,
//! so they belong in the log, where Raft selects those of the leader. Leases and users are not compared, and stay in the database.
//!
//! *Invariant*: the requests reproduce the revisions exactly, in etcd 3.4 to 3.7.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use metcd_core::state::auth::needs::BuiltIn;
use metcd_core::state::{HistoryEntry, SnapshotView, StateError, StateExport};
use prost::Message as _;

use super::accounts::EtcdAccounts;
use super::replay::request::{Caller, Request, Write};
use crate::etcd_proto::etcdserverpb::request_op::Request as Operation;
use crate::etcd_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RequestOp, TxnRequest};

/// Some releases of etcd cannot read a record of 10 MiB from their log.
const MAX_BYTES: usize = 8 << 20;
const STEP_BYTES: usize = 256 << 10;

/// Returns one request for each revision after `base`, or `None` if requests cannot reproduce them.
pub(super) fn requests_after(base: u64, view: &SnapshotView, accounts: &EtcdAccounts) -> Result<Option<Vec<Bytes>>, StateError> {
    // The state at `base` no longer exists.
    if base < view.compacted_revision {
        return Ok(None);
    }
    let mut state = StateExport::new(view);
    let mut revisions = BTreeMap::<u64, TxnRequest>::new();
    let mut leases = BTreeSet::new();
    let mut bytes = 0;
    while let Some(entries) = state.next_entries(STEP_BYTES)? {
        for entry in entries.into_iter().filter(|entry| entry.kv.mod_revision > base) {
            let operations = &mut revisions.entry(entry.kv.mod_revision).or_default().success;
            // etcd numbers the changes of a revision without gaps.
            if operations.len() != entry.position as usize {
                return Ok(None);
            }
            leases.insert(entry.kv.lease);
            let operation = operation(entry);
            bytes += operation.encoded_len() + 1 + prost::length_delimiter_len(operation.encoded_len());
            if bytes > MAX_BYTES {
                return Ok(None);
            }
            operations.push(operation);
        }
    }
    leases.remove(&0);
    while let Some(lease) = state.next_lease() {
        leases.remove(&lease.id);
    }
    // etcd rejects a put with a revoked lease, and skips no revision.
    if !leases.is_empty() || revisions.len() as u64 != view.revision - base {
        return Ok(None);
    }
    // An export with authentication has an administrator.
    let administrator = (accounts.users.iter()).find(|user| user.roles.iter().any(|role| role == BuiltIn::Root.name()));
    let requests = revisions.into_iter().map(|(revision, txn)| Request {
        caller: Some(Caller {
            request_id: revision,
            user: administrator.map(|user| user.name.clone()).unwrap_or_default(),
            revision: accounts.revision.max(1),
        }),
        write: Some(Write::Txn(txn)),
        user_change: None,
    });
    Ok(Some(requests.map(|request| request.encode_to_vec().into()).collect()))
}

fn operation(HistoryEntry { kv, is_deletion, .. }: HistoryEntry) -> RequestOp {
    let request = if is_deletion {
        Operation::RequestDeleteRange(DeleteRangeRequest {
            key: kv.key,
            ..DeleteRangeRequest::default()
        })
    } else {
        Operation::RequestPut(PutRequest {
            key: kv.key,
            value: kv.value,
            lease: kv.lease.cast_signed(),
            ..PutRequest::default()
        })
    };
    RequestOp { request: Some(request) }
}

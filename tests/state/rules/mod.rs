//! Tests of individual state machine guarantees, with one file per feature.

mod compaction;
mod entries;
mod exactly_once;
mod hash_reports;
mod idempotency;
mod leases;
mod levels;
mod members;
mod revisions;
mod transactions;
mod witness;

use std::sync::Arc;

use bytes::Bytes;
use metcd_core::kv_store::{KvStore, MemoryStore, WriteBatch};
use metcd_core::state::command::{
    Body, Compact, Compare, CompareOp, CompareTarget, DeleteRange, EntryPayload, Evict, FEATURE_LEVEL, HashReport, KeySpan, LeaseExpire,
    LeaseGrant, LeaseRevoke, MemberRecord, MemberUpdate, MembershipChange, Put, RevisionFilter, SortBy, Txn, TxnGet, TxnOp, TxnOpBody,
};
use metcd_core::state::outcome::{
    CommandError, CommandResult, ConflictCode, DeleteRangeResult, KeyValue, LeaseGrantResult, PutResult, Success, TxnResponse, TxnResult,
};
use metcd_core::state::reader::{RangeQuery, ReadError};
use metcd_core::state::{ConfDecision, LeaseChange, State, StateError};
use prost::Message;
use protobuf::Message as ProtobufMessage;
use raft::eraftpb::{ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2, ConfState, Entry, EntryType};

use crate::support::{Node, TERM, all_keys, command, created, delete, delete_prefix, entry, idempotency, member, payload, put, refusal};

fn txn_of(ops: Vec<TxnOpBody>) -> Body {
    let then = ops.into_iter().map(|body| TxnOp { body: Some(body) }).collect();
    Body::Txn(Txn {
        compare: Vec::new(),
        then,
        ..Txn::default()
    })
}

fn lease_of(outcome: &CommandResult) -> u64 {
    match &outcome.result {
        Ok(Success::Put(PutResult { lease, .. })) => *lease,
        Ok(Success::LeaseGrant(LeaseGrantResult { id, .. })) => *id,
        other => panic!("no lease in {other:?}"),
    }
}

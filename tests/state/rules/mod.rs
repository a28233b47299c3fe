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
    Body, Compact, Compare, CompareOp, CompareTarget, DeleteRange, EntryPayload, FEATURE_LEVEL, HashReport, KeySpan, LeaseExpire,
    LeaseGrant, LeaseRevoke, MemberRecord, MemberUpdate, MembershipChange, Put, RevisionFilter, SortBy, Txn, TxnGet, TxnOpBody,
};
use metcd_core::state::outcome::{
    CommandError, CommandResult, ConflictCode, DeleteRangeResult, KeyValue, LeaseGrantResult, PutResult, Success, TxnResponse, TxnResult,
};
use metcd_core::state::reader::{RangeQuery, ReadError};
use metcd_core::state::{ConfDecision, LeaseChange, State, StateError};
use prost::Message;
use protobuf::Message as ProtobufMessage;
use raft::eraftpb::{ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2, ConfState, Entry, EntryType};

use crate::support::{
    Node, TERM, all_keys, batch_of, command, created, delete, delete_at_most, delete_prefix, delete_span, entry, evict_up_to, get_span,
    idempotency, member, payload, put, put_with_lease, put_with_prev, put_with_ttl, refusal, replay_of, txn_op_of, txn_with,
};

fn txn_of(ops: Vec<TxnOpBody>) -> Body {
    Body::Txn(txn_with(ops))
}

fn lease_of(outcome: &CommandResult) -> u64 {
    match &outcome.result {
        Ok(Success::Put(PutResult { lease, .. })) => *lease,
        Ok(Success::LeaseGrant(LeaseGrantResult { id, .. })) => *id,
        other => panic!("no lease in {other:?}"),
    }
}

#[track_caller]
fn assert_rejected(outcome: &CommandResult, error: CommandError) {
    assert_eq!(refusal(outcome), Some(&error));
}

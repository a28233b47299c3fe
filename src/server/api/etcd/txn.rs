//! Converts transactions, including nested transactions.

use bytes::Bytes;
use metcd_storage::etcd_proto::etcdserverpb::compare::{CompareResult, CompareTarget as Target, TargetUnion};
use metcd_storage::etcd_proto::etcdserverpb::request_op::Request as Op;
use metcd_storage::etcd_proto::etcdserverpb::response_op::Response as OpResponse;
use metcd_storage::etcd_proto::etcdserverpb::{
    Compare as EtcdCompare, DeleteRangeResponse, PutResponse, RangeRequest, RangeResponse, RequestOp, ResponseHeader, ResponseOp,
    TxnRequest, TxnResponse as EtcdTxnResponse,
};

use super::changes::changes_each_key_once;
use super::header::{pair, signed};
use super::status::Status;
use super::write::put;
use super::{error, range};
use crate::api::{Compare, CompareOp, CompareTarget, Txn, TxnGet, TxnOp, TxnOpBody, TxnResponse, TxnResult};

/// Converts a request to a command. `max` limits the comparisons and the operations per branch. Nested transactions get the remainder.
pub(super) fn txn(request: TxnRequest, max: usize) -> Result<Txn, Status> {
    let txn = parse(request, max)?;
    changes_each_key_once(&txn)?;
    Ok(txn)
}

/// Returns whether the transaction consists only of serializable reads.
pub(super) fn is_serializable(request: &TxnRequest) -> bool {
    let mut ops = request.success.iter().chain(&request.failure).peekable();
    ops.peek().is_some() && ops.all(|op| matches!(&op.request, Some(Op::RequestRange(get)) if get.serializable))
}

fn parse(request: TxnRequest, max: usize) -> Result<Txn, Status> {
    let longest = request.compare.len().max(request.success.len()).max(request.failure.len());
    let left = max
        .checked_sub(longest)
        .ok_or_else(|| error::invalid("too many operations in txn request"))?;
    let branch = |ops: Vec<RequestOp>| ops.into_iter().map(|op| operation(op, left)).collect::<Result<_, _>>();
    Ok(Txn {
        compare: request.compare.into_iter().map(compare).collect::<Result<_, _>>()?,
        then: branch(request.success)?,
        or_else: branch(request.failure)?,
        ..Txn::default()
    })
}

pub(super) fn operation(op: RequestOp, left: usize) -> Result<TxnOp, Status> {
    let body = match op.request {
        Some(Op::RequestRange(request)) => TxnOpBody::Get(get(request)?),
        Some(Op::RequestPut(request)) => TxnOpBody::Put(put(request)?),
        Some(Op::RequestDeleteRange(request)) => TxnOpBody::Delete(super::write::delete(request)?),
        Some(Op::RequestTxn(request)) => TxnOpBody::Txn(parse(request, left)?),
        None => return Err(error::invalid("key not found")),
    };
    Ok(TxnOp { body: Some(body) })
}

fn get(request: RangeRequest) -> Result<TxnGet, Status> {
    range::check(&request)?;
    let limit = u64::try_from(request.limit).unwrap_or(0);
    Ok(TxnGet {
        limit,
        is_unlimited: limit == 0,
        descending: range::is_descending(&request),
        sort_by: range::sort_by(&request) as i32,
        filter: range::filter(&request),
        revision: range::revision(request.revision),
        keys_only: request.keys_only,
        count_only: request.count_only,
        single: request.range_end.is_empty(),
        span: range::span(request.key, request.range_end),
    })
}

pub(super) fn compare(compare: EtcdCompare) -> Result<Compare, Status> {
    if compare.key.is_empty() {
        return Err(error::invalid("key is not provided"));
    }
    let (Ok(target), Ok(result)) = (Target::try_from(compare.target), CompareResult::try_from(compare.result)) else {
        return Err(error::invalid("invalid compare"));
    };
    // An operand that does not match the target is treated as zero or empty.
    let (target, number, value) = match (target, compare.target_union) {
        (Target::Version, Some(TargetUnion::Version(number))) => (CompareTarget::Version, number, Bytes::new()),
        (Target::Version, _) => (CompareTarget::Version, 0, Bytes::new()),
        (Target::Create, Some(TargetUnion::CreateRevision(number))) => (CompareTarget::CreateRevision, number, Bytes::new()),
        (Target::Create, _) => (CompareTarget::CreateRevision, 0, Bytes::new()),
        (Target::Mod, Some(TargetUnion::ModRevision(number))) => (CompareTarget::ModRevision, number, Bytes::new()),
        (Target::Mod, _) => (CompareTarget::ModRevision, 0, Bytes::new()),
        (Target::Lease, Some(TargetUnion::Lease(number))) => (CompareTarget::Lease, number, Bytes::new()),
        (Target::Lease, _) => (CompareTarget::Lease, 0, Bytes::new()),
        (Target::Value, Some(TargetUnion::Value(value))) => (CompareTarget::Value, 0, value),
        (Target::Value, _) => (CompareTarget::Value, 0, Bytes::new()),
    };
    let op = match result {
        CompareResult::Equal => CompareOp::Equal,
        CompareResult::Greater => CompareOp::Greater,
        CompareResult::Less => CompareOp::Less,
        CompareResult::NotEqual => CompareOp::NotEqual,
    };
    // A lease ID can be negative, and is stored with the same 64 bits.
    let is_lease_id = target == CompareTarget::Lease && matches!(op, CompareOp::Equal | CompareOp::NotEqual);
    let is_negative = number < 0 && !is_lease_id;
    let span = (!compare.range_end.is_empty()).then(|| range::span(compare.key.clone(), compare.range_end));
    Ok(Compare {
        key: if span.is_none() { compare.key } else { Bytes::new() },
        target: target as i32,
        op: op as i32,
        number: if is_negative { 0 } else { number.cast_unsigned() },
        value,
        span,
        is_negative,
    })
}

/// Converts the result of a transaction at `revision`. Operations before the first change report the previous revision.
pub(super) fn answer(result: TxnResult, revision: u64) -> EtcdTxnResponse {
    let is_changed = result.responses.iter().any(TxnResponse::has_changed);
    let mut seen = if is_changed { revision - 1 } else { revision };
    answer_level(result, &mut seen, revision)
}

fn answer_level(result: TxnResult, seen: &mut u64, revision: u64) -> EtcdTxnResponse {
    let mut responses = Vec::with_capacity(result.responses.len());
    for response in result.responses {
        let response = answer_one(response, seen, revision);
        responses.push(ResponseOp { response: Some(response) });
    }
    EtcdTxnResponse {
        header: None,
        succeeded: result.succeeded,
        responses,
    }
}

fn answer_one(response: TxnResponse, seen: &mut u64, revision: u64) -> OpResponse {
    let is_change = response.has_changed();
    // A nested transaction advances the revision at its own first change.
    if is_change && !matches!(response, TxnResponse::Txn { .. }) {
        *seen = revision;
    }
    let header = Some(ResponseHeader {
        revision: signed(*seen),
        ..ResponseHeader::default()
    });
    match response {
        TxnResponse::Put { prev, .. } => OpResponse::ResponsePut(PutResponse {
            header,
            prev_kv: prev.map(pair),
        }),
        TxnResponse::Get { kvs, count, more } => OpResponse::ResponseRange(RangeResponse {
            header,
            kvs: kvs.into_iter().map(pair).collect(),
            more,
            count: signed(count),
        }),
        TxnResponse::Delete { deleted, prev } => OpResponse::ResponseDeleteRange(DeleteRangeResponse {
            header,
            deleted: signed(deleted),
            prev_kvs: prev.into_iter().map(pair).collect(),
        }),
        TxnResponse::Txn { succeeded, responses } => {
            let nested = answer_level(TxnResult { succeeded, responses }, seen, revision);
            OpResponse::ResponseTxn(EtcdTxnResponse {
                header: Some(ResponseHeader::default()),
                ..nested
            })
        }
    }
}

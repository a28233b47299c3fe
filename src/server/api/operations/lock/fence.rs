//! Fenced writes: a write that is applied only while a fencing token holds a lock.
//!
//! A read finds the holder with the token. The write then runs as a nested transaction, under the comparison that this entry still exists.

use bytes::Bytes;

use super::{Dialect, LockError, compare, existence_of, get, last_read, operations, require_success, txn};
use crate::api::operations::txn::check_txn;
use crate::api::operations::{
    Api, CommandError, Compare, CompareOp, CompareTarget, Conditions, Context, Delete, DeleteRange, DeleteRangeResult, DeleteResult,
    FailedRequest, IdempotencyKey, KeySpan, Put, PutResult, RequestError, Txn, TxnOpBody, TxnResponse, TxnResult, WriteResult, check_key,
};

/// The condition that a token holds a lock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Fence {
    /// The name of the lock.
    pub name: Bytes,
    /// The fencing token.
    pub token: u64,
}

type Fenced<T> = Result<WriteResult<T>, LockError>;

impl Api {
    /// Like [`txn`](Api::txn), under a fence.
    pub(crate) async fn fenced_txn(
        &self,
        context: &Context<'_>,
        fence: &Fence,
        mut inner: Txn,
        idempotency: Option<IdempotencyKey>,
    ) -> Fenced<TxnResult> {
        // The outer transaction does not count toward the caller's limits.
        check_txn(&mut inner, &self.0.config.limits)?;
        let queue = self.queue(context, &fence.name, Dialect::Native, 0).await?;
        let is_held = existence_of(queue.holder_with(fence.token), &queue, idempotency.as_ref())?;
        let outer = Txn {
            max_keys: inner.max_keys,
            ..txn(vec![is_held], vec![TxnOpBody::Txn(inner)])
        };
        let written = self.run_txn(context, outer, idempotency).await?;
        convert(require_success(written)?, |mut outer| match outer.responses.pop() {
            Some(TxnResponse::Txn { succeeded, responses }) => Ok(TxnResult { succeeded, responses }),
            Some(_) | None => Err(RequestError::Internal),
        })
    }

    /// Like [`put`](Api::put), under a fence. The result does not name the lease.
    pub(crate) async fn fenced_put(
        &self,
        context: &Context<'_>,
        fence: &Fence,
        mut put: Put,
        idempotency: Option<IdempotencyKey>,
    ) -> Fenced<PutResult> {
        let (key, conditions) = (put.key.clone(), put.conditions.take());
        let inner = conditional(&key, conditions.as_ref(), TxnOpBody::Put(put))?;
        convert(self.fenced_txn(context, fence, inner, idempotency).await?, |result| {
            let TxnResponse::Put { created, prev } = only_response(result)? else {
                return Err(RequestError::Internal);
            };
            Ok(PutResult { created, prev, lease: 0 })
        })
    }

    /// Like [`delete`](Api::delete), under a fence.
    pub(crate) async fn fenced_delete(
        &self,
        context: &Context<'_>,
        fence: &Fence,
        delete: Delete,
        idempotency: Option<IdempotencyKey>,
    ) -> Fenced<DeleteResult> {
        check_key(&delete.key)?;
        let range = DeleteRange {
            span: KeySpan::single(&delete.key),
            want_prev: delete.want_prev,
            ..DeleteRange::default()
        };
        let inner = conditional(&delete.key, delete.conditions.as_ref(), TxnOpBody::Delete(range))?;
        convert(self.fenced_txn(context, fence, inner, idempotency).await?, |result| {
            let prev = match deletion(result)? {
                DeleteRangeResult { deleted: 0, .. } => return Err(RequestError::State(CommandError::NotFound)),
                DeleteRangeResult { prev, .. } => prev.into_iter().next(),
            };
            Ok(DeleteResult { prev })
        })
    }

    /// Like [`delete_range`](Api::delete_range), under a fence.
    pub(crate) async fn fenced_delete_range(
        &self,
        context: &Context<'_>,
        fence: &Fence,
        delete: DeleteRange,
        idempotency: Option<IdempotencyKey>,
    ) -> Fenced<DeleteRangeResult> {
        let inner = txn(Vec::new(), vec![TxnOpBody::Delete(delete)]);
        convert(self.fenced_txn(context, fence, inner, idempotency).await?, deletion)
    }
}

/// Converts the result of a write, and keeps its revision also in an error.
fn convert<T>(written: WriteResult<TxnResult>, convert: impl FnOnce(TxnResult) -> Result<T, RequestError>) -> Fenced<T> {
    let WriteResult {
        revision,
        replayed,
        result,
    } = written;
    match convert(result) {
        Ok(result) => Ok(WriteResult {
            revision,
            replayed,
            result,
        }),
        Err(rejection) => Err(LockError::Failed(FailedRequest {
            replayed,
            ..rejection.at(revision)
        })),
    }
}

/// Returns a transaction that runs one operation if the conditions of a key are true, and otherwise reads the key's revision.
fn conditional(key: &Bytes, conditions: Option<&Conditions>, operation: TxnOpBody) -> Result<Txn, RequestError> {
    let Some(conditions) = conditions else {
        return Ok(txn(Vec::new(), vec![operation]));
    };
    Ok(Txn {
        or_else: operations(vec![get(key, true)]),
        ..txn(comparisons(key, conditions)?, vec![operation])
    })
}

fn comparisons(key: &Bytes, conditions: &Conditions) -> Result<Vec<Compare>, RequestError> {
    let Conditions {
        if_match_any,
        if_match,
        if_none_match_any,
        if_none_match,
        if_match_never,
    } = conditions;
    if if_match.len() > 1 {
        return Err(RequestError::invalid(
            "a write with a fencing token can match only one revision of the key",
        ));
    }
    let version = |op| compare(key, CompareTarget::Version, op, 0);
    let modified = |op, revision: &u64| compare(key, CompareTarget::ModRevision, op, *revision);
    let mut all = Vec::new();
    all.extend((*if_match_any || !if_match.is_empty()).then(|| version(CompareOp::Greater)));
    all.extend(if_match_never.then(|| version(CompareOp::Less)));
    all.extend(if_none_match_any.then(|| version(CompareOp::Equal)));
    all.extend(if_match.iter().map(|revision| modified(CompareOp::Equal, revision)));
    // A missing key compares as revision 0, but matches no revision.
    let excluded = if_none_match.iter().filter(|revision| **revision != 0);
    all.extend(excluded.map(|revision| modified(CompareOp::NotEqual, revision)));
    Ok(all)
}

/// Returns the response to the operation of a [`conditional`] transaction.
fn only_response(mut result: TxnResult) -> Result<TxnResponse, RequestError> {
    if !result.succeeded {
        let current = last_read(result).map(|kv| kv.mod_revision);
        return Err(RequestError::State(CommandError::PreconditionFailed { current }));
    }
    result.responses.pop().ok_or(RequestError::Internal)
}

fn deletion(result: TxnResult) -> Result<DeleteRangeResult, RequestError> {
    let TxnResponse::Delete { deleted, prev } = only_response(result)? else {
        return Err(RequestError::Internal);
    };
    Ok(DeleteRangeResult { deleted, prev })
}

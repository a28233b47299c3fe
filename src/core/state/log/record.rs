//! Encoding of replayable results, for idempotency records and for session results that do not fit in one byte.
//!
//! The encoding must not change: record sizes determine at apply whether the idempotency table is full.

use super::outcome::{
    CommandError, CommandResult, DeleteRangeResult, DeleteResult, KeyValue, LeaseGrantResult, PutResult, Success, TxnResponse, TxnResult,
};

#[derive(Clone, PartialEq, prost::Message)]
pub(in crate::state) struct OutcomeRecord {
    #[prost(uint64, tag = "1")]
    revision: u64,
    #[prost(oneof = "ResultRecord", tags = "10, 11, 12, 13, 14, 15, 16, 17, 18, 20, 21, 22")]
    result: Option<ResultRecord>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
enum ResultRecord {
    #[prost(message, tag = "10")]
    Put(PutResult),
    #[prost(message, tag = "11")]
    Delete(DeleteResult),
    #[prost(uint64, tag = "12")]
    DeleteRange(u64),
    #[prost(message, tag = "13")]
    Txn(TxnRecord),
    #[prost(message, tag = "14")]
    LeaseGrant(LeaseGrantResult),
    #[prost(uint64, tag = "15")]
    LeaseRevoke(u64),
    #[prost(uint64, tag = "16")]
    Compact(u64),
    #[prost(bool, tag = "17")]
    Done(bool),
    /// A range delete with the deleted key-values.
    #[prost(message, tag = "18")]
    DeletedRange(DeleteRangeResult),
    #[prost(bool, tag = "20")]
    NotFound(bool),
    /// The current revision, 0 if the key does not exist.
    #[prost(uint64, tag = "21")]
    PreconditionFailed(u64),
    #[prost(uint64, tag = "22")]
    LeaseNotFound(u64),
}

#[derive(Clone, PartialEq, prost::Message)]
struct TxnRecord {
    #[prost(bool, tag = "1")]
    succeeded: bool,
    #[prost(message, repeated, tag = "2")]
    responses: Vec<ResponseRecord>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct ResponseRecord {
    #[prost(oneof = "ResponseBody", tags = "1, 2, 3, 4, 5, 6")]
    body: Option<ResponseBody>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
enum ResponseBody {
    #[prost(bool, tag = "1")]
    Put(bool),
    #[prost(message, tag = "2")]
    Get(GetRecord),
    #[prost(uint64, tag = "3")]
    Delete(u64),
    /// A put with the previous key-value.
    #[prost(message, tag = "4")]
    Replaced(KeyValue),
    #[prost(message, tag = "5")]
    DeletedRange(DeleteRangeResult),
    #[prost(message, tag = "6")]
    Txn(TxnRecord),
}

#[derive(Clone, PartialEq, prost::Message)]
struct GetRecord {
    #[prost(message, repeated, tag = "1")]
    kvs: Vec<KeyValue>,
    #[prost(uint64, tag = "2")]
    count: u64,
    #[prost(bool, tag = "3")]
    more: bool,
}

impl OutcomeRecord {
    /// Converts a replayable result (2xx, 404, 412). Returns `None` for other errors.
    pub(in crate::state) fn from_outcome(outcome: &CommandResult) -> Option<OutcomeRecord> {
        let result = match &outcome.result {
            Ok(success) => ResultRecord::from(success),
            Err(CommandError::NotFound) => ResultRecord::NotFound(true),
            Err(CommandError::PreconditionFailed { current }) => ResultRecord::PreconditionFailed(current.unwrap_or(0)),
            Err(CommandError::LeaseNotFound { id }) => ResultRecord::LeaseNotFound(*id),
            Err(
                CommandError::LeaseExists { .. }
                | CommandError::RangeTooLarge { .. }
                | CommandError::ResponseTooLarge { .. }
                | CommandError::TooManyKeys { .. }
                | CommandError::IdempotencyKeyReused
                | CommandError::IdempotencyTableFull
                | CommandError::FutureRevision { .. }
                | CommandError::Compacted { .. }
                | CommandError::MemberNotFound { .. }
                | CommandError::Conflict { .. }
                | CommandError::Auth(_)
                | CommandError::Void
                | CommandError::AlreadyApplied,
            ) => return None,
        };
        Some(OutcomeRecord {
            revision: outcome.revision,
            result: Some(result),
        })
    }

    /// Converts the record back to a result.
    pub(in crate::state) fn into_outcome(self) -> Option<CommandResult> {
        let result = match self.result? {
            ResultRecord::Put(result) => Ok(Success::Put(result)),
            ResultRecord::Delete(result) => Ok(Success::Delete(result)),
            ResultRecord::DeleteRange(deleted) => Ok(Success::DeleteRange(DeleteRangeResult { deleted, prev: Vec::new() })),
            ResultRecord::DeletedRange(result) => Ok(Success::DeleteRange(result)),
            ResultRecord::Txn(TxnRecord { succeeded, responses }) => Ok(Success::Txn(TxnResult {
                succeeded,
                responses: into_responses(responses)?,
            })),
            ResultRecord::LeaseGrant(result) => Ok(Success::LeaseGrant(result)),
            ResultRecord::LeaseRevoke(deleted) => Ok(Success::LeaseRevoke { deleted }),
            ResultRecord::Compact(compacted_revision) => Ok(Success::Compact { compacted_revision }),
            ResultRecord::Done(_) => Ok(Success::Done),
            ResultRecord::NotFound(_) => Err(CommandError::NotFound),
            ResultRecord::PreconditionFailed(current) => Err(CommandError::PreconditionFailed {
                current: (current != 0).then_some(current),
            }),
            ResultRecord::LeaseNotFound(id) => Err(CommandError::LeaseNotFound { id }),
        };
        Some(CommandResult {
            revision: self.revision,
            replayed: false,
            result,
        })
    }
}

impl From<&Success> for ResultRecord {
    fn from(success: &Success) -> ResultRecord {
        match success {
            Success::Put(result) => ResultRecord::Put(result.clone()),
            Success::Delete(result) => ResultRecord::Delete(result.clone()),
            Success::DeleteRange(DeleteRangeResult { deleted, prev }) if prev.is_empty() => ResultRecord::DeleteRange(*deleted),
            Success::DeleteRange(result) => ResultRecord::DeletedRange(result.clone()),
            Success::Txn(TxnResult { succeeded, responses }) => ResultRecord::Txn(TxnRecord {
                succeeded: *succeeded,
                responses: responses.iter().map(Into::into).collect(),
            }),
            Success::LeaseGrant(result) => ResultRecord::LeaseGrant(*result),
            Success::LeaseRevoke { deleted } => ResultRecord::LeaseRevoke(*deleted),
            Success::Compact { compacted_revision } => ResultRecord::Compact(*compacted_revision),
            // Changes of users have no idempotency key.
            Success::Auth(_) | Success::Done => ResultRecord::Done(true),
        }
    }
}

impl From<&TxnResponse> for ResponseRecord {
    fn from(response: &TxnResponse) -> ResponseRecord {
        let body = match response {
            TxnResponse::Put { created, prev: None } => ResponseBody::Put(*created),
            TxnResponse::Put { prev: Some(prev), .. } => ResponseBody::Replaced(prev.clone()),
            TxnResponse::Get { kvs, count, more } => ResponseBody::Get(GetRecord {
                kvs: kvs.clone(),
                count: *count,
                more: *more,
            }),
            TxnResponse::Delete { deleted, prev } if prev.is_empty() => ResponseBody::Delete(*deleted),
            TxnResponse::Delete { deleted, prev } => ResponseBody::DeletedRange(DeleteRangeResult {
                deleted: *deleted,
                prev: prev.clone(),
            }),
            TxnResponse::Txn { succeeded, responses } => ResponseBody::Txn(TxnRecord {
                succeeded: *succeeded,
                responses: responses.iter().map(Into::into).collect(),
            }),
        };
        ResponseRecord { body: Some(body) }
    }
}

fn into_responses(records: Vec<ResponseRecord>) -> Option<Vec<TxnResponse>> {
    records.into_iter().map(ResponseRecord::into_response).collect()
}

impl ResponseRecord {
    fn into_response(self) -> Option<TxnResponse> {
        Some(match self.body? {
            ResponseBody::Put(created) => TxnResponse::Put { created, prev: None },
            ResponseBody::Replaced(prev) => TxnResponse::Put {
                created: false,
                prev: Some(prev),
            },
            ResponseBody::Get(GetRecord { kvs, count, more }) => TxnResponse::Get { kvs, count, more },
            ResponseBody::Delete(deleted) => TxnResponse::Delete { deleted, prev: Vec::new() },
            ResponseBody::DeletedRange(DeleteRangeResult { deleted, prev }) => TxnResponse::Delete { deleted, prev },
            ResponseBody::Txn(TxnRecord { succeeded, responses }) => TxnResponse::Txn {
                succeeded,
                responses: into_responses(responses)?,
            },
        })
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;

    #[test]
    fn replayable_results_round_trip() {
        let kv = KeyValue {
            key: "k".into(),
            value: "v".into(),
            create_revision: 2,
            mod_revision: 5,
            version: 3,
            lease: 9,
        };
        let results = [
            Ok(Success::Put(PutResult {
                created: true,
                prev: None,
                lease: 4,
            })),
            Ok(Success::Put(PutResult {
                created: false,
                prev: Some(kv.clone()),
                lease: 0,
            })),
            Ok(Success::Delete(DeleteResult { prev: Some(kv.clone()) })),
            Ok(Success::DeleteRange(DeleteRangeResult {
                deleted: 0,
                prev: Vec::new(),
            })),
            Ok(Success::DeleteRange(DeleteRangeResult {
                deleted: 1,
                prev: vec![kv.clone()],
            })),
            Ok(Success::Txn(TxnResult {
                succeeded: false,
                responses: vec![
                    TxnResponse::Put {
                        created: false,
                        prev: None,
                    },
                    TxnResponse::Txn {
                        succeeded: true,
                        responses: vec![
                            TxnResponse::Put {
                                created: false,
                                prev: Some(kv.clone()),
                            },
                            TxnResponse::Delete {
                                deleted: 1,
                                prev: vec![kv.clone()],
                            },
                        ],
                    },
                    TxnResponse::Get {
                        kvs: vec![kv],
                        count: 7,
                        more: true,
                    },
                    TxnResponse::Delete {
                        deleted: 0,
                        prev: Vec::new(),
                    },
                ],
            })),
            Ok(Success::LeaseGrant(LeaseGrantResult { id: 1, ttl_ms: 2 })),
            Ok(Success::LeaseRevoke { deleted: 3 }),
            Ok(Success::Compact { compacted_revision: 4 }),
            Ok(Success::Done),
            Err(CommandError::NotFound),
            Err(CommandError::PreconditionFailed { current: None }),
            Err(CommandError::PreconditionFailed { current: Some(8) }),
            Err(CommandError::LeaseNotFound { id: 6 }),
        ];
        for result in results {
            let outcome = CommandResult {
                revision: 11,
                replayed: false,
                result,
            };
            let bytes = OutcomeRecord::from_outcome(&outcome).unwrap().encode_to_vec();
            assert_eq!(OutcomeRecord::decode(&bytes[..]).unwrap().into_outcome(), Some(outcome));
        }
    }

    #[test]
    fn other_errors_have_no_record() {
        let outcome = CommandResult {
            revision: 1,
            replayed: false,
            result: Err(CommandError::IdempotencyTableFull),
        };
        assert_eq!(OutcomeRecord::from_outcome(&outcome), None);
    }
}

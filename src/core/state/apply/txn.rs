//! Atomic execution of transactions. All limits are checked before the first operation runs.

use super::Batch;
use crate::state::error::StateError;
use crate::state::log::command::{Body, Command, DeleteRange, KeySpan, Put, Txn};
use crate::state::log::level;
use crate::state::log::outcome::{CommandError, CommandResult, Success, TxnResponse, TxnResult};
use crate::state::mvcc::keyspace::Keyspace;
use crate::state::mvcc::txn::{self, Bounds, Path, Puts, Step, Stop};

impl Batch<'_> {
    pub(super) fn txn(&mut self, txn: &Txn) -> Result<Success, Stop> {
        let path = self.plan_txn(txn)?;
        Ok(Success::Txn(TxnResult {
            succeeded: path.succeeded,
            responses: self.run(&path)?,
        }))
    }

    /// Evaluates the comparisons and validates the selected operations.
    fn plan_txn<'a>(&mut self, txn: &'a Txn) -> Result<Path<'a>, Stop> {
        let mut bounds = Bounds::of(txn);
        if self.core.meta.feature_level >= level::TXN_TOTAL_LIMITS {
            bounds.limit_effort();
        }
        let path = txn::decide(self.keys(), txn, &mut bounds)?;
        let operations = path.operations();
        if self.core.meta.feature_level >= level::ORDERED_TXN_CHECKS {
            self.check_in_order(&operations)?;
        } else {
            txn::check_revisions(&operations, self.core.meta.compacted_revision, self.core.meta.revision)?;
        }
        let puts = Puts::of(&operations);
        txn::check_reads(self.keys(), &operations, &puts, &mut bounds)?;
        self.check_writes(&operations, &puts)?;
        Ok(path)
    }

    /// Checks that the revisions, leases and keys of the operations exist. As in etcd, the first failing operation decides the error.
    fn check_in_order(&mut self, operations: &[&Step<'_>]) -> Result<(), Stop> {
        for operation in operations.chunks(1) {
            txn::check_revisions(operation, self.core.meta.compacted_revision, self.core.meta.revision)?;
            self.check_puts(operation)?;
        }
        Ok(())
    }

    /// Checks the leases of all puts, then the keys whose value or lease a put keeps.
    fn check_puts(&mut self, operations: &[&Step<'_>]) -> Result<(), Stop> {
        let puts = || {
            operations
                .iter()
                .filter_map(|step| if let Step::Put(put) = step { Some(*put) } else { None })
        };
        if let Some(id) = puts().find_map(|put| self.missing_lease(put)) {
            return Err(CommandError::LeaseNotFound { id }.into());
        }
        for put in puts().filter(|put| put.keep_value || put.keep_lease) {
            if self.current(&put.key)?.is_none() {
                return Err(CommandError::NotFound.into());
            }
        }
        Ok(())
    }

    /// Validates the writes. A range delete is charged for the existing keys plus the transaction's puts into the range, an upper bound
    /// that is known in advance. From feature level 4, the limit applies to the sum of all range deletes.
    fn check_writes(&mut self, operations: &[&Step<'_>], sorted_puts: &Puts<'_>) -> Result<(), Stop> {
        if self.core.meta.feature_level < level::ORDERED_TXN_CHECKS {
            self.check_puts(operations)?;
        }
        let mut in_ranges = 0;
        for step in operations {
            if let Step::Delete(delete) = step
                && delete.max_keys != 0
            {
                let mut keys = self.keys().count(&delete.span)? + sorted_puts.count(&delete.span);
                if self.core.meta.feature_level >= level::TXN_TOTAL_LIMITS && !delete.span.is_single() {
                    in_ranges += keys;
                    keys = in_ranges;
                }
                if keys > delete.max_keys {
                    let max = delete.max_keys;
                    return Err(CommandError::RangeTooLarge { keys, max }.into());
                }
            }
        }
        Ok(())
    }

    /// Recomputes the result of a retried read-only transaction, unless its revision has been compacted.
    pub(super) fn read_again(&self, command: &Command, revision: u64) -> Result<CommandResult, StateError> {
        let compacted_revision = self.core.meta.compacted_revision;
        let read = |keys: Keyspace<'_>, txn: &Txn| {
            let path = txn::decide(keys, txn, &mut Bounds::of(txn))?;
            txn::check_revisions(&path.operations(), compacted_revision, revision)?;
            Ok(Success::Txn(TxnResult {
                succeeded: path.succeeded,
                responses: txn::read(keys, &path)?,
            }))
        };
        let result = match &command.body {
            Some(Body::Txn(txn)) if revision >= compacted_revision => {
                let result = self
                    .keys()
                    .at(Some(revision), &KeySpan::prefix(b""), |keys| Stop::split(read(keys, txn)))?;
                result.or(Err(CommandError::AlreadyApplied))
            }
            _ => Err(CommandError::AlreadyApplied),
        };
        Ok(CommandResult {
            revision,
            replayed: true,
            result,
        })
    }

    fn run(&mut self, path: &Path<'_>) -> Result<Vec<TxnResponse>, StateError> {
        let mut responses = Vec::with_capacity(path.steps.len());
        for step in &path.steps {
            (self.pulse)();
            responses.push(match step {
                Step::Put(put) => self.txn_put(put)?,
                Step::Get(get) => txn::get(self.keys(), get)?,
                Step::Delete(delete) => self.txn_delete(delete)?,
                Step::Txn(path) => TxnResponse::Txn {
                    succeeded: path.succeeded,
                    responses: self.run(path)?,
                },
            });
        }
        Ok(responses)
    }

    fn txn_put(&mut self, put: &Put) -> Result<TxnResponse, StateError> {
        let current = self.current(&put.key)?;
        let prev = self.load_if(put.want_prev, current.as_ref())?;
        self.put_key(put, current.as_ref())?;
        Ok(TxnResponse::Put {
            created: current.is_none(),
            prev,
        })
    }

    fn txn_delete(&mut self, delete: &DeleteRange) -> Result<TxnResponse, StateError> {
        let keys = self.keys().list(&delete.span, false, usize::MAX)?;
        let prev = self.load_all_if(delete.want_prev, &keys)?;
        for (key, current) in &keys {
            self.delete_key(key, &current.version);
        }
        Ok(TxnResponse::Delete {
            deleted: keys.len() as u64,
            prev,
        })
    }
}

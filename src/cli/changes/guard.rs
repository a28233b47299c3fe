//! Applies writes in one revision, unless another client has changed the compared keys.
//!
//! A comparison of a range finds each put, but no deletion, because a missing key has no revision. No condition tests a count. The guard
//! of a prefix therefore also compares each key that must remain.

use metcd_client::{ClientError, Compare, CompareOp, KeyValue, Op, Outcome, Range, Txn, TxnResponse};
use metcd_core::state::command::KeySpan;
use metcd_server::api::MAX_KEY_BYTES;
use metcd_setup::config::{MAX_REQUEST_BYTES, MAX_TXN_OPS};

use super::batch::{Write, is_too_large};
use super::show::Effect;
use super::space::Shortfall;
use super::undo;
use crate::cli::CliError;
use crate::cli::client::Session;
use crate::cli::io::output::warn;

/// The shape of a nested guard. The lists on one path share `limits.max_txn_ops`, and 100,000 comparisons take 56 of it.
const LEAF_COMPARISONS: usize = 32;
const BRANCHES: usize = 4;
/// A revert reads its revision as one page of the history, which holds the values of one request and at least this much more.
const REVERTIBLE_BYTES: usize = 16 << 20;

pub(in crate::cli) enum Attempt {
    Applied {
        revision: u64,
    },
    Conflict,
    /// The transaction exceeds a limit, and is not applied.
    TooLarge(Excess),
}

/// The rejection of a transaction that exceeds a limit.
pub(in crate::cli) struct Excess {
    pub(in crate::cli) error: ClientError,
    /// The transaction is within the maximum of each setting, which only etcd's flags can exceed.
    can_fit: bool,
}

impl Excess {
    /// Returns the error, followed by the advice to raise the limit if that is possible, and by an alternative.
    pub(in crate::cli) fn with_advice(&self, alternative: &str) -> String {
        match self.can_fit {
            true => format!("{}. Raise the limit, or {alternative}", self.error),
            false => format!("{}. Instead, {alternative}", self.error),
        }
    }
}

/// Applies the writes if all comparisons are true.
pub(in crate::cli) async fn apply(session: &Session, compare: Vec<Compare>, writes: &[Write<Effect>]) -> Result<Attempt, CliError> {
    let needed_ops = compare.len().max(writes.len());
    let txn = txn_of(writes.iter().filter_map(Write::operation));
    send(session, compare.into_iter().fold(txn, Txn::when), needed_ops).await
}

fn txn_of(operations: impl IntoIterator<Item = Op>) -> Txn {
    operations.into_iter().fold(Txn::new(), Txn::then)
}

/// The idempotency key of the transaction makes a retry return the first result. `needed_ops` is its part of `limits.max_txn_ops`.
async fn send(session: &Session, txn: Txn, needed_ops: usize) -> Result<Attempt, CliError> {
    let text = txn.encode()?;
    let can_fit = needed_ops as u64 <= MAX_TXN_OPS && text.len() as u64 <= MAX_REQUEST_BYTES;
    let error = match session.client.transact_text(text).await {
        Ok(TxnResponse { succeeded: false, .. }) => return Ok(Attempt::Conflict),
        Ok(TxnResponse { revision, .. }) => return Ok(Attempt::Applied { revision }),
        Err(error) if error.code() == Some("future_revision") => return Ok(Attempt::Conflict),
        Err(error) => error,
    };
    if error.outcome() == Outcome::NotApplied && (is_too_large(&error) || error.code() == Some("invalid_request")) {
        return Ok(Attempt::TooLarge(Excess { error, can_fit }));
    }
    Err(Shortfall::of_error(session, &error).map_or_else(|| error.into(), CliError::from))
}

/// Returns an operation that rejects its whole transaction with `future_revision` unless all comparisons are true.
///
/// A false comparison of a nested transaction only selects its `else`, so that branch reads a revision that never exists.
fn nest(comparisons: Vec<Compare>, readable_key: &[u8]) -> Op {
    let rejection = Txn::new().or_else(Op::get(readable_key).with_revision(i64::MAX.cast_unsigned()));
    let mut comparisons = comparisons.into_iter();
    let leaves = 0..comparisons.len().div_ceil(LEAF_COMPARISONS);
    let mut level = Vec::from_iter(leaves.map(|_| Op::txn(comparisons.by_ref().take(LEAF_COMPARISONS).fold(rejection.clone(), Txn::when))));
    while level.len() > 1 {
        let mut lower = level.into_iter();
        let branches = 0..lower.len().div_ceil(BRANCHES);
        level = branches.map(|_| Op::txn(txn_of(lower.by_ref().take(BRANCHES)))).collect();
    }
    level.swap_remove(0)
}

/// The state of a prefix at the revision of a comparison.
#[derive(Default)]
pub(in crate::cli) struct PrefixGuard {
    /// These keys are never written. Their owners can rewrite them without a conflict, as long as they have a lease.
    leased: Vec<Vec<u8>>,
    /// These keys must still exist. A write gives the same result after a concurrent deletion of its key.
    unchanged: Vec<Compare>,
    /// The size of the values that the writes overwrite or delete.
    replaced_bytes: usize,
}

impl PrefixGuard {
    /// Records the next key of the prefix.
    pub(in crate::cli) fn add(&mut self, kv: &KeyValue, is_unchanged: bool) {
        if kv.lease.is_some() {
            self.leased.push(kv.key.clone());
        } else if is_unchanged {
            self.unchanged.push(Compare::version(&kv.key, CompareOp::Greater, 0));
        } else {
            self.replaced_bytes += kv.value.len();
        }
    }

    /// Returns false if the writes replace too much for a revert.
    pub(in crate::cli) fn is_revertible(&self) -> bool {
        self.replaced_bytes <= REVERTIBLE_BYTES
    }

    /// Applies the writes only if they make the prefix equal to the source, and create a revision.
    pub(in crate::cli) async fn apply(
        mut self,
        session: &Session,
        prefix: &[u8],
        revision: u64,
        writes: &[Write<Effect>],
    ) -> Result<Attempt, CliError> {
        let mut guard = self.no_put_after(prefix, revision);
        // Deletions of missing keys would succeed with the revision of another client.
        guard.extend(writes.first().and_then(Write::comparison));
        guard.extend(self.leased.iter().map(|key| Compare::lease(key, CompareOp::Greater, 0)));
        guard.append(&mut self.unchanged);
        // A flat guard leaves the whole limit to the writes.
        if guard.len() as u64 <= MAX_TXN_OPS {
            match apply(session, guard.clone(), writes).await? {
                Attempt::TooLarge(_) if guard.len() > LEAF_COMPARISONS => {}
                attempt @ (Attempt::Applied { .. } | Attempt::Conflict | Attempt::TooLarge(_)) => return Ok(attempt),
            }
        }
        let readable_key = [prefix, b"0"].concat();
        // As siblings, the guard and the writes do not share the limit.
        let nested_writes = Op::txn(txn_of(writes.iter().filter_map(Write::operation)));
        send(session, txn_of([nest(guard, &readable_key), nested_writes]), writes.len() + 2).await
    }

    /// Returns a comparison for each range between the keys with a lease.
    fn no_put_after(&self, prefix: &[u8], revision: u64) -> Vec<Compare> {
        let starts = [Some(prefix.to_vec())]
            .into_iter()
            .chain(self.leased.iter().map(|key| key_after(key)));
        let last_end = KeySpan::prefix(prefix).end;
        let ends = self.leased.iter().map(|key| Some(&key[..])).chain([last_end.as_deref()]);
        let of_range = |(start, end): (Option<Vec<u8>>, Option<&[u8]>)| {
            let start = start.filter(|start| end.is_none_or(|end| &start[..] < end))?;
            let (start, end) = (Some(start), end.map(<[u8]>::to_vec));
            Some(Compare::mod_revision(Range::Between { start, end }, CompareOp::Less, revision + 1))
        };
        starts.zip(ends).filter_map(of_range).collect()
    }
}

/// Returns the undo of the writes at `revision`, if they are not [revertible](PrefixGuard::is_revertible).
pub(in crate::cli) fn restore_command(session: &Session, prefix: &[u8], revision: u64) -> String {
    warn("note: this change is too large for a revert, so its undo is a restore, which also undoes later changes of the prefix");
    undo::restore(session, prefix, revision - 1)
}

/// Returns the range from `first` up to and including `last`.
pub(in crate::cli) fn keys_between(first: &[u8], last: &[u8]) -> Range {
    let (start, end) = (Some(first.to_vec()), key_after(last));
    Range::Between { start, end }
}

/// Returns the next possible key, if there is one. The server rejects a range that starts with a longer key than it can store.
pub(in crate::cli) fn key_after(key: &[u8]) -> Option<Vec<u8>> {
    if key.len() < MAX_KEY_BYTES {
        return Some([key, &[0]].concat());
    }
    KeySpan::prefix(key).end.map(|end| end.to_vec())
}

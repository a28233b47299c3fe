//! Transaction planning. All comparisons, including nested comparisons, are evaluated against the state before the transaction. The
//! selected operations are then checked against the scan and response limits. `apply::txn` executes them.

use std::cmp::Ordering;
use std::ops::Range;

use bytes::Bytes;

use super::keyspace::{Choice, Current, Keyspace};
use super::row::Version;
use crate::state::error::StateError;
use crate::state::log::command::{Compare, CompareOp, CompareTarget, DeleteRange, KeySpan, Put, SortBy, Txn, TxnGet, TxnOpBody};
use crate::state::log::compression::Stored;
use crate::state::log::outcome::{CommandError, TxnResponse};

/// Limit of a get without an explicit limit. Equal to the default of a list request.
pub const DEFAULT_GET_LIMIT: u64 = 1000;
/// Estimated response overhead per key, for metadata and framing.
pub const RESPONSE_OVERHEAD: u64 = 64;
/// Minimum effort that a transaction may take in apply. The unit is the effort to count one key. Apply enforces these three constants, so a
/// change needs a new feature level.
const MIN_EFFORT: u64 = 1_000_000;
/// Effort for a key that is compared, filtered or sorted, and for a put of the same transaction within a range.
const EXAMINED_KEY: u64 = 10;
/// Bytes of compared or sorted values per unit of effort.
const VALUE_BYTES_PER_EFFORT: u64 = 128;

/// Reason for not executing a transaction.
pub(in crate::state) enum Stop {
    /// A deterministic rejection, identical on all members.
    Refused(CommandError),
    /// A local failure.
    Failed(StateError),
}

impl From<StateError> for Stop {
    fn from(error: StateError) -> Stop {
        Stop::Failed(error)
    }
}

impl From<CommandError> for Stop {
    fn from(rejection: CommandError) -> Stop {
        Stop::Refused(rejection)
    }
}

impl Stop {
    /// Separates a failure of the store, which is the outer error, from the result of a command.
    pub(in crate::state) fn split<T>(result: Result<T, Stop>) -> Result<Result<T, CommandError>, StateError> {
        match result {
            Ok(success) => Ok(Ok(success)),
            Err(Stop::Refused(rejection)) => Ok(Err(rejection)),
            Err(Stop::Failed(error)) => Err(error),
        }
    }
}

/// The selected operations of a transaction, in order.
pub(in crate::state) struct Path<'a> {
    /// Whether all comparisons were true.
    pub(in crate::state) succeeded: bool,
    pub(in crate::state) steps: Vec<Step<'a>>,
}

pub(crate) enum Step<'a> {
    Put(&'a Put),
    Get(&'a TxnGet),
    Delete(&'a DeleteRange),
    Txn(Path<'a>),
}

/// Budget for scanned keys and response bytes.
pub(in crate::state) struct Bounds {
    max_keys: u64,
    keys: u64,
    max_bytes: u64,
    bytes: u64,
    max_effort: u64,
    effort: u64,
}

impl Bounds {
    pub(in crate::state) fn of(txn: &Txn) -> Bounds {
        let bound = |max| if max == 0 { u64::MAX } else { max };
        Bounds {
            max_keys: bound(txn.max_keys),
            keys: 0,
            max_bytes: bound(txn.max_response_bytes),
            bytes: 0,
            max_effort: u64::MAX,
            effort: 0,
        }
    }

    /// Also limits the reads that cost more than a count. A transaction in apply needs this limit, because it blocks all other commands.
    pub(in crate::state) fn limit_effort(&mut self) {
        self.max_effort = self.max_keys.max(MIN_EFFORT);
    }

    /// Returns the size of the key-values that were measured so far.
    pub(in crate::state) fn response_bytes(&self) -> u64 {
        self.bytes
    }

    fn is_effort_limited(&self) -> bool {
        self.max_effort != u64::MAX
    }

    fn charge_effort(&mut self, effort: u64) -> Result<(), CommandError> {
        self.effort = self.effort.saturating_add(effort);
        if self.effort > self.max_effort {
            return Err(CommandError::TooManyKeys { max: self.max_effort });
        }
        Ok(())
    }

    fn charge_values(&mut self, keys: &[(Bytes, Current)]) -> Result<(), CommandError> {
        self.charge_effort(
            keys.iter()
                .map(|(_, current)| current.version.value_len / VALUE_BYTES_PER_EFFORT)
                .sum(),
        )
    }

    /// Returns a number of key-values that exceeds the size limit of the response.
    fn too_many_results(&self) -> usize {
        usize::try_from(self.max_bytes / RESPONSE_OVERHEAD + 1).unwrap_or(usize::MAX)
    }

    fn keys_left(&self) -> u64 {
        self.max_keys.saturating_sub(self.keys)
    }

    fn charge_keys(&mut self, keys: u64) -> Result<(), CommandError> {
        self.keys = self.keys.saturating_add(keys);
        if self.keys > self.max_keys {
            return Err(CommandError::TooManyKeys { max: self.max_keys });
        }
        Ok(())
    }

    fn answer(&mut self, bytes: u64) -> Result<(), CommandError> {
        self.bytes = self.bytes.saturating_add(bytes);
        if self.bytes > self.max_bytes {
            return Err(CommandError::ResponseTooLarge { max: self.max_bytes });
        }
        Ok(())
    }
}

impl Compare {
    /// Returns whether the comparison must load values of any size.
    pub fn orders_values(&self) -> bool {
        self.target() == CompareTarget::Value && matches!(self.op(), CompareOp::Less | CompareOp::Greater)
    }
}

/// Estimates the response size of a key-value.
pub(in crate::state) fn response_size(key: &[u8], version: &Version) -> u64 {
    size(key, version.value_len)
}

fn size(key: &[u8], value_len: u64) -> u64 {
    RESPONSE_OVERHEAD + key.len() as u64 + value_len
}

/// Evaluates the comparisons of a transaction and of the nested transactions in the selected branch.
pub(in crate::state) fn decide<'a>(keys: Keyspace<'_>, txn: &'a Txn, bounds: &mut Bounds) -> Result<Path<'a>, Stop> {
    let mut succeeded = true;
    for compare in &txn.compare {
        succeeded = succeeded && holds(keys, compare, bounds)?;
    }
    let ops = if succeeded { &txn.then } else { &txn.or_else };
    let step = |body: &'a TxnOpBody| {
        Ok(match body {
            TxnOpBody::Put(put) => Step::Put(put),
            TxnOpBody::Get(get) => Step::Get(get),
            TxnOpBody::Delete(delete) => Step::Delete(delete),
            TxnOpBody::Txn(txn) => Step::Txn(decide(keys, txn, bounds)?),
        })
    };
    let steps = ops
        .iter()
        .filter_map(|op| op.body.as_ref())
        .map(step)
        .collect::<Result<_, Stop>>()?;
    Ok(Path { succeeded, steps })
}

fn holds(keys: Keyspace<'_>, compare: &Compare, bounds: &mut Bounds) -> Result<bool, Stop> {
    let Some(span) = &compare.span else {
        let current = keys.current(&compare.key, &mut Vec::new())?;
        return Ok(holds_for(keys, compare, current.as_ref(), bounds)?);
    };
    let limit = bounds.keys_left().min(bounds.max_effort / EXAMINED_KEY);
    let limit = usize::try_from(limit).unwrap_or(usize::MAX).saturating_add(1);
    let found = keys.list(span, false, limit)?;
    bounds.charge_keys(found.len() as u64)?;
    bounds.charge_effort(found.len() as u64 * EXAMINED_KEY)?;
    if compare.target() == CompareTarget::Value {
        bounds.charge_values(&found)?;
    }
    if found.is_empty() {
        return Ok(holds_for(keys, compare, None, bounds)?);
    }
    for (_, current) in &found {
        if !holds_for(keys, compare, Some(current), bounds)? {
            return Ok(false);
        }
    }
    Ok(true)
}

fn holds_for(keys: Keyspace<'_>, compare: &Compare, current: Option<&Current>, bounds: &Bounds) -> Result<bool, StateError> {
    let number = |pick: fn(&Version) -> u64| {
        if compare.is_negative {
            Ordering::Greater
        } else {
            current.map_or(0, |current| pick(&current.version)).cmp(&compare.number)
        }
    };
    let ordering = match compare.target() {
        CompareTarget::Value => match current {
            None => return Ok(false),
            // A test for equality loads no more bytes than its request has.
            Some(current) if !compare.orders_values() && current.version.value_len != compare.value.len() as u64 => Ordering::Less,
            // Without a limit on the effort, the copies could add up to the whole store.
            Some(current) if !bounds.is_effort_limited() => keys.load_once(current)?.value.cmp(&compare.value),
            Some(current) => keys.load(current)?.value.cmp(&compare.value),
        },
        CompareTarget::Version => number(|version| version.version),
        CompareTarget::CreateRevision => number(|version| version.create_revision),
        CompareTarget::ModRevision => number(|version| version.revision),
        CompareTarget::Lease => number(|version| version.lease),
    };
    Ok(match compare.op() {
        CompareOp::Equal => ordering.is_eq(),
        CompareOp::NotEqual => ordering.is_ne(),
        CompareOp::Less => ordering.is_lt(),
        CompareOp::Greater => ordering.is_gt(),
    })
}

impl<'a> Path<'a> {
    /// Returns all operations, including nested operations.
    pub(in crate::state) fn operations(&self) -> Vec<&Step<'a>> {
        let mut operations = Vec::with_capacity(self.steps.len());
        for step in &self.steps {
            match step {
                Step::Txn(path) => operations.extend(path.operations()),
                Step::Put(_) | Step::Get(_) | Step::Delete(_) => operations.push(step),
            }
        }
        operations
    }
}

/// Rejects gets at compacted or future revisions.
pub(in crate::state) fn check_revisions(operations: &[&Step<'_>], compacted_revision: u64, current: u64) -> Result<(), CommandError> {
    for step in operations {
        if let Step::Get(TxnGet {
            revision: Some(revision), ..
        }) = step
        {
            if *revision > current {
                return Err(CommandError::FutureRevision { current });
            }
            if *revision < compacted_revision {
                return Err(CommandError::Compacted { compacted_revision });
            }
        }
    }
    Ok(())
}

/// Returns the oldest revision that the operations read.
pub(in crate::state) fn oldest_revision(operations: &[&Step<'_>], current: u64) -> u64 {
    let named = |step: &&Step<'_>| if let Step::Get(get) = step { get.revision } else { None };
    operations.iter().filter_map(named).fold(current, u64::min)
}

/// The puts of a transaction, sorted by key.
pub(in crate::state) struct Puts<'a> {
    keys: Vec<&'a [u8]>,
    /// For each index, the response size of all earlier puts, without and with their values.
    sizes: Vec<[u64; 2]>,
}

impl<'a> Puts<'a> {
    pub(in crate::state) fn of(operations: &[&Step<'a>]) -> Puts<'a> {
        let put = |step: &&Step<'a>| if let Step::Put(put) = step { Some(*put) } else { None };
        // Only gets and deletes ask for the puts in a range.
        let has_ranges = operations.iter().any(|step| put(step).is_none());
        let mut puts: Vec<&Put> = operations.iter().filter(|_| has_ranges).filter_map(put).collect();
        puts.sort_unstable_by_key(|put| &put.key);
        let sizes = puts.iter().scan([0, 0], |sums, put| {
            *sums = [
                sums[0] + size(&put.key, 0),
                sums[1] + size(&put.key, Stored::of(put).original_len() as u64),
            ];
            Some(*sums)
        });
        Puts {
            sizes: std::iter::once([0, 0]).chain(sizes).collect(),
            keys: puts.iter().map(|put| &put.key[..]).collect(),
        }
    }

    fn within(&self, span: &KeySpan) -> Range<usize> {
        let start = self.keys.partition_point(|key| *key < &span.start[..]);
        start..start + self.keys[start..].partition_point(|key| span.contains(key))
    }

    pub(in crate::state) fn count(&self, span: &KeySpan) -> u64 {
        self.within(span).len() as u64
    }

    fn size(&self, span: &KeySpan, has_values: bool) -> u64 {
        let (within, kind) = (self.within(span), usize::from(has_values));
        self.sizes[within.end][kind] - self.sizes[within.start][kind]
    }
}

/// Rejects operations that would scan too many keys or return too many bytes. The transaction's own puts count towards every range that
/// contains them.
pub(in crate::state) fn check_reads(
    keys: Keyspace<'_>,
    operations: &[&Step<'_>],
    puts: &Puts<'_>,
    bounds: &mut Bounds,
) -> Result<(), Stop> {
    for step in operations {
        match step {
            Step::Get(get) => keys.at(get.revision, &get.span, |keys| Ok(check_get(keys, get, puts, bounds)))??,
            Step::Delete(delete) => {
                bounds.charge_keys(keys.count_within(&delete.span, bounds.keys_left())?)?;
                bounds.charge_effort(puts.count(&delete.span) * EXAMINED_KEY)?;
                if delete.want_prev {
                    for (key, current) in keys.list(&delete.span, false, bounds.too_many_results())? {
                        bounds.answer(response_size(&key, &current.version))?;
                    }
                    bounds.answer(puts.size(&delete.span, true))?;
                }
            }
            Step::Put(put) if put.want_prev => {
                if let Some(current) = keys.current(&put.key, &mut Vec::new())? {
                    bounds.answer(response_size(&put.key, &current.version))?;
                }
            }
            Step::Put(_) | Step::Txn(_) => {}
        }
    }
    Ok(())
}

fn check_get(keys: Keyspace<'_>, get: &TxnGet, puts: &Puts<'_>, bounds: &mut Bounds) -> Result<(), Stop> {
    let count = keys.count_within(&get.span, bounds.keys_left())?;
    bounds.charge_keys(count)?;
    let is_plain = get.count_only || get.sort_by() == SortBy::Key && get.filter.is_none();
    bounds.charge_effort(count * if is_plain { 1 } else { EXAMINED_KEY } + puts.count(&get.span) * EXAMINED_KEY)?;
    if get.count_only {
        return Ok(());
    }
    if get.sort_by() == SortBy::Value && bounds.is_effort_limited() {
        bounds.charge_values(&keys.list(&get.span, false, usize::MAX)?)?;
    }
    let choice = choice(get);
    let found = if is_plain {
        keys.list(&get.span, get.descending, choice.limit.min(bounds.too_many_results()))?
    } else {
        keys.choose(&get.span, &choice)?.keys
    };
    for (key, current) in found {
        bounds.answer(size(&key, if get.keys_only { 0 } else { current.version.value_len }))?;
    }
    if get.revision.is_none() {
        bounds.answer(puts.size(&get.span, !get.keys_only))?;
    }
    Ok(())
}

/// Executes a get.
pub(in crate::state) fn get(keys: Keyspace<'_>, get: &TxnGet) -> Result<TxnResponse, StateError> {
    keys.at(get.revision, &get.span, |keys| {
        if get.count_only {
            return Ok(TxnResponse::Get {
                kvs: Vec::new(),
                count: keys.count(&get.span)?,
                more: false,
            });
        }
        let chosen = keys.choose(&get.span, &choice(get))?;
        Ok(TxnResponse::Get {
            kvs: keys.load_all(chosen.keys, get.keys_only)?,
            count: chosen.count,
            more: chosen.more,
        })
    })
}

fn choice(get: &TxnGet) -> Choice {
    let limit = match get.limit {
        _ if get.is_unlimited => u64::MAX,
        0 => DEFAULT_GET_LIMIT,
        limit => limit,
    };
    Choice {
        sort_by: get.sort_by(),
        descending: get.descending,
        filter: get.filter,
        limit: usize::try_from(limit).unwrap_or(usize::MAX),
    }
}

/// Executes the operations of a transaction that changes nothing.
pub(in crate::state) fn read(keys: Keyspace<'_>, path: &Path<'_>) -> Result<Vec<TxnResponse>, StateError> {
    let read_step = |step: &Step<'_>| match step {
        Step::Get(wanted) => get(keys, wanted),
        Step::Delete(_) => Ok(TxnResponse::Delete {
            deleted: 0,
            prev: Vec::new(),
        }),
        Step::Txn(path) => Ok(TxnResponse::Txn {
            succeeded: path.succeeded,
            responses: read(keys, path)?,
        }),
        Step::Put(_) => Err(StateError::Corrupt("a transaction that changed nothing has a put".into())),
    };
    path.steps.iter().map(read_step).collect()
}

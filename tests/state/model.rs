//! A reference model with one map per revision. It shares no logic with the state machine.

use std::collections::BTreeMap;

use metcd_core::state::command::{
    Body, Command, Compare, CompareOp, CompareTarget, Conditions, DeleteRange, KeySpan, Put, SortBy, Txn, TxnGet, TxnOpBody,
};
use metcd_core::state::outcome::{
    CommandError, CommandResult, DeleteRangeResult, DeleteResult, KeyValue, LeaseGrantResult, PutResult, Success, TxnResponse, TxnResult,
};
use metcd_core::state::watch::{Event, EventKind};

pub type Keys = BTreeMap<Vec<u8>, KeyValue>;

/// A version of a key for the count of logical bytes.
struct Counted {
    bytes: u64,
    dead_at: u64,
}

#[derive(Default)]
pub struct Model {
    /// Contents at each revision, from 0.
    pub at: Vec<Keys>,
    /// Events of each revision.
    pub events: BTreeMap<u64, Vec<Event>>,
    pub compacted_revision: u64,
    /// The cluster's feature level, which is constant.
    pub level: u32,
    pub leases: BTreeMap<u64, (u64, bool)>,
    last_lease: u64,
    counted: Vec<Counted>,
    newest: BTreeMap<Vec<u8>, usize>,
    idempotency: BTreeMap<String, (Vec<u8>, u64, CommandResult)>,
    /// Contents while a command runs, and the changes it made.
    now: Keys,
    changes: Vec<Event>,
}

const OVERHEAD: u64 = 64;

/// Returns the number from which the cluster of the tests counts its lease IDs. The formula is part of the replicated format.
pub fn lease_base(level: u32) -> u64 {
    if level < 5 {
        return 0;
    }
    10u64.pow(12) + xxhash_rust::xxh3::xxh3_64(&crate::support::CLUSTER.to_be_bytes()) % (98 * 10u64.pow(12))
}

impl Model {
    pub fn new(level: u32) -> Model {
        Model {
            level,
            last_lease: lease_base(level),
            at: vec![Keys::new(), Keys::new()],
            ..Model::default()
        }
    }

    pub fn revision(&self) -> u64 {
        self.at.len() as u64 - 1
    }

    /// The oldest revision that a watch can begin with.
    pub fn oldest_changes(&self) -> u64 {
        let keeps_compacted = self.level >= 2 && self.compacted_revision > 0;
        self.compacted_revision + u64::from(!keeps_compacted)
    }

    pub fn current(&self) -> &Keys {
        self.at.last().unwrap()
    }

    pub fn logical_bytes(&self) -> u64 {
        self.counted
            .iter()
            .filter(|version| version.dead_at > self.compacted_revision)
            .map(|version| version.bytes)
            .sum()
    }

    pub fn lease_keys(&self, id: u64) -> Vec<Vec<u8>> {
        self.current()
            .values()
            .filter(|kv| kv.lease == id)
            .map(|kv| kv.key.to_vec())
            .collect()
    }

    pub fn run(&mut self, command: &Command, term: u64, time_ms: u64) -> CommandResult {
        if let Some(wanted) = &command.idempotency {
            match self.idempotency.get(&wanted.key) {
                Some((fingerprint, _, outcome)) if *fingerprint == wanted.fingerprint[..] => {
                    return CommandResult {
                        replayed: true,
                        ..outcome.clone()
                    };
                }
                Some(_) => return self.outcome(Err(CommandError::IdempotencyKeyReused)),
                None if self.idempotency.len() as u64 >= wanted.max_entries => {
                    return self.outcome(Err(CommandError::IdempotencyTableFull));
                }
                None => {}
            }
        }
        self.now = self.current().clone();
        self.changes.clear();
        let result = self.execute(command.body.as_ref().unwrap(), term);
        if !self.changes.is_empty() {
            self.at.push(self.now.clone());
            self.events.insert(self.revision(), std::mem::take(&mut self.changes));
        }
        let outcome = self.outcome(result);
        let is_recorded = matches!(
            outcome.result,
            Ok(_) | Err(CommandError::NotFound | CommandError::PreconditionFailed { .. } | CommandError::LeaseNotFound { .. })
        );
        if let Some(wanted) = &command.idempotency
            && is_recorded
        {
            self.idempotency
                .insert(wanted.key.clone(), (wanted.fingerprint.to_vec(), time_ms, outcome.clone()));
        }
        outcome
    }

    fn outcome(&self, result: Result<Success, CommandError>) -> CommandResult {
        CommandResult {
            revision: self.revision(),
            replayed: false,
            result,
        }
    }

    fn next_revision(&self) -> u64 {
        self.at.len() as u64
    }

    fn count(&mut self, key: &[u8], value_len: u64, is_tombstone: bool) {
        let revision = self.next_revision();
        if let Some(old) = self.newest.remove(key) {
            self.counted[old].dead_at = revision;
        }
        let bytes = key.len() as u64 + value_len + OVERHEAD;
        self.counted.push(Counted {
            bytes,
            dead_at: if is_tombstone { revision } else { u64::MAX },
        });
        if !is_tombstone {
            self.newest.insert(key.to_vec(), self.counted.len() - 1);
        }
    }

    fn set(&mut self, put: &Put) -> (bool, u64) {
        let revision = self.next_revision();
        let old = self.now.get(&put.key[..]).cloned();
        let lease = if put.keep_lease {
            old.as_ref().map_or(0, |old| old.lease)
        } else if put.ttl_ms > 0 {
            self.grant(0, put.ttl_ms, true)
        } else {
            put.lease
        };
        if let Some(old) = &old
            && old.lease != lease
        {
            self.drop_owned(old.lease);
        }
        let kv = KeyValue {
            key: put.key.clone(),
            value: old.as_ref().filter(|_| put.keep_value).map_or(&put.value, |old| &old.value).clone(),
            create_revision: old.as_ref().map_or(revision, |old| old.create_revision),
            mod_revision: revision,
            version: old.as_ref().map_or(0, |old| old.version) + 1,
            lease,
        };
        self.count(&put.key, kv.value.len() as u64, false);
        self.now.insert(put.key.to_vec(), kv.clone());
        self.changes.push(Event {
            kind: EventKind::Put,
            kv,
            prev: None,
        });
        (old.is_none(), lease)
    }

    fn remove(&mut self, key: &[u8]) {
        let old = self.now.remove(key).unwrap();
        self.drop_owned(old.lease);
        self.count(key, 0, true);
        let kv = KeyValue {
            key: old.key,
            value: Default::default(),
            create_revision: 0,
            mod_revision: self.next_revision(),
            version: 0,
            lease: 0,
        };
        self.changes.push(Event {
            kind: EventKind::Delete,
            kv,
            prev: None,
        });
    }

    fn drop_owned(&mut self, lease: u64) {
        if self.leases.get(&lease).is_some_and(|(_, is_owned)| *is_owned) {
            self.leases.remove(&lease);
        }
    }

    fn grant(&mut self, id: u64, ttl_ms: u64, is_owned: bool) -> u64 {
        let mut given = id;
        while given == 0 || (id == 0 && self.leases.contains_key(&given)) {
            self.last_lease += 1;
            given = self.last_lease;
        }
        self.leases.insert(given, (ttl_ms, is_owned));
        given
    }

    fn is_attachable(&self, put: &Put) -> bool {
        put.ttl_ms > 0 || put.lease == 0 || self.leases.get(&put.lease).is_some_and(|(_, is_owned)| !is_owned)
    }

    fn keys_in(&self, span: &KeySpan) -> Vec<Vec<u8>> {
        self.now.keys().filter(|key| span.contains(key)).cloned().collect()
    }

    fn execute(&mut self, body: &Body, term: u64) -> Result<Success, CommandError> {
        match body {
            Body::Put(put) => {
                check(put.conditions.as_ref(), self.now.get(&put.key[..]))?;
                if !self.is_attachable(put) {
                    return Err(CommandError::LeaseNotFound { id: put.lease });
                }
                if (put.keep_value || put.keep_lease) && !self.now.contains_key(&put.key[..]) {
                    return Err(CommandError::NotFound);
                }
                let prev = self.now.get(&put.key[..]).filter(|_| put.want_prev).cloned();
                let (created, lease) = self.set(put);
                Ok(Success::Put(PutResult { created, prev, lease }))
            }
            Body::Delete(delete) => {
                let old = self.now.get(&delete.key[..]).cloned();
                check(delete.conditions.as_ref(), old.as_ref())?;
                let old = old.ok_or(CommandError::NotFound)?;
                self.remove(&delete.key);
                Ok(Success::Delete(DeleteResult {
                    prev: delete.want_prev.then_some(old),
                }))
            }
            Body::DeleteRange(delete) => {
                let keys = self.keys_in(&delete.span);
                let found = keys.len() as u64;
                if delete.max_keys != 0 && found > delete.max_keys {
                    return Err(CommandError::RangeTooLarge {
                        keys: found,
                        max: delete.max_keys,
                    });
                }
                let prev = self.delete_all(delete);
                Ok(Success::DeleteRange(DeleteRangeResult { deleted: found, prev }))
            }
            Body::Txn(txn) => {
                let mut path = Path::default();
                self.decide(txn, txn.max_keys, &mut path)?;
                self.check(&path, txn.max_keys)?;
                let mut verdicts = path.verdicts.into_iter();
                let (succeeded, responses) = self.txn(txn, &mut verdicts);
                Ok(Success::Txn(TxnResult { succeeded, responses }))
            }
            Body::LeaseGrant(grant) if self.leases.contains_key(&grant.id) => Err(CommandError::LeaseExists { id: grant.id }),
            Body::LeaseGrant(grant) => Ok(Success::LeaseGrant(LeaseGrantResult {
                id: self.grant(grant.id, grant.ttl_ms, false),
                ttl_ms: grant.ttl_ms,
            })),
            Body::LeaseRevoke(revoke) => self.end_lease(revoke.id),
            Body::LeaseExpire(expire) if expire.term != term => Err(CommandError::Void),
            Body::LeaseExpire(expire) => self.end_lease(expire.id),
            Body::Compact(compact) if compact.revision > self.revision() => Err(CommandError::FutureRevision { current: self.revision() }),
            Body::Compact(compact) if compact.revision <= self.compacted_revision => Err(CommandError::Compacted {
                compacted_revision: self.compacted_revision,
            }),
            Body::Compact(compact) => {
                self.compacted_revision = compact.revision;
                Ok(Success::Compact {
                    compacted_revision: compact.revision,
                })
            }
            Body::RevisionJump(leap) => {
                if leap.revision > self.revision() {
                    self.at.resize(leap.revision as usize + 1, self.now.clone());
                    self.compacted_revision = leap.revision;
                }
                Ok(Success::Compact {
                    compacted_revision: self.compacted_revision,
                })
            }
            Body::Evict(evict) if evict.term != term => Err(CommandError::Void),
            Body::Evict(evict) => {
                self.idempotency.retain(|_, (_, stamp_ms, _)| *stamp_ms > evict.up_to_stamp);
                Ok(Success::Done)
            }
            Body::MemberUpdate(_) | Body::HashReport(_) | Body::Auth(_) | Body::SetQuota(_) | Body::LeaseExpiries(_) => Ok(Success::Done),
        }
    }

    fn end_lease(&mut self, id: u64) -> Result<Success, CommandError> {
        if !self.leases.contains_key(&id) {
            return Err(CommandError::LeaseNotFound { id });
        }
        let keys: Vec<Vec<u8>> = self.now.values().filter(|kv| kv.lease == id).map(|kv| kv.key.to_vec()).collect();
        keys.iter().for_each(|key| self.remove(key));
        self.leases.remove(&id);
        Ok(Success::LeaseRevoke {
            deleted: keys.len() as u64,
        })
    }

    fn delete_all(&mut self, delete: &DeleteRange) -> Vec<KeyValue> {
        let keys = self.keys_in(&delete.span);
        let prev = keys.iter().map(|key| self.now[key].clone()).filter(|_| delete.want_prev).collect();
        keys.iter().for_each(|key| self.remove(key));
        prev
    }

    fn holds(&self, compare: &Compare, kv: Option<&KeyValue>) -> bool {
        let number = |pick: fn(&KeyValue) -> u64| {
            let right = if compare.is_negative { -1 } else { i128::from(compare.number) };
            i128::from(kv.map_or(0, pick)).cmp(&right)
        };
        let ordering = match compare.target() {
            CompareTarget::Value => match kv {
                None => return false,
                Some(kv) => kv.value.cmp(&compare.value),
            },
            CompareTarget::Version => number(|kv| kv.version),
            CompareTarget::CreateRevision => number(|kv| kv.create_revision),
            CompareTarget::ModRevision => number(|kv| kv.mod_revision),
            CompareTarget::Lease => number(|kv| kv.lease),
        };
        match compare.op() {
            CompareOp::Equal => ordering.is_eq(),
            CompareOp::NotEqual => ordering.is_ne(),
            CompareOp::Less => ordering.is_lt(),
            CompareOp::Greater => ordering.is_gt(),
        }
    }

    /// Evaluates the comparisons of a transaction and its selected nested transactions against the current state.
    fn decide(&self, txn: &Txn, max_keys: u64, path: &mut Path) -> Result<(), CommandError> {
        let mut succeeded = true;
        for compare in &txn.compare {
            let keys = match &compare.span {
                Some(span) => self.keys_in(span),
                None => vec![compare.key.to_vec()],
            };
            path.query_status(if compare.span.is_some() { keys.len() } else { 0 }, max_keys)?;
            succeeded = match keys.is_empty() {
                true => self.holds(compare, None),
                false => keys.iter().all(|key| self.holds(compare, self.now.get(key))),
            };
            if !succeeded {
                break;
            }
        }
        path.verdicts.push(succeeded);
        for op in if succeeded { &txn.then } else { &txn.or_else } {
            match op.body.as_ref().unwrap() {
                TxnOpBody::Txn(txn) => self.decide(txn, max_keys, path)?,
                body @ (TxnOpBody::Put(_) | TxnOpBody::Get(_) | TxnOpBody::Delete(_)) => path.ops.push(body.clone()),
            }
        }
        Ok(())
    }

    fn check(&self, path: &Path, max_keys: u64) -> Result<(), CommandError> {
        let puts = || {
            path.ops
                .iter()
                .filter_map(|op| if let TxnOpBody::Put(put) = op { Some(put) } else { None })
        };
        for op in &path.ops {
            if let TxnOpBody::Get(TxnGet {
                revision: Some(revision), ..
            }) = op
            {
                if *revision > self.revision() {
                    return Err(CommandError::FutureRevision { current: self.revision() });
                }
                if *revision < self.compacted_revision {
                    return Err(CommandError::Compacted {
                        compacted_revision: self.compacted_revision,
                    });
                }
            }
            if let TxnOpBody::Put(put) = op
                && self.level >= 4
            {
                if !self.is_attachable(put) {
                    return Err(CommandError::LeaseNotFound { id: put.lease });
                }
                if (put.keep_value || put.keep_lease) && !self.now.contains_key(&put.key[..]) {
                    return Err(CommandError::NotFound);
                }
            }
        }
        let mut looked_at = Path {
            keys: path.keys,
            ..Path::default()
        };
        for op in &path.ops {
            let keys = match op {
                TxnOpBody::Get(get) => self.keys_at(get).filter(|kv| get.span.contains(&kv.key)).count(),
                TxnOpBody::Delete(delete) => self.keys_in(&delete.span).len(),
                TxnOpBody::Put(_) | TxnOpBody::Txn(_) => 0,
            };
            looked_at.query_status(keys, max_keys)?;
        }
        if let Some(put) = puts().find(|put| !self.is_attachable(put)) {
            return Err(CommandError::LeaseNotFound { id: put.lease });
        }
        if puts().any(|put| (put.keep_value || put.keep_lease) && !self.now.contains_key(&put.key[..])) {
            return Err(CommandError::NotFound);
        }
        let mut in_ranges = 0;
        for op in &path.ops {
            if let TxnOpBody::Delete(delete) = op
                && delete.max_keys != 0
            {
                let keys = (self.keys_in(&delete.span).len() + puts().filter(|put| delete.span.contains(&put.key)).count()) as u64;
                let is_summed = self.level >= 4 && !delete.span.is_single();
                in_ranges += if is_summed { keys } else { 0 };
                let keys = if is_summed { in_ranges } else { keys };
                if keys > delete.max_keys {
                    return Err(CommandError::RangeTooLarge {
                        keys,
                        max: delete.max_keys,
                    });
                }
            }
        }
        Ok(())
    }

    fn txn(&mut self, txn: &Txn, verdicts: &mut impl Iterator<Item = bool>) -> (bool, Vec<TxnResponse>) {
        let succeeded = verdicts.next().unwrap();
        let mut responses = Vec::new();
        for op in if succeeded { &txn.then } else { &txn.or_else } {
            responses.push(match op.body.as_ref().unwrap() {
                TxnOpBody::Put(put) => {
                    let prev = self.now.get(&put.key[..]).filter(|_| put.want_prev).cloned();
                    let (created, _lease) = self.set(put);
                    TxnResponse::Put { created, prev }
                }
                TxnOpBody::Get(get) => self.get(get),
                TxnOpBody::Delete(delete) => TxnResponse::Delete {
                    deleted: self.keys_in(&delete.span).len() as u64,
                    prev: self.delete_all(delete),
                },
                TxnOpBody::Txn(txn) => {
                    let (succeeded, responses) = self.txn(txn, verdicts);
                    TxnResponse::Txn { succeeded, responses }
                }
            });
        }
        (succeeded, responses)
    }

    fn keys_at(&self, get: &TxnGet) -> impl Iterator<Item = &KeyValue> {
        let keys = get.revision.map_or(&self.now, |revision| &self.at[revision as usize]);
        keys.values()
    }

    fn get(&self, get: &TxnGet) -> TxnResponse {
        let mut kvs: Vec<KeyValue> = self.keys_at(get).filter(|kv| get.span.contains(&kv.key)).cloned().collect();
        let count = kvs.len() as u64;
        if get.count_only {
            return TxnResponse::Get {
                kvs: Vec::new(),
                count,
                more: false,
            };
        }
        let filter = get.filter.unwrap_or_default();
        let within = |at: u64, min: Option<u64>, max: Option<u64>| min.unwrap_or(0) <= at && at <= max.unwrap_or(u64::MAX);
        kvs.retain(|kv| {
            within(kv.mod_revision, filter.min_mod, filter.max_mod) && within(kv.create_revision, filter.min_create, filter.max_create)
        });
        kvs.sort_by(|a, b| {
            let ordering = match get.sort_by() {
                SortBy::Key => a.key.cmp(&b.key),
                SortBy::Version => a.version.cmp(&b.version),
                SortBy::CreateRevision => a.create_revision.cmp(&b.create_revision),
                SortBy::ModRevision => a.mod_revision.cmp(&b.mod_revision),
                SortBy::Value => a.value.cmp(&b.value),
            };
            if get.descending { ordering.reverse() } else { ordering }
        });
        let limit = match get.limit {
            _ if get.is_unlimited => usize::MAX,
            0 => 1000,
            limit => limit as usize,
        };
        let more = kvs.len() > limit;
        kvs.truncate(limit);
        if get.keys_only {
            kvs.iter_mut().for_each(|kv| kv.value = Default::default());
        }
        TxnResponse::Get { kvs, count, more }
    }
}

/// The selected operations of a transaction.
#[derive(Default)]
struct Path {
    /// Comparison results of the executed transactions, outermost first.
    verdicts: Vec<bool>,
    ops: Vec<TxnOpBody>,
    /// Number of keys scanned so far.
    keys: u64,
}

impl Path {
    fn query_status(&mut self, keys: usize, max: u64) -> Result<(), CommandError> {
        self.keys += keys as u64;
        match max {
            0 => Ok(()),
            max if self.keys > max => Err(CommandError::TooManyKeys { max }),
            _ => Ok(()),
        }
    }
}

fn check(conditions: Option<&Conditions>, kv: Option<&KeyValue>) -> Result<(), CommandError> {
    let Some(conditions) = conditions else {
        return Ok(());
    };
    let current = kv.map(|kv| kv.mod_revision);
    let wants_match = conditions.if_match_any || !conditions.if_match.is_empty();
    let matches = current.is_some_and(|revision| conditions.if_match_any || conditions.if_match.contains(&revision));
    let is_excluded = current.is_some_and(|revision| conditions.if_none_match_any || conditions.if_none_match.contains(&revision));
    if conditions.if_match_never || (wants_match && !matches) || is_excluded {
        return Err(CommandError::PreconditionFailed { current });
    }
    Ok(())
}

//! Applies the log entries that a database of etcd lacks.
//!
//! The log has requests, not results. It includes requests that failed, for example on a comparison, a missing lease, a permission or an
//! alarm. This module therefore has etcd's rules, and not those of metcd's state machine.
//!
//! *Invariants*
//! - The result is the database that etcd would have after the same entries.
//! - If the releases of etcd disagree on an entry, the replay fails.
//! - Only the keys that the entries name are in memory.

mod keys;
pub(super) mod request;
mod spans;
mod users;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use prost::Message as _;

use self::keys::{Keys, Needed, both_branches};
use self::request::{Caller, Request, UserChange, Write};
use self::spans::Span;
use self::users::Rights;
use super::EtcdFileError;
use super::content::Content;
use super::schema::{CORRUPT, MAX_TTL_S, NO_SPACE};
use crate::etcd_proto::etcdserverpb::alarm_request::AlarmAction;
use crate::etcd_proto::etcdserverpb::request_op::Request as Operation;
use crate::etcd_proto::etcdserverpb::{AlarmRequest, TxnRequest};

/// etcd raises a smaller TTL to this value, unless its election timeout is changed.
const MIN_TTL_S: i64 = 2;

/// Applies encoded requests, each with the index of its entry. Returns the indexes of those that created a revision.
pub(super) fn replay(content: &mut Content, entries: &[(u64, Bytes)]) -> Result<Vec<u64>, EtcdFileError> {
    let (mut requests, mut needed) = (Vec::new(), Needed::default());
    for (index, data) in entries {
        let request = Request::decode(data.clone()).map_err(|error| needs_etcd(*index, &format!("cannot be decoded ({error})")))?;
        if let Some(txn) = request.write.as_ref().and_then(Write::as_txn) {
            needed.add(&txn);
        }
        if let Some(Write::Revoke(revoke)) = &request.write {
            needed.leases.insert(revoke.id.cast_unsigned());
        }
        requests.push((*index, request));
    }
    let keys = match requests.iter().any(|(_, request)| request.write.is_some()) {
        true => Keys::load(content, needed)?,
        false => Keys::default(),
    };
    let mut replay = Replay {
        content,
        keys,
        rights: BTreeMap::new(),
    };
    let mut changes = Vec::new();
    for (index, request) in requests {
        let before = replay.keys.revision;
        let caller = request.caller.unwrap_or_default();
        let unknown = |UnknownResult| needs_etcd(index, "is a request that only some releases of etcd permit");
        if let Some(change) = request.user_change {
            replay.change_users(change, &caller).map_err(unknown)?;
        }
        if let Some(write) = request.write {
            replay.write(&write, &caller).map_err(unknown)?;
        }
        if replay.keys.revision != before {
            changes.push(index);
        }
    }
    replay.content.later = replay.keys.history;
    Ok(changes)
}

fn needs_etcd(index: u64, problem: &str) -> EtcdFileError {
    EtcdFileError::Unsupported(format!(
        "entry {index} of etcd's log is not in its database, and {problem}: start etcd, resolve its alarms, write any key, and shut \
         etcd down gracefully"
    ))
}

/// The effect of an entry depends on the release of etcd.
struct UnknownResult;

struct Replay<'a> {
    content: &'a mut Content,
    keys: Keys,
    /// For each user and revision of a caller.
    rights: BTreeMap<(String, u64), Rights>,
}

impl Replay<'_> {
    fn has_alarm(&self, kind: i32) -> bool {
        self.content.alarms.iter().any(|(active, _)| *active == kind)
    }

    /// etcd 3.4 and 3.5 check no permissions from the activation of an alarm until their next start.
    fn can_skip_permissions(&self) -> bool {
        self.content.meta.cluster_minor < 6 && !self.content.alarms.is_empty()
    }

    fn change_users(&mut self, change: UserChange, caller: &Caller) -> Result<(), UnknownResult> {
        self.rights.clear();
        if self.content.accounts.is_administrator(caller) || !self.can_skip_permissions() {
            self.content.accounts.apply(change, caller);
        } else if self.content.accounts.change(change, caller).is_some() {
            return Err(UnknownResult);
        }
        Ok(())
    }

    fn write(&mut self, write: &Write, caller: &Caller) -> Result<(), UnknownResult> {
        let can_skip_permissions = self.can_skip_permissions();
        let (is_corrupt, is_full) = (self.has_alarm(CORRUPT), self.has_alarm(NO_SPACE));
        let (content, keys) = (&mut *self.content, &mut self.keys);
        let rights = self.rights.entry((caller.user.clone(), caller.revision));
        let check = Check {
            rights: rights.or_insert_with(|| content.accounts.rights(caller)),
            is_administrator: content.accounts.is_administrator(caller),
            keys,
        };
        match write {
            Write::Alarm(alarm) => set_alarm(&mut content.alarms, alarm),
            _ if is_corrupt => {}
            Write::Compact(compact) => {
                let revision = u64::try_from(compact.revision).ok().filter(|revision| *revision <= keys.revision);
                content.meta.compacted_revision = content.meta.compacted_revision.max(revision.unwrap_or(0));
            }
            Write::Grant(grant) if !is_full && grant.id != 0 && grant.ttl <= MAX_TTL_S => {
                content.leases.entry(grant.id.cast_unsigned()).or_insert(grant.ttl.max(MIN_TTL_S));
            }
            Write::Revoke(revoke) if check.permits_lease(revoke.id) => {
                if content.leases.remove(&revoke.id.cast_unsigned()).is_some() {
                    keys.revoke(revoke.id.cast_unsigned());
                }
            }
            Write::Revoke(_) if can_skip_permissions => return Err(UnknownResult),
            Write::Grant(_) | Write::Revoke(_) => {}
            Write::Put(_) | Write::Delete(_) | Write::Txn(_) => {
                let txn = write.as_txn().unwrap_or_default();
                let needs_space = both_branches(&txn).any(|operation| matches!(operation, Operation::RequestPut(_)));
                let selected = keys.select(&txn);
                let has_write = selected.iter().any(|operation| !matches!(operation, Operation::RequestRange(_)));
                if !has_write || (is_full && needs_space) || !selected.iter().all(|operation| keys.accepts(operation, content)) {
                    return Ok(());
                }
                let all_permit = check.permits(&txn, true);
                let older_permit = can_skip_permissions || (matches!(write, Write::Txn(_)) && check.permits(&txn, false));
                if !all_permit && !older_permit {
                    return Ok(());
                }
                let before = keys.revision;
                keys.execute(&selected);
                // Only newer releases count the puts of nested transactions as a need for space.
                let all_execute = all_permit && !(is_full && has_put(&txn));
                if !all_execute && keys.revision != before {
                    return Err(UnknownResult);
                }
            }
        }
        Ok(())
    }
}

/// Whether any branch has a put, at any depth.
fn has_put(txn: &TxnRequest) -> bool {
    both_branches(txn).any(|operation| match operation {
        Operation::RequestPut(_) => true,
        Operation::RequestTxn(nested) => has_put(nested),
        Operation::RequestRange(_) | Operation::RequestDeleteRange(_) => false,
    })
}

/// Like [`replay`], only for the alarms, which depend on no other content.
pub(super) fn replay_alarms(alarms: &mut BTreeSet<(i32, u64)>, entries: &[(u64, Bytes)]) {
    for (_, data) in entries {
        if let Ok(Some(Write::Alarm(alarm))) = Request::decode(data.clone()).map(|request| request.write) {
            set_alarm(alarms, &alarm);
        }
    }
}

fn set_alarm(alarms: &mut BTreeSet<(i32, u64)>, alarm: &AlarmRequest) {
    match AlarmAction::try_from(alarm.action) {
        Ok(AlarmAction::Activate) => alarms.insert((alarm.alarm, alarm.member_id)),
        Ok(AlarmAction::Deactivate) => alarms.remove(&(alarm.alarm, alarm.member_id)),
        Ok(AlarmAction::Get) | Err(_) => false,
    };
}

/// The permissions of one caller.
struct Check<'a> {
    rights: &'a Rights,
    is_administrator: bool,
    keys: &'a Keys,
}

impl Check<'_> {
    /// Whoever attaches a key to a lease or revokes it must be able to write all of its keys.
    fn permits_lease(&self, lease: i64) -> bool {
        let mut attached = self.keys.of_lease(lease.cast_unsigned());
        self.is_administrator || attached.all(|key| self.rights.can_write(&Span::single(key)))
    }

    /// Checks both branches. Older releases are not strict: they ignore nested transactions, and the lease and the previous value of a put.
    fn permits(&self, txn: &TxnRequest, is_strict: bool) -> bool {
        let rights = self.rights;
        let allows = |can: fn(&Rights, &Span) -> bool, span: &Span| {
            // etcd can permit a reversed range if its start is permitted. That depends on the shape of its tree of permissions.
            if span.is_reversed() && !matches!(rights, Rights::All) {
                return !is_strict && can(rights, &Span::single(&span.start));
            }
            can(rights, span)
        };
        let permits_operation = |operation: &Operation| match operation {
            Operation::RequestRange(range) => allows(Rights::can_read, &Span::new(&range.key, &range.range_end)),
            Operation::RequestPut(put) => {
                let span = Span::single(&put.key);
                rights.can_write(&span) && (!is_strict || (self.permits_lease(put.lease) && (!put.prev_kv || rights.can_read(&span))))
            }
            Operation::RequestDeleteRange(delete) => {
                let span = Span::new(&delete.key, &delete.range_end);
                allows(Rights::can_write, &span) && (!delete.prev_kv || allows(Rights::can_read, &span))
            }
            Operation::RequestTxn(nested) => !is_strict || self.permits(nested, is_strict),
        };
        let mut compared = txn.compare.iter().map(|compare| Span::new(&compare.key, &compare.range_end));
        compared.all(|span| allows(Rights::can_read, &span)) && both_branches(txn).all(permits_operation)
    }
}

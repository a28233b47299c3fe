//! Reports responses to the oracles and updates the client's state.

use metcd_core::state::outcome::{
    CommandError, CommandResult, DeleteRangeResult, KeyValue, LeaseGrantResult, PutResult, Success, TxnResult,
};

use super::{ACCOUNTS, DEPOSIT, Intent, Pending, account, amount_of, key_name, text_of, value_of};
use crate::calls::{Answer, Request};
use crate::oracle::lease::identity;
use crate::oracle::linear::{Action, Expect};
use crate::plan::Micros;
use crate::world::World;

impl World {
    pub(super) fn judge(&mut self, client: usize, pending: &Pending, response: Answer) -> Result<(), String> {
        let requested = pending.asked;
        match response {
            Answer::Unknown => {
                self.stats.unknown += 1;
                self.judge_unknown(pending);
                Ok(())
            }
            Answer::NotApplied => {
                self.stats.not_applied += 1;
                pending
                    .intent
                    .texts()
                    .iter()
                    .try_for_each(|text| self.oracle.history.note_refused(text))
            }
            Answer::Page { revision, kvs } => self.judge_page(client, pending, revision, &kvs),
            Answer::Lease { ttl_ms, remaining_ms } => {
                if let Intent::TimeToLive { lease } = pending.intent {
                    self.oracle.lease.check_remaining(lease, self.now, remaining_ms)?;
                    self.stats.ttl_queries += 1;
                }
                if let Intent::KeepAlive { lease } = pending.intent {
                    self.oracle.lease.note_alive(lease, requested, ttl_ms);
                    self.stats.renewals += 1;
                }
                Ok(())
            }
            Answer::Gone => {
                if let Intent::KeepAlive { lease } | Intent::TimeToLive { lease } = pending.intent {
                    self.oracle.lease.check_remaining(lease, self.now, 0)?;
                    self.clients[client].leases.retain(|&other| other != lease);
                }
                Ok(())
            }
            Answer::Outcome(outcome) => self.judge_outcome(client, pending, &outcome),
        }
    }

    /// Ends all requests with an unknown outcome.
    pub fn abandon_requests(&mut self) {
        for client in 0..self.clients.len() {
            if let Some(pending) = self.clients[client].pending.take() {
                self.judge_unknown(&pending);
            }
        }
    }

    fn judge_unknown(&mut self, pending: &Pending) {
        let mut note = |key: &str, expect, to| {
            let action = Action::Write {
                expect,
                to,
                happened: None,
                existed: None,
            };
            self.oracle.linear.note(key, pending.asked, Micros::MAX, action);
        };
        match &pending.intent {
            Intent::Put { key, value, expect } => note(key, *expect, Some(*value)),
            Intent::Delete { key, expect } => {
                note(key, *expect, None);
                self.oracle.deletes.note_unknown(key);
            }
            Intent::Swap {
                key,
                seen,
                value,
                other,
                other_value,
            } => {
                note(key, Expect::Is(*seen), Some(*value));
                note(other, Expect::Anything, Some(*other_value));
            }
            Intent::DeleteAll => {
                (0..self.plan.keys + 2).for_each(|n| {
                    note(&key_name(n), Expect::Anything, None);
                    self.oracle.deletes.note_unknown(&key_name(n));
                });
            }
            Intent::Grant => self.oracle.lease.note_grant_unknown(),
            _ => {}
        }
    }

    fn judge_page(&mut self, client: usize, pending: &Pending, revision: u64, kvs: &[KeyValue]) -> Result<(), String> {
        let Request::Read { barrier, min_revision, .. } = pending.request else {
            return Ok(());
        };
        if barrier {
            self.oracle.note_revision(revision, pending.floor, false, "a read");
        }
        if revision < min_revision {
            return Err(format!("a read with minimum revision {min_revision} returned revision {revision}"));
        }
        let who = format!("c{client}");
        let known = &mut self.clients[client];
        known.last_revision = known.last_revision.max(revision);
        match &pending.intent {
            Intent::Read { key } => {
                let found = kvs.first().map(|kv| String::from_utf8_lossy(&kv.value).into_owned());
                self.oracle.history.note_seen(revision, key, found.as_deref(), &who);
                let value = found.as_deref().and_then(value_of);
                let mod_revision = kvs.first().map_or(0, |kv| kv.mod_revision);
                self.clients[client].known.insert(key.clone(), (mod_revision, value));
                if barrier {
                    self.oracle.linear.note(key, pending.asked, self.now, Action::Read(value));
                }
            }
            Intent::ReadBank => {
                let amounts: Vec<(u64, i64)> = kvs.iter().map(|kv| (kv.mod_revision, amount_of(&kv.value))).collect();
                let total: i64 = amounts.iter().map(|(_, amount)| amount).sum();
                if !amounts.is_empty() && (amounts.len() as u64 != ACCOUNTS || total != ACCOUNTS as i64 * DEPOSIT) {
                    return Err(format!("the bank holds {amounts:?} at revision {revision}"));
                }
                self.clients[client].bank = amounts;
            }
            _ => {}
        }
        Ok(())
    }

    fn judge_outcome(&mut self, client: usize, pending: &Pending, outcome: &CommandResult) -> Result<(), String> {
        if let Intent::Again { first, is_confirmed } = &pending.intent {
            // With authentication enabled, a lease that has expired since is reported first.
            if *is_confirmed
                && matches!(
                    outcome.result,
                    Err(CommandError::IdempotencyKeyReused | CommandError::LeaseNotFound { .. })
                )
            {
                return Ok(());
            }
            // With authentication enabled, a missing lease is rejected like another user's lease, and neither result is stored.
            let is_judged_anew = matches!(outcome.result, Err(CommandError::LeaseNotFound { .. })) && outcome.result == first.result;
            let is_same = outcome.replayed && (outcome.revision, &outcome.result) == (first.revision, &first.result);
            return match is_same || is_judged_anew {
                true => Ok(()),
                false => Err(format!("a retry returned {outcome:?}, but the first attempt returned {first:?}")),
            };
        }
        let revision = outcome.revision;
        let made_change = match &outcome.result {
            Ok(Success::Put(_) | Success::Delete(_)) => true,
            Ok(Success::Txn(TxnResult { succeeded, .. })) => *succeeded,
            Ok(_) | Err(_) => false,
        };
        if !outcome.replayed || made_change {
            self.oracle.note_revision(revision, pending.floor, made_change, "a write");
        }
        let known = &mut self.clients[client];
        known.last_revision = known.last_revision.max(revision);
        let now = self.now;
        let mut note = |key: &str, action| self.oracle.linear.note(key, pending.asked, now, action);
        let write = |expect, to, happened, existed| Action::Write {
            expect,
            to,
            happened: Some(happened),
            existed,
        };
        match (&pending.intent, &outcome.result) {
            (Intent::Put { key, value, expect }, Ok(Success::Put(PutResult { created, .. }))) => {
                note(key, write(*expect, Some(*value), true, Some(!created)));
                self.oracle.history.note_acknowledged(key, Some(&text_of(*value)), revision);
                self.clients[client].known.insert(key.clone(), (revision, Some(*value)));
            }
            (Intent::Put { key, value, expect }, Err(CommandError::PreconditionFailed { .. })) => {
                note(key, write(*expect, Some(*value), false, None));
                self.oracle.history.note_refused(&text_of(*value))?;
            }
            (Intent::Delete { key, expect }, Ok(Success::Delete(_))) => {
                note(key, write(*expect, None, true, Some(true)));
                self.oracle.history.note_acknowledged(key, None, revision);
                self.oracle.deletes.note(key, revision)?;
            }
            (Intent::Delete { key, .. }, Err(CommandError::NotFound)) => note(key, Action::Read(None)),
            (Intent::Delete { key, expect }, Err(CommandError::PreconditionFailed { .. })) => note(key, write(*expect, None, false, None)),
            (Intent::DeleteAll, Ok(Success::DeleteRange(DeleteRangeResult { deleted, .. }))) => {
                (0..self.plan.keys + 2).for_each(|n| note(&key_name(n), write(Expect::Anything, None, true, None)));
                self.oracle.deletes.note_all(*deleted, revision)?;
            }
            (
                Intent::Swap {
                    key,
                    seen,
                    value,
                    other,
                    other_value,
                },
                Ok(Success::Txn(TxnResult { succeeded, .. })),
            ) => {
                note(key, write(Expect::Is(*seen), Some(*value), *succeeded, None));
                if *succeeded {
                    note(other, write(Expect::Anything, Some(*other_value), true, None));
                    self.oracle.history.note_acknowledged(key, Some(&text_of(*value)), revision);
                    self.oracle.history.note_acknowledged(other, Some(&text_of(*other_value)), revision);
                } else {
                    self.oracle.history.note_refused(&text_of(*value))?;
                    self.oracle.history.note_refused(&text_of(*other_value))?;
                }
            }
            (Intent::CreateBank { text }, Ok(Success::Txn(TxnResult { succeeded, .. }))) => {
                if *succeeded {
                    (0..ACCOUNTS).for_each(|n| self.oracle.history.note_acknowledged(&account(n), Some(text), revision));
                } else {
                    self.oracle.history.note_refused(text)?;
                }
            }
            (Intent::Transfer { texts }, Ok(Success::Txn(TxnResult { succeeded, .. }))) => {
                for (key, text) in texts {
                    match succeeded {
                        true => self.oracle.history.note_acknowledged(key, Some(text), revision),
                        false => self.oracle.history.note_refused(text)?,
                    }
                }
                self.clients[client].bank.clear();
            }
            (Intent::Grant, Ok(Success::LeaseGrant(LeaseGrantResult { id, ttl_ms }))) => {
                self.oracle.lease.note_granted(identity(*id, *ttl_ms))?;
                self.oracle.lease.note_alive(identity(*id, *ttl_ms), pending.asked, *ttl_ms);
                self.clients[client].leases.push(*id);
                self.stats.leases += 1;
            }
            (Intent::PutLeased { key, text }, Ok(Success::Put(_))) => {
                self.oracle.history.note_acknowledged(key, Some(text), revision);
            }
            (Intent::PutLeased { text, .. }, Err(CommandError::LeaseNotFound { .. })) => self.oracle.history.note_refused(text)?,
            (Intent::RevisionJump { revision: wanted }, Ok(Success::Compact { .. })) => {
                if revision < *wanted {
                    return Err(format!("a jump to revision {wanted} returned revision {revision}"));
                }
                self.stats.leaps += 1;
            }
            (Intent::Put { .. } | Intent::Delete { .. } | Intent::Swap { .. } | Intent::Transfer { .. }, unexpected) => {
                return Err(format!("{:?} returned {unexpected:?}", pending.intent));
            }
            _ => {}
        }
        Ok(())
    }
}

//! The permissions that each command requires. The patterns name every field, so a new field does not compile until it is handled here.

use super::auth_command::{Access, AuthChange, AuthCommand, ChangePassword, CreateToken, DeleteNamed, PutRole, PutUser};
use super::command::{
    Body, Compact, Compare, Conditions, Delete, DeleteRange, Evict, HashReport, KeySpan, Leap, LeaseExpire, LeaseGrant, LeaseRevoke,
    MemberUpdate, Put, Txn, TxnGet, TxnOp, TxnOpBody,
};

/// One requirement of a request. A request is allowed if all its requirements are met.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Need<'a> {
    /// Any authenticated user.
    SignedIn,
    /// A permission on every key of a range.
    Keys(Access, Span<'a>),
    /// A permission on every attached key, or being the creator of a lease without keys. Otherwise the lease is reported as missing.
    Lease(Access, u64),
    /// A built-in role.
    Role(BuiltIn),
    /// This user, or an administrator.
    Account(&'a str),
    /// The owner of this token, or an administrator.
    Token(u64),
}

/// The built-in roles.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum BuiltIn {
    /// All permissions.
    Root,
    /// Reads metrics.
    Monitor,
    /// Downloads snapshots, which contain all data, and reads the hash of the store.
    Backup,
    /// Joins as a member, which receives all data.
    Join,
}

/// A key, or a range of keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Span<'a> {
    /// The first key.
    pub start: &'a [u8],
    /// The end of the range.
    pub end: End<'a>,
}

/// The end of a [`Span`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End<'a> {
    /// After the first key.
    Single,
    /// Before this key.
    Before(&'a [u8]),
    /// Unbounded.
    Open,
}

impl<'a> Span<'a> {
    /// One key.
    pub fn key(key: &'a [u8]) -> Span<'a> {
        Span {
            start: key,
            end: End::Single,
        }
    }
}

impl<'a> From<&'a KeySpan> for Span<'a> {
    fn from(span: &'a KeySpan) -> Span<'a> {
        let end = span.end.as_ref().map_or(End::Open, |end| End::Before(end));
        Span { start: &span.start, end }
    }
}

impl BuiltIn {
    /// All built-in roles.
    pub const ALL: [BuiltIn; 4] = [BuiltIn::Root, BuiltIn::Monitor, BuiltIn::Backup, BuiltIn::Join];

    /// Returns the role name.
    pub fn name(self) -> &'static str {
        match self {
            BuiltIn::Root => "root",
            BuiltIn::Monitor => "monitor",
            BuiltIn::Backup => "backup",
            BuiltIn::Join => "join",
        }
    }

    /// Returns the built-in role with this name.
    pub fn named(name: &str) -> Option<BuiltIn> {
        BuiltIn::ALL.into_iter().find(|role| role.name() == name)
    }
}

/// Calls `need` for each requirement of a command. Stops at the first error.
pub fn of_command<'a, E>(body: &'a Body, need: &mut dyn FnMut(Need<'a>) -> Result<(), E>) -> Result<(), E> {
    match body {
        Body::Put(put) => of_put(put, need),
        Body::Delete(Delete {
            key,
            conditions,
            want_prev,
        }) => {
            need(Need::Keys(Access::Write, Span::key(key)))?;
            of_a_look(key, conditions.as_ref(), *want_prev, need)
        }
        Body::DeleteRange(delete) => of_delete_range(delete, need),
        Body::Txn(txn) => of_txn(txn, need),
        Body::LeaseGrant(LeaseGrant { ttl_ms: _, id: _ }) => need(Need::SignedIn),
        Body::LeaseRevoke(LeaseRevoke { id }) => need(Need::Lease(Access::Write, *id)),
        Body::Compact(Compact { revision: _ }) | Body::Leap(Leap { revision: _ }) => need(Need::Role(BuiltIn::Root)),
        Body::MemberUpdate(MemberUpdate { .. }) => need(Need::Role(BuiltIn::Root)),
        Body::Auth(command) => of_auth(command, need),
        // Only members propose these.
        Body::LeaseExpire(LeaseExpire { .. }) | Body::Evict(Evict { .. }) | Body::HashReport(HashReport { .. }) => {
            need(Need::Role(BuiltIn::Root))
        }
    }
}

/// Returns whether members propose this command internally. Without a caller, such a command requires no permission.
pub fn is_of_members(body: &Body) -> bool {
    match body {
        Body::LeaseExpire(_) | Body::Evict(_) | Body::HashReport(_) | Body::Compact(_) | Body::MemberUpdate(_) => true,
        Body::Auth(AuthCommand { change }) => matches!(change, Some(AuthChange::EndTokens(_) | AuthChange::Found(_))),
        Body::Put(_)
        | Body::Delete(_)
        | Body::DeleteRange(_)
        | Body::Txn(_)
        | Body::LeaseGrant(_)
        | Body::LeaseRevoke(_)
        | Body::Leap(_) => false,
    }
}

/// Calls `need` for each requirement of a transaction, including a read-only one.
pub fn of_txn<'a, E>(txn: &'a Txn, need: &mut dyn FnMut(Need<'a>) -> Result<(), E>) -> Result<(), E> {
    let Txn {
        compare,
        then,
        or_else,
        max_answer_bytes: _,
        max_keys: _,
    } = txn;
    compare.iter().try_for_each(|compare| of_compare(compare, need))?;
    // Check both branches, so that the decision does not depend on the comparisons.
    then.iter().chain(or_else).try_for_each(|op| of_op(op, need))
}

fn of_put<'a, E>(put: &'a Put, need: &mut dyn FnMut(Need<'a>) -> Result<(), E>) -> Result<(), E> {
    let Put {
        key,
        value: _,
        conditions,
        lease,
        ttl_ms: _,
        want_prev,
        // These reveal only that the key exists, as every put does.
        keep_value: _,
        keep_lease: _,
    } = put;
    need(Need::Keys(Access::Write, Span::key(key)))?;
    if *lease != 0 {
        need(Need::Lease(Access::Write, *lease))?;
    }
    of_a_look(key, conditions.as_ref(), *want_prev, need)
}

/// Conditions and `prev` reveal data, so they require read permission.
fn of_a_look<'a, E>(
    key: &'a [u8],
    conditions: Option<&Conditions>,
    want_prev: bool,
    need: &mut dyn FnMut(Need<'a>) -> Result<(), E>,
) -> Result<(), E> {
    if want_prev || conditions.is_some() {
        need(Need::Keys(Access::Read, Span::key(key)))?;
    }
    Ok(())
}

fn of_delete_range<'a, E>(delete: &'a DeleteRange, need: &mut dyn FnMut(Need<'a>) -> Result<(), E>) -> Result<(), E> {
    let DeleteRange {
        span,
        max_keys: _,
        want_prev,
        max_answer_bytes: _,
    } = delete;
    need(Need::Keys(Access::Write, span.into()))?;
    if *want_prev {
        need(Need::Keys(Access::Read, span.into()))?;
    }
    Ok(())
}

fn of_compare<'a, E>(compare: &'a Compare, need: &mut dyn FnMut(Need<'a>) -> Result<(), E>) -> Result<(), E> {
    let Compare {
        key,
        target: _,
        op: _,
        number: _,
        value: _,
        span,
        is_negative: _,
    } = compare;
    let span = span.as_ref().map_or_else(|| Span::key(key), Span::from);
    need(Need::Keys(Access::Read, span))
}

fn of_op<'a, E>(op: &'a TxnOp, need: &mut dyn FnMut(Need<'a>) -> Result<(), E>) -> Result<(), E> {
    match &op.body {
        None => Ok(()),
        Some(TxnOpBody::Put(put)) => of_put(put, need),
        Some(TxnOpBody::Delete(delete)) => of_delete_range(delete, need),
        Some(TxnOpBody::Txn(txn)) => of_txn(txn, need),
        Some(TxnOpBody::Get(TxnGet {
            span,
            limit: _,
            descending: _,
            keys_only: _,
            count_only: _,
            single: _,
            is_unlimited: _,
            sort_by: _,
            filter: _,
            revision: _,
        })) => need(Need::Keys(Access::Read, span.into())),
    }
}

fn of_auth<'a, E>(command: &'a AuthCommand, need: &mut dyn FnMut(Need<'a>) -> Result<(), E>) -> Result<(), E> {
    let needed = match &command.change {
        Some(AuthChange::CreateToken(CreateToken { user, .. }) | AuthChange::ChangePassword(ChangePassword { user, .. })) => {
            Need::Account(user)
        }
        Some(AuthChange::DeleteToken(id) | AuthChange::RenewToken(id)) => Need::Token(*id),
        Some(
            AuthChange::Enable(_)
            | AuthChange::PutUser(PutUser { .. })
            | AuthChange::DeleteUser(DeleteNamed { .. })
            | AuthChange::PutRole(PutRole { .. })
            | AuthChange::DeleteRole(DeleteNamed { .. })
            | AuthChange::EndTokens(_)
            | AuthChange::Found(_),
        )
        | None => Need::Role(BuiltIn::Root),
    };
    need(needed)
}

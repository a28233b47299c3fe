//! The feature level, permissions and growth of each command, declared once in `describe`.
//!
//! The patterns name every field. A new command or field therefore does not compile until it is declared here. A field that affects the
//! result needs a new level whenever it is not at its default.

use std::convert::Infallible;

use super::auth_command::{
    AddBcrypt, AuthChange, AuthCommand, CallerId, ChangePassword, CreateToken, DeleteNamed, Permission, PermissionType, PutRole, PutUser,
    RoleNames,
};
use super::command::{
    Body, Command, Compact, Compare, CompareOp, CompareTarget, Conditions, Delete, DeleteRange, Evict, HashReport, Idempotency, KeySpan,
    LeaseExpire, LeaseExpiries, LeaseGrant, LeaseRevoke, MemberRecord, MemberRole, MemberUpdate, MembershipChange, Put, RevisionJump,
    SetQuota, SortBy, Txn, TxnGet, TxnOp, TxnOpBody,
};
use super::level::{
    BCRYPT_HASHES, CLIENT_CERTIFICATES, COMPRESSED_VALUES, EXTENDED_OPERATIONS, FIRST, QUOTAS, RECORDED_LEASE_EXPIRY, REVISION_JUMPS,
    TLS_PEERS, USERS, WITNESSES,
};
use super::needs::{BuiltIn, Need, Span};

/// Returns the level that records whether a member is a witness.
fn of_witness(witness: bool) -> u32 {
    if witness { WITNESSES } else { FIRST }
}

/// One property of a command.
enum Fact<'a> {
    /// Members propose the command internally. Must be the first fact of its command.
    Internal,
    /// The command needs at least this feature level. The default is [`FIRST`].
    Level(u32),
    /// The caller must meet this requirement. The order is replicated: the result names the first unmet requirement.
    Needs(Need<'a>),
    /// The command can grow the store.
    Grows,
}

const ROOT: Fact<'static> = Fact::Needs(Need::Role(BuiltIn::Root));

/// Returns the lowest feature level that supports the command.
pub fn level(command: &Command) -> u32 {
    let Command {
        seq: _,
        idempotency:
            None
            | Some(Idempotency {
                key: _,
                fingerprint: _,
                max_entries: _,
                max_bytes: _,
            }),
        caller,
        body,
    } = command;
    let mut highest = match caller {
        Some(caller) if caller.is_certificate() => CLIENT_CERTIFICATES,
        Some(CallerId {
            user: _,
            token: _,
            is_local: _,
        }) => USERS,
        None => FIRST,
    };
    if let Some(body) = body {
        let Ok(()) = describe(body, &mut |fact| {
            if let Fact::Level(level) = fact {
                highest = highest.max(level);
            }
            Ok::<(), Infallible>(())
        });
    }
    highest
}

/// Calls `need` for each requirement of a command. Stops at the first error.
pub fn needs<'a, E>(body: &'a Body, need: &mut dyn FnMut(Need<'a>) -> Result<(), E>) -> Result<(), E> {
    describe(body, &mut |fact| if let Fact::Needs(needed) = fact { need(needed) } else { Ok(()) })
}

/// Like [`needs`], for a read-only transaction, which is not proposed.
pub fn needs_of_txn<'a, E>(txn: &'a Txn, need: &mut dyn FnMut(Need<'a>) -> Result<(), E>) -> Result<(), E> {
    of_txn(txn, &mut |fact| if let Fact::Needs(needed) = fact { need(needed) } else { Ok(()) })
}

/// Returns whether a command can grow the store. Only these commands are rejected when the quota is exceeded.
pub fn grows(body: &Body) -> bool {
    describe(body, &mut |fact| if matches!(fact, Fact::Grows) { Err(()) } else { Ok(()) }).is_err()
}

/// Returns whether members propose this command internally. Without a caller, such a command requires no permission.
pub fn is_internal(body: &Body) -> bool {
    // Stops at the first fact.
    matches!(describe(body, &mut Err), Err(Fact::Internal))
}

/// Calls `report` for each fact of a command. Stops at the first error. `report` is generic so that unused facts are optimized away.
fn describe<'a, E>(body: &'a Body, report: &mut impl FnMut(Fact<'a>) -> Result<(), E>) -> Result<(), E> {
    match body {
        Body::Put(put) => of_put(put, report),
        Body::Delete(Delete {
            key,
            conditions,
            want_prev,
        }) => {
            report(write(Span::key(key)))?;
            of_implied_read(key, conditions.as_ref(), *want_prev, report)
        }
        Body::DeleteRange(delete) => of_delete_range(delete, report),
        Body::Txn(txn) => of_txn(txn, report),
        Body::LeaseGrant(LeaseGrant { ttl_ms: _, id: _ }) => {
            report(Fact::Grows)?;
            report(Fact::Needs(Need::Authenticated))
        }
        Body::LeaseRevoke(LeaseRevoke { id }) => report(Fact::Needs(Need::Lease(PermissionType::Write, *id))),
        Body::RevisionJump(RevisionJump { revision: _ }) => {
            report(Fact::Level(REVISION_JUMPS))?;
            report(ROOT)
        }
        Body::SetQuota(SetQuota {
            prefix: _,
            per_child: _,
            max_bytes: _,
        }) => {
            report(Fact::Level(QUOTAS))?;
            report(ROOT)
        }
        Body::Compact(Compact { revision: _ })
        | Body::LeaseExpire(LeaseExpire { id: _, term: _ })
        | Body::Evict(Evict { up_to_stamp: _, term: _ })
        | Body::HashReport(HashReport {
            member: _,
            index: _,
            hash: _,
        }) => {
            report(Fact::Internal)?;
            report(ROOT)
        }
        Body::LeaseExpiries(LeaseExpiries { term: _, leases: _ }) => {
            report(Fact::Internal)?;
            report(Fact::Level(RECORDED_LEASE_EXPIRY))?;
            report(ROOT)
        }
        Body::MemberUpdate(update) => {
            let MemberUpdate {
                id: _,
                name: _,
                client_url: _,
                peer_url,
                incarnation: _,
                feature_level: _,
                wanted_role: _,
                witness,
            } = update;
            report(Fact::Internal)?;
            report(Fact::Level(of_witness(*witness)))?;
            report(Fact::Level(of_role(update.wanted_role())))?;
            report(Fact::Level(peer_url.as_deref().map_or(FIRST, of_peer_url)))?;
            report(ROOT)
        }
        Body::Auth(command) => of_auth(command, report),
    }
}

fn of_put<'a, E>(put: &'a Put, report: &mut impl FnMut(Fact<'a>) -> Result<(), E>) -> Result<(), E> {
    let Put {
        key,
        value: _,
        conditions,
        lease,
        ttl_ms: _,
        want_prev,
        keep_value,
        keep_lease,
        compressed,
    } = put;
    report(Fact::Grows)?;
    report(Fact::Level(if *compressed { COMPRESSED_VALUES } else { FIRST }))?;
    // These need no read permission. They reveal only that the key exists, as every put does.
    report(Fact::Level(extended_if(*keep_value || *keep_lease)))?;
    report(write(Span::key(key)))?;
    if *lease != 0 {
        report(Fact::Needs(Need::Lease(PermissionType::Write, *lease)))?;
    }
    of_implied_read(key, conditions.as_ref(), *want_prev, report)
}

/// Conditions and `prev` reveal data, so they require read permission.
fn of_implied_read<'a, E>(
    key: &'a [u8],
    conditions: Option<&Conditions>,
    want_prev: bool,
    report: &mut impl FnMut(Fact<'a>) -> Result<(), E>,
) -> Result<(), E> {
    match conditions {
        None if !want_prev => Ok(()),
        None
        | Some(Conditions {
            if_match_any: _,
            if_match: _,
            if_none_match_any: _,
            if_none_match: _,
            if_match_never: _,
        }) => report(read(Span::key(key))),
    }
}

fn of_delete_range<'a, E>(delete: &'a DeleteRange, report: &mut impl FnMut(Fact<'a>) -> Result<(), E>) -> Result<(), E> {
    let DeleteRange {
        span: span @ KeySpan { start: _, end: _ },
        max_keys: _,
        want_prev,
        max_response_bytes,
    } = delete;
    report(Fact::Level(extended_if(*want_prev || *max_response_bytes != 0)))?;
    report(write(span.into()))?;
    if *want_prev {
        report(read(span.into()))?;
    }
    Ok(())
}

fn of_txn<'a, E>(txn: &'a Txn, report: &mut impl FnMut(Fact<'a>) -> Result<(), E>) -> Result<(), E> {
    let Txn {
        compare,
        then,
        or_else,
        max_response_bytes: _,
        max_keys: _,
    } = txn;
    compare.iter().try_for_each(|compare| of_compare(compare, report))?;
    // Both branches count, so that the facts do not depend on the comparisons.
    then.iter().chain(or_else).try_for_each(|op| of_op(op, report))
}

fn of_compare<'a, E>(compare: &'a Compare, report: &mut impl FnMut(Fact<'a>) -> Result<(), E>) -> Result<(), E> {
    let Compare {
        key,
        target: _,
        op: _,
        number: _,
        value: _,
        span,
        is_negative,
    } = compare;
    let target = match compare.target() {
        CompareTarget::Value
        | CompareTarget::Version
        | CompareTarget::CreateRevision
        | CompareTarget::ModRevision
        | CompareTarget::Lease => FIRST,
    };
    let op = match compare.op() {
        CompareOp::Equal | CompareOp::NotEqual | CompareOp::Less | CompareOp::Greater => FIRST,
    };
    report(Fact::Level(target.max(op).max(extended_if(span.is_some() || *is_negative))))?;
    report(read(span.as_ref().map_or_else(|| Span::key(key), Span::from)))
}

fn of_op<'a, E>(op: &'a TxnOp, report: &mut impl FnMut(Fact<'a>) -> Result<(), E>) -> Result<(), E> {
    match &op.body {
        None => Ok(()),
        Some(TxnOpBody::Put(put)) => {
            // Transactions return previous key-values since level 2.
            report(Fact::Level(extended_if(put.want_prev)))?;
            of_put(put, report)
        }
        Some(TxnOpBody::Delete(delete)) => of_delete_range(delete, report),
        Some(TxnOpBody::Txn(txn)) => {
            report(Fact::Level(EXTENDED_OPERATIONS))?;
            of_txn(txn, report)
        }
        Some(TxnOpBody::Get(TxnGet {
            span,
            limit: _,
            descending: _,
            keys_only: _,
            count_only: _,
            single: _,
            is_unlimited,
            sort_by,
            filter,
            revision,
        })) => {
            let is_extended = *is_unlimited || *sort_by != SortBy::Key as i32 || filter.is_some() || revision.is_some();
            report(Fact::Level(extended_if(is_extended)))?;
            report(read(span.into()))
        }
    }
}

/// Auth commands do not count as growth: they are small, and an operator must be able to log in to free space.
fn of_auth<'a, E>(command: &'a AuthCommand, report: &mut impl FnMut(Fact<'a>) -> Result<(), E>) -> Result<(), E> {
    let AuthCommand { change } = command;
    let root = Need::Role(BuiltIn::Root);
    let (level, need) = match change {
        None | Some(AuthChange::Enable(_)) => (USERS, root),
        Some(AuthChange::PutUser(PutUser {
            name: _,
            roles: None | Some(RoleNames { names: _ }),
            certificate: _,
            must_exist: _,
            conditions: _,
            password: _,
            bcrypt,
        })) => (of_bcrypt(bcrypt), root),
        Some(AuthChange::PutRole(PutRole {
            name: _,
            permissions,
            conditions: _,
        })) => (permissions.iter().map(of_permission).fold(USERS, u32::max), root),
        Some(AuthChange::DeleteUser(delete) | AuthChange::DeleteRole(delete)) => {
            let DeleteNamed { name: _, conditions: _ } = delete;
            (USERS, root)
        }
        Some(AuthChange::CreateToken(CreateToken {
            user,
            hash: _,
            label: _,
            ttl_ms: _,
            is_login: _,
            is_renewed: _,
        })) => (USERS, Need::Account(user)),
        Some(AuthChange::ChangePassword(ChangePassword {
            user,
            old: _,
            password: _,
            bcrypt,
        })) => (of_bcrypt(bcrypt), Need::Account(user)),
        Some(AuthChange::AddBcrypt(AddBcrypt {
            user,
            password: _,
            bcrypt: _,
        })) => (BCRYPT_HASHES, Need::Account(user)),
        Some(AuthChange::DeleteToken(id) | AuthChange::RenewToken(id)) => (USERS, Need::Token(*id)),
        Some(AuthChange::EndTokens(_) | AuthChange::Found(_)) => {
            report(Fact::Internal)?;
            (USERS, root)
        }
    };
    report(Fact::Needs(need))?;
    report(Fact::Level(level))
}

fn of_bcrypt(hash: &str) -> u32 {
    if hash.is_empty() { USERS } else { BCRYPT_HASHES }
}

fn of_permission(permission @ Permission { access: _, span: _ }: &Permission) -> u32 {
    match permission.access() {
        PermissionType::Read | PermissionType::Write | PermissionType::ReadWrite => USERS,
    }
}

/// Returns the lowest level that supports a membership change.
pub(crate) fn level_of_change(change: &MembershipChange) -> u32 {
    let MembershipChange {
        proposer: _,
        boot: _,
        seq: _,
        add,
        promote: _,
        remove: _,
        replaces: _,
        feature_level: _,
    } = change;
    let levels = add.iter().map(|member| {
        let MemberRecord {
            id: _,
            name: _,
            peer_url,
            client_url: _,
            incarnation: _,
            wanted_role: _,
            replaces: _,
            feature_level: _,
            bound_by_url: _,
            witness,
        } = member;
        of_role(member.wanted_role()).max(of_peer_url(peer_url)).max(of_witness(*witness))
    });
    levels.fold(FIRST, u32::max)
}

fn read(span: Span<'_>) -> Fact<'_> {
    Fact::Needs(Need::Keys(PermissionType::Read, span))
}

fn write(span: Span<'_>) -> Fact<'_> {
    Fact::Needs(Need::Keys(PermissionType::Write, span))
}

fn extended_if(is_used: bool) -> u32 {
    if is_used { EXTENDED_OPERATIONS } else { FIRST }
}

fn of_role(role: MemberRole) -> u32 {
    match role {
        MemberRole::Voter | MemberRole::Learner => FIRST,
    }
}

fn of_peer_url(url: &str) -> u32 {
    if url.starts_with("https:") { TLS_PEERS } else { FIRST }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_level_depends_on_its_fields() {
        let update = |peer_url: &str| Command {
            body: Some(Body::MemberUpdate(MemberUpdate {
                id: 1,
                peer_url: Some(peer_url.to_owned()),
                ..MemberUpdate::default()
            })),
            ..Command::default()
        };
        assert_eq!(level(&update("http://a:3380")), FIRST);
        assert_eq!(level(&update("https://a:3380")), TLS_PEERS);
        assert_eq!(level(&Command::default()), FIRST);
        let put = |keep_value| Command {
            body: Some(Body::Put(Put {
                keep_value,
                ..Put::default()
            })),
            ..Command::default()
        };
        assert_eq!((level(&put(false)), level(&put(true))), (FIRST, EXTENDED_OPERATIONS));
        let change = |peer_url: &str| MembershipChange {
            add: vec![MemberRecord {
                peer_url: peer_url.to_owned(),
                ..MemberRecord::default()
            }],
            ..MembershipChange::default()
        };
        assert_eq!(level_of_change(&change("http://a:3380")), FIRST);
        assert_eq!(level_of_change(&change("https://a:3380")), TLS_PEERS);
    }

    #[test]
    fn commands_declare_growth_and_internal_use() {
        let txn = |op| Txn {
            or_else: vec![TxnOp { body: Some(op) }],
            ..Txn::default()
        };
        let auth = |change| Body::Auth(AuthCommand { change: Some(change) });
        for (body, expected) in [
            (Body::Put(Put::default()), (true, false)),
            (Body::LeaseGrant(LeaseGrant::default()), (true, false)),
            (Body::Txn(txn(TxnOpBody::Txn(txn(TxnOpBody::Put(Put::default()))))), (true, false)),
            (Body::Txn(txn(TxnOpBody::Delete(DeleteRange::default()))), (false, false)),
            (Body::Txn(Txn::default()), (false, false)),
            (Body::RevisionJump(RevisionJump::default()), (false, false)),
            (auth(AuthChange::DeleteToken(1)), (false, false)),
            (auth(AuthChange::EndTokens(Default::default())), (false, true)),
            (Body::Compact(Compact::default()), (false, true)),
            (Body::MemberUpdate(MemberUpdate::default()), (false, true)),
        ] {
            assert_eq!((grows(&body), is_internal(&body)), expected, "{body:?}");
        }
    }
}

//! Feature levels, which let members of two releases form one cluster.
//!
//! *Invariants*
//! - An entry carries the lowest level that its commands need, which never exceeds the cluster's level.
//! - The cluster's level is replicated, is the lowest level that a member advertises, and never decreases. Until the last member is
//!   upgraded, older members can apply every entry and a rollback is possible.
//! - The effect of a command may depend on the cluster's level, but never on the build. A replayed entry therefore keeps its meaning.
//! - Snapshots and data directories have the level of their state. A build rejects levels above its own.

use prost::Message;

use super::command::{
    Body, Command, Compact, Compare, CompareOp, CompareTarget, Conditions, Delete, DeleteRange, Evict, HashReport, Idempotency, KeySpan,
    Leap, LeaseExpire, LeaseGrant, LeaseRevoke, MemberRecord, MemberRole, MemberUpdate, MembershipChange, Put, SortBy, Txn, TxnGet, TxnOp,
    TxnOpBody,
};

/// The level of the first release.
pub const FIRST: u32 = 1;
/// Adds authentication, peer TLS and the commands of the etcd API.
pub const SECOND: u32 = 2;

/// Adds derived tokens and per-user shares of the idempotency table. Changes the effect of commands, but not their format.
pub const THIRD: u32 = 3;
/// Older members cannot connect to `https` peer URLs.
const TLS_PEERS: u32 = SECOND;
/// Commands carry their caller.
const USERS: u32 = SECOND;

/// A command needs a higher level than the cluster has. It was not proposed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "this request needs feature level {needed} and the cluster has {cluster}: upgrade every member (see own_feature_level in GET \
     /status), and remove cluster.feature_level where it is set"
)]
pub struct NotYet {
    /// The required level.
    pub needed: u32,
    /// The cluster's level.
    pub cluster: u32,
}

/// Returns `needed` if the cluster has reached that level.
///
/// # Errors
/// The cluster's level is lower.
pub fn admit(needed: u32, cluster: u32) -> Result<u32, NotYet> {
    if needed > cluster {
        Err(NotYet { needed, cluster })
    } else {
        Ok(needed)
    }
}

fn highest(levels: impl Iterator<Item = u32>) -> u32 {
    levels.fold(FIRST, u32::max)
}

fn second_if(is_used: bool) -> u32 {
    if is_used { SECOND } else { FIRST }
}

/// Returns the lowest level that supports the command. The patterns name every field, so a new field cannot be overlooked. A field that
/// affects the result needs a new level whenever it is not at its default.
pub fn of_command(command: &Command) -> u32 {
    let Command {
        seq: _,
        idempotency,
        caller,
        body,
    } = command;
    let caller = if caller.is_some() { USERS } else { FIRST };
    let idempotency = idempotency.as_ref().map_or(FIRST, |idempotency| {
        let Idempotency {
            key: _,
            fingerprint: _,
            max_entries: _,
            max_bytes: _,
        } = idempotency;
        FIRST
    });
    idempotency.max(caller).max(body.as_ref().map_or(FIRST, of_body))
}

fn of_body(body: &Body) -> u32 {
    match body {
        Body::Put(put) => of_put(put),
        Body::Delete(Delete {
            key: _,
            conditions,
            want_prev: _,
        }) => conditions.as_ref().map_or(FIRST, of_conditions),
        Body::DeleteRange(delete) => of_delete_range(delete),
        Body::Txn(txn) => of_txn(txn),
        Body::LeaseGrant(LeaseGrant { ttl_ms: _, id: _ }) => FIRST,
        Body::LeaseRevoke(LeaseRevoke { id: _ }) => FIRST,
        Body::LeaseExpire(LeaseExpire { id: _, term: _ }) => FIRST,
        Body::Compact(Compact { revision: _ }) => FIRST,
        Body::Evict(Evict { up_to_stamp: _, term: _ }) => FIRST,
        Body::MemberUpdate(update) => {
            let MemberUpdate {
                id: _,
                name: _,
                client_url: _,
                peer_url,
                incarnation: _,
                feature_level: _,
                wanted_role: _,
            } = update;
            of_role(update.wanted_role()).max(peer_url.as_deref().map_or(FIRST, of_peer_url))
        }
        Body::HashReport(HashReport {
            member: _,
            index: _,
            hash: _,
        }) => FIRST,
        // All fields exist since that level.
        Body::Auth(_) => USERS,
        Body::Leap(Leap { revision: _ }) => SECOND,
    }
}

fn of_put(put: &Put) -> u32 {
    let Put {
        key: _,
        value: _,
        conditions,
        lease: _,
        ttl_ms: _,
        want_prev: _,
        keep_value,
        keep_lease,
    } = put;
    conditions
        .as_ref()
        .map_or(FIRST, of_conditions)
        .max(second_if(*keep_value || *keep_lease))
}

fn of_conditions(conditions: &Conditions) -> u32 {
    let Conditions {
        if_match_any: _,
        if_match: _,
        if_none_match_any: _,
        if_none_match: _,
        if_match_never: _,
    } = conditions;
    FIRST
}

fn of_delete_range(delete: &DeleteRange) -> u32 {
    let DeleteRange {
        span: KeySpan { start: _, end: _ },
        max_keys: _,
        want_prev,
        max_answer_bytes,
    } = delete;
    second_if(*want_prev || *max_answer_bytes != 0)
}

fn of_txn(txn: &Txn) -> u32 {
    let Txn {
        compare,
        then,
        or_else,
        max_answer_bytes: _,
        max_keys: _,
    } = txn;
    highest(compare.iter().map(of_compare)).max(highest(then.iter().chain(or_else).map(of_op)))
}

fn of_compare(compare: &Compare) -> u32 {
    let Compare {
        key: _,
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
    target.max(op).max(second_if(span.is_some() || *is_negative))
}

fn of_op(op: &TxnOp) -> u32 {
    match &op.body {
        None => FIRST,
        // Transactions return previous key-values since level 2.
        Some(TxnOpBody::Put(put)) => of_put(put).max(second_if(put.want_prev)),
        Some(TxnOpBody::Delete(delete)) => of_delete_range(delete),
        Some(TxnOpBody::Get(get)) => {
            let TxnGet {
                span: KeySpan { start: _, end: _ },
                limit: _,
                descending: _,
                keys_only: _,
                count_only: _,
                single: _,
                is_unlimited,
                sort_by,
                filter,
                revision,
            } = get;
            second_if(*is_unlimited || *sort_by != SortBy::Key as i32 || filter.is_some() || revision.is_some())
        }
        Some(TxnOpBody::Txn(txn)) => of_txn(txn).max(SECOND),
    }
}

fn of_role(role: MemberRole) -> u32 {
    match role {
        MemberRole::Voter | MemberRole::Learner => FIRST,
    }
}

fn of_peer_url(url: &str) -> u32 {
    if url.starts_with("https:") { TLS_PEERS } else { FIRST }
}

/// Returns the lowest level that supports a membership change.
pub fn of_change(change: &MembershipChange) -> u32 {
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
    highest(add.iter().map(|member| {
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
        } = member;
        of_role(member.wanted_role()).max(of_peer_url(peer_url))
    }))
}

/// Returns whether `message` accounts for all of `bytes`. The decoder skips unknown fields, which makes the message shorter than its input.
/// This detects a field that was added without a feature level.
pub(in crate::state) fn is_whole(message: &impl Message, bytes: &[u8]) -> bool {
    message.encoded_len() == bytes.len()
}

/// Decodes a table record. Returns `None` if it is corrupted or has unknown fields.
pub(in crate::state) fn decode_whole<M: Message + Default>(bytes: &[u8]) -> Option<M> {
    M::decode(bytes).ok().filter(|message| is_whole(message, bytes))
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
        assert_eq!(of_command(&update("http://a:3380")), FIRST);
        assert_eq!(of_command(&update("https://a:3380")), TLS_PEERS);
        assert_eq!(of_command(&Command::default()), FIRST);
        let put = |keep_value| Command {
            body: Some(Body::Put(Put {
                keep_value,
                ..Put::default()
            })),
            ..Command::default()
        };
        assert_eq!((of_command(&put(false)), of_command(&put(true))), (FIRST, SECOND));
        let change = |peer_url: &str| MembershipChange {
            add: vec![MemberRecord {
                peer_url: peer_url.to_owned(),
                ..MemberRecord::default()
            }],
            ..MembershipChange::default()
        };
        assert_eq!(of_change(&change("http://a:3380")), FIRST);
        assert_eq!(of_change(&change("https://a:3380")), TLS_PEERS);
    }

    #[test]
    fn error_names_the_required_and_the_current_level() {
        assert_eq!(admit(1, 1), Ok(1));
        let refused = admit(2, 1).unwrap_err().to_string();
        assert!(refused.contains("needs feature level 2 and the cluster has 1"), "{refused}");
    }

    #[test]
    fn unknown_fields_are_rejected() {
        let known = Put {
            key: "k".into(),
            ..Put::default()
        };
        let mut bytes = known.encode_to_vec();
        assert_eq!(decode_whole(&bytes), Some(known));
        prost::encoding::uint64::encode(99, &7, &mut bytes);
        assert!(Put::decode(&bytes[..]).is_ok());
        assert_eq!(decode_whole::<Put>(&bytes), None);
    }
}

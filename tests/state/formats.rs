//! Pins the replicated bytes of released feature levels. Members of different releases must encode equal states identically, because
//! they compare digests and because record sizes determine whether the idempotency table is full.
//!
//! The files in `formats/` are the output of the release that had level 2. They must never change.

use metcd_core::state::auth::command::{AuthChange, AuthCommand, CallerId, CreateToken, PutUser};
use metcd_core::state::command::{
    Body, Command, Compact, Conditions, Delete, DeleteRange, KeySpan, LeaseGrant, LeaseRevoke, Put, TxnGet, TxnOpBody,
};
use metcd_storage::snapshot::SnapshotWriter;

use super::support::*;

/// Applies a command with an idempotency key. The low-water mark stays at 1, so the session retains every result.
fn apply(node: &mut Node, caller: Option<CallerId>, body: Body) {
    let has_key = !matches!(body, Body::Auth(_));
    let command = Command {
        idempotency: has_key.then(|| idempotency(&format!("k{}", node.seq), b"request", 100)),
        caller,
        ..command(node.seq, body)
    };
    node.seq += 1;
    node.apply(&payload(1, 1, 1, vec![command]));
}

fn put_with(key: &[u8], edit: impl FnOnce(&mut Put)) -> Put {
    let mut put = put(key, b"v");
    edit(&mut put);
    put
}

fn delete_range(key: &[u8], want_prev: bool) -> DeleteRange {
    DeleteRange {
        span: KeySpan::single(key),
        want_prev,
        ..DeleteRange::default()
    }
}

/// Returns a state with every kind of result that level 1 stores.
fn with_basic_results(level: u32) -> Node {
    let mut node = Node::at_level(level);
    let get = TxnOpBody::Get(TxnGet {
        span: KeySpan::prefix(b""),
        limit: 1,
        ..TxnGet::default()
    });
    let absent = Conditions {
        if_none_match_any: true,
        ..Conditions::default()
    };
    for body in [
        Body::Put(put(b"a", b"1")),
        Body::Put(put_with(b"a", |put| put.want_prev = true)),
        Body::Put(put_with(b"a", |put| put.conditions = Some(absent))),
        Body::Put(put_with(b"b", |put| put.ttl_ms = 5000)),
        Body::LeaseGrant(LeaseGrant { ttl_ms: 9000, id: 7 }),
        Body::Put(put_with(b"c", |put| put.lease = 7)),
        Body::LeaseRevoke(LeaseRevoke { id: 7 }),
        Body::LeaseRevoke(LeaseRevoke { id: 7 }),
        Body::Txn(txn_with([get.clone()])),
        Body::Txn(txn_with([
            TxnOpBody::Put(put(b"d", b"1")),
            get,
            TxnOpBody::Delete(delete_range(b"a", false)),
        ])),
        Body::Delete(Delete {
            key: "d".into(),
            conditions: None,
            want_prev: true,
        }),
        delete(b"d"),
        delete_prefix(b"x"),
        Body::Compact(Compact { revision: 3 }),
    ] {
        apply(&mut node, None, body);
    }
    node
}

/// Returns one line per record, and the digest of the snapshot file.
fn dump(node: &Node) -> String {
    let mut lines = Vec::new();
    for record in node.records() {
        lines.push(format!(
            "{:?} \"{}\" \"{}\"\n",
            record.table,
            record.key.escape_ascii(),
            record.value.escape_ascii()
        ));
    }
    let (mut writer, mut digest) = (SnapshotWriter::new(node.state.snapshot_view()), blake3::Hasher::new());
    while let Some(chunk) = writer.next_chunk().unwrap() {
        digest.update(&chunk);
    }
    format!("{}snapshot {}\n", lines.concat(), digest.finalize())
}

#[test]
fn bytes_of_level_1_are_unchanged() {
    let found = dump(&with_basic_results(1));
    assert!(found == include_str!("formats/level-1.txt"), "found:\n{found}");
}

#[test]
fn bytes_of_level_2_are_unchanged() {
    let mut node = with_basic_results(2);
    let auth = |change| Body::Auth(AuthCommand { change: Some(change) });
    let root = PutUser {
        name: "root".into(),
        roles: Some(role_names(&["root"])),
        password: Some("hash".into()),
        ..PutUser::default()
    };
    let token = |ttl_ms, is_login| {
        auth(AuthChange::CreateToken(CreateToken {
            user: "root".into(),
            hash: "hash".into(),
            ttl_ms,
            is_login,
            ..CreateToken::default()
        }))
    };
    let caller = |token| Some(caller_id(1, token));
    apply(&mut node, None, auth(AuthChange::PutUser(root)));
    apply(&mut node, None, auth(AuthChange::Enable(true)));
    apply(&mut node, caller(1), token(60_000, true));
    let nested = txn_with([
        TxnOpBody::Put(put_with(b"e", |put| put.want_prev = true)),
        TxnOpBody::Delete(delete_range(b"b", true)),
    ]);
    for body in [
        token(0, false),
        Body::LeaseGrant(LeaseGrant { ttl_ms: 9000, id: 0 }),
        Body::Put(put(b"e", b"1")),
        Body::Txn(txn_with([TxnOpBody::Txn(nested)])),
        Body::DeleteRange(delete_range(b"e", true)),
    ] {
        apply(&mut node, caller(2), body);
    }
    let found = dump(&node);
    assert!(found == include_str!("formats/level-2.txt"), "found:\n{found}");
}

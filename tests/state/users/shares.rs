//! Per-user accounting of idempotency records and leases.

use metcd_core::state::command::{Idempotency, LeaseExpire, LeaseRevoke};

use super::*;

fn add_user(node: &mut Node, name: &str, roles: &[&str]) -> CallerId {
    done(&run_as(node, ROOT, put_user(name, roles)));
    let token = done(&run_as(node, ROOT, create_token(name))).token;
    // Each user has one token, so the IDs are equal.
    caller_id(token, token)
}

/// Sends commands with new idempotency keys until one is rejected. Returns the number of accepted commands.
fn fill(node: &mut Node, caller: CallerId, max_entries: u64, max_bytes: u64) -> usize {
    let is_accepted = |_: &u32| {
        let seq = node.seq;
        node.seq += 1;
        let command = Command {
            caller: Some(caller),
            idempotency: Some(Idempotency {
                max_bytes,
                ..idempotency(&format!("{seq:08}"), b"request", max_entries)
            }),
            ..command(seq, Body::Txn(Txn::default()))
        };
        let result = node.apply(&payload(1, 1, seq, vec![command])).remove(0).result;
        assert!(matches!(result, Ok(_) | Err(CommandError::IdempotencyTableFull)), "{result:?}");
        result.is_ok()
    };
    (0..1000).take_while(is_accepted).count()
}

#[test]
fn idempotency_table_is_divided_among_users_from_level_3() {
    for (level, expected) in [(2, [200, 0, 0, 0, 0]), (3, [16, 184, 50, 50, 50])] {
        let mut node = guarded_at(level);
        let local = CallerId {
            is_local: true,
            ..CallerId::default()
        };
        let callers = [
            add_user(&mut node, "guest", &[]),
            ALICE,
            add_user(&mut node, "bob", &["app"]),
            ROOT,
            local,
        ];
        for _ in 0..2 {
            assert_eq!(callers.map(|caller| fill(&mut node, caller, 200, 0)), expected, "level {level}");
            node.state = State::open(node.store.clone()).unwrap();
            assert_eq!(callers.map(|caller| fill(&mut node, caller, 200, 0)), [0; 5], "after a restart");
            node.run(Body::Evict(evict_up_to(u64::MAX, TERM)));
        }
    }
}

#[test]
fn size_limit_of_the_idempotency_table_is_divided_too() {
    let mut node = guarded_at(3);
    let callers = [ALICE, add_user(&mut node, "bob", &["app"]), ROOT];
    // Each record takes 30 bytes with its key.
    assert_eq!(callers.map(|caller| fill(&mut node, caller, 10_000, 3000)), [100, 25, 25]);
}

#[test]
fn lease_count_follows_grants_revocations_expiry_and_restarts() {
    let mut node = guarded_at(3);
    for id in [0, 7, 7, 8] {
        run_as(&mut node, ALICE, Body::LeaseGrant(LeaseGrant { ttl_ms: 1000, id }));
    }
    assert!(created(&run_as(&mut node, ALICE, Body::Put(put_with_ttl(b"a/1", b"", 1000)))));
    assert_eq!([ALICE, ROOT].map(|caller| node.reader().leases_of(caller.user)), [3, 0]);
    node.state = State::open(node.store.clone()).unwrap();
    run_as(&mut node, ALICE, delete(b"a/1"));
    run_as(&mut node, ROOT, Body::LeaseRevoke(LeaseRevoke { id: 7 }));
    node.run(Body::LeaseExpire(LeaseExpire { id: 8, term: TERM }));
    assert_eq!(node.reader().leases_of(ALICE.user), 1);
}

#[test]
fn rule_14_a_retry_after_auth_disable_returns_the_first_result_from_level_3() {
    for (level, is_replayed) in [(2, false), (3, true)] {
        let mut node = guarded_at(level);
        let attempt = |node: &mut Node, fingerprint: &'static [u8]| {
            let seq = node.seq;
            node.seq += 1;
            let command = Command {
                caller: Some(ALICE),
                idempotency: Some(idempotency("retried", fingerprint, 100)),
                ..command(seq, Body::Txn(Txn::default()))
            };
            node.apply(&payload(1, 1, seq, vec![command])).remove(0).replayed
        };
        assert!(!attempt(&mut node, b"request"));
        done(&run_as(
            &mut node,
            ROOT,
            Body::Auth(AuthCommand {
                change: Some(AuthChange::Enable(false)),
            }),
        ));
        assert_eq!(attempt(&mut node, b"request"), is_replayed, "level {level}");
        assert!(!attempt(&mut node, b"another request"));
    }
}

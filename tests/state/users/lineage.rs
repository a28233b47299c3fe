//! Derived tokens expire and are revoked with the credentials that created them.

use super::*;

fn alice_with(token: u64) -> CallerId {
    CallerId { token, ..ALICE }
}

fn issue(node: &mut Node, caller: CallerId, body: Body) -> u64 {
    done(&run_as(node, caller, body)).token
}

fn token_ids(node: &Node) -> Vec<u64> {
    node.reader().tokens(None).iter().map(|token| token.id).collect()
}

fn expiry(node: &Node, id: u64) -> u64 {
    node.reader().tokens(None).iter().find(|token| token.id == id).unwrap().ends_ms
}

fn new_password(node: &mut Node, user: &str) -> u64 {
    done(&run_as(node, ROOT, set_password(user, "one")));
    node.reader().password_of(user).unwrap().id
}

#[test]
fn every_way_to_end_a_login_revokes_its_descendants_from_level_3() {
    let ends: [fn(u64) -> Body; 5] = [
        |login| auth(AuthChange::DeleteToken(login)),
        |_| auth(AuthChange::EndTokens(u64::MAX)),
        |_| auth(AuthChange::Enable(false)),
        |_| set_password("alice", "two"),
        |_| set_password("alice", ""),
    ];
    for end in ends {
        for level in [2, 3] {
            let mut node = guarded_at(level);
            let password = new_password(&mut node, "alice");
            let session = issue(&mut node, alice_with(password), login("alice", false));
            let child = issue(&mut node, alice_with(session), create_token("alice"));
            let grandchild = issue(&mut node, alice_with(child), create_token("alice"));
            node.state = State::open(node.store.clone()).unwrap();
            done(&run_as(&mut node, ROOT, end(session)));
            let survivors = if level == 2 { vec![1, 2, child, grandchild] } else { vec![1, 2] };
            assert_eq!(token_ids(&node), survivors, "level {level}: {:?}", end(session));
        }
    }
}

#[test]
fn deleting_an_administrator_revokes_the_tokens_issued_with_its_password() {
    let mut node = guarded_at(3);
    done(&run_as(&mut node, ROOT, put_user("alice", &["root"])));
    let password = new_password(&mut node, "alice");
    let derived = issue(&mut node, alice_with(password), create_token("root"));
    issue(&mut node, CallerId { token: derived, ..ROOT }, create_token("root"));
    let independent = issue(&mut node, ALICE, create_token("root"));
    let delete = named("alice");
    done(&run_as(&mut node, ROOT, auth(AuthChange::DeleteUser(delete))));
    assert_eq!(token_ids(&node), [1, independent]);
}

#[test]
fn revocation_that_would_cascade_to_the_last_administrator_token_is_rejected() {
    let mut node = guarded_at(3);
    let password = CallerId {
        token: new_password(&mut node, "root"),
        ..ROOT
    };
    let derived = issue(&mut node, password, create_token("root"));
    done(&run_as(&mut node, ROOT, auth(AuthChange::DeleteToken(1))));
    assert_eq!(
        *refused(&run_as(&mut node, password, set_password("root", ""))),
        AuthError::LastAdmin
    );
    assert_eq!(token_ids(&node), [2, derived]);
}

#[test]
fn caller_is_ignored_while_authentication_is_disabled() {
    let mut node = guarded_at(3);
    let session = issue(&mut node, ALICE, login("alice", false));
    done(&run_as(&mut node, ROOT, auth(AuthChange::Enable(false))));
    let token = issue(&mut node, alice_with(session), create_token("alice"));
    assert_eq!(expiry(&node, token), 0);
}

#[test]
fn renewal_does_not_extend_a_login_beyond_its_parent() {
    let mut node = guarded_at(3);
    let parent = issue(&mut node, ALICE, login("alice", false));
    let child = issue(&mut node, alice_with(parent), login("alice", true));
    assert_eq!(expiry(&node, child), expiry(&node, parent));
    node.time_ms += 400_000;
    assert_eq!(issue(&mut node, alice_with(child), auth(AuthChange::RenewToken(child))), child);
    assert_eq!(expiry(&node, child), expiry(&node, parent));
}

#[test]
fn token_limit_never_evicts_an_ancestor_of_the_new_token() {
    let mut node = guarded_at(3);
    let mut last = ALICE.token;
    for _ in 1..1000 {
        last = issue(&mut node, alice_with(last), login("alice", false));
    }
    let full = run_as(&mut node, alice_with(last), create_token("alice"));
    assert!(matches!(refused(&full), AuthError::Invalid(_)));
    // An unrelated login evicts the oldest login, and the whole chain with it.
    let unrelated = issue(&mut node, ALICE, login("alice", false));
    assert_eq!(token_ids(&node), [1, 2, unrelated]);
}

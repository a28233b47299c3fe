//! The bcrypt hash of a user always belongs to the current password.

use metcd_core::state::auth::Password;
use metcd_core::state::auth::command::AddBcrypt;

use super::*;

fn hash(filler: char) -> String {
    format!("$2a$10${}", filler.to_string().repeat(53))
}

fn set_both(password: &str, bcrypt: String) -> Body {
    auth(AuthChange::PutUser(PutUser {
        name: "alice".to_owned(),
        password: Some(password.to_owned()),
        bcrypt,
        ..PutUser::default()
    }))
}

fn add(user: &str, password: u64, filler: char) -> Body {
    auth(AuthChange::AddBcrypt(AddBcrypt {
        user: user.to_owned(),
        password,
        bcrypt: hash(filler),
    }))
}

fn change(old: u64, bcrypt: String) -> Body {
    auth(AuthChange::ChangePassword(ChangePassword {
        user: "alice".to_owned(),
        old,
        password: "changed".to_owned(),
        bcrypt,
    }))
}

fn exported(node: &Node) -> Password {
    node.state.snapshot_view().accounts().users.remove(0).password
}

#[test]
fn password_change_replaces_or_removes_the_bcrypt_hash() {
    let mut node = guarded();
    done(&run_as(&mut node, ROOT, set_both("one", hash('a'))));
    done(&run_as(&mut node, ROOT, put_user("alice", &[])));
    assert!(exported(&node) == Password::Bcrypt(hash('a')));
    let id = node.reader().password_of("alice").unwrap().id;
    done(&run_as(&mut node, ALICE, change(id, hash('b'))));
    assert!(exported(&node) == Password::Bcrypt(hash('b')));
    done(&run_as(&mut node, ROOT, set_password("alice", "two")));
    assert!(exported(&node) == Password::Other);
    done(&run_as(&mut node, ROOT, set_both("three", hash('c'))));
    done(&run_as(&mut node, ROOT, set_password("alice", "")));
    assert!(exported(&node) == Password::None);
}

#[test]
fn added_hash_needs_the_current_password_and_keeps_the_logins() {
    let mut node = guarded();
    assert_eq!(
        *refused(&run_as(&mut node, ALICE, add("alice", 0, 'a'))),
        AuthError::WrongCredentials
    );
    done(&run_as(&mut node, ROOT, set_password("root", "root")));
    done(&run_as(&mut node, ROOT, set_password("alice", "one")));
    let [id, of_root] = ["alice", "root"].map(|user| node.reader().password_of(user).unwrap().id);
    assert!(matches!(
        refused(&run_as(&mut node, ALICE, add("root", of_root, 'a'))),
        AuthError::Denied(_)
    ));
    assert_eq!(
        *refused(&run_as(&mut node, ALICE, add("alice", id + 1, 'a'))),
        AuthError::WrongCredentials
    );
    let before = done(&run_as(&mut node, CallerId { token: id, ..ALICE }, login("alice", false)));
    for filler in ['a', 'b'] {
        assert_eq!(done(&run_as(&mut node, ALICE, add("alice", id, filler))).revision, before.revision);
        assert!(node.state.take_account_changes().is_empty());
        assert!(exported(&node) == Password::Bcrypt(hash('a')));
    }
    assert!(node.reader().token_ttl(before.token).is_some());
    let known = State::open(node.store.clone()).unwrap().reader().password_of("alice").unwrap();
    assert_eq!((known.id, known.hash.as_str(), known.has_bcrypt), (id, "one", true));
}

#[test]
fn only_commands_with_a_bcrypt_hash_need_level_3() {
    let level = |body| facts::level(&command(1, body));
    assert_eq!(
        [set_both("one", hash('a')), change(1, hash('a')), add("alice", 1, 'a')].map(level),
        [3; 3]
    );
    assert_eq!([set_both("one", String::new()), change(1, String::new())].map(level), [2; 2]);
}

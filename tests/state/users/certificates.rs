//! Callers that a client certificate authenticates.

use super::*;

fn set_certificate(user: &str, certificate: bool) -> Body {
    auth(AuthChange::PutUser(PutUser {
        name: user.to_owned(),
        certificate: Some(certificate),
        ..PutUser::default()
    }))
}

fn identify(node: &Node, user: &str) -> Result<CallerId, CommandError> {
    node.reader().authorize(Some(&Credentials::certificate(user)), |_| Ok(()))
}

#[test]
fn certificate_needs_the_attribute_of_its_user_at_the_index_of_the_command() {
    let mut node = guarded();
    for user in ["alice", "unknown"] {
        assert_eq!(identify(&node, user), Err(AuthError::NoCertificateUser.into()), "{user}");
    }
    done(&run_as(&mut node, ROOT, set_certificate("alice", true)));
    let alice = identify(&node, "alice").unwrap();
    assert!(created(&run_as(&mut node, alice, Body::Put(put(b"a/1", b"v")))));
    assert!(matches!(
        refused(&run_as(&mut node, alice, Body::Put(put(b"b", b"v")))),
        AuthError::Denied(_)
    ));
    // The attribute is removed while a command is in flight.
    done(&run_as(&mut node, ROOT, set_certificate("alice", false)));
    assert_eq!(
        *refused(&run_as(&mut node, alice, Body::Put(put(b"a/2", b"v")))),
        AuthError::WrongCredentials
    );
}

#[test]
fn command_of_a_certificate_needs_level_3_because_older_members_would_reject_it() {
    let level = |caller| {
        facts::level(&Command {
            caller: Some(caller),
            ..command(1, Body::Put(put(b"a", b"v")))
        })
    };
    assert_eq!([ALICE, CallerId::default(), CallerId { token: 0, ..ALICE }].map(level), [2, 2, 3]);
}

#[test]
fn only_the_certificate_of_an_administrator_creates_tokens() {
    let mut node = guarded();
    for user in ["alice", "root"] {
        done(&run_as(&mut node, ROOT, set_certificate(user, true)));
    }
    let [alice, root] = ["alice", "root"].map(|user| identify(&node, user).unwrap());
    assert!(matches!(
        refused(&run_as(&mut node, alice, create_token("alice"))),
        AuthError::Invalid(_)
    ));
    assert_ne!(done(&run_as(&mut node, root, create_token("alice"))).token, 0);
}

#[test]
fn certificate_counts_as_credentials_of_the_last_administrator_from_level_3() {
    for level in [2, 3] {
        let mut node = guarded_at(level);
        done(&run_as(&mut node, ROOT, set_certificate("root", true)));
        let deleted = run_as(&mut node, ROOT, auth(AuthChange::DeleteToken(ROOT.token)));
        assert_eq!(deleted.result.is_ok(), level == 3);
        if level == 3 {
            let root = identify(&node, "root").unwrap();
            assert_eq!(
                *refused(&run_as(&mut node, root, set_certificate("root", false))),
                AuthError::LastAdmin
            );
        }
    }
}

//! Users and roles keep their permissions, and no conversion opens the store or locks out its administrators.

use bytes::Bytes;
use metcd_core::state::auth::command::{AuthChange, AuthCommand, CreateToken, Permission, PermissionType, PutUser};
use metcd_storage::snapshot::etcd::NoAdministrator;
use prost::encoding::string;

use super::files::{Pair, database};
use super::*;
use crate::support::role_with;

const HASH: &str = "$2a$04$aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa";

fn user(name: &str, roles: &[&str], password: &str, bcrypt: &str, certificate: bool) -> AuthChange {
    AuthChange::PutUser(PutUser {
        name: name.to_owned(),
        roles: Some(role_names(roles)),
        certificate: Some(certificate),
        password: Some(password.to_owned()),
        bcrypt: bcrypt.to_owned(),
        ..PutUser::default()
    })
}

fn read(start: &'static str, end: Option<&'static str>) -> Permission {
    Permission {
        access: PermissionType::Read as i32,
        span: KeySpan {
            start: start.into(),
            end: end.map(Bytes::from),
        },
    }
}

/// Applies the changes, creates a token for `root` and enables authentication.
fn enabled_with(changes: Vec<AuthChange>) -> Node {
    let mut node = Node::at_level(FEATURE_LEVEL);
    let token = AuthChange::CreateToken(CreateToken {
        user: "root".to_owned(),
        ..CreateToken::default()
    });
    for change in changes.into_iter().chain([token, AuthChange::Enable(true)]) {
        let outcome = node.run(Body::Auth(AuthCommand { change: Some(change) }));
        assert!(outcome.result.is_ok(), "{outcome:?}");
    }
    node
}

fn warnings(node: &Node) -> Result<String, NoAdministrator> {
    Export::new(node.state.snapshot_view()).map(|export| export.warnings().join("\n"))
}

#[test]
fn users_and_roles_survive_and_lost_passwords_are_reported() {
    let role = AuthChange::PutRole(role_with(
        "app",
        vec![read("x", None), read("k", Some("k\0")), read("", Some("b")), read("", Some("\0"))],
    ));
    let node = enabled_with(vec![
        role,
        user("root", &["root"], "argon", HASH, false),
        user("alice", &["app"], "argon", "", true),
        user("machine", &["app"], "", "", true),
        user("service", &[], "", "", false),
        user("anonymous", &["app"], "", "", false),
    ]);
    let reported = warnings(&node).unwrap();
    assert!(
        reported.contains("`anonymous` is omitted") && reported.ends_with("): alice, service"),
        "{reported}"
    );

    let (summary, copy) = import(export(&node)).unwrap();
    assert!(
        summary.warnings.len() == 1 && summary.warnings[0].ends_with(": alice, service"),
        "{summary:?}"
    );
    let reader = copy.reader();
    assert!(reader.auth().0 && reader.tokens(None).is_empty());
    assert_eq!(reader.auth(), node.reader().auth());
    let users: Vec<_> = reader
        .users()
        .iter()
        .map(|user| format!("{} {}", user.name, user.roles.concat()))
        .collect();
    assert_eq!(users, ["alice app", "machine app", "root root", "service "]);
    let hashes = ["root", "alice", "machine"].map(|user| reader.password_of(user).map(|known| known.hash));
    assert_eq!(hashes, [Some(HASH.to_owned()), None, None]);
    // The empty range must not become a range without an end.
    let expected = [read("\0", Some("b")), read("k", Some("k\0")), read("x", None)];
    assert_eq!(reader.role("app").unwrap().permissions, expected);
}

#[test]
fn export_fails_if_no_administrator_could_authenticate() {
    let with_root = |password, certificate| {
        enabled_with(vec![
            user("root", &["root"], password, "", certificate),
            user("alice", &[], "argon", HASH, true),
        ])
    };
    assert_eq!(warnings(&with_root("argon", true)), Err(NoAdministrator));
    assert_eq!(warnings(&with_root("", false)), Err(NoAdministrator));
    assert!(warnings(&with_root("", true)).unwrap().contains("--client-cert-auth"));
}

#[test]
fn names_of_etcd_get_no_built_in_meaning() {
    let named = |name: &str, roles: &[&str]| -> Pair {
        let mut record = Vec::new();
        string::encode(1, &name.to_owned(), &mut record);
        roles.iter().for_each(|role| string::encode(3, &(*role).to_owned(), &mut record));
        (name.into(), record)
    };
    let users = [named("anonymous", &["root"]), named("bob", &["backup", "join", "missing"])];
    let roles = [named("backup", &[]), named("etcd-backup", &[])];
    let enabled = [("authEnabled".into(), vec![1])];
    let file = database(
        4096,
        &[("key", &[]), ("auth", &enabled), ("authUsers", &users), ("authRoles", &roles)],
    );
    let (summary, node) = import(file).unwrap();
    let reported = summary.warnings.join("\n");
    assert!(
        reported.contains("`anonymous` is omitted") && reported.contains("`backup` is renamed"),
        "{reported}"
    );
    let users: Vec<_> = node.reader().users().into_iter().map(|user| (user.name, user.roles)).collect();
    assert_eq!(users, [("bob".to_owned(), vec!["etcd-backup".to_owned()])]);
    assert!(node.reader().role("etcd-etcd-backup").is_some());
    assert!(node.reader().authorize(None, |_| Ok(())).is_err());
}

#[test]
fn own_role_with_a_built_in_name_survives_and_gets_no_other_users() {
    let permissions = vec![read("x", None)];
    let role = AuthChange::PutRole(role_with("etcd-monitor", permissions.clone()));
    let node = enabled_with(vec![
        role,
        user("root", &["root"], "argon", HASH, false),
        user("own", &["etcd-monitor"], "", "", true),
        user("prometheus", &["monitor"], "", "", true),
    ]);
    let (_, copy) = import(export(&node)).unwrap();
    let roles: Vec<_> = copy.reader().users().iter().map(|user| user.roles.join(" ")).collect();
    assert_eq!(roles, ["etcd-monitor", "", "root"]);
    assert_eq!(copy.reader().role("etcd-monitor").unwrap().permissions, permissions);
}

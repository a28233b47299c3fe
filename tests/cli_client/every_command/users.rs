//! The commands for users, roles and tokens.

use super::{Case, Stage};
use crate::support::{Done, run};

/// Runs a command with a token.
fn as_root(stage: &Stage, token: &str, args: &[&str]) -> String {
    let done = run(stage.server().command().env("METCD_TOKEN", token).args(args), b"");
    assert_eq!((done.code, done.stderr.as_str()), (0, ""), "{args:?}");
    done.text()
}

fn enable_and_disable(stage: &mut Stage) {
    let token = stage.ok(&["auth", "enable"]).trim().to_owned();
    assert!(token.starts_with("mct_"), "{token}");
    stage.fails(1, &["get", "stage/a"], "METCD_TOKEN");
    assert_eq!(as_root(stage, &token, &["get", "stage/a"]), "3");
    assert_eq!(as_root(stage, &token, &["auth", "status"]), "authentication is enabled\n");
    // The other members are listed, but the token is sent only to the endpoint.
    let status = as_root(stage, &token, &["status"]);
    assert!(status.lines().count() == 5 && status.contains("only to --endpoints"), "{status}");
    let off = as_root(stage, &token, &["auth", "disable"]);
    assert_eq!(off, "authentication is disabled: all clients have full access\n");
}

/// Runs a command with `input` on standard input.
fn types(stage: &Stage, args: &[&str], input: &str) -> Done {
    stage.server().metcd_with(args, input.as_bytes())
}

fn fails_with(stage: &Stage, args: &[&str], input: &str, code: i32, expected: &str) {
    let done = types(stage, args, input);
    assert!(
        done.code == code && done.stderr.contains(expected),
        "{args:?}: {} {}",
        done.code,
        done.stderr
    );
}

fn log_in(stage: &Stage) -> String {
    let done = types(stage, &["login", "alice"], "correct horse\n");
    assert_eq!((done.code, done.stderr.as_str()), (0, ""));
    done.text().trim().to_owned()
}

pub(super) const CASES: &[Case] = &[
    ("auth enable", enable_and_disable, |stage| stage.fails_nowhere(&["auth", "enable"])),
    ("auth disable", enable_and_disable, |stage| {
        stage.fails_nowhere(&["auth", "disable"]);
    }),
    (
        "auth status",
        |stage| assert_eq!(stage.ok(&["auth", "status"]), "authentication is disabled\n"),
        |stage| stage.fails_nowhere(&["auth", "status"]),
    ),
    (
        "role add",
        |stage| assert_eq!(stage.ok(&["role", "add", "app"]), "app\n"),
        |stage| stage.fails(3, &["role", "add", "app"], "already"),
    ),
    (
        "role grant",
        |stage| {
            stage.ok(&["role", "grant", "app", "read", "one"]);
            let granted = stage.ok(&["role", "grant", "app", "readwrite", "--prefix", "app/"]);
            assert_eq!(granted, "app read key one, readwrite prefix app/\n");
        },
        |stage| stage.fails(3, &["role", "grant", "none", "read", "one"], "role `none` not found"),
    ),
    (
        "auth check",
        |stage| {
            let check = |args: &[&str]| stage.ok(&[&["auth", "check"], args].concat());
            assert_eq!(check(&["write", "anything"]), "allowed\n");
            stage.ok(&["user", "add", "checked", "--role", "app"]);
            assert_eq!(check(&["readwrite", "--prefix", "app/", "--user", "checked"]), "allowed\n");
        },
        |stage| {
            stage.fails(
                3,
                &["auth", "check", "readwrite", "one", "--user", "checked"],
                "no permission to write key one",
            )
        },
    ),
    (
        "role revoke",
        |stage| assert_eq!(stage.ok(&["role", "revoke", "app", "one"]), "app readwrite prefix app/\n"),
        |stage| stage.fails(3, &["role", "revoke", "app", "one"], "metcd role list"),
    ),
    (
        "role list",
        |stage| assert!(stage.ok(&["role", "list"]).ends_with("app readwrite prefix app/\n")),
        |stage| stage.fails_nowhere(&["role", "list"]),
    ),
    (
        "user add",
        |stage| assert_eq!(stage.ok(&["user", "add", "alice", "--role", "app"]), "alice app\n"),
        |stage| stage.fails(3, &["user", "add", "alice"], "already"),
    ),
    (
        "user password",
        |stage| {
            let done = types(stage, &["user", "password", "alice"], "correct horse\n");
            assert_eq!((done.code, done.text().as_str()), (0, "alice app\n"), "{}", done.stderr);
        },
        |stage| fails_with(stage, &["user", "password", "alice"], "short\n", 1, "8 bytes"),
    ),
    (
        "login",
        |stage| assert!(log_in(stage).starts_with("mct_")),
        |stage| fails_with(stage, &["login", "alice"], "battery staple\n", 1, "unauthenticated"),
    ),
    (
        "logout",
        |stage| assert!(as_root(stage, &log_in(stage), &["logout"]).ends_with(" revoked\n")),
        |stage| stage.fails(2, &["logout"], "METCD_TOKEN"),
    ),
    (
        "user grant",
        |stage| assert_eq!(stage.ok(&["user", "grant", "alice", "monitor"]), "alice app,monitor\n"),
        |stage| stage.fails(3, &["user", "grant", "alice", "none"], "role `none` not found"),
    ),
    (
        "user certificate",
        |stage| {
            assert_eq!(
                stage.server().json(&["user", "certificate", "alice"])["users"][0]["certificate"],
                true
            )
        },
        |stage| stage.fails(3, &["user", "certificate", "none"], "user `none` not found"),
    ),
    (
        "user revoke",
        |stage| assert_eq!(stage.ok(&["user", "revoke", "alice", "monitor"]), "alice app\n"),
        |stage| stage.fails(3, &["user", "revoke", "none", "monitor"], "user `none` not found"),
    ),
    (
        "user list",
        |stage| assert!(stage.ok(&["user", "list"]).starts_with("alice app\n")),
        |stage| stage.fails_nowhere(&["user", "list"]),
    ),
    (
        "token new",
        |stage| {
            assert!(
                stage
                    .ok(&["token", "new", "alice", "--label", "laptop", "--ttl", "8h"])
                    .starts_with("mct_")
            )
        },
        |stage| stage.fails(3, &["token", "new", "none"], "user `none` not found"),
    ),
    (
        "token list",
        |stage| assert!(stage.ok(&["token", "list"]).contains(" alice laptop\n")),
        |stage| stage.fails_nowhere(&["token", "list"]),
    ),
    (
        "token remove",
        |stage| {
            let token = stage.ok(&["token", "new", "alice"]);
            let id = token.split('_').nth(1).unwrap();
            assert_eq!(stage.ok(&["token", "remove", id]), format!("token {id} revoked\n"));
        },
        |stage| stage.fails(3, &["token", "remove", "99"], "token 99 not found"),
    ),
    (
        "user remove",
        |stage| assert_eq!(stage.ok(&["user", "remove", "alice"]), "user alice removed\n"),
        |stage| stage.fails(3, &["user", "remove", "alice"], "user `alice` not found"),
    ),
    (
        "role remove",
        |stage| assert_eq!(stage.ok(&["role", "remove", "app"]), "role app removed\n"),
        |stage| stage.fails(3, &["role", "remove", "app"], "role `app` not found"),
    ),
];

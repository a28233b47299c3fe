//! A command that gets a prefix in place of a key names `--prefix`, if that would find something.

use super::{enable_auth, prepare};
use crate::support::{Server, run, until};

/// A hint has a short time limit, so a busy machine can need several attempts.
#[track_caller]
fn assert_hint(server: &Server, line: &str, flag: Option<&str>) {
    until(&format!("{line} names {flag:?}"), || {
        let error = server.metcd(&Vec::from_iter(line.split(' '))).stderr;
        match flag {
            Some(flag) => error.contains(flag),
            None => !error.is_empty() && !error.contains("--prefix"),
        }
    });
}

#[test]
fn each_command_names_the_prefix_flag_if_it_finds_keys() {
    let server = Server::start();
    prepare(&server, &["put app/a 1", "put app/b 1"]);
    for key in ["app/", "app"] {
        for line in [
            "get KEY",
            "get app/a KEY",
            "get KEY --wait=1ms --since=0",
            "del KEY",
            "log KEY",
            "diff KEY 2",
            "restore KEY --revision=3",
            "restore KEY --at=0s",
        ] {
            assert_hint(&server, &line.replace("KEY", key), Some("--prefix app/ "));
            assert_hint(&server, &line.replace("KEY", "other/"), None);
        }
    }
    // After the accident, only the history has the keys.
    prepare(&server, &["del --prefix app/"]);
    for line in [
        "restore app/ --revision=3",
        "restore app --at=0s",
        "get app --revision=2",
        "log app",
    ] {
        assert_hint(&server, line, Some("--prefix app/ "));
    }
    for line in ["get app/", "del app/", "restore app/ --revision=1"] {
        assert_hint(&server, line, None);
    }
}

#[test]
fn a_hint_selects_no_neighbor() {
    let server = Server::start();
    prepare(&server, &["put api/a 1", "put api-gateway/a 1", "put job-10 1", "put user:1 1"]);
    prepare(&server, &["put db.url 1"]);
    for line in ["del KEY", "restore KEY --revision=5", "restore KEY --at=0s", "get KEY"] {
        assert_hint(&server, &line.replace("KEY", "api"), Some("--prefix api/ "));
        assert_hint(&server, &line.replace("KEY", "user:"), Some("--prefix user: "));
        assert_hint(&server, &line.replace("KEY", "job-1"), None);
    }
    assert_hint(&server, "get job-1", Some("(a longer key exists: job-10)"));
    assert_hint(&server, "get db.", Some("--prefix db. "));
    prepare(&server, &["del --prefix api/"]);
    assert_eq!(server.ok(&["get", "api-gateway/a"]), "1");
}

#[test]
fn a_watch_of_a_missing_key_names_the_prefix_flag() {
    let server = Server::start();
    prepare(&server, &["put app/ 1", "put app/a 1"]);
    server.ok(&["watch", "app/", "--from-revision=2", "--count=1"]);
    prepare(&server, &["del app/"]);
    assert_hint(&server, "watch app/ --from-revision=2 --count=1", Some("--prefix app/"));
}

#[test]
fn a_revocation_of_a_key_names_the_permission_for_the_prefix() {
    let server = Server::start();
    let root = enable_auth(&server).root;
    let revoke = |key| run(server.command().env("METCD_TOKEN", &root).args(["role", "revoke", "app", key]), b"").stderr;
    assert!(revoke("app/").contains("--prefix app/"), "{}", revoke("app/"));
    assert!(!revoke("other/").contains("--prefix"), "{}", revoke("other/"));
}

//! The commands for leases, locks and elections.

use std::io::{BufRead as _, BufReader};
use std::process::Stdio;

use super::{Case, Stage};
use crate::support::{Running, until};

pub(super) const CASES: &[Case] = &[
    (
        "lease grant",
        |stage| assert!(stage.ok(&["lease", "grant", "10m"]).trim().parse::<u64>().is_ok()),
        |stage| stage.fails(2, &["lease", "grant", "soon"], "30s"),
    ),
    (
        "lease list",
        |stage| {
            let id = stage.ok(&["lease", "grant", "10m"]);
            assert!(stage.ok(&["lease", "list"]).contains(&id));
        },
        |stage| stage.fails_nowhere(&["lease", "list"]),
    ),
    (
        "lease show",
        |stage| {
            let id = stage.ok(&["lease", "grant", "10m"]).trim().to_owned();
            stage.ok(&["put", "leased", "1", "--lease", &id]);
            let shown = stage.ok(&["lease", "show", &id]);
            assert!(shown.contains("of 600 s\nleased\n"), "{shown}");
        },
        |stage| stage.fails(3, &["lease", "show", "9"], "not found"),
    ),
    ("lease keepalive", lease_keepalive, |stage| {
        stage.fails(3, &["lease", "keepalive", "9"], "not found");
    }),
    (
        "lease revoke",
        |stage| {
            let id = stage.ok(&["lease", "grant", "10m"]).trim().to_owned();
            assert_eq!(stage.ok(&["lease", "revoke", &id]), format!("lease {id} revoked\n"));
        },
        |stage| stage.fails(3, &["lease", "revoke", "9"], "not found"),
    ),
    (
        "lock",
        |stage| {
            let key = stage.ok(&["lock", "l", "--", "sh", "-c", "echo $METCD_LOCK_KEY"]);
            assert!(key.starts_with("l/"), "{key}");
        },
        |stage| {
            let mut holder = stage.server().command();
            let _holder = Running::spawn(holder.args(["lock", "held"]).stdout(Stdio::null()));
            until("the lock is held", || stage.ok(&["ls", "held/", "--count"]) == "1\n");
            stage.fails(3, &["lock", "held", "--wait", "300ms", "--", "true"], "held by process");
        },
    ),
    (
        "elect",
        |stage| {
            let key = stage.ok(&["elect", "e", "one", "--", "sh", "-c", "echo $METCD_LOCK_KEY"]);
            assert!(key.starts_with("e/"), "{key}");
        },
        |stage| stage.fails(3, &["elect", "e"], "no leader"),
    ),
    (
        "run",
        |stage| {
            stage.ok(&["put", "variables/pool", "10"]);
            assert_eq!(stage.ok(&["run", "--prefix", "variables/", "--", "printenv", "pool"]), "10\n");
        },
        |stage| stage.fails(3, &["run", "--prefix", "absent/", "--", "true"], "has no keys"),
    ),
    (
        "register",
        |stage| {
            let mut command = stage.server().command();
            let mut registered = Running::spawn(command.args(["register", "instances/1", "host:80"]));
            until("the key exists", || stage.ok(&["ls", "instances/", "--count"]) == "1\n");
            registered.signal("TERM");
            assert!(registered.end().success());
        },
        |stage| stage.fails(1, &["register", "instances/1", "host:80", "--", "./absent"], "cannot run"),
    ),
];

fn lease_keepalive(stage: &mut Stage) {
    let id = stage.ok(&["lease", "grant", "10m"]).trim().to_owned();
    assert_eq!(stage.ok(&["lease", "keepalive", &id]), format!("lease {id} renewed, TTL 600 s\n"));

    let id = stage.ok(&["lease", "grant", "10s"]).trim().to_owned();
    let begin = |ends: Stdio| {
        let mut keepalive = stage.server().command();
        let keepalive = keepalive.args(["lease", "keepalive", &id, "--forever"]);
        let mut keepalive = Running::spawn(keepalive.stdout(Stdio::piped()).stderr(ends));
        let lines = BufReader::new(keepalive.0.stdout.take().unwrap()).lines();
        (keepalive, lines.map(Result::unwrap))
    };
    // Five renewals take longer than the TTL.
    let (mut keepalive, mut lines) = begin(Stdio::null());
    for _ in 0..5 {
        assert_eq!(lines.next().unwrap(), format!("lease {id} renewed, TTL 10 s"));
    }
    assert!(keepalive.0.try_wait().unwrap().is_none(), "the process must still run");
    let (other, mut lines) = begin(Stdio::piped());
    assert!(lines.next().is_some());
    drop(other);
    // Killing the second process does not affect the lease.
    assert!(keepalive.0.try_wait().unwrap().is_none(), "the process must still run");
    stage.ok(&["lease", "revoke", &id]);
    assert_eq!(keepalive.end().code(), Some(3), "a revoked lease cannot be renewed");
}

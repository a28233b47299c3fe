//! The commands that work on local files or start their own server.

use std::path::PathBuf;

use metcd_harness::{ServerProcess, free_ports, member_flags, serve_args};

use super::{Case, Stage, succeeds};
use crate::support::{free_port, metcd, run, until};

pub(super) const CASES: &[Case] = &[
    (
        "cert new",
        |stage| {
            let said = succeeds(&["cert", "new", &stage.path("secure"), "--member", "1=https://127.0.0.1:3380"]);
            assert!(said.contains("serve --config member1/metcd.toml"), "{said}");
        },
        |stage| stage.fails(2, &["cert", "new", &stage.path("secure")], "--member"),
    ),
    (
        "cert show",
        |stage| {
            let said = succeeds(&["cert", "show", &stage.path("secure/member1/cert.pem")]);
            assert!(said.contains("127.0.0.1, localhost, ::1"), "{said}");
        },
        |stage| stage.fails(1, &["cert", "show", &stage.path("secure/member1/key.pem")], "no certificate"),
    ),
    (
        "cert revoke",
        |stage| {
            succeeds(&["cert", "new", &stage.path("secure"), "--client", "alice"]);
            let printed = succeeds(&[
                "cert",
                "revoke",
                &stage.path("secure"),
                &stage.path("secure/clients/alice/cert.pem"),
            ]);
            assert!(printed.contains("crl.pem"), "{printed}");
        },
        |stage| {
            stage.fails(
                1,
                &["cert", "revoke", &stage.path("secure"), &stage.path("secure/root.token")],
                "no certificate",
            )
        },
    ),
    (
        "etcd",
        |_| assert!(succeeds(&["etcd", "--version"]).starts_with("etcd Version")),
        |stage| stage.fails(2, &["etcd", "--nmae=a"], "--name"),
    ),
    (
        "cert secret",
        |_| assert!(succeeds(&["cert", "secret"]).starts_with("mcp_")),
        |stage| stage.fails(1, &["cert", "secret", &stage.path("secure/member1/peer.secret")], "exists"),
    ),
    (
        "completions",
        |stage| assert!(stage.server().ok(&["completions", "bash"]).contains("complete ")),
        |stage| stage.fails(2, &["completions", "csh"], "csh"),
    ),
    (
        "version",
        |stage| assert!(stage.server().ok(&["version"]).starts_with("metcd ")),
        |stage| stage.fails(2, &["version", "--output", "xml"], "--output"),
    ),
    (
        "config check",
        |_| {
            let file = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("config/node1.toml");
            succeeds(&["config", "check", file.to_str().unwrap()]);
        },
        |stage| stage.fails(1, &["config", "check", &stage.path("absent")], "absent"),
    ),
    (
        "config show",
        |_| assert!(succeeds(&["config", "show"]).contains("[raft]")),
        |stage| stage.fails(1, &["config", "show", "--set", "raft.tik=1s"], "raft.tick"),
    ),
    ("serve", serve, |stage| {
        stage.fails(2, &["serve", "--set", "raft.tik=1s"], "raft.tick");
    }),
    ("backup list", backup_list, |stage| {
        stage.fails(1, &["backup", "list", &stage.path("absent")], "does not exist")
    }),
    (
        "backup verify",
        |stage| assert!(succeeds(&["backup", "verify", &stage.path("continuous"), "--offline"]).starts_with("verified revision 1 ")),
        |stage| stage.fails(1, &["backup", "verify", &stage.path("absent")], "does not exist"),
    ),
    (
        "backup restore",
        |stage| {
            let (source, target) = (stage.path("continuous"), stage.path("from-backup"));
            let done = metcd_harness::succeeds(metcd().args(["backup", "restore", &source, "--data-dir", &target]));
            let restored = done.text();
            assert!(restored.contains("is member 1 of the new cluster"), "{restored}");
        },
        |stage| {
            stage.fails(
                1,
                &["backup", "restore", &stage.path("continuous"), "--revision", "9"],
                "--revision 1",
            )
        },
    ),
    ("witness", witness, |stage| {
        stage.fails(2, &["witness", "--data-dir", &stage.path("lone-witness")], "needs two members");
    }),
    (
        "wal dump",
        |stage| assert!(succeeds(&["wal", "dump", &stage.path("alone")]).starts_with("engine")),
        |stage| stage.fails(1, &["wal", "dump", &stage.path("absent")], "absent"),
    ),
    (
        "wal verify",
        |stage| {
            succeeds(&["wal", "verify", &stage.path("alone")]);
        },
        |stage| stage.fails(1, &["wal", "verify", &stage.path("absent")], "absent"),
    ),
    (
        "recover",
        |stage| {
            let done = run(
                metcd().args(["recover", "--force-new-cluster", "--data-dir", &stage.path("alone")]),
                b"",
            );
            assert_eq!(
                (done.code, done.text().contains("is the only member, 1,")),
                (0, true),
                "{}",
                done.stderr
            );
        },
        |stage| stage.fails(2, &["recover", "--data-dir", &stage.path("alone")], "--force-new-cluster"),
    ),
];

fn serve(stage: &mut Stage) {
    let client = free_port();
    let mut server = metcd();
    server
        .args(serve_args(client, free_port()))
        .args(["--data-dir", &stage.path("alone")]);
    let mut server = ServerProcess::spawn(&mut server);
    let url = format!("http://127.0.0.1:{client}");
    until("it is healthy", || {
        run(metcd().args(["--endpoints", &url, "--timeout", "1s", "health"]), b"").code == 0
    });
    assert_eq!(server.stop().code(), Some(0));
}

/// Runs a member until its continuous backup is verified.
fn backup_list(stage: &mut Stage) {
    let directory = stage.path("continuous");
    std::fs::create_dir(&directory).unwrap();
    let mut server = metcd();
    server.args(serve_args(free_port(), free_port()));
    server.args(["--data-dir", &stage.path("backed-up"), "--set", &format!("backup.url={directory}")]);
    let _server = ServerProcess::spawn(&mut server);
    until("the backup is verified", || {
        run(metcd().args(["backup", "list", &directory]), b"")
            .text()
            .contains("verification passed")
    });
}

/// Starts a witness whose peers never start.
fn witness(stage: &mut Stage) {
    let [client, peers @ ..] = free_ports::<4>();
    let mut server = metcd();
    server.args(["witness", "--id", "3", "--data-dir", &stage.path("witness")]);
    server.args(&serve_args(client, peers[2])[1..]).args(member_flags(peers));
    let _server = ServerProcess::spawn(&mut server);
    let url = format!("http://127.0.0.1:{client}");
    until("the status names the witness", || {
        let done = run(metcd().args(["--endpoints", &url, "--timeout", "1s", "status", "-o", "json"]), b"");
        done.text().contains("\"witness\":true")
    });
}

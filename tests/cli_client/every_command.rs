//! Runs a success case and a failure case of every command in `metcd --help` against a follower.

mod users;

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use serde_json::Value;

use crate::support::{Done, Running, Server, free_port, metcd, nowhere, run, until};

/// A revision that the test never reaches.
const FUTURE: &str = "999999999";

/// A cluster of three, shared by all cases. The cases depend on each other and run in table order.
struct Stage {
    initial: Vec<Server>,
    joined: Vec<Server>,
    /// Peer URL of a member that never starts.
    absent: String,
    /// ID of the member that receives the requests.
    follower: u64,
    /// Latest revision of `stage/a`. The history is compacted at the preceding revision.
    revision: u64,
    dir: tempfile::TempDir,
    _data: tempfile::TempDir,
}

impl Stage {
    fn new() -> Stage {
        let (initial, data) = Server::cluster(3);
        let leader: u64 = initial[0].ok(&["leader", "show"]).trim().parse().unwrap();
        let mut stage = Stage {
            initial,
            joined: Vec::new(),
            absent: nowhere(),
            follower: leader % 3 + 1,
            revision: 0,
            dir: tempfile::tempdir().unwrap(),
            _data: data,
        };
        for value in ["1", "2", "3"] {
            let put = stage.ok(&["put", "stage/a", value]);
            stage.revision = put.trim().trim_start_matches("revision ").parse().unwrap();
        }
        stage.ok(&["compact", &(stage.revision - 1).to_string()]);
        stage
    }

    fn server(&self) -> &Server {
        &self.initial[self.follower as usize - 1]
    }

    /// Asserts success and returns stdout.
    fn ok(&self, args: &[&str]) -> String {
        self.server().ok(args)
    }

    fn json(&self, args: &[&str]) -> Value {
        self.server().json(args)
    }

    /// Asserts the exit code and a one-line error that contains `expected`.
    fn fails(&self, code: i32, args: &[&str], expected: &str) {
        let line = self.server().fails(code, args);
        assert!(line.starts_with("metcd: ") && line.contains(expected), "{args:?}: {line}");
    }

    /// Asserts that the command fails without a server.
    fn fails_nowhere(&self, args: &[&str]) {
        self.fails(1, &[&["--endpoints", &nowhere()], args].concat(), "refused");
    }

    /// Returns a path in the directory that all cases share.
    fn path(&self, name: &str) -> String {
        self.dir.path().join(name).to_str().unwrap().to_owned()
    }

    fn leader(&self) -> u64 {
        self.ok(&["leader", "show"]).trim().parse().unwrap()
    }

    /// Returns a voter other than the leader and the endpoint.
    fn bystander(&self) -> u64 {
        let members = self.json(&["member", "list"]);
        let voters = members["members"]
            .as_array()
            .unwrap()
            .iter()
            .filter(|member| member["role"] == "voter");
        let mut ids = voters.map(|member| member["id"].as_u64().unwrap());
        ids.find(|id| *id != self.follower && members["leader"] != *id).unwrap()
    }

    /// Transfers leadership away from the endpoint, which may have won an election on a busy machine.
    fn asks_a_follower(&self) {
        until("the endpoint is a follower", || {
            let is_one = self.leader() != self.follower;
            if !is_one {
                // A failure is retried.
                self.server()
                    .metcd(&["leader", "transfer", &self.bystander().to_string(), "--timeout", "5s"]);
            }
            is_one
        });
    }

    /// Starts a joining member and returns its peer URL.
    fn join(&mut self, id: &str) -> String {
        let (client, peer) = (free_port(), free_port());
        let data_dir = self.path(&format!("d{id}"));
        let args = ["--id", id, "--data-dir", &data_dir, "--join", &self.server().url];
        self.joined.push(Server::with(client, peer, &args));
        format!("http://127.0.0.1:{peer}")
    }

    fn role_of(&self, id: u64) -> String {
        let members = self.json(&["member", "list"]);
        let mut members = members["members"].as_array().unwrap().iter();
        let member = members.find(|member| member["id"] == id);
        member.map_or("none", |member| member["role"].as_str().unwrap()).to_owned()
    }
}

/// Command name, success case, failure case.
type Case = (&'static str, fn(&mut Stage), fn(&mut Stage));

const CASES: &[Case] = &[
    (
        "put",
        |stage| assert!(stage.ok(&["put", "put", "1"]).starts_with("revision ")),
        |stage| stage.fails(3, &["put", "put", "2", "--if-absent"], ""),
    ),
    (
        "get",
        |stage| assert_eq!(stage.ok(&["get", "stage/a"]), "3"),
        |stage| stage.fails(3, &["get", "missing"], "no such key"),
    ),
    (
        "del",
        |stage| {
            stage.ok(&["put", "del", "1"]);
            assert!(stage.ok(&["del", "del"]).starts_with("revision "));
        },
        |stage| stage.fails(3, &["del", "del"], "no such key"),
    ),
    (
        "ls",
        |stage| assert_eq!(stage.ok(&["ls", "stage/"]), "stage/a\n"),
        |stage| stage.fails(1, &["ls", "--revision", FUTURE], "(future_revision)"),
    ),
    (
        "watch",
        |stage| {
            let from = stage.revision.to_string();
            let seen = stage.ok(&["watch", "stage/a", "--from-revision", &from, "--count", "1"]);
            assert_eq!(seen, format!("{from}\tput\tstage/a\t3\n"));
        },
        |stage| stage.fails(1, &["watch", "stage/a", "--from-revision", "1"], "(compacted)"),
    ),
    (
        "log",
        |stage| {
            let newest = stage.ok(&["log", "stage/a", "-n", "1"]);
            let fields: Vec<&str> = newest.trim_end().split('\t').collect();
            assert_eq!(
                (fields[0], &fields[3..]),
                (&*stage.revision.to_string(), &["put", "stage/a", "3"][..])
            );
            assert!(stage.ok(&["log", "--prefix", "stage/"]).starts_with(&newest));
        },
        |stage| stage.fails(3, &["log", "stage/a "], "no history for 'stage/a ' (did you mean stage/a?)"),
    ),
    (
        "diff",
        |stage| {
            let before = (stage.revision - 1).to_string();
            let shown = stage.ok(&["diff", "stage/a", &before]);
            assert!(
                shown.starts_with("--- stage/a (revision") && shown.contains("\n-2") && shown.contains("\n+3"),
                "{shown}"
            );
        },
        |stage| stage.fails(1, &["diff", "stage/a", "1"], "(compacted)"),
    ),
    (
        "restore",
        |stage| {
            let old = stage.ok(&["put", "restored", "old"]);
            stage.ok(&["del", "restored"]);
            stage.ok(&["restore", "restored", "--revision", old.trim().trim_start_matches("revision ")]);
            assert_eq!(stage.ok(&["get", "restored"]), "old");
        },
        |stage| {
            stage.fails(
                3,
                &["restore", "/stage/a", "--revision", &stage.revision.to_string()],
                "did you mean stage/a?",
            )
        },
    ),
    (
        "txn",
        |stage| {
            let txn = r#"{"compare":[{"key":"stage/a","target":"value","op":"=","value":"3"}],"then":[{"get":{"key":"stage/a"}}]}"#;
            let done = stage.ok(&["txn", txn]);
            assert!(done.starts_with("revision ") && done.contains(r#""value":"3""#), "{done}");
        },
        |stage| {
            let txn = r#"{"compare":[{"key":"stage/a","target":"value","op":"=","value":"4"}]}"#;
            stage.fails(3, &["txn", txn], "comparison failed");
        },
    ),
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
            assert!(key.starts_with("lock/l/"), "{key}");
        },
        |stage| {
            let mut holder = stage.server().command();
            let _holder = Running(holder.args(["lock", "held"]).stdout(Stdio::null()).spawn().unwrap());
            until("the lock is held", || stage.ok(&["ls", "lock/held/", "--count"]) == "1\n");
            stage.fails(3, &["lock", "held", "--wait", "300ms", "--", "true"], "held by process");
        },
    ),
    (
        "elect",
        |stage| {
            let key = stage.ok(&["elect", "e", "one", "--", "sh", "-c", "echo $METCD_LOCK_KEY"]);
            assert!(key.starts_with("elect/e/"), "{key}");
        },
        |stage| stage.fails(3, &["elect", "e"], "no leader"),
    ),
    (
        "leader show",
        |stage| {
            until("all members name the same leader", || {
                let leader = stage.ok(&["leader", "show"]);
                let named = |member: &Server| member.ok(&["leader", "show"]);
                stage.initial.iter().all(|member| named(member) == leader)
            });
        },
        |stage| stage.fails_nowhere(&["leader", "show"]),
    ),
    (
        "leader transfer",
        |stage| {
            let next = stage.bystander().to_string();
            assert_eq!(stage.ok(&["leader", "transfer", &next]), format!("{next}\n"));
        },
        |stage| stage.fails(3, &["leader", "transfer", "99"], "99"),
    ),
    (
        "status",
        |stage| {
            until("every member has registered its client URL", || {
                let status = stage.ok(&["status"]);
                assert!(status.starts_with("ENDPOINT") && status.lines().count() == 4, "{status}");
                stage.initial.iter().all(|member| status.contains(&member.url))
            });
        },
        |stage| stage.fails_nowhere(&["status"]),
    ),
    (
        "health",
        |stage| assert_eq!(stage.ok(&["health"]), "healthy\n"),
        |stage| stage.fails_nowhere(&["health"]),
    ),
    (
        "compact",
        |stage| {
            for (revision, note) in [(stage.revision - 1, " already"), (stage.revision, "")] {
                let compacted = stage.ok(&["compact", &revision.to_string()]);
                assert_eq!(compacted, format!("compacted to revision {revision}{note}\n"));
            }
        },
        |stage| stage.fails(1, &["compact", FUTURE], "(future_revision)"),
    ),
    (
        "hash",
        |stage| {
            let revision = stage.json(&["hash"])["revision"].to_string();
            let hash = |server: &Server| server.ok(&["hash", "--revision", &revision]);
            assert!(stage.initial.iter().all(|member| hash(member) == hash(stage.server())));
        },
        |stage| stage.fails(1, &["hash", "--revision", FUTURE], "(future_revision)"),
    ),
    (
        "export",
        |stage| {
            let text = stage.ok(&["export", "stage/"]);
            assert!(text.starts_with("{\"key\":\"stage/a\",\"value\":\"3\"") && text.ends_with("{\"end\":true,\"count\":1}\n"));
            assert_eq!(
                stage.ok(&["export", "stage/", "--file", &stage.path("export.jsonl")]),
                "exported 1 keys\n"
            );
        },
        |stage| stage.fails(1, &["export", "--revision", FUTURE], "(future_revision)"),
    ),
    (
        "import",
        |stage| assert_eq!(stage.ok(&["import", &stage.path("export.jsonl")]), "imported 1 keys\n"),
        |stage| stage.fails(1, &["import", &stage.path("absent")], "absent"),
    ),
    (
        "snapshot save",
        |stage| {
            assert!(
                stage
                    .ok(&["snapshot", "save", &stage.path("backup.snap")])
                    .starts_with("saved revision ")
            )
        },
        |stage| stage.fails(1, &["snapshot", "save", &stage.path("absent/backup.snap")], "cannot write"),
    ),
    (
        "snapshot status",
        |stage| assert!(stage.ok(&["snapshot", "status", &stage.path("backup.snap")]).starts_with("OK\n")),
        |stage| stage.fails(1, &["snapshot", "status", &stage.path("absent")], "absent"),
    ),
    (
        "snapshot restore",
        |stage| {
            let data_dir = stage.path("restored");
            let restored = stage.ok(&["snapshot", "restore", &stage.path("backup.snap"), "--data-dir", &data_dir]);
            assert!(restored.contains("is member 1 of the new cluster"), "{restored}");
        },
        |stage| {
            let over = [
                "snapshot",
                "restore",
                &stage.path("backup.snap"),
                "--data-dir",
                &stage.path("restored"),
            ];
            stage.fails(1, &over, "restored");
        },
    ),
    (
        "shell",
        |stage| {
            let done = stage.server().metcd_with(&["shell"], b"set shell 1\nget shell\n");
            assert_eq!((done.code, done.stderr.as_str()), (0, ""));
            assert!(done.text().ends_with("\n1\n"), "{}", done.text());
        },
        |stage| {
            let done = stage.server().metcd_with(&["shell"], b"get missing\n");
            assert_eq!((done.code, done.stderr.lines().count()), (3, 1), "{}", done.stderr);
        },
    ),
    ("bench put", |stage| bench(stage, "put"), |stage| bench_nowhere(stage, "put")),
    ("bench get", |stage| bench(stage, "get"), |stage| bench_nowhere(stage, "get")),
    ("bench mixed", |stage| bench(stage, "mixed"), |stage| bench_nowhere(stage, "mixed")),
    (
        "bench watch",
        |stage| {
            let report = stage.json(&["bench", "watch", "--watchers", "2", "--rate", "20", "--duration", "300ms"]);
            assert!(report["latency_us"]["watch"]["count"].as_u64() > Some(0), "{report}");
        },
        |stage| stage.fails_nowhere(&["bench", "watch", "--duration", "100ms"]),
    ),
    (
        "member list",
        |stage| {
            let list = stage.ok(&["member", "list"]);
            assert!(list.starts_with("ID") && list.matches("voter").count() == 3, "{list}");
        },
        |stage| stage.fails_nowhere(&["member", "list"]),
    ),
    (
        "member add",
        |stage| {
            let add = ["member", "add", &stage.absent, "--id", "9", "--learner"];
            assert_eq!(stage.ok(&add), "member 9 added\n");
            assert_eq!(stage.role_of(9), "learner");
        },
        |stage| stage.fails(1, &["member", "add", &stage.absent, "--id", "8", "--learner"], "(member_exists)"),
    ),
    (
        "member update",
        |stage| {
            assert_eq!(stage.ok(&["member", "update", "9", "--name", "nine"]), "member 9 updated\n");
            assert!(stage.ok(&["member", "list"]).contains("nine"));
        },
        |stage| stage.fails(3, &["member", "update", "99", "--name", "x"], "99"),
    ),
    (
        "member remove",
        |stage| {
            assert_eq!(stage.ok(&["member", "remove", "9"]), "member 9 removed\n");
            assert_eq!(stage.role_of(9), "none");
        },
        |stage| stage.fails(3, &["member", "remove", "99"], "99"),
    ),
    ("member promote", member_promote, |stage| {
        stage.fails(1, &["member", "promote", "4"], "(not_a_learner)");
    }),
    ("member replace", member_replace, |stage| {
        stage.fails(3, &["member", "replace", "99", &stage.absent, "--id", "98"], "99");
    }),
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
        |stage| stage.fails(2, &["version", "--timeout", "3s"], "--timeout"),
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
            let restored = succeeds(&[
                "backup",
                "restore",
                &stage.path("continuous"),
                "--data-dir",
                &stage.path("from-backup"),
            ]);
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

fn lease_keepalive(stage: &mut Stage) {
    let id = stage.ok(&["lease", "grant", "10m"]).trim().to_owned();
    assert_eq!(stage.ok(&["lease", "keepalive", &id]), format!("lease {id} renewed, TTL 600 s\n"));

    let id = stage.ok(&["lease", "grant", "10s"]).trim().to_owned();
    let begin = |ends: Stdio| {
        let mut keepalive = stage.server().command();
        let keepalive = keepalive.args(["lease", "keepalive", &id, "--forever"]);
        let mut keepalive = Running(keepalive.stdout(Stdio::piped()).stderr(ends).spawn().unwrap());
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

fn bench(stage: &Stage, what: &str) {
    let few = ["--keys", "20", "-c", "2", "-n", "20", "--warm-up", "0s"];
    let report = stage.json(&[&["bench", what], &few[..]].concat());
    assert_eq!((&report["requests"], &report["failed"]), (&20.into(), &0.into()), "{report}");
}

fn bench_nowhere(stage: &Stage, what: &str) {
    stage.fails_nowhere(&["bench", what, "--keys", "20", "--duration", "100ms", "--warm-up", "0s"]);
}

fn member_promote(stage: &mut Stage) {
    let (client, peer) = (free_port(), free_port());
    let peer_url = format!("http://127.0.0.1:{peer}");
    stage.ok(&["member", "add", &peer_url, "--id", "4", "--learner"]);
    let data_dir = stage.path("d4");
    let args = ["--id", "4", "--data-dir", &data_dir, "--join", &stage.server().url];
    stage.joined.push(Server::with(client, peer, &args));
    stage.joined.last().unwrap().ready();
    assert_eq!(stage.role_of(4), "learner", "no automatic promotion");
    until("the learner is caught up", || {
        let done = stage.server().metcd(&["member", "promote", "4"]);
        assert!(done.code == 0 || done.stderr.contains("(unsafe_change)"), "{}", done.stderr);
        done.code == 0
    });
    assert_eq!(stage.role_of(4), "voter");
}

fn member_replace(stage: &mut Stage) {
    let leaves = stage.bystander();
    let peer_url = stage.join("5");
    let replaced = stage.ok(&["member", "replace", &leaves.to_string(), &peer_url, "--id", "5"]);
    assert!(replaced.starts_with("member 5 "), "{replaced}");
    until("the member is replaced", || {
        stage.role_of(5) == "voter" && stage.role_of(leaves) == "none"
    });
    let new = stage.joined.last().unwrap();
    new.ready();
    assert_eq!(new.ok(&["get", "stage/a"]), "3");
}

fn serve(stage: &mut Stage) {
    let client = free_port();
    let mut server = metcd();
    server.args(["serve", "--data-dir", &stage.path("alone")]);
    server.args([
        "--listen-client",
        &format!("127.0.0.1:{client}"),
        "--listen-peer",
        &format!("127.0.0.1:{}", free_port()),
    ]);
    let mut server = Running(server.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap());
    let url = format!("http://127.0.0.1:{client}");
    until("it is healthy", || {
        run(metcd().args(["--endpoints", &url, "--timeout", "1s", "health"]), b"").code == 0
    });
    let pid = server.0.id().to_string();
    assert!(Command::new("kill").args(["-TERM", &pid]).status().unwrap().success());
    assert_eq!(server.end().code(), Some(0));
}

/// Runs a member until its continuous backup is verified.
fn backup_list(stage: &mut Stage) {
    let (directory, [client, peer]) = (
        stage.path("continuous"),
        [free_port(), free_port()].map(|port| format!("127.0.0.1:{port}")),
    );
    std::fs::create_dir(&directory).unwrap();
    let mut server = metcd();
    server.args([
        "serve",
        "--data-dir",
        &stage.path("backed-up"),
        "--set",
        &format!("backup.url={directory}"),
    ]);
    server.args(["--listen-client", &client, "--listen-peer", &peer]);
    let _server = Running(server.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap());
    until("the backup is verified", || {
        run(metcd().args(["backup", "list", &directory]), b"")
            .text()
            .contains("verification passed")
    });
}

/// Starts a witness whose peers never start.
fn witness(stage: &mut Stage) {
    let [client, peer] = [free_port(), free_port()].map(|port| format!("127.0.0.1:{port}"));
    let mut server = metcd();
    server.args(["witness", "--id", "3", "--data-dir", &stage.path("witness")]);
    server.args(["--listen-client", &client, "--listen-peer", &peer]);
    for (id, address) in [
        (1, format!("127.0.0.1:{}", free_port())),
        (2, format!("127.0.0.1:{}", free_port())),
        (3, peer),
    ] {
        server.args(["--member", &format!("{id}=http://{address}")]);
    }
    let _server = Running(server.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap());
    let url = format!("http://{client}");
    until("the status names the witness", || {
        let done = run(metcd().args(["--endpoints", &url, "--timeout", "1s", "status", "-o", "json"]), b"");
        done.text().contains("\"witness\":true")
    });
}

/// Runs an offline command and asserts success.
fn succeeds(args: &[&str]) -> String {
    let done: Done = run(metcd().args(args), b"");
    assert_eq!((done.code, done.stderr.as_str()), (0, ""), "{args:?}");
    done.text()
}

/// Returns the full names of all leaf commands that the help lists below `path`.
fn listed(path: &[&str]) -> BTreeSet<String> {
    let help = succeeds(&[path, &["--help"]].concat());
    assert_eq!(
        help.contains("Client URLs of the cluster"),
        path.is_empty(),
        "client options appear once: {help}"
    );
    let is_command_list = |section: &&str| {
        section
            .lines()
            .next()
            .is_some_and(|heading| heading.to_lowercase().ends_with("commands:"))
    };
    let names = help.split("\n\n").filter(is_command_list).flat_map(str::lines).filter_map(|line| {
        let line = line.strip_prefix("  ").filter(|line| !line.starts_with(' '))?;
        line.split_whitespace().next().filter(|name| *name != "help")
    });
    let names: Vec<&str> = names.collect();
    if names.is_empty() {
        return BTreeSet::from([path.join(" ")]);
    }
    names.into_iter().flat_map(|name| listed(&[path, &[name]].concat())).collect()
}

#[test]
fn every_command_succeeds_on_a_follower_and_fails_with_one_line() {
    let cases = || CASES.iter().chain(users::CASES);
    let tried: BTreeSet<String> = cases().map(|(name, _, _)| (*name).to_owned()).collect();
    assert_eq!(tried, listed(&[]), "every command in the help needs a case");
    let mut stage = Stage::new();
    for (_, goes, fails) in cases() {
        stage.asks_a_follower();
        goes(&mut stage);
        fails(&mut stage);
    }
}

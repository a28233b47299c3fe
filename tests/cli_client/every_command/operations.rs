//! The commands that inspect, copy and load a running cluster.

use super::{Case, FUTURE, Stage};
use crate::support::Server;
use crate::support::until;

pub(super) const CASES: &[Case] = &[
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
                let status = stage.server().status();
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
            let done = stage
                .server()
                .metcd(&["snapshot", "restore", &stage.path("backup.snap"), "--data-dir", &data_dir]);
            assert_eq!((done.code, done.stderr.lines().count()), (0, 1), "{}", done.stderr);
            assert!(done.stderr.contains("differ from those of the snapshot"), "{}", done.stderr);
            let restored = done.text();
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
];

fn bench(stage: &Stage, what: &str) {
    let few = ["--keys", "20", "-c", "2", "-n", "20", "--warm-up", "0s"];
    let report = stage.json(&[&["bench", what], &few[..]].concat());
    assert_eq!((&report["requests"], &report["failed"]), (&20.into(), &0.into()), "{report}");
}

fn bench_nowhere(stage: &Stage, what: &str) {
    stage.fails_nowhere(&["bench", what, "--keys", "20", "--duration", "100ms", "--warm-up", "0s"]);
}

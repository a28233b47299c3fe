//! The commands for membership changes.

use super::{Case, Stage};
use crate::support::{Server, free_port, until};

pub(super) const CASES: &[Case] = &[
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
];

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

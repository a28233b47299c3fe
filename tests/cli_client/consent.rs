//! An empty prefix, as from an unset variable, changes nothing without the consent of the user.

use crate::support::Server;
use crate::terminal::Terminal;

/// Returns everything that the commands of these tests can change.
fn state(server: &Server) -> String {
    let quotas = server.json(&["quota", "list"])["quotas"].as_array().unwrap().len();
    format!("{}{}{quotas}", server.ok(&["ls", "--values"]), server.ok(&["role", "list"]))
}

#[test]
fn each_write_with_an_empty_prefix_needs_yes_without_a_terminal() {
    let (source, server, dir) = (Server::start(), Server::start(), tempfile::tempdir().unwrap());
    let [snapshot, export, env] = ["a.snap", "a.jsonl", "a.env"].map(|name| dir.path().join(name).display().to_string());
    std::fs::write(&env, "A=1\n").unwrap();
    source.ok(&["put", "other", "1"]);
    server.ok(&["put", "a", "old"]);
    server.ok(&["role", "add", "app"]);
    server.ok(&["export", "--file", &export]);
    assert_eq!(server.metcd(&["snapshot", "save", &snapshot]).code, 0);
    for line in [
        "del --prefix UNSET",
        "del UNSET --prefix --batches",
        "restore --prefix UNSET --revision 2",
        &format!("snapshot restore {snapshot} --prefix UNSET --revision 2 --into {}", server.url),
        "role grant app readwrite --prefix UNSET",
        "role grant app read UNSET --prefix",
        "role revoke app --prefix UNSET",
        "quota set UNSET 1GiB",
        "quota remove UNSET",
        &format!("import {export} --prefix UNSET"),
        &format!("import {env} --prefix UNSET"),
        &format!("import --from-etcd {} --once --delete --prefix UNSET", source.url),
    ] {
        server.ok(&["put", "a", "new"]);
        let before = state(&server);
        let args = Vec::from_iter(line.split(' ').map(|word| if word == "UNSET" { "" } else { word }));
        assert!(server.fails(2, &args).contains("'' with --yes"), "{line}");
        assert_eq!(state(&server), before, "{line}");
        let done = server.metcd(&[&args[..], &["--yes"]].concat());
        assert!(done.code == 0 && state(&server) != before, "{line}: {}", done.stderr);
    }
    assert_eq!(server.metcd_with(&["shell"], b"del --prefix ''\n").code, 2);
    assert_eq!(server.ok(&["ls"]), "other\n");
}

#[test]
fn a_program_gets_all_keys_only_with_yes() {
    let (server, dir) = (Server::start(), tempfile::tempdir().unwrap());
    server.ok(&["put", "secret", "value"]);
    let files = dir.path().join("files").display().to_string();
    for (command, program) in [
        (&["run"][..], ["printenv", "secret"]),
        (&["mirror", "--once", "--directory", &files], ["cat", &format!("{files}/secret")]),
    ] {
        let line = |flags: &[&'static str]| [command, &["--prefix", ""], flags, &["--"], &program].concat();
        assert!(server.fails(2, &line(&[])).contains("'' with --yes") && !dir.path().join("files").exists());
        assert_eq!(server.ok(&line(&["--yes"])).trim(), "value");
    }
}

#[test]
fn a_dry_run_and_a_prefix_that_has_all_keys_need_no_yes() {
    let server = Server::start();
    server.ok(&["put", "app/a", "1"]);
    server.ok(&["put", "app/b", "1"]);
    assert_eq!(server.ok(&["del", "--prefix", "app/"]), "deleted 2, revision 4\n");
    let preview = server.metcd(&["restore", "--prefix", "", "--revision=3", "--dry-run"]);
    assert!(
        preview.code == 0 && preview.text().starts_with("create app/a"),
        "{}",
        preview.stderr
    );
    let preview = server.metcd_with(&["import", "--prefix", "", "--format=env", "--dry-run"], b"A=1\n");
    assert!(preview.code == 0 && preview.text().starts_with("create A"), "{}", preview.stderr);
}

#[test]
fn a_terminal_asks_before_a_grant_for_all_keys() {
    let (server, home) = (Server::start(), tempfile::tempdir().unwrap());
    server.ok(&["role", "add", "app"]);
    let before = state(&server);
    for (response, is_granted) in [("\r", false), ("y\r", true)] {
        let Some(mut terminal) = Terminal::open(&server, "role grant app read --prefix ''", home.path()) else {
            return;
        };
        terminal.shows("all keys. Continue?");
        terminal.types(response);
        let shown = terminal.end();
        assert_eq!(state(&server) != before, is_granted, "{shown}");
    }
}

#[test]
fn a_terminal_asks_before_a_restore_of_all_keys_that_only_creates_keys() {
    let (server, home) = (Server::start(), tempfile::tempdir().unwrap());
    server.ok(&["put", "a", "1"]);
    server.ok(&["del", "a"]);
    let Some(mut terminal) = Terminal::open(&server, "restore --prefix '' --revision 2", home.path()) else {
        return;
    };
    terminal.shows("This creates 1,");
    terminal.types("\r");
    terminal.end();
    server.fails(3, &["get", "a"]);
}

//! Previews, questions and notes: a repair reports its changes and its omissions.

use super::{Source, assert_result, command, enable_auth, prepare, restore, result_of, revision_of, values};
use crate::import::imports;
use crate::support::{Done, Server, as_printed, succeeds, until};
use crate::terminal::Terminal;

#[track_caller]
fn assert_output(done: &Done, stdout: &str, note: &str) {
    assert_eq!((done.code, done.text().as_str()), (0, stdout), "{}", done.stderr);
    assert!(done.stderr.contains(note), "{}", done.stderr);
}

/// Returns a time after all earlier changes and before all later changes.
fn moment(server: &Server) -> String {
    let tick = || {
        server.ok(&["put", "clock", "v"]);
        server.json(&["log", "clock"])["changes"][0]["time"].as_str().unwrap().to_owned()
    };
    let time = tick();
    until("a change in a later millisecond", || tick() != time);
    time
}

#[test]
fn dry_runs_distinguish_create_overwrite_and_delete() {
    let server = Server::start();
    let file = "app/a=1\napp/b=1\napp/c=1\n";
    imports(&server, &["--format=env"], file, 3);
    prepare(&server, &["del app/a", "put app/b 2", "put app/d 2"]);
    let before = revision_of(&server);
    let done = server.metcd(&["restore", "--prefix=app/", "--revision=2", "--delete-new", "--dry-run"]);
    let summary = "dry run for revision 2: 2 written, 1 deleted, 1 unchanged";
    assert_output(&done, &format!("create app/a\noverwrite app/b\ndelete app/d\n{summary}\n"), "");
    let result = restore(&["restore", "--revision=2"], &server.url, &["--dry-run"]);
    assert_result(&result, 0, &[("created", 1), ("overwritten", 1)], "");
    for (key, line) in [("app/a", "create app/a\n"), ("app/b", "overwrite app/b\n")] {
        assert!(server.ok(&["restore", key, "--revision=2", "--dry-run"]).starts_with(line));
    }

    // A repeated key counts once.
    let input = format!("{file}app/a=2\n");
    let done = server.metcd_with(&["import", "--format=env", "--dry-run"], input.as_bytes());
    let lines = "create app/a\noverwrite app/b\n";
    assert_output(
        &done,
        &format!("{lines}dry run: 1 created, 1 overwritten, 1 unchanged\n"),
        "app/a is repeated",
    );
    let export = server.ok(&["export", "app/"]);
    let truncated = server.metcd_with(&["import", "--dry-run"], export.lines().next().unwrap().as_bytes());
    truncated.reports(1, &["1 keys would be imported"]);
    server.fails(2, &["import", "--dry-run", "--from-etcd", &server.url]);
    assert_eq!(revision_of(&server), before);
}

#[test]
fn a_restore_reports_that_nothing_differs_and_names_lost_keys_with_a_lease() {
    let server = Server::start();
    prepare(
        &server,
        &["put app/a bad", "put app/held 1 --ttl=1h", "put app/lost 1 --ttl=1h", "put other 1"],
    );
    let words = ["restore", "--prefix=app/", "--revision=4"];
    let counts = "revision 4: 0 written, 0 deleted, 1 unchanged";
    assert_output(&server.metcd(&words), &format!("restored {counts}\n"), "nothing is restored");
    assert_output(
        &server.metcd(&["restore", "app/a", "--revision=4"]),
        "revision 6\n",
        "nothing is restored",
    );
    server.ok(&["del", "app/lost"]);
    assert_output(
        &server.metcd(&words),
        &format!("partly restored {counts}, 1 skipped\n"),
        "(app/lost) had a lease",
    );
    let preview = server.metcd(&[&words[..], &["--dry-run"]].concat());
    assert_output(&preview, &format!("skip app/lost\ndry run for {counts}, 1 skipped\n"), "");
}

#[test]
fn a_source_of_another_cluster_is_named_and_needs_a_confirmation() {
    let source = Source::start();
    source.put("app/a", "staging");
    source.uploaded();
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("file").to_str().unwrap().to_owned();
    source.server.ok(&["snapshot", "save", &file]);
    let id = source.server.json(&["snapshot", "status", &file])["cluster_id"].clone();
    let server = Server::start();
    prepare(&server, &["put app/a production", "put other 1"]);
    for (kind, path) in [("snapshot", &file[..]), ("backup", source.backup.path().to_str().unwrap())] {
        let words = [kind, "restore", path, "--revision=2"];
        let warning = format!("another cluster, {}", id.as_str().unwrap());
        assert_result(&restore(&words, &server.url, &["--dry-run"]), 0, &[], &warning);
        assert!(!restore(&words, &source.server.url, &[]).0.stderr.contains("another cluster"));
        let line = format!("{} --prefix app/ --into {}", words.join(" "), server.url);
        if let Some(mut terminal) = Terminal::open(&server, &line, dir.path()) {
            terminal.shows("overwrites 1 and deletes 0 keys");
            terminal.types("\r");
            assert!(terminal.end().contains("nothing was written"));
        }
        assert_eq!(server.ok(&["get", "app/a"]), "production");
    }
}

#[test]
fn a_restore_of_all_keys_asks_on_a_terminal_and_its_undo_command_works() {
    let server = Server::start();
    prepare(&server, &["put a 1", "put b 1", "del a", "put b 2", "put c 2"]);
    let dir = tempfile::tempdir().unwrap();
    for (flag, response) in [("", "n\r"), ("", "\x03"), ("", "y\r"), ("--yes", "")] {
        let line = format!("restore --prefix '' --revision 3 --delete-new --into {} {flag}", server.url);
        let Some(mut terminal) = Terminal::open(&server, &line, dir.path()) else {
            return;
        };
        if flag.is_empty() {
            terminal.shows("overwrites 1 and deletes 1 keys");
            terminal.types(response);
        }
        let shown = terminal.end();
        if flag == "--yes" || response == "y\r" {
            assert_eq!(values(&server), "a=1 b=1 ");
            assert!(shown.contains("also reverts later writes"), "{shown}");
            let (_, undo) = shown.split_once("): ").expect(&shown);
            succeeds(&mut as_printed(undo.lines().next().unwrap(), dir.path()));
        }
        assert_eq!(values(&server), "b=2 c=2 ", "{shown}");
    }
}

#[test]
fn a_user_of_one_prefix_deletes_and_restores_it_on_a_terminal() {
    let server = Server::start();
    prepare(&server, &["put app/a 1", "put app/b 1", "put app/c 1"]);
    let tokens = enable_auth(&server);
    let dir = tempfile::tempdir().unwrap();
    for (args, result) in [("restore --revision 3 --delete-new", "1 deleted"), ("del", "deleted 2")] {
        let args = format!("{args} --prefix app/");
        if let Some(terminal) = Terminal::open_with(&server, &args, dir.path(), &[("METCD_TOKEN", &tokens.alice)]) {
            let shown = terminal.end();
            assert!(shown.contains(result), "{shown}");
        }
    }
}

#[test]
fn a_time_selects_values_whose_changes_are_compacted() {
    let server = Server::start();
    prepare(&server, &["put app/db early", "put app/db_password early"]);
    let early = moment(&server);
    server.ok(&["put", "app/db", "good"]);
    let good = moment(&server);
    server.ok(&["compact", &revision_of(&server)]);
    prepare(&server, &["put app/db bad", "put app/db_password new"]);
    assert!(server.fails(1, &["restore", "app/db", "--at", &early]).contains("--revision"));
    server.ok(&["restore", "app/db", "--at", &good]);
    assert_eq!(values(&server), "app/db=good app/db_password=new clock=v ");

    let tokens = enable_auth(&server);
    let undo = |time| result_of(command(&["restore", "--at", time], &server.url, &[]).env("METCD_TOKEN", &tokens.alice));
    assert_result(&undo(&early), 1, &[], "Specify --revision");
    assert_result(&undo(&good), 0, &[("written", 1), ("unchanged", 1)], "can be missing");
}

#[test]
fn a_time_can_have_each_unambiguous_form() {
    let server = Server::start();
    server.ok(&["put", "app/a", "1"]);
    let error = |code, time| server.fails(code, &["restore", "--prefix=app/", "--at", time]);
    for time in [
        "2001-01-15T08:00Z",
        "2001-01-15T08:00:00+0000",
        "2001-01-15 08:00:00 UTC",
        "2001-01-15 02:30 -0530",
        "2001-01-15 09:00:00+01",
    ] {
        assert!(error(1, time).contains("before 2001-01-15T08:00:00Z"), "{time}");
    }
    for time in [
        "2001-01-15 08:00",
        "2001-01-15 08:00 CST",
        "2001-01-15 08:00 +1ä1",
        "10",
        "0",
        "1M",
        "",
    ] {
        error(2, time);
    }
    for time in ["10h", "10h ago"] {
        assert!(error(1, time).contains("no readable change"), "{time}");
    }
    assert_result(&restore(&["restore", "--at=1ms"], &server.url, &[]), 0, &[], "use --revision 2");
    // Each member would restore another moment.
    server.fails_with(2, &["backup", "restore", "missing", "--at=10m"], "same moment");
}

#[test]
fn a_shortened_list_is_reported_in_a_pipe() {
    let server = Server::start();
    prepare(&server, &["put a 1", "put a 2", "put b 1", "compact 3"]);
    for (words, note) in [
        (["ls", "--limit=1"], "1 of 2 keys"),
        (["du", "--limit=1"], "omitted: 1"),
        (["log", "a"], "before revision 3 is compacted"),
        (["log", "--prefix="], "before revision 3 is compacted"),
    ] {
        let done = server.metcd(&words);
        assert!(done.code == 0 && done.stderr.contains(note), "{words:?}: {}", done.stderr);
    }
    until("a measurement that includes both keys", || {
        std::thread::scope(|scope| {
            let top = scope.spawn(|| server.metcd(&["top", "--limit=1", "--duration=1s"]));
            while !top.is_finished() {
                imports(&server, &["--format=env"], "a=1\nb=1\n", 2);
            }
            top.join().unwrap().stderr.contains("raise --limit")
        })
    });
}

#[test]
fn a_log_that_ends_at_its_limit_says_so() {
    let server = Server::start();
    for value in ["1", "2", "3"] {
        server.ok(&["put", "app/a", value]);
    }
    for keys in ["app/a", "--prefix=app/"] {
        let cut = server.metcd(&["log", keys, "--limit=2"]);
        cut.reports(0, &["raise --limit"]);
        assert_eq!(cut.text().lines().count(), 2);
        assert_eq!(server.metcd(&["log", keys, "--limit=4"]).stderr, "");
    }
}

//! Reverts in reverse order, atomic restores, the selection of keys, and the printed undo commands.

use std::time::{Duration, SystemTime};

use metcd_harness::{assert_contains, assert_lacks};
use serde_json::{Value, json};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::{Fault, Source, TXN, assert_result, enable_auth, prepare, proxy, restore, revision_of, values};
use crate::support::{Done, Server, as_printed, metcd, run, succeeds};
use crate::terminal::Terminal;

fn revision(server: &Server) -> u64 {
    revision_of(server).parse().unwrap()
}

fn line(server: &Server, words: &str) -> Done {
    server.metcd(&Vec::from_iter(words.split(' ')))
}

/// Syncs `app/` with keys of one value, and returns the summary. Only flags select the cluster.
fn deploy(server: &Server, count: usize, value: &str) -> Value {
    let settings = String::from_iter((0..count).map(|n| format!("k{n:03}={value}\n")));
    let mut command = metcd();
    command.args(["sync", "-", "--format=env", "--prefix=app/", "--yes", "-ojson", "--timeout=60s"]);
    let done = run(command.args(["--endpoints", &server.url]), settings.as_bytes());
    done.reports(0, &[]);
    serde_json::from_slice(&done.stdout).unwrap()
}

/// Runs the command of the last undo hint without any variable.
#[track_caller]
fn follow(text: &str) -> Done {
    let hint = text.lines().rfind(|line| line.contains("to undo ")).expect(text);
    assert_contains(hint, &["guaranteed until"]);
    succeeds(&mut as_printed(hint.split_once("): ").unwrap().1, "/".as_ref()))
}

#[test]
fn deployments_are_reverted_in_reverse_order() {
    let server = Server::start();
    deploy(&server, 300, "good");
    let good = values(&server);
    let [bad, worse] = [(280, "bad"), (310, "worse")].map(|(count, value)| deploy(&server, count, value)["revision"].to_string());
    server.fails_with(3, &["revert", &bad], "300 keys (app/k000, ");
    server.fails_with(3, &["revert", &bad], &format!("such as revision {worse}"));
    let start = revision(&server);
    prepare(&server, &[&format!("revert {worse}"), "put app/k000 bad", &format!("revert {bad}")]);
    assert_eq!((values(&server), revision(&server)), (good, start + 3));
    assert_contains(&server.ok(&["revert", &bad]), &["nothing written", "300 unchanged"]);
}

#[test]
fn a_revert_overwrites_no_concurrent_write_and_no_later_lease() {
    let server = Server::start();
    prepare(&server, &["put app/a 1", "put app/a 2", "put app/a 2 --ttl=1h"]);
    server.fails_with(3, &["revert", "3"], "app/a");
    prepare(&server, &["put app/a 2"]);
    let url = proxy(&server, Fault::writes(&server, TXN, &["PUT /app/a"], false));
    line(&server, &format!("revert 3 --endpoints={url}")).reports(3, &["during the revert"]);
    assert_eq!(values(&server), "app/a=busy ");
}

#[test]
fn an_error_for_a_compacted_revision_advises_backups_and_no_watch() {
    let server = Server::start();
    prepare(&server, &["put app/a 1", "put app/a 2", "put app/a 3", "put app/a 4", "compact 5"]);
    for words in [
        "revert 3",
        "revert 5",
        "restore app/a --revision=2",
        "restore --prefix=app/ --revision=2",
    ] {
        let done = line(&server, words);
        done.reports(1, &["starts at revision 5 (compacted)", "snapshot restore"]);
        assert_lacks(&done.stderr, &["watch"]);
    }
}

#[test]
fn the_undo_of_a_sync_restores_large_deletions_and_can_be_undone() {
    // Above the limit of a request, above a lowered limit, and above a page of the history.
    for (count, bytes, max_request, undo) in [
        (10, 1_000_000, "8MiB", "revert"),
        (9, 900, "2KiB", "revert"),
        (18, 2_000_000, "8MiB", "restore"),
    ] {
        let max_value = format!("--set=limits.max_value_bytes={bytes}");
        let server = Server::start_with(&[&format!("--set=limits.max_request_bytes={max_request}"), &max_value]);
        for n in 0..count {
            server
                .metcd_with(&["put", &format!("app/large/{n}"), "-"], &vec![b'a' + n; bytes])
                .reports(0, &[]);
        }
        let before = values(&server);
        let command = deploy(&server, 1, "v")["revert"].as_str().unwrap().to_owned();
        assert_contains(&command, &[&format!("metcd {undo} "), "--timeout 1m"]);
        let done = succeeds(&mut as_printed(&command, "/".as_ref()));
        assert!(values(&server) == before, "{command}");
        if undo == "revert" {
            let deployed = command.split(' ').nth(2).unwrap();
            done.reports(
                0,
                &[
                    "clients see a mixture",
                    &format!("restore --revision {deployed} --delete-new --prefix PREFIX"),
                ],
            );
            // A restore of the common prefix would delete the later keys of other clients.
            assert_lacks(&done.text(), &["--delete-new"]);
            line(&server, &format!("restore --prefix=app/ --revision={deployed} --delete-new")).reports(0, &[]);
            assert_eq!(values(&server), "app/k000=v ");
        }
    }
}

#[test]
fn a_revert_in_batches_stops_at_a_concurrent_write_and_can_be_repeated() {
    let server = Server::start();
    for n in 0..10 {
        server
            .metcd_with(&["put", &format!("app/{n}"), "-"], &vec![b'v'; 1_000_000])
            .reports(0, &[]);
    }
    let before = values(&server);
    prepare(&server, &["del --prefix app/"]);
    // The check of the space follows the comparison of the values.
    let url = proxy(&server, Fault::writes(&server, "/quotas", &["PUT /app/5"], false));
    line(&server, &format!("revert 12 --endpoints={url}")).reports(1, &["incomplete"]);
    assert_eq!(server.ok(&["get", "app/5"]), "busy");
    prepare(&server, &["del app/5", "revert 12"]);
    assert!(values(&server) == before);
}

#[test]
fn an_undo_is_guaranteed_for_the_retention_of_the_cluster() {
    for (flags, seconds) in [(&[][..], 3600), (&["--set=history.retain=3h"], 3 * 3600)] {
        let server = Server::start_with(flags);
        let earliest = SystemTime::now() - Duration::from_secs(1);
        let summary = deploy(&server, 1, "v");
        let until = OffsetDateTime::parse(summary["revert_until"].as_str().unwrap(), &Rfc3339).unwrap();
        let start = SystemTime::from(until) - Duration::from_secs(seconds);
        assert!((earliest..=SystemTime::now()).contains(&start), "{summary}");
    }
}

#[test]
fn a_restore_is_one_revision_also_after_a_conflict_or_a_lost_response() {
    let server = Server::start();
    let good = format!("--revision={}", deploy(&server, 300, "good")["revision"]);
    let busy = Fault::writes(&server, TXN, &["PUT /app/k007", "PUT /app/k250"], false);
    for (fault, kept) in [(None, 0), (Some(Fault::LostResponse), 0), (Some(busy), 2)] {
        deploy(&server, 320, "bad");
        let (start, url) = (revision(&server), fault.map_or(server.url.clone(), |fault| proxy(&server, fault)));
        let result = restore(&["restore", &good], &url, &["--delete-new"]);
        assert_result(
            &result,
            i32::from(kept > 0),
            &[("written", 300 - kept), ("deleted", 20), ("kept_busy", kept)],
            "",
        );
        assert_lacks(&result.0.stderr, &["not atomic"]);
        assert_eq!(revision(&server), start + kept + 1);
        assert_eq!(values(&server).matches("=good").count() as u64, 300 - kept);
    }
}

#[test]
fn each_source_selects_one_key_or_a_prefix_without_its_neighbors() {
    let (source, dir) = (Source::start(), tempfile::tempdir().unwrap());
    let (server, file) = (&source.server, dir.path().join("file").to_str().unwrap().to_owned());
    prepare(
        server,
        &["put app/db good", "put app/db_password leaked", "put app/lock 1 --ttl=1h"],
    );
    let good = source.uploaded();
    prepare(server, &[&format!("snapshot save {file}"), "del app/lock"]);
    let backup = source.backup.path().display();
    for words in [
        "restore".to_owned(),
        format!("snapshot restore {file}"),
        format!("backup restore {backup}"),
    ] {
        prepare(server, &["put app/db bad", "put app/db_password rotated", "put app/d 1"]);
        // Without --into, the command would find no cluster.
        let restore = |keys: &str| {
            let all = format!("{words} --revision={good} --timeout=60s --into={} {keys}", server.url);
            run(metcd().args(all.split(' ')), b"")
        };
        for keys in ["--prefix=app/db", "--prefix=app --delete-new --yes", "--prefix=app --dry-run"] {
            restore(keys).reports(2, &["includes its neighbors", "omit --prefix"]);
        }
        restore("app/d").reports(3, &["did not exist"]);
        restore("app/lock").reports(1, &["had a lease"]);
        assert_eq!(values(server), "app/d=1 app/db=bad app/db_password=rotated ", "{words}");
        restore("app/db").reports(0, &[]);
        restore("app/d --delete-new").reports(0, &[]);
        assert_eq!(values(server), "app/db=good app/db_password=rotated ", "{words}");
        restore("--prefix=app/db --include-neighbors").reports(0, &[]);
        assert_eq!(values(server), "app/db=good app/db_password=leaked ", "{words}");
    }
}

#[test]
fn a_key_without_any_flag_changes_no_cluster() {
    let (server, dir) = (Server::start(), tempfile::tempdir().unwrap());
    let file = dir.path().join("file").to_str().unwrap().to_owned();
    prepare(&server, &["put db old", &format!("snapshot save {file}"), "put db new"]);
    for kind in ["snapshot", "backup"] {
        let mut command = metcd();
        command.env("METCD_ENDPOINTS", &server.url);
        run(command.args([kind, "restore", file.as_str(), "db"]), b"").reports(2, &["--into URL"]);
    }
    assert_eq!(values(&server), "db=new ");
}

#[test]
fn a_user_of_one_key_restores_it_from_a_snapshot() {
    let (server, dir) = (Server::start(), tempfile::tempdir().unwrap());
    let file = dir.path().join("file").to_str().unwrap().to_owned();
    prepare(
        &server,
        &["put db good", "put db2 good", &format!("snapshot save {file}"), "put db bad"],
    );
    let tokens = enable_auth(&server);
    let by = |token: &str, words: &str| succeeds(server.command().env("METCD_TOKEN", token).args(words.split(' '))).text();
    by(&tokens.root, "role grant app readwrite db");
    by(&tokens.alice, &format!("snapshot restore {file} db --into={}", server.url));
    assert_eq!(by(&tokens.alice, "get db"), "good");
    let txn = json!({"then": [{"put": {"key": "db", "value": "bad"}}, {"put": {"key": "app/a", "value": "bad"}}]});
    by(&tokens.alice, &format!("txn {txn}"));
    by(&tokens.alice, "revert 6");
    assert_eq!(by(&tokens.alice, "get db"), "good");
}

#[test]
fn the_undo_of_a_deletion_or_a_restore_selects_the_same_keys() {
    let (server, dir) = (Server::start(), tempfile::tempdir().unwrap());
    prepare(&server, &["put -- -db old", "put -- -db2 old", "put app/a 1", "put app2/a 1"]);
    succeeds(server.command().current_dir(dir.path()).args(["snapshot", "save", "file"]));
    prepare(&server, &["del -- -db", "put app2/a 2", "put other 1"]);
    let (url, file) = (&server.url, dir.path().join("file").display().to_string());
    for words in [
        format!("del --prefix app --endpoints {url}"),
        format!("restore --prefix app --include-neighbors --revision 4 --delete-new --into {url}"),
        format!("snapshot restore {file} --into {url} -- -db"),
    ] {
        let before = values(&server);
        let Some(terminal) = Terminal::open(&server, &words, dir.path()) else {
            return;
        };
        let shown = terminal.end();
        assert_ne!(values(&server), before, "{shown}");
        prepare(&server, &["put -- -db2 later"]);
        follow(&shown.replace('\r', ""));
        assert_eq!(values(&server), before.replace("-db2=old", "-db2=later"), "{shown}");
        prepare(&server, &["put -- -db2 old"]);
    }
}

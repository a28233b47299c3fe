//! The meaning of a source: line endings, unread parts, links, versions and ambiguous lines.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use metcd_harness::{assert_contains, assert_lacks};
use serde_json::json;

use super::{directory, files, name, numbered, prepare, revision, settings, sync};
use crate::support::{Done, Server, as_printed, run};

fn sync_in(server: &Server, dir: impl AsRef<Path>, words: &str) -> Done {
    let mut command = server.command();
    run(command.current_dir(dir).args(["sync", "--prefix=app/"]).args(words.split(' ')), b"")
}

fn link(dir: impl AsRef<Path>, links: &[(&str, &str)]) {
    for (link, target) in links {
        symlink(target, dir.as_ref().join(link)).unwrap();
    }
}

#[test]
fn only_a_text_file_of_one_line_loses_its_ending_and_an_export_names_such_values() {
    let server = Server::start();
    let cases: [(&str, &[u8], &[u8]); 14] = [
        ("lf", b"10\n", b"10"),
        ("crlf", b" 1\t0 \r\n", b" 1\t0 "),
        ("bom", b"\xef\xbb\xbf10\r\n", b"10"),
        ("newline", b"\n", b""),
        ("empty", b"", b""),
        ("bare", b"10", b"10"),
        ("two", b"\xef\xbb\xbfa\nb\n", b"\xef\xbb\xbfa\nb\n"),
        ("blank", b"10\n\n", b"10\n\n"),
        ("cr", b"a\rb\n", b"a\rb\n"),
        ("protobuf", b"\x08\n", b"\x08\n"),
        ("nul", b"1\0\n", b"1\0\n"),
        ("latin", b"\xe4\n", b"\xe4\n"),
        ("utf16", b"\xff\xfe1\0\r\0\n\0", b"\xff\xfe1\0\r\0\n\0"),
        ("binary", b"\xe4\x01\n", b"\xe4\x01\n"),
    ];
    let dir = directory(cases.map(|(name, file, _)| (name, file)));
    sync_in(&server, &dir, ".").reports(0, &["2 keys (app/latin, app/utf16)", "as UTF-8"]);
    assert_eq!(
        files(&server),
        cases.map(|(name, _, value)| (name.to_owned(), value.to_vec())).into()
    );
    assert_eq!(
        server
            .metcd(&["export", "app/", "--directory", &format!("{}/.1", name(&dir))])
            .stderr,
        ""
    );
    sync_in(&server, &dir, ".1 --check").reports(0, &[]);

    sync_in(&server, &dir, ". --exact").reports(0, &[]);
    assert_eq!(files(&server), cases.map(|(name, file, _)| (name.to_owned(), file.to_vec())).into());
    let exported = server.metcd(&["export", "app/", "--directory", &format!("{}/.2", name(&dir))]);
    exported.reports(0, &["4 keys (app/bom, app/crlf, app/lf, app/newline)", "--exact"]);
    sync_in(&server, &dir, ".2 --check --exact").reports(0, &[]);
    sync_in(&server, &dir, ".2 --check").reports(3, &["4 keys differ"]);
}

#[test]
fn hidden_names_and_folder_keys_are_omitted_on_both_sides() {
    let (server, dir) = (
        Server::start(),
        directory([(".git/HEAD", "x"), (".new", "x"), ("web/.env", "x"), ("web/port", "80")]),
    );
    prepare(&server, &["put app/web/.env live", "put app/.old/a live", "put app/gone 1"]);
    server.put_each(&["app/", "app/web/", "app/unused/"], "");
    let done = sync_in(&server, &dir, ".");
    done.reports(0, &["3 keys (app/.new, app/.old/a, app/web/.env)"]);
    assert_contains(&done.text(), &["1 deleted, 0 unchanged, 3 hidden\ndeleted 1 keys (app/gone)\n"]);
    assert_eq!(settings(&server), "= .old/a=live unused/= web/= web/.env=live web/port=80");

    let copy = tempfile::tempdir().unwrap();
    let exported = server.metcd(&["export", "app/", "--directory", name(&copy)]);
    exported.reports(
        0,
        &["(app/, app/unused/, app/web/) are empty folders", "(app/.old/a, app/web/.env)"],
    );
    assert_eq!(exported.text(), "exported 1 keys\n");
    let checked = sync_in(&server, &copy, ". --check -ojson");
    checked.reports(0, &[]);
    assert_contains(&checked.text(), &[r#""hidden":2"#]);
    // A file of settings can have each name.
    sync(&server, ".a=1", &[]).reports(0, &[]);
    assert_eq!(settings(&server), ".a=1");
}

#[test]
fn an_empty_directory_loses_its_keys_only_with_yes() {
    let (server, dir) = (Server::start(), directory([("pool", "2"), ("failed/.git", "gitdir: ..")]));
    for empty in ["plain", "nested/a/b", "unused"] {
        fs::create_dir_all(dir.path().join(empty)).unwrap();
    }
    for key in ["plain/host", "plain/deep/host", "nested/host", "nested/a/b/host", "failed/host"] {
        sync(&server, &format!("pool=1 plain=1 plain2/host=1 {key}=1"), &[]).reports(0, &[]);
        let (start, named) = (revision(&server), format!("1 keys (app/{key})"));
        sync_in(&server, &dir, ".").reports(2, &[&named, "submodule", "--yes"]);
        sync_in(&server, &dir, ". --check").reports(3, &[&named, "--yes"]);
        assert_eq!(revision(&server), start);
        sync_in(&server, &dir, ". --yes").reports(0, &[]);
        assert_eq!(settings(&server), "pool=2");
    }
    sync(&server, "plain2/host=1", &[]).reports(0, &[]);
    sync_in(&server, &dir, ".").reports(0, &[]);
}

#[test]
fn the_advised_removals_let_an_export_and_a_sync_continue() {
    let (server, dir) = (Server::start(), directory([("unrelated", "")]));
    prepare(&server, &["put app/db 1", "put app/db/host 2", "put app/pool 3"]);
    let export = || run(server.command().current_dir(&dir).args(["export", "app/", "--directory=out"]), b"");
    export().reports(1, &["app/db/host", "delete that key"]);
    prepare(&server, &["del app/db"]);
    export().reports(0, &[]);
    fs::remove_file(dir.path().join("out/db/host")).unwrap();
    sync_in(&server, &dir, "out").reports(2, &["remove the directory"]);
    fs::remove_dir(dir.path().join("out/db")).unwrap();
    sync_in(&server, &dir, "out").reports(0, &[]);
    assert_eq!(settings(&server), "pool=3");
}

#[test]
fn a_sync_that_keeps_none_of_more_than_ten_keys_needs_yes() {
    let server = Server::start();
    prepare(&server, &["put app/lock held --ttl=1h"]);
    for (count, source, code) in [(10, "a=1", 0), (11, "a=1", 2), (12, "k000=1", 0), (12, "k000=2", 0)] {
        sync(&server, &numbered(count, "1"), &[]).reports(0, &[]);
        let start = revision(&server);
        sync(&server, source, &["--batches"]).reports(code, &[]);
        assert_eq!(revision(&server), start + u64::from(code == 0));
    }
    sync(&server, &numbered(11, "1"), &[]).reports(0, &[]);
    sync(&server, "a=1", &[]).reports(2, &["11 keys (app/k000, ", "check the prefix", "--yes"]);
    let done: serde_json::Value = serde_json::from_str(&sync(&server, "a=1", &["--yes", "-ojson"]).text()).unwrap();
    assert_eq!((&done["deleted"], &done["first_deleted"][0]), (&json!(11), &json!("app/k000")));
    sync(&server, "b=1", &["-otable"]).reports(0, &["1 keys (app/a) were deleted"]);
}

#[test]
fn a_link_out_of_the_source_or_to_a_hidden_name_needs_a_flag_in_each_mode() {
    let server = Server::start();
    let outside = directory([("a.env", "a=secret"), ("repository/.git", ""), ("repository/a", "secret")]);
    let repository = format!("{}/repository", name(&outside));
    let checkout = directory([
        (".git/config", "a=secret"),
        ("shared.env", "a=secret"),
        ("up/a", "1"),
        ("dot/.env", "a=secret"),
        ("dots/..env", "a=secret"),
        ("directory/a", "1"),
        ("data/a", "1"),
        ("false/.env", "a=secret"),
        ("false/..1/b", "1"),
        ("fine/a", "1"),
        ("fine/real/b.env", "b=1"),
        ("map/..2027/.env", "a=1"),
        ("map/..2027/items/b.env", "b=1"),
        (".worktrees/1/.git", "gitdir: .."),
        (".worktrees/1/a.env", "a=1"),
    ]);
    let links = [
        ("up/link", "../shared.env"),
        ("up.env", "up/link"),
        ("dot/link", ".env"),
        ("dots/link", "..env"),
        ("directory/link", name(&outside)),
        ("data/..data", name(&outside)),
        ("linked", name(&outside)),
        ("other", &repository),
        ("false/..data", "..1"),
        ("false/a.env", "..data/a.env"),
        ("false/..1/a.env", "../.env"),
        ("git", ".git"),
        ("git.env", ".git/config"),
        ("out.env", "linked/a.env"),
        ("fine/link", "../fine/real"),
        ("same", "fine"),
        ("map/..data", "..2027"),
        ("map/.env", "..data/.env"),
        ("map/items", "..data/items"),
        ("current", ".worktrees/1"),
    ];
    link(&checkout, &links);
    for source in "up dot dots directory data linked linked/ linked/. linked/a.env other false/a.env git git.env out.env".split(' ') {
        let start = revision(&server);
        for mode in ["--dry-run", "--check", "--yes"] {
            let done = sync_in(&server, &checkout, &format!("{source} {mode}"));
            done.reports(1, &["--follow-links"]);
            assert_lacks(&(done.text() + &done.stderr), &["secret"]);
        }
        assert_eq!(revision(&server), start);
        sync_in(&server, &checkout, &format!("{source} --follow-links")).reports(0, &[]);
        assert_contains(&settings(&server), &["secret"]);
    }
    for source in "fine same/ same/link/b.env up.env map map/.env map/items map/items/b.env current current/a.env".split(' ') {
        sync_in(&server, &checkout, &format!("{source} --dry-run")).reports(0, &[]);
    }
    for script in [
        "metcd sync /dev/stdin --format env --prefix app/ <shared.env",
        "cd / && metcd sync \"$FILE\" --prefix app/ --check",
    ] {
        let mut shell = as_printed(script, checkout.path());
        shell.env("FILE", checkout.path().join("shared.env"));
        run(shell.env("METCD_ENDPOINTS", &server.url), b"").reports(0, &[]);
    }
}

#[test]
fn an_archive_of_a_commit_has_the_rules_of_a_checkout() {
    let (server, outside) = (Server::start(), directory([("a", "secret")]));
    let archive = directory([(".hidden/a", "secret"), ("fine/a", "1"), (".worktrees/1/a", "1")]);
    let links = [
        ("out", name(&outside)),
        ("dot", ".hidden"),
        ("same", "fine"),
        ("current", ".worktrees/1"),
    ];
    link(&archive, &links);
    for source in ["out", "dot", &format!("{}/out", name(&archive))] {
        sync_in(&server, &archive, &format!("{source} --dry-run")).reports(1, &["--follow-links"]);
    }
    for source in ["same", "current"] {
        sync_in(&server, &archive, &format!("{source} --dry-run")).reports(0, &[]);
    }
    // A link outside of the working directory is the user's choice.
    sync_in(&server, &outside, &format!("{}/out --dry-run", name(&archive))).reports(0, &[]);
}

#[test]
fn a_config_map_is_complete_before_its_visible_links_are_updated() {
    let (server, dir) = (
        Server::start(),
        directory([("db/..2/a", "2"), ("db/..2/new", "2"), ("db/..1/old", "1"), ("db/own", "2")]),
    );
    link(&dir, &[("db/..data", "..2"), ("db/a", "..data/a"), ("db/old", "..data/old")]);
    assert_eq!(sync_in(&server, &dir, ".").stderr, "");
    assert_eq!(settings(&server), "db/a=2 db/new=2 db/own=2");
}

#[test]
fn a_source_that_is_replaced_during_the_read_gives_one_version_or_an_error() {
    let server = Server::start();
    let version = |version| (0..200).map(move |number| (format!("map/..{version}/{number}"), version));
    let dir = directory(version("a").chain(version("b")));
    link(&dir, &[("map/..data", "..a"), ("current", "map/..a")]);
    (0..200).for_each(|number| link(&dir, &[(&format!("map/{number}"), &format!("..data/{number}"))]));
    for (source, replaced, parent) in [("current/", "current", "map/"), ("map", "map/..data", "")] {
        let is_over = AtomicBool::new(false);
        let results = std::thread::scope(|scope| {
            scope.spawn(|| {
                for version in ["a", "b"]
                    .iter()
                    .cycle()
                    .take_while(|_| !is_over.load(Ordering::Relaxed))
                    .take(1_000_000)
                {
                    link(&dir, &[("next", &format!("{parent}..{version}"))]);
                    fs::rename(dir.path().join("next"), dir.path().join(replaced)).unwrap();
                }
            });
            let results = Vec::from_iter((0..8).map(|_| sync_in(&server, &dir, &format!("{source} --dry-run"))));
            is_over.store(true, Ordering::Relaxed);
            results
        });
        for done in results {
            let counts = ["\n+a\n", "\n+b\n"].map(|line| done.text().matches(line).count());
            match done.code {
                0 => assert!(counts == [200, 0] || counts == [0, 200], "{source}: {counts:?}"),
                _ => done.reports(1, &["updated while it was read"]),
            }
        }
    }
}

#[test]
fn a_check_prints_values_only_with_patch() {
    let server = Server::start();
    sync(&server, "changed=secret1 gone=secret2", &[]).reports(0, &[]);
    let source = "changed=secret3 new=secret4";
    for flag in ["-oplain", "-ojson", "-otable", "--dry-run"] {
        let done = sync(&server, source, &["--check", flag]);
        done.reports(3, &[]);
        assert_contains(
            &done.text(),
            &["overwrite", "app/changed", "delete", "app/gone", "create", "app/new"],
        );
        assert_lacks(&(done.text() + &done.stderr), &["secret"]);
    }
    for flags in [
        &["--check", "--patch"][..],
        &["--check", "--patch", "-ojson"],
        &["--dry-run"],
        &["--patch"],
    ] {
        assert_contains(&sync(&server, source, flags).text(), &["secret1", "secret2", "secret3", "secret4"]);
    }
    assert_eq!(settings(&server), source);
}

#[test]
fn no_error_of_a_check_has_a_value() {
    let server = Server::start();
    for (format, bad) in [
        ("csv", "key,value,ttl\nA,1,secret"),
        ("csv", "key,value\nA,\"secret"),
        ("json-map", r#"{"A":"1","secret"}"#),
        ("json-map", r#"{"A":secret}"#),
        ("json-map", r#"{"A":["secret"]}"#),
        ("env", "A=1\nsecret"),
        ("properties", r"A=\usecret"),
    ] {
        let done = server.metcd_with(&["sync", "-", "--prefix=app/", "--check", "--format", format], bad.as_bytes());
        done.reports(1, &["line "]);
        assert_lacks(&(done.text() + &done.stderr), &["secr"]);
    }
}

#[test]
fn an_ambiguous_line_writes_nothing_and_its_advised_spelling_is_text() {
    let server = Server::start();
    for (format, bad, spelling, good, value) in [
        ("env", "A=${secret}", "A='${NAME}'", "A='${NAME}'", "${NAME}"),
        ("env", "A=\"\n$secret\"", r#"A="\${NAME}""#, r#"A="\${NAME}""#, "${NAME}"),
        ("env", "A=secret #1", "A='text #1'", "A='text #1'", "text #1"),
        ("env", r#"A="C:\temp\secret""#, r"A='C:\temp'", r"A='C:\temp'", r"C:\temp"),
        ("properties", "b:\n  A: secret", "`name=`", "b=\n  A: 1", "1"),
        ("csv", "key,value\nA, secret", "\" text\"", "key,value\nA,\" text\"", " text"),
        ("csv", "A,secret", "`key,value`", "key,value\nA,1", "1"),
        ("csv", "B,\nkey,value\nA,secret", "remove it", "key,value\nA,2", "2"),
        ("csv", "key,value,\nA,secret,5", "name each column", ",key,value,note\n0,A,3,5", "3"),
        ("csv", "A,secret,5", "double quotes", "key,value\nA,\"1,5\"", "1,5"),
    ] {
        for command in [&["import"][..], &["sync", "-"]] {
            let (args, start) = ([command, &["--format", format, "--prefix=", "--yes"]].concat(), revision(&server));
            let done = server.metcd_with(&args, bad.as_bytes());
            done.reports(1, &["line ", spelling]);
            assert_lacks(&done.stderr, &["secret"]);
            assert_eq!(revision(&server), start);
            server.metcd_with(&args, good.as_bytes()).reports(0, &[]);
            assert_eq!(server.ok(&["get", "A"]), value);
        }
    }
}

#[test]
fn a_sync_moves_no_key_that_an_import_has_written() {
    let server = Server::start();
    for (format, text, code) in [
        ("env", "app/a=1", 0),
        ("properties", "a=1\na=2", 0),
        ("json-map", r#"{"app/a":1}"#, 1),
        ("json-map", r#"{"b":1,"app/a":1}"#, 1),
        ("csv", "key,value\napp/a,1", 1),
    ] {
        let flags = ["-", "--prefix=app/", "--format", format];
        server
            .metcd_with(&[&["import"], &flags[..]].concat(), text.as_bytes())
            .reports(0, &[]);
        let start = revision(&server);
        server
            .metcd_with(&[&["sync"], &flags[..]].concat(), text.as_bytes())
            .reports(code, &[]);
        assert_eq!(revision(&server), start, "{text}");
        prepare(&server, &["del --prefix app/"]);
    }
}

#[test]
fn properties_keep_each_space_that_java_keeps() {
    let server = Server::start();
    let text = "\u{3000}a=1\nb = \u{a0}2\nc \u{2003}3\nd=\\\n \u{3000}4\n\u{c}\te\t:\u{c}\u{b}5";
    server
        .metcd_with(&["sync", "-", "--prefix=app/", "--format=properties"], text.as_bytes())
        .reports(0, &[]);
    let wanted = [
        ("\u{3000}a", "1"),
        ("b", "\u{a0}2"),
        ("c", "\u{2003}3"),
        ("d", "\u{3000}4"),
        ("e", "\u{b}5"),
    ];
    assert_eq!(files(&server), wanted.map(|(name, value)| (name.to_owned(), value.into())).into());
}

#[test]
fn no_format_turns_the_fields_of_an_export_into_keys() {
    let server = Server::start();
    sync(&server, "a=1 b=2", &[]).reports(0, &[]);
    for words in ["export", "export none/", "get app/a -ojson"] {
        let text = super::line(&server, words).text();
        for format in [
            "-oplain",
            "--format=json-map",
            "--format=env",
            "--format=properties",
            "--format=csv",
        ] {
            server
                .metcd_with(&["sync", "-", "--prefix=app/", format], text.as_bytes())
                .reports(1, &[]);
        }
        server
            .metcd_with(&["import", "--format=json-map"], text.as_bytes())
            .reports(1, &["looks like an export"]);
    }
    assert_eq!(revision(&server), 2);
    let two = server.metcd_with(&["sync", "-", "--prefix=app/", "--format=json-map"], br#"{"key":1,"value":2}"#);
    assert_eq!((two.code, settings(&server).as_str()), (0, "key=1 value=2"));
}

#[test]
fn a_pointer_of_git_lfs_and_a_source_above_the_limit_write_nothing() {
    let server = Server::start();
    let pointer = "version https://git-lfs.github.com/spec/v1\noid sha256:4d7a\nsize 12345\n";
    let dir = directory([("lfs/a.properties", pointer), ("large/a", ""), ("wide/9/.keep", "")]);
    for source in ["lfs", "lfs --exact", "lfs/a.properties"] {
        sync_in(&server, &dir, source).reports(1, &["git lfs pull"]);
    }
    fs::File::create(dir.path().join("large/a")).unwrap().set_len(30 << 20).unwrap();
    link(&dir, &[("large/b", "a"), ("large/c", "a")]);
    // Each level has ten links to the next one.
    for level in 0..9 {
        fs::create_dir(dir.path().join(format!("wide/{level}"))).unwrap();
        (0..10).for_each(|number| link(&dir, &[(&format!("wide/{level}/{number:0250}"), &format!("../{}", level + 1))]));
    }
    for source in ["large", "wide"] {
        sync_in(&server, &dir, source).reports(1, &["exceeds 64 MiB"]);
    }
    assert_eq!(revision(&server), 1);
}

//! Configuration as code: `sync`, `export --directory`, `diff --prefix`, `revert` and the filters of `log`.

mod source;

use std::collections::BTreeMap;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::Path;

use metcd_harness::{assert_contains, assert_lacks, request};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::json;
use tempfile::TempDir;

use crate::support::{Done, Server, as_printed, run};
use crate::terminal::Terminal;
use crate::undo::{Fault, TXN, proxy};

type Files = BTreeMap<String, Vec<u8>>;

fn directory<N: AsRef<Path>, V: AsRef<[u8]>>(files: impl IntoIterator<Item = (N, V)>) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    for (name, value) in files {
        let path = dir.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, value).unwrap();
    }
    dir
}

fn name(dir: &TempDir) -> &str {
    dir.path().to_str().unwrap()
}

fn line(server: &Server, words: &str) -> Done {
    server.metcd(&Vec::from_iter(words.split(' ')))
}

fn prepare(server: &Server, lines: &[&str]) {
    lines.iter().for_each(|words| line(server, words).reports(0, &[]));
}

/// Syncs `app/` with the settings, which are separated by spaces.
fn sync(server: &Server, settings: &str, flags: &[&str]) -> Done {
    let args = [&["sync", "-", "--format=env", "--prefix=app/"], flags].concat();
    server.metcd_with(&args, settings.replace(' ', "\n").as_bytes())
}

fn files(server: &Server) -> Files {
    let kvs: Vec<metcd_client::KeyValue> = serde_json::from_value(server.json(&["ls", "app/", "--values"])["kvs"].take()).unwrap();
    kvs.into_iter()
        .map(|kv| (String::from_utf8(kv.key[4..].to_vec()).unwrap(), kv.value))
        .collect()
}

fn settings(server: &Server) -> String {
    Vec::from_iter(files(server).iter().map(|(name, value)| format!("{name}={}", value.escape_ascii()))).join(" ")
}

fn revision(server: &Server) -> u64 {
    server.json(&["ls", "--count"])["revision"].as_u64().unwrap()
}

/// Returns the flag for a proxy that runs a command before the first transaction.
fn interfering(server: &Server, words: &str) -> String {
    let mut command = server.command();
    command.args(words.split(' '));
    let fault = Fault::Before(TXN, Box::new(move || run(&mut command, b"").reports(0, &[])));
    format!("--endpoints={}", proxy(server, fault))
}

fn numbered(count: usize, value: &str) -> String {
    Vec::from_iter((0..count).map(|number| format!("k{number:03}={value}"))).join(" ")
}

#[test]
fn a_sync_reaches_its_source_and_its_revert_restores_the_earlier_state() {
    let server = Server::start();
    prepare(&server, &["put app0 neighbor", "put app neighbor"]);
    for seed in 0..16 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut source = Files::new();
        for name in ["a", "a-b", "a b", "b/a", "b/c/d", "b0", "ä", "%2F", "z"] {
            let values: [&[u8]; 5] = [b"", b"1", b"1\n", b"\xff\0", b"\x1b[0m\r\n"];
            source.extend(values.get(random.random_range(0..7)).map(|value| (name.to_owned(), value.to_vec())));
        }
        let (dir, earlier, start) = (directory(&source), files(&server), revision(&server));
        let args = ["sync", name(&dir), "--prefix=app/", "--yes", "--exact"];
        let differs = u64::from(source != earlier);
        assert_eq!(
            server.metcd(&[&args[..], &["--check"]].concat()).code,
            3 * differs as i32,
            "seed {seed}"
        );
        let planned = server.json(&[&args[..], &["--dry-run"]].concat());
        let done = server.json(&args);
        assert_eq!(server.json(&args)["revision"], json!(null), "seed {seed}");
        assert_eq!((&files(&server), revision(&server)), (&source, start + differs), "seed {seed}");
        assert_eq!(
            server.json(&["diff", "--prefix", "app/", &start.to_string()])["changes"],
            planned["changes"],
            "seed {seed}"
        );
        let copy = tempfile::tempdir().unwrap();
        server.metcd(&["export", "app/", "--directory", name(&copy)]).reports(0, &[]);
        server.ok(&["sync", name(&copy), "--prefix=app/", "--check", "--exact"]);
        let Some(revert) = done["revert"].as_str() else { continue };
        prepare(&server, &["put later 1"]);
        run(as_printed(revert, dir.path()).env("METCD_ENDPOINTS", &server.url), b"").reports(0, &[]);
        assert_eq!((files(&server), revision(&server)), (earlier, start + 3), "seed {seed}");
        server.ok(&args);
    }
    assert_eq!(server.ok(&["get", "app0"]) + &server.ok(&["get", "app"]), "neighborneighbor");
}

#[test]
fn each_format_of_settings_is_synced_in_one_revision_with_the_default_limits() {
    let server = Server::start();
    for (file, head, separator) in [("a.env", "", "="), ("a.properties", "", " : "), ("a.csv", "key,value\n", ",")] {
        let lines = String::from_iter((0..300).map(|number| format!("k{number:03}{separator}{file}\n")));
        let (dir, start) = (directory([(file, head.to_owned() + &lines)]), revision(&server));
        server.ok(&["sync", &format!("{}/{file}", name(&dir)), "--prefix=app/"]);
        assert_eq!((settings(&server), revision(&server)), (numbered(300, file), start + 1));
    }
    let reverted = server.json(&["revert", "4"]);
    assert_eq!((&reverted["overwritten"], &reverted["revision"]), (&json!(300), &json!(5)));
    let empty = tempfile::tempdir().unwrap();
    server.fails_with(2, &["sync", name(&empty), "--prefix=app2", "--yes"], "--prefix app2/");
    assert_eq!(server.json(&["sync", name(&empty), "--prefix=", "--yes"])["deleted"], 300);
    assert_eq!(settings(&server), "");
}

#[test]
fn a_concurrent_change_never_leaves_a_mixture() {
    let (server, other) = (Server::start(), directory([("a", "1")]));
    let only_deletes = format!("sync {} --prefix=app/", name(&other));
    for change in [
        "put app/new 1",
        "put app/b 9",
        "put app/a 9",
        "del app/a",
        "del app/b",
        &only_deletes,
    ] {
        sync(&server, "a=1 b=1", &[]).reports(0, &[]);
        let start = revision(&server);
        sync(&server, "a=2 b=1", &[&interfering(&server, change)]).reports(0, &[]);
        assert_eq!(
            (settings(&server), revision(&server)),
            ("a=2 b=1".to_owned(), start + 2),
            "{change}"
        );
    }
    let start = revision(&server);
    let lossy = format!("--endpoints={}", proxy(&server, Fault::LostResponse));
    assert_contains(
        &sync(&server, "a=3", &[&lossy]).text(),
        &["1 overwritten, 1 deleted", &format!("metcd revert {}", start + 1)],
    );
    assert_eq!(revision(&server), start + 1);
}

#[test]
fn a_prefix_above_the_limit_of_comparisons_is_synced_in_one_revision() {
    let (server, all) = (Server::start_with(&["--set=limits.max_txn_ops=128"]), numbered(300, "1"));
    sync(&server, &all, &["--batches"]).reports(0, &[]);
    for (number, change) in ["del app/k000", "del app/k299", "put app/k150 9", "put app/new 1"]
        .iter()
        .enumerate()
    {
        let (source, start) = (format!("{all} z={number}"), revision(&server));
        let done = sync(&server, &source, &[&interfering(&server, change)]).text();
        assert_contains(&done, &[&format!("metcd revert {}", start + 2)]);
        assert_eq!((settings(&server), revision(&server)), (source, start + 2), "{change}");
    }
    let done = sync(&server, &all, &[&interfering(&server, "del app/z")]).text();
    assert_contains(&done, &["nothing written"]);
    assert_lacks(&done, &["revert"]);
}

#[test]
fn a_nested_guard_covers_leases_and_leaves_the_limit_to_the_writes_of_a_restricted_user() {
    let (server, all) = (Server::start_with(&["--set=limits.max_txn_ops=128"]), numbered(300, "1"));
    sync(&server, &all, &["--batches"]).reports(0, &[]);
    let start = revision(&server);
    let attaching = interfering(&server, "put app/k100 1 --ttl=1h");
    sync(&server, &(all.clone() + " k100=2 z=1"), &[&attaching]).reports(1, &["(app/k100)"]);
    assert_eq!((settings(&server), revision(&server)), (all.clone() + " z=1", start + 2));

    prepare(
        &server,
        &[
            "role add app",
            "role grant app readwrite --prefix app/",
            "user add deploy --role app",
        ],
    );
    let deploy = line(&server, "token new deploy").text();
    prepare(&server, &["auth enable"]);
    let mut command = server.command();
    command.env("METCD_TOKEN", deploy.trim());
    command.args(["sync", "-", "--format=env", "--prefix=app/"]);
    let source = all.replace("k100=1", "z=1").replacen("=1", "=2", 126).replace(' ', "\n");
    let done = run(&mut command, source.as_bytes());
    done.reports(0, &[]);
    assert_contains(&done.text(), &["126 overwritten", &format!("metcd revert {}", start + 3)]);
}

#[test]
fn a_key_that_loses_its_lease_is_compared_again() {
    let server = Server::start();
    prepare(&server, &["put app/b held --ttl=1h"]);
    sync(&server, "a=1", &[&interfering(&server, "put app/b permanent")]).reports(0, &[]);
    assert_eq!((settings(&server).as_str(), revision(&server)), ("a=1", 4));
}

#[test]
fn a_revert_above_a_limit_writes_several_revisions() {
    let server = Server::start_with(&["--set=limits.max_txn_ops=5"]);
    prepare(&server, &["put app/old 1"]);
    let put = |key| json!({"put": {"key": format!("app/{key}"), "value": "2"}});
    let pairs = [["a", "b"], ["c", "d"], ["e", "old"]].map(|keys| json!({"txn": {"then": keys.map(put)}}));
    prepare(&server, &[&format!("txn {}", json!({"then": pairs}))]);
    line(&server, "revert 3").reports(0, &["clients see a mixture"]);
    assert_eq!(settings(&server), "old=1");
}

#[test]
fn a_revision_above_the_limit_of_a_page_ends_the_revert_and_the_log_with_their_remedies() {
    let server = Server::start();
    for key in 0..17 {
        run(server.command().args(["put", &format!("app/{key}"), "-"]), &vec![b'x'; 2_000_000]).reports(0, &[]);
    }
    prepare(&server, &["del --prefix app/", "put app/later 1"]);
    let deletion = revision(&server) - 1;
    let log = line(&server, "log --prefix app/ --patch");
    log.reports(1, &[&format!("before revision {deletion}"), "17 keys", "omit --patch"]);
    assert_contains(&log.text(), &["app/later"]);
    line(&server, &format!("log --prefix app/ --patch --since {deletion}")).reports(0, &[]);
    line(&server, "log --prefix app/").reports(0, &[]);

    let failed = line(&server, &format!("revert {deletion} --dry-run"));
    failed.reports(1, &["too large for a revert"]);
    let advice = failed.stderr.rsplit('`').nth(1).unwrap().replace("PREFIX", "app/");
    run(as_printed(&advice, Path::new("/")).env("METCD_ENDPOINTS", &server.url), b"").reports(0, &[]);
    assert_eq!(line(&server, "get app/16").text().trim_end().len(), 2_000_000);
}

#[test]
fn a_higher_limit_is_advised_only_if_the_setting_can_have_it() {
    let server = Server::start_with(&["--set=limits.max_txn_ops=128"]);
    sync(&server, &numbered(300, "1"), &[]).reports(1, &["Raise the limit", "--batches"]);
    let failed = sync(&server, &numbered(10_001, "1"), &[]);
    failed.reports(1, &["Instead, give up the atomicity with --batches"]);
    assert_lacks(&failed.stderr, &["aise"]);
}

#[test]
fn after_a_compaction_the_log_bounds_its_requests_and_the_diff_advises_a_retained_revision() {
    let server = Server::start();
    let port = server.url.rsplit(':').next().unwrap().parse().unwrap();
    (0..102).for_each(|number| drop(request(port, &format!("PUT /app/k{number}"), "old").unwrap()));
    sync(
        &server,
        &Vec::from_iter((0..102).map(|number| format!("k{number}=old")).chain(["x=1".into(), "y=2".into()])).join(" "),
        &[],
    )
    .reports(0, &[]);
    prepare(&server, &["put other 1", "put app/x later", "compact 105"]);
    let page = server.json(&["log", "--prefix=app/", "--user=nobody", "--limit=1"]);
    assert_eq!((&page["changes"], &page["next"]), (&json!([]), &json!(5)));
    line(&server, "log --prefix=app/ --user=nobody --limit=1").reports(0, &["raise --limit"]);
    line(&server, "log --prefix=app/ --user=nobody --limit=11").reports(0, &["no retained change matches"]);
    let shown = line(&server, "log --prefix=app/ --limit=3").text();
    assert_contains(&shown, &["app/x\tlater\n", "app/x\t1\n", "app/y\t2\n", "app/k101\told\n"]);
    line(&server, "diff --prefix app/ 1h").reports(1, &["such as 105"]);
    line(&server, "restore --prefix app/ --at 1h").reports(1, &["such as 105"]);
    prepare(&server, &["diff --prefix app/ 105", "restore --prefix app/ --revision 105"]);
}

#[test]
fn a_sync_changes_no_key_with_a_lease() {
    let server = Server::start();
    sync(&server, "a=1 b=1 c=1", &[]).reports(0, &[]);
    sync(&server, "a=2 c=1", &[&interfering(&server, "put app/b held --ttl=1h")]).reports(0, &[]);
    for (change, expected) in [
        ("put app/b renewed --ttl=1h", "a=3 b=renewed c=1"),
        ("put app/d 1", "a=4 b=renewed c=1"),
    ] {
        sync(&server, &format!("{} c=1", &expected[..3]), &[&interfering(&server, change)]).reports(0, &[]);
        assert_eq!(settings(&server), expected);
    }
    sync(&server, "a=5 b=5", &["--check"]).reports(3, &["(app/b)", "3 keys differ"]);
    sync(&server, "a=5 b=5", &[]).reports(1, &["(app/b)", "live lease"]);
    assert_eq!(settings(&server), "a=5 b=renewed");
}

#[test]
fn a_sync_above_a_limit_writes_nothing_without_batches() {
    let server = Server::start_with(&[
        "--set=limits.max_txn_ops=8",
        "--set=limits.max_value_bytes=1KiB",
        "--set=limits.max_request_bytes=4KiB",
    ]);
    let large = "v".repeat(1000);
    sync(&server, &numbered(20, "1"), &[]).reports(1, &["20 changes", "--batches"]);
    sync(&server, &numbered(6, &large), &[]).reports(1, &["6 changes", "--batches"]);
    sync(&server, &format!("z={large}{large}"), &[]).reports(1, &["app/z", "limits.max_value_bytes"]);
    sync(&server, &format!("{} z={large}{large}", numbered(20, "1")), &["--batches"]).reports(1, &["app/z"]);
    prepare(&server, &["quota set app/ 1000"]);
    sync(&server, &numbered(20, "1"), &["--batches"]).reports(1, &["quota"]);
    sync(&server, &numbered(2, &large), &[]).reports(1, &["quota"]);
    assert_eq!(settings(&server), "");
    prepare(&server, &["quota remove app/"]);
    sync(&server, &numbered(20, "1"), &["--batches"]).reports(0, &[]);
    assert_eq!(settings(&server), numbered(20, "1"));

    // The change fits, but the comparisons of the other keys do not.
    let (changed, start) = (numbered(20, "1") + " z=1", revision(&server));
    sync(&server, &changed, &[]).reports(1, &["20 unchanged keys", "--batches"]);
    assert_eq!(revision(&server), start);
    sync(&server, &changed, &["--batches"]).reports(0, &["also undoes the changes of other clients"]);

    let done = sync(&server, &numbered(30, "2"), &["--batches"]).text();
    let undo = done.trim().split_once("): ").unwrap().1;
    run(as_printed(undo, Path::new("/")).env("METCD_ENDPOINTS", &server.url), b"").reports(0, &[]);
    assert_eq!(settings(&server), changed);
}

#[test]
fn a_config_map_is_read_and_a_bad_source_writes_nothing() {
    let server = Server::start();
    let dir = directory([("..2027/a", "1"), ("..2027/sub/b", "2"), (".git/HEAD", "x")]);
    for (link, target) in [("..data", "..2027"), ("a", "..data/a"), ("sub", "..data/sub")] {
        symlink(target, dir.path().join(link)).unwrap();
    }
    let args = ["sync", name(&dir), "--prefix=app/"];
    server.ok(&args);
    for (target, why) in [
        (".", "loop"),
        ("missing", "No such file"),
        ("bad", "symbolic links"),
        ("/dev/null", "--follow-links"),
    ] {
        symlink(target, dir.path().join("bad")).unwrap();
        server.fails_with(1, &args, why);
        std::fs::remove_file(dir.path().join("bad")).unwrap();
    }
    symlink("/dev/null", dir.path().join("bad")).unwrap();
    server.fails_with(1, &[&args[..], &["--follow-links"]].concat(), "no regular file");
    server.fails_with(2, &["sync", name(&dir), "--prefix=app"], "--prefix app/");
    server.fails_with(2, &["sync", name(&dir), "--prefix="], "--yes");
    server.fails_with(2, &[&args[..], &["--format=env"]].concat(), "is one key");
    sync(&server, "", &[]).reports(2, &["--yes"]);
    sync(&server, "a=2 nonsense", &[]).reports(1, &["line 2", "nothing was written"]);
    sync(&server, &format!("{}=1", "n".repeat(4093)), &[]).reports(1, &["4096 bytes"]);
    let from_json = |text: &str| server.metcd_with(&["sync", "-", "--prefix=app/"], text.as_bytes());
    from_json(&server.ok(&["export"])).reports(1, &["looks like an export"]);
    assert_eq!((settings(&server).as_str(), revision(&server)), ("a=1 sub/b=2", 2));
    from_json(r#"{"a": 1, "b": true, "a": 2}"#).reports(0, &["repeated"]);
    assert_eq!(settings(&server), "a=2 b=true");
}

#[test]
fn an_export_to_a_directory_writes_all_files_or_none() {
    let (server, dir) = (Server::start(), directory([(".git/HEAD", "x")]));
    prepare(&server, &["put app/a 1", "put app/b/c 2", "put app/lock 1 --ttl=1h"]);
    let args = ["export", "--prefix=app/", "--directory", name(&dir)];
    for bad in [
        "",
        "../up",
        "/root",
        "b/",
        "b//d",
        "b/./d",
        "a/file",
        "b",
        "new\nline",
        &"n".repeat(256),
    ] {
        let key = format!("app/{bad}");
        server.ok(&["put", &key, "1"]);
        server.fails_with(1, &args, "No file was written");
        assert_eq!(dir.path().read_dir().unwrap().count(), 1, "{bad}");
        server.ok(&["del", &key]);
    }
    server.metcd(&args).reports(0, &["(app/lock)"]);
    let mode = |path| dir.path().join(path).metadata().unwrap().permissions().mode() & 0o777;
    assert_eq!(
        (mode("a"), mode("b"), mode("b/c"), dir.path().read_dir().unwrap().count()),
        (0o600, 0o700, 0o600, 3)
    );
    prepare(&server, &["put app/a 2"]);
    server.fails_with(1, &args, "already exists");
    assert_eq!(std::fs::read(dir.path().join("a")).unwrap(), b"1");
}

#[test]
fn a_diff_escapes_text_names_binary_values_and_has_colours_only_on_a_terminal() {
    let (server, dir) = (
        Server::start(),
        directory([("binary", &b"\xff\0\0"[..]), ("empty", b""), ("text", b"\x1b[2J")]),
    );
    prepare(&server, &["put app/text old", &format!("sync {} --prefix=app/", name(&dir))]);
    let shown = server.ok(&["diff", "--prefix", "app/", "2", "3"]);
    assert_contains(&shown, &["app/binary (revision 3), 3 bytes", "app/empty", "\n-old\n+\\x1b[2J\n"]);
    assert_lacks(&shown, &["\x1b"]);
    assert_eq!(server.ok(&["diff", "app/", "2", "--prefix"]), shown);
    assert_eq!(
        server.ok(&["diff", "--prefix", "app/", "1h"]),
        server.ok(&["diff", "--prefix", "app/", "1"])
    );
    let time = server.json(&["log", "app/text"])["changes"][0]["time"].take();
    assert_eq!(server.ok(&["diff", "--prefix", "app/", "2", time.as_str().unwrap()]), shown);
    let command = format!("{} diff --prefix app/ 2", metcd_harness::metcd_path());
    if let Some(terminal) = Terminal::run(&server, &command, dir.path(), &[("TERM", "xterm")]) {
        assert_contains(&terminal.end(), &["\x1b[31m-old"]);
    }
}

#[test]
fn a_revert_writes_nothing_after_a_later_change_or_a_compaction() {
    let server = Server::start();
    for later in [&["put app/a 3"][..], &["del app/a"], &["put app/b 2"]] {
        sync(&server, "a=1 b=1", &[]).reports(0, &[]);
        sync(&server, "a=2 c=1", &[]).reports(0, &[]);
        let bad = revision(&server);
        assert_contains(
            &line(&server, &format!("revert {bad} --dry-run")).text(),
            &["-2\n+1\n", "1 created, 1 overwritten, 1 deleted"],
        );
        prepare(&server, later);
        line(&server, &format!("revert {bad}")).reports(3, &[&later[0][4..9]]);
        assert_eq!(revision(&server), bad + later.len() as u64);
    }
    sync(&server, "a=7", &[]).reports(0, &[]);
    let bad = revision(&server);
    line(&server, &format!("revert {bad} {}", interfering(&server, "put app/a 8"))).reports(3, &["nothing was written"]);
    prepare(&server, &[&format!("compact {}", bad + 1)]);
    for (target, why) in [
        (bad, "backups"),
        (bad + 1, "backups"),
        (bad + 2, "no readable change"),
        (bad + 9, "future_revision"),
    ] {
        line(&server, &format!("revert {target}")).reports(1, &[why]);
    }
    assert_eq!(settings(&server), "a=8");
}

#[test]
fn a_revert_restores_the_state_before_several_changes_of_a_key() {
    let server = Server::start();
    prepare(&server, &["put app/a 1", "put app/b 1"]);
    let put = |key| json!({"txn": {"then": [{"put": {"key": key, "value": "2"}}]}});
    let delete = |key| json!({"txn": {"then": [{"delete": {"key": key}}]}});
    let (a, b, c) = ("app/a", "app/b", "app/c");
    let then = [delete(a), put(a), put(b), put(b), delete(b), put(c), put(c)];
    prepare(&server, &[&format!("txn {}", json!({"then": then})), "revert 4"]);
    assert_eq!(settings(&server), "a=1 b=1");
}

#[test]
fn a_permission_on_one_key_does_not_hide_its_several_changes_from_a_revert() {
    let server = Server::start();
    prepare(&server, &["put app/a 1", "role add key", "role grant key readwrite app/a"]);
    prepare(&server, &["role add all", "role grant all readwrite --prefix app/"]);
    prepare(&server, &["role add same", "role grant same readwrite app/a"]);
    prepare(
        &server,
        &["user add one --role key", "user add both --role all --role key --role same"],
    );
    let [one, both] = ["one", "both"].map(|user| line(&server, &format!("token new {user}")).text());
    let then = json!([{"txn": {"then": [{"delete": {"key": "app/a"}}]}}, {"txn": {"then": [{"put": {"key": "app/a", "value": "2"}}]}}]);
    prepare(&server, &[&format!("txn {}", json!({"then": then})), "auth enable"]);
    let by = |token: &str, words: &str| run(server.command().env("METCD_TOKEN", token.trim()).args(words.split(' ')), b"");
    by(&one, "revert 3").reports(1, &["several times", "nothing was written"]);
    by(&both, "revert 3").reports(0, &[]);
    assert_eq!(by(&both, "get app/a").text().trim(), "1");
}

#[test]
fn a_revert_treats_leases_like_a_restore() {
    let server = Server::start();
    prepare(
        &server,
        &[
            "put app/a 1",
            "put app/a held --ttl=1h",
            "put app/b held --ttl=1h",
            "put app/c held --ttl=1h",
            "del app/c",
        ],
    );
    line(&server, "revert 3").reports(1, &["--include-leased overwrites them"]);
    line(&server, "revert 4").reports(0, &["--include-leased deletes them"]);
    line(&server, "revert 6").reports(0, &["had a lease"]);
    assert_eq!(settings(&server), "a=held b=held");
    prepare(&server, &["revert 3 --include-leased", "revert 4 --include-leased"]);
    assert_eq!(settings(&server), "a=1");
}

#[test]
fn a_restricted_user_reverts_only_whole_revisions_and_the_log_names_it() {
    let server = Server::start();
    prepare(
        &server,
        &[
            "role add app",
            "role grant app readwrite --prefix app/",
            "role grant app readwrite app/a",
        ],
    );
    prepare(&server, &["role grant app readwrite --prefix db/x/", "user add deploy --role app"]);
    let (deploy, root) = (line(&server, "token new deploy").text(), line(&server, "auth enable").text());
    let by = |token: &str, words: &str| run(server.command().env("METCD_TOKEN", token.trim()).args(words.split(' ')), b"");
    let both = |other: &str| {
        format!(
            "txn {}",
            json!({"then": [{"put": {"key": "app/a", "value": other}}, {"put": {"key": other, "value": "1"}}]})
        )
    };
    by(&root, &both("secret")).reports(0, &[]);
    let denied = by(&deploy, "revert 2");
    denied.reports(1, &["cannot read"]);
    assert_lacks(&denied.stderr, &["secret"]);
    by(&root, &both("db/x/1")).reports(0, &[]);
    by(&deploy, "revert 3").reports(0, &[]);
    let dir = directory([("a", "new"), ("b", "new")]);
    by(&deploy, &format!("sync {} --prefix=db/", name(&dir))).reports(1, &["permission"]);
    by(&deploy, &format!("sync {} --prefix=app/", name(&dir))).reports(0, &[]);
    by(&root, "put app/b last").reports(0, &[]);

    let revisions = |flags: &str| {
        String::from_iter(
            by(&deploy, &format!("log --prefix=app/ {flags}"))
                .text()
                .lines()
                .map(|row| &row[..1]),
        )
    };
    assert_eq!(revisions("--user=deploy"), "554");
    assert_eq!(revisions("--user=deploy --limit=1"), "55");
    assert_eq!(revisions("--since=4"), "655");
    assert_eq!(revisions("--since=1h"), "655432");
    assert_eq!(revisions("--since=2999-01-01T00:00Z"), "");
    assert_contains(
        &by(&deploy, "log --prefix=app/ --patch").text(),
        &["revision 5, ", "user deploy\n", "-secret\n+new\n"],
    );
    for words in ["put other 1", "compact --all"] {
        by(&root, words).reports(0, &[]);
    }
    assert_eq!((revisions("--limit=9").as_str(), revisions("--user=deploy").as_str()), ("65", "5"));
    by(&deploy, "log --prefix=app/ --limit=1").reports(0, &["raise --limit"]);
    assert_contains(
        &by(&deploy, "log --prefix=app/ --patch").text(),
        &["--- app/b (compacted)", "+last"],
    );
}

#[test]
fn an_import_compares_without_a_request_per_key() {
    let server = Server::start();
    sync(&server, &numbered(100, "1"), &[]).reports(0, &[]);
    for flag in ["--skip-unchanged", "--dry-run"] {
        let (sender, single_reads) = std::sync::mpsc::sync_channel(1);
        let url = proxy(&server, Fault::Before("/k0", Box::new(move || sender.send(()).unwrap())));
        let args = ["import", "--format=env", "--prefix=app/", flag, "--endpoints", &url];
        assert_contains(
            &server.metcd_with(&args, numbered(100, "1").replace(' ', "\n").as_bytes()).text(),
            &["100 unchanged"],
        );
        assert!(single_reads.try_recv().is_err(), "{flag}");
    }
}

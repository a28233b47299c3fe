//! Restores that meet a limit of space. Each test follows the printed advice.

use metcd_harness::{assert_contains, request};

use super::{Fault, Source, TXN, assert_result, command, enable_auth, port_of, prepare, proxy, restore, result_of, revision_of, values};
use crate::import::imports;
use crate::support::{Server, advised_commands, as_printed, is_one_error, metcd, run, succeeds, until};

/// The state before an accident.
struct Good {
    values: String,
    /// `--revision=N`
    flag: String,
}

/// Writes values of 1,000 bytes below `app/a/`, and deletes them.
fn accident(server: &Server, keys: u64) -> Good {
    let lines: String = (0..keys).map(|n| format!("app/a/{n:03}={}\n", "v".repeat(1000))).collect();
    imports(server, &["--format=env"], lines, keys);
    let good = Good {
        values: values(server),
        flag: format!("--revision={}", revision_of(server)),
    };
    server.ok(&["del", "--prefix", "app/a/"]);
    good
}

/// Asserts that a restore and its dry run fail without a write. Returns the error.
fn rejected(server: &Server, source: &[&str]) -> String {
    let before = revision_of(server);
    assert_result(&restore(source, &server.url, &["--dry-run"]), 1, &[], "Nothing was written");
    let result = restore(source, &server.url, &[]);
    assert_result(&result, 1, &[], "Nothing was written");
    assert_eq!(revision_of(server), before);
    assert!(is_one_error(&result.0.stderr), "{}", result.0.stderr);
    result.0.stderr
}

fn alternative(error: &str) -> &str {
    error.split_once("Alternatively").expect(error).1
}

fn first_remedy(error: &str) -> &str {
    error.split("Alternatively").next().unwrap()
}

fn follow(advice: &str, environment: &[(&str, &str)]) {
    let dir = tempfile::tempdir().unwrap();
    for line in advised_commands(advice) {
        succeeds(as_printed(line, dir.path()).envs(environment.iter().copied()));
    }
}

#[test]
fn the_advice_of_a_restore_without_space_returns_all_keys() {
    for (store, quota) in [("1MiB", "1GiB"), ("1GiB", "1MiB")] {
        let server = Server::start_with(&[&format!("--set=limits.max_store_bytes={store}")]);
        server.ok(&["quota", "set", "app/", quota]);
        let good = accident(&server, 700);
        let error = rejected(&server, &["restore", &good.flag]);
        assert!(error.contains("Do not compact") && !error.contains("and compact"), "{error}");
        prepare(&server, &["put app/bystander v", "del app/bystander"]);
        follow(alternative(&error), &[]);
        assert!(values(&server) == good.values, "{error}");
        let dir = tempfile::tempdir().unwrap();
        let repeated = run(&mut as_printed(advised_commands(alternative(&error))[0], dir.path()), b"");
        assert_eq!(repeated.code, 1, "a repetition would replace the only copy");
    }
}

#[test]
fn the_advised_quotas_suffice_for_the_restore_and_for_other_writers() {
    let server = Server::start();
    let good = accident(&server, 150);
    server.ok(&["quota", "set", "", "300KiB", "--yes"]);
    prepare(&server, &["quota set app/ 100KiB --per-child", "quota set app/a/0 150KiB"]);
    let error = rejected(&server, &["restore", &good.flag]);
    assert!(!error.contains("Alternatively"), "a compaction would not suffice: {error}");
    assert!(advised_commands(&error)[0].contains(" quota set "), "{error}");
    assert_contains(&error, &["history.retain", "snapshot save"]);
    follow(&error, &[]);
    assert_result(&restore(&["restore", &good.flag], &server.url, &[]), 0, &[("written", 150)], "");
    assert!(values(&server) == good.values);
    server.ok(&["put", "app/a/bystander", &"v".repeat(2000)]);
}

#[test]
fn a_restore_can_use_the_last_byte_of_each_kind_of_quota() {
    for quota in ["app/a/", "app/ --per-child", "app/a/ --per-child"] {
        let server = Server::start();
        // Neither compacted versions nor a larger sibling count.
        prepare(&server, &["put app/a/old 1", "put app/a/old 2", "del app/a/old", "compact 4"]);
        server.ok(&["put", "app/b/large", &"v".repeat(50_000)]);
        let good = accident(&server, 10);
        if quota == "app/a/" {
            // The quota of the child replaces this one.
            prepare(&server, &["quota set app/ 1KiB --per-child"]);
        }
        // Each key has two values and a deletion.
        let bytes = 10 * (2 * 1000 + 3 * ("app/a/000".len() + 64));
        prepare(&server, &[&format!("quota set {quota} {}", bytes - 1)]);
        rejected(&server, &["restore", &good.flag]);
        prepare(&server, &[&format!("quota set {quota} {bytes}")]);
        assert_result(&restore(&["restore", &good.flag], &server.url, &[]), 0, &[("written", 10)], "");
        // A repetition and a deletion need no space.
        assert_result(&restore(&["restore", &good.flag], &server.url, &[]), 0, &[("written", 0)], "");
        let result = restore(&["restore", "--revision=5"], &server.url, &["--delete-new"]);
        assert_result(&result, 0, &[("deleted", 10)], if quota == "app/a/" { "rejects puts" } else { "" });
    }
}

#[test]
fn a_restore_from_a_backup_fits_after_the_advised_compaction() {
    let source = Source::start();
    let good = accident(&source.server, 150);
    source.server.ok(&["quota", "set", "app/", "300KiB"]);
    source.uploaded();
    let words = ["backup", "restore", source.backup.path().to_str().unwrap(), &good.flag];
    follow(alternative(&rejected(&source.server, &words)), &[]);
    assert_result(&restore(&words, &source.server.url, &[]), 0, &[("written", 150)], "");
    assert!(values(&source.server) == good.values);
}

#[test]
fn a_limit_that_appears_during_a_restore_gets_the_same_advice() {
    let server = Server::start();
    let good = accident(&server, 150);
    let mut set_quota = as_printed("metcd quota set app/ 200KiB && metcd quota list", "/".as_ref());
    set_quota.env("METCD_ENDPOINTS", &server.url);
    let fault = Fault::Before(TXN, Box::new(move || drop(succeeds(&mut set_quota))));
    let result = restore(&["restore", &good.flag], &proxy(&server, fault), &[]);
    assert_result(&result, 1, &[], "0 keys written and 0 deleted.\n  To make space");
    assert!(result.0.stderr.contains("Do not compact") && !result.0.stderr.contains("--all"));
    follow(alternative(&result.0.stderr), &[]);
    assert!(values(&server) == good.values);
}

#[test]
fn a_user_of_one_prefix_does_not_fill_the_store() {
    let server = Server::start_with(&["--set=limits.max_store_bytes=1MiB"]);
    // The server would accept each transaction, and then reject the writes of all clients.
    let good = accident(&server, 490);
    let tokens = enable_auth(&server);
    let result = result_of(command(&["restore", &good.flag], &server.url, &[]).env("METCD_TOKEN", &tokens.alice));
    assert_result(&result, 1, &[], "Nothing was written");
    follow(alternative(&result.0.stderr), &[("METCD_TOKEN", &tokens.root)]);
    let count = succeeds(server.command().env("METCD_TOKEN", &tokens.alice).args(["ls", "app/", "--count"]));
    assert_eq!(count.text(), "490\n");
}

#[test]
fn advice_keeps_the_credentials_of_local_only_for_the_local_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let config = dir.path().join("metcd.toml");
    std::fs::write(&config, format!("[node]\ndata_dir = {:?}", dir.path().join("data"))).unwrap();
    let local = format!("--local={}", config.display());
    let own = Server::spawn(&["--config", config.to_str().unwrap()]);
    own.ready();
    let other = Server::start();
    for server in [&other, &own] {
        let good = accident(server, 60);
        server.ok(&["quota", "set", "app/", "100KiB"]);
        if server.url == own.url {
            enable_auth(server);
        }
        let error = restore(&[&local, "restore", &good.flag], &server.url, &[]).0.stderr;
        follow(alternative(&error), &[]);
    }
    assert_eq!(other.ok(&["ls", "--count"]), "60\n");
    assert_eq!(succeeds(metcd().args([&local, "ls", "--count", "--timeout=60s"])).text(), "60\n");
    enable_auth(&other);
    assert_result(
        &restore(&[&local, "restore", "--revision=2"], &other.url, &[]),
        1,
        &[],
        "omit --into",
    );
}

#[test]
fn the_advice_of_a_restore_without_space_keeps_a_single_value() {
    let server = Server::start();
    let good = accident(&server, 1);
    server.ok(&["quota", "set", "app/", "2KiB"]);
    let error = server.fails(1, &["restore", "app/a/000", &good.flag]);
    assert_eq!(server.fails(1, &["restore", "app/a/000", &good.flag, "--dry-run"]), error);
    assert!(error.contains("Do not compact") && !error.contains("and compact"), "{error}");
    follow(first_remedy(&error), &[("METCD_ENDPOINTS", &server.url)]);
    server.ok(&["restore", "app/a/000", &good.flag]);
    assert_eq!(values(&server), good.values);
}

#[test]
fn an_import_from_the_history_is_not_advised_to_compact_its_source() {
    let server = Server::start();
    let good = accident(&server, 60);
    prepare(&server, &["quota set app/ 100KiB", "quota list"]);
    let export = server.ok(&["export", &good.flag]);
    let error = server.metcd_with(&["import"], export.as_bytes()).stderr;
    assert!(error.contains("do not compact") && !error.contains("and compact"), "{error}");
    let preview = server.metcd_with(&["import", "--dry-run"], export.as_bytes());
    assert_eq!(preview.code, 1);
    follow(&preview.stderr, &[("METCD_ENDPOINTS", &server.url)]);
    imports(&server, &[], export, 60);
    assert!(values(&server) == good.values);
}

#[test]
fn a_single_value_can_fill_the_store_and_a_repetition_keeps_its_moment() {
    let server = Server::start_with(&["--set=limits.max_store_bytes=1MiB"]);
    assert_eq!(server.metcd_with(&["put", "a", "-"], &vec![b'v'; 600_000]).code, 0);
    server.ok(&["del", "a"]);
    let done = server.metcd(&["restore", "a", "--revision=2"]);
    done.reports(0, &["max_store_bytes rejects puts"]);
    assert_eq!(server.ok(&["get", "a"]).len(), 600_000);
    let done = server.metcd(&["restore", "a", "--at=0s"]);
    done.reports(1, &["again with --revision 4 instead of --at"]);
}

#[test]
fn each_command_in_the_error_of_a_full_prefix_makes_space() {
    let server = Server::start();
    let value = "v".repeat(1500);
    for (prefix, scope) in [("app/", &[][..]), ("-it's: a/", &["--per-child"])] {
        for remedy in ["quota set", "compact"] {
            let key = format!("{prefix}child/{remedy}");
            server.ok(&["compact", "--all"]);
            server.ok(&[&["quota", "set"], scope, &["--", prefix, "2KiB"]].concat());
            server.ok(&["put", "--", &key, &value]);
            server.ok(&["del", "--", &key]);
            let error = server.fails(1, &["--endpoints", &server.url, "put", "--", &key, &value]);
            let [raise, compact] = advised_commands(&error)[..] else {
                panic!("{error}")
            };
            succeeds(&mut as_printed(if remedy == "compact" { compact } else { raise }, "/".as_ref()));
            server.ok(&["put", "--", &key, &value]);
            server.ok(&["del", "--", &key]);
        }
    }
}

#[test]
fn the_commands_in_the_error_of_a_full_store_make_space() {
    let server = Server::start_with(&["--set=limits.max_store_bytes=1MiB"]);
    assert_eq!(server.metcd_with(&["put", "a", "-"], &vec![b'v'; 1_100_000]).code, 0);
    server.ok(&["del", "a"]);
    follow(&server.fails(1, &["--endpoints", &server.url, "put", "b", "v"]), &[]);
    server.ok(&["put", "b", "v"]);
}

#[test]
fn each_rejection_has_its_cause_and_a_harmless_remedy_in_fields() {
    let full = Server::start_with(&["--set=limits.max_store_bytes=1MiB"]);
    assert_eq!(full.metcd_with(&["put", "a", "-"], &vec![b'v'; 1_100_000]).code, 0);
    let limited = Server::start();
    limited.ok(&["quota", "set", "a:", "1"]);
    let without_disk = Server::start_with(&["--set=limits.min_free_disk=1000TiB"]);
    until("the disk is measured", || without_disk.metcd(&["put", "a", "v"]).code == 1);
    for (server, limit) in [(&full, "store"), (&limited, "prefix_quota"), (&without_disk, "disk")] {
        let body_of = |line, body| -> serde_json::Value {
            let response = request(port_of(server), line, body).unwrap();
            serde_json::from_str(&response[response.find('{').unwrap()..]).unwrap()
        };
        let problem = body_of("PUT /a:b", "v");
        let [cause, remedy] = ["cause", "remedy"].map(|field| problem["shortage"][field].as_str().unwrap());
        assert_eq!(problem["shortage"]["limit"], limit);
        assert!(problem["detail"].as_str().unwrap().starts_with(cause), "{problem}");
        assert!(!cause.contains("compact") && !remedy.contains("compact"), "{problem}");
        let error = server.metcd_with(&["import"], br#"{"key":"a:b","value":"v"}"#).stderr;
        assert!(error.contains(remedy), "{error}");
        if limit != "prefix_quota" {
            assert_eq!(body_of("GET /status", "")["shortage"]["limit"], limit);
            let error = server.metcd_with(&["import", "--format=env", "--dry-run"], b"b=v").stderr;
            assert!(error.contains("(quota_exceeded)") && !error.contains("compact"), "{error}");
        }
    }
}

#[test]
fn the_advised_quota_suffices_for_a_prefix_far_above_its_quota() {
    let server = Server::start();
    accident(&server, 50);
    server.ok(&["quota", "set", "app/", "1KiB"]);
    let error = server.fails(1, &["--endpoints", &server.url, "put", "app/b", "v"]);
    succeeds(&mut as_printed(advised_commands(&error)[0], "/".as_ref()));
    server.ok(&["put", "app/b", "v"]);
}

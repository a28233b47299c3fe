//! An import of a file writes all of its keys or none, and each partial import can be undone.

use std::io::Write as _;
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Command, Stdio};

use metcd_harness::{assert_contains, output_of, request, signal};

use super::{Fault, TXN, enable_auth, port_of, prepare, proxy, revision_of, values};
use crate::import::imports;
use crate::support::{Done, Server, advised_commands, as_printed, run, succeeds, until};

/// Returns 250 lines for the keys `K000` and up.
fn lines(line: impl Fn(&str) -> String) -> Vec<String> {
    (0..250).map(|number| line(&format!("K{number:03}")) + "\n").collect()
}

fn settings(value: &str) -> String {
    lines(|name| format!("{name}={value}")).concat()
}

fn objects(value: &str) -> Vec<String> {
    lines(|name| format!(r#"{{"key":"app/{name}","value":"{value}"}}"#))
}

fn with_line_180(mut lines: Vec<String>, line: &str) -> String {
    lines[179] = format!("{line}\n");
    lines.concat()
}

const ENV: [&str; 2] = ["--format=env", "--prefix=app/"];

fn import_file(mut command: Command, flags: &[&str], content: &str) -> Done {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, content).unwrap();
    run(command.arg("import").arg(file.path()).args(flags), b"")
}

fn with_token(server: &Server, token: &str) -> Command {
    let mut command = server.command();
    command.env("METCD_TOKEN", token);
    command
}

#[track_caller]
fn assert_nothing_imported(done: &Done, why: &str) {
    let error = &done.stderr;
    assert!(done.code == 1 && error.contains(why), "{why}: {error}");
    assert!(error.contains("no keys were imported") && !error.contains("undo"), "{error}");
}

#[track_caller]
fn follow_undo(server: &Server, stderr: &str) {
    assert!(stderr.contains("to undo"), "{stderr}");
    for line in stderr.lines().filter(|line| line.contains("to undo")) {
        let command = &line[line.find("metcd restore").unwrap()..];
        succeeds(as_printed(command, "/".as_ref()).env("METCD_ENDPOINTS", &server.url));
    }
}

#[test]
fn an_error_in_a_file_of_any_format_is_found_before_the_first_write() {
    let server = Server::start();
    let pairs = || lines(|name| format!("{name}=v"));
    let exported = lines(|name| format!(r#"{{"key":"{name}","value":"v","create_revision":2,"mod_revision":2,"version":1}}"#));
    let map = with_line_180(lines(|name| format!(r#""{name}":"v","#)), r#""a":null,"#);
    let list = format!(r#"{{"revision":2,"count":300,"kvs":[{}]}}"#, objects("v").join(","));
    for (format, content, why) in [
        ("env", with_line_180(pairs(), "K179 v"), "line 180"),
        ("env", with_line_180(pairs(), &format!("{}=v", "k".repeat(5000))), "line 180"),
        ("properties", with_line_180(pairs(), r"K179=\u12"), "line 180"),
        ("csv", with_line_180(lines(|name| format!("{name},v")), ",v"), "line 180"),
        ("json", with_line_180(objects("v"), r#"{"key":"a","valu":"v"}"#), "line 180"),
        ("metcd", with_line_180(objects("v"), r#"{"key":"","value":"v"}"#), "line 180"),
        (
            "etcd",
            with_line_180(lines(|name| format!(r#"{{"key":"{name}"}}"#)), "{"),
            "line 18",
        ),
        ("json-map", format!("{{{map}\"b\":1}}"), "line 180"),
        ("json", exported.concat(), "has no end line"),
        ("json", exported.concat() + r#"{"end":true,"count":251}"#, "expected 251 keys"),
        ("json", list, "250 of 300 keys"),
    ] {
        let preview = import_file(server.command(), &["--format", format, "--dry-run"], &content);
        assert!(preview.code == 1 && preview.stderr.contains(why), "{format}: {}", preview.stderr);
        assert_nothing_imported(&import_file(server.command(), &["--format", format], &content), why);
        assert_eq!(revision_of(&server), "1", "{format}");
    }
}

#[test]
fn a_file_on_standard_input_is_checked_from_its_current_position() {
    let (server, dir) = (Server::start(), tempfile::tempdir().unwrap());
    let import = |content: String| {
        std::fs::write(dir.path().join("file"), format!("a title\n{content}")).unwrap();
        let mut shell = as_printed("{ read -r title; metcd import --format env; } < file", dir.path());
        run(shell.env("METCD_ENDPOINTS", &server.url), b"")
    };
    assert_nothing_imported(&import(settings("v") + "typo\n"), "line 251");
    assert_eq!(revision_of(&server), "1");
    assert_eq!(import(settings("v")).text(), "imported 250 keys\n");
}

#[test]
fn a_file_that_exceeds_a_quota_is_imported_after_the_advised_command() {
    for quota in ["app/", "app/ --per-child"] {
        let server = Server::start();
        prepare(&server, &[&format!("quota set {quota} 15KiB")]);
        let done = import_file(server.command(), &ENV, &settings("v"));
        assert_nothing_imported(&done, "(quota_exceeded)");
        assert_eq!(values(&server), "");
        succeeds(as_printed(advised_commands(&done.stderr)[0], "/".as_ref()).env("METCD_ENDPOINTS", &server.url));
        assert_eq!(import_file(server.command(), &ENV, &settings("v")).code, 0);
    }
}

#[test]
fn the_last_transaction_of_a_file_can_fill_the_store() {
    let server = Server::start_with(&["--set=limits.max_store_bytes=1MiB"]);
    let done = import_file(server.command(), &ENV, &settings(&"v".repeat(5200)));
    assert_nothing_imported(&done, "limits.max_store_bytes");
    // The server confirms that 200 of these keys fill the store.
    let other = Server::start_with(&["--set=limits.max_store_bytes=1MiB"]);
    let piped = other.metcd_with(&["import"], objects(&"v".repeat(5200)).concat().as_bytes());
    assert!(piped.stderr.contains("200 keys were imported"), "{}", piped.stderr);

    let done = import_file(server.command(), &ENV, &settings(&"v".repeat(5100)));
    done.reports(0, &["rejects puts"]);
}

#[test]
fn an_import_that_fits_after_a_compaction_gets_only_a_warning() {
    for (setting, quota) in [("1MiB", "1GiB"), ("1GiB", "1MiB")] {
        let server = Server::start_with(&[&format!("--set=limits.max_store_bytes={setting}")]);
        prepare(&server, &[&format!("quota set app/ {quota}")]);
        let content = settings(&"v".repeat(3000));
        assert_eq!(import_file(server.command(), &ENV, &content).code, 0);
        assert_eq!(import_file(server.command(), &[ENV[0], ENV[1], "--dry-run"], &content).code, 1);
        // The space becomes free after the first pass of the check.
        let url = proxy(&server, Fault::writes(&server, TXN, &["DELETE /v1/kv?prefix=app/"], true));
        let done = import_file(server.command(), &[ENV[0], ENV[1], "--endpoints", &url], &content);
        done.reports(0, &["warning: without a compaction"]);

        // Only one version of a repeated key must fit.
        let repeated = format!("{{\"key\":\"app/a\",\"value\":\"{}\"}}\n", "v".repeat(100_000)).repeat(20);
        let error = import_file(server.command(), &[], &repeated).stderr;
        assert_contains(&error, &["warning: without a compaction", "to undo"]);
    }
}

#[test]
fn an_import_outlasts_the_time_between_two_automatic_compactions() {
    for (setting, quota) in [("1MiB", "1GiB"), ("1GiB", "1MiB")] {
        let server = Server::start_with(&[
            &format!("--set=limits.max_store_bytes={setting}"),
            "--set=history.retain_revisions=1",
        ]);
        prepare(&server, &[&format!("quota set app/ {quota}")]);
        // A single key is a put, and two keys are a transaction.
        for keys in [["a", "a"], ["a", "b"]] {
            let lines = keys.map(|key| format!("{{\"key\":\"app/{key}\",\"value\":\"{}\"}}\n", "v".repeat(100_000)));
            let done = import_file(server.command(), &[], &lines.concat().repeat(15));
            assert_eq!(done.code, 0, "{}", done.stderr);
        }
    }
}

#[test]
fn an_import_that_cannot_fit_beside_other_keys_leaves_their_space() {
    for (setting, quota) in [("1MiB", "1GiB"), ("1GiB", "1MiB")] {
        let server = Server::start_with(&[&format!("--set=limits.max_store_bytes={setting}")]);
        prepare(&server, &[&format!("quota set app/ {quota}")]);
        let import = |prefix| import_file(server.command(), &[ENV[0], prefix], &settings(&"v".repeat(3000)));
        assert_eq!(import("--prefix=app/a/").code, 0);
        assert_nothing_imported(&import("--prefix=app/b/"), "(quota_exceeded)");
        server.ok(&["put", "app/bystander", "1"]);
    }
}

#[test]
fn an_import_counts_the_keys_between_its_own_but_not_those_that_it_overwrites() {
    for (setting, quota) in [
        ("max_store_bytes=1MiB", "app/ 1GiB"),
        ("max_store_bytes=1GiB", "app/ 1MiB"),
        ("max_store_bytes=1GiB", "app/ 1MiB --per-child"),
        ("max_txn_ops=30", "app/ 1MiB"),
    ] {
        let server = Server::start_with(&[&format!("--set=limits.{setting}")]);
        prepare(&server, &[&format!("quota set {quota}")]);
        let value = "v".repeat(3000);
        let import = |end: &str| {
            let content = lines(|name| format!("{name}{end}={value}")).concat();
            import_file(server.command(), &[ENV[0], "--prefix=app/a/"], &content)
        };
        assert_eq!(import("x").code, 0);
        assert_nothing_imported(&import("y"), "(quota_exceeded)");
        server.ok(&["put", "app/a/bystander", "1"]);
        let error = import("x").stderr;
        assert_eq!(error.matches("warning: without a compaction").count(), 1, "{error}");
        assert!(error.contains("keys were imported before"), "{error}");
    }
}

#[test]
fn a_nearly_full_child_costs_an_import_into_another_child_one_scan() {
    let server = Server::start();
    prepare(&server, &["quota set app/ 1MiB --per-child"]);
    for prefix in ["--prefix=app/a/", "--prefix=app/b/"] {
        assert_eq!(
            import_file(server.command(), &[ENV[0], prefix], &settings(&"v".repeat(3000))).code,
            0
        );
    }
    let metrics = request(port_of(&server), "GET /metrics", "").unwrap();
    let is_scan = |line: &&str| line.starts_with("metcd_http_requests_total{") && line.contains("usage");
    let scans = Vec::from_iter(metrics.lines().filter(is_scan).map(|line| line.rsplit(' ').next().unwrap()));
    assert_eq!(scans, ["1"]);
}

#[test]
fn the_undo_covers_a_transaction_that_fills_a_quota_and_loses_its_response() {
    let server = Server::start();
    prepare(&server, &["quota set app/ 14KiB"]);
    let url = proxy(&server, Fault::LostResponse);
    let done = server.metcd_with(&["import", "--endpoints", &url], objects("new").concat().as_bytes());
    assert!(done.code == 1 && !values(&server).is_empty(), "{}", done.stderr);
    follow_undo(&server, &done.stderr);
    assert_eq!(values(&server), "");
}

/// Imports the content as a user who can write the prefixes, and read another one. Also returns the number of requests.
fn import_with_grants(prefixes: &[String], content: &str) -> (Done, u64) {
    let server = Server::start();
    prepare(
        &server,
        &[
            "role add deploy",
            "role grant deploy read --prefix other/",
            "user add bob --role deploy",
        ],
    );
    for prefix in prefixes {
        server.ok(&["role", "grant", "deploy", "write", "--prefix", prefix]);
    }
    let root = enable_auth(&server).root;
    let bob = succeeds(with_token(&server, &root).args(["token", "new", "bob"])).text();
    let requests = || {
        let line = format!("GET /metrics HTTP/1.1\r\nauthorization: Bearer {}\r\nx-end:", root.trim());
        let metrics = request(port_of(&server), &line, "").unwrap();
        let counters = metrics.lines().filter(|line| line.starts_with("metcd_http_requests_total{"));
        counters
            .map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap())
            .sum::<u64>()
    };
    let before = requests();
    let done = import_file(with_token(&server, &bob), &ENV[..1], content);
    (done, requests() - before)
}

#[test]
fn the_requests_of_the_check_do_not_grow_with_an_unsorted_file() {
    let prefixes = ["app/", "db-", "web/eu/"].map(str::to_owned);
    let content = lines(|name| prefixes.each_ref().map(|prefix| format!("{prefix}{name}/a=v")).join("\n")).concat();
    let (done, count) = import_with_grants(&prefixes, &content);
    assert!(done.code == 0 && (8..50).contains(&count), "{count}");
    let (done, _) = import_with_grants(&prefixes, &(content + "web/e=v\napp=v\n"));
    assert_nothing_imported(&done, "line 751: permission denied");
}

#[test]
fn the_check_needs_at_most_two_requests_per_writable_folder() {
    let folders = Vec::from_iter((0..30).map(|number| format!("teams/team-{number}/")));
    let line = |folder: &String, key: usize| format!("{folder}settings/of/the/service/key-{key}=v\n");
    let single: String = folders.iter().map(|folder| line(folder, 0)).collect();
    let mixed: String = (0..12)
        .flat_map(|key| folders.iter().map(move |folder| line(folder, key)))
        .collect();
    for content in [single, mixed] {
        let (done, count) = import_with_grants(&folders, &content);
        assert!(done.code == 0 && count <= 60, "{count}");
    }
}

#[test]
fn the_check_needs_only_the_write_permission_and_finds_a_missing_one() {
    let server = Server::start();
    prepare(
        &server,
        &[
            "quota set app/ 1GiB --per-child",
            "role add deploy",
            "role grant deploy write --prefix app/",
            "role grant deploy write single",
            "user add bob --role deploy",
        ],
    );
    let root = enable_auth(&server).root;
    let bob = succeeds(with_token(&server, &root).args(["token", "new", "bob"])).text();
    let foreign = with_line_180(objects("v"), r#"{"key":"single/other","value":"v"}"#);
    assert_nothing_imported(
        &import_file(with_token(&server, &bob), &[], &foreign),
        "line 180: permission denied",
    );
    assert_eq!(succeeds(with_token(&server, &root).args(["ls", "--count"])).text(), "0\n");

    let piped = run(with_token(&server, &bob).arg("import"), foreign.as_bytes()).stderr;
    assert!(
        piped.contains("--revision 1 --delete-new --prefix app/K0 --include-neighbors --timeout"),
        "{piped}"
    );

    let own = with_line_180(objects("v"), r#"{"key":"single","value":"v"}"#);
    let done = import_file(with_token(&server, &bob), &[], &own);
    assert_eq!((done.text().as_str(), done.stderr.lines().count()), ("imported 250 keys\n", 1));
    assert!(done.stderr.contains("warning: leases are not checked"), "{}", done.stderr);
}

#[test]
fn the_printed_command_undoes_a_partial_import() {
    let server = Server::start_with(&["--set=limits.max_value_bytes=1KiB"]);
    imports(&server, &[], objects("old")[50..].concat(), 200);
    prepare(&server, &["put bystander 1"]);
    let before = values(&server);
    let mut with_ttl = objects("new");
    with_ttl[0] = r#"{"key":"sessions/1","value":"v","ttl":3600}"#.to_owned();
    let oversized = with_line_180(objects("new"), &format!(r#"{{"key":"app/big","value":"{}"}}"#, "v".repeat(2000)));
    let piped = |content: String| server.metcd_with(&["import"], content.as_bytes());
    let attempts: [&dyn Fn() -> Done; 3] = [
        &|| piped(with_line_180(objects("new"), "typo")),
        &|| piped(with_line_180(with_ttl.clone(), "typo")),
        &|| import_file(server.command(), &[], &oversized),
    ];
    for attempt in attempts {
        let done = attempt();
        assert!(done.code == 1 && values(&server) != before, "{}", done.stderr);
        server.ok(&["put", "bystander", "2"]);
        follow_undo(&server, &done.stderr);
        assert_eq!(server.ok(&["put", "bystander", "1", "--prev"]), "2");
        assert!(values(&server) == before, "{}", done.stderr);
    }
}

#[test]
fn an_interrupted_import_prints_its_undo_while_it_waits_for_input() {
    let server = Server::start();
    let mut command = server.command();
    command.arg("import");
    let mut child = command.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut stdin = child.stdin.take().unwrap();
    stdin.write_all(objects(&"v".repeat(100)).concat().as_bytes()).unwrap();
    until("the first keys are written", || server.ok(&["ls", "--count"]) == "200\n");
    assert!(signal(child.id(), "TERM"));
    let output = output_of(child);
    assert_eq!(output.status.signal(), Some(15));
    follow_undo(&server, &String::from_utf8_lossy(&output.stderr));
    assert_eq!(values(&server), "");
}

#[test]
fn unchanged_keys_are_written_as_announced_unless_they_are_skipped() {
    let server = Server::start();
    let import = |flags: &[&str]| import_file(server.command(), &[&ENV, flags].concat(), &settings("v"));
    assert_eq!(import(&["--skip-unchanged"]).text(), "imported 250 keys, 0 unchanged\n");
    let note = import(&["--dry-run"]).stderr;
    assert!(note.contains("writes the 250 unchanged keys again"), "{note}");
    assert_eq!(import(&[]).text(), "imported 250 keys\n");
    assert_eq!(server.json(&["get", "app/K000"])["version"], 2);

    // Only the three keys that differ fit.
    prepare(&server, &["put app/K001 other", "put app/K150 w", "del app/K249"]);
    prepare(&server, &["compact --all", "quota set app/ 20KiB"]);
    let preview = import(&["--skip-unchanged", "--dry-run"]);
    assert!(
        preview.text().ends_with("1 created, 2 overwritten, 247 unchanged\n"),
        "{}",
        preview.stderr
    );
    assert!(!preview.stderr.contains("again"), "{}", preview.stderr);
    assert_eq!(import(&["--skip-unchanged"]).text(), "imported 3 keys, 247 unchanged\n");
    assert_eq!(server.json(&["get", "app/K000"])["version"], 2);
    assert_eq!(server.ok(&["get", "app/K150"]), "v");
    let revision = revision_of(&server);
    assert_eq!(
        import(&["--skip-unchanged", "-ojson"]).text(),
        "{\"imported\":0,\"unchanged\":250}\n"
    );
    assert_eq!(revision_of(&server), revision);
}

//! Input formats of `import`, and errors for the files of other programs.

use metcd_harness::program;

use crate::support::{Done, Server, is_one_error, marked_utf16, metcd, run, succeeds};

/// Output of `etcdctl get --prefix "" -w json`: `/a` has a lease, `bin` a binary value, and `empty` no value field.
const ETCD: &str = concat!(
    r#"{"header":{"cluster_id":14841639068965178418,"member_id":10276657743932975437,"revision":5,"raft_term":2},"#,
    r#""kvs":[{"key":"L2E=","create_revision":2,"mod_revision":2,"version":1,"value":"b25l","lease":7587891234567890123},"#,
    r#"{"key":"Ymlu","create_revision":3,"mod_revision":3,"version":1,"value":"/wA="},"#,
    r#"{"key":"ZW1wdHk=","create_revision":4,"mod_revision":5,"version":2}],"count":3}"#,
    "\n"
);

/// `consul kv export`
const CONSUL: &str = "[\n\t{\n\t\t\"key\": \"app/\",\n\t\t\"flags\": 0,\n\t\t\"value\": \"\"\n\t},\n\t{\n\t\t\"key\": \"app/mode\",\n\t\t\"flags\": 42,\n\t\t\"value\": \"ZmFzdA==\"\n\t}\n]\n";

fn import(server: &Server, args: &[&str], input: impl AsRef<[u8]>) -> Done {
    server.metcd_with(&[&["import"], args].concat(), input.as_ref())
}

#[track_caller]
pub fn imports(server: &Server, args: &[&str], input: impl AsRef<[u8]>, count: u64) -> String {
    let done = import(server, args, input);
    assert_eq!((done.code, done.text()), (0, format!("imported {count} keys\n")), "{}", done.stderr);
    done.stderr
}

#[track_caller]
pub fn rejects(server: &Server, args: &[&str], input: impl AsRef<[u8]>, why: &str) {
    let done = import(server, args, input);
    // The undo of a partial import precedes the error.
    let error = match done.stderr.rsplit_once("to undo the partial import") {
        Some((_, rest)) => rest.split_once('\n').unwrap().1,
        None => &done.stderr,
    };
    assert!(
        done.code == 1 && error.contains(why) && is_one_error(error),
        "{why}: {}: {}",
        done.code,
        done.stderr
    );
}

/// Returns all keys and values.
fn content(server: &Server) -> Vec<(String, String)> {
    let text = server.ok(&["ls", "--values"]);
    let pairs = text.lines().filter_map(|line| line.split_once('\t'));
    pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
}

pub fn clear(server: &Server) {
    // `ok` would fail on the undo hint.
    assert_eq!(server.metcd(&["del", "--prefix", "", "--yes"]).code, 0);
}

#[test]
fn etcdctl_output_is_decoded() {
    let server = Server::start();
    let done = import(&server, &[], ETCD);
    assert_eq!((done.code, done.text().as_str()), (0, "imported 2 keys, 1 skipped\n"));
    server.fails(3, &["get", "/a"]);
    let permanent = ETCD.replace(",\"lease\":7587891234567890123", "");
    imports(&server, &[], &permanent, 3);
    assert_eq!(server.ok(&["get", "/a"]), "one");
    assert_eq!(server.metcd(&["get", "bin"]).stdout, b"\xff\0");
    assert_eq!(server.ok(&["get", "empty"]), "");
    clear(&server);
    // The JSON gateway quotes numbers. `jq -c .kvs[]` prints the keys without the list.
    let gateway = permanent
        .replace("\"count\":3", "\"count\":\"3\"")
        .replace("_revision\":2", "_revision\":\"2\"");
    imports(&server, &["-o", "plain"], gateway, 3);
    let lines = "{\"key\":\"L2E=\",\"create_revision\":2,\"mod_revision\":2,\"version\":1,\"value\":\"dHdv\"}\n{\"end\":true}\n";
    imports(&server, &[], lines, 1);
    assert_eq!(server.ok(&["get", "/a"]), "two");
    // An empty list is valid. A list without values and a partial list are errors.
    imports(&server, &[], "{\"header\":{\"revision\":5}}\n", 0);
    let names = "{\"header\":{},\"kvs\":[{\"key\":\"L2E=\",\"create_revision\":2,\"mod_revision\":2,\"version\":1}],\"count\":1}";
    rejects(&server, &[], names, "--keys-only");
    assert_eq!(server.ok(&["get", "/a"]), "two");
    imports(&server, &["--format", "etcd"], names, 1);
    assert_eq!(server.ok(&["get", "/a"]), "");
    let part = permanent.replace("\"count\":3", "\"more\":true,\"count\":9");
    rejects(&server, &[], part, "3 of 9 keys");
}

#[test]
fn consul_export_is_decoded_and_flags_are_counted() {
    let server = Server::start();
    let stderr = imports(&server, &[], CONSUL, 2);
    assert!(stderr.contains("flags are not imported, affected keys: 1"), "{stderr}");
    assert_eq!(
        content(&server),
        [("app/".into(), String::new()), ("app/mode".into(), "fast".into())]
    );
    let summary = import(&server, &["-o", "json"], CONSUL).text();
    assert_eq!(summary, "{\"imported\":2,\"not_imported\":{\"flags\":1}}\n");
}

#[test]
fn consul_file_without_flags_causes_a_warning() {
    let server = Server::start();
    for (second, warns) in [("c2xvdw==", true), ("slow", false)] {
        let file = format!(r#"[{{"key":"a","value":"ZmFzdA=="}},{{"key":"b","value":"{second}"}}]"#);
        assert_eq!(imports(&server, &[], &file, 2).contains("Base64"), warns);
    }
}

#[test]
fn lines_lists_arrays_and_pretty_printed_objects_are_accepted() {
    let (server, other) = (Server::start(), Server::start());
    server.ok(&["put", "a", "1"]);
    server.ok(&["put", "b", "two\nlines"]);
    server.metcd_with(&["put", "c", "-"], b"\xff");
    let all = content(&server);
    let export = server.ok(&["export"]);
    let objects: Vec<serde_json::Value> = export.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let pretty: Vec<String> = objects.iter().map(|object| serde_json::to_string_pretty(object).unwrap()).collect();
    for input in [
        export.clone(),
        server.ok(&["ls", "--values", "-o", "json"]),
        pretty.join("\n"),
        serde_json::to_string_pretty(&objects).unwrap(),
        serde_json::to_string(&objects[..3]).unwrap(),
    ] {
        let utf16 = |bytes: fn(u16) -> [u8; 2]| format!("\u{feff}{input}").encode_utf16().flat_map(bytes).collect::<Vec<u8>>();
        for saved in [
            input.clone().into_bytes(),
            format!("\u{feff}{input}").into_bytes(),
            input.replace('\n', "\r\n").into_bytes(),
            utf16(u16::to_le_bytes),
            utf16(u16::to_be_bytes),
        ] {
            imports(&other, &[], &saved, 3);
            assert_eq!(content(&other), all, "{:?}", saved.get(..60));
            clear(&other);
        }
    }
    rejects(&other, &[], server.ok(&["ls", "-o", "json"]), "there is no value");
    rejects(
        &other,
        &[],
        server.ok(&["ls", "--values", "--limit", "2", "-o", "json"]),
        "2 of 3 keys",
    );
}

#[test]
fn only_its_own_pages_complete_a_list() {
    let server = Server::start();
    server.put_each(&["a/1", "a/2", "a/3", "a/4", "a/5", "a/6", "b/1", "b/2", "b/3", "b/4"], "x");
    let get = |query: &str| succeeds(program("curl").args(["-sSf", &format!("{}/v1/kv?{query}", server.url)])).text();
    let after = |query: &str, page: &str| {
        let page: serde_json::Value = serde_json::from_str(page).unwrap();
        get(&format!("{query}&after={}", page["next"].as_str().unwrap()))
    };
    let (query, reversed) = ("prefix=a/&limit=2", "prefix=a/&limit=4&order=desc");
    let (first, other, back) = (get(query), get("prefix=b/"), get(reversed));
    server.ok(&["put", "a/7", "x"]);
    let second = after(query, &first);
    let third = after(query, &second);
    imports(&server, &[], format!("{other}{first}{second}{third}{other}"), 14);
    imports(&server, &[], back.clone() + &after(reversed, &back), 6);
    let revision = &serde_json::from_str::<serde_json::Value>(&first).unwrap()["revision"];
    imports(
        &server,
        &[],
        first.clone() + &get(&format!("start=a/2&end=a0&revision={revision}")),
        7,
    );
    let at = |query: &str| get(&format!("{query}&revision={revision}"));
    let (middle, last) = (at("start=a/3&end=a0&limit=3"), at("start=a/6&end=a0"));
    imports(&server, &[], format!("{first}{middle}{last}"), 6);
    rejects(&server, &[], format!("{first}{middle}"), "5 of 6 keys");
    rejects(&server, &[], format!("{first}{last}"), "2 of 6 keys");
    imports(&server, &[], at("limit=6") + &get("start=b"), 10);
    imports(&server, &[], at("start=a/2&end=b/2&limit=2") + &at("start=a/4&end=b/2"), 6);
    let export = server.ok(&["export", "b/"]);
    for rest in [
        other.clone(),
        format!("{other}{second}{third}"),
        format!("{first}{third}"),
        format!("{third}{second}"),
        third.clone(),
        "[]".to_owned(),
        r#"{"end":true}"#.to_owned(),
        r#"{"header":{}}"#.to_owned(),
    ] {
        rejects(&server, &[], format!("{first}{rest}"), "of 6 keys");
    }
    let cut_export = export.lines().next().unwrap();
    for rest in [other.as_str(), "[]"] {
        rejects(&server, &[], format!("{cut_export}{rest}"), "truncated export");
    }

    // Each page of etcd counts the remaining keys. The keys are a, b and c.
    let page = |key: &str, rest: &str| format!(r#"{{"header":{{}},"kvs":[{{"key":"{key}","value":"eA=="}}],{rest}}}"#);
    let first = page("YQ==", r#""more":true,"count":3"#);
    let (second, last) = (page("Yg==", r#""more":true,"count":2"#), page("Yw==", r#""count":1"#));
    imports(&server, &[], format!("{first}{second}{last}"), 3);
    rejects(&server, &[], format!("{first}{last}"), "1 of 3 keys");
    // With --from-key, a page repeats the last key.
    let rest = r#"{"header":{},"kvs":[{"key":"Yg==","value":"eA=="},{"key":"Yw==","value":"eA=="}],"count":2}"#;
    imports(&server, &[], format!("{first}{second}{rest}"), 4);
    rejects(&server, &[], format!("{first}{second}{second}"), "2 of 3 keys");
}

#[test]
fn higher_limit_is_advised_only_for_a_value_that_it_admits() {
    let server = Server::start_with(&["--set=limits.max_value_bytes=1KiB"]);
    for (bytes, remedy) in [(2000, "raise limits.max_value_bytes"), ((32 << 20) + 1, "shorten them")] {
        let input = format!(r#"{{"key":"a","value":"{}"}}"#, "v".repeat(bytes));
        import(&server, &[], input).reports(1, &[&format!("{remedy} and repeat the import")]);
    }
}

#[test]
fn ttl_is_applied_and_unknown_field_is_rejected() {
    let server = Server::start();
    let lines = "{\"key\":\"a\",\"value\":\"1\",\"ttl\":\"1h\"}\n{\"key\":\"b\",\"value\":\"2\",\"ttl\":90}\n\
                 {\"key\":\"c\",\"value\":\"3\",\"ttl\":60}\n{\"key\":\"c\",\"value\":\"4\"}\n{\"end\":true,\"count\":4}\n";
    imports(&server, &[], lines, 4);
    let leases = server.json(&["lease", "list"]);
    let mut ttls: Vec<f64> = leases
        .as_array()
        .or(leases["leases"].as_array())
        .unwrap()
        .iter()
        .filter_map(|lease| lease["ttl"].as_f64())
        .collect();
    ttls.sort_by(f64::total_cmp);
    assert_eq!(ttls, [90.0, 3600.0], "{leases}");
    assert_eq!(
        (server.ok(&["get", "c"]).as_str(), server.json(&["get", "c"])["lease"].is_null()),
        ("4", true)
    );
    rejects(
        &server,
        &[],
        "{\"key\":\"d\",\"value\":\"1\",\"tll\":3}\n",
        "line 1: unknown field `tll`: did you mean `ttl`?",
    );
    rejects(&server, &[], "{\"key\":\"d\",\"value\":\"1\",\"ttl\":0}\n", "`ttl` is invalid");
    server.fails(3, &["get", "d"]);
}

#[test]
fn flat_formats_are_imported() {
    let server = Server::start();
    let wanted = [("HOST".to_owned(), "db 1".to_owned()), ("PORT".to_owned(), "5432".to_owned())];
    for (format, text) in [
        ("env", "# database\nexport HOST=\"db 1\"\r\nPORT=5432 # default\n"),
        ("properties", "! database\nHOST = db 1\nPORT: 5432"),
        ("json-map", "{\"HOST\": \"db 1\",\n \"PORT\": 5432}"),
    ] {
        for text in [text.to_owned(), format!("\u{feff}{text}")] {
            imports(&server, &["--format", format], text, 2);
            assert_eq!(content(&server), wanted, "{format}");
            clear(&server);
        }
    }
    rejects(&server, &[], "HOST=db\n", "--format env");
    rejects(&server, &[], "{\"HOST\": \"db\"}", "--format json-map");
    rejects(&server, &["--format", "json-map"], "{\"a\":{\"b\":1}}", "`a` is an object");
    rejects(&server, &["--format", "env"], "A=1\nB\n", "line 2: expected NAME=VALUE");
}

/// Returns the start of a bolt database, the file format of etcd.
fn bolt() -> Vec<u8> {
    let mut page = vec![0; 8192];
    page[8] = 4;
    page[16..20].copy_from_slice(&0xed0c_daed_u32.to_le_bytes());
    page[20] = 2;
    page
}

#[test]
fn foreign_file_is_identified_with_a_migration_command() {
    let server = Server::start();
    for (input, what, way) in [
        (&bolt()[..], "an etcd database", "metcd import --from-etcd URL"),
        (b"REDIS0011\xfa\tredis-ver\x057.2.4", "Redis", "redis-cli --scan"),
        (b"\x1f\x8b\x08\0\0\0\0\0\0\x03", "gzip", "zcat"),
        (b"metcdsnp\x01", "a snapshot of metcd", "metcd snapshot restore"),
    ] {
        rejects(&server, &[], input, what);
        rejects(&server, &[], input, way);
    }
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("etcd.db");
    std::fs::write(&file, bolt()).unwrap();
    let (file, data_dir) = (file.to_str().unwrap(), dir.path().join("d"));
    for args in [
        &["snapshot", "status", file][..],
        &["snapshot", "restore", file, "--data-dir", data_dir.to_str().unwrap()],
    ] {
        let done = run(metcd().args(args), b"");
        assert!(
            done.code == 1 && done.stderr.contains("the file of etcd is corrupted") && done.stderr.contains("etcdctl snapshot save"),
            "{args:?}: {}",
            done.stderr
        );
    }
    assert!(!data_dir.exists());
}

#[test]
fn transactions_and_scripts_accept_bom_and_utf16() {
    let server = Server::start();
    let txn = "{\"then\":[{\"put\":{\"key\":\"a\",\"value\":\"\u{e4}\"}}]}\r\n";
    for input in [format!("\u{feff}{txn}").into_bytes(), marked_utf16(txn)] {
        assert_eq!(server.metcd_with(&["txn"], &input).code, 0);
        assert_eq!(server.ok(&["get", "a"]), "\u{e4}");
        clear(&server);
    }
    let script = "set a \u{e4}\r\nget a\r\n";
    for input in [
        script.as_bytes().to_vec(),
        format!("\u{feff}{script}").into_bytes(),
        marked_utf16(script),
    ] {
        let done = server.metcd_with(&["shell"], &input);
        assert!(
            done.code == 0 && done.text().ends_with('\u{e4}') || done.text().ends_with("\u{e4}\n"),
            "{}{}",
            done.text(),
            done.stderr
        );
        clear(&server);
    }
}

/// Tools that process an export may sort fields and write null for missing fields.
#[test]
fn reserialized_export_is_imported() {
    let server = Server::start();
    let lines = r#"{"create_revision":2,"key":"app.mode","mod_revision":2,"value":"fast","version":1}
{"create_revision":3,"key":"dGVzdA==","mod_revision":3,"value":"true","version":1}
{"key":"empty","key_base64":null,"value":"","lease":null}
{"key":null,"key_base64":"eA==","value":"y","value_base64":null}
{"count":4,"end":true}
"#;
    imports(&server, &[], lines, 4);
    let kept = [("app.mode", "fast"), ("dGVzdA==", "true"), ("empty", ""), ("x", "y")];
    assert_eq!(content(&server), kept.map(|(key, value)| (key.to_owned(), value.to_owned())));
}

#[test]
fn every_export_is_imported_within_low_limits() {
    let source = Server::start();
    let lines: String = (0..150).map(|n| format!("K{n}={}\n", "v".repeat(n))).collect();
    imports(&source, &["--format", "env"], lines, 150);
    // JSON needs six bytes for a zero byte.
    assert_eq!(source.metcd_with(&["put", "zeros", "-"], &vec![0; 1_500_000]).code, 0);
    source.put_each(&["..", "a//b?c#d", "\"end\"", &"\u{1}".repeat(4096)], "");
    let export = source.ok(&["export"]);
    let pairs = |export: &str| -> Vec<String> {
        let pair = |line: &str| line.split(",\"create_revision\"").next().unwrap().to_owned();
        export.lines().map(pair).collect()
    };
    for limit in ["max_txn_ops=128", "max_txn_ops=7", "max_txn_ops=1", "max_request_bytes=1KiB"] {
        let target = Server::start_with(&["--set", &format!("limits.{limit}"), "--set=wal.sync=false"]);
        imports(&target, &[], &export, 155);
        assert!(pairs(&target.ok(&["export"])) == pairs(&export), "{limit}");
    }
}

#[test]
fn variables_that_a_shell_prints_keep_their_values() {
    let server = Server::start();
    let variables = [
        ("COLOR", "#ff0000"),
        ("LINES_2", "a\nb\t\u{1b}ä"),
        ("QUOTES", "'it's \"$HOME\" `a` # b'"),
        ("WINDOWS", "C:\\new\\"),
    ];
    for shell in ["bash", "sh"] {
        let printed = run(
            std::process::Command::new(shell)
                .env_clear()
                .envs(variables)
                .args(["-c", "export -p"]),
            b"",
        );
        let done = import(&server, &["--format", "env"], &printed.stdout);
        assert_eq!((done.code, done.stderr.as_str()), (0, ""), "{}", printed.text());
        for (name, value) in variables {
            assert_eq!(server.ok(&["get", name]), value, "{shell}");
        }
        clear(&server);
    }
    assert!(imports(&server, &["--format", "env"], "", 0).contains("contains no keys"));
    rejects(
        &server,
        &["--format", "env"],
        "REDIS0_HOST=a\nTITLE=Issue #12\n",
        "line 2: `#` can start a comment",
    );
}

#[test]
fn export_is_imported_under_any_name_and_an_at_sign_gets_a_hint() {
    let server = Server::start();
    server.ok(&["put", "a", "1"]);
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("keys.csv").display().to_string();
    server.ok(&["export", "--file", &file]);
    assert_eq!(server.ok(&["import", &file]), "imported 1 keys\n");
    server.fails_with(1, &["import", &file, "--format", "properties"], "the input is JSON");
    let error = server.fails(1, &["import", &format!("@{file}")]);
    assert!(error.contains(&format!("Omit the @: write {file}")), "{error}");
}

#[test]
fn a_prefix_selects_the_keys_of_a_file() {
    let server = Server::start();
    let input = r#"[{"key":"app/a","value":"1"},{"key":"billing/b","value":"2"}]"#;
    assert!(imports(&server, &["--prefix", "app/"], input, 1).contains("outside of --prefix"));
    rejects(&server, &["--prefix", "other/"], input, "check --prefix");
    assert_eq!(server.ok(&["ls"]), "app/a\n");
}

#[test]
fn a_prefix_precedes_the_names_of_an_env_or_properties_file() {
    let server = Server::start();
    for format in ["env", "properties"] {
        imports(&server, &["--format", format, "--prefix", &format!("{format}/")], "PORT=1\n", 1);
    }
    assert_eq!(server.ok(&["ls"]), "env/PORT\nproperties/PORT\n");
}

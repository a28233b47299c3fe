//! Files of settings: repeated keys, the detection of their format, and the advice for other files.

use std::fmt::Write as _;
use std::fs;
use std::io::Write as _;
use std::process::Stdio;

use crate::import::clear;
use crate::support::{Done, Running, Server, advised_commands, as_printed, run, succeeds, until};

fn import(server: &Server, name: &str, content: &str, flags: &[&str]) -> Done {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join(name), content).unwrap();
    run(server.command().args(["import", name]).args(flags).current_dir(&dir), b"")
}

#[track_caller]
fn assert_written_once(server: &Server, done: &Done) {
    assert!(done.code == 0 && done.stderr.contains("DEBUG is repeated"), "{}", done.stderr);
    let kv = server.json(&["get", "DEBUG"]);
    assert!(kv["value"] == "false" && kv["version"] == 1, "{kv}");
}

#[test]
fn only_the_last_value_of_a_repeated_key_is_written() {
    let server = Server::start();
    let names = (0..250).map(|number| format!("K{number}"));
    let pairs = Vec::from_iter([("DEBUG".to_owned(), "true")].into_iter().chain(names.map(|name| (name, "v"))));
    let joined = |between: &str, end: &str| {
        let all = pairs.iter().cloned().chain([("DEBUG".to_owned(), "false")]);
        Vec::from_iter(all.map(|(name, value)| format!("{name}{between}{value}"))).join(end)
    };
    for (format, content) in [
        ("--format=env", joined("=", "\n")),
        ("--format=properties", joined(": ", "\n")),
        ("--format=csv", joined(",", "\n")),
        ("--format=json-map", format!("{{\"{}\"}}", joined("\":\"", "\",\""))),
    ] {
        let preview = import(&server, "file", &content, &[format, "--dry-run"]);
        assert!(preview.text().ends_with("251 created, 0 overwritten, 0 unchanged\n"), "{format}");
        assert_written_once(&server, &import(&server, "file", &content, &[format]));
        assert_written_once(&server, &import(&server, "file", &content, &[format, "--skip-unchanged"]));
        clear(&server);
        assert_written_once(&server, &server.metcd_with(&["import", format], content.as_bytes()));
        clear(&server);
    }
}

#[test]
fn a_large_pipe_is_copied_and_is_still_imported_without_a_temporary_directory() {
    let server = Server::start();
    let mut content = "DEBUG=true\n".to_owned();
    for number in 0..90 {
        writeln!(content, "K{number}={number}\n#{}", "-".repeat(100_000)).unwrap();
    }
    content += "DEBUG=false\n";
    assert_written_once(&server, &server.metcd_with(&["import", "--format=env"], content.as_bytes()));
    let expected = server.ok(&["ls", "--values"]);
    clear(&server);
    let mut command = server.command();
    let done = run(
        command.args(["import", "--format=env"]).env("TMPDIR", "/absent"),
        content.as_bytes(),
    );
    assert!(done.code == 0 && done.stderr.contains("import a file"), "{}", done.stderr);
    assert!(server.ok(&["ls", "--values"]) == expected);
}

#[test]
fn a_pipe_that_stays_open_is_written_and_its_repeated_keys_are_named() {
    let (server, log) = (Server::start(), tempfile::NamedTempFile::new().unwrap());
    let mut command = server.command();
    command.args(["import", "--format=env"]).stdin(Stdio::piped()).stdout(Stdio::null());
    let mut import = Running(command.stderr(log.reopen().unwrap()).spawn().unwrap());
    let mut pipe = import.0.stdin.take().unwrap();
    writeln!(pipe, "DEBUG=true").unwrap();
    (0..2000).for_each(|number| writeln!(pipe, "K{number}=v").unwrap());
    // The pauses of a steady producer are short, but they add up.
    let mut more = 2000..;
    until("the first keys are written", || {
        writeln!(pipe, "K{}=v", more.next().unwrap()).unwrap();
        server.metcd(&["get", "K0"]).code == 0
    });
    writeln!(pipe, "DEBUG=false").unwrap();
    drop(pipe);
    assert!(import.end().success());
    let stderr = fs::read_to_string(log.path()).unwrap();
    assert!(stderr.contains("DEBUG is repeated") && stderr.lines().count() == 1, "{stderr}");
    assert_eq!(server.ok(&["get", "DEBUG"]), "false");
    assert_eq!(server.ok(&["ls"]).lines().count(), more.start + 1);
}

#[test]
fn the_name_selects_env_and_properties_unless_the_file_has_json() {
    let server = Server::start();
    for (name, content) in [
        (".env", "export A='1'\n"),
        ("prod.ENV", "\u{feff}# note\nA=\"1\"\n"),
        (".env.local", "A=1 # note\n"),
        ("app.properties", "A: \\u0031\n"),
        ("old.env", "\u{feff} {\"key\":\"app/A\",\"value\":\"1\"}"),
        ("old.properties", "[ {\"key\":\"app/A\",\"value\":\"1\"}]"),
    ] {
        let done = import(&server, name, content, &["--prefix=app/"]);
        assert_eq!((done.code, done.stderr.as_str()), (0, ""), "{name}");
        assert_eq!(server.ok(&["ls", "--values"]), "app/A\t1\n", "{name}");
        clear(&server);
    }
}

#[test]
fn a_nested_file_is_stored_as_one_value_by_its_advice() {
    let (server, dir) = (Server::start(), tempfile::tempdir().unwrap());
    let yaml = "# note\ndb:\n  host: db-1\ncache:\n  host: cache-1\n";
    for (name, content) in [
        ("application.yml", yaml),
        ("settings", yaml),
        (".env.yaml", "- a=b\n"),
        ("app.toml", "port = 1\n"),
        ("sections", "[db]\nhost = \"db-1\"\n"),
        ("quoted", "host = \"db-1\"\n"),
        ("blocks", "port = 1\ndb {\n  port = 2\n}\n"),
        ("markup", "<db host=\"db-1\"/>\n"),
    ] {
        let done = import(&server, name, content, &[]);
        assert!(done.code == 1 && !done.stderr.contains("--format properties"), "{}", done.stderr);
        fs::write(dir.path().join("FILE"), content).unwrap();
        let put = advised_commands(&done.stderr)[0];
        succeeds(as_printed(put, dir.path()).env("METCD_ENDPOINTS", &server.url));
        assert_eq!(server.ok(&["get", "KEY"]), content);
    }
    assert!(import(&server, "plain", "a.b = 1\n", &[]).stderr.contains("--format properties"));
    let forced = import(&server, "settings", yaml, &["--format=properties"]);
    assert!(forced.code == 0 && forced.stderr.contains("looks like YAML"), "{}", forced.stderr);
    let flat = import(&server, "settings", "a.b=1\nempty:\nc: 2\n", &["--format=properties"]);
    assert_eq!((flat.code, &*flat.stderr), (0, ""));
}

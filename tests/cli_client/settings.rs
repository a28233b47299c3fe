//! Files of settings: repeated keys, the detection of their format, and the advice for other files.

use std::fs;
use std::io::Write as _;
use std::process::Stdio;
use std::time::Duration;

use crate::import::clear;
use crate::support::{Done, Running, Server, advised_commands, as_printed, run, succeeds};

fn import(server: &Server, name: &str, content: &str, flags: &[&str]) -> Done {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join(name), content).unwrap();
    run(server.command().args(["import", name]).args(flags).current_dir(&dir), b"")
}

#[track_caller]
fn assert_written_once(server: &Server, done: &Done) {
    done.reports(0, &["DEBUG is repeated"]);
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
        ("--format=csv", format!("key,value\n{}", joined(",", "\n"))),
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
fn settings_are_imported_up_to_their_limit_without_a_temporary_directory() {
    let server = Server::start();
    let (first, last) = ("DEBUG=true\n#", "\nDEBUG=false\n");
    let full = [first, &"-".repeat((64 << 20) - first.len() - last.len()), last].concat();
    let piped = |content: &str| {
        let mut command = server.command();
        run(
            command.args(["import", "--format=env"]).env("TMPDIR", "/absent"),
            content.as_bytes(),
        )
    };
    let excess = format!("{full}\n");
    for done in [piped(&excess), import(&server, "large.env", &excess, &[])] {
        done.reports(1, &["exceeds 64 MiB"]);
        assert_eq!(server.ok(&["ls"]), "");
    }
    assert_written_once(&server, &piped(&full));
}

#[test]
fn a_pipe_of_settings_is_read_to_its_end_before_the_first_write() {
    let (server, log) = (Server::start(), tempfile::NamedTempFile::new().unwrap());
    let mut command = server.command();
    command.args(["import", "--format=env"]).stdin(Stdio::piped()).stdout(Stdio::null());
    let mut import = Running::spawn(command.stderr(log.reopen().unwrap()));
    let mut pipe = import.0.stdin.take().unwrap();
    writeln!(pipe, "DEBUG=true").unwrap();
    (0..2000).for_each(|number| writeln!(pipe, "K{number}=v").unwrap());
    #[expect(clippy::disallowed_methods, reason = "the pause is the input, and each length has the same result")]
    std::thread::sleep(Duration::from_secs(4));
    assert_eq!(server.ok(&["ls"]), "");
    writeln!(pipe, "DEBUG=false").unwrap();
    drop(pipe);
    assert!(import.end().success(), "{:?}", fs::read_to_string(log.path()));
    assert_eq!(server.json(&["get", "DEBUG"])["version"], 1);
    assert_eq!(server.ok(&["get", "DEBUG"]), "false");
}

#[test]
fn an_empty_file_of_settings_is_valid() {
    let server = Server::start();
    for name in [".env", "prod.env", ".env.local", "app.properties"] {
        for content in ["", "\r\n", "\u{feff}", "# note\n"] {
            let done = import(&server, name, content, &[]);
            assert_eq!((done.code, done.text().as_str()), (0, "imported 0 keys\n"), "{}", done.stderr);
        }
    }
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
        ("plain", "a.b = 1\n"),
    ] {
        let done = import(&server, name, content, &[]);
        assert!(done.code == 1 && !done.stderr.contains("--format properties"), "{}", done.stderr);
        fs::write(dir.path().join("FILE"), content).unwrap();
        let put = advised_commands(&done.stderr)[0];
        succeeds(as_printed(put, dir.path()).env("METCD_ENDPOINTS", &server.url));
        assert_eq!(server.ok(&["get", "KEY"]), content);
    }
    let forced = import(&server, "settings", yaml, &["--format=properties"]);
    forced.reports(1, &["looks like YAML"]);
    let flat = import(&server, "settings", "a.b=1\nempty:\nc: 2\n", &["--format=properties"]);
    assert_eq!((flat.code, &*flat.stderr), (0, ""));
}

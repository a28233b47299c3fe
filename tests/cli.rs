//! Exit codes, one-line errors and help of the program.

use std::process::{Command, Output};

use metcd_harness::assert_contains;

fn metcd(args: &[&str]) -> Output {
    metcd_with(&[], args)
}

fn metcd_with(variables: &[(&str, &str)], args: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_metcd"));
    command.args(args).env_clear().envs(variables.iter().copied());
    command.output().expect("the program runs")
}

fn stdout(output: &Output) -> String {
    String::from_utf8(output.stdout.clone()).expect("UTF-8")
}

fn stderr(output: &Output) -> String {
    String::from_utf8(output.stderr.clone()).expect("UTF-8")
}

/// Asserts the exit code and that stderr is one line; returns that line.
fn fails_with(code: i32, args: &[&str]) -> String {
    let output = metcd(args);
    let text = stderr(&output);
    assert_eq!(output.status.code(), Some(code), "{args:?}: {text}");
    assert_eq!(text.lines().count(), 1, "{args:?}: {text}");
    text
}

#[test]
fn help_has_examples_and_goes_to_stdout() {
    for args in [
        &["--help"][..],
        &["serve", "--help"],
        &["witness", "--help"],
        &["config", "check", "--help"],
        &["config", "show", "--help"],
        &["completions", "--help"],
    ] {
        let output = metcd(args);
        assert_eq!(output.status.code(), Some(0), "{args:?}");
        assert!(stdout(&output).contains("Example"), "{args:?}");
    }
}

#[test]
fn version_is_given_by_flag_and_command() {
    assert_eq!(stdout(&metcd(&["--version"])), concat!("metcd ", env!("CARGO_PKG_VERSION"), "\n"));
    assert!(stdout(&metcd(&["version"])).starts_with(concat!("metcd ", env!("CARGO_PKG_VERSION"), "\n")));
}

#[test]
fn version_is_given_as_json_too() {
    let response: serde_json::Value = serde_json::from_str(&stdout(&metcd(&["version", "--output", "json"]))).unwrap();
    assert_eq!(response["version"], env!("CARGO_PKG_VERSION"));
    assert_eq!(response["wal_engines"][0], "sled");
    assert!(stdout(&metcd(&["version", "-o", "table"])).starts_with("VERSION"));
}

#[test]
fn help_lists_the_flags_that_the_command_takes() {
    for (args, takes) in [
        (&["serve", "--help"][..], &[][..]),
        (&["config", "show", "--help"], &[]),
        (&["wal", "verify", "--help"], &[]),
        (&["version", "--help"], &["--output"]),
        (&["--help"], &["--output", "--endpoints", "--timeout", "--serializable"]),
    ] {
        let help = stdout(&metcd(args));
        for flag in ["--output", "--endpoints", "--timeout", "--serializable"] {
            assert_eq!(help.contains(flag), takes.contains(&flag), "{args:?} {flag}: {help}");
        }
    }
}

#[test]
fn help_groups_commands_and_refers_to_the_client_options() {
    let help = stdout(&metcd(&["--help"]));
    assert_contains(
        &help,
        &["\nKey commands:\n  put ", "\nCluster commands:\n  status ", "\nClient options:\n"],
    );
    let help = stdout(&metcd(&["auth", "enable", "--help"]));
    assert!(help.lines().count() < 16 && help.contains("see `metcd --help`"), "{help}");
    assert!(fails_with(2, &["get", "a", "--endpoint", "x"]).contains("'--endpoints'"));
    assert!(stdout(&metcd(&["member", "replace", "--help"])).contains("<REMOVE> <PEER_URL"));
}

#[test]
fn wrong_usage_is_exit_code_2() {
    assert!(fails_with(2, &["serv"]).contains("'serve'"));
    assert!(fails_with(2, &["gte", "a"]).contains("did you mean 'get'?"));
    assert!(fails_with(2, &["bench", "pt"]).contains("did you mean 'put'?"));
    assert!(!fails_with(2, &["zzzzz"]).contains("mean"));
    for (typed, meant) in [
        (&["set", "a", "b"][..], "did you mean 'put'?"),
        (&["etcd", "chek"], "did you mean check?"),
        (&["rm", "a"], "did you mean 'del'?"),
        (&["members"], "did you mean 'member list'?"),
        (&["restore", "x.snap"], "did you mean 'snapshot restore'?"),
        (&["restore", "app/"], "(metcd log lists the revisions"),
        (&["restore", "--prefix", "app/"], "(metcd log lists the revisions"),
        (&["compact"], "--all"),
        (&["member", "ls"], "did you mean 'list'?"),
        (&["member", "remove", "x"], "expected an integer"),
        (&["lease", "delete", "7"], "did you mean 'revoke'?"),
        (&["serve", "--port", "1"], "(the equivalent is --listen-client 127.0.0.1:PORT)"),
        (&["serve", "--initial-cluster=a"], "(the equivalent is --member"),
        (&["lock", "backup", "./backup.sh"], "(put the command to run after --)"),
        (&["leader"], "no command given (show, transfer"),
        (&["put", "-key", "v"], "a key that starts with a dash after --)"),
        (&["get", "a", "-x"], "found (to pass '-x' as a value, use '-- -x')"),
    ] {
        let line = fails_with(2, typed);
        assert!(line.contains(meant), "{line}");
    }
    assert!(fails_with(2, &["serve", "--data_dir", "x"]).contains("'--data-dir'"));
    assert!(fails_with(2, &["serve", "--id", "zero"]).contains("--id: "));
    assert!(fails_with(2, &["serve", "--store", "slde"]).starts_with("metcd: --store: \"slde\" is not one of"));
    assert!(fails_with(2, &["watch", "a", "--only", "puts"]).contains("put, delete"));
    assert!(fails_with(2, &["get", "a", "--endpoints", "http://a:99999"]).contains("a number from 1 to 65535"));
    assert!(fails_with(2, &["zzzzz"]).ends_with(": see --help\n"));
    assert!(fails_with(2, &["serve", "--member", "http://a:1"]).contains("use the format 2=http://10.0.0.2:3380"));
    assert!(fails_with(2, &["serve", "--set", "raft.tik=1s"]).contains("did you mean \"raft.tick\"?"));
    assert_eq!(metcd(&[]).status.code(), Some(2));
}

#[test]
fn invalid_configuration_is_exit_code_2_for_serve_and_1_for_check() {
    assert!(fails_with(2, &["serve", "--config", "/nonexistent/metcd.toml"]).contains("/nonexistent/metcd.toml: cannot be read"));
    let directory = tempfile::tempdir().expect("tempdir");
    let file = directory.path().join("bad.toml");
    std::fs::write(&file, "[raft]\ntik = \"50ms\"\ntick = \"5ms\"\n").expect("write");
    let file = file.to_str().expect("UTF-8");
    let line = fails_with(2, &["serve", "--config", file]);
    assert_contains(&line, &["bad.toml:2: unknown key", "(and 1 more: see `metcd config check`)"]);
    let check = metcd(&["config", "check", file]);
    assert_eq!(
        (check.status.code(), stderr(&check).lines().count()),
        (Some(1), 3),
        "{}",
        stderr(&check)
    );
}

#[test]
fn startup_error_is_printed_once() {
    let directory = tempfile::tempdir().expect("tempdir");
    let taken = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = taken.local_addr().expect("its address").to_string();
    let data_dir = directory.path().join("data");
    let data_dir = data_dir.to_str().expect("UTF-8");
    let args = ["serve", "--data-dir", data_dir, "--listen-client", &address];
    let line = fails_with(1, &args);
    assert!(
        line.starts_with("metcd: cannot listen on") && line.contains("--listen-client"),
        "{line}"
    );
    let logs = directory.path().join("logs");
    let in_logs = format!("log.directory={}", logs.display());
    let reported = fails_with(1, &[&args[..], &["--set", &in_logs]].concat());
    let logged = std::fs::read_to_string(logs.join("metcd.log")).expect("a log");
    assert!(reported == line && logged.contains("cannot listen on"), "{reported}{logged}");
}

#[test]
fn misspelled_variable_causes_a_warning() {
    let variables = [("METCD_NODE_ID", "7"), ("METCD_PORT", "tcp://10.0.0.1:3379"), ("HOME", "/home/a")];
    let output = metcd_with(&variables, &["config", "show", "--data-dir=~/x"]);
    assert_eq!(
        (output.status.code(), stderr(&output).as_str()),
        (Some(0), "metcd: warning: METCD_NODE_ID is ignored: did you mean METCD__NODE__ID?\n")
    );
    let shown = stdout(&output);
    assert_contains(&shown, &["\nid = 1 ", "data_dir = \"/home/a/x\""]);
}

#[test]
fn invalid_variable_is_exit_code_1() {
    let output = metcd_with(&[("METCD__RAFT__TICK", "5ms")], &["config", "show"]);
    assert_eq!(output.status.code(), Some(1));
    assert!(
        stderr(&output).starts_with("metcd: METCD__RAFT__TICK: 5ms is out of range"),
        "{}",
        stderr(&output)
    );
}

#[test]
fn check_accepts_the_files_of_the_repository() {
    for name in ["metcd", "node1", "node2", "node3"] {
        let file = format!("{}/config/{name}.toml", env!("CARGO_MANIFEST_DIR"));
        let output = metcd(&["config", "check", &file]);
        assert_eq!(
            (output.status.code(), stdout(&output)),
            (Some(0), format!("{file}: ok\n")),
            "{}",
            stderr(&output)
        );
    }
}

#[test]
fn show_takes_the_flags_of_serve() {
    let output = metcd(&[
        "config",
        "show",
        "--id",
        "4",
        "--join",
        "http://127.0.0.1:3379",
        "--listen-client",
        "127.0.0.1:6379",
    ]);
    let text = stdout(&output);
    assert!(text.contains("id = 4  # --id\n"), "{text}");
    assert!(text.contains("client_url = \"http://127.0.0.1:6379\"  # default\n"), "{text}");
    assert!(text.contains("join = [\"http://127.0.0.1:3379\"]  # --join\n"), "{text}");
}

#[test]
fn completions_are_a_script() {
    for shell in ["bash", "zsh", "fish"] {
        assert!(stdout(&metcd(&["completions", shell])).contains("data-dir"), "{shell}");
    }
}

#[test]
fn invalid_setting_or_flag_of_serve_is_exit_code_2() {
    for refused in [
        &["serve", "--member", "1=ftp://127.0.0.1:1"][..],
        &["serve", "--join", "ftp://127.0.0.1:1"],
        &["serve", "--advertise-client-url", "http://0.0.0.0:1"],
        &["serve", "--listen-client", "0.0.0.0:1"],
        &["serve", "--set", "raft.tikc=50ms"],
        &["serve", "--set", "tls.client.cert=x"],
    ] {
        fails_with(2, refused);
    }
    for unreadable in [
        &["serve", "--id", "zero"][..],
        &["serve", "--member", "nobody"],
        &["serve", "--set", "raft.tick"],
    ] {
        fails_with(2, unreadable);
    }
    if !cfg!(feature = "rocksdb") {
        let line = fails_with(2, &["serve", "--store", "rocksdb"]);
        assert!(line.contains("cargo build --release --features rocksdb"), "{line}");
    }
}

#[test]
fn one_problem_of_a_file_is_one_line() {
    let directory = tempfile::tempdir().expect("tempdir");
    let file = directory.path().join("bad.toml");
    std::fs::write(&file, "[raft]\ntik = \"50ms\"\n").expect("write");
    let line = fails_with(1, &["config", "check", file.to_str().expect("UTF-8")]);
    assert!(line.contains("bad.toml:2: unknown key \"raft.tik\""), "{line}");
}

#[test]
fn unreadable_log_is_an_error_on_stderr() {
    for command in ["dump", "verify"] {
        let output = metcd(&["wal", command, "/nonexistent"]);
        assert_eq!((output.status.code(), stdout(&output).as_str()), (Some(1), ""));
        let line = stderr(&output);
        assert_contains(&line, &["/nonexistent", "specify the data directory"]);
    }
}

/// Startup warnings are printed even at the log level `error`.
#[test]
fn warnings_of_a_start_cannot_be_turned_off() {
    let directory = tempfile::tempdir().expect("tempdir");
    let taken = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = taken.local_addr().expect("its address").to_string();
    let data_dir = directory.path().join("data").display().to_string();
    let output = metcd(&[
        "serve",
        "--data-dir",
        &data_dir,
        "--listen-client",
        &address,
        "--set",
        "log.level=error",
        "--set",
        "wal.sync=false",
    ]);
    let reported = stderr(&output);
    assert_contains(&reported, &["warning: wal.sync = false", "cannot listen on"]);
}

//! Misspelled environment variables in each kind of command.

use metcd_harness::assert_contains;

use crate::launcher::url_flags;
use crate::support::{Done, Server, free_port, metcd, nowhere, run};

/// Runs a command in an empty directory, which has only an empty `c.toml`. Also returns the number of files that it has created.
fn with(variables: &[(&str, &str)], line: &str) -> (Done, usize) {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("c.toml"), "").unwrap();
    let done = run(metcd().args(line.split(' ')).envs(variables.iter().copied()).current_dir(&dir), b"");
    (done, std::fs::read_dir(&dir).unwrap().count() - 1)
}

#[test]
fn misspelled_data_directory_stops_each_command_that_would_use_another_one() {
    let (server, dir) = (Server::start(), tempfile::tempdir().unwrap());
    let file = dir.path().join("backup.snap").display().to_string();
    server.ok(&["snapshot", "save", &file]);
    let (variable, restore) = (("METCD_DATA_DIR", "volume"), format!("snapshot restore {file}"));
    // A member that accepted the variable would fail at these addresses instead of running.
    let used = server.url.trim_start_matches("http://");
    for line in [
        "config check c.toml",
        "config show",
        &restore,
        &format!("serve --listen-client {used}"),
        &format!("witness --join http://127.0.0.1:1 --listen-client {used}"),
        &format!("etcd --listen-client-urls http://{used} --advertise-client-urls http://{used}"),
    ] {
        let (done, files) = with(&[variable], line);
        assert!(done.code != 0 && files == 0, "{line}: {}", done.stderr);
        assert!(
            done.stderr.contains("rename it to METCD__NODE__DATA_DIR"),
            "{line}: {}",
            done.stderr
        );
    }
    for (other, line) in [
        (("METCD__NODE__DATA_DIR", "./volume"), "config check c.toml"),
        (("METCD_JOIN", ""), "config show --data-dir volume"),
        // A wrapper passes this variable only to the member.
        (("METCD_AUTH_ROOT_TOKEN_FILE", "token"), &format!("{restore} --data-dir volume")),
    ] {
        let (done, _) = with(&[variable, other], line);
        assert_eq!(done.code, 0, "{line}: {}", done.stderr);
    }
    let (done, _) = with(&[variable], "etcd check --data-dir volume");
    assert!(!(done.text() + &done.stderr).contains("rename it"));
}

#[test]
fn misspelled_variable_stops_no_command_on_which_the_right_name_has_no_effect() {
    let (server, dir) = (Server::start(), tempfile::tempdir().unwrap());
    let file = dir.path().join("backup.snap").display().to_string();
    server.ok(&["snapshot", "save", &file]);
    let variables = [("METCD_DATA_DIR", "volume"), ("METCD_URL", "http://127.0.0.1:1")];
    for line in [
        format!("snapshot restore {file} --data-dir trial"),
        format!("snapshot restore {file} --set node.data_dir=trial"),
        format!("snapshot status {file}"),
        format!("du --snapshot {file}"),
        format!("ls --endpoints {}", server.url),
        "config show --data-dir trial".to_owned(),
    ] {
        let (done, _) = with(&variables, &line);
        assert_eq!(done.code, 0, "{line}: {}", done.stderr);
    }
    // These members accept their configuration, and fail at the address.
    let used = server.url.trim_start_matches("http://");
    let (peer, peer_url) = (format!("127.0.0.1:{}", free_port()), nowhere());
    for line in [
        format!("serve --data-dir trial --listen-client {used} --listen-peer {peer}"),
        format!("etcd --data-dir trial {}", url_flags(&server.url, &peer_url).join(" ")),
    ] {
        let (done, _) = with(&variables, &line);
        assert_contains(&done.stderr, &["METCD_DATA_DIR is ignored", "in use"]);
    }
}

#[test]
fn name_of_a_member_does_not_excuse_a_misspelled_variable() {
    // A member that accepted the variable would fail at this address instead of running.
    let used = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let flags = url_flags(&format!("http://{}", used.local_addr().unwrap()), &nowhere()).join(" ");
    let (done, _) = with(&[("METCD_AUTH_MIN_PASSWORD", "12")], &format!("etcd --name default {flags}"));
    assert_contains(&done.stderr, &["auth.min_password has another value"]);
}

#[test]
fn backup_commands_reject_only_a_misspelled_url_that_they_need() {
    let variables = [("METCD_BACKUP_URL", "other"), ("METCD_DATA_DIR", "volume")];
    for command in ["backup list", "backup verify --offline", "backup restore --file f"] {
        assert!(with(&variables, command).0.stderr.contains("rename it to METCD__BACKUP__URL"));
        assert!(with(&variables, &format!("{command} absent")).0.stderr.contains("does not exist"));
    }
}

#[test]
fn misspelled_endpoints_do_not_select_the_default_endpoint() {
    // The empty key is rejected before a request is sent.
    let get = |variables: &[(&str, &str)]| with(variables, "get ").0.stderr;
    for name in ["METCD_ENDPOINT", "METCD__ENDPOINTS", "METCD_ENDPIONTS", "METCD_URL", "METCD_HOST"] {
        for other in ["http://127.0.0.1:1", "127.0.0.2"] {
            let error = get(&[(name, other)]);
            assert_contains(&error, &[name, "rename it to METCD_ENDPOINTS"]);
        }
        for same in ["", "localhost", "0.0.0.0", "http://127.0.0.1:3379/"] {
            assert_eq!(get(&[(name, same)]), get(&[]), "{name}={same}");
        }
        assert_eq!(get(&[(name, "127.0.0.2"), ("METCD_ENDPOINTS", "127.0.0.1:1")]), get(&[]));
    }
    assert_eq!(
        get(&[("METCD_SERVICE_HOST", "127.0.0.2"), ("METCD_PORT", "tcp://127.0.0.2:1")]),
        get(&[])
    );
    let (checked, _) = with(&[("METCD_ENDPOINT", "127.0.0.2")], "config check c.toml");
    assert_contains(&checked.text(), &["client commands fail: METCD_ENDPOINT"]);
}

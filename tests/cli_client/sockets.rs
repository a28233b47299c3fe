//! Unix sockets for clients, in the server and in the command line.

use std::path::Path;
use std::process::Command;

use metcd_harness::{ServerProcess, program};

use crate::support::{Done, TIMEOUT, free_port, metcd, run, until};

fn command(dir: &Path, line: &str) -> Command {
    let mut command = metcd();
    command.args(line.split_whitespace()).current_dir(dir);
    command
}

fn client(dir: &Path, line: &str) -> Done {
    run(command(dir, line).args(TIMEOUT), b"")
}

fn ok(dir: &Path, line: &str) -> String {
    let done = client(dir, line);
    assert_eq!(done.code, 0, "{line}: {}", done.stderr);
    done.text()
}

fn start(dir: &Path, line: &str, access: &str) -> ServerProcess {
    let running = ServerProcess::spawn(&mut command(dir, line));
    let probe = format!("health --timeout 1s {access}");
    until("the member is healthy", || run(&mut command(dir, &probe), b"").code == 0);
    running
}

#[test]
fn socket_replaces_the_port_and_only_the_file_of_a_crashed_member() {
    let dir = tempfile::tempdir().unwrap();
    let (dir, socket) = (dir.path(), dir.path().join("a.sock"));
    let serve = |more: &str| format!("serve --set wal.sync=false --listen-peer 127.0.0.1:{} {more}", free_port());
    let (first, access) = (
        serve("--listen-client unix://a.sock"),
        format!("--endpoints unix://{}", socket.display()),
    );
    let running = start(dir, &first, &access);
    ok(dir, &format!("put k v {access}"));
    assert!(ok(dir, "status --endpoints unix:a.sock").contains("unix://a.sock"));
    assert_eq!(ok(dir, "get k --endpoints unix://absent.sock,unix://a.sock"), "v");
    ok(dir, &format!("bench put --duration 100ms --connections 1 {access}"));
    let any_host = run(
        program("curl")
            .args(["-sf", "--unix-socket"])
            .arg(&socket)
            .arg("http://any.example/v1/kv/k"),
        b"",
    );
    assert_eq!(any_host.text(), "v");

    std::fs::write(dir.join("file"), "data").unwrap();
    for (path, cause) in [("a.sock", "in use"), ("file", "not a socket")] {
        let other = run(
            &mut command(dir, &serve(&format!("--data-dir other --listen-client unix://{path}"))),
            b"",
        );
        other.reports(1, &[cause]);
    }
    assert_eq!(std::fs::read(dir.join("file")).unwrap(), b"data");

    drop(running);
    assert!(socket.exists());
    let mut running = start(dir, &first, &access);
    assert_eq!(ok(dir, &format!("get k {access}")), "v");
    assert!(running.stop().success() && !socket.exists());
}

/// Also lists one port with both schemes.
#[test]
fn sockets_work_with_tls_users_and_the_flags_of_etcd() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let (authority, ca) = metcd_setup::tls::Authority::create().unwrap();
    let issued = authority.sign_peer(&["localhost".to_owned()], 365).unwrap();
    for (name, text) in [("ca", &ca.cert), ("cert", &issued.cert), ("key", &issued.key)] {
        std::fs::write(dir.join(name), text).unwrap();
    }
    let [port, peer] = [free_port(), free_port()].map(|port| format!("http://127.0.0.1:{port}"));
    let secure_port = port.replace("http://127.0.0.1", "https://localhost");
    let etcd = format!(
        "etcd --unsafe-no-fsync --cert-file cert --key-file key --listen-client-urls {port},{secure_port},unixs://localhost:1,unix://plain \
         --advertise-client-urls unixs://localhost:1 --listen-peer-urls {peer} --initial-advertise-peer-urls {peer}"
    );
    let secure = "--endpoints unixs://localhost:1 --cacert ca";
    let _running = start(dir, &etcd, secure);
    ok(dir, &format!("put k v {secure}"));
    assert_eq!(ok(dir, &format!("get k --endpoints {port}")), "v");
    assert_eq!(ok(dir, &format!("get k --endpoints {secure_port} --cacert ca")), "v");
    assert!(ok(dir, "member list --endpoints unix://plain").contains("unixs://localhost:1"));
    let fails = |line: &str| run(&mut command(dir, &format!("get k --timeout 2s {line}")), b"");
    assert_ne!(fails("--endpoints unixs://localhost:1").code, 0, "the CA is unknown");
    assert!(client(dir, "get k --endpoints unix://localhost:1").stderr.contains("unixs://"));

    let etcd_call = |path: &str, body: &str| {
        let args = [
            "-sf",
            "--unix-socket",
            "plain",
            "-d",
            body,
            &format!("http://localhost/v3/auth/{path}"),
        ];
        assert_eq!(run(program("curl").args(args).current_dir(dir), b"").code, 0, "{path}");
    };
    etcd_call("user/add", r#"{"name": "root", "options": {"no_password": true}}"#);
    etcd_call("user/grant", r#"{"user": "root", "role": "root"}"#);
    etcd_call("enable", "{}");
    assert_ne!(
        client(dir, "get k --endpoints unix://plain").code,
        0,
        "a socket needs credentials too"
    );
    let mut local = command(dir, "get k --local --timeout 60s");
    local
        .env("METCD__NODE__DATA_DIR", "default.etcd")
        .env("METCD__LISTEN__SOCKETS", "unix://plain");
    let done = run(local.env("METCD__LISTEN__SOCKETS_ONLY", "true"), b"");
    assert_eq!(done.text(), "v", "{}", done.stderr);
}

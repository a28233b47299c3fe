//! SIGHUP, and the warning about a listener without authentication.

use std::process::{Command, Stdio};

use metcd_harness::{Cluster, ServerProcess, Setup, free_port, metcd_path, not_tested, soon};

use crate::identity::metcd;

fn read(file: &std::path::Path) -> String {
    std::fs::read_to_string(file).unwrap_or_default()
}

/// Creates certificates in `name` and returns the directory of member 1.
fn certificates(cluster: &Cluster, name: &str) -> std::path::PathBuf {
    let dir = cluster.dir().join(name);
    metcd(&["cert", "new", dir.to_str().unwrap(), "--member", "1=127.0.0.1"]);
    dir.join("member1")
}

#[tokio::test]
async fn sighup_without_a_terminal_reopens_logs_and_reloads_certificates() {
    let mut cluster = Cluster::prepare(Setup::of(1).set("tls.client.plain=accept").set("log.rotation=never")).await;
    let (tls, renewed, logs) = (
        certificates(&cluster, "first"),
        certificates(&cluster, "renewed"),
        cluster.dir().join("logs"),
    );
    for (key, path) in [
        ("log.directory", &logs),
        ("tls.client.cert", &tls.join("cert.pem")),
        ("tls.client.key", &tls.join("key.pem")),
    ] {
        cluster.node(1).set(&format!("{key}={}", path.display()));
    }
    cluster.start_member(1).await;
    let (log, rotated) = (logs.join("metcd.log"), logs.join("metcd.log.1"));
    std::fs::rename(&log, &rotated).unwrap();
    std::fs::remove_dir_all(&tls).unwrap();
    std::fs::rename(renewed, tls).unwrap();
    for count in 1..=2 {
        cluster.node(1).signal("HUP");
        soon("a line in the new log file", async || {
            read(&log).matches("received SIGHUP").count() == count
        })
        .await;
    }
    soon("the reload", async || {
        (read(&rotated) + &read(&log)).contains("reloaded the certificate")
    })
    .await;
    assert!(cluster.put(1, "k", "v").await.unwrap().is_success());
}

#[tokio::test]
async fn closing_the_terminal_stops_the_member_gracefully() {
    let mut cluster = Cluster::prepare(Setup::of(1)).await;
    let serve = format!(
        "exec env --default-signal=HUP \"$M\" serve --listen-client 127.0.0.1:{} --listen-peer 127.0.0.1:{} 2>log",
        cluster.node(1).client_port,
        free_port()
    );
    let mut terminal = Command::new("script")
        .args(["-qc", &serve, "/dev/null"])
        .env("M", env!("CARGO_BIN_EXE_metcd"))
        .env("SHELL", "/bin/sh")
        .current_dir(cluster.dir())
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .spawn()
        .expect("script(1) of util-linux");
    soon("the start", async || cluster.get(1, "readyz").await.0 == 200).await;
    terminal.kill().unwrap();
    terminal.wait().unwrap();
    soon("the shutdown", async || {
        let is_logged = read(&cluster.dir().join("log")).contains("shutting down gracefully");
        is_logged && cluster.get(1, "livez").await.0 == 0
    })
    .await;
}

#[tokio::test]
async fn config_check_warns_about_a_public_tls_listener_without_a_root_token() {
    let cluster = Cluster::prepare(Setup::of(0)).await;
    let file = certificates(&cluster, "tls").join("public.toml");
    for (host, auth, warns) in [
        ("0.0.0.0", "", true),
        ("127.0.0.1", "", false),
        ("0.0.0.0", "[auth]\nroot_token_file = 'root.token'", false),
    ] {
        let tls = "[advertise]\nclient_url = 'https://127.0.0.1:3379'\n[tls.client]\ncert = 'cert.pem'\nkey = 'key.pem'";
        std::fs::write(&file, format!("[listen]\nclient = '{host}:3379'\n{tls}\n{auth}")).unwrap();
        let output = metcd(&["config", "check", file.to_str().unwrap()]);
        assert_eq!(output.contains("metcd auth enable"), warns, "{output}");
    }
}

/// The member runs in an empty network namespace, so that no open port is exposed.
#[tokio::test]
async fn public_tls_listener_without_authentication_is_logged() {
    if !Command::new("unshare")
        .args(["-rn", "true"])
        .status()
        .is_ok_and(|status| status.success())
    {
        not_tested("the warning about a public listener requires `unshare -rn`");
        return;
    }
    let cluster = Cluster::prepare(Setup::of(0)).await;
    let mut command = Command::new("unshare");
    command.args(["-rn", metcd_path(), "serve", "--listen-client", "0.0.0.0:3379"]);
    command.args(["--advertise-client-url", "https://127.0.0.1:3379"]);
    command.args(["--set", "tls.client.cert=cert.pem", "--set", "tls.client.key=key.pem"]);
    ServerProcess::spawn(command.current_dir(certificates(&cluster, "tls"))).logs("authentication is disabled");
}

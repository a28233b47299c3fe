//! Setup of a secure cluster with `metcd cert new`, `metcd serve`, curl and the client commands.

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::Stdio;

use metcd_harness::{ServerProcess, assert_contains, assert_lacks, free_ports, program};

use crate::support::{Done, Running, Server, TIMEOUT, metcd, nowhere, run, until};

/// Returns a free peer port. The preceding port is free for clients.
fn free_pair() -> u16 {
    let [_client, peer] = free_ports();
    peer
}

/// Starts a member with the configuration file from `Procfile.secure`.
fn serve(dir: &Path, id: u64) -> ServerProcess {
    let procfile = include_str!("../../Procfile.secure");
    let first = procfile
        .lines()
        .find_map(|line| line.strip_prefix("node1: exec scripts/cluster run 1 "));
    let file = first.unwrap().replace("member1", &format!("member{id}"));
    let settings = ["--set", "log.level=warn", "--set", "limits.request_timeout=60s"];
    ServerProcess::spawn(metcd().args(["serve", "--config", &file]).args(settings).current_dir(dir))
}

#[test]
fn config_check_reports_missing_files_like_serve() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("metcd.toml");
    let [client, peer] = free_ports();
    let join = format!("[cluster]\njoin = [\"{}\"]", nowhere());
    let (join_ca, join_token) = (
        format!("{join}\njoin_ca = \"ca.pem\""),
        format!("{join}\njoin_token_file = \"join.token\""),
    );
    for (more, named) in [
        ("[tls.client]\ncert = \"c.pem\"\nkey = \"k.pem\"", "c.pem"),
        ("[tls.peer]\nsecret_file = \"p.secret\"", "p.secret"),
        ("[auth]\nroot_token_file = \"root.token\"", "root.token"),
        (&join_ca, "ca.pem"),
        (&join_token, "join.token"),
    ] {
        let listen = format!("[listen]\nclient = \"127.0.0.1:{client}\"\npeer = \"127.0.0.1:{peer}\"");
        let node = format!("[node]\ndata_dir = \"{named}-data\"");
        std::fs::write(&file, format!("{node}\n{listen}\n[log]\nlevel = \"error\"\n{more}\n")).unwrap();
        let reported = |command: &[&str]| {
            let done = run(metcd().args(command).arg(&file).current_dir(dir.path()), b"");
            assert_eq!(
                done.code,
                if command[0] == "serve" { 2 } else { 1 },
                "{command:?} {named}: {}",
                done.stderr
            );
            done.stderr
        };
        let (checked, started) = (reported(&["config", "check"]), reported(&["serve", "--config"]));
        assert!(checked.contains(named), "{checked}");
        assert_eq!(checked, started);
    }
    std::fs::write(
        &file,
        "[tls.client]\ncert = \"c.pem\"\nkey = \"k.pem\"\n[tls.peer]\nsecret_file = \"p.secret\"\n",
    )
    .unwrap();
    let done = run(metcd().args(["config", "check"]).arg(&file), b"");
    assert_eq!((done.code, done.stderr.lines().count()), (1, 3), "{}", done.stderr);
}

#[test]
fn a_secure_cluster_is_set_up_in_a_minute() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let here = |command: &[&str]| run(metcd().args(command).current_dir(dir), b"");
    let ok = |done: Done| {
        assert_eq!((done.code, done.stderr.as_str()), (0, ""), "{}", done.text());
        done.text()
    };
    let ports: Vec<u16> = (0..4).map(|_| free_pair()).collect();
    let member = |id: usize| format!("{id}=https://127.0.0.1:{}", ports[id - 1]);
    let url = |id: usize| format!("https://127.0.0.1:{}", ports[id - 1] - 1);

    let initial = [member(1), member(2), member(3)];
    let flags = initial.iter().flat_map(|member| ["--member", member.as_str()]);
    let reported = ok(here(&["cert", "new", "secure"].into_iter().chain(flags).collect::<Vec<_>>()));
    assert!(reported.contains("metcd serve --config member1/metcd.toml"), "{reported}");
    let _running: Vec<ServerProcess> = (1..=3).map(|id| serve(dir, id)).collect();

    let token = std::fs::read_to_string(dir.join("secure/root.token")).unwrap();
    let secure = |command: &[&str]| {
        let flags = ["--cacert", "secure/ca.pem", "--endpoints", &url(1)];
        run(
            metcd()
                .args(flags)
                .args(TIMEOUT)
                .args(command)
                .env("METCD_TOKEN", token.trim())
                .current_dir(dir),
            b"",
        )
    };
    // Health checks pass before the root user is committed, so wait for authentication.
    until("authentication is enabled", || {
        secure(&["auth", "status", "--timeout", "1s"]).text() == "authentication is enabled\n"
    });
    let curl = |path: &str, more: &[&str]| {
        let url = format!("{}/{path}", url(1));
        let done = program("curl")
            .args(["-sSf", "-K", "secure/curlrc", &url])
            .args(more)
            .current_dir(dir)
            .output()
            .unwrap();
        assert!(done.status.success(), "{done:?}");
        String::from_utf8(done.stdout).unwrap()
    };
    curl("hello", &["-XPUT", "-d", "world"]);
    assert_eq!(ok(secure(&["get", "hello"])), "world");
    let nobody = here(&["--cacert", "secure/ca.pem", "--endpoints", &url(1), "get", "hello"]);
    nobody.reports(1, &["unauthenticated"]);
    // Discovered members are verified with the same CA, but do not receive the token.
    until("the other members respond to an anonymous request", || {
        let done = secure(&["status"]);
        assert_eq!(done.code, 0, "{}", done.stderr);
        done.text().matches("only to --endpoints").count() == 2 && done.stderr.is_empty()
    });
    until("all three endpoints accept the token", || {
        let status = ok(secure(&[
            "status",
            "--output",
            "json",
            "--endpoints",
            &[1, 2, 3].map(url).join(","),
        ]));
        (1..=3).all(|id| status.contains(&url(id))) && !status.contains("\"error\"")
    });
    let members = ok(secure(&["member", "list"]));
    assert_contains(&members, &[&format!("https://127.0.0.1:{}", ports[1])]);
    assert_lacks(&members, &["http://"]);
    ok(secure(&["bench", "put", "-n", "100", "--connections", "2", "--keys", "10"]));

    // Use the settings of config/prometheus/secure.yml.
    ok(secure(&["user", "add", "prometheus", "--role", "monitor"]));
    let monitor = ok(secure(&["token", "new", "prometheus"]));
    std::fs::write(dir.join("secure/metcd.token"), monitor).unwrap();
    let prometheus: serde_json::Value = serde_norway::from_str(include_str!("../../config/prometheus/secure.yml")).unwrap();
    let job = &prometheus["scrape_configs"][0];
    let file = |value: &serde_json::Value| dir.join("secure").join(value.as_str().unwrap());
    let scrape = |path: &str| {
        let credentials = std::fs::read_to_string(file(&job["authorization"]["credentials_file"])).unwrap();
        let target = url(2).replace("https", job["scheme"].as_str().unwrap());
        let done = program("curl")
            .args(["-sS", "--cacert"])
            .arg(file(&job["tls_config"]["ca_file"]))
            .args([
                "-H",
                &format!("Authorization: Bearer {}", credentials.trim()),
                &format!("{target}/{path}"),
            ])
            .output()
            .unwrap();
        String::from_utf8(done.stdout).unwrap()
    };
    until("the token is replicated to member 2", || {
        scrape("metrics").contains("\nmetcd_raft_leader ")
    });
    assert!(scrape("hello").contains("permission_denied"));

    // The error for a wrong scheme, CA or port includes the remedy.
    let plain = url(1).replace("https", "http");
    let rejected = here(&["--endpoints", &plain, "put", "hello", "nobody"]);
    rejected.reports(1, &[&format!("use {}", url(1))]);
    let open = Server::start();
    let secured = here(&["--endpoints", &open.url.replace("http", "https"), "get", "hello"]);
    secured.reports(1, &["use http://"]);
    let unknown = here(&["--endpoints", &url(1), "get", "hello"]);
    unknown.reports(1, &["--cacert"]);
    let status = here(&["--endpoints", &url(1), "status"]);
    let import = here(&["--endpoints", &open.url, "import", "--from-etcd", &url(1)]);
    for (done, remedy) in [
        (unknown, "--cacert"),
        (secured, "use http://"),
        (status, "--cacert"),
        (import, "--etcd-cacert"),
    ] {
        assert!(done.stderr.contains(remedy) && !done.stderr.contains("running"), "{}", done.stderr);
    }
    let among_members = |scheme: &str| {
        let url = format!("{scheme}://127.0.0.1:{}", ports[0]);
        here(&["--endpoints", &url, "get", "hello"]).stderr
    };
    let (reported, said_by_tls) = (among_members("http"), among_members("https"));
    assert!(reported.contains(&format!("served at {}", url(1))), "{reported}");
    assert!(said_by_tls.contains("this is a peer port"), "{said_by_tls}");
    assert_eq!(ok(secure(&["get", "hello"])), "world");

    let shown = ok(here(&["cert", "show", &url(1), "--cacert", "secure/ca.pem"]));
    assert!(shown.contains("127.0.0.1, localhost, ::1"), "{shown}");
    let untrusted = here(&["cert", "show", &url(1)]);
    assert!(untrusted.code == 1 && untrusted.text().contains("ERROR"), "{}", untrusted.text());

    let local = here(&["health", "--live", "--local=secure/member2/metcd.toml"]);
    assert_eq!(ok(local), "live\n", "it needs no CA");
    let local = |format| here(&["status", "--local=secure/member2/metcd.toml", "--timeout=60s", "-o", format]);
    until("the peers are shown as healthy", || {
        let done = local("plain");
        assert_eq!(done.code, 0, "{}", done.stderr);
        done.text().matches("healthy").count() == 2 && done.stderr.is_empty()
    });
    assert!(!ok(local("json")).contains("handshake"));
    until("the verdict counts the peers", || {
        serde_json::from_str::<serde_json::Value>(&ok(local("json"))).unwrap()["quorum"]["tolerated_failures"] == 1
    });

    // `serve` has no --cacert.
    let joins = |url: &str| {
        let [client, peer] = free_ports().map(|port| format!("127.0.0.1:{port}"));
        let addresses = ["--listen-client", &client, "--listen-peer", &peer];
        let joining = metcd()
            .args(["serve", "--data-dir", "joiner", "--join", url])
            .args(addresses)
            .current_dir(dir)
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn();
        let mut joining = Running(joining.unwrap());
        let mut reported = BufReader::new(joining.0.stderr.take().unwrap()).lines().map(Result::unwrap);
        reported.find(|line| line.contains("join_ca") || line.contains("--cacert"))
    };
    for url in [&url(1), &plain] {
        let reported = joins(url).expect("a remedy");
        assert_contains(&reported, &["--set cluster.join_ca=FILE"]);
        assert_lacks(&reported, &["--cacert"]);
        assert!(url != &plain || reported.contains("set --join to https://"), "{reported}");
    }

    // Add a member, then renew the certificates. Running members reload them automatically.
    let printed = ok(here(&["cert", "new", "secure", "--member", &member(4)]));
    let again = here(&["cert", "new", "secure", "--member", &member(4)]);
    again.reports(2, &["already exists"]);
    // The commands for the join token work as printed, also if their user exists.
    let (_, commands) = printed.split_once("join token for the new member:").expect(&printed);
    let script = format!(
        "metcd() {{ \"$0\" \"$@\" --timeout 60s; }}\n{}",
        Vec::from_iter(commands.lines().take(3)).join("\n")
    );
    for _ in 0..2 {
        let mut shell = std::process::Command::new("sh");
        let output = shell
            .args(["-ec", &script, env!("CARGO_BIN_EXE_metcd")])
            .current_dir(dir)
            .output()
            .unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
    }
    let _fourth = serve(dir, 4);
    until("the fourth member votes", || {
        secure(&["member", "list", "--output", "json"]).text().matches("\"voter\"").count() == 4
    });
    ok(here(&["cert", "new", "secure", "--renew", "--san", "kv.example"]));
    until("the new certificate is served", || {
        here(&["cert", "show", &url(1), "--cacert", "secure/ca.pem"])
            .text()
            .contains("kv.example")
    });
    assert!(curl("metrics", &[]).contains("\nmetcd_tls_expiry_seconds 6"), "730 days");
    // An invalid certificate file is counted as an error, and the last valid certificate stays in use.
    let errors = || {
        let metrics = curl("metrics", &[]);
        let counted = metrics.lines().find_map(|line| line.strip_prefix("metcd_tls_reload_errors_total "));
        counted.unwrap().parse::<u64>().unwrap()
    };
    // A reload during the renewal may already have caused an error.
    let before = errors();
    let file = dir.join("secure/member1/cert.pem");
    let whole = std::fs::read(&file).unwrap();
    std::fs::write(&file, &whole[..whole.len() / 2]).unwrap();
    until("the truncated file is detected", || errors() > before);
    std::fs::write(&file, whole).unwrap();
    assert_eq!(ok(secure(&["get", "hello"])), "world");
}

#[test]
fn status_notes_a_root_token_file_while_authentication_is_disabled() {
    let dir = tempfile::tempdir().unwrap();
    let (file, token) = (dir.path().join("token"), format!("mct_1_{}", "0123456789abcdef".repeat(4)));
    std::fs::write(&file, &token).unwrap();
    let (data_dir, setting) = (dir.path().join("data"), format!("--set=auth.root_token_file={}", file.display()));
    let server = Server::spawn(&["--data-dir", data_dir.to_str().unwrap(), &setting]);
    let as_root = |line: &str| run(server.command().args(line.split(' ')).env("METCD_TOKEN", &token), b"");
    until("the member is ready", || as_root("health").code == 0);
    let note = "authentication is disabled despite auth.root_token_file";
    for (line, has_note) in [("auth status", false), ("auth disable", true), ("auth enable", false)] {
        assert_eq!(as_root(line).code, 0, "{line}");
        let status = as_root("status");
        assert_eq!((status.code, status.text().contains(note)), (0, has_note), "{}", status.text());
    }
    assert!(!Server::start().ok(&["status"]).contains(note));
}

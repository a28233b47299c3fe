//! Probes, metrics, host names and logs under the name `etcd`.

use std::fs::{self};

use metcd_harness::{REQUEST_TIMEOUT, ServerProcess, free_ports, metcd_path, not_tested, program};
use serde_json::{Value, json};

use crate::launcher::url_flags;
use crate::support::{Server, metcd, run, succeeds, until};

struct Member {
    dir: tempfile::TempDir,
    client: u16,
    peer: u16,
}

impl Member {
    fn new() -> Member {
        let [client, peer] = free_ports();
        let dir = tempfile::tempdir().unwrap();
        Member { dir, client, peer }
    }

    /// Later flags override the defaults.
    fn start(&self, flags: &[&str]) -> ServerProcess {
        let [client, peer] = [self.client, self.peer].map(|port| format!("http://127.0.0.1:{port}"));
        let mut command = program(metcd_path());
        command
            .args(["etcd", "--unsafe-no-fsync"])
            .args(url_flags(&client, &peer))
            .args(flags);
        let mut server = ServerProcess::new(self.dir.path().join("stderr"));
        fs::write(&server.log, "").unwrap();
        server.stdout = Some(self.dir.path().join("stdout"));
        server.start(command.env_clear().envs([REQUEST_TIMEOUT]).current_dir(&self.dir));
        server
    }

    fn serve(&self, flags: &[&str]) -> ServerProcess {
        let running = self.start(flags);
        self.wait_until_ready();
        running
    }

    fn wait_until_ready(&self) {
        until("the member is ready", || self.get("/readyz").0 == 200);
    }

    fn read(&self, file: &str) -> String {
        fs::read_to_string(self.dir.path().join(file)).unwrap_or_default()
    }

    fn get(&self, target: &str) -> (u16, String) {
        curl(&[&format!("http://127.0.0.1:{}{target}", self.client)])
    }

    fn call(&self, path: &str, body: &Value) -> (u16, Value) {
        let (status, text) = curl(&["-d", &body.to_string(), &format!("http://127.0.0.1:{}/v3/{path}", self.client)]);
        (status, serde_json::from_str(&text).unwrap_or_default())
    }
}

/// Returns the status, which is 0 without a response, and the body.
fn curl(args: &[&str]) -> (u16, String) {
    let text = run(program("curl").args(["-sg", "-w", "%{http_code}"]).args(args), b"").text();
    let (body, status) = text.split_at(text.len() - 3);
    (status.parse().unwrap(), body.to_owned())
}

fn status_for_host(port: u16, host: &str, path: &str) -> u16 {
    let (host, url) = (format!("Host: {host}"), format!("http://127.0.0.1:{port}{path}"));
    let body: &[&str] = if path.starts_with("/v3") { &["-d", "{}"] } else { &[] };
    curl(&[&["-H", &host, &url], body].concat()).0
}

#[test]
fn probes_have_the_bodies_and_conditions_of_etcd() {
    let member = Member::new();
    let _running = member.serve(&["--quota-backend-bytes=4096"]);
    let healthy = (200, r#"{"health":"true","reason":""}"#.to_owned());
    assert_eq!(member.get("/health?from=a&from=b"), healthy);
    let endpoint = format!("http://127.0.0.1:{}", member.client);
    let done = run(metcd().args(["--endpoints", &endpoint, "--timeout", "60s", "health"]), b"");
    assert_eq!((done.code, done.text().as_str()), (0, "healthy\n"), "{}", done.stderr);
    for (target, body) in [
        ("/readyz", "ok\n"),
        ("/livez?unknown", "ok\n"),
        ("/livez?verbose", "[+]serializable_read ok\nok\n"),
        ("/readyz/non_learner?verbose=false", "[+]non_learner ok\nok\n"),
        (
            "/readyz?verbose&exclude=non_learner&exclude=linearizable_read",
            "[+]data_corruption ok\n[+]serializable_read ok\nok\n",
        ),
    ] {
        assert_eq!(member.get(target), (200, body.to_owned()), "{target}");
    }
    let put = json!({"key": "YQ==", "value": "AAAA".repeat(1_000)});
    until("the store is full", || member.call("kv/put", &put).0 == 429);
    let full = (503, r#"{"health":"false","reason":"ALARM NOSPACE"}"#.to_owned());
    assert_eq!(member.get("/health?serializable=true"), full);
    assert_eq!(member.get("/health?exclude=NOSPACE"), healthy);
    assert_eq!(member.get("/readyz").0, 200);
    assert!(member.get("/metrics").1.contains("\netcd_server_health_failures 1\n"));
}

#[test]
fn metrics_count_requests_and_need_no_credentials() {
    let member = Member::new();
    let _running = member.serve(&[]);
    let put = |key: &str| json!({"request_put": {"key": key}});
    for (path, body, status) in [
        ("kv/txn", json!({"success": [put("YQ=="), put("Yg=="), put("Yw==")]}), 200),
        ("kv/deleterange", json!({"key": "YQ==", "range_end": "Yw=="}), 200),
        ("kv/put", json!({"key": "YQ==", "lease": "7"}), 404),
        ("auth/user/add", json!({"name": "root", "password": "secret"}), 200),
        ("auth/user/grant", json!({"user": "root", "role": "root"}), 200),
        ("auth/enable", json!({}), 200),
    ] {
        assert_eq!(member.call(path, &body).0, status, "{path}");
    }
    assert_eq!(member.get("/status").0, 401);
    let (status, page) = member.get("/metrics?unknown=1");
    assert_eq!(status, 200);
    for sample in [
        "etcd_mvcc_put_total 3",
        "etcd_mvcc_delete_total 2",
        "etcd_mvcc_txn_total 1",
        "etcd_debugging_mvcc_keys_total 1",
        "etcd_debugging_mvcc_current_revision 3",
        r#"etcd_cluster_version{cluster_version="3.7"} 1"#,
        r#"etcd_server_request_duration_seconds_count{success="true",type="Txn"} 1"#,
        r#"etcd_server_request_duration_seconds_count{success="false",type="Put"} 1"#,
        r#"etcd_server_request_duration_seconds_count{success="true",type="AuthUserAdd"} 1"#,
    ] {
        assert!(page.lines().any(|line| line == sample), "{sample} is missing in {page}");
    }
    // Credentials that are never verified must not replace the host check.
    let url = format!("http://127.0.0.1:{}/metrics", member.client);
    assert_eq!(curl(&["-H", "Host: evil.example", "-H", "Authorization: Bearer x", &url]).0, 421);
}

#[test]
fn whitelist_decides_on_the_routes_of_etcd() {
    let member = Member::new();
    let running = member.serve(&["--host-whitelist=127.0.0.1,kv.example,::1"]);
    for (host, path, status) in [
        ("KV.example:1", "/v3/maintenance/status", 200),
        ("[::1]:1", "/health", 200),
        ("kv.example", "/status", 200),
        ("localhost", "/version", 421),
        ("evil.example", "/v3beta/maintenance/status", 421),
        ("evil.example", "/status", 403),
    ] {
        assert_eq!(status_for_host(member.client, host, path), status, "{host} {path}");
    }
    drop(running);
    let _running = member.serve(&["--host-whitelist=*"]);
    assert_eq!(status_for_host(member.client, "evil.example", "/version"), 200);
    assert_eq!(status_for_host(member.client, "evil.example", "/v1/kv"), 403);
}

#[test]
fn log_has_the_fields_of_etcd_in_each_output_and_rotates() {
    let member = Member::new();
    fs::write(member.dir.path().join("etcd.out"), vec![b'\n'; 1 << 20]).unwrap();
    let rotation = r#"--log-rotation-config-json={"MaxSize": 1, "compress": true}"#;
    let slow = "--warning-unary-request-duration=1ns";
    let mut running = member.serve(&["--log-outputs=stdout,etcd.out", "--enable-log-rotation", rotation, slow]);
    assert_eq!(member.call("kv/put", &json!({"key": "YQ=="})).0, 200);
    until("readiness is logged", || {
        member.read("etcd.out").contains("serving client traffic insecurely")
    });
    assert!(running.stop().success());
    let log = member.read("etcd.out");
    // Concurrent lines can have another order in each output.
    let sorted = |text: &str| {
        let mut lines = Vec::from_iter(text.lines().map(str::to_owned));
        lines.sort();
        lines
    };
    assert_eq!(sorted(&member.read("stdout")), sorted(&log));
    assert!(!member.read("stderr").contains("ready to serve"));
    for text in [
        "ready to serve client requests",
        r#""quota-backend-bytes":2147483648"#,
        r#""response type":"/etcdserverpb.KV/Put""#,
    ] {
        assert!(log.contains(text), "{text} is missing in {log}");
    }
    for line in log.lines() {
        let line: Value = serde_json::from_str(line).unwrap();
        assert!(
            line["ts"].is_string() && line["msg"].is_string() && line["caller"].is_string(),
            "{line}"
        );
        assert!(line["level"] == "info" || line["level"] == "warn", "{line}");
    }
    let mut names = fs::read_dir(&member.dir)
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap());
    assert!(names.any(|name| name.starts_with("etcd-") && name.ends_with("Z.out.gz")));
    for flags in [
        &["--enable-log-rotation"][..],
        &["--log-outputs=default,stdout"],
        &["--log-outputs=."],
        &["--log-outputs=a", "--enable-log-rotation", "--log-rotation-config-json={"],
    ] {
        assert_eq!(member.start(flags).end().code(), Some(1), "{flags:?}");
    }
}

#[test]
fn quota_above_the_memory_causes_a_warning() {
    let member = Member::new();
    for (quota, warns) in [(1u64 << 45, true), (1 << 20, false)] {
        let _running = member.serve(&[&format!("--quota-backend-bytes={quota}")]);
        until("the start is logged", || member.read("stderr").contains("ready to serve"));
        assert_eq!(member.read("stderr").contains("METCD__STORE__BACKEND=rocksdb"), warns, "{quota}");
    }
}

/// Bitnami's entry script deletes the data directory after the second line.
#[test]
fn restarted_member_logs_whether_it_still_belongs_to_the_cluster() {
    const CONNECTED: &str = "established TCP streaming connection with remote peer";
    const REMOVED: &str = "the member has been permanently removed from the cluster";
    let members = [Member::new(), Member::new(), Member::new()];
    let list = Vec::from_iter((0..3).map(|at| format!("m{at}=http://127.0.0.1:{}", members[at].peer))).join(",");
    let start = |at: usize| members[at].start(&["--name", &format!("m{at}"), "--initial-cluster", &list]);
    let [first, second, third] = [0, 1, 2].map(start);
    members.iter().for_each(Member::wait_until_ready);
    drop(third);
    let third = start(2);
    until("the connection is logged", || members[2].read("stderr").contains(CONNECTED));
    assert!(!members[2].read("stderr").contains(REMOVED) && !members[2].read("stderr").contains("mismatch"));
    drop(third);
    until("the member is removed", || {
        matches!(members[0].call("cluster/member/remove", &json!({"ID": "3"})).0, 200 | 404)
    });
    // The peers report the removal at the first start, and the data directory at the second.
    for _ in 0..2 {
        start(2).end();
        let log = members[2].read("stderr");
        assert!(log.contains(REMOVED) && !log.contains(CONNECTED), "{log}");
    }
    let added = members[0].call(
        "cluster/member/add",
        &json!({"peerURLs": [format!("http://127.0.0.1:{}", members[2].peer)]}),
    );
    assert_eq!((added.0, &added.1["member"]["isLearner"]), (200, &Value::Null), "{added:?}");

    drop(second);
    let no_leader = (503, r#"{"health":"false","reason":"RAFT NO LEADER"}"#.to_owned());
    until("the quorum loss is reported", || {
        members[0].get("/readyz").1.contains("[-]linearizable_read failed: ")
    });
    until("the leader is gone", || {
        members[0].get("/metrics").1.contains("\netcd_server_has_leader 0\n")
    });
    assert_eq!(members[0].get("/health"), no_leader);
    assert_eq!(members[0].get("/health?serializable=true").0, 200);
    drop(first);
}

/// A wildcard listener needs its own network namespace.
#[test]
fn wildcard_listener_accepts_ipv6_and_any_host_on_the_routes_of_etcd() {
    const SCRIPT: &str = r#"
        ip link set lo up
        "$0" etcd --unsafe-no-fsync --listen-client-urls http://0.0.0.0:2379,http://127.0.0.1:2378 --advertise-client-urls http://localhost:2379 \
            --listen-peer-urls http://0.0.0.0:2380 --listen-metrics-urls http://0.0.0.0:2381 &
        until curl -sfo /dev/null 127.0.0.1:2379/readyz; do kill -0 $! || exit 1; sleep 0.05; done
        for url in [::1]:2379/version [::1]:2381/metrics 127.0.0.1:2379/health 127.0.0.1:2379/v1/kv 127.0.0.1:2378/health; do
            curl -sgo /dev/null -w '%{http_code} ' -H 'Host: my-etcd.db' "$url"
        done
        curl -sgo /dev/null [::1]:2380 && echo peer"#;
    let isolated = |script: &str| {
        let dir = tempfile::tempdir().unwrap();
        let mut command = program("unshare");
        command.args([
            "--map-root-user",
            "--net",
            "--pid",
            "--kill-child",
            "bash",
            "-fc",
            script,
            metcd_path(),
        ]);
        run(command.current_dir(&dir), b"")
    };
    if !isolated("ip link set lo up && ip address").text().contains("::1") {
        not_tested("wildcard listeners. They need ip and a network namespace with IPv6");
        return;
    }
    let done = isolated(SCRIPT);
    assert_eq!(done.text(), "200 200 200 403 421 peer\n", "{}", done.stderr);
}

#[test]
fn waiting_lock_renews_its_token() {
    let member = Member::new();
    let _running = member.serve(&["--auth-token-ttl=3"]);
    let root = json!({"name": "root", "password": "root"});
    member.call("auth/user/add", &root);
    member.call("auth/user/grant", &json!({"user": "root", "role": "root"}));
    // The holder's lease outlasts the token.
    member.call("lease/grant", &json!({"ID": 1, "TTL": 12}));
    member.call("lock/lock", &json!({"name": "bA==", "lease": 1}));
    assert_eq!(member.call("auth/enable", &json!({})).0, 200);
    let token = member.call("auth/authenticate", &root).1["token"].as_str().unwrap().to_owned();
    let url = format!("http://127.0.0.1:{}/v3/lock/lock", member.client);
    let (status, body) = curl(&["-H", &format!("Authorization: {token}"), "-d", r#"{"name":"bA=="}"#, &url]);
    assert_eq!(status, 200, "{body}");
}

#[test]
fn responses_and_connections_have_no_limit_that_etcd_lacks() {
    let member = Member::new();
    let [metrics] = free_ports();
    let _running = member.serve(&[&format!("--listen-metrics-urls=http://127.0.0.1:{metrics}")]);
    let _idle = [(); 40].map(|()| std::net::TcpStream::connect(("127.0.0.1", metrics)).unwrap());
    assert_eq!(curl(&[&format!("http://127.0.0.1:{metrics}/livez")]).0, 200);
    assert!(!member.read("stderr").contains("limits.max_connections"));

    let file = member.dir.path().join("value");
    fs::write(&file, vec![b'v'; 1 << 20]).unwrap();
    let url = format!("http://127.0.0.1:{}", member.client);
    assert_eq!(curl(&["-T", file.to_str().unwrap(), &format!("{url}/a")]).0, 201);
    // The results exceed 16 MiB.
    let gets = json!({"success": vec![json!({"request_range": {"key": "YQ=="}}); 17]}).to_string();
    assert_eq!(curl(&["-o", "/dev/null", "-d", &gets, &format!("{url}/v3/kv/txn")]).0, 200);

    // Each member would build these results, which exceed 128 MiB.
    assert_eq!(curl(&["-T", file.to_str().unwrap(), &format!("{url}/b")]).0, 201);
    let mut ops = vec![json!({"request_range": {"key": "YQ==", "range_end": "Yw=="}}); 65];
    ops.push(json!({"request_put": {"key": "Yw=="}}));
    let write = json!({"success": ops}).to_string();
    assert_eq!(curl(&["-o", "/dev/null", "-d", &write, &format!("{url}/v3/kv/txn")]).0, 429);
}

#[test]
fn no_help_of_a_metric_looks_like_a_value() {
    let member = Member::new();
    let _running = member.serve(&[]);
    let metrics = member.get("/metrics").1;
    let helps = Vec::from_iter(metrics.lines().filter_map(|line| line.strip_prefix("# HELP ")?.split_once(' ')));
    assert!(helps.len() > 50, "{metrics}");
    for (name, help) in helps {
        assert!(!help.starts_with(|first: char| first.is_ascii_digit()), "{name} {help}");
    }
}

#[test]
fn member_list_has_the_client_url_that_other_machines_can_reach() {
    // Nothing connects to these URLs.
    for (urls, expected, warns) in [
        (
            "http://127.0.0.1:1,http://192.0.2.7:1,http://192.0.2.8:1",
            "http://192.0.2.7:1",
            false,
        ),
        (
            "http://LOCALHOST:1,http://[::1]:1,http://0.0.0.0:1,https://a.example:1",
            "https://a.example:1",
            true,
        ),
        ("http://localhost:1,http://127.0.0.1:2", "http://localhost:1", false),
    ] {
        let member = Member::new();
        let _running = member.serve(&[&format!("--advertise-client-urls={urls}")]);
        until(expected, || {
            member.call("cluster/member/list", &json!({})).1["members"][0]["clientURLs"] == json!([expected])
        });
        until("the note", || {
            member.read("stderr").contains(&format!("advertises only {expected}"))
        });
        assert_eq!(member.read("stderr").contains("another scheme"), warns, "{urls}");
    }
}

#[test]
fn negative_lease_id_works_in_each_api_and_survives_a_snapshot() {
    let member = Member::new();
    let _running = member.serve(&[]);
    let url = format!("http://127.0.0.1:{}", member.client);
    let call = |path: &str, body: Value| {
        let (status, response) = member.call(path, &body);
        assert_eq!(status, 200, "{path}: {response}");
        response
    };
    let cli = |args: &[&str]| succeeds(metcd().args(["--endpoints", &url]).args(args).current_dir(&member.dir)).text();
    for number in [-1, -4_611_686_018_427_387_905, i64::MIN] {
        let (id, unsigned) = (number.to_string(), number.cast_unsigned().to_string());
        assert_eq!(call("lease/grant", json!({"ID": id, "TTL": 600}))["ID"], id);
        call("kv/put", json!({"key": "YQ==", "lease": id}));
        assert_eq!(call("kv/range", json!({"key": "YQ=="}))["kvs"][0]["lease"], id);
        assert_eq!(call("lease/keepalive", json!({"ID": id}))["result"]["TTL"], "600");
        assert_eq!(call("lease/leases", json!({}))["leases"], json!([{"ID": id}]));
        for (result, lease, succeeds) in [("EQUAL", &*id, true), ("NOT_EQUAL", &id, false), ("EQUAL", "-2", false)] {
            let compare = json!({"key": "YQ==", "target": "LEASE", "result": result, "lease": lease});
            assert_eq!(
                call("kv/txn", json!({"compare": [compare]}))["succeeded"] == true,
                succeeds,
                "{compare}"
            );
        }
        call("lock/lock", json!({"name": "bA==", "lease": id}));

        assert_eq!(curl(&["-XPUT", &format!("{url}/v1/kv/b?lease={id}")]).0 / 100, 2);
        let txn = json!({"then": [{"put": {"key": "c", "value": "", "lease": id}}]});
        assert_eq!(curl(&["-d", &txn.to_string(), &format!("{url}/v1/txn")]).0, 200);
        cli(&["put", "d", "1", "--lease", &id]);
        for written in [&id, &unsigned] {
            let lease: Value = serde_json::from_str(&member.get(&format!("/v1/leases/{written}")).1).unwrap();
            let keys = json!(["a", "b", "c", "d", format!("l/-{:x}", number.unsigned_abs())]);
            assert_eq!((&lease["id"], &lease["keys"]), (&json!(unsigned), &keys));
            cli(&["lease", "keepalive", written]);
        }
        cli(&["lease", "revoke", &id]);
        assert_eq!(call("kv/range", json!({"key": "YQ=="}))["kvs"], Value::Null);
    }

    assert_eq!(curl(&["-d", r#"{"id":"-5","ttl":600}"#, &format!("{url}/v1/leases")]).0, 201);
    call("kv/put", json!({"key": "YQ==", "lease": "-5"}));
    fs::write(
        member.dir.path().join("etcd.db"),
        crate::etcd_snapshots::download(&url, "").unwrap(),
    )
    .unwrap();
    let restore = ["snapshot", "restore", "etcd.db", "--data-dir", "restored"];
    succeeds(metcd().args(restore).current_dir(&member.dir));
    let [client, peer] = free_ports();
    let restored = Server::start_at(client, peer, &["--data-dir", member.dir.path().join("restored").to_str().unwrap()]);
    assert_eq!(restored.json(&["lease", "show", "-5"])["keys"], json!(["a"]));
}

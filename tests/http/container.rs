//! A member as the first process of a container with a memory limit. It sees the files of a control group, which the kernel does not enforce.

use std::fs::{self};
use std::path::{Path, PathBuf};
use std::process::Command;

use metcd_harness::{REQUEST_TIMEOUT, ServerProcess, free_ports, metcd_path, not_tested, request, serve_args, until, wait_for};
use serde_json::{Value, json};

const NAMESPACES: [&str; 5] = ["--map-root-user", "--mount", "--cgroup", "--pid", "--kill-child"];
/// The background command exits when the file `exit` exists, and leaves its process ID in `orphan`.
const ENTRY_SCRIPT: &str = r#"
    mount --bind groups /sys/fs/cgroup
    (until [ -e exit ]; do sleep 0.1; done; exec readlink /proc/self >orphan) &
    exec "$@""#;
/// Less than any member needs.
const TINY_MIB: u64 = 4;

struct Container {
    process: ServerProcess,
    dir: tempfile::TempDir,
    port: u16,
}

fn has_namespaces() -> bool {
    let status = Command::new("unshare").args(NAMESPACES).arg("true").status();
    let has_namespaces = status.is_ok_and(|status| status.success());
    if !has_namespaces {
        not_tested("a member in a container. It needs `unshare -rmCp`");
    }
    has_namespaces
}

/// Sets the limit for both versions of control groups, without swap space.
fn set_limit(dir: &Path, mebibytes: u64) {
    let bytes = mebibytes << 20;
    fs::create_dir_all(dir.join("groups/memory")).unwrap();
    for (file, value) in [
        ("memory.max", bytes),
        ("memory.swap.max", 0),
        ("memory/memory.limit_in_bytes", bytes),
        ("memory/memory.memsw.limit_in_bytes", bytes),
    ] {
        fs::write(dir.join("new"), value.to_string()).unwrap();
        fs::rename(dir.join("new"), dir.join("groups").join(file)).unwrap();
    }
}

/// Returns 1 MiB that cannot be compressed.
fn large_value() -> String {
    let mut state = 1_u64;
    let next = || {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        char::from(b'0' + (state >> 58) as u8)
    };
    std::iter::repeat_with(next).take(1 << 20).collect()
}

impl Container {
    fn start(mebibytes: u64, args: impl Fn(u16, u16) -> Vec<String>) -> Container {
        let dir = tempfile::tempdir().unwrap();
        let [port, peer] = free_ports();
        set_limit(dir.path(), mebibytes);
        let mut command = Command::new("unshare");
        command.args(NAMESPACES).args(["sh", "-ec", ENTRY_SCRIPT, "sh", metcd_path()]);
        command.args(args(port, peer)).current_dir(&dir);
        let mut process = ServerProcess::spawn(command.env("METCD__WAL__SYNC", "false").envs([REQUEST_TIMEOUT]));
        process.ready(port, "/readyz");
        Container { process, dir, port }
    }

    fn path(&self, file: &str) -> PathBuf {
        self.dir.path().join(file)
    }

    fn logs(&self, text: &str) {
        until(text, || self.process.log_text().contains(text));
    }

    /// Returns the status and the body.
    fn ask(&self, line: &str, body: &str) -> (u16, String) {
        let response = request(self.port, line, body).expect("a response");
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        (head[9..12].parse().unwrap(), body.to_owned())
    }

    #[track_caller]
    fn json(&self, line: &str, body: &str) -> Value {
        let (status, body) = self.ask(line, body);
        assert!(status < 300, "{line}: {body}");
        serde_json::from_str(&body).unwrap_or_default()
    }

    fn accepts_writes(&self) -> bool {
        self.ask("PUT /small", "x").0 < 300
    }
}

#[test]
#[ignore = "extended: needs unshare and namespaces"]
fn writes_fail_when_the_store_has_filled_the_memory() {
    if !has_namespaces() {
        return;
    }
    let member = Container::start(1024, |client, peer| serve_args(client, peer).to_vec());
    member.logs("limits.max_store_bytes does not fit");
    let lease = member.json("POST /v1/leases", r#"{"ttl": 3600}"#)["id"].to_string();
    let value = large_value();
    for number in 0..TINY_MIB {
        member.json(&format!("PUT /large{number}"), &value);
    }
    for (mebibytes, accepts_writes) in [(TINY_MIB, false), (1024, true), (TINY_MIB, false)] {
        set_limit(member.dir.path(), mebibytes);
        until("the new limit applies", || member.accepts_writes() == accepts_writes);
    }
    let (status, error) = member.ask("PUT /small", "x");
    assert!(
        status == 507 && error.contains("4 MiB of memory") && error.contains("add memory"),
        "{error}"
    );
    member.logs("store is full");
    assert!(member.json("GET /health", "")["writes_refused"].is_string());
    assert!(member.ask("GET /metrics", "").1.contains("metcd_store_memory_percent 100\n"));

    assert!(member.ask("GET /large0", "").1 == value);
    member.json(&format!("POST /v1/leases/{}/keepalive", lease.trim_matches('"')), "");
    member.json("DELETE /v1/kv?prefix=large", "");
    let revision = member.json("GET /status", "")["revision"].take();
    member.json("POST /v1/compact", &json!({"revision": revision}).to_string());
    until("writes resume", || member.accepts_writes());
}

#[test]
#[ignore = "extended: needs unshare and namespaces"]
fn etcd_and_a_store_without_a_limit_only_warn_of_the_memory() {
    if !has_namespaces() {
        return;
    }
    let unlimited: fn(u16, u16) -> Vec<String> = |client, peer| {
        let mut args = serve_args(client, peer).to_vec();
        args.push("--set=limits.max_store_bytes=0".to_owned());
        args
    };
    let etcd: fn(u16, u16) -> Vec<String> = |client, peer| {
        vec![
            "etcd".to_owned(),
            format!("--listen-client-urls=http://127.0.0.1:{client}"),
            format!("--advertise-client-urls=http://127.0.0.1:{client}"),
            format!("--listen-peer-urls=http://127.0.0.1:{peer}"),
            format!("--initial-advertise-peer-urls=http://127.0.0.1:{peer}"),
        ]
    };
    // The text is valid Base64.
    let value = large_value().replace(|letter: char| !letter.is_ascii_alphanumeric(), "A");
    let put = json!({"key": "aw==", "value": value}).to_string();
    for args in [unlimited, etcd] {
        let member = Container::start(TINY_MIB, args);
        member.json("POST /v3/kv/put", &put);
        member.logs("100 % of its space in this member's 4 MiB of memory");
        member.json("POST /v3/kv/put", &put);
    }
}

#[test]
#[ignore = "extended: needs unshare and namespaces"]
fn first_process_collects_orphans() {
    if !has_namespaces() {
        return;
    }
    let member = Container::start(1024, |client, peer| serve_args(client, peer).to_vec());
    fs::write(member.path("exit"), "").unwrap();
    let pid: u32 = wait_for("the orphan exits", || {
        fs::read_to_string(member.path("orphan")).ok()?.trim().parse().ok()
    });
    until("the orphan is collected", || !Path::new(&format!("/proc/{pid}")).exists());
}

mod watches {
    use super::*;

    #[test]
    #[ignore = "extended: needs unshare and namespaces"]
    fn a_revision_above_the_free_memory_ends_its_watch() {
        if !has_namespaces() {
            return;
        }
        let member = Container::start(1024, |client, peer| serve_args(client, peer).to_vec());
        let value = large_value();
        for number in 0..17 {
            member.json(&format!("PUT /large{number}"), &value);
        }
        member.json("DELETE /v1/kv?prefix=large", "");
        let deletion = member.json("GET /status", "")["revision"].take();
        set_limit(member.dir.path(), TINY_MIB);
        until("the new limit applies", || !member.accepts_writes());
        let (_, events) = member.ask(&format!("GET /v1/watch?prefix=large&prev=true&from_revision={deletion}"), "");
        assert!(
            events.contains("quota_exceeded") && events.contains("the changes of one revision"),
            "{events:.500}"
        );
        assert!(!events.contains("event: change"), "{events:.500}");
    }
}

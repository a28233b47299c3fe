//! Follows advice that removes members or their data, and checks the keys and the service. `tests/advice.md` lists all such advice.

use std::fs::{self};
use std::path::{Path, PathBuf};
use std::process::Command;

use metcd_harness::{ServerProcess, assert_contains, member_flags, request, serve_args};
use serde_json::{Value, json};

use crate::support::{Done, TIMEOUT, advised_commands, as_printed, free_port, metcd, nowhere, run, succeeds, until};

/// A host whose addresses and paths outlast its members.
struct Machine {
    process: ServerProcess,
    dir: tempfile::TempDir,
    client: u16,
    peer: u16,
    flags: Vec<String>,
}

impl Machine {
    fn new() -> Machine {
        let dir = tempfile::tempdir().unwrap();
        Machine {
            process: ServerProcess::new(dir.path().join("log")),
            dir,
            client: free_port(),
            peer: free_port(),
            flags: Vec::new(),
        }
    }

    /// Starts the members 1 to `N`, and writes the key `kept`.
    fn cluster<const N: usize>(flags: &[&str]) -> [Machine; N] {
        let mut machines: [Machine; N] = std::array::from_fn(|_| Machine::new());
        let members = member_flags(machines.iter().map(|machine| machine.peer));
        for (id, machine) in (1..).zip(&mut machines) {
            machine.flags = vec![format!("--id={id}")];
            machine
                .flags
                .extend(members.iter().cloned().chain(flags.iter().map(ToString::to_string)));
            machine.start();
        }
        machines.iter_mut().for_each(Machine::ready);
        machines[0].ok("put kept 1");
        machines.iter_mut().for_each(Machine::serves);
        until("each member has registered its directory", || {
            machines[0]
                .members()
                .iter()
                .all(|member| member["name"].as_str().is_some_and(|name| !name.is_empty()))
        });
        machines
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.client)
    }

    fn peer_url(&self) -> String {
        format!("http://127.0.0.1:{}", self.peer)
    }

    fn start(&mut self) {
        let mut serve = metcd();
        serve.args(serve_args(self.client, self.peer)).arg("--data-dir=data");
        self.process.start(serve.args(&self.flags).current_dir(&self.dir));
    }

    fn ready(&mut self) {
        self.process.ready(self.client, "/readyz");
    }

    #[track_caller]
    fn fails_to_start(&mut self, advice: &str) {
        self.start();
        self.process.fails_with(advice);
    }

    fn metcd(&self, line: &str) -> Done {
        let mut command = metcd();
        command.env("METCD_ENDPOINTS", self.url()).current_dir(&self.dir);
        run(command.args(TIMEOUT).args(line.split(' ')), b"")
    }

    #[track_caller]
    fn ok(&self, line: &str) -> String {
        let done = self.metcd(line);
        assert_eq!(done.code, 0, "{line}: {}", done.stderr);
        done.text()
    }

    fn members(&self) -> Vec<Value> {
        let list: Value = serde_json::from_str(&self.ok("member list --output=json")).unwrap();
        list["members"].as_array().unwrap().clone()
    }

    /// Checks the data and the service.
    fn serves(&mut self) {
        self.ready();
        assert_eq!(self.ok("get kept"), "1");
        self.ok("put new 1");
    }

    /// An election can reject the request, or lose its response.
    fn remove_member(&self, id: u64) {
        until("the removal", || {
            self.metcd(&format!("member remove {id}"));
            self.members().iter().all(|member| member["id"] != id)
        });
    }

    fn empty_directory(&mut self) {
        self.process.kill();
        fs::remove_dir_all(self.path("data")).unwrap();
    }

    fn join(&mut self, cluster: &Machine, id: u64, flags: &[&str]) {
        self.flags = vec![format!("--id={id}"), format!("--join={}", cluster.url())];
        self.flags.extend(flags.iter().map(ToString::to_string));
        self.start();
        self.serves();
        until("the promotion", || {
            cluster
                .members()
                .iter()
                .any(|member| member["id"] == id && member["role"] == "voter")
        });
    }

    /// Waits until a request gets a response with this text.
    fn responds(&self, line: &str, body: &Value, text: &str) {
        until(text, || {
            request(self.client, line, &body.to_string()).is_some_and(|response| response.contains(text))
        });
    }
}

fn shell(dir: &Path, script: &str) {
    succeeds(Command::new("sh").args(["-ec", script]).current_dir(dir));
}

const ERASE_LOG: &str = "cd data/wal; rm -r sled; for n in 0 1; do head -c 4096 /dev/zero >journal-$n; done";

#[test]
fn a_member_with_unusable_data_is_removed_and_joins_again() {
    let [mut first, _second, mut third] = Machine::cluster(&["--store=sled"]);
    let faults = [
        ("echo x >data/identity.toml", "add it under a new ID with an empty directory"),
        ("rm -r data/wal", "add it under a new ID with an empty directory"),
        (ERASE_LOG, "let it join under a new id"),
        ("rm -r data/wal; mv older/wal data", "the log lost data. Remove this member"),
        ("rm -r data; mv older data", "Remove the member (metcd member remove"),
        ("rm -r data", "bound to another data directory"),
    ];
    for (id, (fault, advice)) in (3..).zip(faults) {
        third.process.stop();
        shell(third.dir.path(), "rm -rf older; cp -a data older");
        third.start();
        third.serves();
        third.process.stop();
        shell(third.dir.path(), fault);
        third.fails_to_start(advice);
        first.remove_member(id);
        third.empty_directory();
        third.join(&first, id + 1, &["--store=sled"]);
        first.serves();
    }
}

#[test]
fn the_only_member_with_unusable_data_is_restored_from_a_snapshot() {
    let [mut only] = Machine::cluster(&[]);
    only.ok("snapshot save backup.snap");
    only.process.stop();
    shell(only.dir.path(), "rm -r data/wal");
    only.fails_to_start("if it is the only member, restore a snapshot");
    shell(only.dir.path(), "mv data unusable");
    only.ok(&format!(
        "snapshot restore backup.snap --data-dir=data --listen-peer=127.0.0.1:{}",
        only.peer
    ));
    only.start();
    only.serves();
}

#[test]
fn the_last_voter_is_removed_after_a_member_with_another_engine_has_joined() {
    let [mut old] = Machine::cluster(&[]);
    old.process.stop();
    old.flags.push("--wal=raft-engine".to_owned());
    old.fails_to_start("add a new member with an empty directory and remove this member");
    old.flags.pop();
    old.start();
    old.serves();
    assert!(old.metcd("member remove 1").stderr.contains("add another voter first"));
    let mut new = Machine::new();
    new.join(&old, 2, &["--wal=raft-engine"]);
    new.remove_member(1);
    old.empty_directory();
    new.serves();
}

#[test]
fn the_advice_after_a_quorum_loss_keeps_the_newest_writes() {
    let [mut stale, mut newest, mut lost] = Machine::cluster(&[]);
    stale.process.stop();
    newest.ok("put late 1");
    lost.empty_directory();
    let error = newest.metcd("member remove 3 --force --timeout=1s").stderr;
    assert!(error.contains("highest applied index"), "{error}");
    let [.., status, recover] = advised_commands(&error)[..] else {
        panic!("{error}")
    };
    let table = run(as_printed(status, newest.dir.path()).env("METCD_ENDPOINTS", newest.url()), b"").text();
    assert_contains(&table, &["APPLIED", &newest.url()]);
    newest.process.stop();
    let recovered = succeeds(&mut as_printed(&recover.replace("DIR", "data"), newest.dir.path()));
    assert_contains(&recovered.stderr, &["move their data directories away"]);
    newest.start();
    newest.serves();
    shell(stale.dir.path(), "mv data before-recovery");
    stale.join(&newest, 1, &[]);
    assert_eq!(stale.ok("get late"), "1");
}

#[test]
fn a_member_that_obstructs_a_replacement_is_removed() {
    let [mut first, _second, mut third] = Machine::cluster(&["--set=cluster.replace_lost_members=true"]);
    for add in [
        json!({"id": 1, "peer_url": first.peer_url()}),
        json!({"peer_url": first.peer_url()}),
    ] {
        first.responds(
            "POST /members/replace",
            &json!({"remove": 3, "add": add}),
            "remove 3 with DELETE /members/3",
        );
    }
    third.empty_directory();
    let successor = |name: &str, url: &str, witness: bool| json!({"name": name, "peer_url": url, "incarnation": "77", "witness": witness});
    let url = third.peer_url();
    first.responds("POST /members", &successor("node3", &url, true), "can replace it: remove it");
    first.responds("POST /members", &successor("node2", &url, false), "remove the lost member");
    let absent = json!({"remove": 3, "add": {"id": 4, "peer_url": nowhere()}});
    first.responds("POST /members/replace?timeout=1s", &absent, "202 Accepted");
    first.responds(
        "POST /members",
        &successor("node3", &url, false),
        "cancel with `metcd member remove 4`",
    );
    first.remove_member(4);
    first.remove_member(3);

    third.flags = vec!["--id=5".to_owned(), format!("--join={}", first.url())];
    first.ok(&format!("member add {url} --id=5 --learner"));
    third.start();
    third.serves();
    third.empty_directory();
    first.responds("POST /members", &successor("node5", &url, false), "remove it, then add it again");
    first.remove_member(5);
    third.join(&first, 6, &[]);
    first.serves();
}

#[test]
fn a_restore_reports_members_that_differ_from_the_snapshot() {
    let machines: [Machine; 3] = Machine::cluster(&[]);
    let first = &machines[0];
    first.ok("snapshot save backup.snap");
    let restore = |directory: &str, ids: [u64; 3], last_url: &str| {
        let urls = [first.peer_url(), machines[1].peer_url(), last_url.to_owned()];
        let members = Vec::from_iter(ids.iter().zip(urls).rev().map(|(id, url)| format!("--member={id}={url}")));
        let own = format!("--id=1 --data-dir={directory} --listen-peer=127.0.0.1:{}", first.peer);
        let done = first.metcd(&format!("snapshot restore backup.snap {own} {}", members.join(" ")));
        assert_eq!(done.code, 0, "{}", done.stderr);
        done.stderr
    };
    let saved = format!("3 at 127.0.0.1:{}). If the given list is outdated", machines[2].peer);
    for warning in [
        restore("a", [1, 2, 4], &machines[2].peer_url()),
        restore("b", [1, 2, 3], &nowhere()),
    ] {
        assert!(warning.contains(&saved), "{warning}");
    }
    assert_eq!(restore("c", [1, 2, 3], &machines[2].peer_url()), "");
}

#[test]
fn the_log_of_a_start_names_the_web_ui_if_it_is_enabled() {
    let [mut only] = Machine::cluster(&[]);
    let line = format!("the web UI is at {}/ui", only.url());
    until(&line, || only.process.last_log().contains(&line));
    only.responds("GET /ui", &json!({}), "200 OK");
    only.process.stop();
    only.flags.push("--set=http.ui=off".to_owned());
    only.start();
    until("the start", || only.process.last_log().contains("ready to serve"));
    assert!(!only.process.last_log().contains("web UI"), "{}", only.process.last_log());
}

#[test]
fn a_quota_per_child_replaces_one_of_too_many_quotas() {
    let [mut only] = Machine::cluster(&[]);
    for n in 0..1000 {
        only.responds(
            &format!("PUT /v1/quotas?prefix=app/{n}/"),
            &json!({"max_bytes": 1000}),
            "204 No Content",
        );
    }
    let set = "quota set app/ 1000 --per-child";
    assert!(only.metcd(set).stderr.contains("quotas: remove one"));
    only.ok("quota remove app/0/");
    only.ok(set);
    only.ok("quota list");
    assert_contains(
        &only.metcd(&format!("put app/0/a {}", "v".repeat(1000))).stderr,
        &["quota_exceeded"],
    );
    only.serves();
}

#[test]
fn the_key_of_a_released_lock_is_not_restored() {
    let [mut only] = Machine::cluster(&[]);
    let revision = only.ok("lock job -- printenv METCD_FENCING_TOKEN");
    let flag = format!("--revision={}", revision.trim());
    let key = only.ok(&format!("ls job/ {flag}"));
    assert!(only.metcd(&format!("restore {} {flag}", key.trim())).stderr.contains("had a lease"));
    only.ok("lock job --wait=60s -- true");
    only.serves();
}

#[test]
fn each_error_of_a_replacement_names_the_next_command() {
    let [mut first, _second, mut third] = Machine::cluster(&[]);
    let follow = |machine: &Machine, error: &str| {
        let command = advised_commands(error)[0];
        succeeds(as_printed(command, machine.dir.path()).env("METCD_ENDPOINTS", machine.url()));
    };
    first.ok("leader transfer 1");
    third.empty_directory();
    let error = first.metcd(&format!("member replace 3 {} --id=4", third.peer_url())).stderr;
    assert_eq!(advised_commands(&error), ["metcd member remove 3"], "{error}");
    third.flags = vec!["--id=4".to_owned(), format!("--join={}", first.url())];
    third.fails_to_start("If that member is lost");
    follow(&first, &third.process.last_log());
    third.join(&first, 4, &[]);

    // The next machine has another address, and the old ID.
    third.empty_directory();
    let mut fourth = Machine::new();
    fourth.flags = third.flags.clone();
    fourth.fails_to_start("Give the new member an unused ID");
    assert!(fourth.process.last_log().contains("start it with the ID that this command assigns"));
    let replace = advised_commands(&fourth.process.last_log())[0].to_owned();
    follow(&first, &format!("`{replace} --timeout=15s`"));
    let error = first.metcd(&format!("member replace 4 {}", nowhere())).stderr;
    assert_eq!(advised_commands(&error), ["metcd member remove 5"], "{error}");
    fourth.empty_directory();
    fourth.join(&first, 5, &[]);
    until("the replacement", || first.members().iter().all(|member| member["id"] != 4));
    first.serves();
}

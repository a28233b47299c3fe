//! etcd and metcd take turns on the same data directories and flags.

mod copies;
mod runbooks;

use std::path::{Path, PathBuf};
use std::process::Command;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use metcd_harness::{REQUEST_TIMEOUT, ServerProcess, assert_contains, metcd_path, not_tested, program, signal, wait_for};
use serde_json::{Value, json};

use super::etcd::{has_etcd, is_installed, minor_release, offline, ok};
use crate::launcher::{fetch, url_flags};
use crate::support::{Done, metcd, nowhere, run, succeeds, until};

#[derive(Clone, Copy, PartialEq)]
enum Program {
    Etcd,
    Metcd,
}
use Program::{Etcd, Metcd};

struct Member {
    name: String,
    dir: PathBuf,
    url: String,
    peer_url: String,
    flags: Vec<String>,
    token: String,
    process: ServerProcess,
}

fn encoded(text: &str) -> String {
    BASE64_STANDARD.encode(text)
}

impl Member {
    fn new(root: &Path, name: &str) -> Member {
        let (dir, url, peer_url) = (root.join(name), nowhere(), nowhere());
        let flags = format!(
            "--name={name} --data-dir={} --initial-cluster={name}={peer_url} --bcrypt-cost=4 --heartbeat-interval=30 \
             --election-timeout=300 --backend-batch-interval=1h",
            dir.display()
        );
        Member {
            name: name.to_owned(),
            flags: flags.split(' ').map(str::to_owned).chain(url_flags(&url, &peer_url)).collect(),
            process: ServerProcess::new(dir.with_extension("log")),
            dir,
            url,
            peer_url,
            token: String::new(),
        }
    }

    fn spawn(&mut self, command: &mut Command) -> &mut Member {
        let command = command.args(&self.flags).env_clear().env("PATH", std::env::var_os("PATH").unwrap());
        if self.name == "b" {
            command.envs([("METCD__STORE__BACKEND", "sled"), ("METCD__WAL__ENGINE", "raft-engine")]);
        }
        self.process.start(command.envs([REQUEST_TIMEOUT]));
        self
    }

    fn start(&mut self, which: Program) -> &mut Member {
        match which {
            Etcd => self.spawn(&mut program("etcd")),
            Metcd => self.spawn(program(metcd_path()).arg("etcd")),
        }
    }

    fn kill(&mut self) {
        self.process.kill();
    }

    fn log(&self) -> String {
        self.process.last_log()
    }

    fn has_exited(&mut self) -> bool {
        !self.process.is_running()
    }

    #[track_caller]
    fn reports(&mut self, text: &str) {
        self.process.logs(text);
    }

    #[track_caller]
    fn exits(&mut self, text: &str) {
        self.process.fails_with(text);
    }

    fn try_call(&self, path: &str, body: &Value) -> Option<Value> {
        let (url, token) = (format!("{}/v3/{path}", self.url), format!("Authorization: {}", self.token));
        let text = fetch(Path::new("."), &["-m3", "-H", &token, "-d", &body.to_string(), &url])?;
        Some(serde_json::from_str(&text).unwrap())
    }

    /// Repeats the request until it succeeds.
    #[track_caller]
    fn call(&mut self, path: &str, body: Value) -> Value {
        wait_for(&format!("{path} on {}", self.name), || {
            assert!(!self.has_exited(), "{}", self.log());
            self.try_call(path, &body)
        })
    }

    #[track_caller]
    fn put(&mut self, key: &str) {
        self.call("kv/put", json!({"key": encoded(key), "value": encoded(key)}));
    }

    #[track_caller]
    fn range(&mut self) -> Value {
        self.call("kv/range", json!({"key": "AA==", "range_end": "AA=="}))
    }

    #[track_caller]
    fn keys(&mut self) -> String {
        let key = |kv: &Value| String::from_utf8(BASE64_STANDARD.decode(kv["key"].as_str().unwrap()).unwrap()).unwrap();
        let range = self.range();
        Vec::from_iter(range["kvs"].as_array().into_iter().flatten().map(key)).join(" ")
    }

    #[track_caller]
    fn members(&mut self) -> Vec<Value> {
        let mut members = self.call("cluster/member/list", json!({}))["members"].as_array().unwrap().clone();
        members.sort_by_key(|member| member["name"].to_string());
        members
    }

    fn id(&mut self) -> u64 {
        self.range()["header"]["member_id"].as_str().unwrap().parse().unwrap()
    }

    fn log_in(&mut self) -> &mut Member {
        self.token.clear();
        let login = self.call("auth/authenticate", json!({"name": "root", "password": "secret"}));
        self.token = login["token"].as_str().unwrap().to_owned();
        self
    }

    #[track_caller]
    fn check(&self, code: i32, text: &str) {
        let done = run(metcd().args(["etcd", "check"]).args(&self.flags), b"");
        assert!(done.code == code && done.text().contains(text), "{text}: {}", done.text());
    }

    fn try_revert(&mut self, flags: &[&str]) -> Done {
        self.kill();
        run(metcd().args(["etcd", "revert", "--data-dir"]).arg(&self.dir).args(flags), b"")
    }

    #[track_caller]
    fn revert(&mut self, flags: &[&str]) -> &mut Member {
        let done = self.try_revert(flags);
        assert_eq!((done.code, &*done.stderr), (0, ""));
        self
    }

    /// Returns the path of a file of metcd.
    fn own(&self, name: &str) -> PathBuf {
        metcd_setup::config::own_directory(&self.dir, true).join(name)
    }

    fn is_owned_by_etcd(&self) -> bool {
        metcd_setup::datadir::etcd::is_owned_by_etcd(&self.own(""))
    }
}

fn list<'a>(members: impl IntoIterator<Item = &'a Member>) -> String {
    let entries = members.into_iter().map(|member| format!("{}={}", member.name, member.peer_url));
    format!("--initial-cluster={}", Vec::from_iter(entries).join(","))
}

/// Starts three members, which all have the key `first`.
fn three(root: &Path, which: Program) -> [Member; 3] {
    let mut members = ["a", "b", "c"].map(|name| Member::new(root, name));
    let list = list(&members);
    for member in &mut members {
        member.flags.push(list.clone());
        member.start(which);
    }
    members[0].put("first");
    members.iter_mut().for_each(|member| assert_eq!(member.keys(), "first"));
    members
}

/// Like [`three`] with etcd, in the order of the member IDs.
fn three_by_id(root: &Path) -> [Member; 3] {
    let mut members = three(root, Etcd).map(|mut member| (member.id(), member));
    members.sort_by_key(|(id, _)| *id);
    members.map(|(_, member)| member)
}

fn kill<const N: usize>(members: [&mut Member; N]) {
    members.into_iter().for_each(Member::kill);
}

/// Kills all members. The member at `position` is the leader, and has an entry that its peers lack.
fn kill_with_a_write_in_flight(members: &mut [Member; 3], position: usize) {
    let id = members[position].id().to_string();
    until("the leadership is transferred", || {
        for member in &*members {
            member.try_call("maintenance/transfer-leadership", &json!({"targetID": id}));
        }
        members[position].call("maintenance/status", json!({}))["leader"] == id
    });
    members[position].put("first");
    for offset in [1, 2] {
        members[(position + offset) % 3].kill();
    }
    members[position].try_call("kv/put", &json!({"key": encoded("in-flight")}));
    members[position].kill();
}

/// Starts metcd on all members, and waits until each of them has the key `first`.
#[track_caller]
fn convert(members: &mut [Member]) {
    for member in &mut *members {
        member.start(Metcd);
    }
    for member in members {
        assert_eq!(member.range()["kvs"][0]["value"], encoded("first"));
    }
}

fn copy(from: &Path, to: &Path) {
    let _ = std::fs::remove_dir_all(to);
    assert_eq!(run(program("cp").args(["-a", "--sparse=always"]).arg(from).arg(to), b"").code, 0);
}

#[test]
fn three_members_and_a_learner_keep_their_data_and_identities_in_both_directions() {
    if !has_etcd("the conversion of a cluster") {
        return;
    }
    let root = tempfile::tempdir().unwrap();
    let ([mut a, mut b, mut c], mut learner) = (three(root.path(), Etcd), Member::new(root.path(), "d"));
    a.call("cluster/member/add", json!({"peerURLs": [learner.peer_url], "isLearner": true}));
    // The learner exits if the first peer that responds has not applied the change.
    b.range();
    c.range();
    let joins = [list([&a, &b, &c, &learner]), "--initial-cluster-state=existing".to_owned()];
    learner.flags.extend(joins);
    learner.start(Etcd).reports("published");
    let lease = a.call("lease/grant", json!({"TTL": 600}))["ID"].clone();
    // The list is a local read. After the grant, the member has applied the name of the learner.
    let members = a.members();

    // A rolling change stops at its first member, which can return.
    a.start(Metcd).reports("etcd is running at the address of a peer");
    b.put("second");
    assert_eq!(a.start(Etcd).keys(), "first second");

    // Only b has all writes among a and b. c and the learner come late.
    a.kill();
    b.call("kv/put", json!({"key": encoded("third"), "lease": lease}));
    let before = b.range();
    kill([&mut b, &mut c, &mut learner]);
    a.start(Metcd).reports("waits for a majority");
    assert!(a.is_owned_by_etcd());
    b.start(Metcd);
    assert_eq!(a.range()["kvs"], before["kvs"]);
    let header = b.range()["header"].clone();
    for field in ["cluster_id", "member_id", "revision"] {
        assert_eq!(header[field], before["header"][field], "{field}");
    }
    let term = |header: &Value| header["raft_term"].as_str().unwrap().parse::<u64>().unwrap();
    assert!(term(&header) > term(&before["header"]));
    assert_eq!(a.members(), members);
    assert_eq!(a.call("lease/timetolive", json!({"ID": lease}))["grantedTTL"], "600");
    learner.start(Metcd).reports("the conversion is complete");
    assert_eq!(c.start(Metcd).range()["header"]["cluster_id"], header["cluster_id"]);

    // The members stop at different revisions, and those with the older states start first.
    a.kill();
    b.put("with-b");
    b.kill();
    let _ = c.try_call("kv/put", &json!({"key": encoded("without-quorum")}));
    kill([&mut c, &mut learner]);
    a.start(Etcd).exits("member");
    for member in [&mut a, &mut b, &mut learner, &mut c] {
        member.revert(&[]).start(Etcd);
    }
    let keys = a.keys();
    assert!(keys.starts_with("first second third with-b"), "{keys}");
    assert_eq!([b.keys(), c.keys()], [&*keys; 2]);
    until("the placeholders are removed", || a.members() == members);
    c.kill();
    a.put("back");

    kill([&mut a, &mut b, &mut learner]);
    b.start(Metcd);
    c.start(Metcd);
    assert_eq!(c.keys(), format!("back {keys}"));
    assert_eq!(c.members(), members);
}

#[test]
fn single_member_with_users_other_files_and_a_wal_directory() {
    if !has_etcd("the conversion of a member") {
        return;
    }
    let root = tempfile::tempdir().unwrap();
    let mut a = Member::new(root.path(), "a");
    let (wal, backup) = (a.dir.join("wal").display().to_string(), a.dir.join("snapshots/monday.db"));
    a.flags.push(format!("--wal-dir={wal}"));
    a.start(Etcd).put("first");
    std::fs::create_dir(a.dir.join("snapshots")).unwrap();
    ok(&a.url, &format!("snapshot save {}", backup.display()));
    for line in ["user add root:secret", "user grant-role root root", "auth enable"] {
        ok(&a.url, line);
    }
    a.log_in().put("second");
    let before = a.range()["kvs"].clone();
    assert_eq!(a.start(Metcd).log_in().range()["kvs"], before);
    a.put("third");
    a.reports("member.before-metcd-1");

    assert!(a.try_revert(&[]).stderr.contains("specify that directory with --wal-dir"));
    a.revert(&["--wal-dir", &wal]);
    let serve = run(metcd().args(["serve", "--data-dir"]).arg(&a.dir), b"");
    assert!(serve.stderr.contains("contains data of etcd"), "{}", serve.stderr);
    a.start(Metcd).reports("continuing with the files of metcd");
    a.log_in().put("with-metcd");
    a.revert(&["--wal-dir", &wal]).start(Etcd).log_in().put("with-etcd");
    assert!(a.try_revert(&["--wal-dir", &wal]).stderr.contains("has been used by etcd"));
    assert_eq!(a.start(Metcd).log_in().keys(), "first second third with-etcd with-metcd");
    // No later repair deletes the copy of an upgrade.
    let kept = a.own("before-recovery-1");
    assert!(kept.exists() && !kept.join("replaced-by-repair").exists());

    assert!(a.own("member.before-metcd-1/snap/db").exists());

    // The usual restore replaces only `member`.
    a.kill();
    let restored = root.path().join("restored");
    offline(&[
        "snapshot",
        "restore",
        backup.to_str().unwrap(),
        "--data-dir",
        restored.to_str().unwrap(),
    ]);
    std::fs::remove_dir_all(a.dir.join("member")).unwrap();
    std::fs::rename(restored.join("member"), a.dir.join("member")).unwrap();
    a.flags.pop();
    a.token.clear();
    assert_eq!(a.start(Metcd).keys(), "first");
    assert_eq!(a.members()[0]["peerURLs"], json!([a.peer_url]));
    assert!(backup.exists());
}

#[test]
fn restored_members_form_one_cluster_from_one_snapshot() {
    if !has_etcd("the conversion of restored directories") {
        return;
    }
    let root = tempfile::tempdir().unwrap();
    let mut source = Member::new(root.path(), "source");
    source.start(Etcd);
    let [old, new] = ["old", "new"].map(|key| {
        let file = root.path().join(key).display().to_string();
        source.put(key);
        ok(&source.url, &format!("snapshot save {file}"));
        file
    });
    let mut members = ["a", "b", "c"].map(|name| Member::new(root.path(), name));
    let list = list(&members);
    for (member, file) in members.iter_mut().zip([&old, &new, &new]) {
        let flags = ["--name=", "--data-dir=", "--initial-advertise-peer-urls="]
            .map(|name| member.flags.iter().find(|flag| flag.starts_with(name)).unwrap().as_str());
        offline(&[&["snapshot", "restore", file, &list], &flags[..]].concat());
        member.flags.push(list.clone());
    }
    let [mut a, mut b, mut c] = members;
    b.start(Metcd);
    a.start(Metcd).reports("restored from different snapshots");
    c.start(Metcd).put("next");
    assert_eq!([a.keys(), b.keys()], ["new next old"; 2]);
}

#[test]
fn a_conversion_without_a_majority_is_discarded() {
    if !has_etcd("a conversion that loses its majority") {
        return;
    }
    let root = tempfile::tempdir().unwrap();
    let [mut a, mut b, mut c] = three(root.path(), Etcd);
    b.kill();
    a.put("second");
    kill([&mut a, &mut c]);
    // b supports the log of a, and cannot join: the name of a file is in use.
    std::fs::create_dir_all(b.own("origin.toml.tmp")).unwrap();
    a.start(Metcd);
    b.start(Metcd).exits("origin.toml");
    std::fs::remove_dir(b.own("origin.toml.tmp")).unwrap();
    a.reports("has got no majority");
    until("a has returned its directory", || a.is_owned_by_etcd());
    b.start(Etcd);
    c.start(Etcd).put("third");
    c.kill();
    assert_eq!(b.start(Metcd).keys(), "first second third");
    // A member without its directory also gets the data.
    std::fs::remove_dir_all(&c.dir).unwrap();
    assert_eq!(c.start(Metcd).keys(), "first second third");
}

#[test]
fn old_and_diverged_directories_do_not_join() {
    if !has_etcd("directories that missed the conversion") {
        return;
    }
    let root = tempfile::tempdir().unwrap();
    let [mut a, mut b, mut c] = three(root.path(), Etcd);
    let id = c.range()["header"]["member_id"].clone();
    kill([&mut a, &mut b, &mut c]);
    c.flags.push("--force-new-cluster".to_owned());
    c.start(Etcd).put("only-on-c");
    let keys = c.keys();
    c.kill();
    c.flags.pop();
    a.start(Metcd);
    b.start(Metcd);
    a.put("second");
    c.start(Metcd).reports("etcd has committed writes on this member");
    assert_eq!(c.start(Etcd).keys(), keys);
    c.kill();

    // A member that never returns is omitted on the way back.
    assert!(a.try_revert(&["--without", "x"]).stderr.contains("names no peer"));
    a.revert(&[]).start(Metcd).call("cluster/member/remove", json!({"ID": id}));
    c.start(Metcd).exits("which was removed");
    b.kill();
    assert_eq!(a.revert(&["--without", "b"]).start(Etcd).keys(), "first second");
}

#[test]
fn force_new_cluster_keeps_revisions_and_creates_one_cluster() {
    for first in [Metcd, Etcd] {
        if first == Etcd && !has_etcd("--force-new-cluster on a directory of etcd") {
            return;
        }
        let root = tempfile::tempdir().unwrap();
        let [mut a, mut b, mut c] = three(root.path(), first);
        let before = a.range();
        a.flags.push("--force-new-cluster".to_owned());
        b.flags.push("--force-new-cluster".to_owned());
        a.kill();
        b.range();
        match first {
            Metcd => a.start(Metcd).exits("has a quorum"),
            Etcd => a.start(Metcd).reports("etcd is running"),
        }
        kill([&mut a, &mut b, &mut c]);
        let after = a.start(Metcd).range();
        for field in ["cluster_id", "member_id", "revision"] {
            assert_eq!(after["header"][field], before["header"][field], "{field}");
        }
        a.put("second");
        b.start(Metcd).reports("Set --force-new-cluster on only one member");
        assert_eq!(a.start(Metcd).keys(), "first second");
        assert!(a.log().contains("finds no other member") && a.members().len() == 1);
        let old = a.call("kv/range", json!({"key": encoded("first"), "revision": 1}));
        assert_eq!(old["kvs"], Value::Null, "the history is kept");
        assert!(!a.is_owned_by_etcd());
    }
}

#[test]
fn a_kill_at_each_change_of_the_owner_loses_no_write() {
    if !has_etcd("a conversion that is killed") {
        return;
    }
    if !is_installed("strace") {
        not_tested("a conversion that is killed. It needs strace");
        return;
    }
    let root = tempfile::tempdir().unwrap();
    let (mut a, saved) = (Member::new(root.path(), "a"), root.path().join("saved"));
    a.start(Etcd).put("first");
    a.kill();
    let (database, trial) = (a.dir.join("member/snap/db"), a.dir.join("member/snap/member.exchange-trial/one"));
    // Both directions sync after each step. Without hard links, a conversion renames the database. Without an exchange, each needs two steps.
    for (arguments, fault) in [
        (&["etcd"][..], "-einject=linkat:error=EPERM"),
        (&["etcd"][..], "-etrace=fsync"),
        (&["etcd", "revert"][..], "-etrace=fsync"),
        (&["etcd", "revert"][..], "-einject=renameat2:error=EINVAL"),
    ] {
        if arguments.len() > 1 && a.is_owned_by_etcd() {
            a.start(Metcd).reports("the conversion is complete");
            a.kill();
        }
        copy(&a.dir, &saved);
        let mut owners = Vec::new();
        for path in ["member/snap", "member/wal", "member/snap/metcd/member.converting/snap"] {
            for number in 1.. {
                copy(&saved, &a.dir);
                let mut strace = program("strace");
                strace.args(["-f", "-o/dev/null", fault, &format!("-einject=fsync:signal=KILL:when={number}")]);
                for traced in [a.dir.join(path), a.own("member.converting/snap/db"), trial.clone()] {
                    strace.arg("-P").arg(traced);
                }
                if !is_killed(&mut a, strace.arg(metcd_path()).args(arguments), arguments.len() > 1) {
                    break;
                }
                let step = format!("{arguments:?} {fault} {path} {number}");
                owners.push(a.is_owned_by_etcd());
                assert!(
                    a.is_owned_by_etcd() || !database.is_file(),
                    "{step}: a copy of the database has no data"
                );
                // Each program can be the next one. etcd has all keys, or exits.
                let killed = root.path().join("killed");
                copy(&a.dir, &killed);
                if arguments.len() > 1 && !database.exists() {
                    a.start(Etcd).exits("snapshot");
                } else if a.is_owned_by_etcd() || !database.exists() {
                    assert_eq!(a.start(Etcd).keys(), "first", "{step}");
                } else {
                    a.start(Etcd).exits("member");
                }
                assert_eq!(a.start(Metcd).keys(), "first", "{step}");
                a.kill();
                copy(&killed, &a.dir);
                assert_eq!(a.revert(&[]).start(Etcd).keys(), "first", "{step}");
                a.kill();
                copy(&killed, &a.dir);
                assert_eq!(a.start(Metcd).keys(), "first", "{step}");
                a.kill();
            }
        }
        assert!(
            owners.contains(&true) && owners.contains(&false),
            "{arguments:?} {fault}: {owners:?}"
        );
        copy(&saved, &a.dir);
    }
}

/// Runs a revert or a conversion under strace. Returns false if it ends without the kill.
fn is_killed(member: &mut Member, strace: &mut Command, is_revert: bool) -> bool {
    if is_revert {
        return run(strace.arg(&member.flags[1]), b"").code != 0;
    }
    member.spawn(strace);
    until("the end of the conversion", || {
        member.has_exited() || member.log().contains("the conversion is complete")
    });
    if member.has_exited() {
        return true;
    }
    // The member would outlive strace.
    let pid = std::fs::read_to_string(member.own("LOCK")).unwrap();
    signal(pid.trim().parse().unwrap(), "KILL");
    member.process.end();
    false
}

#[test]
fn the_newest_log_can_have_each_position_among_the_ids() {
    if !has_etcd("the order of the IDs in a conversion") {
        return;
    }
    for position in 0..3 {
        let root = tempfile::tempdir().unwrap();
        let mut members = three_by_id(root.path());
        kill_with_a_write_in_flight(&mut members, position);
        for member in &mut members {
            // A busy machine must not cause a second attempt.
            member.flags.push("--election-timeout=2000".to_owned());
        }
        convert(&mut members);
        for member in &members {
            assert!(!member.log().contains("starting again"), "position {position}: {}", member.log());
        }
    }
}

#[test]
fn an_outdated_peer_url_fails_the_check_and_does_not_stop_the_converting_member() {
    if !has_etcd("an outdated peer URL") {
        return;
    }
    let root = tempfile::tempdir().unwrap();
    let [mut a, mut b, mut c] = three(root.path(), Etcd);
    let id = a.id();
    let other_name = a.peer_url.replace("127.0.0.1", "localhost");
    for (url, code, text) in [(other_name, 0, "ok: "), (nowhere(), 1, "etcdctl member update")] {
        a.call("cluster/member/update", json!({"ID": id, "peerURLs": [url]}));
        a.put("first");
        a.check(code, text);
    }
    b.range();
    b.kill();
    a.put("second");
    kill([&mut a, &mut c]);
    convert(&mut [a, b]);
}

#[test]
fn another_etcd_can_have_the_address_of_a_removed_member() {
    if !has_etcd("a removed member in --initial-cluster") {
        return;
    }
    let root = tempfile::tempdir().unwrap();
    let [mut a, mut b, mut c] = three(root.path(), Etcd);
    let id = c.id();
    c.kill();
    a.put("second");
    std::fs::remove_dir_all(&c.dir).unwrap();
    let all = c.flags.pop().unwrap();
    c.start(Etcd).put("unrelated");
    a.check(1, "an etcd of another cluster");
    a.call("cluster/member/remove", json!({"ID": id}));
    b.put("third");
    a.check(0, "ok: ");
    kill([&mut a, &mut b]);
    convert(&mut [a, b]);

    c.flags.push(all);
    c.check(1, "list only this member");
}

#[test]
fn check_fails_until_the_keys_of_the_v2_api_are_deleted() {
    if !has_etcd("keys of the v2 API") {
        return;
    }
    if minor_release() > 5 {
        not_tested("keys of the v2 API. It needs etcd 3.4 or 3.5");
        return;
    }
    // The keys are in the log, or in a snapshot file.
    for count in [10_000, 1] {
        let root = tempfile::tempdir().unwrap();
        let mut a = Member::new(root.path(), "a");
        a.flags.extend(["--enable-v2".to_owned(), format!("--snapshot-count={count}")]);
        a.start(Etcd).put("first");
        for (method, path, code) in [
            ("PUT", "app/key?value=1", 1),
            ("DELETE", "app/key?prevValue=2", 1),
            ("DELETE", "app?dir=true", 1),
            ("DELETE", "app/key", 0),
            ("POST", "app?value=1", 1),
            ("DELETE", "app?recursive=true", 0),
        ] {
            run(
                program("curl").args(["-sm60", "-X", method, &format!("{}/v2/keys/{path}", a.url)]),
                b"",
            );
            a.put("first");
            a.check(code, if code == 0 { "ok: " } else { "v2 API, such as \"/app/" });
        }
    }
}

#[test]
fn a_member_with_a_corruption_alarm_fails_the_check_and_receives_the_data() {
    if !has_etcd("a CORRUPT alarm") {
        return;
    }
    let root = tempfile::tempdir().unwrap();
    let mut members = three_by_id(root.path());
    let id = members[0].id();
    members[0].call(
        "maintenance/alarm",
        json!({"action": "ACTIVATE", "memberID": id, "alarm": "CORRUPT"}),
    );
    for member in &mut members {
        // The request is an entry, so the member has the alarm afterwards.
        member.call("maintenance/alarm", json!({"action": "GET"}));
        member.check(1, &format!("CORRUPT alarm for member {id:x}"));
    }
    kill(members.each_mut());
    convert(&mut members);
    assert!(!members[0].log().contains("converting the data"), "{}", members[0].log());
}

#[test]
fn a_wal_directory_can_be_inside_the_directory_member() {
    if !has_etcd("--wal-dir inside the directory member") {
        return;
    }
    for name in ["member/wal/", "member/logs/raft"] {
        let root = tempfile::tempdir().unwrap();
        let mut a = Member::new(root.path(), "a");
        let flag = format!("--wal-dir={}", a.dir.join(name).display());
        a.flags.push(flag.clone());
        a.start(Etcd).put("first");
        a.start(Metcd).put("second");
        assert_eq!(a.revert(&[&flag]).start(Etcd).keys(), "first second");
        a.start(Metcd).put("third");
        assert_eq!(a.revert(&[]).start(Etcd).keys(), "first second third");
    }
}

#[test]
fn a_reverted_database_fits_the_quota_or_causes_a_warning() {
    if !has_etcd("the quota after a revert") {
        return;
    }
    let root = tempfile::tempdir().unwrap();
    let mut a = Member::new(root.path(), "a");
    a.flags.push("--quota-backend-bytes=1500000".to_owned());
    a.start(Metcd);
    // Each value slightly exceeds a page.
    let put = |number: u32| json!({"request_put": {"key": encoded(&number.to_string()), "value": encoded(&"x".repeat(4100))}});
    for first in (0..200).step_by(20) {
        a.call("kv/txn", json!({"success": Vec::from_iter((first..first + 20).map(put))}));
    }
    let bytes = a.revert(&[]).dir.join("member/snap/db").metadata().unwrap().len();
    assert!(bytes < 950_000, "{bytes}");
    a.start(Etcd).put("first");

    a.flags.push("--quota-backend-bytes=900000".to_owned());
    a.start(Metcd).reports("the conversion is complete");
    let done = a.try_revert(&[]);
    done.reports(0, &["quota of 900000 bytes"]);
}

/// Returns when b has voted for a, and has failed to store the converted data. c is stopped.
fn interrupted_transfer(root: &Path) -> [Member; 3] {
    let [mut a, mut b, mut c] = three(root, Etcd);
    let id = a.id();
    b.kill();
    a.put("second");
    kill([&mut a, &mut c]);
    // As the first member under kubeadm, b lists only itself.
    b.flags.pop();
    b.start(Metcd).reports("waits for a majority");
    // The names of the files for the snapshot are in use.
    for attempt in 0..1000 {
        std::fs::create_dir_all(b.own(&format!("snapshots/incoming-{id}-1-{attempt}.tmp"))).unwrap();
    }
    a.start(Metcd).reports("Is a directory");
    [a, b, c]
}

#[test]
fn force_new_cluster_during_the_transfer_converts_the_original_files() {
    if !has_etcd("--force-new-cluster after an interrupted transfer") {
        return;
    }
    let root = tempfile::tempdir().unwrap();
    let [mut a, mut b, _c] = interrupted_transfer(root.path());
    kill([&mut a, &mut b]);
    assert!(b.dir.join("member/snap/db").is_dir());
    metcd_setup::datadir::unbound::empty(&b.own("snapshots")).unwrap();
    b.flags.push("--force-new-cluster".to_owned());
    assert_eq!(b.start(Metcd).keys(), "first");
}

#[test]
fn a_revert_during_the_transfer_returns_the_original_files() {
    if !has_etcd("an interrupted transfer") {
        return;
    }
    let root = tempfile::tempdir().unwrap();
    let [mut a, mut b, mut c] = interrupted_transfer(root.path());
    for member in [&mut a, &mut b, &mut c] {
        let done = member.try_revert(&[]);
        assert!(done.text().contains("has its original files"), "{}{}", done.text(), done.stderr);
    }
    a.start(Etcd);
    assert_eq!(b.start(Etcd).keys(), "first second");
}

#[test]
fn a_crash_during_the_transfer_names_the_member_and_both_remedies_work() {
    if !has_etcd("a crash of the converting member") {
        return;
    }
    for returns in [true, false] {
        let root = tempfile::tempdir().unwrap();
        let [mut a, mut b, mut c] = interrupted_transfer(root.path());
        kill([&mut a, &mut b]);
        metcd_setup::datadir::unbound::empty(&b.own("snapshots")).unwrap();
        b.start(Metcd).reports(&format!("(a) at {} has not finished", a.peer_url));
        if returns {
            a.start(Metcd);
        } else {
            b.revert(&[]).start(Metcd);
            c.revert(&[]).start(Metcd);
        }
        assert_eq!(b.keys(), "first second");
    }
}

#[test]
fn a_majority_outvotes_a_corrupted_member_that_no_alarm_names() {
    if !has_etcd("a corrupted member") {
        return;
    }
    let root = tempfile::tempdir().unwrap();
    let mut members = three_by_id(root.path());
    members[0].put("intact");
    for member in &mut members {
        member.range();
        // Saves the database.
        member.call("maintenance/defragment", json!({}));
    }
    kill_with_a_write_in_flight(&mut members, 0);
    let [mut corrupted, mut b, mut c] = members;
    let path = corrupted.dir.join("member/snap/db");
    let mut bytes = std::fs::read(&path).unwrap();
    while let Some(at) = bytes.windows(6).position(|window| window == b"intact") {
        bytes[at..at + 6].copy_from_slice(b"broken");
    }
    std::fs::write(path, bytes).unwrap();
    corrupted.start(Metcd);
    b.start(Metcd).reports("have different content");
    c.start(Metcd);
    assert_eq!([corrupted.keys(), b.keys(), c.keys()], ["first intact"; 3]);
}

#[test]
fn a_copy_at_another_address_does_not_take_the_place_of_its_original() {
    if !has_etcd("a rehearsal on a copy") {
        return;
    }
    let root = tempfile::tempdir().unwrap();
    let [mut a, mut b, mut c] = three(root.path(), Etcd);
    // Another name of the original is no copy.
    let update = json!({"ID": c.id(), "peerURLs": [c.peer_url.replace("127.0.0.1", "localhost")]});
    c.call("cluster/member/update", update);
    c.put("first");
    c.kill();
    let [mut plain, mut forced] = ["plain", "forced"].map(|name| Member::new(root.path(), name));
    copy(&c.dir, &plain.dir);
    copy(&c.dir, &forced.dir);
    plain.start(Metcd).reports("can be a copy");
    forced.flags.push("--force-new-cluster".to_owned());
    forced.start(Metcd).put("rehearsal");
    assert_eq!(forced.members()[0]["peerURLs"], json!([forced.peer_url]));

    kill([&mut a, &mut b]);
    a.start(Metcd).reports("waits for a majority");
    b.start(Metcd).put("second");
    assert_eq!(c.start(Metcd).keys(), "first second");
    assert!(plain.is_owned_by_etcd());
}

#[test]
fn a_copy_with_the_url_of_its_running_original_does_not_join() {
    if !has_etcd("a rehearsal with unchanged flags") {
        return;
    }
    let root = tempfile::tempdir().unwrap();
    let [mut a, mut b, mut c] = three(root.path(), Etcd);
    let mut twin = Member::new(root.path(), "twin");
    c.kill();
    copy(&c.dir, &twin.dir);
    c.start(Etcd).put("first");
    twin.flags.retain(|flag| !flag.starts_with("--initial-advertise-peer-urls"));
    twin.flags.push(format!("--initial-advertise-peer-urls={}", c.peer_url));
    twin.start(Metcd).reports("can be a copy");

    kill([&mut a, &mut b, &mut c]);
    a.start(Metcd);
    b.start(Metcd).put("second");
    assert_eq!(c.start(Metcd).keys(), "first second");
    assert!(twin.is_owned_by_etcd());
}

#[test]
fn a_copy_detects_an_original_that_starts_later() {
    if !has_etcd("a rehearsal that starts before its original") {
        return;
    }
    let root = tempfile::tempdir().unwrap();
    let [_a, _b, mut c] = three(root.path(), Etcd);
    let mut twin = Member::new(root.path(), "twin");
    c.kill();
    copy(&c.dir, &twin.dir);
    twin.flags.retain(|flag| !flag.starts_with("--initial-advertise-peer-urls"));
    twin.flags.push(format!("--initial-advertise-peer-urls={}", c.peer_url));
    twin.start(Metcd).reports("etcd is running at");
    c.start(Etcd);
    twin.reports("can be a copy");
}

#[test]
fn check_and_start_accept_the_databases_on_which_etcd_runs() {
    if !has_etcd("the conversion of unusual databases") {
        return;
    }
    let root = tempfile::tempdir().unwrap();
    let shell = |script: &str| {
        succeeds(program("sh").args(["-ec", script]).current_dir(root.path()));
    };
    let mut a = Member::new(root.path(), "a");
    a.start(Etcd).put("first");
    a.kill();
    shell("mv a original");
    // The first size is that of a snapshot on which etcd has run.
    for (change, report) in [
        ("printf %32s >> db", "\npause "),
        ("printf x >> db", "\npause "),
        ("rm -r ../snap", "only from the log"),
        (": > db", "only from the log"),
    ] {
        shell(&format!("rm -rf a; cp -a original a; cd a/member/snap; {change}"));
        a.check(0, report);
        assert_eq!(a.start(Metcd).keys(), "first", "{change}");
        a.kill();
    }

    // A revert of an unfinished conversion can return the original files.
    a.start(Metcd).put("second");
    until("the conversion is complete", || {
        !metcd_setup::datadir::etcd::is_converting(&a.own(""))
    });
    a.kill();

    // The keys of a revert are in no entry.
    shell("cp -a a converted");
    a.revert(&[]);
    shell(": > a/member/snap/db");
    a.check(1, "the log does not have all writes");
    a.start(Metcd).exits("the log does not have all writes");

    shell("rm -r a; mv converted a; mv a/member/snap/db a/member/snap/metcd; cp -a original/member a; cp -a a both");
    a.check(1, "contains a member of metcd");
    a.start(Metcd).exits("contains a member of metcd");
    shell("mkdir away; mv a/member/snap/db a/member/wal away");
    assert_eq!(a.start(Metcd).keys(), "first second");
    a.kill();
    shell("rm -r a; mv both a; mv a/member/snap/metcd away");
    assert_eq!(a.start(Metcd).keys(), "first");
}

#[test]
fn uncommitted_writes_pass_the_initial_corruption_check_of_etcd() {
    if !has_etcd("the corruption check after a revert") {
        return;
    }
    let check = if minor_release() < 6 {
        "--experimental-initial-corrupt-check"
    } else {
        "--feature-gates=InitialCorruptCheck=true"
    };
    let root = tempfile::tempdir().unwrap();
    let mut members = three(root.path(), Metcd);
    kill_with_a_write_in_flight(&mut members, 0);
    let [mut a, mut b, mut c] = members;
    b.start(Metcd);
    let lease = c.start(Metcd).call("lease/grant", json!({"TTL": 600}))["ID"].clone();
    c.put("second");
    for line in ["user add root:secret", "user grant-role root root", "auth enable"] {
        ok(&c.url, line);
    }
    // No later entry records that this write is committed.
    let put = json!({"request_put": {"key": encoded("last"), "value": encoded("v"), "lease": lease}});
    c.log_in().call(
        "kv/txn",
        json!({"success": [put, {"request_delete_range": {"key": encoded("first")}}]}),
    );
    let before = c.range()["kvs"].clone();
    kill([&mut b, &mut c]);
    for member in [&mut b, &mut c, &mut a] {
        member.flags.push(check.to_owned());
        member.revert(&[]).start(Etcd);
        until("etcd has passed its check", || {
            assert!(!member.has_exited(), "{}", member.log());
            run(program("curl").args(["-sfm3", &format!("{}/version", member.peer_url)]), b"").code == 0
        });
    }
    for member in [&mut a, &mut b, &mut c] {
        assert_eq!(member.log_in().range()["kvs"], before);
    }
}

#[test]
fn emptied_and_removed_members_follow_advice_with_the_flags_of_etcd() {
    let root = tempfile::tempdir().unwrap();
    let [mut a, _b, mut c] = three(root.path(), Metcd);
    let rejoin = |a: &mut Member, c: &mut Member| {
        let log = c.log();
        let advice = log.lines().last().unwrap();
        assert_contains(advice, &["`etcdctl member add`", "--initial-cluster-state=existing"]);
        assert!(!log.contains("--join"), "{log}");
        std::fs::remove_dir_all(&c.dir).unwrap();
        a.call("cluster/member/add", json!({"peerURLs": [c.peer_url]}));
        c.flags.push("--initial-cluster-state=existing".to_owned());
        c.start(Metcd).put("key");
    };
    // The second ID is random, so its hexadecimal form differs.
    for _ in 0..2 {
        let id = c.id();
        c.put("key");
        c.kill();
        std::fs::remove_dir_all(&c.dir).unwrap();
        c.start(Metcd).exits(&format!("`etcdctl member remove {id:x}`"));
        a.call("cluster/member/remove", json!({"ID": id.to_string()}));
        rejoin(&mut a, &mut c);
    }
    let id = c.id();
    a.call("cluster/member/remove", json!({"ID": id.to_string()}));
    c.exits(&format!("member {id:x} was removed"));
    c.start(Metcd).exits(&format!("member {id:x}, which was removed"));
    rejoin(&mut a, &mut c);
}

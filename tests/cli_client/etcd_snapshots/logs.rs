//! Data directories of etcd whose database lags behind the log.

use std::path::Path;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};

use super::etcd::{Etcd, has_etcd, minor_release, ok};
use super::{add_users, fingerprint, login, path, post, restore, start};
use crate::support::{metcd, run};

/// etcd saves its database only for a deletion, a compaction or, depending on its release, a change of users.
const RARELY_SAVED: [&str; 2] = ["--backend-batch-interval=1h", "--backend-batch-limit=1000000"];

fn status(source: &str) -> Value {
    let done = run(metcd().args(["snapshot", "status", source, "-o", "json"]), b"");
    serde_json::from_slice(&done.stdout).unwrap_or_else(|_| panic!("{}", done.stderr))
}

#[test]
fn restore_of_a_killed_etcd_has_all_acknowledged_writes() {
    if !has_etcd("the directory of a killed etcd") {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let [old, copy, new, moved] = ["etcd", "copy", "new", "moved"].map(|name| path(dir.path(), name));
    let etcd = Etcd::start_with(old.as_ref(), None, &RARELY_SAVED);
    add_users(&etcd.url, &[("root", "first", "root")]);
    let token = login(&etcd.url, "root", "first");
    post(
        &etcd.url,
        "auth/user/changepw",
        &token,
        json!({"name": "root", "password": "second"}),
    );
    let token = login(&etcd.url, "root", "second");
    for key in ["YQ==", "Yg==", "Yw=="] {
        post(&etcd.url, "kv/put", &token, json!({"key": key, "value": key}));
    }
    drop(etcd);

    let database = format!("{old}/member/snap/db");
    std::fs::copy(&database, &copy).unwrap();
    assert_eq!(status(&copy)["keys"], 0);
    for source in [&old, &format!("{old}/member"), &format!("{old}/member/snap"), &database] {
        assert_eq!(status(source)["keys"], 3, "{source}");
    }
    let done = restore(&old, &new, b"");
    assert_eq!((done.code, done.stderr.as_str()), (0, ""));
    let server = start(&new, &[]);
    let token = login(&server.url, "root", "second");
    let found = post(&server.url, "kv/range", &token, json!({"key": "Yw=="}));
    assert_eq!(found[0]["kvs"][0]["mod_revision"], "4");

    // The log is elsewhere, as with --wal-dir.
    std::fs::rename(format!("{old}/member/wal"), &moved).unwrap();
    let done = restore(&old, &path(dir.path(), "other"), b"");
    done.reports(1, &["--wal-dir"]);
    std::os::unix::fs::symlink(&moved, format!("{old}/member/wal")).unwrap();
    assert_eq!(status(&old)["keys"], 3);
}

/// Generates requests on a few keys, leases and roles. Many of them fail.
struct Requests {
    rng: StdRng,
    revision: i64,
    /// All releases of etcd check the permissions of such a transaction alike.
    is_plain: bool,
}

impl Requests {
    fn pick<T: Clone>(&mut self, items: &[T]) -> T {
        items[self.rng.random_range(..items.len())].clone()
    }

    fn key(&mut self) -> String {
        BASE64_STANDARD.encode(self.pick(&["a", "a/1", "a/2", "b", "b/1", "c", "d", "e"]))
    }

    fn span(&mut self) -> Value {
        let ends = [String::new(), String::new(), String::new(), self.key(), "AA==".to_owned()];
        json!({"key": self.key(), "range_end": self.pick(&ends)})
    }

    fn value(&mut self) -> &'static str {
        self.pick(&["", "eA==", "eQ=="])
    }

    fn lease(&mut self) -> i64 {
        self.pick(&[0, 0, 1, 2, -3])
    }

    fn near_revision(&mut self) -> i64 {
        self.revision - self.rng.random_range(-2..12)
    }

    fn put(&mut self) -> Value {
        let (key, value, lease) = (self.key(), self.value(), self.lease());
        match self.rng.random_range(0..8) {
            _ if self.is_plain => json!({"key": key, "value": value}),
            0 => json!({"key": key, "ignore_value": true, "lease": lease}),
            1 => json!({"key": key, "value": value, "ignore_lease": true}),
            kind => json!({"key": key, "value": value, "lease": lease, "prev_kv": kind == 2}),
        }
    }

    fn compare(&mut self) -> Value {
        let targets = [
            ("VALUE", "value", json!(self.value())),
            ("VERSION", "version", json!(self.pick(&[0, 1, 2]))),
            ("CREATE", "create_revision", json!(self.near_revision())),
            ("MOD", "mod_revision", json!(self.near_revision())),
            ("LEASE", "lease", json!(self.lease())),
        ];
        let (mut compare, (target, field, operand)) = (self.span(), self.pick(&targets));
        (compare["target"], compare[field]) = (json!(target), operand);
        // Whether etcd permits a reversed range depends on the shape of its tree of permissions, which the replay does not have.
        let [key, end] = ["key", "range_end"].map(|name| BASE64_STANDARD.decode(compare[name].as_str().unwrap()).unwrap());
        if self.is_plain && end != [0] && end <= key {
            compare["range_end"] = json!("");
        }
        compare["result"] = json!(self.pick(&["EQUAL", "NOT_EQUAL", "GREATER", "LESS"]));
        compare
    }

    fn branch(&mut self, depth: u32) -> Vec<Value> {
        let operation = |_| match self.rng.random_range(0..8) {
            // etcd 3.4 records two deletions if they overlap.
            0 if depth == 0 => json!({"request_delete_range": {"key": self.key()}}),
            1 => json!({"request_range": {"key": self.key(), "revision": self.near_revision()}}),
            2 if depth < 2 && !self.is_plain => json!({"request_txn": self.txn(depth + 1)}),
            _ => json!({"request_put": self.put()}),
        };
        (0..2).map(operation).collect()
    }

    fn txn(&mut self, depth: u32) -> Value {
        json!({"compare": [self.compare()], "success": self.branch(depth), "failure": self.branch(depth)})
    }

    fn write(&mut self, has_plain_txn: bool) -> (&'static str, Value) {
        self.is_plain = false;
        match self.rng.random_range(0..16) {
            0 | 1 => ("lease/grant", json!({"ID": self.lease(), "TTL": self.pick(&[5000, 6000])})),
            2 => ("lease/revoke", json!({"ID": self.lease()})),
            3 => ("kv/deleterange", self.span()),
            4..10 => ("kv/put", self.put()),
            _ => {
                self.is_plain = has_plain_txn;
                ("kv/txn", self.txn(0))
            }
        }
    }

    fn user_change(&mut self) -> (&'static str, Value) {
        let (user, role) = (self.pick(&["alice", "alice", "bob"]), self.pick(&["app", "app", "other"]));
        let mut span = json!({"key": self.key(), "range_end": self.pick(&["", "eg==", "AA=="])});
        match self.rng.random_range(0..12) {
            0 => ("auth/user/add", json!({"name": "bob", "options": {"no_password": true}})),
            1 => ("auth/user/delete", json!({"name": self.pick(&["bob", "root"])})),
            2 | 3 => ("auth/user/grant", json!({"user": user, "role": role})),
            4 => ("auth/user/revoke", json!({"name": user, "role": "other"})),
            5 => ("auth/role/add", json!({"name": role})),
            6 => ("auth/role/delete", json!({"role": "other"})),
            7 => {
                span["role"] = json!(role);
                ("auth/role/revoke", span)
            }
            _ => {
                span["permType"] = json!(self.pick(&["READ", "WRITE", "READWRITE", "READWRITE"]));
                ("auth/role/grant", json!({"name": role, "perm": span}))
            }
        }
    }
}

/// Sends seeded requests. Returns the number of those that failed.
fn send_requests(url: &str, requests: &mut Requests, count: u32) -> usize {
    let tokens = [login(url, "root", "root"), login(url, "alice", "alice")];
    let responses = (0..count).map(|step| {
        let is_root = requests.rng.random_bool(0.6);
        let alarm = |action| ("maintenance/alarm", json!({"action": action, "memberID": 1, "alarm": "NOSPACE"}));
        let (is_root, (route, request)) = match step {
            10 => (true, ("kv/compaction", json!({"revision": requests.near_revision().min(9)}))),
            40 => (true, alarm("ACTIVATE")),
            // During the alarm, the releases disagree on permissions and on nested transactions.
            41..50 => (true, requests.write(true)),
            50 => (true, alarm("DEACTIVATE")),
            _ if step % 6 == 0 => (is_root, requests.user_change()),
            _ => (is_root, requests.write(!is_root)),
        };
        let response = post(url, route, &tokens[usize::from(!is_root)], request).remove(0);
        if let Some(revision) = response["header"]["revision"].as_str() {
            requests.revision = revision.parse().unwrap();
        }
        response
    });
    responses.filter(|response| response.get("header").is_none()).count()
}

/// `SEEDS=50` runs a longer test.
#[test]
fn replay_of_the_log_produces_the_database_of_etcd() {
    if !has_etcd("the replay of etcd's log") {
        return;
    }
    for seed in 0..std::env::var("SEEDS").map_or(1, |seeds| seeds.parse().unwrap()) {
        let dir = tempfile::tempdir().unwrap();
        let [data_dir, early, late] = ["etcd", "early", "late"].map(|name| path(dir.path(), name));
        let database = Path::new(&data_dir).join("member/snap/db");
        let mut requests = Requests {
            rng: StdRng::seed_from_u64(seed),
            revision: 1,
            is_plain: false,
        };
        let etcd = Etcd::start(data_dir.as_ref(), None);
        ok(&etcd.url, "role add app");
        ok(&etcd.url, "role grant-permission app readwrite a c");
        add_users(&etcd.url, &[("root", "root", "root"), ("alice", "alice", "app")]);
        send_requests(&etcd.url, &mut requests, 40);
        etcd.stop();
        std::fs::copy(&database, &early).unwrap();

        let etcd = Etcd::start(data_dir.as_ref(), None);
        let failed = send_requests(&etcd.url, &mut requests, 300);
        assert!((30..240).contains(&failed), "seed {seed}: {failed} requests failed");
        ok(&etcd.url, "--user=root:root auth disable");
        ok(&etcd.url, "put last value");
        etcd.stop();
        std::fs::rename(&database, &late).unwrap();
        std::fs::copy(&early, &database).unwrap();

        let content = |source: &str| {
            let mut status = status(source);
            status["bytes"].take();
            (status, fingerprint(source))
        };
        assert_ne!(content(&early), content(&late), "seed {seed}");
        assert_eq!(content(&data_dir), content(&late), "seed {seed}");
    }
}

#[test]
fn replay_does_not_guess_results_during_an_alarm() {
    if !has_etcd("the replay during an alarm") {
        return;
    }
    let nested = json!({"success": [{"request_txn": {"success": [{"request_put": {"key": "Yg=="}}]}}]});
    let skips_permissions = minor_release() < 6;
    for (user, route, request, is_unknown) in [
        ("root", "kv/txn", nested, true),
        ("alice", "kv/deleterange", json!({"key": "YQ=="}), skips_permissions),
        ("alice", "lease/revoke", json!({"ID": 1}), skips_permissions),
        ("alice", "auth/role/add", json!({"name": "new"}), skips_permissions),
        ("alice", "kv/deleterange", json!({"key": "Yg=="}), false),
        ("root", "kv/deleterange", json!({"key": "YQ=="}), false),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let [data_dir, early, new] = ["etcd", "early", "new"].map(|name| path(dir.path(), name));
        let etcd = Etcd::start(data_dir.as_ref(), None);
        post(&etcd.url, "lease/grant", "", json!({"ID": 1, "TTL": 5000}));
        ok(&etcd.url, "put a 1 --lease=1");
        ok(&etcd.url, "role add app");
        ok(&etcd.url, &format!("snapshot save {early}"));
        add_users(&etcd.url, &[("root", "root", "root"), ("alice", "alice", "app")]);
        let [root, caller] = ["root", user].map(|name| login(&etcd.url, name, name));
        post(
            &etcd.url,
            "maintenance/alarm",
            &root,
            json!({"action": "ACTIVATE", "memberID": 1, "alarm": "NOSPACE"}),
        );
        post(&etcd.url, route, &caller, request);
        etcd.stop();
        std::fs::copy(early, format!("{data_dir}/member/snap/db")).unwrap();

        let check = run(metcd().args(["etcd", "check", "--data-dir", &data_dir]), b"");
        for done in [restore(&data_dir, &new, b""), check] {
            let text = done.text() + &done.stderr;
            assert_eq!(
                (done.code, text.contains("only some releases")),
                (i32::from(is_unknown), is_unknown),
                "{user} {route}: {text}"
            );
        }
    }
}

#[test]
fn replay_does_not_guess_the_permission_for_a_reversed_range() {
    if !has_etcd("the replay of a reversed range") {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let [data_dir, early, new] = ["etcd", "early", "new"].map(|name| path(dir.path(), name));
    let etcd = Etcd::start(data_dir.as_ref(), None);
    ok(&etcd.url, "put a 1");
    ok(&etcd.url, "role add app");
    ok(&etcd.url, "role grant-permission app readwrite b z");
    ok(&etcd.url, &format!("snapshot save {early}"));
    add_users(&etcd.url, &[("root", "root", "root"), ("alice", "alice", "app")]);
    // Compares the keys from `c` to `a`, and puts `c`.
    let txn = json!({"compare": [{"key": "Yw==", "range_end": "YQ==", "version": 0}], "success": [{"request_put": {"key": "Yw=="}}]});
    post(&etcd.url, "kv/txn", &login(&etcd.url, "alice", "alice"), txn);
    etcd.stop();
    std::fs::copy(early, format!("{data_dir}/member/snap/db")).unwrap();
    let done = restore(&data_dir, &new, b"");
    done.reports(1, &["only some releases"]);
}

//! `metcd etcd check` beside a running etcd.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde_json::json;

use super::etcd::{Etcd, has_etcd, ok};
use super::{path, post};
use crate::support::{Done, metcd, nowhere, run};

fn check(data_dir: &str, flags: &[&str]) -> Done {
    run(metcd().args(["etcd", "check", "--data-dir", data_dir]).args(flags), b"")
}

fn entries(directory: &str) -> Vec<std::ffi::OsString> {
    std::fs::read_dir(directory)
        .unwrap()
        .map(|entry| entry.unwrap().file_name())
        .collect()
}

#[test]
fn check_reports_all_problems_of_a_running_etcd_and_changes_nothing() {
    if !has_etcd("metcd etcd check") {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let [data_dir, wal_dir, missing] = ["etcd", "wal", "missing"].map(|name| path(dir.path(), name));
    let wal = format!("--wal-dir={wal_dir}");
    // The members are then in a snapshot file, and no longer in the part of the log that etcd reads.
    let etcd = Etcd::start_with(data_dir.as_ref(), None, &[&wal, "--snapshot-count=10", "--backend-batch-limit=1"]);
    let put = |key: &str, bytes: usize| {
        let request = json!({"key": BASE64_STANDARD.encode(key), "value": BASE64_STANDARD.encode(vec![7; bytes])});
        post(&etcd.url, "kv/put", "", request);
    };
    ok(&etcd.url, &format!("member add new --learner --peer-urls={}", nowhere()));
    (0..30).for_each(|number| put(&format!("key-{number:02}"), 100_000));

    let done = check(
        &data_dir,
        &[
            &wal,
            "--auto-tls",
            "--listen-client-urls=https://127.0.0.1:1",
            "--advertise-client-urls=https://a:1",
        ],
    );
    assert_eq!((done.code, done.stderr.as_str()), (0, ""), "{}", done.text());
    for expected in [
        "(default)",
        "(never started, learner)",
        "30 versions of keys, 2.9 MiB",
        "\ndisk ",
        "\npause ",
        "\nok: ",
    ] {
        assert!(done.text().contains(expected), "{expected}: {}", done.text());
    }
    assert_eq!(entries(&data_dir), ["member"]);

    for (flags, code, expected) in [
        (&[][..], 1, "has no log of etcd"),
        (&[&wal, "--quota-backend-bytes=2000000"], 0, "fills the quota"),
        (&[&wal, "--data-dir", &missing], 0, "has no data of etcd"),
    ] {
        let done = check(&data_dir, flags);
        assert!(done.code == code && done.text().contains(expected), "{flags:?}: {}", done.text());
    }
    assert!(!Path::new(&missing).exists());

    for key in ["\u{1b}".repeat(4097), "b".repeat(5000), "b".repeat(5000), "c".repeat(4096)] {
        put(&key, 1);
    }
    let certificate = [format!("--cert-file={missing}"), format!("--key-file={missing}")];
    let urls = ["--listen-client-urls=https://127.0.0.1:1", "--advertise-client-urls=https://a:1"];
    let is_done = AtomicBool::new(false);
    let done = std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                put("busy", 1000);
            }
        });
        let done = check(&data_dir, &[&wal, &certificate[0], &certificate[1], urls[0], urls[1]]);
        is_done.store(true, Ordering::Relaxed);
        done
    });
    let text = done.text();
    assert!(done.code == 1 && done.stderr.contains("3 problems"), "{text}{}", done.stderr);
    for expected in [&missing, "has 4097 bytes", "has 5000 bytes"] {
        assert!(text.contains(expected) && !text.contains('\u{1b}'), "{expected}: {text}");
    }
}

//! `metcd etcd check` beside a running etcd.

use std::collections::BTreeMap;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use metcd_harness::assert_contains;
use metcd_storage::snapshot::etcd::bbolt::{Database, PAGE_BYTES, Writer};
use serde_json::json;

use super::etcd::{Etcd, has_etcd, ok};
use super::{path, post};
use crate::support::{Done, Server, metcd, nowhere, run, succeeds};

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
    assert_contains(
        &done.text(),
        &[
            "(default)",
            "(never started, learner)",
            "30 versions of keys, 2.9 MiB",
            "\ndisk ",
            "\npause ",
            "\nok: ",
        ],
    );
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

#[test]
fn check_replays_the_log_while_etcd_saves_its_database() {
    if !has_etcd("metcd etcd check under load") {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let data_dir = path(dir.path(), "etcd");
    let etcd = Etcd::start_with(data_dir.as_ref(), None, &["--backend-batch-interval=1h"]);
    post(
        &etcd.url,
        "kv/put",
        "",
        json!({"key": "YQ==", "value": BASE64_STANDARD.encode(vec![7; 400_000])}),
    );
    for _ in 0..80 {
        post(&etcd.url, "kv/put", "", json!({"key": "YQ==", "ignore_value": true}));
    }
    post(&etcd.url, "maintenance/defragment", "", json!({}));
    post(&etcd.url, "kv/put", "", json!({"key": BASE64_STANDARD.encode("k".repeat(5000))}));
    drop(etcd);

    // Empty transactions leave the long key in the log. They change only the number and the checksum in the meta pages.
    let file = std::fs::File::options()
        .read(true)
        .write(true)
        .open(format!("{data_dir}/member/snap/db"))
        .unwrap();
    let number = |page: &[u8; 80]| u64::from_le_bytes(page[64..72].try_into().unwrap());
    let mut pages = [[0; 80]; 2];
    file.read_exact_at(&mut pages[0], 0).unwrap();
    let page_bytes = u64::from(u32::from_le_bytes(pages[0][24..28].try_into().unwrap()));
    file.read_exact_at(&mut pages[1], page_bytes).unwrap();
    let mut page = pages.into_iter().max_by_key(number).unwrap();
    let done = std::thread::scope(|scope| {
        let command = scope.spawn(|| check(&data_dir, &[]));
        let begun = std::time::Instant::now();
        while !command.is_finished() {
            let next = number(&page) + 1;
            page[64..72].copy_from_slice(&next.to_le_bytes());
            let fnv = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
            let checksum = page[16..72].iter().fold(0xcbf2_9ce4_8422_2325, fnv);
            page[72..].copy_from_slice(&checksum.to_le_bytes());
            file.write_all_at(&page, next % 2 * page_bytes).unwrap();
            // The interval grows until one step of the check fits into it, also on a slow machine.
            std::thread::park_timeout(begun.elapsed() / 30);
        }
        command.join().unwrap()
    });
    assert_eq!(done.code, 1, "{}", done.text());
    assert!(done.text().contains("has 5000 bytes"), "{}", done.text());
}

/// Sets records, each with its bucket, in the database of a stopped etcd without users or leases.
fn edit_database(data_dir: &str, changes: &[(&str, &str, &str)]) {
    let file = Path::new(data_dir).join("member/snap/db");
    let database = Database::open(Arc::new(std::fs::read(&file).unwrap())).unwrap();
    let mut writer = Writer::new(PAGE_BYTES);
    for bucket in ["cluster", "key", "members", "meta"] {
        let mut records = BTreeMap::new();
        let mut cursor = database.bucket(bucket).unwrap().unwrap();
        while let Some((key, value)) = cursor.next_record().unwrap() {
            records.insert(key.to_vec(), value.to_vec());
        }
        for (_, key, value) in changes.iter().filter(|change| change.0 == bucket) {
            records.insert(key.as_bytes().to_vec(), value.as_bytes().to_vec());
        }
        records.iter().for_each(|(key, value)| writer.put(key, value));
        writer.end_bucket(bucket);
    }
    std::fs::write(file, [writer.finish().meta_pages(), writer.take_pages()].concat()).unwrap();
}

#[test]
fn check_runs_the_import_without_leaving_files() {
    if !has_etcd("the import of metcd etcd check") {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let [data_dir, scratch] = ["etcd", "scratch"].map(|name| path(dir.path(), name));
    let etcd = Etcd::start_with(data_dir.as_ref(), None, &["--snapshot-count=1"]);
    ok(&etcd.url, "put key 1");
    ok(&etcd.url, "put key 2");
    // These keys exceed the memory of the sorter.
    for batch in 0..9 {
        let put = |number| json!({"request_put": {"key": BASE64_STANDARD.encode(format!("{batch}{number:4000}"))}});
        post(&etcd.url, "kv/txn", "", json!({"success": Vec::from_iter((0..128).map(put))}));
    }
    let check = || {
        run(
            metcd().args(["etcd", "check", "--data-dir", &data_dir]).env("TMPDIR", &scratch),
            b"",
        )
    };
    let done = check();
    assert!(done.code == 0 && done.text().contains("set TMPDIR"), "{}", done.text());
    std::fs::create_dir(&scratch).unwrap();
    let done = check();
    assert!(done.code == 0 && !done.text().contains("the import"), "{}", done.text());
    assert_eq!((entries(&scratch).len(), entries(&data_dir).len()), (0, 1));
    etcd.stop();

    edit_database(&data_dir, &[("key", "\0\0\0\0\0\0\0\x02_\0\0\0\0\0\0\0\0", "")]);
    let done = check();
    assert!(done.code == 1 && done.text().contains("does not follow"), "{}", done.text());
    std::fs::remove_file(format!("{data_dir}/member/snap/db")).unwrap();
    let done = check();
    assert!(done.code == 1 && done.text().contains("db is missing or empty"), "{}", done.text());
}

#[test]
fn voters_come_from_the_source_that_the_release_of_etcd_uses() {
    if !has_etcd("outdated member records") {
        return;
    }
    for flag in ["--snapshot-count=10000", "--snapshot-count=1"] {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = path(dir.path(), "etcd");
        let etcd = Etcd::start_with(data_dir.as_ref(), None, &[flag]);
        let list = ok(&etcd.url, "member list");
        let id = list.split(',').next().unwrap();
        ok(&etcd.url, "put key value");
        etcd.stop();
        let of_raft = format!("members  {id} (default)\n");
        let of_database = format!("members  1 (dead), {id} (default, learner)\n");
        for (release, expected) in [("3.5.0", &of_raft), ("3.6.0", &of_raft), ("3.7.0", &of_database)] {
            let changes = [
                ("cluster", "clusterVersion", release),
                ("meta", "storageVersion", "3.6.0"),
                ("members", id, r#"{"name": "default", "isLearner": true}"#),
                ("members", "1", r#"{"name": "dead"}"#),
            ];
            edit_database(&data_dir, &changes);
            let text = check(&data_dir, &[]).text();
            assert!(
                text.contains(expected) && text.contains("lists the voters [1]"),
                "{release} {flag}: {text}"
            );
        }
    }
}

#[test]
fn the_advised_deletion_and_compaction_make_the_data_convertible() {
    if !has_etcd("the remedies of metcd etcd check") {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let data_dir = path(dir.path(), "etcd");
    let etcd = Etcd::start_with(data_dir.as_ref(), None, &["--backend-batch-limit=1"]);
    let report = || check(&data_dir, &["--quota-backend-bytes=2000000"]);
    let large = json!({"key": BASE64_STANDARD.encode("kept"), "value": BASE64_STANDARD.encode(vec![7; 700_000])});
    for _ in 0..3 {
        post(&etcd.url, "kv/put", "", large.clone());
    }
    assert!(report().text().contains("compact the history, or raise"));
    ok(&etcd.url, "compact 4 --physical");
    assert!(!report().text().contains("fills the quota"));

    let long = "k".repeat(5000);
    ok(&etcd.url, &format!("put {long} 1"));
    assert_contains(
        &report().text(),
        &["delete the key in etcd, write another key, compact the history"],
    );
    for line in [&format!("del {long}"), "put another 1", "compact 7 --physical"] {
        ok(&etcd.url, line);
    }
    assert_eq!(report().code, 0);
    etcd.stop();
    let restored = path(dir.path(), "restored");
    succeeds(metcd().args(["snapshot", "restore", &data_dir, "--data-dir", &restored]));
    let server = Server::spawn(&["--data-dir", &restored]);
    server.ready();
    server.ok(&["put", "new", "1"]);
    assert_eq!(server.ok(&["ls"]), "another\nkept\nnew\n");
}

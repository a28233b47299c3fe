//! System call tests. A complete fdatasync of the log must lie between receiving a PUT and sending its response. The submodules check that
//! a failed sync is fatal (`failing_sync`), that directory entries are durable (`durable_names`), and that startup and recovery can be
//! killed at any point (`killed_start`, `killed_recovery`). `exchange` simulates file systems that cannot exchange two names.
//!
//! The tests need strace and permission to trace. Otherwise they fail with instructions.

#![allow(clippy::print_stdout, reason = "prints the observed calls")]
#![allow(clippy::disallowed_methods, reason = "polls with a deadline, without an async runtime")]

use std::collections::BTreeMap;
use std::path::Path;

mod durable_names;
mod exchange;
mod failing_sync;
mod gradual_snapshots;
mod kill_points;
mod killed_recovery;
mod killed_start;
mod traced;

use traced::{Call, Line, Place, calls, parse};

const CALLS: &str = "trace=fsync,fdatasync,read,readv,recvfrom,recvmsg,write,writev,sendto,sendmsg";

/// Checks that a sync of a file under `wal` started after the request was read and succeeded before the response was written.
fn synced_between(trace: &str, wal: &Path, request: &str, response: &str) -> Result<String, String> {
    let wal = wal.display().to_string();
    let is_sync = |call: &str| (call.starts_with("fdatasync(") || call.starts_with("fsync(")) && call.contains(&wal);
    let mut lines = trace.lines().filter_map(parse);
    let was_read = lines.any(|(_, line)| match line {
        Line::Whole(call) => call.contains(request) && !call.starts_with("write"),
        // strace prints the data when the call returns.
        Line::Ends(call) => call.contains(request),
        Line::Begins(_) => false,
    });
    if !was_read {
        return Err(format!("{request:?} was never read"));
    }
    let mut begun: BTreeMap<&str, &str> = BTreeMap::new();
    let mut synced = None;
    for (thread, line) in lines {
        match line {
            Line::Whole(call) if is_sync(call) && call.ends_with("= 0") => synced = Some(call.to_owned()),
            Line::Begins(call) if is_sync(call) => drop(begun.insert(thread, call)),
            Line::Ends(call) => {
                if let Some(sync) = begun.remove(thread)
                    && call.ends_with("= 0")
                {
                    synced = Some(sync.to_owned());
                }
            }
            Line::Whole(call) | Line::Begins(call) if call.contains(response) => {
                return synced.ok_or_else(|| format!("{response:?} was sent before a log sync completed"));
            }
            Line::Whole(_) | Line::Begins(_) => {}
        }
    }
    Err(format!("{response:?} was never written"))
}

fn check_sync_before_response(engine: &str) {
    let place = Place::new();
    let traced = place.start(&["--wal", engine], &["-e".to_owned(), CALLS.to_owned()]);
    let wal = place.data().join("wal");
    for number in 0..5 {
        let line = format!("PUT /traced-{number}");
        let response = traced.request(&line, "").unwrap();
        assert!(response.starts_with("HTTP/1.1 201"), "{response}");
        let trace = place.trace();
        // The trace contains this response, because the client has read it.
        match synced_between(&trace, &wal, &line, "HTTP/1.1 201") {
            Ok(sync) => println!("{engine}: {line}: {sync}"),
            Err(fault) => panic!("{engine}: {fault}\n{}", trace.lines().rev().take(60).collect::<Vec<_>>().join("\n")),
        }
    }
}

#[test]
fn sled_syncs_between_request_and_response() {
    check_sync_before_response("sled");
}

#[test]
fn sled_journal_uses_direct_io_if_supported() {
    let place = Place::new();
    let halves = ["journal-0", "journal-1"].map(|name| place.data().join("wal").join(name));
    let mut strace = vec!["-e".to_owned(), "trace=openat".to_owned()];
    strace.extend(halves.iter().flat_map(|half| ["-P".to_owned(), half.display().to_string()]));
    drop(place.start(&["--wal", "sled"], &strace));
    let trace = place.trace();
    for half in &halves {
        let opened: Vec<Call> = calls(&trace)
            .into_iter()
            .filter(|call| call.paths().contains(&half.as_path()))
            .collect();
        let written = opened
            .iter()
            .rfind(|call| call.text.contains("O_RDWR"))
            .expect("the journal is opened for writing");
        let is_refused = opened
            .iter()
            .any(|call| call.text.contains("O_DIRECT") && call.text.contains("EINVAL"));
        assert!(written.text.contains("O_DIRECT") || is_refused, "{trace}");
    }
}

#[test]
fn raft_engine_syncs_between_request_and_response() {
    check_sync_before_response("raft-engine");
}

#[cfg(feature = "rocksdb")]
#[test]
fn rocksdb_syncs_between_request_and_response() {
    check_sync_before_response("rocksdb");
}

#[test]
fn checker_detects_a_missing_or_late_sync() {
    let wal = Path::new("/d/wal");
    let read = "7 recvfrom(9<socket:[1]>, \"PUT /k HTTP/1.1\", 8192) = 20\n";
    let response = "7 writev(9<socket:[1]>, [{iov_base=\"HTTP/1.1 201 Created\"}], 1) = 50\n";
    let sync = "8 fdatasync(5</d/wal/journal-0>) = 0\n";
    let between = |parts: &[&str]| synced_between(&parts.concat(), wal, "PUT /k", "HTTP/1.1 201").is_ok();
    assert!(between(&[read, sync, response]));
    assert!(!between(&[sync, read, response]), "a sync before the request");
    assert!(!between(&[read, response, sync]), "too late");
    assert!(!between(&[read, "8 fdatasync(5</d/store/db>) = 0\n", response]), "another file");
    assert!(
        !between(&[read, "8 fdatasync(5</d/wal/journal-0>) = -1 EIO\n", response]),
        "a sync that failed"
    );
    let (begins, ends) = ("8 fdatasync(5</d/wal/x> <unfinished ...>\n", "8 <... fdatasync resumed>) = 0\n");
    assert!(between(&[read, begins, ends, response]));
    assert!(!between(&[begins, read, ends, response]), "started before the request");
    assert!(!between(&[read, begins, response, ends]), "completed after the response");
}

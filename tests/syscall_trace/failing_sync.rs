//! Rule 5 with the real engines. strace injects EIO into syncs.
//!
//! After a failed sync, the process must exit with an error status and message. It must not acknowledge the affected write or retry the
//! sync. All previously acknowledged writes must exist after a restart.

use std::path::{Path, PathBuf};

use metcd_harness::noise;

use super::traced::{Call, Place, Traced, calls, wait_for};

const SYNCS: [&str; 4] = ["fsync", "fdatasync", "sync_file_range", "msync"];

/// Which syncs fail.
struct Fault<'a> {
    /// Comma-separated system call names.
    calls: &'a str,
    /// Paths relative to the data directory. Only calls on these files are traced and counted.
    files: Vec<String>,
    /// Number of each thread's first failing call, starting at 1. All later calls also fail.
    from: u32,
}

impl Fault<'_> {
    fn of_fdatasync(names: &[&str], from: u32) -> Self {
        Fault {
            calls: "fdatasync",
            files: files(names),
            from,
        }
    }

    fn options(&self, data: &Path) -> Vec<String> {
        let mut options = vec!["-e".to_owned(), format!("trace={}", SYNCS.join(","))];
        for file in &self.files {
            options.extend(["-P".to_owned(), data.join(file).display().to_string()]);
        }
        options.extend(["-e".to_owned(), format!("inject={}:error=EIO:when={}+", self.calls, self.from)]);
        options
    }
}

fn all_syncs() -> String {
    SYNCS.join(",")
}

fn files(names: &[&str]) -> Vec<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

/// Returns all file names that RocksDB can choose in these tests.
#[cfg(feature = "rocksdb")]
fn numbered(dir: &str, extension: &str) -> Vec<String> {
    (1..=60).map(|number| format!("{dir}/{number:06}.{extension}")).collect()
}

fn has_failed(place: &Place) -> bool {
    place.trace().contains("(INJECTED)")
}

/// Writes keys until a put fails or `enough` returns true. Returns the number of acknowledged puts.
fn put_until(traced: &Traced<'_>, value: &str, mut enough: impl FnMut() -> bool) -> usize {
    for number in 0..5_000 {
        let response = traced.request(&format!("PUT /k{number}?timeout=60s"), value);
        if !response.is_some_and(|response| response.starts_with("HTTP/1.1 2")) {
            return number;
        }
        if enough() {
            return number + 1;
        }
    }
    panic!("no sync fails");
}

/// Asserts that the first failed sync was not retried, and returns its file.
fn failed_once(place: &Place) -> PathBuf {
    let trace = place.trace();
    let calls = calls(&trace);
    let is_sync = |call: &&Call| call.is_one_of(&SYNCS);
    let failed = calls.iter().filter(is_sync).find(|call| !call.succeeded()).expect("a sync failed");
    let file = failed.file().expect("a sync has a file argument");
    let later = calls
        .iter()
        .filter(is_sync)
        .find(|call| call.begun > failed.ended && call.file() == Some(file));
    assert!(later.is_none(), "{} and then {}", failed.text, later.map_or("", |call| &call.text));
    file.to_owned()
}

fn assert_exit_message(traced: &mut Traced<'_>, place: &Place, named: &str) {
    let status = traced.ended();
    assert!(!status.success(), "{status}");
    let reported = place.said();
    assert!(reported.contains(named), "{reported}");
}

/// Restarts without faults and checks that all acknowledged keys exist.
fn holds(place: &Place, serve: &[&str], acknowledged: usize, value: &str) {
    let traced = place.start(serve, &["-e".to_owned(), "trace=none".to_owned()]);
    assert!(acknowledged > 0, "nothing was acknowledged before the fault");
    for number in 0..acknowledged {
        let response = traced.request(&format!("GET /k{number}"), "").expect("a response");
        assert!(
            response.starts_with("HTTP/1.1 200") && response.ends_with(value),
            "key {number} of {acknowledged}: {response}"
        );
    }
}

/// Fails a log sync for which a client is waiting. The error message must contain `named`.
fn check_failed_log_sync(engine: &str, files: Vec<String>, named: &str) {
    let place = Place::new();
    let fault = Fault {
        calls: &all_syncs(),
        files,
        // Startup needs fewer syncs.
        from: 20,
    };
    let serve = ["--wal", engine];
    let mut traced = place.start(&serve, &fault.options(&place.data()));
    assert!(!has_failed(&place), "a sync failed during startup");
    let acknowledged = put_until(&traced, "v", || {
        assert!(!has_failed(&place), "a put was acknowledged although its sync had failed");
        false
    });
    assert_exit_message(&mut traced, &place, named);
    drop(traced);
    let file = failed_once(&place);
    println!("{engine}: {acknowledged} puts, then EIO for {}", file.display());
    holds(&place, &serve, acknowledged, "v");
}

#[test]
fn rule_5_failed_sync_of_the_sled_journal_is_fatal() {
    check_failed_log_sync("sled", files(&["wal/journal-0", "wal/journal-1"]), "fdatasync");
}

#[test]
fn rule_5_failed_sync_of_raft_engine_is_fatal() {
    let log = files(&["wal/raft-engine/0000000000000001.raftlog"]);
    check_failed_log_sync("raft-engine", log, "fdatasync");
}

#[cfg(feature = "rocksdb")]
#[test]
fn rule_5_failed_sync_of_the_rocksdb_log_is_fatal() {
    check_failed_log_sync("rocksdb", numbered("wal/rocksdb", "log"), "fdatasync");
}

/// Fails a background sync. A put whose own sync succeeded can be acknowledged, but the member must exit even without further writes.
fn check_failed_background_sync(engine: &str, fault: &Fault<'_>, value: &str, named: &str) {
    let place = Place::new();
    let serve = ["--wal", engine];
    let mut traced = place.start(&serve, &fault.options(&place.data()));
    let acknowledged = put_until(&traced, value, || has_failed(&place));
    assert_exit_message(&mut traced, &place, named);
    drop(traced);
    failed_once(&place);
    holds(&place, &serve, acknowledged, value);
}

#[test]
fn rule_5_failed_sync_of_the_durability_record_is_fatal() {
    // The startup syncs the record for the first terms.
    let fault = Fault::of_fdatasync(&["wal/fence"], 5);
    check_failed_background_sync("raft-engine", &fault, "v", "the durability record cannot be written");
}

#[test]
fn rule_5_failed_sync_of_a_sled_checkpoint_is_fatal() {
    let fault = Fault::of_fdatasync(&["wal/sled/db"], 3);
    check_failed_background_sync("sled", &fault, &noise(60_000), "cannot write entries to sled");
}

#[test]
fn rule_5_failed_sync_of_a_segment_is_fatal() {
    let fault = Fault::of_fdatasync(&["wal/segments/0000000000000001"], 1);
    check_failed_background_sync("sled", &fault, &noise(60_000), "cannot write entries to sled");
}

fn fdatasyncs_of(place: &Place, name: &str) -> usize {
    let file = place.data().join(name);
    let trace = place.trace();
    let calls = calls(&trace);
    let of_file = calls
        .iter()
        .filter(|call| call.is_one_of(&["fdatasync"]) && call.file() == Some(&file));
    of_file.count()
}

fn put(traced: &Traced<'_>, number: usize, value: &str) {
    let response = traced.request(&format!("PUT /k{number}?timeout=60s"), value).expect("a response");
    assert!(response.starts_with("HTTP/1.1 2"), "{response}");
}

/// Fails the final sync during shutdown. No acknowledged write is lost, but a later loss could go undetected, so the exit must report it.
fn check_failed_shutdown_sync(place: &Place, serve: &[&str], traced: &mut Traced<'_>, puts: usize, value: &str, named: &str) {
    traced.signal("TERM");
    assert_exit_message(traced, place, named);
    assert!(has_failed(place));
    failed_once(place);
    holds(place, serve, puts, value);
}

#[test]
fn rule_5_shutdown_reports_a_failed_sync_of_the_durability_record() {
    const FROM: u32 = 5;
    let place = Place::new();
    let fault = Fault::of_fdatasync(&["wal/fence"], FROM);
    let serve = ["--wal", "raft-engine"];
    let mut traced = place.start(&serve, &fault.options(&place.data()));
    // The first sync is on the starting thread, which strace counts separately.
    let puts = put_until(&traced, "v", || fdatasyncs_of(&place, "wal/fence") >= FROM as usize);
    // The record of this put is synced at shutdown, or earlier on a slow machine.
    let last = traced.request(&format!("PUT /k{puts}?timeout=60s"), "v");
    let acknowledged = puts + usize::from(last.is_some_and(|response| response.starts_with("HTTP/1.1 2")));
    check_failed_shutdown_sync(
        &place,
        &serve,
        &mut traced,
        acknowledged,
        "v",
        "the durability record cannot be written",
    );
}

/// A checkpoint moves 64 journal blocks to sled. 175 blocks cause two checkpoints and leave the rest for shutdown.
#[test]
fn rule_5_shutdown_reports_a_failed_sync_of_the_sled_file() {
    let place = Place::new();
    // Counts the checkpointer's syncs. The sync at startup runs on another thread.
    let fault = Fault::of_fdatasync(&["wal/sled/db"], 3);
    let serve = ["--wal", "sled"];
    let mut traced = place.start(&serve, &fault.options(&place.data()));
    // Each value fills one block and is small enough to be stored in sled.
    let value = "x".repeat(800);
    let puts = 175;
    for number in 0..puts {
        put(&traced, number, &value);
    }
    // One sync at startup and two checkpoints.
    wait_for("the checkpointer does not begin", || {
        (fdatasyncs_of(&place, "wal/sled/db") >= 3).then_some(())
    });
    assert!(!has_failed(&place), "a sync failed before shutdown");
    check_failed_shutdown_sync(&place, &serve, &mut traced, puts, &value, "cannot write entries to sled");
}

/// Creates a cluster and stops it. The first start loads a snapshot into the second generation of the store, and syncs it.
fn after_the_first_start(serve: &[&str]) -> Place {
    let place = Place::new();
    let mut traced = place.start(serve, &["-e".to_owned(), "trace=none".to_owned()]);
    traced.signal("TERM");
    assert!(traced.ended().success(), "{}", place.said());
    drop(traced);
    place
}

#[cfg(feature = "rocksdb")]
#[test]
fn rule_5_failed_sync_of_the_rocksdb_store_is_fatal() {
    let serve = ["--store", "rocksdb", "--set", "raft.snapshot_entries=20"];
    let place = after_the_first_start(&serve);
    let fault = Fault {
        // RocksDB probes each file with sync_file_range and tolerates its failure.
        calls: "fsync,fdatasync",
        files: numbered("store/rocksdb-2", "sst"),
        // The start can sync one table file.
        from: 2,
    };
    let mut traced = place.start(&serve, &fault.options(&place.data()));
    assert!(!has_failed(&place), "a sync failed during startup");
    let acknowledged = put_until(&traced, "v", || has_failed(&place));
    assert_exit_message(&mut traced, &place, ".sst");
    drop(traced);
    failed_once(&place);
    holds(&place, &serve, acknowledged, "v");
}

/// The sled store is synced only during graceful shutdown. Further syncs when sled is dropped are harmless, because the next start discards
/// a store without the `CLEAN` marker.
#[test]
fn rule_5_failed_sync_of_the_sled_store_is_an_unclean_shutdown() {
    let serve = ["--store", "sled"];
    let place = after_the_first_start(&serve);
    let fault = Fault::of_fdatasync(&["store/sled-2/db"], 1);
    let mut traced = place.start(&serve, &fault.options(&place.data()));
    let mut puts = 0;
    let acknowledged = put_until(&traced, "v", || {
        puts += 1;
        puts == 20
    });
    assert!(!has_failed(&place) && acknowledged == 20, "the store was synced before shutdown");
    traced.signal("TERM");
    assert_exit_message(&mut traced, &place, "store/sled-2/db");
    assert!(has_failed(&place));
    drop(traced);
    assert!(!place.data().join("store/CLEAN").exists());
    holds(&place, &serve, acknowledged, "v");
}

#[test]
fn rule_5_failed_sync_of_the_history_is_fatal() {
    for store in ["sled", "rocksdb"].into_iter().take(1 + usize::from(cfg!(feature = "rocksdb"))) {
        let serve = ["--store", store];
        let place = after_the_first_start(&serve);
        let history = format!("store/{store}-history");
        let fault = Fault {
            calls: "fdatasync",
            files: Vec::from_iter((1..9).map(|number| format!("{history}/{number:016x}"))),
            from: 1,
        };
        let mut traced = place.start(&serve, &fault.options(&place.data()));
        let value = metcd_harness::noise(200_000);
        let acknowledged = put_until(&traced, &value, || has_failed(&place));
        assert_exit_message(&mut traced, &place, &history);
        drop(traced);
        failed_once(&place);
        assert!(!place.data().join("store/CLEAN").exists());
        holds(&place, &serve, acknowledged, &value);
    }
}

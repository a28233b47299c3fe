//! Kills startup before the changes to the files of the log or store. The next start must find all acknowledged writes.

use std::fs;
use std::os::unix::process::ExitStatusExt as _;

use metcd_harness::copy_dir;

use super::kill_points::{KillPoint, TRACE_CHANGES, assert_enough_kills, kill_points, sampled};
use super::traced::{Place, Traced, calls};

const KEYS: usize = 60;

fn holds_all(traced: &Traced<'_>) {
    for number in 0..KEYS {
        let response = traced.request(&format!("GET /k{number}"), "").expect("a response");
        assert!(response.starts_with("HTTP/1.1 200"), "key {number}: {response}");
    }
}

/// For each point: resets the data, kills a start, and checks the next start.
fn kill_at_each(points: &[KillPoint], place: &Place, serve: &[&str], reset: impl Fn(), check: impl Fn(&Traced<'_>)) {
    let mut killed = 0;
    for point in points {
        reset();
        if let Err(ended) = place.try_start(serve, &point.strace_options()) {
            assert_eq!(ended.signal(), Some(9), "at {point:?}: {}", place.said());
            killed += 1;
        }
        let last = calls(&place.trace()).pop().map(|call| call.text);
        let next = place.try_start(serve, &["-e".to_owned(), "trace=none".to_owned()]);
        check(&next.unwrap_or_else(|_| panic!("killed at {point:?}, in {last:?}: {}", place.said())));
    }
    println!("{serve:?}: {killed} starts killed at {} points", points.len());
    assert_enough_kills(killed, points.len());
}

fn survives_a_killed_start(wal: &str, store: &str) {
    let place = Place::new();
    let serve = ["--wal", wal, "--store", store, "--set", "raft.snapshot_entries=25"];
    let none = ["-e".to_owned(), "trace=none".to_owned()];
    let traced = place.start(&serve, &none);
    for number in 0..KEYS {
        let response = traced.request(&format!("PUT /k{number}"), &"v".repeat(number * 10)).unwrap();
        assert!(response.starts_with("HTTP/1.1 201"), "{response}");
    }
    drop(traced);
    let (data, before) = (place.data(), place.data().with_extension("before"));
    // The reserve file is large and is recreated at startup.
    fs::remove_file(data.join("reserve")).unwrap();
    copy_dir(&data, &before);
    let again = || {
        fs::remove_dir_all(&data).unwrap();
        copy_dir(&before, &data);
    };

    let all = place.start(&serve, &[TRACE_CHANGES.to_owned()]);
    let trace = place.trace();
    drop(all);
    let points = kill_points(&trace, &[data.join("wal"), data.join("store")]);
    kill_at_each(&points, &place, &serve, again, holds_all);
}

/// Kills the start that creates the data directory. The next start must restart or resume the initialization and serve.
fn survives_a_killed_first_start(wal: &str, store: &str) {
    let place = Place::new();
    let data = place.data();
    let serve = ["--wal", wal, "--store", store];
    drop(place.start(&serve, &[TRACE_CHANGES.to_owned()]));
    let points = sampled(kill_points(&place.trace(), std::slice::from_ref(&data)));
    let accepts_a_write = |next: &Traced<'_>| assert!(next.request("PUT /k", "v").unwrap().starts_with("HTTP/1.1 201"));
    kill_at_each(&points, &place, &serve, || fs::remove_dir_all(&data).unwrap(), accepts_a_write);
}

#[test]
fn killed_first_start_is_recoverable_with_sled() {
    survives_a_killed_first_start("sled", "sled");
}

#[cfg(feature = "rocksdb")]
#[test]
#[ignore = "release: an optional engine"]
fn killed_first_start_is_recoverable_with_rocksdb() {
    survives_a_killed_first_start("rocksdb", "rocksdb");
}

#[test]
fn killed_start_loses_no_data_with_sled() {
    survives_a_killed_start("sled", "sled");
}

#[test]
#[ignore = "release: an optional engine"]
fn killed_start_loses_no_data_with_raft_engine() {
    survives_a_killed_start("raft-engine", "memory");
}

#[cfg(feature = "rocksdb")]
#[test]
#[ignore = "release: an optional engine"]
fn killed_start_loses_no_data_with_rocksdb() {
    survives_a_killed_start("rocksdb", "rocksdb");
}

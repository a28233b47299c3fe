//! Kills startup before each change to the files of the log or store. The next start must find all acknowledged writes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;

use super::traced::{Place, Traced, calls, parse};

/// System calls that change a file or directory.
pub const CHANGES: &str =
    "write,writev,pwrite64,pwritev,pwritev2,ftruncate,fallocate,rename,renameat,renameat2,unlink,unlinkat,rmdir,mkdir,mkdirat";
const KEYS: usize = 60;

pub fn copy(from: &Path, to: &Path) {
    fs::create_dir(to).unwrap();
    copy_content(from, to);
}

pub fn copy_content(from: &Path, to: &Path) {
    for entry in fs::read_dir(from).unwrap() {
        let (from, to) = (entry.as_ref().unwrap().path(), to.join(entry.unwrap().file_name()));
        match from.is_dir() {
            true => copy(&from, &to),
            false => drop(fs::copy(&from, &to).unwrap()),
        }
    }
}

/// Returns the per-thread ordinal of each change under `dirs`, which strace uses for injection.
fn moments(trace: &str, dirs: &[std::path::PathBuf]) -> BTreeSet<usize> {
    let mut made: BTreeMap<&str, usize> = BTreeMap::new();
    let mut moments = BTreeSet::new();
    let begins = trace.lines().filter_map(parse).filter_map(|(thread, line)| match line {
        super::traced::Line::Whole(call) | super::traced::Line::Begins(call) => Some((thread, call)),
        super::traced::Line::Ends(_) => None,
    });
    for (thread, call) in begins {
        let name = call.split_once('(').map_or("", |(name, _)| name);
        if !CHANGES.split(',').any(|change| change == name) {
            continue;
        }
        let number = made.entry(thread).or_default();
        *number += 1;
        if dirs.iter().any(|dir| call.contains(&format!("{}/", dir.display()))) {
            moments.insert(*number);
        }
    }
    moments
}

fn holds_all(traced: &Traced<'_>) {
    for number in 0..KEYS {
        let response = traced.request(&format!("GET /k{number}"), "").expect("a response");
        assert!(response.starts_with("HTTP/1.1 200"), "key {number}: {response}");
    }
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
    copy(&data, &before);
    let again = || {
        fs::remove_dir_all(&data).unwrap();
        copy(&before, &data);
    };

    let all = place.start(&serve, &["-e".to_owned(), format!("trace={CHANGES}")]);
    let trace = place.trace();
    drop(all);
    let moments = moments(&trace, &[data.join("wal"), data.join("store")]);
    assert!(!moments.is_empty(), "{trace}");
    let mut killed = 0;
    for moment in &moments {
        again();
        let kill = [
            "-e".to_owned(),
            format!("trace={CHANGES}"),
            "-e".to_owned(),
            format!("inject={CHANGES}:signal=KILL:when={moment}"),
        ];
        match place.try_start(&serve, &kill) {
            // This start needed fewer changes than the traced start.
            Ok(traced) => drop(traced),
            Err(ended) => {
                assert_eq!(ended.signal(), Some(9), "before change {moment}: {}", place.said());
                killed += 1;
            }
        }
        let last = calls(&place.trace()).pop().map(|call| call.text);
        let next = place.try_start(&serve, &none);
        let next = next.unwrap_or_else(|_| panic!("killed before change {moment}, after {last:?}: {}", place.said()));
        holds_all(&next);
    }
    println!("{wal}, {store}: {killed} starts killed at {} points", moments.len());
    assert!(killed > 0);
}

/// Kills the start that creates the data directory. The next start must restart or resume the initialization and serve.
fn survives_a_killed_first_start(wal: &str, store: &str) {
    let place = Place::new();
    let data = place.data();
    let serve = ["--wal", wal, "--store", store];
    let (none, changes) = (["-e".to_owned(), "trace=none".to_owned()], format!("trace={CHANGES}"));
    drop(place.start(&serve, &["-e".to_owned(), changes.clone()]));
    let trace = place.trace();
    let moments = moments(&trace, std::slice::from_ref(&data));
    // Sample the roughly 100 points, because each needs two starts.
    for moment in moments.iter().step_by(4) {
        fs::remove_dir_all(&data).unwrap();
        let inject = format!("inject={CHANGES}:signal=KILL:when={moment}");
        let killed = place.try_start(&serve, &["-e".to_owned(), changes.clone(), "-e".to_owned(), inject]);
        drop(killed);
        let last = calls(&place.trace()).pop().map(|call| call.text);
        let next = place.try_start(&serve, &none);
        let next = next.unwrap_or_else(|_| panic!("killed before change {moment}, after {last:?}: {}", place.said()));
        assert!(next.request("PUT /k", "v").unwrap().starts_with("HTTP/1.1 201"));
    }
    println!("{wal}, {store}: first starts killed at every fourth of {} points", moments.len());
}

#[test]
fn killed_first_start_is_recoverable_with_sled() {
    survives_a_killed_first_start("sled", "sled");
}

#[cfg(feature = "rocksdb")]
#[test]
fn killed_first_start_is_recoverable_with_rocksdb() {
    survives_a_killed_first_start("rocksdb", "rocksdb");
}

#[test]
fn killed_start_loses_no_data_with_sled() {
    survives_a_killed_start("sled", "sled");
}

#[test]
fn killed_start_loses_no_data_with_raft_engine() {
    survives_a_killed_start("raft-engine", "memory");
}

#[cfg(feature = "rocksdb")]
#[test]
fn killed_start_loses_no_data_with_rocksdb() {
    survives_a_killed_start("rocksdb", "rocksdb");
}

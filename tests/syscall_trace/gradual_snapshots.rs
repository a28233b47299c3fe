//! Snapshots are flushed and deleted in small steps, so that appends to the log never wait for a large disk operation.

use metcd_harness::noise;

use crate::traced::{Place, calls, wait_for};

#[test]
fn a_snapshot_is_flushed_and_released_in_steps() {
    let place = Place::new();
    let strace = ["--seccomp-bpf", "-e", "trace=write,fdatasync,fsync,ftruncate"].map(str::to_owned);
    let traced = place.start(&["--set", "raft.snapshot_entries=20"], &strace);
    let value = noise(500_000);
    for number in 0..20 {
        let response = traced.request(&format!("PUT /large-{number}?timeout=60s"), &value).unwrap();
        assert!(response.starts_with("HTTP/1.1 201"), "{response}");
    }
    let snapshot_calls = wait_for("no snapshot was released in steps", || {
        traced.request("PUT /small", "v")?;
        let mut calls = calls(&place.trace());
        calls.retain(|call| call.text.split('>').next().is_some_and(|file| file.contains(".snap")));
        (calls.iter().filter(|call| call.name() == "ftruncate").count() >= 2).then_some(calls)
    });
    let written_between_flushes = snapshot_calls.split(|call| call.is_one_of(&["fdatasync", "fsync"])).map(|calls| {
        let results = calls.iter().filter_map(|call| call.text.rsplit("= ").next()?.parse::<u64>().ok());
        results.sum::<u64>()
    });
    let largest = written_between_flushes.max().unwrap();
    assert!((1 << 20..3 << 20).contains(&largest), "{largest} bytes in one flush");
}

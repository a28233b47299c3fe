//! Applies one random log to all store engines. The observable state must be equal on all engines and match the model.
//!
//! The test also reopens the disk engines and installs one engine's snapshot into another.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use metcd_core::kv_store::KvStore;
use metcd_core::state::command::{Body, FEATURE_LEVEL, HashReport, Put, TxnOpBody};
use metcd_core::state::divergence::HASH_REPORT_INTERVAL;
use metcd_core::state::reader::LeaseInfo;
use metcd_core::state::watch::{RevisionEvents, Watcher};
use metcd_core::state::{Record, State};
use metcd_storage::snapshot::{install, write_file};
use metcd_storage::store::{StoreBackend, open};
use proptest::prelude::*;
use raft::eraftpb::Entry;
use tempfile::TempDir;

use crate::model::Model;
use crate::property::{Step, check_outcome, check_reads, check_the_rest, check_watches_from_history, log_of, steps};
use crate::support::{CLUSTER, TERM, drain, everything, member_of, records_of};

#[cfg(feature = "rocksdb")]
pub const BACKENDS: [StoreBackend; 3] = [StoreBackend::Memory, StoreBackend::Sled, StoreBackend::RocksDb];
#[cfg(not(feature = "rocksdb"))]
pub const BACKENDS: [StoreBackend; 2] = [StoreBackend::Memory, StoreBackend::Sled];

/// First index, chosen so that a hash report becomes due within the log.
const FIRST_INDEX: u64 = HASH_REPORT_INTERVAL - 2;

/// A member's state on one engine.
struct Engine {
    backend: StoreBackend,
    directory: TempDir,
    store: Arc<dyn KvStore>,
    state: State,
    live: Watcher,
}

/// Observable state that is compared between engines.
#[derive(Debug, PartialEq)]
struct Observed {
    applied: metcd_core::state::LogPosition,
    revision: u64,
    compacted_revision: u64,
    /// `/v1/hash` at every revision that can be read.
    hashes: Vec<(u64, u128)>,
    leases: Vec<(LeaseInfo, Vec<Bytes>)>,
    logical_bytes: u64,
    idempotency: (Option<u64>, usize),
    revision_before: Vec<Option<u64>>,
    cluster_time_ms: u64,
    /// All snapshot records, including sessions, members and idempotency records.
    snapshot: Vec<Record>,
}

impl Engine {
    fn new(backend: StoreBackend, level: u32) -> Engine {
        let directory = tempfile::tempdir().unwrap();
        let store = open(backend, directory.path()).unwrap();
        let mut state = State::open(store.clone()).unwrap();
        state.bootstrap(CLUSTER, &[1, 2, 3].map(|id| member_of(id, level))).unwrap();
        let empty: Vec<Entry> = (2..FIRST_INDEX).map(empty_entry).collect();
        state.apply(&empty).unwrap();
        Engine {
            live: state.reader().watch(everything(true), 1).unwrap(),
            backend,
            directory,
            store,
            state,
        }
    }

    /// Simulates a restart. The memory engine keeps its store.
    fn reopened(self) -> Engine {
        let Engine {
            backend,
            directory,
            mut store,
            state,
            live,
        } = self;
        drop((state, live));
        if store.keeps_records() {
            store.close().unwrap();
            drop(store);
            store = open(backend, directory.path()).unwrap();
        }
        let mut state = State::open(store.clone()).unwrap();
        // Discard the pending report. It was already compared, and an engine that installed a snapshot no longer has it.
        state.take_hash_report(1);
        let reader = state.reader();
        Engine {
            backend,
            directory,
            store,
            state,
            live: reader.watch(everything(true), reader.revision()).unwrap(),
        }
    }

    fn replace_by(&mut self, snapshot: &Path) {
        install(snapshot, &*self.store).unwrap();
        self.state.reload().unwrap();
    }

    fn observe(&self) -> Observed {
        let reader = self.state.reader();
        let (revision, compacted_revision) = (reader.revision(), reader.compacted_revision());
        let hash_at = |revision| reader.hash(Some(revision)).unwrap();
        let lease_with_keys = |lease: LeaseInfo| {
            let keys = reader.lease_keys(lease.id).unwrap();
            (lease, keys)
        };
        Observed {
            applied: reader.applied(),
            revision,
            compacted_revision,
            hashes: (compacted_revision..=revision).map(hash_at).collect(),
            leases: reader.leases().into_iter().map(lease_with_keys).collect(),
            logical_bytes: reader.logical_bytes(),
            idempotency: (reader.oldest_idempotency_stamp(), reader.idempotency_len()),
            revision_before: (0..3000).step_by(250).map(|stamp_ms| reader.revision_before(stamp_ms)).collect(),
            cluster_time_ms: reader.cluster_time_ms(),
            snapshot: records_of(&self.state),
        }
    }
}

fn empty_entry(index: u64) -> Entry {
    let mut entry = Entry::default();
    (entry.index, entry.term) = (index, TERM);
    entry
}

/// Enlarges some values, so that they are compressed, and the engines split them into chunks or store them separately.
fn with_long_values(mut steps: Vec<Step>) -> Vec<Step> {
    let lengthen = |put: &mut Put| {
        let times = match put.value.last() {
            Some(b'x') => 700,
            Some(0) => 3000,
            _ => 1,
        };
        put.value = put.value.repeat(times).into();
    };
    for (body, _) in steps.iter_mut().flat_map(|step| &mut step.commands) {
        match body {
            Body::Put(put) => lengthen(put),
            Body::Txn(txn) => {
                for op in txn.then.iter_mut().chain(&mut txn.or_else) {
                    if let Some(TxnOpBody::Put(put)) = &mut op.body {
                        lengthen(put);
                    }
                }
            }
            Body::Delete(_) | Body::DeleteRange(_) | Body::LeaseGrant(_) | Body::LeaseRevoke(_) | Body::LeaseExpire(_) => {}
            Body::SetQuota(_) | Body::LeaseExpiries(_) => {}
            Body::Compact(_) | Body::Evict(_) | Body::MemberUpdate(_) | Body::HashReport(_) | Body::Auth(_) | Body::RevisionJump(_) => {}
        }
    }
    steps
}

/// Asserts that all engines return the same value, and returns it.
fn same<T: PartialEq + std::fmt::Debug>(engines: &mut [Engine], mut ask: impl FnMut(&mut Engine) -> T) -> T {
    let mut responses = engines.iter_mut().map(|engine| (engine.backend, ask(engine)));
    let (first, expected) = responses.next().unwrap();
    for (backend, response) in responses {
        assert_eq!(response, expected, "{backend:?} (left) differs from {first:?} (right)");
    }
    expected
}

/// Installs a snapshot of one engine into another, which must have no observable effect.
fn copy(engines: &mut [Engine], from: usize, to: usize) {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("snapshot");
    let (from, to) = (from % engines.len(), to % engines.len());
    write_file(engines[from].state.snapshot_view(), &path).unwrap();
    engines[to].replace_by(&path);
}

/// Splits the log into `apply` calls. Returns the last step and the entries of each call.
fn calls<'a, T>(steps: &'a [Step], log: &'a [T]) -> Vec<(&'a Step, &'a [T])> {
    let mut calls = Vec::new();
    let mut begin = 0;
    for (n, step) in steps.iter().enumerate() {
        if step.ends_call || n + 1 == steps.len() {
            calls.push((step, &log[begin..=n]));
            begin = n + 1;
        }
    }
    calls
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, max_shrink_iters: 200, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn rule_12_every_engine_returns_the_same_results(
        level in prop_oneof![1..=FEATURE_LEVEL, Just(FEATURE_LEVEL)], steps in steps().prop_map(with_long_values),
        copy_before in 0usize..12, from in 0usize..3, to in 0usize..3,
    ) {
        let mut model = Model::new(level);
        let log = log_of(&steps, FIRST_INDEX, &mut model);
        let mut engines: Vec<Engine> = BACKENDS.into_iter().map(|backend| Engine::new(backend, level)).collect();
        for (n, (step, call)) in calls(&steps, &log).into_iter().enumerate() {
            if n == copy_before {
                copy(&mut engines, from, to);
                same(&mut engines, |engine| engine.observe());
            }
            let entries: Vec<Entry> = call.iter().map(|(entry, _)| entry.clone()).collect();
            let results = same(&mut engines, |engine| engine.state.apply(&entries).unwrap());
            let expected = call.iter().flat_map(|(_, outcomes)| outcomes);
            results.iter().zip(expected).for_each(|((_, found), expected)| check_outcome(found, expected));
            let _: Vec<RevisionEvents> = same(&mut engines, |engine| drain(&mut engine.live));
            let report: Option<HashReport> = same(&mut engines, |engine| engine.state.take_hash_report(1));
            assert_eq!(report.is_some(), entries.iter().any(|entry| entry.index == HASH_REPORT_INTERVAL));
            for engine in &mut engines {
                engine.state.collect_garbage(step.garbage).unwrap();
            }
            if step.reopens {
                engines = engines.into_iter().map(Engine::reopened).collect();
                same(&mut engines, |engine| engine.observe());
                assert!(same(&mut engines, |engine| engine.state.apply(&entries).unwrap()).is_empty());
            }
        }
        same(&mut engines, |engine| engine.observe());
        for engine in &mut engines {
            while engine.state.collect_garbage(100).unwrap() {}
            let reader = engine.state.reader();
            check_reads(&reader, &model);
            check_watches_from_history(&reader, &model);
            check_the_rest(&reader, &model);
        }
        same(&mut engines, |engine| engine.observe());
    }
}

#[test]
#[ignore = "extended: writes more than the cache of sled"]
fn sled_completes_a_batch_that_exceeds_its_cache() {
    use metcd_core::kv_store::{Table, WriteBatch};
    let directory = tempfile::tempdir().unwrap();
    let store = open(StoreBackend::Sled, directory.path()).unwrap();
    let (written, is_written) = std::sync::mpsc::sync_channel(1);
    std::thread::spawn(move || {
        for round in 0..2_u8 {
            let mut batch = WriteBatch::default();
            (0..100_u8).for_each(|key| batch.put(Table::Idempotency, [key], vec![round; 1 << 20]));
            store.write(batch).unwrap();
        }
        written.send(store.get(Table::Idempotency, &[50]).unwrap()).unwrap();
    });
    let value = is_written
        .recv_timeout(std::time::Duration::from_secs(300))
        .expect("sled has stalled");
    assert!(value.unwrap()[..] == vec![1; 1 << 20]);
}

/// Each flush records the first and the last key of its file.
#[cfg(feature = "rocksdb")]
#[test]
fn manifest_of_rocksdb_stays_small() {
    use metcd_core::kv_store::{MAX_KEY_BYTES, Table, WriteBatch};
    let directory = tempfile::tempdir().unwrap();
    let store = open(StoreBackend::RocksDb, directory.path()).unwrap();
    for _ in 0..300 {
        let mut batch = WriteBatch::default();
        batch.put(Table::Index, vec![b'k'; MAX_KEY_BYTES], b"v".to_vec());
        store.write(batch).and_then(|()| store.sync()).unwrap();
    }
    drop(store);
    let databases = directory.path().read_dir().unwrap().flatten();
    let files = databases.filter_map(|entry| entry.path().read_dir().ok()).flatten().flatten();
    let manifests = files.filter(|file| file.file_name().to_string_lossy().starts_with("MANIFEST"));
    let bytes: u64 = manifests.map(|file| file.metadata().unwrap().len()).sum();
    assert!((1..5 << 20).contains(&bytes), "{bytes}");
}

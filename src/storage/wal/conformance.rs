//! Conformance tests for all log engines. The macros at the end run each test for each engine.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use bytes::Bytes;
use metcd_core::wal::{LogStart, Wal, WalBatch, WalError};
use protobuf::Message;
use raft::eraftpb::{Entry, HardState};

use super::checked::Checked;
use super::fence;
use super::inspect::copy_tree;
use super::memory::{self, Disk};
use super::raft_engine::RaftEngineBackend;
use super::sled::{Options, SledBackend};

mod corruption;
mod torn;

use metcd_core::testing::random::Random;

use corruption::{
    bit_flip_in_any_file_is_detected_or_harmless, directory_of_another_engine_or_format_is_rejected,
    durability_record_follows_the_open_log, engine_behind_its_durability_record_reports_data_loss, files_below,
    truncated_file_is_detected_or_harmless,
};
use torn::torn_last_write_is_atomic_at_every_byte;

type Opened = Result<Box<dyn Wal>, WalError>;

/// Small sizes, so that the tests wrap the journal.
const SLED_OPTIONS: Options = Options {
    sync: false,
    half_bytes: 64 * 1024,
    segment_bytes: 32 * 1024,
};

/// Storage for one log and a function that opens it.
struct Fixture {
    open: Box<dyn Fn() -> Opened>,
    /// Simulates a kill of the process while the log is open.
    kill: Box<dyn FnMut()>,
    _dir: Option<tempfile::TempDir>,
}

fn memory_fixture() -> Fixture {
    let disk = Disk::new();
    let for_kill = disk.clone();
    Fixture {
        open: Box::new(move || Ok(Box::new(memory::open(&disk)?))),
        kill: Box::new(move || for_kill.crash(usize::MAX)),
        _dir: None,
    }
}

/// Creates a fixture on disk. A kill copies the directory of the open log and continues with the copy.
fn dir_fixture(open: fn(&Path) -> Opened) -> Fixture {
    let dir = tempfile::tempdir().unwrap();
    let current = std::rc::Rc::new(std::cell::RefCell::new(dir.path().join("0")));
    let for_kill = std::rc::Rc::clone(&current);
    let mut kills = 0;
    Fixture {
        open: Box::new(move || open(&current.borrow())),
        kill: Box::new(move || {
            kills += 1;
            let next = for_kill.borrow().with_file_name(kills.to_string());
            copy_when_still(&for_kill.borrow(), &next);
            for_kill.replace(next);
        }),
        _dir: Some(dir),
    }
}

/// Takes a consistent copy despite background writes, by retrying until no file changed during the copy.
fn copy_when_still(from: &Path, to: &Path) {
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        // A file may vanish while it is copied.
        let copied = copy_tree(from, to).is_ok();
        let mut files = Vec::new();
        files_below(to, &mut files);
        let same = |file: &PathBuf| std::fs::read(file).ok() == std::fs::read(from.join(file.strip_prefix(to).unwrap())).ok();
        if copied && files.iter().all(same) {
            return;
        }
        assert!(Instant::now() < deadline, "the log files keep changing");
        std::fs::remove_dir_all(to).unwrap();
    }
}

fn open_sled(dir: &Path) -> Opened {
    Ok(Box::new(Checked::open(SledBackend::open(dir, SLED_OPTIONS)?)?))
}

fn open_raft_engine(dir: &Path) -> Opened {
    Ok(Box::new(Checked::open(RaftEngineBackend::open(dir, false)?)?))
}

#[cfg(feature = "rocksdb")]
fn open_rocksdb(dir: &Path) -> Opened {
    Ok(Box::new(Checked::open(super::rocksdb::RocksDbBackend::open(dir, false)?)?))
}

fn entry(index: u64, term: u64, bytes: usize) -> Entry {
    let mut random = Random(index * 1_000_003 + term);
    let data: Vec<u8> = std::iter::repeat_with(|| random.draw().to_le_bytes())
        .flatten()
        .take(bytes)
        .collect();
    Entry {
        index,
        term,
        data: Bytes::from(data),
        context: Bytes::from_static(b"c"),
        ..Entry::default()
    }
}

fn entries(from: u64, to: u64, term: u64) -> Vec<Entry> {
    (from..=to).map(|index| entry(index, term, 100)).collect()
}

fn hard_state(term: u64, vote: u64, commit: u64) -> HardState {
    HardState {
        term,
        vote,
        commit,
        ..HardState::default()
    }
}

fn batch(entries: Vec<Entry>) -> WalBatch {
    WalBatch { entries, hard_state: None }
}

/// Reads all entries in several batches.
fn all(wal: &dyn Wal, start: u64, last: u64) -> Vec<Entry> {
    let mut found: Vec<Entry> = Vec::new();
    while start + (found.len() as u64) < last {
        found.extend(wal.entries(start + 1 + found.len() as u64, last + 1, 10_000).unwrap());
    }
    found
}

/// The expected contents of a log.
#[derive(Clone, Default)]
struct Model {
    start: LogStart,
    entries: Vec<Entry>,
    hard_state: HardState,
}

impl Model {
    fn last(&self) -> u64 {
        self.start.index + self.entries.len() as u64
    }

    fn append(&mut self, wal: &mut dyn Wal, batch: &WalBatch) {
        wal.append(batch).unwrap();
        if let Some(first) = batch.entries.first() {
            self.entries.truncate((first.index - self.start.index - 1) as usize);
            self.entries.extend(batch.entries.iter().cloned());
        }
        if let Some(hard_state) = &batch.hard_state {
            self.hard_state = hard_state.clone();
        }
    }

    fn compact(&mut self, wal: &mut dyn Wal, to_index: u64) {
        let offset = (to_index - self.start.index) as usize;
        let to = LogStart {
            index: to_index,
            term: self.entries[offset - 1].term,
        };
        wal.compact(to).unwrap();
        self.entries.drain(..offset);
        self.start = to;
    }

    fn reset(&mut self, wal: &mut dyn Wal, start: LogStart) {
        wal.reset(start, &hard_state(start.term, 0, start.index)).unwrap();
        *self = Self {
            start,
            entries: Vec::new(),
            hard_state: hard_state(start.term, 0, start.index),
        };
    }

    /// Opens the log, and checks that it has recovered the expected contents.
    fn reopen(&self, place: &Fixture) -> Box<dyn Wal> {
        let wal = (place.open)().unwrap();
        self.check_recovered(wal.as_ref());
        self.check_entries(wal.as_ref());
        wal
    }

    fn check_recovered(&self, wal: &dyn Wal) {
        let found = wal.recovered();
        assert_eq!(
            (found.start, found.last_index, &found.hard_state),
            (self.start, self.last(), &self.hard_state)
        );
    }

    fn check_entries(&self, wal: &dyn Wal) {
        let found = all(wal, self.start.index, self.last());
        assert!(found == self.entries, "the entries differ");
    }
}

fn an_empty_log_recovers_to_nothing(place: &mut Fixture) {
    for _ in 0..2 {
        let wal = (place.open)().unwrap();
        Model::default().check_recovered(wal.as_ref());
        assert!(wal.entries(1, 5, u64::MAX).unwrap().is_empty());
        assert!(matches!(
            wal.entries(0, 1, u64::MAX),
            Err(WalError::Compacted { index: 0, start: 0 })
        ));
    }
}

fn appended_entries_survive_close_and_kill(place: &mut Fixture) {
    let mut model = Model::default();
    for round in 0..4 {
        let mut wal = model.reopen(place);
        for step in 0..5 {
            let last = model.last();
            model.append(wal.as_mut(), &batch(entries(last + 1, last + 1 + step, round + 1)));
        }
        model.check_entries(wal.as_ref());
        if round % 2 == 1 {
            (place.kill)();
        }
    }
}

fn rule_10_appending_inside_the_log_replaces_its_end(place: &mut Fixture) {
    let mut model = Model::default();
    let mut wal = (place.open)().unwrap();
    model.append(wal.as_mut(), &batch(entries(1, 10, 1)));
    model.append(wal.as_mut(), &batch(entries(6, 7, 2)));
    model.check_entries(wal.as_ref());
    assert_eq!(wal.entries(8, 9, u64::MAX).unwrap(), [], "no entries after the new last index");
    drop(wal);
    let mut wal = (place.open)().unwrap();
    model.check_recovered(wal.as_ref());
    model.append(wal.as_mut(), &batch(entries(1, 1, 3)));
    model.append(wal.as_mut(), &batch(entries(2, 4, 3)));
    model.check_entries(wal.as_ref());
    drop(wal);
    model.reopen(place);
}

fn hard_state_is_recovered_with_its_batch(place: &mut Fixture) {
    let mut model = Model::default();
    let mut wal = (place.open)().unwrap();
    model.append(
        wal.as_mut(),
        &WalBatch {
            entries: entries(1, 3, 4),
            hard_state: Some(hard_state(4, 2, 1)),
        },
    );
    model.append(
        wal.as_mut(),
        &WalBatch {
            entries: Vec::new(),
            hard_state: Some(hard_state(5, 3, 2)),
        },
    );
    drop(wal);
    model.reopen(place);
}

fn reading_stops_at_the_size_and_gives_at_least_one(place: &mut Fixture) {
    let mut wal = (place.open)().unwrap();
    wal.append(&batch(entries(1, 10, 1))).unwrap();
    let size = u64::from(entry(5, 1, 100).compute_size());
    let count = |low, high, max| wal.entries(low, high, max).unwrap().len();
    assert_eq!(count(5, 11, 0), 1);
    assert_eq!(count(5, 11, size), 1);
    assert_eq!(count(5, 11, 2 * size), 2);
    assert_eq!(count(5, 11, u64::MAX), 6);
    assert_eq!(count(5, 5, u64::MAX), 0);
    assert_eq!(count(5, 8, u64::MAX), 3);
    assert_eq!(count(11, 12, u64::MAX), 0);
}

fn compaction_and_reset_survive_reopening(place: &mut Fixture) {
    let mut model = Model::default();
    let mut wal = (place.open)().unwrap();
    model.append(wal.as_mut(), &batch(entries(1, 600, 1)));
    model.compact(wal.as_mut(), 580);
    assert!(matches!(
        wal.entries(580, 600, 1),
        Err(WalError::Compacted { index: 580, start: 580 })
    ));
    model.check_entries(wal.as_ref());
    wal.compact(LogStart { index: 10, term: 1 }).unwrap();
    drop(wal);
    let mut wal = model.reopen(place);
    model.compact(wal.as_mut(), 600);
    model.append(wal.as_mut(), &batch(entries(601, 605, 2)));
    model.check_entries(wal.as_ref());
    for start in [LogStart { index: 1000, term: 7 }, LogStart { index: 50, term: 9 }] {
        model.reset(wal.as_mut(), start);
        assert!(wal.entries(start.index + 1, start.index + 9, 9).unwrap().is_empty());
        model.append(wal.as_mut(), &batch(entries(start.index + 1, start.index + 3, start.term)));
        model.check_entries(wal.as_ref());
        drop(wal);
        wal = model.reopen(place);
    }
    wal.compact(LogStart { index: 2000, term: 11 }).unwrap();
    drop(wal);
    let wal = (place.open)().unwrap();
    assert_eq!(
        (wal.recovered().start.index, wal.recovered().last_index),
        (2000, 2000),
        "compaction past the end"
    );
}

fn a_reset_to_below_a_compaction_keeps_its_new_entries(place: &mut Fixture) {
    let mut model = Model::default();
    let mut wal = (place.open)().unwrap();
    for life in 0..10 {
        let from = model.last() + 1;
        model.append(wal.as_mut(), &batch(entries(from, from + 2000, 20 * life + 1)));
        model.compact(wal.as_mut(), from + 1990);
        model.reset(
            wal.as_mut(),
            LogStart {
                index: 5,
                term: 20 * life + 2,
            },
        );
        for index in 6..30 {
            model.append(wal.as_mut(), &batch(vec![entry(index, 20 * life + 3, 5000)]));
        }
        model.check_entries(wal.as_ref());
    }
    drop(wal);
    model.reopen(place);
}

fn large_entries_and_batches_round_trip(place: &mut Fixture) {
    let mut model = Model::default();
    let mut wal = (place.open)().unwrap();
    model.append(
        wal.as_mut(),
        &batch(vec![entry(1, 1, 3 << 20), entry(2, 1, 0), entry(3, 1, 1 << 20), entry(4, 1, 4000)]),
    );
    model.append(wal.as_mut(), &batch((5..=1500).map(|index| entry(index, 1, 300)).collect()));
    model.append(wal.as_mut(), &batch(vec![entry(4, 2, 100)]));
    model.append(wal.as_mut(), &batch(vec![entry(5, 2, 4096 - 32)]));
    model.check_entries(wal.as_ref());
    drop(wal);
    let mut wal = model.reopen(place);
    model.append(wal.as_mut(), &batch(vec![entry(3, 3, 10)]));
    drop(wal);
    model.check_entries((place.open)().unwrap().as_ref());
}

fn stats_count_bytes(place: &mut Fixture) {
    let mut wal = (place.open)().unwrap();
    wal.append(&batch(vec![entry(1, 1, 100_000)])).unwrap();
    assert!(wal.stats().bytes >= 100_000, "{:?}", wal.stats());
}

fn a_random_history_matches_the_model(place: &mut Fixture) {
    for seed in 0..6 {
        println!("seed {seed}");
        let mut random = Random(seed);
        let mut model = Model::default();
        let mut wal = (place.open)().unwrap();
        let first = LogStart {
            index: random.below(100),
            term: 1,
        };
        model.reset(wal.as_mut(), first);
        for _ in 0..120 {
            random_step(&mut random, &mut model, &mut wal, place);
        }
        model.check_entries(wal.as_ref());
        drop(wal);
        model.reopen(place);
    }
}

fn random_step(random: &mut Random, model: &mut Model, wal: &mut Box<dyn Wal>, place: &mut Fixture) {
    let term = model.entries.last().map_or(model.start.term, |entry| entry.term) + random.below(2);
    match random.below(20) {
        0..=9 => {
            let from = model.last() + 1;
            let sizes = [10, 300, 300, 4000, 9000, 70_000];
            let new = (from..from + 1 + random.below(12))
                .map(|index| entry(index, term, sizes[random.below(6) as usize]))
                .collect();
            let hard_state = (random.below(2) == 0).then(|| hard_state(term, random.below(4), from - 1));
            model.append(wal.as_mut(), &WalBatch { entries: new, hard_state });
        }
        10..=11 if !model.entries.is_empty() => {
            let from = model.start.index + 1 + random.below(model.entries.len() as u64);
            model.append(wal.as_mut(), &batch(entries(from, from + random.below(20), term + 1)));
        }
        12 => model.append(
            wal.as_mut(),
            &WalBatch {
                entries: Vec::new(),
                hard_state: Some(hard_state(term, 1, 0)),
            },
        ),
        13..=14 if !model.entries.is_empty() => {
            let to = model.start.index + 1 + random.below(model.entries.len() as u64);
            model.compact(wal.as_mut(), to);
        }
        15 if random.below(4) == 0 => {
            let start = LogStart {
                index: model.last() + random.below(50),
                term,
            };
            model.reset(wal.as_mut(), start);
        }
        16 => {
            if random.below(2) == 0 {
                (place.kill)();
            }
            // Close the old log before reopening it.
            *wal = Box::new(memory::open(&Disk::new()).unwrap());
            *wal = (place.open)().unwrap();
            model.check_recovered(wal.as_ref());
        }
        _ if !model.entries.is_empty() => {
            let low = model.start.index + 1 + random.below(model.entries.len() as u64);
            let found = wal.entries(low, low + random.below(30), 20_000).unwrap();
            let offset = (low - model.start.index - 1) as usize;
            assert!(found == model.entries[offset..offset + found.len()]);
        }
        _ => {}
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
fn raft_engine_reads_little_more_than_it_returns() {
    const ENTRY_BYTES: u64 = 64 << 10;
    let bytes_read = || -> u64 {
        let counters = std::fs::read_to_string("/proc/thread-self/io").unwrap();
        counters
            .lines()
            .find_map(|line| line.strip_prefix("rchar: "))
            .unwrap()
            .parse()
            .unwrap()
    };
    let dir = tempfile::tempdir().unwrap();
    let mut wal = open_raft_engine(dir.path()).unwrap();
    for index in 1..=40 {
        wal.append(&batch(vec![entry(index, 1, ENTRY_BYTES as usize)])).unwrap();
    }
    let before = bytes_read();
    assert_eq!(all(wal.as_ref(), 0, 40).len(), 40);
    let entries_read = (bytes_read() - before) / ENTRY_BYTES;
    assert!((30..=80).contains(&entries_read), "{entries_read} entries were read for 40");
}

macro_rules! in_a_child {
    ($test:ident, $body:expr) => {
        crate::child::run(
            concat!(module_path!(), "::", stringify!($test)).trim_start_matches("metcd_storage::"),
            || $body,
        )
    };
}

macro_rules! suite {
    ($engine:ident, $place:expr) => {
        mod $engine {
            use super::*;
            suite!(@tests $place;
                an_empty_log_recovers_to_nothing
                appended_entries_survive_close_and_kill
                rule_10_appending_inside_the_log_replaces_its_end
                hard_state_is_recovered_with_its_batch
                reading_stops_at_the_size_and_gives_at_least_one
                compaction_and_reset_survive_reopening
                a_reset_to_below_a_compaction_keeps_its_new_entries
                large_entries_and_batches_round_trip
                stats_count_bytes
                a_random_history_matches_the_model
            );
        }
    };
    ($engine:ident, dir $open:expr, #[$exhaustive:meta]) => {
        mod $engine {
            use super::*;
            suite!(@child dir_fixture($open);
                an_empty_log_recovers_to_nothing
                appended_entries_survive_close_and_kill
                rule_10_appending_inside_the_log_replaces_its_end
                hard_state_is_recovered_with_its_batch
                reading_stops_at_the_size_and_gives_at_least_one
                compaction_and_reset_survive_reopening
                a_reset_to_below_a_compaction_keeps_its_new_entries
                large_entries_and_batches_round_trip
                stats_count_bytes
                a_random_history_matches_the_model
            );
            suite!(@dir $open;
                #[$exhaustive] bit_flip_in_any_file_is_detected_or_harmless
                truncated_file_is_detected_or_harmless
                directory_of_another_engine_or_format_is_rejected
                engine_behind_its_durability_record_reports_data_loss
                durability_record_follows_the_open_log
                #[$exhaustive] torn_last_write_is_atomic_at_every_byte
            );
        }
    };
    (@tests $place:expr; $($test:ident)*) => { $(#[test] fn $test() { super::$test(&mut $place); })* };
    (@child $place:expr; $($test:ident)*) => { $(#[test] fn $test() { in_a_child!($test, super::$test(&mut $place)); })* };
    (@dir $open:expr; $($(#[$tier:meta])? $test:ident)*) => {
        $(#[test] $(#[$tier])? fn $test() { in_a_child!($test, super::$test($open)); })*
    };
}

suite!(on_memory, memory_fixture());
suite!(on_sled, dir open_sled, #[ignore = "extended: tries each byte"]);
suite!(on_raft_engine, dir open_raft_engine, #[ignore = "release: tries each byte of an optional engine"]);
#[cfg(feature = "rocksdb")]
suite!(on_rocksdb, dir open_rocksdb, #[ignore = "release: tries each byte of an optional engine"]);

//! Stores whose copy of the key index stays in one state, and their comparison with the memory store.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use metcd_core::kv_store::{KvStore, MemoryStore, StoreError};
use metcd_core::state::State;
use metcd_core::state::command::{Body, Command, Compact, Delete, EntryPayload, KeySpan, MemberRecord, Put};
use metcd_core::state::reader::{RangeQuery, ReadError, StateReader};
use metcd_core::testing::random::Random;
use parking_lot::RwLock;
use prost::Message as _;
use raft::eraftpb::Entry;

use super::RocksDbStore;
use crate::snapshot;
use crate::store::MemberStore as _;

/// Two pages of the cache, and its ranges.
const SMALL_BYTES: u64 = 10_000;
const AMPLE_BYTES: u64 = 1 << 30;

#[derive(Debug, Clone, Copy)]
pub(in crate::store) enum CacheState {
    Empty,
    /// The copy is evicted again and again, and the next write starts its load.
    Loading,
    Complete,
    AboveLimit,
}

impl CacheState {
    #[expect(clippy::disallowed_methods, reason = "any interval is a valid case")]
    pub(in crate::store) fn open(self, dir: &Path) -> Result<Arc<dyn KvStore>, StoreError> {
        let store = RocksDbStore::open(dir)?;
        match self {
            CacheState::Empty => store.limit_index_cache(0),
            CacheState::Complete => store.limit_index_cache(AMPLE_BYTES),
            CacheState::AboveLimit => store.limit_index_cache(SMALL_BYTES),
            CacheState::Loading => {
                let cache = Arc::downgrade(&store.cache);
                std::thread::spawn(move || {
                    while let Some(cache) = cache.upgrade() {
                        cache.set_max_bytes(0);
                        cache.evict();
                        cache.set_max_bytes(AMPLE_BYTES as usize);
                        std::thread::sleep(Duration::from_millis(5));
                    }
                });
            }
        }
        Ok(crate::store::open::with_history(store)?)
    }
}

const KEYS: u64 = 300;

fn key(number: u64) -> String {
    format!("k{number:03}")
}

/// A few keys get many versions, so that the end of a cached range divides them.
fn random_entry(random: &mut Random, state: &State, next_seq: &mut u64) -> Entry {
    let low_water = *next_seq;
    let commands = (0..=random.below(30)).map(|_| {
        let key = key(if random.below(2) == 0 {
            random.below(KEYS)
        } else {
            random.below(6) * 30
        })
        .into();
        let body = match random.below(100) {
            0 => Body::Compact(Compact {
                revision: state.reader().revision().saturating_sub(random.below(50)),
            }),
            1..40 => Body::Delete(Delete { key, ..Delete::default() }),
            _ => Body::Put(Put {
                key,
                value: next_seq.to_string().into(),
                ..Put::default()
            }),
        };
        *next_seq += 1;
        Command {
            seq: *next_seq - 1,
            body: Some(body),
            ..Command::default()
        }
    });
    let payload = EntryPayload {
        feature_level: 1,
        member: 1,
        boot: 1,
        low_water,
        commands: commands.collect(),
    };
    Entry {
        index: state.applied().index + 1,
        term: 1,
        data: payload.encode_to_vec().into(),
        ..Entry::default()
    }
}

/// Returns whether both stores still had the revision.
fn compare_random_list(random: &mut Random, tested: &StateReader, model: &StateReader) -> bool {
    let (oldest, newest) = (tested.compacted_revision().max(1), tested.revision());
    let query = RangeQuery {
        revision: Some(oldest + random.below(newest.saturating_sub(oldest) + 1)),
        descending: random.below(2) == 0,
        limit: 1 + random.index(200),
        with_count: true,
        ..RangeQuery::of(KeySpan {
            start: key(random.below(KEYS / 2)).into(),
            end: Some(key(random.below(KEYS)).into()),
        })
    };
    match (tested.range(&query), model.range(&query)) {
        (Ok(found), Ok(expected)) => {
            assert_eq!(found, expected, "{query:?}");
            true
        }
        (Ok(_) | Err(ReadError::Compacted { .. }), Ok(_) | Err(ReadError::Compacted { .. })) => false,
        failed => panic!("{query:?}: {failed:?}"),
    }
}

fn compare_with_the_memory_store(cache: CacheState, seed: u64) {
    let dir = tempfile::tempdir().unwrap();
    let store = cache.open(&dir.path().join("store")).unwrap();
    let mut states = [State::open(store.clone()), State::open(Arc::new(MemoryStore::new()))].map(Result::unwrap);
    let member = [MemberRecord {
        id: 1,
        ..MemberRecord::default()
    }];
    states.iter_mut().for_each(|state| state.bootstrap(1, &member).unwrap());
    let [mut tested, mut model] = states;
    let readers = [tested.reader(), model.reader()];
    // A member serves no read during an installation.
    let installation = RwLock::new(());
    let (is_done, compared) = (AtomicBool::new(false), AtomicUsize::new(0));
    std::thread::scope(|scope| {
        let reading = scope.spawn(|| {
            let mut random = Random(seed + 1000);
            while !is_done.load(Ordering::Acquire) {
                let _serving = installation.read();
                let is_compared = readers[0].revision() > 0 && compare_random_list(&mut random, &readers[0], &readers[1]);
                compared.fetch_add(usize::from(is_compared), Ordering::Relaxed);
            }
        });
        let writing = scope.spawn(|| {
            let (mut random, mut next_seq) = (Random(seed), 1);
            let mut step = 0;
            while !reading.is_finished() && (step < 400 || compared.load(Ordering::Relaxed) < 400) {
                step += 1;
                let entry = [random_entry(&mut random, &model, &mut next_seq)];
                assert_eq!(model.apply(&entry).unwrap(), tested.apply(&entry).unwrap(), "step {step}");
                tested.collect_garbage(1 + random.index(40)).unwrap();
                compare_random_list(&mut random, &readers[0], &readers[1]);
                if step % 90 == 0 {
                    store.sync().unwrap();
                }
                if step % 170 == 0 {
                    let file = dir.path().join(format!("{step}.snap"));
                    snapshot::write_file(model.snapshot_view(), &file).unwrap();
                    let _installing = installation.write();
                    tested.begin_replacement();
                    snapshot::install(&file, &*store).unwrap();
                    tested.reload().unwrap();
                }
            }
            assert_eq!(tested.snapshot_view().hash(), model.snapshot_view().hash());
            reading
        });
        let written = writing.join();
        is_done.store(true, Ordering::Release);
        written.unwrap().join().unwrap();
    });
}

#[test]
fn each_state_agrees_with_the_memory_store_beside_writes_collections_and_installations() {
    for cache in [CacheState::Empty, CacheState::Loading, CacheState::Complete, CacheState::AboveLimit] {
        for seed in 1..=2 {
            println!("{cache:?}, seed {seed}");
            compare_with_the_memory_store(cache, seed);
        }
    }
}

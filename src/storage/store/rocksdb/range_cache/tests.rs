use std::sync::Arc;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;

type Database = BTreeMap<Vec<u8>, Arc<[u8]>>;
type Records = Vec<(Vec<u8>, Vec<u8>)>;

const TAG: u8 = Table::Index as u8;

fn engine_key(number: u16) -> Vec<u8> {
    [&[TAG], &number.to_be_bytes()[..]].concat()
}

fn whole_index() -> Span {
    INDEX_START.to_vec()..INDEX_END.to_vec()
}

fn span(random: &mut StdRng) -> Span {
    let start = random.random_range(0..80);
    engine_key(start)..engine_key(start + random.random_range(1..20))
}

fn op(number: u16, value: Option<Vec<u8>>) -> Op {
    let (table, key) = (Table::Index, number.to_be_bytes().to_vec());
    match value {
        Some(value) => Op::Put {
            table,
            key,
            value: value.into(),
        },
        None => Op::Delete { table, key },
    }
}

fn write(cache: &RangeCache, database: &mut Database, op: Op) {
    match Change::from(op.clone()) {
        Change { key, value: Some(value) } => database.insert(key, value),
        Change { key, value: None } => database.remove(&key),
    };
    cache.write(&[op], || Ok(())).unwrap();
}

fn read(database: &Database, span: &Span, limit: usize) -> Part {
    let mut stored = database.range(span.clone());
    let copy = |(key, value): (&Vec<u8>, &Arc<[u8]>)| Change {
        key: key.clone(),
        value: Some(value.clone()),
    };
    let records = stored.by_ref().take(limit).map(copy).collect();
    let end = stored.next().map_or(&span.end, |(key, _)| key).clone();
    Part { records, end }
}

/// Returns the number of loaded records.
fn load_index(cache: &RangeCache, database: &Database) -> usize {
    let mut loaded = 0;
    while cache.wants_index() {
        let read = |gap: &Span| Ok(read(database, gap, 10)).inspect(|part| loaded += part.records.len());
        cache.load_index(read).unwrap();
    }
    loaded
}

/// Returns the records that the cache has served, and the rest of the range.
fn scan(cache: &RangeCache, mut rest: Span, order: Order) -> (Records, Span) {
    let mut found = Vec::new();
    let _ = cache.scan(&mut rest, order, &mut |key, value| {
        found.push(([&[TAG], key].concat(), value.to_vec()));
        ControlFlow::Continue(())
    });
    (found, rest)
}

fn cached_records(cache: &RangeCache) -> usize {
    scan(cache, whole_index(), Order::Asc).0.len()
}

#[test]
fn scans_equal_the_database_after_writes_during_loads() {
    const MAX_BYTES: usize = 40_000;
    let (cache, mut database, mut random) = (RangeCache::new(), Database::new(), StdRng::seed_from_u64(1));
    cache.set_max_bytes(MAX_BYTES);
    // Some values fill half of the cache.
    let change = |database: &mut Database, random: &mut StdRng| {
        let bytes = if random.random_ratio(1, 60) { MAX_BYTES / 2 } else { 1 };
        let value = random.random_bool(0.6).then(|| vec![random.random::<u8>(); bytes]);
        write(&cache, database, op(random.random_range(0..100), value));
    };
    let (mut cached, mut uncached) = (0, 0);
    for step in 0..5000 {
        change(&mut database, &mut random);
        let rejected = op(random.random_range(0..100), None);
        cache.write(&[rejected], || Err(StoreError::Engine("full".into()))).unwrap_err();
        let slow = span(&mut random);
        let read_beside_writes = |gap: &Span| {
            change(&mut database, &mut random);
            let part = read(&database, gap, 5);
            if step % 203 == 0 {
                database.clear();
                cache.clear(|| Ok(())).unwrap();
            }
            (0..5).for_each(|_| change(&mut database, &mut random));
            Ok(part)
        };
        if step % 5 == 0 {
            cache.load_slow_range(&slow, read_beside_writes).unwrap();
        } else if cache.wants_index() {
            cache.load_index(read_beside_writes).unwrap();
        }
        let stored = |span: &Span| {
            let records = database.iter().filter(|(key, _)| span.contains(*key));
            Vec::from_iter(records.map(|(key, value)| (key.clone(), value.to_vec())))
        };
        for order in [Order::Asc, Order::Desc] {
            let whole = span(&mut random);
            let (mut found, rest) = scan(&cache, whole.clone(), order);
            (cached, uncached) = (cached + found.len(), uncached + stored(&rest).len());
            match order {
                Order::Asc => found.extend(stored(&rest)),
                Order::Desc => found = stored(&rest).into_iter().chain(found.into_iter().rev()).collect(),
            }
            assert!(found == stored(&whole), "step {step}");
        }
        assert!(cache.bytes() <= MAX_BYTES, "step {step}");
    }
    assert!(cached > 2000 && uncached > 2000, "{cached} cached and {uncached} other records");
}

fn filled(records: u16, max_bytes: usize) -> (RangeCache, Database) {
    let (cache, mut database) = (RangeCache::new(), Database::new());
    cache.set_max_bytes(max_bytes);
    (0..records).for_each(|number| write(&cache, &mut database, op(2 * number, Some(vec![1; 30]))));
    load_index(&cache, &database);
    (cache, database)
}

#[test]
fn index_above_the_limit_is_loaded_again_only_after_large_deletions() {
    let (cache, mut database) = filled(10_000, 100_000);
    let first_part = cached_records(&cache);
    assert!((1000..5000).contains(&first_part), "{first_part}");
    for _ in 0..3 {
        for value in [Some(vec![1; 30]), None] {
            (0..2000).for_each(|number| write(&cache, &mut database, op(10 * number + 1, value.clone())));
            assert_eq!(load_index(&cache, &database), 0);
        }
    }
    assert!(cached_records(&cache) > first_part / 3);
    (0..9000).for_each(|number| write(&cache, &mut database, op(2 * number, None)));
    load_index(&cache, &database);
    assert_eq!(cached_records(&cache), 1000);
}

#[test]
fn copies_follow_a_changed_limit() {
    let (cache, database) = filled(10_000, 100_000);
    assert!(cache.set_max_bytes(1 << 20) && !cache.set_max_bytes(1 << 20));
    load_index(&cache, &database);
    assert_eq!(cached_records(&cache), 10_000);
    cache.set_max_bytes(50_000);
    cache.evict();
    assert!((40_000..=50_000).contains(&cache.bytes()) && !cache.wants_index());
}

#[test]
fn range_with_tombstones_displaces_the_end_of_the_index() {
    let (cache, database) = filled(10_000, 100_000);
    let slow = engine_key(18_000)..engine_key(18_600);
    cache.load_slow_range(&slow, |gap| Ok(read(&database, gap, 1000))).unwrap();
    assert_eq!(scan(&cache, slow, Order::Desc).0.len(), 300);
    assert!(cached_records(&cache) > 500 && cache.bytes() <= 100_000);
}

#[test]
fn slow_scan_of_the_whole_index_neither_evicts_its_start_nor_repeats_its_load() {
    let (cache, database) = filled(10_000, 100_000);
    let first_part = cached_records(&cache);
    let mut rest = whole_index();
    assert_eq!(cache.load_slow_range(&rest, |_| panic!("the part would be evicted")).unwrap(), None);
    rest.start = engine_key(10_000);
    while let Some(end) = cache.load_slow_range(&rest, |gap| Ok(read(&database, gap, 100))).unwrap() {
        rest.start = end;
    }
    assert!(cached_records(&cache) > first_part / 2 && !cache.wants_index());
}

#[test]
fn growing_range_with_tombstones_does_not_displace_the_index() {
    let (cache, mut database) = filled(1000, 100_000);
    let leases = vec![Table::Lease as u8]..vec![Table::Lease as u8 + 1];
    cache.load_slow_range(&leases, |gap| Ok(read(&database, gap, 10))).unwrap();
    assert!(scan(&cache, leases.clone(), Order::Asc).1.is_empty());
    for number in 0..5000_u16 {
        let (table, key, value) = (Table::Lease, number.to_be_bytes().to_vec(), vec![1; 30].into());
        write(&cache, &mut database, Op::Put { table, key, value });
    }
    assert_eq!((cached_records(&cache), scan(&cache, leases.clone(), Order::Asc).1), (1000, leases));
}

#[test]
fn failed_load_is_not_repeated() {
    let cache = RangeCache::new();
    cache.load_index(|_| Err(StoreError::Corrupt("block".into()))).unwrap_err();
    assert!(!cache.wants_index());
    assert_eq!(scan(&cache, whole_index(), Order::Asc).1, whole_index());
}

#[test]
fn during_a_write_only_a_descending_scan_beyond_the_copies_avoids_them() {
    let (cache, _) = filled(10_000, 100_000);
    let slow = engine_key(18_000)..engine_key(18_010);
    let mut database = Database::new();
    database.insert(engine_key(18_000), vec![1].into());
    cache.load_slow_range(&slow, |gap| Ok(read(&database, gap, 10))).unwrap();
    let served = |span: &Span, order| scan(&cache, span.clone(), order).0.len();
    let (from_below, to_above) = (engine_key(17_000)..slow.end.clone(), slow.start.clone()..engine_key(19_000));
    assert_eq!(served(&from_below, Order::Desc), 1);
    let stalled = || {
        assert_eq!([served(&slow, Order::Desc), served(&to_above, Order::Asc)], [1, 1]);
        assert_eq!(served(&from_below, Order::Desc), 0);
        Ok(())
    };
    cache.write(&[], stalled).unwrap();
}

//! Usage per prefix and the counters of quotas, compared with sums over a list of all versions.

use std::collections::BTreeMap;

use metcd_core::state::command::{Body, Compact, FEATURE_LEVEL, RevisionJump, SetQuota, Txn, TxnOpBody};
use metcd_core::state::outcome::CommandError;
use metcd_core::state::quota::QuotaMeter;
use metcd_core::state::usage::{Amount, Usage, UsageQuery};
use metcd_core::state::{State, facts, level};
use metcd_storage::snapshot::{install, write_file};
use metcd_storage::store::open;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::backends::BACKENDS;
use crate::support::{Node, command, delete, member_of, put, txn_op_of};

/// Each key with the prefixes that contain it, by level.
const KEYS: [(&[u8], &[&[u8]]); 10] = [
    (b"/r/a/1", &[b"/r/", b"/r/a/"]),
    (b"/r/a/2", &[b"/r/", b"/r/a/"]),
    (b"/r/a/x/1", &[b"/r/", b"/r/a/"]),
    (b"/r/ab/1", &[b"/r/", b"/r/ab/"]),
    (b"/r/b\0\xff/1", &[b"/r/", b"/r/b\0\xff/"]),
    (b"/r/own/1", &[b"/r/", b"/r/own/"]),
    (b"/r/", &[b"/r/"]),
    (b"/r/flat", &[b"/r/"]),
    (b"/r", &[]),
    (b"\xff\xff", &[]),
];

/// The revision and the value size of each version of each key. A deletion has no size.
#[derive(Default)]
struct Versions(BTreeMap<&'static [u8], Vec<(u64, Option<u64>)>>);

impl Versions {
    fn sum(&self, compacted: u64, selects: impl Fn(&[u8]) -> bool) -> Amount {
        let mut sum = Amount::default();
        for (key, versions) in self.0.iter().filter(|(key, _)| selects(key)) {
            for (at, (revision, value)) in versions.iter().enumerate() {
                let size = key.len() as u64 + value.unwrap_or(0) + 64;
                // A deletion is obsolete at its own revision, and a value at the revision of its successor.
                let obsolete_at = value.map_or(Some(*revision), |_| versions.get(at + 1).map(|next| next.0));
                match obsolete_at {
                    None => (sum.keys, sum.live_bytes) = (sum.keys + 1, sum.live_bytes + size),
                    Some(revision) if revision > compacted => sum.history_bytes += size,
                    Some(_) => {}
                }
            }
        }
        sum
    }
}

fn query(prefix: &[u8], depth: usize, limit: usize) -> UsageQuery {
    UsageQuery {
        prefix: prefix.to_vec(),
        delimiter: b"/".to_vec(),
        depth,
        limit,
    }
}

fn usage(node: &Node, query: &UsageQuery) -> Usage {
    node.reader().usage(query, &mut || true).unwrap().unwrap()
}

fn quota(prefix: &'static [u8], per_child: bool, max_bytes: u64) -> Body {
    Body::SetQuota(SetQuota {
        prefix: prefix.into(),
        per_child,
        max_bytes,
    })
}

fn bytes(amount: Amount) -> u64 {
    amount.live_bytes + amount.history_bytes
}

fn check_usage(node: &Node, versions: &Versions) {
    let compacted = node.reader().compacted_revision();
    let mut expected = BTreeMap::new();
    for (key, prefixes) in KEYS {
        for prefix in prefixes {
            expected.insert((prefix.to_vec(), false), versions.sum(compacted, |key| key.starts_with(prefix)));
        }
        if prefixes.len() < 2 {
            expected.insert((key.to_vec(), true), versions.sum(compacted, |other| other == key));
        }
    }
    expected.retain(|_, amount| bytes(*amount) > 0);
    let all = usage(node, &query(b"", 2, 100));
    let found = all.entries.iter().map(|entry| ((entry.name.clone(), entry.is_key), entry.amount));
    assert_eq!(found.collect::<BTreeMap<_, _>>(), expected);
    assert_eq!((all.total, all.omitted), (versions.sum(compacted, |_| true), 0));
    assert_eq!(bytes(all.total), node.reader().logical_bytes());
    assert!(all.entries.is_sorted_by(|a, b| bytes(a.amount) >= bytes(b.amount)));

    let few = usage(node, &query(b"", 2, 3));
    assert_eq!(few.entries, all.entries[..all.entries.len().min(3)]);
    assert_eq!(
        (few.total, few.entries.len() + few.omitted as usize),
        (all.total, all.entries.len())
    );
    let part = usage(node, &query(b"/r/a", 0, 1));
    assert_eq!(part.total, versions.sum(compacted, |key| key.starts_with(b"/r/a")));
}

fn check_meter(node: &Node, meter: &mut QuotaMeter, versions: &Versions) {
    let reader = node.reader();
    let sum = |selects: &dyn Fn(&[u8]) -> bool| bytes(versions.sum(reader.compacted_revision(), selects));
    let usage = meter.advance(&reader, &|| true).unwrap().unwrap();
    let reports = usage.report();
    // The quotas are so small that they permit no history, and the quota per child covers each key of its prefix.
    let history = |selects: &dyn Fn(&[u8]) -> bool| versions.sum(reader.compacted_revision(), selects).history_bytes;
    let has_quota = |key: &[u8]| reports.iter().any(|report| key.starts_with(&report.quota.prefix));
    assert_eq!(usage.history_budget() == 0, history(&has_quota) > 0);
    assert_eq!(reader.history_bytes(), history(&|_| true));
    let budget = reader.history_bytes() / 2;
    let revision = reader.revision_for_history_budget(budget).unwrap();
    let left = |revision| versions.sum(revision, |_| true).history_bytes;
    assert!(left(revision) <= budget && (budget == 0 || left(revision - 1) > budget - budget / 8));
    assert_eq!(reports.len(), reader.quotas().len());
    let has_own = reports.iter().any(|report| report.quota.prefix == b"/r/own/"[..]);
    for report in reports {
        let expected = if report.quota.per_child {
            let children = [&b"/r/a/"[..], b"/r/ab/", b"/r/b\0\xff/", b"/r/own/"];
            let children = children.into_iter().filter(|child| !has_own || *child != b"/r/own/");
            let direct = sum(&|key| key == b"/r/" || key == b"/r/flat");
            children.map(|child| sum(&|key| key.starts_with(child))).fold(direct, u64::max)
        } else {
            sum(&|key| key.starts_with(&report.quota.prefix))
        };
        assert_eq!(report.bytes, expected, "{report:?}");
    }
}

#[test]
fn usage_and_quota_counters_equal_an_independent_sum_on_all_engines() {
    for (seed, backend) in BACKENDS.into_iter().enumerate() {
        let directory = tempfile::tempdir().unwrap();
        let mut node = Node::of(open(backend, directory.path()).unwrap(), &[1]);
        let (mut versions, mut meter) = (Versions::default(), QuotaMeter::default());
        let mut random = StdRng::seed_from_u64(seed as u64);
        node.run(quota(b"/r/", true, 1));
        for _ in 0..600 {
            let (key, _) = KEYS[random.random_range(0..KEYS.len())];
            let (revision, compacted) = (node.reader().revision(), node.reader().compacted_revision());
            match random.random_range(0..40) {
                0..20 => {
                    let size = random.random_range(0..300);
                    let revision = node.put(key, &vec![7; size]).revision;
                    versions.0.entry(key).or_default().push((revision, Some(size as u64)));
                }
                20..27 if node.run(delete(key)).result.is_ok() => versions.0.entry(key).or_default().push((revision + 1, None)),
                27..32 => {
                    let revision = random.random_range(compacted..=revision);
                    node.run(Body::Compact(Compact { revision }));
                }
                32 => drop(node.run(Body::RevisionJump(RevisionJump { revision: revision + 5 }))),
                33..35 => {
                    let prefix = [&b""[..], b"/r/", b"/r/a", b"/r/own/", b"\xff"][random.random_range(0..5)];
                    node.run(quota(prefix, false, random.random_range(0..3)));
                }
                35 => {
                    let file = directory.path().join("snapshot");
                    let quotas = node.reader().quotas();
                    write_file(node.state.snapshot_view(), &file).unwrap();
                    node.state.begin_replacement();
                    install(&file, &*node.store).unwrap();
                    node.state.reload().unwrap();
                    assert_eq!(node.reader().quotas(), quotas);
                    std::fs::remove_file(file).unwrap();
                }
                36 => assert_eq!(
                    meter.advance(&node.reader(), &|| false).unwrap().map(|usage| usage.revision()),
                    None
                ),
                _ => node.collect_all_garbage(),
            }
            // The meter also has to skip several commands at once.
            if random.random_range(0..3) == 0 {
                check_usage(&node, &versions);
                check_meter(&node, &mut meter, &versions);
            }
        }
        assert_eq!(State::open(node.store.clone()).unwrap().reader().quotas(), node.reader().quotas());
    }
}

#[test]
fn a_scan_blocks_no_writes_and_reports_one_revision() {
    let mut node = Node::new();
    for number in 0..3500 {
        node.put(format!("a/{:04}", number % 2500).as_bytes(), b"v");
    }
    let (reader, query) = (node.reader(), query(b"", 1, 10));
    let (before, mut steps) = (usage(&node, &query), 0);
    let mut write_between_steps = || {
        // These writes would deadlock if the scan held a lock of the store.
        steps += 1;
        node.run(delete(format!("a/{:04}", 2500 - steps).as_bytes()));
        let revision = node.put(b"z/new", b"v").revision;
        node.run(Body::Compact(Compact { revision }));
        node.collect_all_garbage();
        true
    };
    assert_eq!(reader.usage(&query, &mut write_between_steps).unwrap(), Some(before));
    assert_eq!(steps, 4, "a step reads 1,000 records");
    assert_eq!(reader.usage(&query, &mut || false).unwrap(), None);
}

#[test]
fn growth_counts_the_larger_branch_and_no_other_prefix() {
    let mut node = Node::new();
    node.run(quota(b"q/", true, 1000));
    node.put(b"other", &[0; 5000]);
    node.put(b"q/a/1", &[0; 431]);
    let usage = QuotaMeter::default().advance(&node.reader(), &|| true).unwrap().unwrap();
    let exceeded = |body: Body| {
        let growth = node.reader().growth(&body)?;
        assert!(growth.is_decided_by(&usage));
        growth
            .exceeded(&usage)
            .map(|(counter, _)| String::from_utf8(counter.prefix.clone()).unwrap())
    };
    // Each put has 500 logical bytes.
    let op = |key: &str| txn_op_of(TxnOpBody::Put(put(key.as_bytes(), &[0; 431])));
    let txn = |then, or_else| Txn {
        then,
        or_else,
        ..Txn::default()
    };
    assert_eq!(exceeded(Body::Put(put(b"q/a/2", &[0; 431]))), None);
    assert_eq!(exceeded(Body::Put(put(b"q/a/2", &[0; 432]))).unwrap(), "q/a/");
    assert_eq!(exceeded(Body::Put(put(b"q/flat", &[0; 1000]))).unwrap(), "q/");
    assert_eq!(exceeded(Body::Put(put(b"r/a/2", &[0; 9000]))), None);
    assert_eq!(exceeded(delete(b"q/a/1")), None);
    assert_eq!(
        exceeded(Body::Txn(txn(vec![op("q/a/2"), op("q/b/1"), op("q/b/2")], vec![op("q/a/3")]))),
        None
    );
    let nested = txn_op_of(TxnOpBody::Txn(txn(vec![], vec![op("q/a/3")])));
    assert_eq!(exceeded(Body::Txn(txn(vec![], vec![op("q/a/2"), nested]))).unwrap(), "q/a/");
}

#[test]
fn quotas_need_level_4_and_leave_no_record_after_their_removal() {
    assert_eq!(facts::level(&command(1, quota(b"a/", false, 1))), level::FOURTH);
    let mut node = Node::at_level(FEATURE_LEVEL);
    let has_record = |node: &Node| node.records().iter().any(|record| record.key == b"quotas");
    assert!(!has_record(&node));
    node.run(quota(b"a/", false, 1));
    assert_eq!(node.run(quota(b"a/", true, 0)).result, Err(CommandError::NotFound));
    node.state.force_new_cluster(9, &[member_of(1, FEATURE_LEVEL)], 100).unwrap();
    assert!(has_record(&node));
    assert!(node.run(quota(b"a/", false, 0)).result.is_ok());
    assert!(!has_record(&node));
    assert!(!State::open(node.store.clone()).unwrap().reader().has_quotas());
}

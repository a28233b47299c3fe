//! Property tests of the state machine against the model, with random batching, restarts and snapshots.

use std::sync::Arc;

use bytes::Bytes;
use metcd_core::kv_store::{KvStore, MemoryStore};
use metcd_core::state::command::{
    Body, Command, Compact, Compare, Conditions, Delete, DeleteRange, FEATURE_LEVEL, Idempotency, KeySpan, LeaseExpire, LeaseGrant,
    LeaseRevoke, Put, RevisionFilter, RevisionJump, Txn, TxnGet, TxnOp, TxnOpBody,
};
use metcd_core::state::compression::compress;
use metcd_core::state::outcome::{
    CommandError, CommandResult, DeleteRangeResult, DeleteResult, PutResult, Success, TxnResponse, TxnResult,
};
use metcd_core::state::reader::{RangeQuery, ReadError};
use metcd_core::state::watch::{Event, EventKind, RevisionEvents, WatchFilter};
use metcd_core::state::{State, StateReader};
use proptest::prelude::*;
use raft::eraftpb::Entry;

use crate::model::{Keys, Model};
use crate::support::{
    CLUSTER, TERM, all_keys, batch_of, command, count_of, drain, entry, everything, evict_up_to, member_of, payload, records_of, replay_of,
    txn_op_of,
};

/// Keys with edge cases for ordering and escaping.
pub const KEYS: [&[u8]; 9] = [b"a", b"a\0", b"a\0b", b"ab", b"b/1", b"b/2", b"b/3", b"\0", b"\xff\xff"];

fn key() -> impl Strategy<Value = Bytes> {
    (0..KEYS.len()).prop_map(|at| Bytes::from_static(KEYS[at]))
}

fn value() -> impl Strategy<Value = Bytes> {
    proptest::collection::vec(prop_oneof![Just(0u8), Just(b'x'), any::<u8>()], 0..4).prop_map(Bytes::from)
}

fn span() -> impl Strategy<Value = KeySpan> {
    prop_oneof![
        key().prop_map(|key| KeySpan::single(&key)),
        key().prop_map(|key| KeySpan::prefix(&key[..1])),
        Just(KeySpan::prefix(b"")),
        (key(), key()).prop_map(|(start, end)| KeySpan { start, end: Some(end) }),
        key().prop_map(|start| KeySpan { start, end: None }),
    ]
}

fn conditions() -> impl Strategy<Value = Option<Conditions>> {
    let some = (any::<u8>(), 1u64..20).prop_map(|(which, revision)| {
        let mut conditions = Conditions::default();
        match which % 5 {
            0 => conditions.if_match_any = true,
            1 => conditions.if_match = vec![revision, revision + 1, revision + 2],
            2 => conditions.if_none_match_any = true,
            3 => conditions.if_none_match = vec![revision, revision + 1],
            _ => conditions.if_match_never = true,
        }
        conditions
    });
    proptest::option::weighted(0.25, some)
}

fn put() -> impl Strategy<Value = Put> {
    let lease = prop_oneof![4 => Just(0u64), 2 => 1u64..6];
    let ttl_ms = prop_oneof![4 => Just(0u64), 1 => Just(5000u64)];
    let keeps = proptest::option::weighted(0.2, any::<[bool; 2]>());
    (key(), value(), conditions(), lease, ttl_ms, any::<bool>(), keeps).prop_map(
        |(key, value, conditions, lease, ttl_ms, want_prev, keeps)| {
            let [keep_value, keep_lease] = keeps.unwrap_or_default();
            Put {
                key,
                value,
                conditions,
                lease,
                ttl_ms,
                want_prev,
                keep_value,
                keep_lease,
                compressed: false,
            }
        },
    )
}

fn delete_range() -> impl Strategy<Value = DeleteRange> {
    (span(), 0u64..6, any::<bool>()).prop_map(|(span, max_keys, want_prev)| DeleteRange {
        span,
        max_keys,
        want_prev,
        max_response_bytes: 0,
    })
}

fn revision_filter() -> impl Strategy<Value = Option<RevisionFilter>> {
    let bound = || proptest::option::weighted(0.3, 0u64..12);
    let some = (bound(), bound(), bound(), bound()).prop_map(|(min_mod, max_mod, min_create, max_create)| RevisionFilter {
        min_mod,
        max_mod,
        min_create,
        max_create,
    });
    proptest::option::weighted(0.2, some)
}

fn txn_op() -> impl Strategy<Value = TxnOp> {
    let how = (0u64..4, any::<[bool; 3]>(), proptest::bool::weighted(0.2));
    let which = (prop_oneof![3 => Just(0i32), 2 => 0..5i32], revision_filter());
    let past = proptest::option::weighted(0.2, 0u64..12);
    let get = (span(), how, which, past).prop_map(
        |(span, (limit, [descending, keys_only, count_only], is_unlimited), (sort_by, filter), revision)| TxnGet {
            span,
            limit,
            descending,
            keys_only,
            count_only,
            single: false,
            is_unlimited,
            sort_by,
            filter,
            revision,
        },
    );
    let unconditional = put().prop_map(|put| Put { conditions: None, ..put });
    prop_oneof![
        3 => unconditional.prop_map(TxnOpBody::Put),
        1 => get.prop_map(TxnOpBody::Get),
        1 => delete_range().prop_map(TxnOpBody::Delete),
    ]
    .prop_map(txn_op_of)
}

fn txn() -> impl Strategy<Value = Txn> {
    let flat = txn_of(txn_op().boxed());
    let within = flat.clone().prop_map(|txn| txn_op_of(TxnOpBody::Txn(txn)));
    prop_oneof![2 => flat, 1 => txn_of(prop_oneof![2 => txn_op(), 1 => within].boxed())]
}

fn txn_of(op: BoxedStrategy<TxnOp>) -> BoxedStrategy<Txn> {
    let range = (proptest::option::weighted(0.2, span()), proptest::bool::weighted(0.1));
    let compare =
        (key(), 0..5i32, 0..4i32, 0u64..8, value(), range).prop_map(|(key, target, op, number, value, (span, is_negative))| Compare {
            key,
            target,
            op,
            number,
            value,
            span,
            is_negative,
        });
    let ops = || proptest::collection::vec(op.clone(), 0..5);
    let max_keys = prop_oneof![4 => Just(0u64), 1 => 1u64..12];
    (proptest::collection::vec(compare, 0..3), ops(), ops(), max_keys)
        .prop_map(|(compare, then, or_else, max_keys)| Txn {
            compare,
            then,
            or_else,
            max_keys,
            max_response_bytes: 0,
        })
        .boxed()
}

fn body() -> impl Strategy<Value = Body> {
    let delete = (key(), conditions(), any::<bool>()).prop_map(|(key, conditions, want_prev)| {
        Body::Delete(Delete {
            key,
            conditions,
            want_prev,
        })
    });
    let term = prop_oneof![3 => Just(TERM), 1 => Just(TERM - 1)];
    prop_oneof![
        10 => put().prop_map(Body::Put),
        4 => delete,
        2 => delete_range().prop_map(Body::DeleteRange),
        5 => txn().prop_map(Body::Txn),
        2 => (prop_oneof![3 => Just(0u64), 1 => 1u64..8]).prop_map(|id| Body::LeaseGrant(LeaseGrant { ttl_ms: 7000, id })),
        1 => (1u64..8).prop_map(|id| Body::LeaseRevoke(LeaseRevoke { id })),
        1 => (1u64..8, term).prop_map(|(id, term)| Body::LeaseExpire(LeaseExpire { id, term })),
        1 => (0u64..40).prop_map(|revision| Body::Compact(Compact { revision })),
        1 => (0u64..60).prop_map(|revision| Body::RevisionJump(RevisionJump { revision })),
        1 => (0u64..1500).prop_map(|up_to_stamp| Body::Evict(evict_up_to(up_to_stamp, TERM))),
    ]
}

fn idempotency() -> impl Strategy<Value = Option<Idempotency>> {
    let some = (0u8..4, 0u8..2).prop_map(|(key, fingerprint)| Idempotency {
        key: format!("key-{key}"),
        fingerprint: Bytes::copy_from_slice(&[fingerprint]),
        max_entries: 3,
        max_bytes: 0,
    });
    proptest::option::weighted(0.2, some)
}

/// One log entry: `again` duplicates of earlier commands, followed by new commands.
#[derive(Debug, Clone)]
pub struct Step {
    pub commands: Vec<(Body, Option<Idempotency>)>,
    again: usize,
    /// Ends the call of `apply`.
    pub ends_call: bool,
    /// Reopens the state after the call.
    pub reopens: bool,
    /// Garbage collection budget after the call.
    pub garbage: usize,
}

pub fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = (
        proptest::collection::vec((body(), idempotency()), 0..4),
        prop_oneof![4 => Just(0usize), 1 => 1usize..4],
        any::<bool>(),
        prop_oneof![5 => Just(false), 1 => Just(true)],
        0usize..4,
    )
        .prop_map(|(commands, again, ends_call, reopens, garbage)| Step {
            commands,
            again,
            ends_call,
            reopens,
            garbage,
        });
    proptest::collection::vec(step, 1..25)
}

/// The model's result for a command.
#[derive(Debug, Clone)]
pub enum Expected {
    Fresh(CommandResult),
    /// A duplicate proposal with its first result. If `is_kept`, the session must still have that result.
    Again {
        first: CommandResult,
        is_kept: bool,
    },
    /// A duplicate proposal with an idempotency key, which replays the stored result.
    Replayed,
}

/// Builds the log from `first_index` on, with the expected result of each command.
pub fn log_of(steps: &[Step], first_index: u64, model: &mut Model) -> Vec<(Entry, Vec<Expected>)> {
    let mut log = Vec::new();
    let mut proposed: Vec<(Command, CommandResult)> = Vec::new();
    for (n, step) in steps.iter().enumerate() {
        let time_ms = 100 * (n as u64 + 1);
        let (mut commands, mut expected) = (Vec::new(), Vec::new());
        for (command, first) in proposed.iter().rev().take(step.again) {
            commands.push(command.clone());
            expected.push(match &command.idempotency {
                Some(_) => Expected::Replayed,
                None => Expected::Again {
                    first: first.clone(),
                    is_kept: model.level >= 2 && is_kept(first, model.compacted_revision),
                },
            });
        }
        for (body, idempotency) in &step.commands {
            let new = Command {
                idempotency: idempotency.clone(),
                ..command(
                    proposed.len() as u64 + 1,
                    with_lease_base(body.clone(), crate::model::lease_base(model.level)),
                )
            };
            let outcome = model.run(&new, TERM, time_ms);
            expected.push(Expected::Fresh(outcome.clone()));
            proposed.push((new.clone(), outcome));
            commands.push(new);
        }
        // Each member decides whether it compresses.
        if model.level >= 4 && n % 3 != 2 {
            commands = commands.iter().map(|command| compress(command).into_owned()).collect();
        }
        let low_water = (proposed.len() as u64).saturating_sub(8);
        log.push((
            entry(first_index + n as u64, time_ms, &payload(1, 1, low_water, commands)),
            expected,
        ));
    }
    log
}

/// Whether a session can replay this result since level 2. It stores results without key-values, and recomputes a transaction without
/// changes unless its revision is compacted.
fn is_kept(outcome: &CommandResult, compacted_revision: u64) -> bool {
    match &outcome.result {
        Ok(Success::Put(PutResult { prev, .. }) | Success::Delete(DeleteResult { prev })) => prev.is_none(),
        Ok(Success::DeleteRange(DeleteRangeResult { prev, .. })) => prev.is_empty(),
        Ok(Success::Txn(TxnResult { responses, .. })) => {
            let is_small = responses.iter().all(|response| match response {
                TxnResponse::Put { prev, .. } => prev.is_none(),
                TxnResponse::Delete { prev, .. } => prev.is_empty(),
                TxnResponse::Get { .. } | TxnResponse::Txn { .. } => false,
            });
            is_small && (outcome.revision >= compacted_revision || responses.iter().any(TxnResponse::has_changed))
        }
        Ok(_) => true,
        Err(rejection) => matches!(
            rejection,
            CommandError::NotFound | CommandError::PreconditionFailed { .. } | CommandError::LeaseNotFound { .. }
        ),
    }
}

fn fresh(level: u32) -> (Arc<dyn KvStore>, State) {
    let store: Arc<dyn KvStore> = Arc::new(MemoryStore::new());
    let mut state = State::open(store.clone()).unwrap();
    state.bootstrap(CLUSTER, &[1, 2, 3].map(|id| member_of(id, level))).unwrap();
    (store, state)
}

pub fn check_reads(reader: &StateReader, model: &Model) {
    let compacted = model.compacted_revision;
    assert_eq!((reader.revision(), reader.compacted_revision()), (model.revision(), compacted));
    for (revision, keys) in model.at.iter().enumerate().skip(1) {
        let revision = revision as u64;
        if revision < compacted {
            assert!(matches!(reader.get(b"a", Some(revision)), Err(ReadError::Compacted { .. })));
            assert!(matches!(
                reader.range(&RangeQuery {
                    revision: Some(revision),
                    ..all_keys()
                }),
                Err(ReadError::Compacted { .. })
            ));
            continue;
        }
        for key in KEYS {
            let (at, kv) = reader.get(key, Some(revision)).unwrap();
            assert_eq!((at, kv.as_ref()), (revision, keys.get(key)), "{key:?} at {revision}");
        }
        check_lists(reader, keys, revision);
    }
    assert!(matches!(
        reader.get(b"a", Some(model.revision() + 1)),
        Err(ReadError::FutureRevision { .. })
    ));
}

fn check_lists(reader: &StateReader, keys: &Keys, revision: u64) {
    for (span, descending) in [
        (KeySpan::prefix(b""), false),
        (KeySpan::prefix(b""), true),
        (KeySpan::prefix(b"a"), true),
        (KeySpan::prefix(b"b"), false),
    ] {
        let mut expected: Vec<_> = keys.values().filter(|kv| span.contains(&kv.key)).cloned().collect();
        let query = RangeQuery {
            span: span.clone(),
            revision: Some(revision),
            with_count: true,
            limit: 2,
            descending,
            ..all_keys()
        };
        let count_only = reader.range(&count_of(query.clone())).unwrap();
        assert_eq!((count_only.kvs.len(), count_only.count), (0, expected.len() as u64));
        if descending {
            expected.reverse();
        }
        let mut listed = Vec::new();
        let mut after = None;
        loop {
            let page = reader
                .range(&RangeQuery {
                    after: after.clone(),
                    ..query.clone()
                })
                .unwrap();
            assert_eq!(page.count, expected.len() as u64);
            listed.extend(page.kvs);
            assert_eq!(page.more, listed.len() < expected.len());
            if !page.more {
                break;
            }
            after = listed.last().map(|kv| kv.key.to_vec());
        }
        assert_eq!(listed, expected, "{span:?} at {revision}");
    }
}

fn expected_changes(model: &Model, filter: &WatchFilter, after: u64) -> Vec<RevisionEvents> {
    let prev_of = |revision: u64, event: &Event| {
        let before = usize::try_from(revision - 1).unwrap();
        let was_there = event.kind == EventKind::Delete || event.kv.create_revision < revision;
        let is_known = filter.want_prev && was_there && before as u64 >= model.compacted_revision;
        is_known.then(|| model.at[before].get(&event.kv.key[..]).cloned()).flatten()
    };
    let changes = model.events.range(after + 1..).map(|(revision, events)| {
        let events = events.iter().filter(|event| filter.span.contains(&event.kv.key));
        RevisionEvents::new(
            *revision,
            events
                .map(|event| Event {
                    prev: prev_of(*revision, event),
                    ..event.clone()
                })
                .collect(),
        )
    });
    changes.filter(|change| !change.events.is_empty()).collect()
}

/// Removes compacted previous values, which may still be cached from an earlier watch.
fn without_compacted(mut changes: Vec<RevisionEvents>, compacted_revision: u64) -> Vec<RevisionEvents> {
    for change in changes.iter_mut().filter(|change| change.revision <= compacted_revision) {
        let events = change.events.iter().cloned();
        let events = events.map(|event| Event { prev: None, ..event });
        *change = RevisionEvents::new(change.revision, events.collect());
    }
    changes
}

pub fn check_watches_from_history(reader: &StateReader, model: &Model) {
    let b_only = WatchFilter {
        span: KeySpan::prefix(b"b"),
        ..everything(true)
    };
    for after in model.oldest_changes() - 1..=model.revision() {
        for filter in [everything(false), everything(true), b_only.clone()] {
            // The watch is new, so it reads all events from the history.
            let mut watcher = reader.watch(filter.clone(), after).unwrap();
            let seen = without_compacted(drain(&mut watcher), model.compacted_revision);
            assert_eq!(seen, expected_changes(model, &filter, after));
            assert_eq!(watcher.position(), model.revision());
        }
    }
    if model.compacted_revision > 0 {
        let rejected = model
            .oldest_changes()
            .checked_sub(2)
            .map(|after| reader.watch(everything(false), after));
        assert!(matches!(rejected, None | Some(Err(ReadError::Compacted { .. }))));
    }
}

pub fn check_the_rest(reader: &StateReader, model: &Model) {
    let leases: Vec<(u64, (u64, bool))> = reader
        .leases()
        .iter()
        .map(|lease| (lease.id, (lease.ttl_ms, lease.owned)))
        .collect();
    assert_eq!(leases, model.leases.iter().map(|(id, lease)| (*id, *lease)).collect::<Vec<_>>());
    for id in model.leases.keys() {
        let keys: Vec<Vec<u8>> = reader.lease_keys(*id).unwrap().iter().map(|key| key.to_vec()).collect();
        assert_eq!(keys, model.lease_keys(*id), "keys of lease {id}");
    }
    assert_eq!(reader.logical_bytes(), model.logical_bytes());
    let (revision, hash) = reader.hash(None).unwrap();
    assert_eq!(reader.recompute_hash(revision).unwrap(), hash);
    for revision in model.compacted_revision..=revision {
        assert_eq!(
            reader.hash(Some(revision)).unwrap().1,
            reader.recompute_hash(revision).unwrap(),
            "at {revision}"
        );
    }
}

pub fn check_outcome(found: &CommandResult, expected: &Expected) {
    match expected {
        Expected::Fresh(outcome) => assert_eq!(found, outcome),
        Expected::Replayed => assert!(found.replayed, "applied twice: {found:?}"),
        Expected::Again { is_kept: false, .. } if found.result == Err(CommandError::AlreadyApplied) => assert!(found.replayed),
        Expected::Again { first, .. } => assert_eq!(found, &replay_of(first)),
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn observable_state_matches_the_model(level in 1..=FEATURE_LEVEL, steps in steps()) {
        let mut model = Model::new(level);
        let log = log_of(&steps, 2, &mut model);
        let (store, mut state) = fresh(level);
        let live_filter = WatchFilter { span: KeySpan::prefix(b"b"), ..everything(false) };
        let mut live = state.reader().watch(live_filter.clone(), 1).unwrap();
        let (mut seen, mut live_from) = (Vec::new(), 1);
        let mut call: Vec<Entry> = Vec::new();
        let mut expected = Vec::new();
        for (step, (entry, outcomes)) in steps.iter().zip(&log) {
            call.push(entry.clone());
            expected.extend(outcomes.iter().cloned());
            if !step.ends_call && entry.index <= log.len() as u64 {
                continue;
            }
            let results = state.apply(&call).unwrap();
            assert_eq!(results.len(), expected.len());
            results.iter().zip(&expected).for_each(|((_, found), expected)| check_outcome(found, expected));
            seen.extend(drain(&mut live));
            assert_eq!(live.position(), state.reader().revision());
            if step.garbage > 0 {
                state.collect_garbage(step.garbage).unwrap();
            }
            if step.reopens {
                // After a crash, replayed entries must not be applied twice.
                state = State::open(store.clone()).unwrap();
                assert_eq!(state.apply(&call).unwrap(), Vec::new());
                assert_eq!(seen.split_off(0), expected_until(&model, &live_filter, live_from, state.reader().revision()));
                live_from = state.reader().revision();
                live = state.reader().watch(live_filter.clone(), live_from).unwrap();
            }
            call.clear();
            expected.clear();
        }
        assert_eq!(seen, expected_changes(&model, &live_filter, live_from));
        let reader = state.reader();
        check_reads(&reader, &model);
        check_watches_from_history(&reader, &model);
        check_the_rest(&reader, &model);
        while state.collect_garbage(2).unwrap() {}
        check_reads(&reader, &model);
        check_watches_from_history(&reader, &model);
        check_the_rest(&reader, &model);
    }

    #[test]
    fn equal_logs_give_equal_states_regardless_of_batching_gc_and_snapshots(level in 1..=FEATURE_LEVEL, steps in steps()) {
        let mut model = Model::new(level);
        let log = log_of(&steps, 2, &mut model);
        let entries: Vec<Entry> = log.into_iter().map(|(entry, _)| entry).collect();
        let (_, mut at_once) = fresh(level);
        at_once.apply(&entries).unwrap();
        let (_, mut one_by_one) = fresh(level);
        for entry in &entries {
            one_by_one.apply(std::slice::from_ref(entry)).unwrap();
            one_by_one.collect_garbage(3).unwrap();
        }
        let records = records_of(&at_once);
        assert_eq!(records, records_of(&one_by_one));
        assert_eq!(at_once.reader().hash(None).unwrap(), one_by_one.reader().hash(None).unwrap());

        // A copy taken halfway must reach the same state.
        let (first, rest) = entries.split_at(entries.len() / 2);
        let (_, mut origin) = fresh(level);
        origin.apply(first).unwrap();
        let store = Arc::new(MemoryStore::new());
        store.write(batch_of(records_of(&origin))).unwrap();
        let mut copy = State::open(store).unwrap();
        copy.apply(rest).unwrap();
        while copy.collect_garbage(2).unwrap() {}
        assert_eq!(records, records_of(&copy));
        check_reads(&copy.reader(), &model);
        check_watches_from_history(&copy.reader(), &model);
        check_the_rest(&copy.reader(), &model);
    }
}

fn expected_until(model: &Model, filter: &WatchFilter, after: u64, until: u64) -> Vec<RevisionEvents> {
    expected_changes(model, filter, after)
        .into_iter()
        .filter(|change| change.revision <= until)
        .collect()
}

#[test]
fn duplicate_proposal_replays_the_stored_result() {
    let (_, mut state) = fresh(1);
    let commands = vec![command(1, Body::Put(crate::support::put(b"k", b"v")))];
    let first = state.apply(&[entry(2, 1, &payload(1, 1, 1, commands.clone()))]).unwrap();
    let again = state.apply(&[entry(3, 2, &payload(1, 1, 1, commands))]).unwrap();
    assert_eq!(
        first[0].1.result,
        Ok(Success::Put(PutResult {
            created: true,
            prev: None,
            lease: 0
        }))
    );
    assert_eq!(again[0], (first[0].0, replay_of(&first[0].1)));
}

/// Adds `base` to the generated lease IDs, so that they name the leases that the cluster assigns.
#[allow(clippy::wildcard_enum_match_arm, reason = "the other commands name no lease")]
fn with_lease_base(mut body: Body, base: u64) -> Body {
    fn of_txn(txn: &mut Txn) -> Vec<&mut u64> {
        let ids = txn.then.iter_mut().chain(&mut txn.or_else).flat_map(|op| match &mut op.body {
            Some(TxnOpBody::Put(put)) => vec![&mut put.lease],
            Some(TxnOpBody::Txn(txn)) => of_txn(txn),
            _ => Vec::new(),
        });
        ids.collect()
    }
    let ids = match &mut body {
        Body::Put(Put { lease: id, .. })
        | Body::LeaseGrant(LeaseGrant { id, .. })
        | Body::LeaseRevoke(LeaseRevoke { id })
        | Body::LeaseExpire(LeaseExpire { id, .. }) => vec![id],
        Body::Txn(txn) => of_txn(txn),
        _ => Vec::new(),
    };
    ids.into_iter().filter(|id| **id != 0).for_each(|id| *id += base);
    body
}

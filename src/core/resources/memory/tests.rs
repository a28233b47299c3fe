use super::*;
use crate::testing::random::Random;

/// The sizes are in MiB.
fn percent(headroom: &mut Headroom, limit: u64, used: u64, store: u64) -> u64 {
    headroom.percent_used(Usage {
        limit: limit << 20,
        used: used << 20,
        store: store << 20,
    })
}

fn full() -> Headroom {
    let mut headroom = Headroom::default();
    assert_eq!(percent(&mut headroom, 512, 360, 280), 80);
    assert!(percent(&mut headroom, 512, 448, 360) < FULL);
    assert_eq!(percent(&mut headroom, 512, 468, 376), FULL);
    assert_eq!(percent(&mut headroom, 512, 430, 376), FULL, "the rejection ends the load");
    headroom
}

/// Each pair is the memory in use and the size of the store, under a limit of 512 MiB.
#[track_caller]
fn assert_accepts(headroom: &mut Headroom, steps: &[(u64, u64)]) {
    for &(used, store) in steps {
        assert!(percent(headroom, 512, used, store) < FULL, "{used} {store}");
    }
}

#[test]
fn deletion_resumes_writes_although_the_allocator_keeps_the_memory() {
    assert_accepts(&mut full(), &[(500, 360), (505, 300), (505, 370), (505, 100), (505, 200)]);
}

#[test]
fn values_that_do_not_fit_into_the_gaps_lower_the_capacity() {
    let headroom = &mut full();
    assert_accepts(headroom, &[(480, 280), (492, 290)]);
    assert_eq!(percent(headroom, 512, 498, 296), FULL);
}

#[test]
fn each_compaction_permits_further_deletions() {
    let usage = |used: u64| Usage {
        limit: 256 << 20,
        used: used << 20,
        store: 170 << 20,
    };
    assert_eq!(usage(200).for_commands(None), 24 << 20);
    assert_eq!(usage(210).for_commands(Some(9 << 20)), 14 << 20);
    assert_eq!(usage(230).for_commands(Some(9 << 20)), 0);
    assert!(!usage(230).is_critical() && usage(250).is_critical());
    assert_eq!(usage(250).for_commands(Some(0)), MIN_REQUEST_BYTES);
}

fn usage(used: u64, store: u64) -> Usage {
    Usage {
        limit: 512 << 20,
        used: used << 20,
        store: store << 20,
    }
}

#[test]
fn large_request_does_not_lower_the_free_memory_of_the_next() {
    let idle = usage(140, 100);
    assert_eq!(usage(450, 100).without_requests_since(idle).free(), idle.free());
    assert_eq!(usage(450, 120).without_requests_since(idle).free(), idle.free() - (30 << 20));
    assert_eq!(usage(100, 60).without_requests_since(idle).free(), 380 << 20);
}

#[test]
fn store_on_disk_needs_memory_only_for_its_caches() {
    for (used, store, free) in [(40, 1, 440), (40, 9000, 352), (150, 9000, 330), (500, 9000, 208)] {
        assert_eq!(usage(used, store).with_store_on_disk(0).free(), free << 20);
    }
    assert_eq!(usage(40, 9000).with_store_on_disk(32 << 20).free(), 336 << 20);
}

#[test]
fn peak_of_clients_does_not_lower_the_reported_growth() {
    let mut headroom = Headroom::default();
    let usage = Usage {
        limit: 1024 << 20,
        used: 900 << 20,
        store: 520 << 20,
    };
    headroom.percent_used(usage);
    assert_eq!(headroom.max_growth(usage), 376 << 20);
}

#[test]
fn higher_limit_applies_at_once() {
    assert!(percent(&mut full(), 1024, 468, 376) < 80);
}

#[test]
fn store_that_does_not_grow_keeps_its_writes() {
    let steps = [(470, 400), (475, 405), (460, 390), (508, 395), (479, 405), (479, 398)];
    assert_accepts(&mut Headroom::default(), &steps);
    assert_accepts(&mut Headroom::default(), &[(495, 400), (496, 402), (495, 400)]);
}

#[test]
fn memory_of_clients_does_not_fill_the_store() {
    assert_eq!(percent(&mut Headroom::default(), 32, 31, 1), 0);
    assert_accepts(&mut Headroom::default(), &[(510, 30), (510, 40), (510, 200)]);
    assert_accepts(&mut Headroom::default(), &[(430, 340), (508, 340), (430, 340), (445, 355)]);
}

#[test]
fn shipped_sizes_reach_their_quota_first() {
    assert!(percent(&mut Headroom::default(), 2560, 1545, 1200) < 80);
    assert!(percent(&mut Headroom::default(), 1024, 569, 450) < 80);
}

#[test]
fn store_below_its_minimum_capacity_is_never_full() {
    for limit in (6..16).map(|power| 1_u64 << (20 + power)) {
        let store = min_capacity(limit) - 1;
        let percent = Headroom::default().percent_used(Usage { limit, used: limit, store });
        assert!(percent < FULL, "{limit}");
    }
    assert_eq!(min_capacity(1 << 30), 512 << 20);
}

#[test]
fn snapshot_hurries_only_if_its_history_enlarges_the_store() {
    let memory = MemoryUse {
        for_history: Some(20),
        ..MemoryUse::default()
    };
    for (growth, compacted, must_hurry) in [(11, 11, true), (10, 900, false), (900, 10, false)] {
        assert_eq!(memory.snapshot_retains_too_much(|| growth, compacted), must_hurry);
        assert!(!MemoryUse::default().snapshot_retains_too_much(|| growth, compacted));
    }
}

const SERVING: MemberState = MemberState {
    can_reject: true,
    has_keys_in_memory: true,
    is_serving: true,
    index_cache_bytes: 0,
    compacted_revision: 0,
    since_turn: None,
};

/// Returns the verdict on the last pair of used memory and store size.
fn verdict(steps: &[(u64, u64, MemberState)]) -> MemoryUse {
    let mut rule = MemoryRule::default();
    let verdicts = Vec::from_iter(steps.iter().map(|&(used, store, member)| rule.judge(usage(used, store), member).0));
    verdicts[steps.len() - 1]
}

#[test]
fn list_retains_a_part_of_the_free_memory_or_of_the_limit_of_the_store() {
    assert_eq!(verdict(&[(80, 10, SERVING)]).for_list(0, 0), 100 << 20);
    assert_eq!(verdict(&[(500, 400, SERVING)]).for_list(0, 0), MIN_RETAINED_BYTES);
    let on_disk = verdict(&[(
        500,
        400,
        MemberState {
            has_keys_in_memory: false,
            ..SERVING
        },
    )]);
    assert_eq!([on_disk.for_list(7, 10), on_disk.for_list(7, 0)], [3 + (64 << 20), 4 << 30]);
}

#[test]
fn only_a_serving_memory_store_with_a_limit_rejects_writes() {
    let filled = |member| verdict(&[(448, 360, member), (468, 376, member)]);
    assert!(filled(SERVING).rejects_writes);
    assert!(
        !filled(MemberState {
            is_serving: false,
            ..SERVING
        })
        .rejects_writes
    );
    assert_eq!(
        filled(MemberState {
            has_keys_in_memory: false,
            ..SERVING
        })
        .percent,
        0
    );
    let warns = filled(MemberState {
        can_reject: false,
        ..SERVING
    });
    assert_eq!(
        (warns.percent, warns.rejects_writes, warns.for_reads, warns.for_commands),
        (FULL, false, None, None)
    );
}

#[test]
fn memory_of_a_large_request_counts_only_after_a_while_or_on_a_full_member() {
    let after = |seconds| MemberState {
        since_turn: Some(Duration::from_secs(seconds)),
        ..SERVING
    };
    let free = |steps: &[_]| verdict(steps).for_reads.unwrap() >> 20;
    assert_eq!(free(&[(140, 100, SERVING), (240, 100, after(3))]), 340);
    assert_eq!(free(&[(140, 100, SERVING), (240, 100, after(4))]), 240);
    assert_eq!(free(&[(448, 360, SERVING), (460, 376, SERVING), (475, 377, after(0))]), 5);
}

/// A member whose store grows and shrinks, and whose clients and allocator take any further memory.
struct Run {
    random: Random,
    rule: MemoryRule,
    usage: Usage,
    member: MemberState,
}

impl Run {
    /// Measures a store of this size in a process of at least `min_used` bytes.
    fn measure(&mut self, store: u64, min_used: u64) -> MemoryUse {
        // The kernel kills a larger process.
        let max_used = self.usage.limit - (1 << 20);
        let min_used = min_used.max(store).min(max_used);
        self.usage.store = store;
        self.usage.used = min_used + self.random.below(max_used - min_used + 1);
        self.member.since_turn = Some(Duration::from_secs(self.random.below(8)));
        self.rule.judge(self.usage, self.member).0
    }

    /// Writes until the store is full. Returns the last size that has accepted writes.
    fn fill(&mut self) -> Option<u64> {
        let limit = self.usage.limit;
        while self.usage.store < limit - limit / 32 {
            let size = self.usage.store;
            let grown = size + self.random.below(limit / 64);
            if self.measure(grown, grown + MIN_BASE_BYTES).rejects_writes {
                return Some(size);
            }
            let has_grown_back = (0..3).any(|_| self.measure(grown, 0).rejects_writes);
            assert!(!has_grown_back, "a store that does not grow keeps its writes: {:?}", self.usage);
        }
        None
    }
}

#[test]
fn only_growth_fills_a_store_and_deletions_always_free_it() {
    for seed in 0..300 {
        let mut random = Random(seed);
        let limit = (128 << 20 << random.below(8)) + random.below(128 << 20);
        let member = SERVING;
        let usage = Usage { limit, used: 0, store: 0 };
        let mut run = Run {
            random,
            rule: MemoryRule::default(),
            usage,
            member,
        };
        for _ in 0..5 {
            let accepted = run.fill().unwrap_or_else(|| panic!("seed {seed}: the store takes all memory"));
            let full = run.usage.store;
            // The end of the load frees some memory, which must not resume the writes.
            let within_reserve = limit - reserve(limit) - reserve(limit) / 2;
            assert!(
                (0..10).all(|_| run.measure(full, within_reserve).rejects_writes),
                "seed {seed}: the verdict flaps"
            );
            run.member.compacted_revision += 1;
            assert!(
                run.measure(full, within_reserve).for_commands >= Some(MIN_REQUEST_BYTES),
                "seed {seed}"
            );
            // The allocator can keep all memory of the deleted keys.
            let rest = accepted - run.random.below(2) * run.random.below(accepted);
            assert!(!run.measure(rest, limit).rejects_writes, "seed {seed}: the deletion frees nothing");
        }
    }
}

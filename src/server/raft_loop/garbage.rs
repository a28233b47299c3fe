//! The pace of garbage collection on the apply thread.
//!
//! All members collect garbage at the same time after a compaction. At full speed, they would take processor time from requests. While
//! commands arrive, the collection therefore pauses between steps, but it still scans an eighth more changes than the commands add.
//!
//! Commands precede a step. Under constant overload, the garbage would then fill the disk or the memory, so they take turns after a while.
//! A turn scans only what the later commands have added. Its time is limited too, because the garbage of large values would stall small
//! writes. That limit rises with the delay, so the collection keeps up if the changes of a batch take less than [`MAX_TURN`].
//!
//! A member that catches up has no pauses between its commands. Its collection can use the [`SavedTime`] instead.

use std::time::{Duration, Instant};

/// Maximum and minimum number of changes in one step.
const MAX_STEP: usize = 512;
const MIN_STEP: usize = 16;
/// Target duration of a step, which blocks incoming commands. The step size adapts to the speed of the engine.
const STEP_TIME: Duration = Duration::from_millis(1);
/// Maximum time between two steps. A member without commands for this time does not pause.
const PAUSE: Duration = Duration::from_millis(20);
/// For this number of applied changes, one more change is scanned without a pause. Twice the speed would cost a fifth of the write rate.
const CHANGES_PER_EXTRA: usize = 8;
/// The time for which commands can displace the collection. A burst of this length keeps its full speed.
const MAX_DELAY: Duration = Duration::from_secs(5);
/// Maximum duration of a turn. One large deletion must not delay the next commands twice.
const MAX_TURN: Duration = Duration::from_secs(1);

/// A member that is up to date can gain this time after a short delay.
const MIN_SAVED: Duration = Duration::from_millis(100);

/// The time that apply has gained on the cluster since the oldest uncollected garbage appeared. A running member had it for its collection.
#[derive(Debug, Default)]
pub(super) struct SavedTime {
    /// The cluster time in milliseconds, and the local time.
    since: Option<(u64, Instant)>,
}

impl SavedTime {
    /// Returns whether the member has applied its entries faster than the cluster has written them.
    pub(super) fn is_available(&mut self, cluster_ms: u64, now: Instant) -> bool {
        let (since_ms, since) = *self.since.get_or_insert((cluster_ms, now));
        Duration::from_millis(cluster_ms.saturating_sub(since_ms)) > now - since + MIN_SAVED
    }
}

/// Determines the size and the time of the next step.
#[derive(Debug)]
pub(super) struct GarbagePacer {
    step: usize,
    /// Number of changes that can be scanned without a pause.
    credit: usize,
    /// The part that a delayed collection scans before the next commands.
    turn: usize,
    /// The end of the current turn. The rest of its changes waits for the next batch.
    turn_until: Instant,
    /// The time since which the credit has sufficed for a step.
    due_since: Option<Instant>,
    applied_at: Instant,
    /// End of the last step, if that step left garbage.
    unfinished_at: Option<Instant>,
}

impl GarbagePacer {
    pub(super) fn new(now: Instant) -> GarbagePacer {
        GarbagePacer {
            step: MIN_STEP,
            credit: 0,
            turn: 0,
            turn_until: now,
            due_since: None,
            applied_at: now,
            unfinished_at: None,
        }
    }

    /// Returns the number of changes in the next step.
    pub(super) fn step(&self) -> usize {
        self.step
    }

    /// Returns the time until the next step.
    pub(super) fn pause(&self, now: Instant) -> Duration {
        match self.unfinished_at {
            Some(stepped_at) if self.credit < self.step => (stepped_at.min(self.applied_at) + PAUSE).saturating_duration_since(now),
            Some(_) | None => Duration::ZERO,
        }
    }

    /// Returns whether the next step precedes the waiting commands.
    pub(super) fn has_turn(&self, now: Instant) -> bool {
        self.turn >= self.step && now < self.turn_until
    }

    /// Records a batch of commands from `start` to `end`, with this number of key changes.
    pub(super) fn note_applied(&mut self, changes: usize, start: Instant, end: Instant) {
        let earned = changes + changes.div_ceil(CHANGES_PER_EXTRA);
        self.credit = self.credit.saturating_add(earned);
        self.applied_at = end;
        if self.credit < self.step {
            return;
        }
        let delay = end - *self.due_since.get_or_insert(end);
        if delay >= MAX_DELAY {
            self.turn = self.turn.saturating_add(earned);
            // The first turn lasts at most as long as its batch.
            let limit = (end - start).mul_f64(delay.div_duration_f64(MAX_DELAY));
            self.turn_until = end + limit.min(MAX_TURN);
        }
    }

    /// Records a step that has reached a pin. The credit remains, so that the collection catches up afterwards.
    pub(super) fn note_pinned(&mut self, now: Instant) {
        self.turn = 0;
        self.due_since = None;
        self.unfinished_at = Some(now);
    }

    /// Records a step from `start` to `end`.
    pub(super) fn note_step(&mut self, start: Instant, end: Instant, has_more: bool) {
        self.credit = if has_more { self.credit.saturating_sub(self.step) } else { 0 };
        self.turn = self.turn.saturating_sub(self.step).min(self.credit);
        if self.credit < self.step {
            self.due_since = None;
        }
        self.unfinished_at = has_more.then_some(end);
        if end - start > 2 * STEP_TIME {
            self.step = (self.step / 2).max(MIN_STEP);
        } else if end - start < STEP_TIME {
            self.step = (self.step * 2).min(MAX_STEP);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn step_adapts_to_the_speed_of_the_engine() {
        let (now, fast, slow) = (Instant::now(), Duration::from_micros(100), Duration::from_millis(20));
        let mut pacer = GarbagePacer::new(now);
        let mut after = |times, took| {
            (0..times).for_each(|_| pacer.note_step(now, now + took, true));
            pacer.step()
        };
        assert_eq!(after(2, fast), 4 * MIN_STEP);
        assert_eq!(after(100, STEP_TIME), 4 * MIN_STEP);
        assert_eq!(after(100, fast), MAX_STEP);
        assert_eq!(after(1, slow), MAX_STEP / 2);
        assert_eq!(after(100, slow), MIN_STEP);
    }

    /// Returns the number of steps in one second, with a batch of `changes` every `interval` milliseconds. A step takes one millisecond.
    fn steps_per_second(changes: usize, interval: u32) -> usize {
        let start = Instant::now();
        let (mut pacer, mut steps) = (GarbagePacer::new(start), 0);
        for millisecond in 0..1000 {
            let now = start + STEP_TIME * millisecond;
            if millisecond % interval == 0 {
                pacer.note_applied(changes, now, now);
            }
            if pacer.pause(now).is_zero() {
                pacer.note_step(now, now + STEP_TIME, true);
                steps += 1;
            }
        }
        steps
    }

    #[test]
    fn collection_pauses_while_commands_arrive_but_is_faster_than_they_are() {
        assert_eq!(steps_per_second(0, 5), 48, "minimum speed");
        assert_eq!(steps_per_second(MIN_STEP, 5), 225, "an eighth more than the changes of 200 batches");
        assert_eq!(steps_per_second(1, 1000), 981, "full speed after one pause");
        assert_eq!(steps_per_second(1_000_000, 5), 1000, "full speed with large batches");
    }

    /// An apply thread that always has commands and garbage, on virtual time.
    struct Saturated {
        pacer: GarbagePacer,
        now: Instant,
        /// The time for the collection of one change.
        cost: Duration,
        /// Applied changes that are not scanned yet.
        unscanned: usize,
    }

    impl Saturated {
        fn new(cost: Duration) -> Saturated {
            let now = Instant::now();
            Saturated {
                pacer: GarbagePacer::new(now),
                now,
                cost,
                unscanned: 0,
            }
        }

        /// Returns the duration of the turn after the batch.
        fn apply(&mut self, changes: usize, took: Duration) -> Duration {
            let applied = self.now + took;
            self.pacer.note_applied(changes, self.now, applied);
            self.now = applied;
            self.unscanned += changes;
            while self.pacer.has_turn(self.now) {
                let end = self.now + self.cost * self.pacer.step() as u32;
                self.unscanned = self.unscanned.saturating_sub(self.pacer.step());
                self.pacer.note_step(self.now, end, true);
                self.now = end;
            }
            self.now - applied
        }
    }

    #[test]
    fn constant_commands_displace_the_collection_only_for_a_while() {
        let second = Duration::from_secs(1);
        let mut thread = Saturated::new(Duration::from_micros(100));
        let turns = [(); 7].map(|()| thread.apply(1280, second).as_millis());
        assert_eq!(turns, [0, 0, 0, 0, 0, 144, 144], "an eighth more than each batch");
        thread.pacer.note_step(thread.now, thread.now, false);
        assert!(thread.apply(1280, second).is_zero(), "the next burst has its full speed");
    }

    #[test]
    fn garbage_of_a_long_pin_waits_for_idle_time() {
        let second = Duration::from_secs(1);
        let mut thread = Saturated::new(Duration::from_micros(100));
        for _ in 0..60 {
            thread.pacer.note_applied(1280, thread.now, thread.now + second);
            thread.now += second;
            thread.pacer.note_pinned(thread.now);
            assert!(!thread.pacer.has_turn(thread.now));
        }
        assert_eq!(thread.pacer.credit, 60 * 1440);
        let turns = [(); 7].map(|()| thread.apply(1280, second).as_millis());
        assert_eq!(turns, [0, 0, 0, 0, 0, 144, 144]);
    }

    #[test]
    fn garbage_of_large_values_does_not_stall_small_writes() {
        let mut thread = Saturated::new(Duration::from_millis(5));
        let start = thread.now;
        while thread.now - start < 4 * MAX_DELAY {
            // Four times the batch, and the last step.
            assert!(thread.apply(1000, Duration::from_millis(20)) <= Duration::from_millis(160));
        }
        assert!(thread.apply(1_000_000, Duration::from_secs(10)) <= Duration::from_millis(1080));
    }

    #[test]
    fn collection_keeps_up_with_puts_and_large_deletions() {
        let mut thread = Saturated::new(Duration::from_micros(40));
        for _ in 0..50 {
            for _ in 0..20 {
                thread.apply(5000, Duration::from_millis(100));
            }
            thread.apply(100_000, Duration::from_millis(500));
            assert!(thread.unscanned <= 1_000_000, "{}", thread.unscanned);
        }
    }

    #[test]
    fn collection_keeps_up_if_it_costs_far_more_than_the_commands() {
        let mut thread = Saturated::new(Duration::from_micros(200));
        for _ in 0..10_000 {
            thread.apply(1000, Duration::from_millis(10));
        }
        assert_eq!(thread.unscanned, 0);
    }

    #[test]
    fn only_a_member_that_catches_up_saves_time() {
        let start = Instant::now();
        let mut saved = SavedTime::default();
        let mut is_available = |cluster_ms, local_ms| saved.is_available(cluster_ms, start + Duration::from_millis(local_ms));
        assert!(!is_available(70_000, 0));
        assert!(!is_available(75_050, 5000), "the member is up to date");
        assert!(is_available(90_000, 6000));
        assert!(!is_available(90_000, 20_000), "the collection has used the time");
    }

    #[test]
    fn credit_ends_with_the_garbage() {
        let now = Instant::now();
        let mut pacer = GarbagePacer::new(now);
        pacer.note_applied(1_000_000, now, now);
        pacer.note_step(now, now, false);
        assert_eq!(pacer.pause(now), Duration::ZERO);
        pacer.note_step(now, now, true);
        assert_eq!(pacer.pause(now), PAUSE);
    }
}

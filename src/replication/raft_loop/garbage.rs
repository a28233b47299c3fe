//! The pace of garbage collection on the apply thread.
//!
//! All members collect garbage at the same time after a compaction. At full speed, they would take processor time from requests. While
//! commands arrive, the collection therefore pauses between steps, but it still scans an eighth more changes than the commands add.
//!
//! Commands precede a step. Under constant overload, the garbage would then fill the disk or the memory, so they take turns after a while.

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
/// Maximum duration of a turn, as a multiple of the batch before it. The collection of a change can cost more than its command, but the
/// garbage of large values must not stall small writes.
const TURN_PER_BATCH: u32 = 8;
/// Maximum duration of any turn. One large deletion must not delay the next commands twice.
const MAX_TURN: Duration = Duration::from_secs(1);

/// Determines the size and the time of the next step.
#[derive(Debug)]
pub(super) struct GarbagePacer {
    step: usize,
    /// Number of changes that can be scanned without a pause.
    credit: usize,
    /// The time until which a delayed collection precedes the commands.
    turn_until: Option<Instant>,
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
            turn_until: None,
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
        self.credit >= self.step && self.turn_until.is_some_and(|until| now < until)
    }

    /// Records a batch of commands from `start` to `end`, with this number of key changes.
    pub(super) fn note_applied(&mut self, changes: usize, start: Instant, end: Instant) {
        let earned = changes + changes.div_ceil(CHANGES_PER_EXTRA);
        self.credit = self.credit.saturating_add(earned);
        if self.credit >= self.step && end - *self.due_since.get_or_insert(end) >= MAX_DELAY {
            self.turn_until = Some(end + MAX_TURN.min(TURN_PER_BATCH * (end - start)));
        }
        self.applied_at = end;
    }

    /// Records a step that has reached a pin. The credit remains, so that the collection catches up afterwards.
    pub(super) fn note_pinned(&mut self, now: Instant) {
        self.turn_until = None;
        self.unfinished_at = Some(now);
    }

    /// Records a step from `start` to `end`.
    pub(super) fn note_step(&mut self, start: Instant, end: Instant, has_more: bool) {
        self.credit = if has_more { self.credit.saturating_sub(self.step) } else { 0 };
        if self.credit < self.step {
            self.due_since = None;
            self.turn_until = None;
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
        let mut thread = Saturated::new(Duration::from_micros(10));
        let has_turns = [(); 7].map(|()| !thread.apply(1280, second).is_zero());
        assert_eq!(has_turns, [false, false, false, false, false, true, false]);
        assert_eq!(thread.unscanned, 1280, "one turn has scanned the first six batches");

        let Saturated { mut pacer, now, .. } = thread;
        let later = now + MAX_DELAY;
        pacer.note_applied(1280, now, later);
        assert!(pacer.has_turn(later));
        let credit = pacer.credit;
        pacer.note_pinned(later);
        assert!(!pacer.has_turn(later) && pacer.credit == credit);
        pacer.note_step(later, later, false);
        pacer.note_applied(1280, later, later + second);
        assert!(!pacer.has_turn(later + second), "the next burst has its full speed");
    }

    #[test]
    fn garbage_of_large_values_does_not_stall_small_writes() {
        let mut thread = Saturated::new(Duration::from_millis(5));
        let longest = (0..1000).map(|_| thread.apply(1000, Duration::from_millis(20))).max().unwrap();
        assert!(!longest.is_zero() && longest <= Duration::from_millis(240), "{longest:?}");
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
            assert!(thread.unscanned <= 600_000, "{}", thread.unscanned);
        }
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

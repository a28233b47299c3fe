//! A seeded year of backups. Each selection sees only what the earlier ones have kept, and is compared with the complete history.

use metcd_core::testing::random::Random;

use super::super::catalog::Target;
use super::super::names::Point;
use super::*;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Trouble {
    None,
    /// Outages, gaps, and failed or omitted verifications.
    Faults,
    /// A machine without a hardware clock writes a backup with a time in 1970 after each restart.
    ClockResets,
}

struct Year {
    random: Random,
    policy: Policy,
    trouble: Trouble,
    now: Point,
    catalog: Catalog,
    /// All full backups that were written, each with the result of its verification.
    written: Vec<(FullName, Option<bool>)>,
    /// The last index of each gap.
    gaps: Vec<u64>,
}

impl Year {
    fn has_fault(&mut self, one_in: u64) -> bool {
        self.trouble == Trouble::Faults && self.random.below(one_in) == 0
    }

    fn write_changes(&mut self) {
        let first = self.now.index + 1;
        self.now.index += 2 + self.random.below(1000);
        self.now.revision = self.now.index;
        if self.has_fault(30) {
            self.gaps.push(self.now.index);
        } else {
            self.catalog.changes.push(ChangesName {
                end: self.now,
                first,
                bytes: 1,
            });
        }
    }

    /// Returns whether the backup has passed its verification.
    fn write_full(&mut self) -> bool {
        let sequence = self.written.len() as u64 + 1;
        let mut full = FullName { sequence, point: self.now };
        if self.trouble == Trouble::ClockResets && sequence.is_multiple_of(12) {
            full.point.time_ms = self.random.below(60_000);
        }
        self.catalog.fulls.push(full);
        if self.has_fault(20) {
            self.written.push((full, None));
            return false;
        }
        let has_passed = !self.has_fault(10);
        let Point { revision, time_ms, .. } = full.point;
        self.catalog.checks.push(CheckName {
            full,
            sequence,
            revision,
            time_ms,
            has_passed,
        });
        self.written.push((full, Some(has_passed)));
        has_passed
    }

    fn prune(&mut self) {
        let retained = select_with_unreadable(&self.catalog, self.policy).unwrap();
        self.catalog.fulls.retain(|full| !retained.is_expired(full));
        self.catalog.checks.retain(|check| !retained.is_expired(&check.full));
        self.catalog.changes.retain(|changes| changes.end.index > retained.changes_after);
    }

    /// Returns the backups since the start of the last `count` periods that have a usable one.
    fn recent(&self, count: usize, period_of: fn(u64) -> u64) -> &[(FullName, Option<bool>)] {
        let mut periods = BTreeSet::new();
        let before = self.written.iter().rposition(|backup| {
            if is_usable(backup) {
                periods.insert(period_of(backup.0.point.time_ms));
            }
            periods.len() > count
        });
        &self.written[before.map_or(0, |before| before + 1)..]
    }

    /// Asserts that each of those periods still has a backup.
    fn check_periods(&self, count: usize, period_of: fn(u64) -> u64) {
        let sound = self.catalog.fulls.iter().filter(|full| !self.catalog.has_failed(full));
        let kept = BTreeSet::from_iter(sound.map(|full| period_of(full.point.time_ms)));
        for (full, _) in self.recent(count, period_of).iter().filter(|backup| is_usable(backup)) {
            assert!(
                kept.contains(&period_of(full.point.time_ms)),
                "the period of {full:?} has no backup"
            );
        }
    }

    fn check(&self) {
        let Policy { hourly, daily, weekly } = self.policy;
        // The wrong time is one period of each rule.
        let displaced = usize::from(self.trouble == Trouble::ClockResets);
        self.check_periods(hourly.saturating_sub(displaced), hour_of);
        self.check_periods(daily.saturating_sub(displaced), day_of);
        self.check_periods(weekly.saturating_sub(displaced), week_of);
        let restorable = self
            .recent(hourly.saturating_sub(displaced), hour_of)
            .iter()
            .filter(|backup| is_usable(backup));
        self.catalog.ensure_covers(Target::Latest).unwrap();
        for (full, _) in restorable.skip_while(|(_, result)| *result != Some(true)) {
            self.catalog.ensure_covers(Target::Revision(full.point.revision)).unwrap();
        }

        let recent = self.recent(hourly + displaced, hour_of);
        let start = recent.first().map_or(self.now.index, |(full, _)| full.point.index);
        let oldest = self.catalog.changes.first();
        assert!(
            oldest.is_none_or(|changes| changes.end.index > start),
            "{oldest:?} is kept at {:?}",
            self.now
        );
        let failures = recent.iter().filter(|(_, result)| *result == Some(false)).count();
        let gaps = self.gaps.iter().filter(|gap| **gap > start).count();
        assert!(self.catalog.fulls.len() <= hourly + daily + weekly + 1 + 2 * failures + gaps);
    }
}

/// Returns whether a backup has the right time and has not failed.
fn is_usable((full, result): &(FullName, Option<bool>)) -> bool {
    full.point.time_ms > HOUR_MS && *result != Some(false)
}

fn run_years(trouble: Trouble) {
    let settings = [
        (60, [24, 7, 4]),
        (20, [3, 2, 0]),
        (24 * 60, [24, 7, 4]),
        (300, [0, 0, 0]),
        (400, [1, 0, 60]),
    ];
    for (seed, (interval_minutes, [hourly, daily, weekly])) in (1..).zip(settings) {
        let mut year = Year {
            random: Random(seed),
            policy: Policy { hourly, daily, weekly },
            trouble,
            now: Point {
                index: 1,
                revision: 1,
                time_ms: 2976 * WEEK_MS,
            },
            catalog: Catalog::default(),
            written: Vec::new(),
            gaps: Vec::new(),
        };
        let end_ms = year.now.time_ms + 366 * DAY_MS;
        let mut is_idle = false;
        while year.now.time_ms < end_ms {
            is_idle ^= year.random.below(100) == 0;
            if !is_idle {
                year.write_changes();
            }
            year.now.time_ms += year.random.below(60_000);
            // A failed verification causes another backup at once.
            if !year.write_full() {
                continue;
            }
            year.prune();
            if year.random.below(24) == 0 {
                year.check();
            }
            year.now.time_ms += interval_minutes * 60_000;
            if year.has_fault(1000) {
                year.now.time_ms += year.random.below(40 * DAY_MS);
            }
        }
    }
}

#[test]
fn limits_hold_in_a_healthy_year() {
    run_years(Trouble::None);
}

#[test]
fn limits_hold_with_outages_gaps_and_failed_verifications() {
    run_years(Trouble::Faults);
}

#[test]
fn limits_hold_with_a_clock_that_returns_to_the_same_time() {
    run_years(Trouble::ClockResets);
}

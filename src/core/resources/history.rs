//! Decides how much history a cluster keeps without `history.retain` (PURE).
//!
//! History below [`MIN_AGE`] always stays. Older history stays until [`MAX_AGE`] while the whole history fits into a *budget*. The recent
//! history counts too, so a cluster that fills the budget within an hour keeps nothing older.
//!
//! The budget is an eighth of the space that is left until a limit is three quarters full. It therefore shrinks with each write, and is 0
//! before the first warning. It depends on no short-lived measurement, such as the memory of the process, because a compaction is final.

use std::time::Duration;

/// The retention for history of any size.
pub const MIN_AGE: Duration = Duration::from_hours(1);
/// The retention for history within the budget.
pub const MAX_AGE: Duration = Duration::from_hours(7 * 24);
/// The budget far from all limits, in logical bytes.
pub const MAX_BUDGET: u64 = 64 << 20;

/// The memory of the store per logical byte, for small values.
pub const MEMORY_FACTOR: u64 = 2;
/// The disk space per logical byte: the log, two snapshots, or the file of a store with its garbage.
const DISK_FACTOR: u64 = 4;
const SHARE: u64 = 8;

/// The used part of a limit.
#[derive(Debug, Clone, Copy)]
pub struct Filling {
    pub bytes: u64,
    pub max_bytes: u64,
}

impl Filling {
    fn budget(self) -> u64 {
        (self.max_bytes / 4 * 3).saturating_sub(self.bytes) / SHARE
    }

    /// Returns the budget of the whole history for a prefix with this quota, which has `own_bytes` of the `history_bytes`.
    ///
    /// A compaction cannot select a prefix, so all history shrinks in proportion. If that is not enough, the next count repeats it.
    pub fn budget_for_prefix(self, own_bytes: u64, history_bytes: u64) -> u64 {
        if own_bytes <= self.budget() {
            return MAX_BUDGET;
        }
        let scaled = u128::from(history_bytes) * u128::from(self.budget()) / u128::from(own_bytes);
        scaled.min(MAX_BUDGET.into()) as u64
    }
}

/// The limits of one member. A limit that is `None` does not apply, or is not measured yet.
#[derive(Debug, Clone, Copy, Default)]
pub struct Space {
    /// The logical size, against `limits.max_store_bytes`.
    pub store: Option<Filling>,
    /// The memory store, against the smallest size at which it can be full.
    pub memory: Option<Filling>,
    /// The disk space above `limits.min_free_disk`, after the next snapshot.
    pub spare_disk_bytes: Option<u64>,
}

impl Space {
    /// Returns the logical size up to which the history may include old revisions.
    pub fn budget(self) -> u64 {
        let budgets = [
            self.store.map(Filling::budget),
            self.memory.map(|memory| memory.budget() / MEMORY_FACTOR),
            self.spare_disk_bytes.map(|bytes| bytes / DISK_FACTOR / SHARE),
        ];
        budgets.into_iter().flatten().fold(MAX_BUDGET, u64::min)
    }
}

/// Returns the compaction that brings the history within `budget`, or `compacted` if it fits.
///
/// `bytes_after` returns the history that a compaction at a revision would leave.
///
/// # Errors
/// The errors of `bytes_after`.
pub fn revision_for<E>(
    budget: u64,
    (compacted, current): (u64, u64),
    mut bytes_after: impl FnMut(u64) -> Result<u64, E>,
) -> Result<u64, E> {
    if bytes_after(compacted)? <= budget {
        return Ok(compacted);
    }
    // Without this margin, each further write would need a compaction.
    let target = budget - budget / 8;
    let (mut too_early, mut enough) = (compacted, current);
    while too_early + 1 < enough {
        let middle = too_early.midpoint(enough);
        if bytes_after(middle)? <= target {
            enough = middle;
        } else {
            too_early = middle;
        }
    }
    Ok(enough)
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use super::*;
    use crate::testing::random::Random;

    const MIB: u64 = 1 << 20;

    fn filling(bytes: u64, max_bytes: u64) -> Filling {
        Filling { bytes, max_bytes }
    }

    /// `dead[n]` is the sum of the bytes that the revisions up to `n` have made obsolete.
    fn compaction(budget: u64, compacted: u64, dead: &[u64]) -> u64 {
        let bytes_after = |revision: u64| Ok::<_, Infallible>(dead[dead.len() - 1] - dead[revision as usize]);
        let Ok(revision) = revision_for(budget, (compacted, dead.len() as u64 - 1), bytes_after);
        revision
    }

    #[test]
    fn scarcest_resource_sets_the_budget() {
        let ample = Space {
            store: Some(filling(2048 * MIB, 4096 * MIB)),
            memory: Some(filling(100 * MIB, 2048 * MIB)),
            spare_disk_bytes: Some(2048 * MIB),
        };
        assert_eq!((ample.budget(), Space::default().budget()), (MAX_BUDGET, MAX_BUDGET));
        for (bytes, budget) in [(11, 8), (67, 1), (75, 0), (500, 0)] {
            let limit = Some(filling(bytes * MIB, 100 * MIB));
            assert_eq!(Space { store: limit, ..ample }.budget(), budget * MIB);
            assert_eq!(Space { memory: limit, ..ample }.budget(), budget * MIB / 2);
        }
        for (bytes, budget) in [(320 * MIB, 10 * MIB), (0, 0)] {
            let spare_disk_bytes = Some(bytes);
            assert_eq!(Space { spare_disk_bytes, ..ample }.budget(), budget);
        }
    }

    #[test]
    fn quota_limits_the_history_only_if_its_prefix_has_too_much() {
        assert_eq!(filling(999, 1000).budget_for_prefix(0, MIB), MAX_BUDGET);
        assert_eq!(filling(350, 1000).budget_for_prefix(50, MIB), MAX_BUDGET);
        assert_eq!(filling(350, 1000).budget_for_prefix(100, MIB), MIB / 2);
        assert_eq!(filling(750, 1000).budget_for_prefix(1, MIB), 0);
        assert_eq!(filling(0, u64::MAX).budget_for_prefix(u64::MAX, u64::MAX), MAX_BUDGET);
    }

    #[test]
    fn compaction_deletes_enough_and_no_more() {
        for seed in 1..500 {
            let mut random = Random(seed);
            let mut dead = vec![0];
            for _ in 0..random.below(200) {
                dead.push(dead[dead.len() - 1] + random.below(2) * random.scaled(MIB));
            }
            let (compacted, budget) = (random.below(dead.len() as u64), random.scaled(20 * MIB));
            let left = |revision: u64| dead[dead.len() - 1] - dead[revision as usize];
            let revision = compaction(budget, compacted, &dead);
            assert!(left(revision) <= budget, "seed {seed}");
            assert_eq!(revision == compacted, left(compacted) <= budget, "seed {seed}");
            assert!(revision == compacted || left(revision - 1) > budget - budget / 8, "seed {seed}");
        }
    }

    /// Each round is an hour of inserts, updates and deletions, so all earlier history is old.
    #[test]
    fn old_history_is_small_and_never_causes_a_warning() {
        let mut rounds_with_old_history = 0;
        for seed in 1..200 {
            let mut random = Random(seed);
            let max_bytes = 1000 + random.scaled(8192 * MIB);
            let max_step = max_bytes >> (2 + random.below(8));
            let (mut live, mut dead, mut compacted) = (0, vec![0], 0);
            for round in 0..200 {
                let obsolete = random.scaled(max_step).min(live);
                live = (live - obsolete + random.scaled(max_step)).min(max_bytes);
                dead.push(dead[round] + obsolete);
                let store = Some(filling(live + dead[round + 1] - dead[compacted], max_bytes));
                let budget = Space { store, ..Space::default() }.budget();
                compacted = round.min(compaction(budget, compacted as u64, &dead) as usize);
                if dead[round] > dead[compacted] {
                    rounds_with_old_history += 1;
                    let history = dead[round + 1] - dead[compacted];
                    assert!(history <= MAX_BUDGET.min(max_bytes / 10), "seed {seed}");
                    assert!(live + history <= max_bytes / 4 * 3, "seed {seed}");
                }
            }
        }
        assert!(rounds_with_old_history > 1000, "{rounds_with_old_history}");
    }
}

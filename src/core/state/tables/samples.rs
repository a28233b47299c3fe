//! Maps cluster time to revisions, for the retention of the history.
//!
//! The samples only tell the leader which compaction to propose. No result depends on them and members do not compare them, so their
//! selection needs no feature level.
//!
//! *Invariant*: no sample is deleted if its neighbors would then be further apart than a fixed fraction of their age.

use std::collections::VecDeque;

use prost::Message;

use crate::kv_store::{KvStore, Table, WriteBatch};
use crate::state::error::StateError;
use crate::state::log::level::decode_whole;

/// Key of [`Samples`] in [`Table::Meta`].
pub(in crate::state) const SAMPLES_KEY: &[u8] = b"samples";

/// Returns the wall-clock time of a revision, if it has one.
type TimeOfDay<'a> = dyn Fn(u64) -> Result<Option<u64>, StateError> + 'a;

/// A revision that was current at a cluster time.
#[derive(Debug, Clone, Copy, PartialEq)]
struct Sample {
    stamp_ms: u64,
    revision: u64,
}

impl Sample {
    /// Returns whether the time until `later` is so short that it needs no sample in between.
    fn is_close_to(self, later: Sample, now_ms: u64) -> bool {
        later.stamp_ms.saturating_sub(self.stamp_ms) <= now_ms.saturating_sub(later.stamp_ms) / Samples::RESOLUTION
    }
}

/// The samples of the uncompacted revisions.
#[derive(Debug, Clone, Default, PartialEq)]
pub(in crate::state) struct Samples {
    /// Ascending in both fields.
    list: VecDeque<Sample>,
    is_dirty: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
struct SamplesRecord {
    #[prost(uint64, repeated, tag = "1")]
    stamps_ms: Vec<u64>,
    #[prost(uint64, repeated, tag = "2")]
    revisions: Vec<u64>,
}

impl Samples {
    /// Minimum cluster time between two samples.
    const INTERVAL_MS: u64 = 1000;
    /// Maximum number of samples. Small, because each new sample rewrites the record.
    const MAX: usize = 1024;
    /// The age of a sample, divided by its maximum distance to the previous one. [`MAX`](Self::MAX) samples then cover over a century.
    const RESOLUTION: u64 = 24;

    pub(in crate::state) fn load(store: &dyn KvStore) -> Result<Samples, StateError> {
        let Some(record) = store.get(Table::Meta, SAMPLES_KEY)? else {
            return Ok(Samples::default());
        };
        let record: SamplesRecord =
            decode_whole(&record).ok_or_else(|| StateError::Corrupt("the revision samples cannot be decoded".into()))?;
        let pairs = record.stamps_ms.into_iter().zip(record.revisions);
        Ok(Samples {
            list: pairs.map(|(stamp_ms, revision)| Sample { stamp_ms, revision }).collect(),
            is_dirty: false,
        })
    }

    /// Records that `revision` was current at `stamp_ms`, before the entries of that time were applied.
    pub(in crate::state) fn note(&mut self, stamp_ms: u64, revision: u64) {
        if let Some(last) = self.list.back()
            && (stamp_ms < last.stamp_ms + Self::INTERVAL_MS || revision == last.revision)
        {
            return;
        }
        self.list.push_back(Sample { stamp_ms, revision });
        self.is_dirty = true;
        if self.list.len() > Self::MAX {
            self.thin(stamp_ms);
        }
    }

    /// Deletes each sample whose neighbors are close to each other.
    fn thin(&mut self, now_ms: u64) {
        for next in std::mem::take(&mut self.list) {
            let before_last = self.list.iter().nth_back(1);
            if before_last.is_some_and(|sample| sample.is_close_to(next, now_ms)) {
                self.list.pop_back();
            }
            self.list.push_back(next);
        }
    }

    /// Fills the gaps in the samples of a release before 0.4.0, which deleted every second sample of a full list. Only the wall-clock times
    /// in the history still show the age of the revisions in such a gap.
    pub(in crate::state) fn fill_gaps(&mut self, compacted_revision: u64, time_of_day: &TimeOfDay<'_>) -> Result<(), StateError> {
        // A list that was thinned has at least this length.
        if self.list.len() < Self::MAX / 2 {
            return Ok(());
        }
        let now_ms = self.list.back().map_or(0, |last| last.stamp_ms);
        let mut previous = Sample {
            stamp_ms: 0,
            revision: compacted_revision,
        };
        for end in std::mem::take(&mut self.list) {
            // Bisects the gap before `end`. The next sample is on top of this stack.
            let mut following = vec![end];
            while let Some(&next) = following.last() {
                let revision = previous.revision.midpoint(next.revision);
                // Dense samples are as recorded, and a wrong wall clock must not change them.
                let is_gap = next.stamp_ms > previous.stamp_ms + 2 * Self::INTERVAL_MS && !previous.is_close_to(next, now_ms);
                if is_gap
                    && revision > previous.revision
                    && let Some(written_ms) = time_of_day(revision)?
                    && let Some(end_written_ms) = time_of_day(end.revision)?
                {
                    let estimate_ms = end.stamp_ms.saturating_sub(end_written_ms.saturating_sub(written_ms));
                    let stamp_ms = estimate_ms.clamp(previous.stamp_ms, next.stamp_ms);
                    following.push(Sample { stamp_ms, revision });
                } else {
                    following.pop();
                    self.list.push_back(next);
                    previous = next;
                }
            }
        }
        self.thin(now_ms);
        self.is_dirty = true;
        Ok(())
    }

    /// Deletes the samples of compacted revisions.
    pub(in crate::state) fn forget_before(&mut self, revision: u64) {
        while self.list.front().is_some_and(|first| first.revision < revision) {
            self.list.pop_front();
            self.is_dirty = true;
        }
    }

    /// The newest revision known to have been current at `stamp_ms` or before.
    pub(in crate::state) fn revision_before(&self, stamp_ms: u64) -> Option<u64> {
        let after = self.list.partition_point(|sample| sample.stamp_ms <= stamp_ms);
        after.checked_sub(1).and_then(|at| self.list.get(at)).map(|sample| sample.revision)
    }

    pub(in crate::state) fn encode(&self) -> Vec<u8> {
        let (stamps_ms, revisions) = self.list.iter().map(|sample| (sample.stamp_ms, sample.revision)).unzip();
        SamplesRecord { stamps_ms, revisions }.encode_to_vec()
    }

    /// Writes the changes since the last call. Returns whether there were any.
    pub(in crate::state) fn store(&mut self, batch: &mut WriteBatch) -> bool {
        let was_dirty = std::mem::take(&mut self.is_dirty);
        if was_dirty {
            batch.put(Table::Meta, SAMPLES_KEY, self.encode());
        }
        was_dirty
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sampled_revision_is_never_newer_than_the_requested_time() {
        let mut samples = Samples::default();
        for second in 0..10_000u64 {
            samples.note(second * 1000, 1 + second * 7);
        }
        assert!(samples.list.len() <= Samples::MAX);
        for stamp_ms in [0, 500, 5_000_000, 9_999_000, 20_000_000] {
            let found = samples.revision_before(stamp_ms).unwrap();
            assert!(found <= 1 + (stamp_ms / 1000) * 7, "at {stamp_ms} ms: {found}");
        }
        assert_eq!(samples.revision_before(9_999_500), Some(1 + 9_999 * 7));
    }

    #[test]
    fn no_revision_before_the_first_sample() {
        let mut samples = Samples::default();
        samples.note(5000, 3);
        assert_eq!(samples.revision_before(4999), None);
        assert_eq!(samples.revision_before(5000), Some(3));
    }

    #[test]
    fn idle_store_adds_no_samples() {
        let mut samples = Samples::default();
        samples.note(1000, 3);
        samples.note(9000, 3);
        assert_eq!(samples.list.len(), 1);
    }

    /// Checks each retention from ten writes on. Revision `n` was written at `times_ms[n]`.
    fn assert_retentions_hold(samples: &Samples, times_ms: &[u64]) {
        assert!(samples.list.len() <= Samples::MAX);
        let now_ms = times_ms[times_ms.len() - 1];
        let mut retain_ms = now_ms - times_ms[times_ms.len() - 11];
        while retain_ms < now_ms {
            let revision = samples.revision_before(now_ms - retain_ms).unwrap() as usize;
            assert!(now_ms - times_ms[revision] >= retain_ms, "{retain_ms} ms are not retained");
            let oldest_ms = now_ms - times_ms[revision + 1];
            assert!(oldest_ms <= retain_ms + retain_ms / 20, "{oldest_ms} ms instead of {retain_ms}");
            retain_ms += retain_ms / 7;
        }
    }

    #[test]
    fn each_retention_holds_at_each_rate() {
        // From two days to twenty years.
        for interval_ms in [1_000, 15_000, 200_000, 3_600_000] {
            let times_ms: Vec<u64> = (0..180_000).map(|n| n * interval_ms).collect();
            let mut samples = Samples::default();
            for (revision, stamp_ms) in (0..).zip(&times_ms) {
                samples.note(*stamp_ms, revision);
            }
            assert_retentions_hold(&samples, &times_ms);
        }
    }

    #[test]
    fn gaps_of_an_earlier_release_are_filled_from_the_history() {
        // The pauses would make an interpolation wrong.
        let times_ms: Vec<u64> = (0..100_000).map(|n| n * 1_000 + n / 30_000 * 20_000_000).collect();
        let mut samples = Samples::default();
        for (revision, &stamp_ms) in (0..).zip(&times_ms) {
            if samples.list.len() == Samples::MAX {
                samples.list = samples.list.iter().copied().step_by(2).collect();
            }
            samples.list.push_back(Sample { stamp_ms, revision });
        }
        assert_eq!(samples.revision_before(times_ms[90_000]), Some(0));
        let time_of_day = |revision| Ok(Some(1_800_000_000_000 + times_ms[revision as usize]));
        samples.fill_gaps(0, &time_of_day).unwrap();
        assert_retentions_hold(&samples, &times_ms);
    }
}

//! Divergence detection. Members report their state hashes through the log at fixed applied indexes.
//!
//! The reports are replicated state and are included in snapshots, so a quarantine survives restarts and leader changes. A member stores
//! its pending report locally ([`Due`]), so that a restart or a period without a leader does not skip a comparison.

use std::collections::BTreeMap;

use prost::Message;

use crate::kv_store::{KvStore, Table, WriteBatch};
use crate::state::error::StateError;
use crate::state::log::command::HashReport;
use crate::state::log::level::decode_whole;

/// Members report their hash at applied indexes that are multiples of this interval.
pub const HASH_REPORT_INTERVAL: u64 = 10_000;
/// Number of indexes whose reports are retained.
const KEPT: usize = 4;
/// Key of the reports in [`Table::Meta`].
pub(in crate::state) const REPORTS_KEY: &[u8] = b"reports";
/// Key of the pending local report. Not included in snapshots.
const DUE_KEY: &[u8] = b"report";

/// The local hash at the latest report index, waiting to be proposed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::state) struct Due {
    pub(in crate::state) index: u64,
    pub(in crate::state) hash: u128,
}

impl Due {
    pub(in crate::state) fn load(store: &dyn KvStore) -> Result<Option<Due>, StateError> {
        let Some(record) = store.get(Table::Meta, DUE_KEY)? else {
            return Ok(None);
        };
        match record.split_first_chunk::<8>() {
            Some((index, hash)) if hash.len() == 16 => Ok(hash.try_into().ok().map(|hash| Due {
                index: u64::from_be_bytes(*index),
                hash: u128::from_be_bytes(hash),
            })),
            Some(_) | None => Err(StateError::Corrupt("the due hash report cannot be decoded".into())),
        }
    }

    pub(in crate::state) fn store(&self, batch: &mut WriteBatch) {
        batch.put(
            Table::Meta,
            DUE_KEY,
            [&self.index.to_be_bytes()[..], &self.hash.to_be_bytes()].concat(),
        );
    }
}

/// The latest reports.
#[derive(Debug, Clone, Default, PartialEq)]
pub(in crate::state) struct Reports {
    /// Applied index → member → hash.
    by_index: BTreeMap<u64, BTreeMap<u64, Vec<u8>>>,
    is_dirty: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
struct ReportsRecord {
    #[prost(message, repeated, tag = "1")]
    reports: Vec<HashReport>,
}

impl Reports {
    pub(in crate::state) fn load(store: &dyn KvStore) -> Result<Reports, StateError> {
        let mut reports = Reports::default();
        if let Some(record) = store.get(Table::Meta, REPORTS_KEY)? {
            let record: ReportsRecord =
                decode_whole(&record).ok_or_else(|| StateError::Corrupt("the hash reports cannot be decoded".into()))?;
            record.reports.iter().for_each(|report| reports.note(report));
            reports.is_dirty = false;
        }
        Ok(reports)
    }

    pub(in crate::state) fn encode(&self) -> Vec<u8> {
        let of_index = |(index, reports): (&u64, &BTreeMap<u64, Vec<u8>>)| -> Vec<HashReport> {
            let report = |(member, hash): (&u64, &Vec<u8>)| HashReport {
                member: *member,
                index: *index,
                hash: hash.clone().into(),
            };
            reports.iter().map(report).collect()
        };
        let reports = self.by_index.iter().flat_map(of_index).collect();
        ReportsRecord { reports }.encode_to_vec()
    }

    /// Adds pending changes to `batch` and returns whether there were any.
    pub(in crate::state) fn store(&mut self, batch: &mut WriteBatch) -> bool {
        let was_dirty = std::mem::take(&mut self.is_dirty);
        if was_dirty {
            batch.put(Table::Meta, REPORTS_KEY, self.encode());
        }
        was_dirty
    }

    /// Whether the report of `member` at `index` is missing and recent enough to be retained.
    pub(in crate::state) fn lacks(&self, member: u64, index: u64) -> bool {
        match self.by_index.get(&index) {
            Some(reports) => !reports.contains_key(&member),
            None => self.by_index.len() < KEPT || self.by_index.first_key_value().is_some_and(|(oldest, _)| *oldest < index),
        }
    }

    /// Discards all reports when a new cluster is created.
    pub(in crate::state) fn forget(&mut self) {
        *self = Reports {
            by_index: BTreeMap::new(),
            is_dirty: true,
        };
    }

    pub(in crate::state) fn note(&mut self, report: &HashReport) {
        self.is_dirty = true;
        self.by_index
            .entry(report.index)
            .or_default()
            .insert(report.member, report.hash.to_vec());
        while self.by_index.len() > KEPT {
            self.by_index.pop_first();
        }
    }

    /// Whether any reports conflict.
    pub(in crate::state) fn has_conflict(&self) -> bool {
        self.differing().next().is_some()
    }

    /// Returns the indexes with conflicting reports. Called for every request, and almost always empty.
    fn differing(&self) -> impl Iterator<Item = (&u64, &BTreeMap<u64, Vec<u8>>)> {
        self.by_index.iter().filter(|(_, reports)| {
            let mut hashes = reports.values();
            let first = hashes.next();
            hashes.any(|hash| Some(hash) != first)
        })
    }

    /// Returns the reason for a quarantine if the hash of `own_id` differs from that of a majority of voters.
    pub(in crate::state) fn divergence(&self, own_id: u64, voters: &[u64]) -> Option<String> {
        self.differing().find_map(|(index, reports)| {
            let own = reports.get(&own_id)?;
            let (hash, agreeing) = most_frequent(reports, voters)?;
            // Without a majority, nothing shows which state is the wrong one.
            if agreeing <= voters.len() / 2 || hash == own {
                return None;
            }
            Some(format!(
                "the state of member {own_id} at index {index} differs from that of {agreeing} of {} voters",
                voters.len()
            ))
        })
    }

    /// Returns the reason for rejecting all writes if no hash can reach a majority of voters.
    pub(in crate::state) fn disagreement(&self, voters: &[u64]) -> Option<String> {
        self.differing().find_map(|(index, reports)| {
            let (_, agreeing) = most_frequent(reports, voters)?;
            let missing = voters.iter().filter(|id| !reports.contains_key(id)).count();
            (agreeing + missing <= voters.len() / 2)
                .then(|| format!("the voters' states differ at index {index}, without a majority that agrees"))
        })
    }
}

/// The hash that most voters reported, and how many did.
fn most_frequent<'a>(reports: &'a BTreeMap<u64, Vec<u8>>, voters: &[u64]) -> Option<(&'a Vec<u8>, usize)> {
    let mut votes: BTreeMap<&Vec<u8>, usize> = BTreeMap::new();
    for hash in voters.iter().filter_map(|id| reports.get(id)) {
        *votes.entry(hash).or_default() += 1;
    }
    votes.into_iter().max_by_key(|(_, count)| *count)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reports(hashes: &[(u64, &'static [u8])]) -> Reports {
        let mut reports = Reports::default();
        for (member, hash) in hashes {
            reports.note(&HashReport {
                member: *member,
                index: 10_000,
                hash: bytes::Bytes::from_static(hash),
            });
        }
        reports
    }

    #[test]
    fn only_the_minority_member_is_quarantined() {
        let reports = reports(&[(1, b"a"), (2, b"a"), (3, b"b")]);
        let diverged: Vec<u64> = (1..=3).filter(|id| reports.divergence(*id, &[1, 2, 3]).is_some()).collect();
        assert_eq!(diverged, [3]);
        assert_eq!(reports.disagreement(&[1, 2, 3]), None);
    }

    #[test]
    fn no_member_is_quarantined_before_a_majority_agrees() {
        let reports = reports(&[(1, b"a"), (3, b"b")]);
        assert_eq!(reports.divergence(3, &[1, 2, 3]), None);
        assert_eq!(reports.disagreement(&[1, 2, 3]), None);
    }

    #[test]
    fn disagreement_is_reported_without_a_majority() {
        let reports = reports(&[(1, b"a"), (2, b"c"), (3, b"b")]);
        assert!((1..=3).all(|id| reports.divergence(id, &[1, 2, 3]).is_none()));
        assert!(reports.disagreement(&[1, 2, 3]).is_some());
    }

    #[test]
    fn old_reports_are_discarded() {
        let mut reports = reports(&[(1, b"a"), (2, b"a"), (3, b"b")]);
        for index in 2..=5 {
            reports.note(&HashReport {
                member: 3,
                index: index * 10_000,
                hash: bytes::Bytes::from_static(b"b"),
            });
        }
        assert_eq!(reports.divergence(3, &[1, 2, 3]), None);
    }
}

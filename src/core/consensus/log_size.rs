//! Byte accounting for the log. An entry can hold one command or a thousand, so an entry count does not bound the log size.

use std::collections::VecDeque;

use raft::eraftpb::Entry;

use super::units::LogIndex;

/// Estimated size of an entry without its data.
const ENTRY_OVERHEAD: u64 = 64;

/// Cumulative size of the log at each index.
#[derive(Debug, Clone, Default)]
pub struct LogSize {
    ends: VecDeque<(LogIndex, u64)>,
    /// Cumulative size before the first entry.
    begin: u64,
}

impl LogSize {
    /// Records appended entries and discards the entries that they overwrite.
    pub fn note(&mut self, entries: &[Entry]) {
        let Some(first) = entries.first() else { return };
        while self.ends.back().is_some_and(|&(index, _)| index >= first.index) {
            self.ends.pop_back();
        }
        let mut end = self.end();
        self.ends.extend(entries.iter().map(|entry| {
            end += entry.data.len() as u64 + ENTRY_OVERHEAD;
            (entry.index, end)
        }));
    }

    fn end(&self) -> u64 {
        self.ends.back().map_or(self.begin, |&(_, end)| end)
    }

    /// Bytes up to and including `index`.
    fn end_at(&self, index: LogIndex) -> u64 {
        let behind = self.ends.partition_point(|&(at, _)| at <= index);
        behind.checked_sub(1).map_or(self.begin, |last| self.ends[last].1)
    }

    /// Discards entries up to `index`.
    pub(crate) fn forget(&mut self, index: LogIndex) {
        self.begin = self.end_at(index);
        let kept = self.ends.partition_point(|&(at, _)| at <= index);
        self.ends.drain(..kept);
    }

    /// Returns the size of the entries after `index`.
    pub fn bytes_after(&self, index: LogIndex) -> u64 {
        self.end() - self.end_at(index)
    }

    /// Returns the lowest index `i` for which the entries in `(i, index]` fit in `max_bytes`.
    pub(crate) fn keep_after(&self, index: LogIndex, max_bytes: u64) -> LogIndex {
        self.keep_charged_after(index, max_bytes, 0)
    }

    /// Like [`keep_after`](Self::keep_after), but each entry counts `charge` bytes more.
    pub(crate) fn keep_charged_after(&self, index: LogIndex, max_bytes: u64, charge: u64) -> LogIndex {
        let end = self.end_at(index);
        let exceeds = |&(at, cut): &(LogIndex, u64)| end.saturating_sub(cut) + index.saturating_sub(at) * charge > max_bytes;
        match self.ends.front() {
            Some(&(first, _)) if exceeds(&(first.saturating_sub(1), self.begin)) => {
                self.ends.get(self.ends.partition_point(exceeds)).map_or(index, |&(at, _)| at)
            }
            Some(_) | None => 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(index: u64, bytes: usize) -> Entry {
        Entry {
            index,
            data: vec![0; bytes - ENTRY_OVERHEAD as usize].into(),
            ..Default::default()
        }
    }

    #[test]
    fn retained_log_is_bounded_in_bytes() {
        let mut size = LogSize::default();
        size.note(&(1..=10).map(|index| entry(index, 100)).collect::<Vec<_>>());
        assert_eq!(size.bytes_after(7), 300);
        assert_eq!(size.keep_after(8, 250), 6);
        assert_eq!(size.keep_after(8, 10_000), 0);
        assert_eq!([1_000, 3_999, 4_000].map(|max| size.keep_charged_after(8, max, 400)), [6, 1, 0]);
        size.forget(4);
        assert_eq!(size.bytes_after(0), 600);
        assert_eq!((size.keep_after(10, 599), size.keep_after(10, 600)), (5, 0));
        size.forget(10);
        assert_eq!((size.bytes_after(0), size.keep_after(10, 0)), (0, 0));
    }

    #[test]
    fn overwritten_entries_are_not_counted() {
        let mut size = LogSize::default();
        size.note(&[entry(1, 100), entry(2, 100), entry(3, 100)]);
        size.note(&[entry(2, 200)]);
        assert_eq!(size.bytes_after(0), 300);
    }
}

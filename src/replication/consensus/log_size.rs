//! Byte accounting for the log. An entry can hold one command or a thousand, so an entry count does not bound the log size.

use std::collections::VecDeque;

use raft::eraftpb::Entry;

use super::units::LogIndex;

/// The charge for an entry without its data: its header on the disk, and its place in the indexes in memory. With this charge, a limit in
/// bytes also bounds the number of entries.
const ENTRY_OVERHEAD: u64 = 128;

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
    pub fn forget(&mut self, index: LogIndex) {
        self.begin = self.end_at(index);
        let kept = self.ends.partition_point(|&(at, _)| at <= index);
        self.ends.drain(..kept);
    }

    /// Returns the size of the entries after `index`.
    pub fn bytes_after(&self, index: LogIndex) -> u64 {
        self.end() - self.end_at(index)
    }

    /// Returns the lowest index `i` for which the entries in `(i, index]` fit in `max_bytes`.
    pub fn keep_after(&self, index: LogIndex, max_bytes: u64) -> LogIndex {
        let end = self.end_at(index);
        if end - self.begin <= max_bytes {
            return 0;
        }
        let cut = self.ends.partition_point(|&(_, cut)| end.saturating_sub(cut) > max_bytes);
        self.ends[cut].0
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
        size.note(&(1..=10).map(|index| entry(index, 1000)).collect::<Vec<_>>());
        assert_eq!(size.bytes_after(7), 3000);
        assert_eq!(size.keep_after(8, 2500), 6);
        assert_eq!(size.keep_after(8, 10_000), 0);
        size.forget(4);
        assert_eq!(size.bytes_after(0), 6000);
        assert_eq!((size.keep_after(10, 5999), size.keep_after(10, 6000)), (5, 0));
        size.forget(10);
        assert_eq!((size.bytes_after(0), size.keep_after(10, 0)), (0, 0));
    }

    #[test]
    fn overwritten_entries_are_not_counted() {
        let mut size = LogSize::default();
        size.note(&[entry(1, 1000), entry(2, 1000), entry(3, 1000)]);
        size.note(&[entry(2, 2000)]);
        assert_eq!(size.bytes_after(0), 3000);
    }
}

//! Batching of entries for apply.

use raft::eraftpb::{Entry, EntryType};

/// Size limit of an apply batch. It bounds the duration of a batch and keeps the pending changes, which every command consults, in the CPU
/// cache.
const MAX_RUN_BYTES: usize = 512 << 10;

/// Returns the number of leading entries in the next batch. A batch stops before a configuration change, which is applied separately.
pub fn run_length(entries: &[Entry]) -> usize {
    let mut bytes = 0;
    let fits = |entry: &&Entry| {
        let fits = bytes < MAX_RUN_BYTES;
        bytes += entry.data.len();
        fits && entry.get_entry_type() == EntryType::EntryNormal
    };
    entries.iter().take_while(fits).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_is_bounded_and_ends_before_a_configuration_change() {
        let entry = |bytes: usize| Entry {
            data: vec![0; bytes].into(),
            ..Entry::default()
        };
        let mut change = entry(1);
        change.set_entry_type(EntryType::EntryConfChangeV2);
        assert_eq!(
            run_length(&[entry(1), entry(MAX_RUN_BYTES), entry(1)]),
            2,
            "the last one is past the limit"
        );
        assert_eq!(
            run_length(&[entry(9 * MAX_RUN_BYTES), entry(1)]),
            1,
            "an oversized entry forms its own batch"
        );
        assert_eq!(run_length(&[entry(1), entry(1), change.clone(), entry(1)]), 2);
        assert_eq!(run_length(&[change, entry(1)]), 0);
    }
}

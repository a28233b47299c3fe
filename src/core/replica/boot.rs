//! Boot IDs, which identify each start of a member.
//!
//! The boot count is persisted before any message is sent. Two copies of a directory can reach the same count. A member on the older copy
//! would then reuse sequence numbers, and its proposals would be dropped as duplicates. The ID therefore ends with 16 random bits.

const SALT_BITS: u32 = 16;

/// Returns the ID of start number `count` (from 1), or `None` on overflow. IDs increase with the count.
pub fn boot_id(count: u64, salt: u16) -> Option<u64> {
    let id = count << SALT_BITS;
    (id >> SALT_BITS == count).then_some(id | u64::from(salt))
}

/// Returns whether boot ID `own` belongs to an outdated copy of the data directory: the cluster knows a later boot ID, or a different one
/// with the same count. `known` is 0 if the cluster knows none.
pub fn is_outdated(own: u64, known: u64) -> bool {
    let (own_count, known_count) = (own >> SALT_BITS, known >> SALT_BITS);
    known_count > own_count || (known_count == own_count && known != own && known != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn boot_ids_are_ordered_by_count_and_distinguished_by_salt() {
        let id = |count, salt| boot_id(count, salt).expect("a number");
        assert!(id(1, u16::MAX) < id(2, 0));
        assert_eq!(boot_id(1 << 48, 0), None);
        assert!(!is_outdated(id(3, 7), 0), "nothing is known");
        assert!(!is_outdated(id(3, 7), id(2, 9)), "an earlier start");
        assert!(!is_outdated(id(3, 7), id(3, 7)), "this one");
        assert!(is_outdated(id(3, 7), id(4, 0)), "a later one");
        assert!(is_outdated(id(3, 7), id(3, 6)), "the same number from another copy");
        assert!(is_outdated(id(3, 7), id(3, 8)), "independent of the order of salts");
    }
}

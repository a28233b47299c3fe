//! Key encoding of the index and revision tables.
//!
//! *Invariants*
//! - [`Table::Index`](crate::kv_store::Table::Index) is ordered by (user key, revision descending). The versions of a key are
//!   adjacent, so one forward seek finds the newest version at or below a revision.
//! - A zero byte in a user key is escaped as `00 FF` and the key is terminated by `00 01`, so no escaped key is a prefix of another.
//! - [`Table::Revision`](crate::kv_store::Table::Revision) is ordered chronologically by (revision, position), big endian.

use std::ops::Bound;

use crate::kv_store::ROW_KEY_LEN;
use crate::state::log::command::KeySpan;

const ZERO: u8 = 0x00;
const ESCAPED_ZERO: u8 = 0xff;
const END: u8 = 0x01;
/// Bytes of the revision at the end of an index key.
pub(in crate::state) const REVISION_LEN: usize = 8;

/// Appends the escaped user key and its terminator.
pub(in crate::state) fn push_escaped(out: &mut Vec<u8>, key: &[u8]) {
    for (n, part) in key.split(|byte| *byte == ZERO).enumerate() {
        if n > 0 {
            out.extend_from_slice(&[ZERO, ESCAPED_ZERO]);
        }
        out.extend_from_slice(part);
    }
    out.extend_from_slice(&[ZERO, END]);
}

/// The user part of `key`'s index keys.
pub(in crate::state) fn escaped(key: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(key.len() + 2 + REVISION_LEN);
    push_escaped(&mut out, key);
    out
}

/// Decodes an escaped and terminated user key.
pub(in crate::state) fn unescape(escaped: &[u8]) -> Option<Vec<u8>> {
    let body = escaped.strip_suffix(&[ZERO, END])?;
    // Most keys contain no zero byte.
    if !body.contains(&ZERO) {
        return Some(body.to_vec());
    }
    let mut out = Vec::with_capacity(body.len());
    let mut bytes = body.iter();
    while let Some(&byte) = bytes.next() {
        if byte == ZERO && bytes.next() != Some(&ESCAPED_ZERO) {
            return None;
        }
        out.push(byte);
    }
    Some(out)
}

/// Returns the length of the result of [`unescape`].
pub(in crate::state) fn unescaped_len(escaped: &[u8]) -> usize {
    let body = escaped.strip_suffix(&[ZERO, END]).unwrap_or(escaped);
    // Most keys contain no zero byte.
    if !body.contains(&ZERO) {
        return body.len();
    }
    // Each zero byte is followed by one extra byte.
    body.len() - body.iter().filter(|byte| **byte == ZERO).count()
}

/// The revision part of an index key.
pub(in crate::state) fn descending(revision: u64) -> [u8; REVISION_LEN] {
    (!revision).to_be_bytes()
}

/// Returns the upper bound of a user key's index keys. Point lookups must use it, because an engine with tombstones would otherwise scan
/// all deleted records up to the next live record.
pub(in crate::state) fn last_of(user: &[u8]) -> Vec<u8> {
    [user, &descending(0)].concat()
}

/// Splits an index key into its escaped user part and its revision.
pub(in crate::state) fn split_index_key(index_key: &[u8]) -> Option<(&[u8], u64)> {
    let (user, revision) = index_key.split_last_chunk::<REVISION_LEN>()?;
    Some((user, !u64::from_be_bytes(*revision)))
}

/// The key of a row of the revision table.
pub(in crate::state) fn row_key(revision: u64, position: u32) -> [u8; ROW_KEY_LEN] {
    let mut out = [0; ROW_KEY_LEN];
    out[..8].copy_from_slice(&revision.to_be_bytes());
    out[8..].copy_from_slice(&position.to_be_bytes());
    out
}

/// The parts of a key of the revision table.
pub(in crate::state) fn split_row_key(row_key: &[u8]) -> Option<(u64, u32)> {
    let (revision, position) = row_key.split_first_chunk::<8>()?;
    Some((u64::from_be_bytes(*revision), u32::from_be_bytes(position.try_into().ok()?)))
}

/// A range of user keys as index bounds.
#[derive(Debug, Clone)]
pub(in crate::state) struct IndexSpan {
    pub(in crate::state) lower: Bound<Vec<u8>>,
    pub(in crate::state) upper: Bound<Vec<u8>>,
}

impl IndexSpan {
    /// Returns the bounds of `span`, restricted to the keys after `after` in scan order.
    pub(in crate::state) fn new(span: &KeySpan, after: Option<&[u8]>, is_descending: bool) -> IndexSpan {
        let mut lower = Bound::Included(escaped(&span.start));
        let mut upper = span.end.as_ref().map_or(Bound::Unbounded, |end| Bound::Excluded(escaped(end)));
        match after {
            Some(after) if is_descending => {
                if span.end.as_ref().is_none_or(|end| after < &end[..]) {
                    upper = Bound::Excluded(escaped(after));
                }
            }
            Some(after) if after >= &span.start[..] => lower = Bound::Excluded(last_of(&escaped(after))),
            Some(_) | None => {}
        }
        IndexSpan { lower, upper }
    }

    /// Whether the range is empty. Callers must check this, because engines may reject inverted bounds.
    pub(in crate::state) fn is_empty(&self) -> bool {
        match (&self.lower, &self.upper) {
            (Bound::Included(low), Bound::Excluded(high)) | (Bound::Excluded(low), Bound::Excluded(high)) => low >= high,
            _ => false,
        }
    }
}

pub(in crate::state) fn as_bound(bound: &Bound<Vec<u8>>) -> Bound<&[u8]> {
    bound.as_ref().map(Vec::as_slice)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn index_key(key: &[u8], revision: u64) -> Vec<u8> {
        let mut out = escaped(key);
        out.extend_from_slice(&descending(revision));
        out
    }

    #[test]
    fn malformed_escapes_are_rejected() {
        for body in [&[ZERO][..], &[ZERO, 2], &[ZERO, ESCAPED_ZERO, ZERO]] {
            assert_eq!(unescape(&[body, &[ZERO, END]].concat()), None, "{body:?}");
        }
    }

    fn small_key() -> impl Strategy<Value = Vec<u8>> {
        proptest::collection::vec(prop_oneof![Just(0u8), Just(1u8), Just(0xffu8), any::<u8>()], 0..6)
    }

    proptest! {
        #[test]
        fn index_keys_sort_by_user_key_then_newest_first(a in small_key(), b in small_key(), ra: u64, rb: u64) {
            let expected = a.cmp(&b).then(rb.cmp(&ra));
            prop_assert_eq!(index_key(&a, ra).cmp(&index_key(&b, rb)), expected);
        }

        #[test]
        fn any_key_survives_escaping(key in small_key(), revision: u64) {
            let encoded = index_key(&key, revision);
            let (user, found) = split_index_key(&encoded).unwrap();
            prop_assert_eq!(unescape(user), Some(key));
            prop_assert_eq!(found, revision);
        }

        #[test]
        fn corrupted_index_keys_do_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..20)) {
            if let Some((user, _)) = split_index_key(&bytes) {
                let _ = unescape(user);
            }
        }
    }
}

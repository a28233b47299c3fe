//! The form in which sled gets a tree key: a zero byte follows each three consecutive `FF` bytes.
//!
//! A descending scan of sled 0.34 seeks the previous leaf with a key that ends in four `FF` bytes. If that leaf starts with such a run, sled
//! never finds it, and panics with all values in the message. An escaped key has no such run.
//!
//! The position of an inserted byte depends only on the bytes before it, so escaped keys keep their order.

use std::borrow::Cow;

const RUN: [u8; 3] = [0xff; 3];

/// Returns the position after the first run.
fn end_of_run(bytes: &[u8]) -> Option<usize> {
    let start = bytes.windows(RUN.len()).position(|window| window == RUN)?;
    Some(start + RUN.len())
}

pub(super) fn escape(mut key: &[u8]) -> Vec<u8> {
    let mut escaped = Vec::with_capacity(key.len() + key.len() / RUN.len());
    while let Some(end) = end_of_run(key) {
        escaped.extend_from_slice(&key[..end]);
        escaped.push(0);
        key = &key[end..];
    }
    escaped.extend_from_slice(key);
    escaped
}

/// Accepts any bytes, because the checksum of the record covers the result.
pub(super) fn unescape(mut escaped: &[u8]) -> Cow<'_, [u8]> {
    let mut key = Vec::new();
    while let Some(end) = end_of_run(escaped) {
        key.extend_from_slice(&escaped[..end]);
        escaped = escaped.get(end + 1..).unwrap_or_default();
    }
    if key.is_empty() {
        return Cow::Borrowed(escaped);
    }
    key.extend_from_slice(escaped);
    Cow::Owned(key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_short_keys_keep_their_order_and_lose_their_long_runs() {
        let key = |length: u32, number: usize| Vec::from_iter((0..length).map(|at| [0, 1, 0xff][number / 3_usize.pow(at) % 3]));
        let mut keys = Vec::from_iter((0..=8).flat_map(|length| (0..3_usize.pow(length)).map(move |number| key(length, number))));
        keys.sort();
        assert!(keys.iter().map(|key| escape(key)).is_sorted());
        for key in keys {
            let escaped = escape(&key);
            assert!(!escaped.windows(4).any(|window| window == [0xff; 4]), "{key:?}");
            assert_eq!(unescape(&escaped), key);
            assert!(unescape(&key).len() <= key.len(), "{key:?}");
        }
    }
}

//! Replaces `:authority` values that the `h2` crate would reject.
//!
//! etcd ignores this header, and its clients send URLs (etcdctl 3.4), `#initially=[…]` (Go client 3.5.0) or address lists (gRPC's C
//! core). `h2` resets such streams and has no option to accept them, so the value is replaced in the HPACK block (RFC 7541).
//!
//! The replacement is not longer than the original. The server's dynamic table therefore contains every entry of the client's table,
//! at the same index. An empty value is the exception: it grows by one byte, which matters only if the table is exactly full.

use httlib_huffman::DecoderSpeed;
use http::uri::Authority;

const NAME: &[u8] = b":authority";
const HUFFMAN_NAME: &[u8] = b"\xb8\x3b\x53\x39\xec\x32\x7d\x7f";
const STATIC_INDEX: usize = 1;
const FIRST_DYNAMIC_INDEX: usize = 62;
/// A reserved name (RFC 2606), which does not pass the host check of the HTTP API.
const REPLACEMENT: &[u8] = b"x.invalid";

/// Tracks the header blocks of one connection.
#[derive(Default)]
pub(super) struct AuthorityRewriter {
    /// Bit `n` is set if dynamic table entry `n` is named `:authority`. The table has 4,096 bytes, and an entry takes at least 32.
    entries: u128,
}

impl AuthorityRewriter {
    /// Returns the modified block, or `None` if it needs no change. A malformed block is left for `h2` to reject.
    pub(super) fn rewrite(&mut self, block: &[u8]) -> Option<Vec<u8>> {
        let (mut rest, mut rewritten, mut copied) = (block, Vec::new(), 0);
        while let Some(&first) = rest.first() {
            let (prefix_bits, is_literal) = match first {
                0x80.. => (7, false), // indexed field
                0x40.. => (6, true),  // literal that is added to the table
                0x20.. => (5, false), // table size update
                _ => (4, true),
            };
            let index = read_integer(&mut rest, prefix_bits)?;
            if !is_literal {
                continue;
            }
            let is_authority = match index {
                0 => matches!(read_string(&mut rest)?, (false, NAME) | (true, HUFFMAN_NAME)),
                index => self.is_authority(index),
            };
            if first & 0x40 != 0 {
                self.entries = self.entries << 1 | u128::from(is_authority);
            }
            let start = block.len() - rest.len();
            let (is_huffman, value) = read_string(&mut rest)?;
            if is_authority && let Some(replacement) = replacement(is_huffman, value) {
                rewritten.extend_from_slice(&block[copied..start]);
                rewritten.push(replacement.len() as u8);
                rewritten.extend_from_slice(replacement);
                copied = block.len() - rest.len();
            }
        }
        (copied > 0).then(|| [&rewritten[..], &block[copied..]].concat())
    }

    fn is_authority(&self, index: usize) -> bool {
        match index.checked_sub(FIRST_DYNAMIC_INDEX) {
            Some(entry) => entry < u128::BITS as usize && (self.entries >> entry) & 1 == 1,
            None => index == STATIC_INDEX,
        }
    }
}

fn replacement(is_huffman: bool, encoded: &[u8]) -> Option<&'static [u8]> {
    let mut decoded = Vec::new();
    let value = if is_huffman {
        httlib_huffman::decode(encoded, &mut decoded, DecoderSpeed::OneBit).ok()?;
        &decoded[..]
    } else {
        encoded
    };
    let error = Authority::try_from(value).err()?;
    tracing::debug!(
        authority = %value[..value.len().min(256)].escape_ascii(), %error,
        "replaced a malformed :authority"
    );
    Some(&REPLACEMENT[..value.len().clamp(1, REPLACEMENT.len())])
}

/// Reads a prefixed integer (section 5.1) of at most five bytes, which is also the limit of `h2`.
fn read_integer(rest: &mut &[u8], prefix_bits: u32) -> Option<usize> {
    let mask = (1 << prefix_bits) - 1;
    let mut number = usize::from(*rest.split_off_first()?) & mask;
    if number < mask {
        return Some(number);
    }
    for shift in [0, 7, 14, 21] {
        let byte = *rest.split_off_first()?;
        number += usize::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(number);
        }
    }
    None
}

/// Reads a string (section 5.2). Returns its Huffman flag and its encoded bytes.
fn read_string<'a>(rest: &mut &'a [u8]) -> Option<(bool, &'a [u8])> {
    let is_huffman = *rest.first()? >= 0x80;
    let length = read_integer(rest, 7)?;
    Some((is_huffman, rest.split_off(..length)?))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn only_malformed_authorities_are_replaced() {
        let mut rewriter = AuthorityRewriter::default();
        assert_eq!(rewriter.rewrite(b"\x41\x03a:1\x40\x01x\x03a/b"), None);
        // Index 62 is now `x`, and 63 is `:authority`.
        assert_eq!(rewriter.rewrite(b"\x0f\x2f\x03a/b"), None);
        assert_eq!(rewriter.rewrite(b"\x83\x0f\x30\x03a/b\x84").unwrap(), b"\x83\x0f\x30\x03x.i\x84");
    }

    proptest! {
        #[test]
        fn any_value_is_valid_after_one_rewrite(
            value in prop::collection::vec(any::<u8>(), 0..127),
            flag in prop::sample::select(&[0, 0x80][..]),
        ) {
            let block = [&[0x41, flag | value.len() as u8][..], &value].concat();
            if let Some(rewritten) = AuthorityRewriter::default().rewrite(&block) {
                prop_assert!(Authority::try_from(&rewritten[2..]).is_ok());
            }
        }
    }
}

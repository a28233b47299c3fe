//! See [`crate::fuzzing`].

#![cfg(any(feature = "fuzzing", debug_assertions))]

use super::authority::AuthorityRewriter;
use super::frames::{FrameFilter, PREFACE};

/// Reads the input as an HPACK block, and as HTTP/2 frames after one byte that selects the read size.
pub(crate) fn http2(data: &[u8]) {
    if let Some(block) = AuthorityRewriter::default().rewrite(data) {
        assert_eq!(AuthorityRewriter::default().rewrite(&block), None, "a replacement is malformed");
    }
    let Some((&size, frames)) = data.split_first() else { return };
    let (mut filter, mut output) = (FrameFilter::default(), Vec::new());
    for chunk in [PREFACE, frames].concat().chunks(usize::from(size) + 1) {
        if !filter.skip(chunk) && filter.filter(chunk, &mut output).is_err() {
            return;
        }
    }
}

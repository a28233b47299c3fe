//! See [`crate::fuzzing`].

#![cfg(any(feature = "fuzzing", debug_assertions))]

use metcd_core::testing::random::Random;

use super::authority::AuthorityRewriter;
use super::frames::{FrameFilter, PREFACE};
use super::framing::Framing;

/// Reads the input as an HPACK block.
pub(crate) fn http2(data: &[u8]) {
    if let Some(block) = AuthorityRewriter::default().rewrite(data) {
        assert_eq!(AuthorityRewriter::default().rewrite(&block), None, "a replacement is malformed");
    }
}

/// Reads the input as HTTP/1 requests and as HTTP/2 frames, after one byte that selects the sizes of the reads. They must not matter.
pub(crate) fn request_splits(data: &[u8]) {
    let Some((&seed, sent)) = data.split_first() else { return };
    let mut framing = Framing::default();
    let approved: usize = split(sent, seed).map(|read| framing.observe(read)).sum();
    assert_eq!(approved, Framing::default().observe(sent));
    if !sent.starts_with(PREFACE) && !PREFACE.starts_with(sent) {
        assert_eq!(filtered(split(sent, seed)).as_deref(), Some(sent), "HTTP/1 is changed");
    }
    let sent = [PREFACE, sent].concat();
    let [in_parts, at_once] = [filtered(split(&sent, seed)), filtered([&sent[..]])];
    assert_eq!(in_parts.as_deref().map(content), at_once.as_deref().map(content));
}

fn split(mut bytes: &[u8], seed: u8) -> impl Iterator<Item = &[u8]> {
    let mut random = Random(seed.into());
    std::iter::from_fn(move || bytes.split_off(..(1 + random.index(1 + usize::from(seed))).min(bytes.len().max(1))))
}

/// Returns the input of hyper, or `None` if the connection is closed.
fn filtered<'a>(reads: impl IntoIterator<Item = &'a [u8]>) -> Option<Vec<u8>> {
    let (mut filter, mut output) = (FrameFilter::default(), Vec::new());
    for read in reads {
        if filter.skip(read) {
            output.extend_from_slice(read);
        } else {
            filter.filter(read, &mut output).ok()?;
        }
    }
    Some(output)
}

/// Returns the type, flags, stream and payload of each HTTP/2 frame, with all adjacent DATA frames of a stream merged.
fn content(output: &[u8]) -> Vec<([u8; 6], Vec<u8>)> {
    let (mut rest, mut frames) = (&output[PREFACE.len()..], Vec::<([u8; 6], Vec<u8>)>::new());
    while let Some((&[high, middle, low, head @ ..], after)) = rest.split_first_chunk::<9>() {
        let (payload, after) = after.split_at(after.len().min(u32::from_be_bytes([0, high, middle, low]) as usize));
        match frames.last_mut() {
            Some((last, data)) if *last == head && head.starts_with(&[0, 0]) => data.extend_from_slice(payload),
            Some(_) | None => frames.push((head, payload.to_vec())),
        }
        rest = after;
    }
    frames
}

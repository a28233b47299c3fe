//! Compression of large values, since feature level 4. The proposing member compresses a value once. Messages, the log, the store and
//! snapshots keep that form.
//!
//! A compressed value is its original length as a varint, followed by one LZ4 block. Results, hashes and quotas depend only on the original
//! bytes, so the choice of what to compress is not part of the format.

use std::borrow::Cow;

use bytes::Bytes;
use prost::encoding::{decode_varint, encode_varint};

use super::command::{Body, Command, Put, Txn, TxnOpBody};
use crate::state::error::StateError;

/// Smaller values gain too little for the CPU time.
const MIN_BYTES: usize = 2 << 10;
/// Limit on the original size of all compressed values of a command. It bounds the time for which the proposing thread is blocked, and the
/// memory that a declared length can claim.
const MAX_BYTES: usize = 4 << 20;

/// A value in the form of the log and the store.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(in crate::state) struct Stored<'a> {
    pub(in crate::state) bytes: &'a [u8],
    pub(in crate::state) is_compressed: bool,
}

impl<'a> Stored<'a> {
    pub(in crate::state) fn plain(bytes: &'a [u8]) -> Stored<'a> {
        Stored {
            bytes,
            is_compressed: false,
        }
    }

    pub(in crate::state) fn of(put: &'a Put) -> Stored<'a> {
        Stored {
            bytes: &put.value,
            is_compressed: put.compressed,
        }
    }

    /// Returns the original length without decompressing.
    pub(in crate::state) fn original_len(self) -> usize {
        match self.is_compressed {
            true => split(self.bytes).map_or(0, |(len, _)| len),
            false => self.bytes.len(),
        }
    }

    /// Returns the original bytes.
    pub(in crate::state) fn original(self) -> Result<Cow<'a, [u8]>, StateError> {
        match self.is_compressed {
            true => decompress(self.bytes).map(Cow::Owned),
            false => Ok(Cow::Borrowed(self.bytes)),
        }
    }
}

fn split(mut compressed: &[u8]) -> Option<(usize, &[u8])> {
    let len = usize::try_from(decode_varint(&mut compressed).ok()?).ok()?;
    (len <= MAX_BYTES).then_some((len, compressed))
}

fn decompress(compressed: &[u8]) -> Result<Vec<u8>, StateError> {
    let whole = |(len, block)| lz4_flex::block::decompress(block, len).ok().filter(|value| value.len() == len);
    let value = split(compressed).and_then(whole);
    value.ok_or_else(|| StateError::Corrupt("a compressed value cannot be decoded".into()))
}

/// Recognizes encrypted and compressed data, also in Base64 or hexadecimal, at a fraction of the cost of an attempt. In a sample of such
/// data, all occurring bytes are about equally frequent, and words do not repeat.
fn looks_random(value: &[u8]) -> bool {
    const SAMPLES: usize = 256;
    const PAIRS: usize = SAMPLES * (SAMPLES - 1) / 2;
    let words = value.as_chunks::<8>().0;
    let step = words.len() / SAMPLES;
    let Some(middle) = words.get(SAMPLES / 2 * step).filter(|_| step > 0) else {
        return false;
    };
    let (mut counts, mut equal_pairs, mut repeats) = ([0u16; 256], 0, 0);
    for word in words.iter().step_by(step).take(SAMPLES) {
        let count = &mut counts[usize::from(word[0])];
        equal_pairs += usize::from(*count);
        *count += 1;
        repeats += usize::from(word == middle);
    }
    // Among n equally frequent bytes, one pair in n is equal. Text has at least half as many again.
    let alphabet = counts.iter().filter(|count| **count > 0).count();
    repeats == 1 && alphabet >= 16 && equal_pairs * alphabet < PAIRS + PAIRS / 8
}

/// Returns `None` if the value shrinks by less than an eighth.
fn compress_value(value: &[u8]) -> Option<Bytes> {
    let mut compressed = Vec::new();
    encode_varint(value.len() as u64, &mut compressed);
    let start = compressed.len();
    compressed.resize(start + lz4_flex::block::get_maximum_output_size(value.len()), 0);
    let len = start + lz4_flex::block::compress_into(value, &mut compressed[start..]).ok()?;
    compressed.truncate(len);
    (len <= value.len() - value.len() / 8).then(|| compressed.into())
}

/// Returns the smallest size that a value can have in the log and in the memory store.
pub fn min_stored_len(value: &[u8]) -> usize {
    if value.len() < MIN_BYTES || looks_random(value) {
        return value.len();
    }
    compress_value(value).map_or(value.len(), |compressed| compressed.len())
}

/// Returns the command with its large values compressed. The result can need feature level 4.
pub fn compress(command: &Command) -> Cow<'_, Command> {
    let has_promising_value = match &command.body {
        Some(Body::Put(put)) => is_promising(put),
        Some(Body::Txn(txn)) => has_promising_value(txn),
        _ => false,
    };
    if !has_promising_value {
        return Cow::Borrowed(command);
    }
    let (mut command, mut budget) = (command.clone(), MAX_BYTES);
    match &mut command.body {
        Some(Body::Put(put)) => compress_put(put, &mut budget),
        Some(Body::Txn(txn)) => compress_txn(txn, &mut budget),
        _ => {}
    }
    Cow::Owned(command)
}

fn is_promising(put: &Put) -> bool {
    put.value.len() >= MIN_BYTES && !put.compressed && !looks_random(&put.value)
}

fn has_promising_value(txn: &Txn) -> bool {
    txn.then.iter().chain(&txn.or_else).any(|op| match &op.body {
        Some(TxnOpBody::Put(put)) => is_promising(put),
        Some(TxnOpBody::Txn(nested)) => has_promising_value(nested),
        Some(TxnOpBody::Get(_) | TxnOpBody::Delete(_)) | None => false,
    })
}

fn compress_put(put: &mut Put, budget: &mut usize) {
    if is_promising(put)
        && let Some(left) = budget.checked_sub(put.value.len())
    {
        *budget = left;
        if let Some(value) = compress_value(&put.value) {
            (put.value, put.compressed) = (value, true);
        }
    }
}

fn compress_txn(txn: &mut Txn, budget: &mut usize) {
    for op in txn.then.iter_mut().chain(&mut txn.or_else) {
        match &mut op.body {
            Some(TxnOpBody::Put(put)) => compress_put(put, budget),
            Some(TxnOpBody::Txn(nested)) => compress_txn(nested, budget),
            Some(TxnOpBody::Get(_) | TxnOpBody::Delete(_)) | None => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::log::command::TxnOp;

    fn put(value: Vec<u8>) -> Put {
        Put {
            value: value.into(),
            ..Put::default()
        }
    }

    fn compressed(body: Body) -> Body {
        let command = Command {
            body: Some(body),
            ..Command::default()
        };
        compress(&command).into_owned().body.unwrap()
    }

    fn txn(ops: Vec<TxnOpBody>) -> Txn {
        Txn {
            or_else: ops.into_iter().map(|body| TxnOp { body: Some(body) }).collect(),
            ..Txn::default()
        }
    }

    #[test]
    fn only_large_values_that_shrink_are_compressed() {
        let noise = (0..MIN_BYTES as u64).flat_map(|n| xxhash_rust::xxh3::xxh3_64(&n.to_le_bytes()).to_le_bytes());
        let noise = Vec::from_iter(noise);
        let letters = Vec::from_iter(noise.iter().map(|byte| b'0' + byte % 64));
        for (value, shrinks) in [
            (vec![7; MIN_BYTES - 1], false),
            (vec![7; MIN_BYTES], true),
            (vec![7; MAX_BYTES], true),
            (vec![7; MAX_BYTES + 1], false),
            ([&noise[..MIN_BYTES], &[7; 4 * MIN_BYTES]].concat(), true),
            (noise, false),
            (letters, false),
        ] {
            let Body::Put(put) = compressed(Body::Put(put(value.clone()))) else {
                panic!()
            };
            let stored = Stored::of(&put);
            assert_eq!((put.compressed, put.value.len() < value.len()), (shrinks, shrinks));
            assert!(stored.original_len() == value.len() && stored.original().unwrap() == value);
            assert!(compressed(Body::Put(put.clone())) == Body::Put(put), "nothing is compressed twice");
        }
    }

    #[test]
    fn encoded_random_data_is_skipped_but_encoded_or_periodic_text_is_not() {
        use base64::prelude::{BASE64_STANDARD, Engine as _};
        for seed in 0..100u64 {
            let number = |n: u64| xxhash_rust::xxh3::xxh3_64_with_seed(&n.to_le_bytes(), seed);
            let noise = Vec::from_iter((0..256 + 20 * seed).flat_map(|n| number(n).to_le_bytes()));
            let hexadecimal = String::from_iter(noise.iter().map(|byte| format!("{byte:02x}")));
            let json = String::from_iter((0..60 + seed).map(|n| format!(r#"{{"name":"pod-{}","phase":"Running"}},"#, number(n) % 9999)));
            let periodic = Vec::from_iter(noise[..16 + seed as usize].iter().cycle().take(noise.len()).copied());
            let random = [&noise[..], BASE64_STANDARD.encode(&noise).as_bytes(), hexadecimal.as_bytes()].map(looks_random);
            let others = [json.as_bytes(), BASE64_STANDARD.encode(&json).as_bytes(), &periodic].map(looks_random);
            assert_eq!((random, others), ([true; 3], [false; 3]), "seed {seed}");
        }
    }

    #[test]
    fn nested_transactions_share_one_budget() {
        let half = || TxnOpBody::Put(put(vec![7; MAX_BYTES / 2]));
        let Body::Put(small) = compressed(Body::Put(put(vec![7; MAX_BYTES / 2]))) else {
            panic!()
        };
        let small = || TxnOpBody::Put(small.clone());
        let nested = |first, second, third| Body::Txn(txn(vec![TxnOpBody::Txn(txn(vec![first, second])), third]));
        assert!(compressed(nested(half(), half(), half())) == nested(small(), small(), half()));
    }

    #[test]
    fn declared_length_must_be_exact_and_bounded() {
        let block = lz4_flex::block::compress(&[7; 100]);
        for (declared, is_valid) in [
            (100, true),
            (99, false),
            (101, false),
            (MAX_BYTES as u64 + 1, false),
            (u64::MAX, false),
        ] {
            let mut bytes = Vec::new();
            encode_varint(declared, &mut bytes);
            bytes.extend_from_slice(&block);
            assert_eq!(decompress(&bytes).is_ok(), is_valid, "{declared}");
        }
    }
}

//! The entries of sled's tree. All tables share it.
//!
//! ```text
//! tag | key                    head: total length and first bytes of the value
//! tag | key                    pack: several small records of one table, of which this key is the last
//! tag + 0x80 | key | n (u16)   chunk n = 1, 2, … of a value longer than a head
//! 0                            number of the newest batch at the last close
//! ```
//!
//! sled copies a leaf for each change, so a pack costs about as much as a single record.
//!
//! *Invariants*
//! - A record can only be in the first head or pack at or after its key.
//! - Every entry has a CRC32C over its tree key, batch number and bytes, which is verified on every read (rule 8).
//! - An entry has at most 4 KiB and segments are 2 MiB, so a leaf of 17 entries with the longest keys stays below sled's blob threshold (a
//!   quarter of a segment). Only an inner node of keys with long common prefixes can exceed it, and such blobs are also synced.

use metcd_core::kv_store::StoreError;

/// Payload of an entry.
pub(crate) const CHUNK_BYTES: usize = 4096 - HEAD_HEADER;
/// CRC32C (u32), batch (u64), total length (u32).
const HEAD_HEADER: usize = 16;
/// CRC32C (u32), batch (u64).
const CHUNK_HEADER: usize = 12;
/// Tag bit of continuation chunks.
const CHUNK_TAG: u8 = 0x80;
/// The total length that marks a pack.
const PACK: u32 = u32::MAX;
/// The lengths of the key and the value (u16 each) before a record of a pack.
const RECORD_HEADER: usize = 4;
/// A change rewrites its whole pack, so larger packs would slow random writes to the index.
const MAX_PACKED: usize = 16;
/// sled reads a whole leaf from the disk, so larger packs would slow random reads of the history.
const PACK_BYTES: usize = 2048;

/// A tagged key and its value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Record<'a> {
    pub(super) key: &'a [u8],
    pub(super) value: &'a [u8],
}

impl Record<'_> {
    /// Returns the part of [`PACK_BYTES`] that the record occupies in a pack.
    fn weight(&self) -> usize {
        (RECORD_HEADER + self.key.len() + self.value.len()).clamp(PACK_BYTES / MAX_PACKED, PACK_BYTES)
    }
}

/// A decoded head or pack.
pub(super) enum Entry<'a> {
    /// In key order.
    Records(Vec<Record<'a>>),
    Chunked(Head<'a>),
}

/// The start of a value that continues in chunks.
pub(super) struct Head<'a> {
    pub(super) batch: u64,
    pub(super) total: usize,
    pub(super) bytes: &'a [u8],
}

impl<'a> Entry<'a> {
    pub(super) fn decode(tree_key: &'a [u8], sealed: &'a [u8]) -> Result<Entry<'a>, StoreError> {
        let (batch, rest) = unseal(tree_key, sealed)?;
        let (total, bytes) = rest.split_first_chunk::<4>().ok_or_else(|| damaged("too short", tree_key))?;
        let total = u32::from_le_bytes(*total) as usize;
        if total == PACK as usize {
            unpack(bytes).map(Entry::Records).ok_or_else(|| damaged("truncated pack", tree_key))
        } else if total > CHUNK_BYTES {
            Ok(Entry::Chunked(Head { batch, total, bytes }))
        } else if total == bytes.len() {
            Ok(Entry::Records(vec![Record {
                key: tree_key,
                value: bytes,
            }]))
        } else {
            Err(damaged("wrong length", tree_key))
        }
    }
}

fn unpack(mut bytes: &[u8]) -> Option<Vec<Record<'_>>> {
    let mut records = Vec::with_capacity(MAX_PACKED);
    while !bytes.is_empty() {
        let (key_len, rest) = bytes.split_first_chunk()?;
        let (value_len, rest) = rest.split_first_chunk()?;
        let (key, rest) = rest.split_at_checked(u16::from_le_bytes(*key_len).into())?;
        let (value, rest) = rest.split_at_checked(u16::from_le_bytes(*value_len).into())?;
        records.push(Record { key, value });
        bytes = rest;
    }
    Some(records)
}

/// Divides sorted records among entries of similar size, so that the next change of an entry does not split it again.
pub(super) fn divide<'a>(records: &'a [Record<'a>]) -> Vec<&'a [Record<'a>]> {
    let total: usize = records.iter().map(Record::weight).sum();
    let target = total / total.div_ceil(PACK_BYTES).max(1);
    let mut weight = 0;
    let shares_entry = |previous: &Record<'_>, next: &Record<'_>| {
        weight += previous.weight();
        let fits = weight < target && weight + next.weight() <= PACK_BYTES;
        if !fits {
            weight = 0;
        }
        fits
    };
    records.chunk_by(shares_entry).collect()
}

/// Encodes one result of [`divide`], without the chunks of a long value.
pub(super) fn encode(tree_key: &[u8], batch: u64, records: &[Record<'_>]) -> Vec<u8> {
    if let [Record { value, .. }] = records {
        let total = (value.len() as u32).to_le_bytes();
        return seal(tree_key, batch, &[&total, &value[..value.len().min(CHUNK_BYTES)]]);
    }
    let mut packed = Vec::with_capacity(PACK_BYTES);
    for Record { key, value } in records {
        packed.extend_from_slice(&(key.len() as u16).to_le_bytes());
        packed.extend_from_slice(&(value.len() as u16).to_le_bytes());
        packed.extend_from_slice(key);
        packed.extend_from_slice(value);
    }
    seal(tree_key, batch, &[&PACK.to_le_bytes(), &packed])
}

/// Returns the number of chunks after the head of a value.
pub(super) fn chunk_count(value_bytes: usize) -> usize {
    value_bytes.div_ceil(CHUNK_BYTES).saturating_sub(1)
}

pub(super) fn chunk_key(head_key: &[u8], n: usize) -> Vec<u8> {
    let mut key = [head_key, &(n as u16).to_be_bytes()].concat();
    key[0] |= CHUNK_TAG;
    key
}

/// CRC32C over tree key, batch and parts; then batch and parts.
pub(super) fn seal(tree_key: &[u8], batch: u64, parts: &[&[u8]]) -> Vec<u8> {
    let mut sealed = Vec::with_capacity(CHUNK_HEADER + parts.iter().map(|part| part.len()).sum::<usize>());
    sealed.extend_from_slice(&[0; 4]);
    sealed.extend_from_slice(&batch.to_le_bytes());
    parts.iter().for_each(|part| sealed.extend_from_slice(part));
    let crc = crc32c::crc32c_append(crc32c::crc32c(tree_key), &sealed[4..]);
    sealed[..4].copy_from_slice(&crc.to_le_bytes());
    sealed
}

/// Batch and bytes of a sealed tree value.
pub(super) fn unseal<'a>(tree_key: &[u8], sealed: &'a [u8]) -> Result<(u64, &'a [u8]), StoreError> {
    let (crc, covered) = sealed.split_first_chunk::<4>().ok_or_else(|| damaged("too short", tree_key))?;
    if u32::from_le_bytes(*crc) != crc32c::crc32c_append(crc32c::crc32c(tree_key), covered) {
        return Err(damaged("its checksum does not match", tree_key));
    }
    let (batch, bytes) = covered.split_first_chunk::<8>().ok_or_else(|| damaged("too short", tree_key))?;
    Ok((u64::from_le_bytes(*batch), bytes))
}

pub(super) fn damaged(what: &str, tree_key: &[u8]) -> StoreError {
    let shown = &tree_key[..tree_key.len().min(64)];
    StoreError::Corrupt(format!("sled: {what} (tree key {})", shown.escape_ascii()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use metcd_core::testing::random::Random;

    #[test]
    fn arbitrary_pack_is_rejected_or_decoded_without_loss() {
        let mut random = Random(1);
        let mut packs = 0;
        for _ in 0..20_000 {
            let bytes = Vec::from_iter((0..random.below(24)).map(|_| [0, 0, 0, 0, 1, 2, 0xff][random.below(7) as usize]));
            let sealed = seal(b"k", 7, &[&PACK.to_le_bytes(), &bytes]);
            if let Ok(Entry::Records(records)) = Entry::decode(b"k", &sealed)
                && records.len() > 1
            {
                assert_eq!(encode(b"k", 7, &records), sealed);
                packs += 1;
            }
        }
        assert!(packs > 20, "{packs}");
    }
}

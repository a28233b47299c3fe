//! Values that keep their size in the log, the store and snapshots.

use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};

/// Returns letters that LZ4 cannot compress. Equal lengths produce equal text.
pub fn noise(len: usize) -> String {
    // LZ4 finds no repetition beyond 64 KiB.
    let mut block = vec![0; len.min(1 << 17)];
    SmallRng::seed_from_u64(1).fill_bytes(&mut block);
    let letter = |byte: &u8| char::from(b"abcdefghijklmnopqrstuvwxyzABCDEF"[usize::from(byte % 32)]);
    let mut text = String::from_iter(block.iter().map(letter)).repeat(len.div_ceil(block.len().max(1)));
    text.truncate(len);
    text
}

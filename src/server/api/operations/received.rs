//! The buffer of a body that is still arriving.
//!
//! A growing vector leaves each of its earlier allocations with the allocator. If hundreds of bodies grow at once, no request can reuse
//! these, and they take three times the memory that was admitted. Blocks of one size are reused at once.

use bytes::{Bytes, BytesMut};

const BLOCK_BYTES: usize = 64 << 10;

#[derive(Default)]
pub(crate) struct Received {
    full: Vec<Vec<u8>>,
    last: Vec<u8>,
}

impl Received {
    pub(crate) fn len(&self) -> usize {
        self.full.len() * BLOCK_BYTES + self.last.len()
    }

    pub(crate) fn push(&mut self, mut data: &[u8]) {
        while let Some((fitting, rest)) = data.split_at_checked(BLOCK_BYTES - self.last.len()) {
            self.last.extend_from_slice(fitting);
            self.full.push(std::mem::replace(&mut self.last, Vec::with_capacity(BLOCK_BYTES)));
            data = rest;
        }
        if self.last.is_empty() {
            // Most bodies arrive in one chunk, and need no spare capacity.
            self.last.reserve_exact(data.len());
        }
        self.last.extend_from_slice(data);
    }

    pub(crate) fn append_to(self, buffer: &mut BytesMut) {
        buffer.reserve(self.len());
        for block in self.full.into_iter().chain([self.last]) {
            buffer.extend_from_slice(&block);
        }
    }

    pub(crate) fn into_bytes(mut self) -> Bytes {
        if self.full.is_empty() {
            self.last.shrink_to_fit();
            return self.last.into();
        }
        self.full.push(self.last);
        self.full.concat().into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_of_any_size_give_the_same_body() {
        for size in [0, 1, BLOCK_BYTES - 1, BLOCK_BYTES, BLOCK_BYTES + 1, 3 * BLOCK_BYTES, 200_001] {
            let body = Vec::from_iter((0..size).map(|n| (n % 251) as u8));
            for chunk in [1, 1000, BLOCK_BYTES, BLOCK_BYTES + 1, 1 << 20] {
                let receive = || {
                    let mut received = Received::default();
                    body.chunks(chunk).for_each(|data| received.push(data));
                    received
                };
                assert_eq!(receive().len(), size);
                assert!(receive().into_bytes() == body, "{size} {chunk}");
                let mut buffer = BytesMut::from(&b"head"[..]);
                receive().append_to(&mut buffer);
                assert!(buffer[4..] == body, "{size} {chunk}");
            }
        }
    }
}

//! Decompresses gRPC requests with bounded memory.

use std::io::Read as _;
use std::sync::Arc;

use bytes::Bytes;
use flate2::bufread::MultiGzDecoder;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::error;
use super::status::{Code, Status};

/// Total size of the large decompressed messages in flight. gzip expands up to 1,000 times, so the network does not limit it.
const MAX_TOTAL_BYTES: usize = 256 << 20;
/// Messages up to this size are always accepted. Unauthenticated callers cannot send larger ones.
const SMALL_BYTES: usize = 64 << 10;

/// The decompression memory of a member. Clones share it.
#[derive(Clone)]
pub(super) struct Gzip(Arc<Semaphore>);

impl Default for Gzip {
    fn default() -> Gzip {
        Gzip(Arc::new(Semaphore::new(MAX_TOTAL_BYTES)))
    }
}

/// A message that counts against [`MAX_TOTAL_BYTES`] until its last field is dropped.
struct Counted {
    message: Vec<u8>,
    _permit: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.message
    }
}

impl Gzip {
    /// Limits only the size of each message, as etcd does.
    pub(super) fn without_total() -> Gzip {
        Gzip(Arc::new(Semaphore::new(Semaphore::MAX_PERMITS)))
    }

    /// Decompresses a message, and stops as soon as it exceeds `max_bytes`.
    pub(super) fn decompress(&self, compressed: &[u8], max_bytes: usize) -> Result<Bytes, Status> {
        let mut message = Vec::new();
        let read = MultiGzDecoder::new(compressed).take(max_bytes as u64 + 1).read_to_end(&mut message);
        let length = read.map_err(|error| Status::internal(format!("cannot decompress the request: {error}")))?;
        if length > max_bytes {
            let detail = format!("received message after decompression larger than max ({max_bytes})");
            return Err(Status::new(Code::ResourceExhausted, detail));
        }
        if length <= SMALL_BYTES {
            return Ok(message.into());
        }
        match self.0.clone().try_acquire_many_owned(length as u32) {
            Ok(_permit) => Ok(Bytes::from_owner(Counted { message, _permit })),
            Err(_) => Err(error::of(crate::api::RequestError::QueueFull)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_messages_share_a_budget() {
        let gzip = Gzip(Arc::new(Semaphore::new(100_000)));
        let decompress = |length: usize| {
            let (message, mut compressed) = (vec![0; length], Vec::new());
            flate2::read::GzEncoder::new(&message[..], flate2::Compression::fast())
                .read_to_end(&mut compressed)
                .unwrap();
            gzip.decompress(&compressed, 100_000)
        };
        let field = decompress(100_000).unwrap().slice(..1);
        assert_eq!(decompress(100_000).unwrap_err().code, Code::ResourceExhausted);
        assert!(decompress(SMALL_BYTES).is_ok());
        drop(field);
        assert!(decompress(100_000).is_ok());
    }
}

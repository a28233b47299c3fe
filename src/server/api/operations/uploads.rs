//! Admission of large requests: the memory of their bodies, and turns for transactions with many operations.
//!
//! A body is counted as it arrives, so a slow client holds only what it has sent. It cannot wait for memory, because it would block the
//! other streams of its HTTP/2 connection. A complete transaction can wait, and does so as text, which is several times smaller than its
//! operations and its result. Few large transactions are then in the log at once, so other writes wait only for these.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use metcd_core::resources::responses::SMALL_BYTES;
use metcd_core::state::command::Txn;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use super::Api;
use super::command_memory::{hold_until_settled, wait_while_available};
use super::context::{Caller, Context};
use super::error::{FailedRequest, Outcome, RequestError};
use super::request::Request;
use super::txn::only_reads;

/// A write in flight is in its body, its parsed operations, its proposal and its entry.
const COPIES: u64 = 4;
/// The memory for bodies on a member without free memory.
const MIN_BYTES: u64 = 32 << 20;
/// A transaction with this many [objects](Api::txn_turn) needs no turn.
const FEW_OBJECTS: usize = 1024;
/// The objects of the transactions in flight. They suffice for six transactions with 10,000 puts.
const MAX_OBJECTS: usize = 128 << 10;
/// The memory of a parsed object.
const OBJECT_BYTES: usize = 128;

pub(super) struct Uploads {
    bytes: AtomicU64,
    /// The memory that the store leaves for large requests.
    free_bytes: Arc<AtomicU64>,
    objects: Arc<Semaphore>,
}

impl Uploads {
    pub(super) fn new(free_bytes: Arc<AtomicU64>) -> Uploads {
        Uploads {
            bytes: AtomicU64::new(0),
            free_bytes,
            objects: Arc::new(Semaphore::new(MAX_OBJECTS)),
        }
    }

    fn max_bytes(&self) -> u64 {
        (self.free_bytes.load(Ordering::Relaxed) / COPIES).max(MIN_BYTES)
    }

    /// Raises the share of one request from `held` to `wanted` bytes, if they fit. A single request always fits.
    fn grow(&self, held: u64, wanted: u64, max_bytes: u64) -> bool {
        let grow = |total: u64| {
            let of_others = total - held;
            (of_others == 0 || of_others + wanted <= max_bytes).then_some(of_others + wanted)
        };
        self.bytes.try_update(Ordering::Relaxed, Ordering::Relaxed, grow).is_ok()
    }
}

/// The memory of one request. It is released on drop.
pub(crate) struct Upload {
    api: Api,
    bytes: u64,
}

impl Upload {
    /// Counts the size that the request has reached. A small request always fits.
    pub(crate) fn grow_to(&mut self, bytes: usize) -> Result<(), RequestError> {
        self.grow_within(bytes as u64, Uploads::max_bytes)
    }

    fn grow_within(&mut self, bytes: u64, max_bytes: fn(&Uploads) -> u64) -> Result<(), RequestError> {
        if bytes <= SMALL_BYTES.max(self.bytes) {
            return Ok(());
        }
        let uploads = &self.api.0.uploads;
        if !uploads.grow(self.bytes, bytes, max_bytes(uploads)) {
            self.api.0.access.rejections.note(&RequestError::TooManyScans);
            return Err(RequestError::TooManyScans);
        }
        self.bytes = bytes;
        Ok(())
    }

    /// Passes the memory on to a complete body. It is counted while any part of the result exists.
    pub(crate) fn attach(&mut self, body: Bytes) -> Result<Bytes, RequestError> {
        struct Counted {
            body: Bytes,
            _upload: Upload,
        }
        impl AsRef<[u8]> for Counted {
            fn as_ref(&self) -> &[u8] {
                &self.body
            }
        }
        self.grow_to(body.len())?;
        if self.bytes == 0 {
            return Ok(body);
        }
        let upload = std::mem::replace(self, self.api.upload());
        Ok(Bytes::from_owner(Counted { body, _upload: upload }))
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        if self.bytes > 0 {
            self.api.0.uploads.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        }
    }
}

/// The right to parse and execute a transaction.
#[derive(Default)]
pub(crate) struct TxnTurn {
    permit: Option<OwnedSemaphorePermit>,
    upload: Option<Upload>,
    /// Without a message, the permit is held until the transaction cannot be in the log any more.
    settled: Option<oneshot::Sender<()>>,
}

impl TxnTurn {
    /// Precedes the execution. A transaction without writes can take a minute, and no write must wait for it. It exchanges its turn for
    /// memory, of which it leaves half to the writes.
    pub(crate) fn begin(&mut self, api: &Api, txn: &Txn) -> Result<(), FailedRequest> {
        let Some(permit) = self.permit.take() else { return Ok(()) };
        if only_reads(txn) {
            let bytes = (permit.num_permits() * OBJECT_BYTES) as u64;
            return Ok(self
                .upload
                .insert(api.upload())
                .grow_within(bytes, |uploads| uploads.max_bytes() / 2)?);
        }
        let node = api.0.access.authorized_node(&Caller::Local, Request::Status)?;
        self.settled = Some(hold_until_settled(node.clone(), permit));
        Ok(())
    }

    /// Follows the execution. After a timeout, the transaction still delays other writes, so the next one must not begin.
    pub(crate) fn end(self, rejection: Option<&RequestError>) {
        if let Some(settled) = self.settled
            && rejection.is_none_or(|rejection| rejection.outcome() != Outcome::Unknown)
        {
            let _ = settled.send(());
        }
    }
}

impl Api {
    /// Starts to count the body of a request.
    pub(crate) fn upload(&self) -> Upload {
        Upload {
            api: self.clone(),
            bytes: 0,
        }
    }

    /// Waits until a transaction can be parsed. An operation has two `objects`, as in JSON, and a comparison at least one. The wait does
    /// not count toward the default timeout, so it moves the deadline of `context`.
    pub(crate) async fn txn_turn(&self, context: &mut Context<'_>, objects: usize) -> Result<TxnTurn, FailedRequest> {
        if objects <= FEW_OBJECTS {
            return Ok(TxnTurn::default());
        }
        let access = &self.0.access;
        let shared = access.authorized_node(&Caller::Local, Request::Status)?.shared();
        let acquire = self.0.uploads.objects.clone().acquire_many_owned(objects.min(MAX_OBJECTS) as u32);
        let wait = wait_while_available(shared, context, async { acquire.await.ok() });
        let permit = Box::pin(context.in_queue(wait)).await.map_err(|failed| access.counted(failed))?;
        context.deadline = context.extended_deadline();
        Ok(TxnTurn {
            permit: Some(permit),
            ..TxnTurn::default()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bodies_share_a_quarter_of_the_free_memory_and_a_single_one_always_fits() {
        const MIB: u64 = 1 << 20;
        let uploads = Uploads::new(Arc::new(AtomicU64::new(400 * MIB)));
        let grow = |held, wanted| uploads.grow(held, wanted, uploads.max_bytes());
        assert!(grow(0, 60 * MIB) && grow(0, 30 * MIB) && grow(30 * MIB, 40 * MIB));
        assert!(!grow(40 * MIB, 41 * MIB) && !grow(0, 1));
        assert_eq!(uploads.bytes.load(Ordering::Relaxed), 100 * MIB);

        let uploads = Uploads::new(Arc::new(AtomicU64::new(0)));
        let grow = |held, wanted| uploads.grow(held, wanted, uploads.max_bytes());
        assert!(grow(0, MIB) && grow(MIB, 64 * MIB) && !grow(0, MIB));
    }
}

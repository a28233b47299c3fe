//! Key ranges: paginated reads, streamed reads and range deletes.

use std::sync::Arc;

use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use super::access::Cost;
use super::context::{Caller, Context, IdempotencyKey, Written};
use super::error::FailedRequest;
use super::request::Request;
use super::scans::{Admit, memory_of};
use super::{Api, Unavailable};
use crate::listener::Reservation;
use crate::state::command::{Body, DeleteRange};
use crate::state::outcome::{DeleteRangeResult, Success};
use crate::state::reader::{Pin, RangePage, RangeQuery, StateReader};

/// Maximum number of keys in a chunk of a stream.
const CHUNK_KEYS: usize = 512;
/// Approximate size limit of the keys and values in a chunk of a stream.
pub const CHUNK_BYTES: usize = 256 << 10;

impl Api {
    /// Reads a page of a range. Reading and encoding a large page is slow, so both the read and `encode` run on the blocking thread pool,
    /// unless the range is a single key.
    pub async fn range<T: Send + 'static>(
        &self,
        context: &Context<'_>,
        query: RangeQuery,
        encode: impl FnOnce(&RangeQuery, RangePage) -> T + Send + 'static,
    ) -> Result<T, FailedRequest> {
        let access = &self.0.access;
        access.reach(context, query.revision).await?;
        let span = query.span.clone();
        if span.is_single() {
            let scan = move |reader: &StateReader| Ok(encode(&query, reader.range(&query)?));
            return access.scan(context, Request::Range(&span), Cost::FewKeys, scan).await;
        }
        let reader = access.read(context, Request::Range(&span)).await?;
        let query = Arc::new(query);
        let (to_read, to_encode) = (query.clone(), query.clone());
        let read = move |reader: &StateReader, admit: Admit<'_>| reader.range_if(&to_read, admit);
        let encode = move |page| encode(&to_encode, page);
        let page = Box::pin(access.scans.page(reader, Some(&query), context.deadline, read, encode)).await;
        access.confirm(&context.caller, Request::Range(&span))?;
        page.map_err(|failed| access.counted(failed))
    }

    /// Streams a range, or its first `limit` keys, at one revision. The revision is protected from compaction for `limits.max_stream`. A
    /// slower stream continues until the revision is compacted.
    pub async fn stream_range(
        &self,
        context: &Context<'_>,
        mut query: RangeQuery,
        limit: Option<u64>,
    ) -> Result<RangeStream, FailedRequest> {
        self.0.access.reach(context, query.revision).await?;
        let reader = self.0.access.read(context, Request::Range(&query.span)).await?;
        // A chunk has at least one value. The first chunk corrects the estimate.
        let chunk_bytes = self.0.config.limits.max_value_bytes.max(CHUNK_BYTES as u64);
        let reserved = self
            .0
            .access
            .scans
            .reserve(Reservation::CHUNKS_IN_MEMORY * chunk_bytes, context.deadline)
            .await;
        let reservation = reserved.map_err(|failed| self.0.access.counted(failed))?;
        reservation.attach_to_stream();
        let pin = reader.pin(query.revision)?;
        let deadline = Instant::now() + self.0.config.limits.max_stream;
        query.revision = Some(pin.revision);
        query.max_bytes = CHUNK_BYTES;
        Ok(RangeStream {
            api: self.clone(),
            caller: context.caller.clone(),
            revision: pin.revision,
            query,
            remaining: limit,
            is_over: false,
            _pinned: hold(pin, deadline),
        })
    }

    /// Deletes a range of at most `limits.max_range_delete` keys. Overwrites the limits in `delete`.
    pub async fn delete_range(
        &self,
        context: &Context<'_>,
        mut delete: DeleteRange,
        idempotency: Option<IdempotencyKey>,
    ) -> Written<DeleteRangeResult> {
        let limits = &self.0.config.limits;
        delete.max_keys = limits.max_range_delete;
        delete.max_response_bytes = if delete.want_prev {
            self.response_limit(idempotency.as_ref())
        } else {
            0
        };
        let deleted = self
            .write(context, Body::DeleteRange(delete), idempotency, Success::into_delete_range)
            .await?;
        self.0.access.scans.count(memory_of(&deleted.result.prev));
        Ok(deleted)
    }
}

/// A stream of the pages of a range at one revision.
pub struct RangeStream {
    api: Api,
    caller: Caller,
    revision: u64,
    query: RangeQuery,
    /// Number of key-values left to return. `None` is unlimited.
    remaining: Option<u64>,
    is_over: bool,
    /// Unpins the revision on drop.
    _pinned: oneshot::Sender<()>,
}

impl RangeStream {
    /// Returns the revision of all pages.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns whether the stream has ended. If the last page has `more` set, the limit was reached.
    pub fn is_over(&self) -> bool {
        self.is_over
    }

    /// Returns the next page. An error ends the stream.
    pub async fn next(&mut self) -> Result<RangePage, FailedRequest> {
        let page = self.read().await;
        match &page {
            Ok(page) => self.pass(page),
            Err(_) => self.is_over = true,
        }
        page
    }

    async fn read(&mut self) -> Result<RangePage, FailedRequest> {
        let access = &self.api.0.access;
        let reader = access.read_on(&self.caller, Request::Range(&self.query.span))?.clone();
        self.query.limit = self.remaining.unwrap_or(u64::MAX).min(CHUNK_KEYS as u64) as usize;
        let query = self.query.clone();
        let turn = access.scans.turn(Instant::now() + self.api.0.config.limits.max_stream);
        tokio::select! {
            page = async { turn.await?.run(move || Ok(reader.range(&query)?)).await } => page,
            () = access.shutting_down() => Err(Unavailable::ShuttingDown.into()),
        }
    }

    /// Advances the query past a page.
    fn pass(&mut self, page: &RangePage) {
        if let Some(left) = &mut self.remaining {
            *left = left.saturating_sub(page.kvs.len() as u64);
        }
        match page.kvs.last().filter(|_| page.more && self.remaining != Some(0)) {
            Some(last) => {
                self.query.after = Some(last.key.to_vec());
                // Only the first page counts the range.
                self.query.with_count = self.query.count_only;
            }
            None => self.is_over = true,
        }
    }
}

/// Pins a revision until the stream is dropped or the deadline passes, so that a stalled client cannot block compaction.
fn hold(pin: Pin, deadline: Instant) -> oneshot::Sender<()> {
    let (held, dropped) = oneshot::channel();
    tokio::spawn(async move {
        let _pin = pin;
        let _ = timeout_at(deadline, dropped).await;
    });
    held
}

//! Key ranges: paginated reads, streamed reads and range deletes.
//!
//! A large page is sent like a stream: in chunks that are read from a pinned revision when the client can take them.

use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::BoxStream;
use futures_util::{StreamExt as _, stream};
use metcd_core::resources::responses::SMALL_BYTES;
use metcd_core::state::command::{Body, DeleteRange};
use metcd_core::state::listing::{EncodedLen, KeptKeys, Listing, RangeSummary};
use metcd_core::state::outcome::{DeleteRangeResult, KeyValue, Success};
use metcd_core::state::reader::{Pin, RangePage, RangeQuery, ReadError, StateReader};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::context::{Caller, Context, IdempotencyKey, Written};
use super::error::{FailedRequest, RequestError};
use super::request::Request;
use super::scans::{Admit, Threads, memory_of};
use super::{Api, Unavailable};
use crate::listener::{Charge, ResponseBudget};
use crate::raft_loop::NodeShared;

/// Maximum number of keys in a chunk of a stream.
const CHUNK_KEYS: usize = 512;
/// Approximate size limit of the keys and values in a chunk of a stream.
pub(crate) const CHUNK_BYTES: usize = 256 << 10;
/// The size of a chunk while memory is scarce. It is so small that its read never waits.
const SCARCE_CHUNK_BYTES: usize = 16 << 10;
/// The largest chunk of a page. Large chunks save handovers between threads.
const MAX_CHUNK_BYTES: u64 = 2 << 20;
/// The chunks of a page up to this memory do not wait for those of larger pages.
const SMALL_PAGE_BYTES: u64 = 1 << 20;
/// A large page keeps its revision during a pause of this time, even if `limits.max_stream` is shorter.
const MIN_PAUSE: Duration = Duration::from_secs(60);
/// The interval at which a large page checks its pin, or the end of a snapshot installation.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

fn chunk_bytes(budget: &ResponseBudget) -> usize {
    if budget.is_scarce() { SCARCE_CHUNK_BYTES } else { CHUNK_BYTES }
}

/// Returns the memory of a chunk of a page.
fn page_chunk_bytes(budget: &ResponseBudget) -> u64 {
    if budget.is_scarce() {
        return SCARCE_CHUNK_BYTES as u64;
    }
    (budget.spare_bytes() / 8).clamp(CHUNK_BYTES as u64, MAX_CHUNK_BYTES)
}

/// The result of [`Api::list`].
pub(crate) enum Listed<T> {
    Whole(T),
    Large(Box<LargePage>),
}

/// The result of the first read of [`Api::list`].
enum Found<T> {
    Whole(T),
    Large(Box<Listing>, Pin),
}

impl Api {
    /// Reads a whole page of a range. Reading and encoding a large page is slow, so both the read and `encode` run on the blocking thread
    /// pool, unless the range is a single key.
    pub(crate) async fn range<T: Send + 'static>(
        &self,
        context: &Context<'_>,
        query: RangeQuery,
        encode: impl FnOnce(&RangeQuery, RangePage) -> T + Send + 'static,
    ) -> Result<T, FailedRequest> {
        let access = &self.0.access;
        access.reach(context, query.revision).await?;
        if query.span.is_single() {
            let read = |reader: &StateReader| reader.range(&query);
            let memory = |page: &RangePage| memory_of(&page.kvs);
            let page = self.read_few_keys(context, Request::Range(&query.span), read, memory).await?;
            return Ok(encode(&query, page));
        }
        let query = Arc::new(query);
        let (to_read, to_encode) = (query.clone(), query.clone());
        let read = move |reader: &StateReader, admit: Admit<'_>| reader.range_if(&to_read, admit);
        Box::pin(self.scan_range(context, &query, read, move |page| encode(&to_encode, page))).await
    }

    /// Like [`range`](Self::range), but returns a large page without its key-values. `encoded_len` measures each of them.
    pub(crate) async fn list<T: Send + 'static>(
        &self,
        context: &Context<'_>,
        query: RangeQuery,
        encoded_len: EncodedLen,
        encode: impl FnOnce(&RangeQuery, RangePage) -> T + Send + 'static,
    ) -> Result<Listed<T>, FailedRequest> {
        if query.span.is_single() {
            return self.range(context, query, encode).await.map(Listed::Whole);
        }
        Box::pin(self.list_keys(context, Arc::new(query), encoded_len, encode)).await
    }

    async fn list_keys<T: Send + 'static>(
        &self,
        context: &Context<'_>,
        query: Arc<RangeQuery>,
        encoded_len: EncodedLen,
        encode: impl FnOnce(&RangeQuery, RangePage) -> T + Send + 'static,
    ) -> Result<Listed<T>, FailedRequest> {
        let access = &self.0.access;
        access.reach(context, query.revision).await?;
        let (to_read, to_encode, budget) = (query.clone(), query.clone(), access.scans.budget.clone());
        let read = move |reader: &StateReader, admit: Admit<'_>| {
            let kept = KeptKeys {
                page_bytes: page_chunk_bytes(&budget).max(SMALL_BYTES),
                // Kept keys save a second walk of the index.
                key_bytes: budget.spare_bytes() / 2,
            };
            let pin = reader.pin(to_read.revision)?;
            let mut listing = reader.list(&to_read, &pin, kept, encoded_len)?;
            if listing.summary.memory <= kept.page_bytes {
                return Ok(Found::Whole(listing.into_page(reader, &pin, admit)?));
            }
            // Other lists may have taken the spare memory during the walk.
            if listing.key_bytes() > budget.spare_bytes() {
                listing.forget_keys();
            }
            admit(listing.key_bytes());
            Ok(Found::Large(Box::new(listing), pin))
        };
        let encode = move |found| match found {
            Found::Whole(page) => Found::Whole(encode(&to_encode, page)),
            Found::Large(listing, pin) => Found::Large(listing, pin),
        };
        let (listing, pin) = match self.scan_range(context, &query, read, encode).await? {
            Found::Whole(response) => return Ok(Listed::Whole(response)),
            Found::Large(listing, pin) => (listing, pin),
        };
        let shared = self.shared()?;
        shared.check_store()?;
        let charge = access.scans.budget.charge();
        charge.keep_keys(listing.key_bytes());
        charge.clone().attach();
        let reader = access.read_on(&context.caller, Request::Range(&query.span))?;
        let limits = &self.0.config.limits;
        Ok(Listed::Large(Box::new(LargePage {
            api: self.clone(),
            reader: reader.clone(),
            summary: listing.summary.clone(),
            listing: Arc::new(Mutex::new(*listing)),
            charge,
            progress: hold(pin, shared.clone(), limits.max_stream.max(MIN_PAUSE), limits.max_store_bytes),
        })))
    }

    fn shared(&self) -> Result<&Arc<NodeShared>, FailedRequest> {
        Ok(self.0.access.authorized_node(&Caller::Local, Request::Status)?.shared())
    }

    async fn scan_range<P, T: Send + 'static>(
        &self,
        context: &Context<'_>,
        query: &Arc<RangeQuery>,
        read: impl Fn(&StateReader, Admit<'_>) -> Result<P, ReadError> + Send + 'static,
        encode: impl FnOnce(P) -> T + Send + 'static,
    ) -> Result<T, FailedRequest> {
        let request = Request::Range(&query.span);
        self.0.access.page(context, request, Threads::OfRange(query), read, encode).await
    }

    /// Runs a read that is faster than waking a thread. Without room for its `memory`, the result is discarded, and read again later.
    pub(super) async fn read_few_keys<T>(
        &self,
        context: &Context<'_>,
        request: Request<'_>,
        read: impl Fn(&StateReader) -> Result<T, ReadError>,
        memory: impl Fn(&T) -> u64,
    ) -> Result<T, FailedRequest> {
        let access = &self.0.access;
        let bytes = {
            let found = access.find(context, request, &read).await??;
            let bytes = memory(&found);
            if access.scans.budget.has_room(bytes) {
                access.scans.count(bytes);
                return Ok(found);
            }
            bytes
        };
        // The box keeps this rare path out of the future of each read.
        let admission = Box::pin(access.scans.wait_for_room(bytes, context.queue_deadline())).await;
        let _admission = admission.map_err(|failed| access.counted(failed))?;
        let found = read(access.read_on(&context.caller, request)?)?;
        access.confirm(&context.caller, request)?;
        access.scans.count(memory(&found));
        Ok(found)
    }

    /// Converts a large response that is already counted. The number of threads bounds the temporary memory.
    pub(crate) async fn convert<T: Send + 'static>(&self, convert: impl FnOnce() -> T + Send + 'static) -> Result<T, FailedRequest> {
        self.0.access.scans.short_turn(None).await?.run(move || Ok(convert())).await
    }

    /// Streams a range, or its first `limit` keys, at one revision. The revision is protected from compaction for `limits.max_stream`. A
    /// slower stream continues until the revision is compacted.
    pub(crate) async fn stream_range(
        &self,
        context: &Context<'_>,
        query: RangeQuery,
        limit: Option<u64>,
    ) -> Result<RangeStream, FailedRequest> {
        self.0.access.reach(context, query.revision).await?;
        let reader = self.0.access.read(context, Request::Range(&query.span)).await?;
        let charge = self.0.access.scans.budget.charge();
        let mut range = self.open_stream(reader, &context.caller, query, charge.clone())?;
        range.remaining = limit;
        charge.attach();
        Ok(range)
    }

    /// Streams a whole range from a reader that has the requested consistency.
    pub(super) fn open_stream(
        &self,
        reader: &StateReader,
        caller: &Caller,
        mut query: RangeQuery,
        charge: Charge,
    ) -> Result<RangeStream, FailedRequest> {
        let shared = self.shared()?;
        shared.check_store()?;
        let pin = reader.pin(query.revision)?;
        query.revision = Some(pin.revision);
        Ok(RangeStream {
            api: self.clone(),
            caller: caller.clone(),
            revision: pin.revision,
            query,
            remaining: None,
            is_over: false,
            read_bytes: 0,
            charge,
            _pinned: hold(pin, shared.clone(), self.0.config.limits.max_stream, u64::MAX),
        })
    }

    /// Deletes a range of at most `limits.max_range_delete` keys. Overwrites the limits in `delete`.
    pub(crate) async fn delete_range(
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

/// Runs the read of a chunk. The body of a stuck client is not polled, and must not keep its position in a queue meanwhile.
async fn in_own_task<T: Send + 'static>(read: impl Future<Output = Result<T, FailedRequest>> + Send + 'static) -> Result<T, FailedRequest> {
    match JoinSet::from_iter([read]).join_next().await {
        Some(Ok(result)) => result,
        Some(Err(_)) | None => Err(RequestError::Internal.into()),
    }
}

/// A page whose key-values are still in the store. See [`hold`] for the protection of its revision.
pub(crate) struct LargePage {
    api: Api,
    reader: StateReader,
    pub(crate) summary: RangeSummary,
    listing: Arc<Mutex<Listing>>,
    charge: Charge,
    /// Reports each chunk. Unpins the revision on drop.
    progress: watch::Sender<()>,
}

/// At least one key-value of a [`LargePage`].
pub(crate) struct Chunk {
    pub(crate) kvs: Vec<KeyValue>,
    pub(crate) is_last: bool,
}

impl LargePage {
    /// Returns the encoded chunks. `encode` runs on the reading thread. An error ends the stream.
    pub(crate) fn into_chunks<T: Send + 'static>(
        self,
        encode: impl Fn(Chunk) -> T + Send + Sync + 'static,
    ) -> BoxStream<'static, Result<T, FailedRequest>> {
        let chunks = stream::try_unfold((Arc::new(self), Arc::new(encode)), |(page, encode)| async move {
            if page.listing.lock().is_over() {
                return Ok::<_, FailedRequest>(None);
            }
            loop {
                page.progress.send_replace(());
                let to_encode = encode.clone();
                match in_own_task(page.clone().read_chunk(move |chunk| to_encode(chunk))).await {
                    Err(failed) if failed.rejection.is_failed_read() => return Err(failed),
                    // Clients do not retry a response that has begun, and the snapshot usually contains its revision.
                    Err(failed) if matches!(failed.rejection, RequestError::Unavailable(Unavailable::NotReady(_))) => {
                        sleep(CHECK_INTERVAL).await;
                    }
                    chunk => return Ok(Some((chunk?, (page, encode)))),
                }
            }
        });
        chunks.boxed()
    }

    async fn read_chunk<T: Send + 'static>(self: Arc<Self>, encode: impl FnOnce(Chunk) -> T + Send + 'static) -> Result<T, FailedRequest> {
        let scans = &self.api.0.access.scans;
        let (listing, charge, budget) = (self.listing.clone(), self.charge.clone(), scans.budget.clone());
        let read = move |reader: &StateReader, admit: Admit<'_>| {
            let mut listing = listing.lock();
            if budget.is_scarce() {
                listing.forget_keys();
            }
            let kvs = listing.load_chunk(reader, page_chunk_bytes(&budget), admit)?;
            charge.keep_keys(listing.key_bytes());
            let is_last = listing.is_over();
            Ok(Chunk { kvs, is_last })
        };
        let threads = if self.summary.memory <= SMALL_PAGE_BYTES {
            Threads::Short
        } else {
            Threads::Chunks
        };
        scans.read(&self.reader, threads, None, &self.charge, read, encode).await
    }
}

/// A stream of the pages of a range at one revision.
pub(crate) struct RangeStream {
    api: Api,
    caller: Caller,
    revision: u64,
    query: RangeQuery,
    /// Number of key-values left to return. `None` is unlimited.
    remaining: Option<u64>,
    is_over: bool,
    /// The memory of the first pages. It is not counted beyond [`CHUNK_BYTES`].
    read_bytes: u64,
    charge: Charge,
    /// Unpins the revision on drop.
    _pinned: watch::Sender<()>,
}

impl RangeStream {
    /// Returns the revision of all pages.
    pub(crate) fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns whether the stream has ended. If the last page has `more` set, the limit was reached.
    pub(crate) fn is_over(&self) -> bool {
        self.is_over
    }

    /// Returns the next page. An error ends the stream.
    pub(crate) async fn next(&mut self) -> Result<RangePage, FailedRequest> {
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
        let bytes = chunk_bytes(&access.scans.budget);
        self.query.max_bytes = bytes;
        // The limit bounds the memory of short keys, and of a query without values.
        let max_keys = CHUNK_KEYS.min(bytes / RangeQuery::MEMORY_PER_KEY as usize);
        self.query.limit = self.remaining.unwrap_or(u64::MAX).min(max_keys as u64) as usize;
        let (api, charge, query) = (self.api.clone(), self.charge.clone(), Arc::new(self.query.clone()));
        let may_be_small = self.read_bytes < CHUNK_BYTES as u64;
        let page = in_own_task(async move {
            // The count of a range is a scan.
            let threads = if query.with_count || query.count_only {
                Threads::OfRange(&query)
            } else if may_be_small {
                Threads::Short
            } else {
                Threads::Chunks
            };
            let to_read = query.clone();
            let read = move |reader: &StateReader, admit: Admit<'_>| reader.range_if(&to_read, admit);
            api.0.access.scans.read(&reader, threads, None, &charge, read, |page| page).await
        });
        tokio::select! {
            page = page => page,
            () = access.shutting_down() => Err(Unavailable::ShuttingDown.into()),
        }
    }

    /// Advances the query past a page.
    fn pass(&mut self, page: &RangePage) {
        if self.read_bytes < CHUNK_BYTES as u64 {
            self.read_bytes += memory_of(&page.kvs);
        }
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

/// Pins a revision until the result is dropped or reports no progress for `max_pause`. The pin keeps compacted history in the store, where
/// no limit counts it, so it also ends if that history fills `max_store_bytes` or the memory. A compaction then aborts the read.
fn hold(mut pin: Pin, shared: Arc<NodeShared>, max_pause: Duration, max_store_bytes: u64) -> watch::Sender<()> {
    let (progress, mut chunks) = watch::channel(());
    tokio::spawn(async move {
        let reader = &shared.reader;
        let memory = || *shared.resources.memory.read();
        let max_retained = || memory().for_list(reader.logical_bytes(), max_store_bytes);
        let mut read_at = Instant::now();
        while read_at.elapsed() < max_pause && reader.bytes_retained_by(&pin) <= max_retained() {
            match timeout(CHECK_INTERVAL, chunks.changed()).await {
                Ok(Ok(())) => read_at = Instant::now(),
                Ok(Err(_dropped)) => return,
                Err(_elapsed) => {}
            }
            // The installation of a snapshot removes all pins.
            if let Ok(renewed) = reader.pin(Some(pin.revision)) {
                pin = renewed;
            }
        }
    });
    progress
}

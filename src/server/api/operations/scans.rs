//! Admission of scans: one per core, and one budget for the memory of their responses. Further scans wait, until the deadline of their
//! client if it has one.
//!
//! Writes, renewals, single keys and the queue of a lock are no scans. A range with few keys has its own threads, because clients build
//! locks and elections from such ranges.

use std::sync::Arc;

use metcd_core::resources::responses::{self, SMALL_BYTES};
use metcd_core::resources::turns::Turns;
use metcd_core::state::command::SortBy;
use metcd_core::state::outcome::KeyValue;
use metcd_core::state::reader::{RangeQuery, ReadError, StateReader};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};

use super::error::{FailedRequest, RequestError};
use crate::listener::{Admission, Charge, ResponseBudget};

/// A scan of this many keys is short.
const FEW_KEYS: u64 = 256;
/// A scan of this many keys costs about as much as a chunk.
const SOME_KEYS: u64 = 10_000;
const SHORT_THREADS_PER_CORE: usize = 4;

/// Runs a potentially large read on the blocking thread pool.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, FailedRequest> + Send + 'static,
) -> Result<T, FailedRequest> {
    tokio::task::spawn_blocking(work).await.map_err(|cause| {
        tracing::error!(%cause, "blocking read task failed");
        RequestError::Internal
    })?
}

/// Estimates the memory of key-values in a response.
pub(super) fn memory_of<'a>(kvs: impl IntoIterator<Item = &'a KeyValue>) -> u64 {
    kvs.into_iter()
        .map(|kv| RangeQuery::MEMORY_PER_KEY + (kv.key.len() + kv.value.len()) as u64)
        .sum()
}

/// Waits in a queue.
pub(super) async fn wait_until<T>(deadline: Option<Instant>, wait: impl Future<Output = T>) -> Result<T, FailedRequest> {
    let Some(deadline) = deadline else { return Ok(wait.await) };
    let waited = timeout_at(deadline, wait).await;
    waited.map_err(|_elapsed| RequestError::TooManyScans.into())
}

/// The right to use a thread. It moves into that thread, which continues if the client leaves.
pub(super) struct Turn(OwnedSemaphorePermit);

impl Turn {
    async fn of(threads: &Arc<Semaphore>, deadline: Option<Instant>) -> Result<Turn, FailedRequest> {
        let permit = wait_until(deadline, threads.clone().acquire_owned()).await?;
        permit.map(Turn).map_err(|_closed| RequestError::Internal.into())
    }

    pub(super) async fn run<T: Send + 'static>(
        self,
        work: impl FnOnce() -> Result<T, FailedRequest> + Send + 'static,
    ) -> Result<T, FailedRequest> {
        let Turn(permit) = self;
        blocking(move || {
            let _permit = permit;
            work()
        })
        .await
    }
}

/// The result of reading a page whose size was unknown. A read that must wait returns its closures.
enum Attempt<T, C> {
    Encoded(T),
    NeedsBudget(u64, C),
    NeedsTurn(C),
}

/// Gets the memory of a page as soon as it is known. If it returns `false`, the page is discarded, and read again later.
pub(super) type Admit<'a> = &'a mut dyn FnMut(u64) -> bool;

/// The threads on which a read runs.
#[derive(Clone, Copy)]
pub(super) enum Threads<'a> {
    Scans,
    /// Like `Scans`, unless the range turns out to be short.
    OfRange(&'a Arc<RangeQuery>),
    /// A further chunk of a response that has begun.
    Chunks,
    /// A chunk of a small response, which must not wait for the chunks of all large ones.
    Short,
    /// A scan that can take a minute.
    Surveys,
}

pub(super) struct Scans {
    threads: Arc<Semaphore>,
    /// For ranges with [`FEW_KEYS`], while `threads` are in use.
    short_threads: Arc<Semaphore>,
    /// A response has many chunks, so it would wait many times for the long scans on `threads`. Also for ranges with [`SOME_KEYS`].
    chunk_threads: Arc<Semaphore>,
    /// For scans that visit any number of keys for a small result. They can take minutes.
    survey_threads: Arc<Semaphore>,
    /// The threads of the four pools on which a read can select keys.
    reading_threads: usize,
    large: Arc<Turns>,
    pub(super) budget: Arc<ResponseBudget>,
}

impl Scans {
    pub(super) fn new(max_store_bytes: u64, large: Arc<Turns>) -> Scans {
        let cores = std::thread::available_parallelism().map_or(1, usize::from).max(2);
        Scans::with_cores(cores, max_store_bytes, large)
    }

    fn with_cores(cores: usize, max_store_bytes: u64, large: Arc<Turns>) -> Scans {
        Scans {
            threads: Arc::new(Semaphore::new(cores)),
            short_threads: Arc::new(Semaphore::new(SHORT_THREADS_PER_CORE * cores)),
            chunk_threads: Arc::new(Semaphore::new(cores)),
            survey_threads: Arc::new(Semaphore::new(cores)),
            budget: ResponseBudget::new(responses::budget(max_store_bytes), large.free_bytes.clone()),
            reading_threads: (SHORT_THREADS_PER_CORE + 3) * cores,
            large,
        }
    }

    pub(super) async fn short_turn(&self, deadline: Option<Instant>) -> Result<Turn, FailedRequest> {
        Turn::of(&self.short_threads, deadline).await
    }

    pub(super) async fn survey_turn(&self, deadline: Option<Instant>) -> Result<Turn, FailedRequest> {
        Turn::of(&self.survey_threads, deadline).await
    }

    /// Waits for memory. The caller must have no [`Turn`], which the holders of the memory can need.
    pub(super) async fn wait_for_room(&self, bytes: u64, deadline: Option<Instant>) -> Result<Admission, FailedRequest> {
        wait_until(deadline, self.budget.wait_for_room(bytes)).await
    }

    async fn turn(&self, reader: &StateReader, threads: Threads<'_>, deadline: Option<Instant>) -> Result<Turn, FailedRequest> {
        let query = match threads {
            Threads::Scans => return Turn::of(&self.threads, deadline).await,
            Threads::Chunks => return Turn::of(&self.chunk_threads, deadline).await,
            Threads::Short => return self.short_turn(deadline).await,
            Threads::Surveys => return self.survey_turn(deadline).await,
            Threads::OfRange(query) => query,
        };
        if let Ok(permit) = self.threads.clone().try_acquire_owned() {
            return Ok(Turn(permit));
        }
        let short = self.short_turn(deadline).await?;
        let stops_at_limit = query.sort_by == SortBy::Key && query.filter.is_none();
        if stops_at_limit && query.limit as u64 <= FEW_KEYS {
            return Ok(short);
        }
        let (reader, query) = (reader.clone(), query.clone());
        let (short, has_some_keys) = blocking(move || {
            if reader.has_at_most(&query.span, FEW_KEYS)? {
                return Ok((Some(short), true));
            }
            let is_limited = stops_at_limit && query.limit as u64 <= SOME_KEYS;
            let reads_values = query.sort_by == SortBy::Value;
            Ok((None, is_limited || (!reads_values && reader.has_at_most(&query.span, SOME_KEYS)?)))
        })
        .await?;
        match short {
            Some(short) => Ok(short),
            None if has_some_keys => Turn::of(&self.chunk_threads, deadline).await,
            None => Turn::of(&self.threads, deadline).await,
        }
    }

    /// Counts a response that already exists, so that later responses wait for it and a stuck client loses it.
    pub(super) fn count(&self, bytes: u64) {
        if bytes > SMALL_BYTES {
            let charge = self.budget.charge();
            charge.resize(bytes);
            charge.attach();
        }
    }

    /// Reads and encodes a page that is the whole response.
    pub(super) async fn page<P, T: Send + 'static>(
        &self,
        reader: &StateReader,
        threads: Threads<'_>,
        deadline: Option<Instant>,
        read: impl Fn(&StateReader, Admit<'_>) -> Result<P, ReadError> + Send + 'static,
        encode: impl FnOnce(P) -> T + Send + 'static,
    ) -> Result<T, FailedRequest> {
        let charge = self.budget.charge();
        let response = self.read(reader, threads, deadline, &charge, read, encode).await?;
        if charge.bytes() > SMALL_BYTES {
            charge.attach();
        }
        Ok(response)
    }

    /// Reads and encodes a page or a chunk when there is memory for it. It replaces the previous chunk in `charge`.
    pub(super) async fn read<P, T: Send + 'static>(
        &self,
        reader: &StateReader,
        threads: Threads<'_>,
        deadline: Option<Instant>,
        charge: &Charge,
        mut read: impl Fn(&StateReader, Admit<'_>) -> Result<P, ReadError> + Send + 'static,
        mut encode: impl FnOnce(P) -> T + Send + 'static,
    ) -> Result<T, FailedRequest> {
        let mut admission = None;
        let mut is_admitted = false;
        let mut is_large = false;
        loop {
            let (mut reader, budget, page_charge) = (reader.clone(), self.budget.clone(), charge.clone());
            let turn = match is_large {
                // The read gets an additional thread, so that no deletion waits for the queue of the other scans.
                true => Turn(wait_until(deadline, self.large.wait(true)).await?.ok_or(RequestError::Internal)?),
                false => self.turn(&reader, threads, deadline).await?,
            };
            reader.max_selected_bytes = self.large.read_bytes(is_large, self.reading_threads);
            let attempt = turn.run(move || {
                let _admission = admission;
                let mut lacking = None;
                let page = read(&reader, &mut |bytes| {
                    // The growth of its own page does not make a request wait again.
                    if !is_admitted && !budget.has_room(bytes) {
                        lacking = Some(bytes);
                    }
                    page_charge.resize(if lacking.is_none() { bytes } else { 0 });
                    lacking.is_none()
                });
                match (page.map_err(FailedRequest::from), lacking) {
                    (Ok(page), None) => Ok(Attempt::Encoded(encode(page))),
                    (Ok(_), Some(bytes)) => Ok(Attempt::NeedsBudget(bytes, (read, encode))),
                    (Err(failed), _) if !is_large && failed.rejection.lacks_memory() => Ok(Attempt::NeedsTurn((read, encode))),
                    (Err(failed), _) => Err(failed),
                }
            });
            (read, encode) = match attempt.await? {
                Attempt::Encoded(response) => return Ok(response),
                Attempt::NeedsBudget(bytes, closures) => {
                    admission = Some(self.wait_for_room(bytes, deadline).await?);
                    is_admitted = true;
                    // Later responses wait behind an admission, and must not wait for the turn. The charge keeps the memory instead,
                    // so it delays only the responses that do not fit beside it.
                    if is_large {
                        charge.resize(bytes);
                        admission = None;
                    }
                    closures
                }
                Attempt::NeedsTurn(closures) => {
                    admission = None;
                    is_admitted = false;
                    is_large = true;
                    closures
                }
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use metcd_core::kv_store::{MemoryStore, StoreError};
    use metcd_core::state::State;
    use metcd_core::state::command::{KeySpan, Stamp};
    use metcd_core::state::listing::KeptKeys;
    use metcd_core::testing::fixtures::{entry_of, put_of, single_member};
    use std::time::Duration;

    fn state_with(keys: u64) -> State {
        let mut state = single_member(Arc::new(MemoryStore::new())).unwrap();
        let mut entry = entry_of(2, 1, (1..=keys).map(|seq| put_of(format!("key/{seq:04}"))));
        entry.context = Stamp(1).encode();
        state.apply(&[entry]).unwrap();
        assert_eq!(state.reader().range(&all()).unwrap().count, keys);
        state
    }

    fn all() -> RangeQuery {
        RangeQuery::of(KeySpan::prefix(b""))
    }

    #[tokio::test]
    async fn a_list_of_some_keys_does_not_wait_for_long_scans() {
        let (scans, reader) = (Scans::new(0, Arc::default()), state_with(4 * FEW_KEYS).reader());
        scans.threads.forget_permits(usize::MAX);
        let deadline = Some(Instant::now() + Duration::from_secs(30));
        assert!(scans.turn(&reader, Threads::OfRange(&Arc::new(all())), deadline).await.is_ok());
    }

    #[tokio::test]
    async fn reads_without_the_turn_fit_into_the_free_memory_together() {
        const FREE_BYTES: u64 = 1 << 30;
        let reader = state_with(1).reader();
        for cores in [2, 8, 64] {
            let scans = Scans::with_cores(cores, 0, Arc::default());
            scans.large.free_bytes.store(FREE_BYTES, std::sync::atomic::Ordering::Relaxed);
            let limit = |reader: &StateReader, _: Admit<'_>| Ok(reader.max_selected_bytes);
            let bytes = scans.page(&reader, Threads::Short, None, limit, |bytes| bytes).await.ok().unwrap();
            let pools = [&scans.threads, &scans.short_threads, &scans.chunk_threads, &scans.survey_threads];
            let threads: usize = pools.iter().map(|pool| pool.available_permits()).sum();
            assert!(threads as u64 * bytes <= FREE_BYTES, "{threads} reads of {bytes} bytes");
        }
    }

    #[tokio::test]
    async fn a_read_that_waits_for_the_turn_leaves_the_queue_of_the_budget() {
        const BYTES: u64 = 5 << 20;
        const FREE_BYTES: u64 = 1 << 30;
        let scans = Scans::new(0, Arc::default());
        scans.large.free_bytes.store(FREE_BYTES, std::sync::atomic::Ordering::Relaxed);
        let reader = state_with(1).reader();
        let read = |reader: &StateReader, admit: Admit<'_>| {
            if reader.max_selected_bytes < FREE_BYTES {
                let source = std::io::ErrorKind::OutOfMemory.into();
                return Err(ReadError::State(StoreError::Io { what: "".into(), source }.into()));
            }
            Ok(admit(BYTES))
        };
        let slow_response = scans.budget.charge();
        slow_response.resize(responses::budget(0));
        let deadline = Instant::now() + Duration::from_secs(60);
        let large = scans.page(&reader, Threads::Scans, Some(deadline), read, |is_admitted| is_admitted);
        let bystander = async {
            while scans.budget.waiting_count() == 0 {
                assert!(Instant::now() < deadline, "the read does not wait for the budget");
                tokio::task::yield_now().await;
            }
            let _deletion = scans.large.wait(false).await;
            drop(slow_response);
            assert!(scans.wait_for_room(BYTES, Some(deadline)).await.is_ok());
            scans.budget.spare_bytes()
        };
        let (is_admitted, spare_bytes) = tokio::join!(large, bystander);
        assert!(matches!(is_admitted, Ok(true)));
        assert_eq!(spare_bytes, responses::budget(0) / 2 - BYTES, "the waiting read is counted");
    }

    #[test]
    fn a_listing_continues_after_a_snapshot_installation_and_without_its_keys() {
        let mut state = state_with(10);
        let reader = state.reader();
        let kept = KeptKeys {
            page_bytes: 0,
            key_bytes: 500,
        };
        for descending in [false, true] {
            let query = RangeQuery {
                descending,
                limit: 9,
                ..all()
            };
            let mut listing = reader.list(&query, &reader.pin(None).unwrap(), kept, |_| 0).unwrap();
            let mut kvs = Vec::new();
            while !listing.is_over() {
                let mut install = |_| {
                    state.begin_replacement();
                    true
                };
                assert!(listing.load_chunk(&reader, 600, &mut install).is_err());
                state.reload().unwrap();
                kvs.extend(listing.load_chunk(&reader, 600, &mut |_| true).unwrap());
                listing.forget_keys();
            }
            assert_eq!(kvs, reader.range(&query).unwrap().kvs);
        }
    }
}

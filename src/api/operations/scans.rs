//! Admission of scans: one per core, and one budget for the memory of their responses. Further scans wait until their deadline.
//!
//! Writes, renewals, single keys and the queue of a lock are no scans. A range with few keys has its own threads, and a small page needs
//! no budget, because clients build locks and elections from such ranges.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};

use super::error::{FailedRequest, RequestError};
use crate::listener::{Reservation, ResponseBudget};
use crate::state::command::SortBy;
use crate::state::outcome::KeyValue;
use crate::state::reader::{RangeQuery, ReadError, StateReader};

/// The budget is this fraction of `limits.max_store_bytes`. While a response is encoded as JSON, it exists about four times.
const STORE_FRACTION: u64 = 16;
const MIN_BUDGET_BYTES: u64 = 64 << 20;
/// The budget of a store without a limit, or of one that is too large for the memory.
const MAX_BUDGET_BYTES: u64 = 256 << 20;
/// A response up to this size costs no more than the buffers of its connection.
const SMALL_BYTES: u64 = 64 << 10;
/// A scan of this many keys is short.
const FEW_KEYS: u64 = 256;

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

/// The right to use a thread. It moves into that thread, which continues if the client leaves.
pub(super) struct Turn(OwnedSemaphorePermit);

impl Turn {
    async fn of(threads: &Arc<Semaphore>, deadline: Instant) -> Result<Turn, FailedRequest> {
        match timeout_at(deadline, threads.clone().acquire_owned()).await {
            Ok(Ok(permit)) => Ok(Turn(permit)),
            Ok(Err(_)) | Err(_) => Err(RequestError::TooManyScans.into()),
        }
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

/// The result of reading a page whose size was unknown.
enum Attempt<T, R, E> {
    Encoded(T, Option<Reservation>),
    Postponed { bytes: u64, read: R, encode: E },
}

/// Gets the memory of a page as soon as it is known. If it returns `false`, the page is discarded, and read again later.
pub(super) type Admit<'a> = &'a mut dyn FnMut(u64) -> bool;

pub(super) struct Scans {
    threads: Arc<Semaphore>,
    /// For ranges with [`FEW_KEYS`], while `threads` are in use.
    short_threads: Arc<Semaphore>,
    /// For scans that visit any number of keys for a small result. They can take minutes.
    survey_threads: Arc<Semaphore>,
    budget: Arc<ResponseBudget>,
}

impl Scans {
    pub(super) fn new(max_store_bytes: u64) -> Scans {
        let cores = std::thread::available_parallelism().map_or(1, usize::from).max(2);
        let max_bytes = match max_store_bytes {
            0 => MAX_BUDGET_BYTES,
            bytes => (bytes / STORE_FRACTION).clamp(MIN_BUDGET_BYTES, MAX_BUDGET_BYTES),
        };
        Scans {
            threads: Arc::new(Semaphore::new(cores)),
            short_threads: Arc::new(Semaphore::new(4 * cores)),
            survey_threads: Arc::new(Semaphore::new(cores)),
            budget: ResponseBudget::new(max_bytes),
        }
    }

    pub(super) async fn turn(&self, deadline: Instant) -> Result<Turn, FailedRequest> {
        Turn::of(&self.threads, deadline).await
    }

    pub(super) async fn survey_turn(&self, deadline: Instant) -> Result<Turn, FailedRequest> {
        Turn::of(&self.survey_threads, deadline).await
    }

    /// Waits for memory. The caller must have no [`Turn`], which the holders of the memory can need.
    pub(super) async fn reserve(&self, bytes: u64, deadline: Instant) -> Result<Reservation, FailedRequest> {
        let reserved = timeout_at(deadline, self.budget.reserve(bytes)).await;
        reserved.map_err(|_elapsed| RequestError::TooManyScans.into())
    }

    async fn turn_for(&self, reader: &StateReader, range: Option<&Arc<RangeQuery>>, deadline: Instant) -> Result<Turn, FailedRequest> {
        if let Ok(permit) = self.threads.clone().try_acquire_owned() {
            return Ok(Turn(permit));
        }
        let Some(query) = range else { return self.turn(deadline).await };
        let short = Turn::of(&self.short_threads, deadline).await?;
        let stops_at_limit = query.sort_by == SortBy::Key && query.filter.is_none();
        if stops_at_limit && query.limit as u64 <= FEW_KEYS {
            return Ok(short);
        }
        let (reader, query) = (reader.clone(), query.clone());
        match blocking(move || Ok(reader.has_at_most(&query.span, FEW_KEYS)?.then_some(short))).await? {
            Some(short) => Ok(short),
            None => self.turn(deadline).await,
        }
    }

    /// Counts a response that could not wait, so that later lists wait for it and a stuck client loses it.
    pub(super) fn count(&self, bytes: u64) {
        if bytes > SMALL_BYTES {
            self.budget.take(bytes).attach();
        }
    }

    /// Reads and encodes a page. `range` is the query if the page is a plain range, which can be recognized as short.
    pub(super) async fn page<P, T: Send + 'static>(
        &self,
        reader: &StateReader,
        range: Option<&Arc<RangeQuery>>,
        deadline: Instant,
        mut read: impl Fn(&StateReader, Admit<'_>) -> Result<P, ReadError> + Send + 'static,
        mut encode: impl FnOnce(P) -> T + Send + 'static,
    ) -> Result<T, FailedRequest> {
        let mut reserved = None;
        loop {
            let turn = self.turn_for(reader, range, deadline).await?;
            let (reader, budget) = (reader.clone(), self.budget.clone());
            let attempt = turn.run(move || {
                let mut lacking = None;
                let page = read(&reader, &mut |bytes| {
                    lacking = (!admit(&budget, &mut reserved, bytes)).then_some(bytes);
                    lacking.is_none()
                })?;
                Ok(match lacking {
                    Some(bytes) => Attempt::Postponed { bytes, read, encode },
                    None => Attempt::Encoded(encode(page), reserved),
                })
            });
            match attempt.await? {
                Attempt::Encoded(response, reservation) => {
                    if let Some(reservation) = reservation {
                        reservation.attach();
                    }
                    return Ok(response);
                }
                Attempt::Postponed {
                    bytes,
                    read: same_read,
                    encode: same_encode,
                } => {
                    (read, encode) = (same_read, same_encode);
                    reserved = Some(self.reserve(bytes, deadline).await?);
                }
            }
        }
    }
}

fn admit(budget: &Arc<ResponseBudget>, reserved: &mut Option<Reservation>, bytes: u64) -> bool {
    // The escapes of JSON can multiply the size of earlier pages.
    reserved.take_if(|reserved| reserved.is_overtaken());
    // The growth of its own page does not make a request wait again.
    if let Some(reserved) = reserved {
        reserved.resize(bytes);
        return true;
    }
    if bytes <= SMALL_BYTES {
        return true;
    }
    *reserved = budget.try_reserve(bytes);
    reserved.is_some()
}

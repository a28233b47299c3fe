//! A limit on the memory of large responses, from their creation until they are sent.
//!
//! A handler reserves bytes and [attaches](Reservation::attach) them to its response. Further handlers wait in the order of their arrival.
//! While one waits, a response whose client reads too slowly is aborted. Otherwise only the write timeout applies.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

/// Rate at which a client must read while other requests wait.
const MIN_BYTES_PER_SECOND: f64 = 256.0 * 1024.0;
/// If all responses together reach this many times that rate, the link of the server can be the limit. Only stuck clients are then aborted.
const BUSY_LINK_FACTOR: usize = 4;
/// Time by which the client can fall behind that rate. It is below the default request timeout, so that the next request still waits.
const PATIENCE: Duration = Duration::from_secs(3);
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

tokio::task_local! {
    /// The reservation for the response of the running handler.
    static ATTACHED: Cell<Option<Reservation>>;
}

/// Polls a handler, which can replace `reservation`.
pub(super) fn with_attached<T>(reservation: &mut Option<Reservation>, poll: impl FnOnce() -> T) -> T {
    ATTACHED.sync_scope(Cell::new(reservation.take()), || {
        let polled = poll();
        *reservation = ATTACHED.with(Cell::take);
        polled
    })
}

#[derive(Debug)]
pub(crate) struct ResponseBudget {
    max_bytes: u64,
    used_bytes: watch::Sender<u64>,
    /// The first waiting request holds this lock, which is fair.
    queue: tokio::sync::Mutex<()>,
    /// The pace of all responses, divided by [`BUSY_LINK_FACTOR`].
    link: Mutex<ClientPace>,
}

impl ResponseBudget {
    pub(crate) fn new(max_bytes: u64) -> Arc<ResponseBudget> {
        Arc::new(ResponseBudget {
            max_bytes,
            used_bytes: watch::Sender::new(0),
            queue: tokio::sync::Mutex::default(),
            link: Mutex::default(),
        })
    }

    /// One response can exceed the budget, if at least half of the budget is free.
    fn fits(&self, used_bytes: u64, bytes: u64) -> bool {
        used_bytes + bytes.min(self.max_bytes / 2) <= self.max_bytes
    }

    fn is_awaited(&self) -> bool {
        self.queue.try_lock().is_err()
    }

    /// Returns `None` if the request must wait.
    pub(crate) fn try_reserve(self: &Arc<Self>, bytes: u64) -> Option<Reservation> {
        let _first = self.queue.try_lock().ok()?;
        let used_bytes = *self.used_bytes.borrow();
        self.fits(used_bytes, bytes).then(|| self.take(bytes))
    }

    pub(crate) async fn reserve(self: &Arc<Self>, bytes: u64) -> Reservation {
        // A handler that reads twice must not wait for itself.
        let _ = ATTACHED.try_with(Cell::take);
        let _first = self.queue.lock().await;
        // This value owns the sender, so the channel is open.
        let _ = self
            .used_bytes
            .subscribe()
            .wait_for(|used_bytes| self.fits(*used_bytes, bytes))
            .await;
        self.take(bytes)
    }

    /// Counts data that already exists, also beyond the limit.
    pub(crate) fn take(self: &Arc<Self>, bytes: u64) -> Reservation {
        self.used_bytes.send_modify(|used_bytes| *used_bytes += bytes);
        Reservation(Arc::new(Share {
            budget: self.clone(),
            bytes: AtomicU64::new(bytes),
            is_stream: AtomicBool::new(false),
            pace: Mutex::default(),
        }))
    }
}

#[derive(Debug)]
struct ClientPace {
    /// Time that the client has for the last chunk.
    credit: Duration,
    /// `None` while the response waits for the server.
    unread_since: Option<Instant>,
}

impl Default for ClientPace {
    fn default() -> ClientPace {
        ClientPace {
            credit: PATIENCE,
            unread_since: None,
        }
    }
}

impl ClientPace {
    fn note_sent(&mut self, bytes: Option<usize>, now: Instant) {
        let waited = self.unread_since.take().map_or(Duration::ZERO, |since| now - since);
        self.credit = self.credit.saturating_sub(waited);
        if let Some(bytes) = bytes {
            self.credit = PATIENCE.min(self.credit + Duration::from_secs_f64(bytes as f64 / MIN_BYTES_PER_SECOND));
            self.unread_since = Some(now);
        }
    }

    fn is_too_slow(&self, now: Instant) -> bool {
        self.unread_since.is_some_and(|since| now - since > self.credit)
    }
}

#[derive(Debug)]
struct Share {
    budget: Arc<ResponseBudget>,
    bytes: AtomicU64,
    /// The body is produced on demand, so only its latest chunks are in memory.
    is_stream: AtomicBool,
    pace: Mutex<ClientPace>,
}

impl Share {
    fn resize(&self, bytes: u64) {
        self.budget
            .used_bytes
            .send_modify(|used_bytes| *used_bytes = *used_bytes + bytes - self.bytes.swap(bytes, Relaxed));
    }

    fn used_by_others(&self) -> u64 {
        self.budget.used_bytes.borrow().saturating_sub(self.bytes.load(Relaxed))
    }

    fn blocks_others(&self) -> bool {
        let budget = &self.budget;
        // Responses to writes do not wait, so they can exceed the budget without a waiting request.
        if !budget.is_awaited() && self.used_by_others() <= 2 * budget.max_bytes {
            return false;
        }
        let (pace, now) = (self.pace.lock(), Instant::now());
        let is_stuck = pace.unread_since.is_some_and(|since| now - since > PATIENCE);
        is_stuck || (pace.is_too_slow(now) && budget.link.lock().is_too_slow(now))
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.resize(0);
    }
}

/// A part of the budget. It is released on drop.
#[derive(Debug)]
pub(crate) struct Reservation(Arc<Share>);

impl Reservation {
    /// The end of a chunk of a stream is in the buffer of the connection while the next chunk waits.
    pub(crate) const CHUNKS_IN_MEMORY: u64 = 2;

    /// Replaces an estimate by the size of data that already exists, so it never waits.
    pub(crate) fn resize(&self, bytes: u64) {
        self.0.resize(bytes);
    }

    /// Keeps the reservation until the response of the running handler is sent. Outside of a handler, drops it.
    pub(crate) fn attach(self) {
        let _ = ATTACHED.try_with(|attached| attached.set(Some(self)));
    }

    /// Like [`attach`](Self::attach), for a body that is produced on demand. Each chunk corrects the size.
    pub(crate) fn attach_to_stream(self) {
        self.0.is_stream.store(true, Relaxed);
        self.attach();
    }

    /// Records a new chunk of the body.
    pub(super) fn note_chunk(&self, bytes: usize) {
        if self.0.is_stream.load(Relaxed) {
            self.resize(Self::CHUNKS_IN_MEMORY * bytes as u64);
        }
    }

    /// Whether other responses have turned out so much larger than their estimates that they alone exceed the budget.
    pub(crate) fn is_overtaken(&self) -> bool {
        self.0.used_by_others() > 2 * self.0.budget.max_bytes
    }

    /// Records that the connection has asked for data and got `bytes`. `None` means that the next data is not ready.
    pub(super) fn note_sent(&self, bytes: Option<usize>) {
        let now = Instant::now();
        self.0.pace.lock().note_sent(bytes, now);
        if let Some(bytes) = bytes {
            self.0.budget.link.lock().note_sent(Some(bytes / BUSY_LINK_FACTOR), now);
        }
    }

    /// Resolves if the response must be aborted. hyper does not poll the body of a stuck client, so the task that owns it polls this.
    pub(super) fn eviction(&self) -> BoxFuture<'static, ()> {
        let share = Arc::downgrade(&self.0);
        Box::pin(async move {
            loop {
                sleep(CHECK_INTERVAL).await;
                match share.upgrade().map(|share| share.blocks_others()) {
                    Some(true) => return,
                    Some(false) => {}
                    None => std::future::pending().await,
                }
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn requests_get_the_budget_in_their_order() {
        let budget = ResponseBudget::new(100);
        let first = budget.reserve(80).await;
        let mut oversized = Box::pin(budget.reserve(1000));
        assert!((&mut oversized).now_or_never().is_none());
        assert!(budget.try_reserve(1).is_none());
        first.resize(50);
        let oversized = oversized.await;
        assert!(budget.try_reserve(1).is_none());
        drop((first, oversized));
        assert_eq!(*budget.used_bytes.borrow(), 0);
    }

    #[test]
    fn a_trickle_is_too_slow_and_a_wait_for_the_server_is_not() {
        for (per_second, is_too_slow) in [(Some(100_000), true), (Some(300_000), false), (None, false)] {
            let (mut pace, mut now) = (ClientPace::default(), Instant::now());
            for _ in 0..20 {
                pace.note_sent(per_second, now);
                now += Duration::from_secs(1);
            }
            assert_eq!(pace.is_too_slow(now), is_too_slow, "{per_second:?}");
        }
    }
}

//! A limit on the memory of responses, from their creation until they are sent.
//!
//! Memory is counted while it exists. A handler checks for [room](ResponseBudget::has_room) before it
//! allocates a page, a value or a chunk of a list.
//!
//! Invariants:
//! - An allocation of up to [`SMALL_BYTES`] never waits. If memory is scarce, lists continue in chunks below that size, one at a time.
//! - A smaller allocation has a higher limit than a larger one, so larger responses cannot use up its room.
//! - A response is aborted only if its client has stopped reading, the budget is blocked or overdrawn, and responses like it are the cause.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use metcd_core::resources::responses::{LARGE_BYTES, ResponseLimits, SMALL_BYTES};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

/// The state of gzip for one response.
const COMPRESSOR_BYTES: u64 = 384 << 10;
/// The budget is blocked if no waiting request has got memory for this time. Clients that share a narrow link release some in between.
const BLOCKED_AFTER: Duration = Duration::from_secs(1);
/// Time after which a client has stopped reading. It is below the default timeout of clients, so that their requests still wait.
pub(super) const PATIENCE: Duration = Duration::from_secs(3);
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(250);

tokio::task_local! {
    /// The charge for the response of the running handler.
    static ATTACHED: Cell<Option<Charge>>;
}

/// Polls a handler, which can replace `charge`.
pub(super) fn with_attached<T>(charge: &mut Option<Charge>, poll: impl FnOnce() -> T) -> T {
    ATTACHED.sync_scope(Cell::new(charge.take()), || {
        let polled = poll();
        *charge = ATTACHED.with(Cell::take);
        polled
    })
}

/// Charges the running handler for the compression of its response, whose body has `body_bytes` if it is complete. Returns `false` if
/// memory is too scarce for that.
pub(crate) fn charge_compression(body_bytes: Option<u64>) -> bool {
    let Ok(Some(charge)) = ATTACHED.try_with(Cell::take) else {
        return true;
    };
    let budget = &charge.0.budget;
    let has_room = budget.totals.lock().used_bytes() < budget.limits().max_bytes;
    if has_room {
        charge.0.update(|usage| {
            usage.compressor = COMPRESSOR_BYTES;
            usage.current = body_bytes.unwrap_or(usage.current);
        });
    }
    charge.attach();
    has_room
}

/// The order of waiting requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    /// At most [`LARGE_BYTES`], so that large requests are served in the order of their arrival.
    bytes: u64,
    arrival: u64,
}

#[derive(Debug, Default)]
struct Totals {
    /// The memory of the responses that have at least [`LARGE_BYTES`].
    large_bytes: u64,
    other_bytes: u64,
    /// The part of both that is released only when its responses get more memory.
    kept_bytes: u64,
    /// Bounded by the requests in flight. A waiting request holds none of its data.
    waiting: BTreeMap<Rank, Arc<Notify>>,
    arrivals: u64,
    admitted_at: Option<Instant>,
    blocked_at: Option<Instant>,
}

impl Totals {
    fn used_bytes(&self) -> u64 {
        self.large_bytes + self.other_bytes
    }

    fn sum_for(&mut self, usage: Usage) -> &mut u64 {
        if usage.bytes() >= LARGE_BYTES {
            &mut self.large_bytes
        } else {
            &mut self.other_bytes
        }
    }

    fn has_room(&self, bytes: u64, limits: ResponseLimits) -> bool {
        // Without data on its way to a client, a wait would never end.
        self.used_bytes() == self.kept_bytes || limits.admit(bytes, self.large_bytes, self.other_bytes)
    }

    fn wake_first(&self, limits: ResponseLimits) {
        if let Some((rank, waiter)) = self.waiting.first_key_value()
            && self.has_room(rank.bytes, limits)
        {
            waiter.notify_one();
        }
    }
}

#[derive(Debug)]
pub(crate) struct ResponseBudget {
    max_bytes: u64,
    /// The memory that the store leaves for large requests.
    free_bytes: Arc<AtomicU64>,
    totals: Mutex<Totals>,
}

impl ResponseBudget {
    pub(crate) fn new(max_bytes: u64, free_bytes: Arc<AtomicU64>) -> Arc<ResponseBudget> {
        Arc::new(ResponseBudget {
            max_bytes,
            free_bytes,
            totals: Mutex::default(),
        })
    }

    fn limits(&self) -> ResponseLimits {
        ResponseLimits::within(self.max_bytes, self.free_bytes.load(Ordering::Relaxed))
    }

    /// Returns whether a response can allocate `bytes` now. Each thread that allocates can exceed the limit once.
    pub(crate) fn has_room(&self, bytes: u64) -> bool {
        bytes <= SMALL_BYTES || self.totals.lock().has_room(bytes, self.limits())
    }

    /// Returns whether responses must save memory at the cost of their speed.
    pub(crate) fn is_scarce(&self) -> bool {
        let totals = self.totals.lock();
        !totals.waiting.is_empty() || totals.used_bytes() > self.limits().max_bytes / 4 * 3
    }

    #[cfg(test)]
    pub(crate) fn waiting_count(&self) -> usize {
        self.totals.lock().waiting.len()
    }

    /// Returns the memory that responses can use to save work.
    pub(crate) fn spare_bytes(&self) -> u64 {
        (self.limits().max_bytes / 2).saturating_sub(self.totals.lock().used_bytes())
    }

    /// Waits until there is room for `bytes`. The next request waits until the result is dropped, so that it sees the new charge.
    pub(crate) async fn wait_for_room(self: &Arc<Self>, bytes: u64) -> Admission {
        let arrived = Instant::now();
        let waiter = Arc::new(Notify::new());
        let admission = self.enqueue(bytes, waiter.clone());
        while !self.admits(admission.rank, arrived) {
            let _ = timeout(CHECK_INTERVAL, waiter.notified()).await;
        }
        admission
    }

    fn enqueue(self: &Arc<Self>, bytes: u64, waiter: Arc<Notify>) -> Admission {
        let mut totals = self.totals.lock();
        totals.arrivals += 1;
        let rank = Rank {
            bytes: bytes.min(LARGE_BYTES),
            arrival: totals.arrivals,
        };
        totals.waiting.insert(rank, waiter);
        Admission {
            budget: self.clone(),
            rank,
        }
    }

    /// Returns whether a waiting request can proceed. Records if the budget is blocked.
    fn admits(&self, rank: Rank, arrived: Instant) -> bool {
        let mut totals = self.totals.lock();
        if totals.waiting.keys().next() != Some(&rank) {
            return false;
        }
        let now = Instant::now();
        if totals.has_room(rank.bytes, self.limits()) {
            totals.admitted_at = Some(now);
            return true;
        }
        let waits_since = totals.admitted_at.map_or(arrived, |admitted_at| admitted_at.max(arrived));
        if now - waits_since >= BLOCKED_AFTER {
            totals.blocked_at = Some(now);
        }
        false
    }

    /// Returns whether the memory of a stuck response is needed.
    fn needs(&self, bytes: u64) -> bool {
        let totals = self.totals.lock();
        let limits = self.limits();
        // If the data of large responses has the memory, the end of a paused list would help nobody.
        if bytes < LARGE_BYTES && totals.other_bytes + totals.kept_bytes <= limits.max_bytes / 4 * 3 {
            return false;
        }
        // The time covers one check of each response, so that all stuck clients are aborted together.
        let is_blocked = totals.blocked_at.is_some_and(|at| at.elapsed() < 2 * CHECK_INTERVAL);
        // Small allocations and the results of writes do not wait, so they can overdraw the budget without a waiting request. A single
        // response can have any size.
        is_blocked || totals.used_bytes().saturating_sub(bytes) > limits.max_bytes + limits.reserve_bytes
    }

    /// Returns an empty charge for a new response.
    pub(crate) fn charge(self: &Arc<Self>) -> Charge {
        Charge(Arc::new(Account {
            budget: self.clone(),
            usage: Mutex::default(),
            client: Mutex::new(Client {
                read_at: Instant::now(),
                waits_for_server: false,
                body: None,
                is_finished: false,
            }),
        }))
    }
}

/// The position of a request among the waiting requests.
#[derive(Debug)]
pub(crate) struct Admission {
    budget: Arc<ResponseBudget>,
    rank: Rank,
}

impl Drop for Admission {
    fn drop(&mut self) {
        let mut totals = self.budget.totals.lock();
        totals.waiting.remove(&self.rank);
        totals.wake_first(self.budget.limits());
    }
}

/// The memory of one response, in bytes.
#[derive(Debug, Clone, Copy, Default)]
struct Usage {
    /// The whole body, or its latest chunk.
    current: u64,
    /// Data in the buffers of hyper.
    unsent: u64,
    /// The keys of later chunks.
    keys: u64,
    compressor: u64,
}

impl Usage {
    fn kept_bytes(self) -> u64 {
        self.keys + self.compressor
    }

    fn bytes(self) -> u64 {
        self.current + self.unsent + self.kept_bytes()
    }
}

#[derive(Debug)]
struct Client {
    /// The time at which the connection last took data.
    read_at: Instant,
    waits_for_server: bool,
    /// Wakes a body that waits until its data is sent.
    body: Option<Waker>,
    /// See [`Charge::finish`].
    is_finished: bool,
}

#[derive(Debug)]
struct Account {
    budget: Arc<ResponseBudget>,
    usage: Mutex<Usage>,
    client: Mutex<Client>,
}

impl Account {
    fn update(&self, change: impl FnOnce(&mut Usage)) {
        let mut usage = self.usage.lock();
        let before = *usage;
        change(&mut usage);
        let mut totals = self.budget.totals.lock();
        *totals.sum_for(before) -= before.bytes();
        *totals.sum_for(*usage) += usage.bytes();
        totals.kept_bytes = totals.kept_bytes - before.kept_bytes() + usage.kept_bytes();
        totals.wake_first(self.budget.limits());
    }

    fn has_unsent_data(&self) -> bool {
        self.usage.lock().unsent > 0
    }

    fn must_abort(&self) -> bool {
        let bytes = self.usage.lock().bytes();
        self.is_stuck() && self.budget.needs(bytes)
    }

    fn is_stuck(&self) -> bool {
        let client = self.client.lock();
        client.read_at.elapsed() > PATIENCE && (!client.waits_for_server || self.has_unsent_data())
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        self.update(|usage| *usage = Usage::default());
    }
}

/// Data that hyper has taken. hyper drops it when it is sent.
struct Unsent {
    data: Bytes,
    /// Weak, because HTTP/2 can keep the data of an aborted response until its connection closes.
    account: Weak<Account>,
}

impl AsRef<[u8]> for Unsent {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl Drop for Unsent {
    fn drop(&mut self) {
        let Some(account) = self.account.upgrade() else { return };
        account.update(|usage| usage.unsent -= self.data.len() as u64);
        if account.has_unsent_data() {
            return;
        }
        let body = account.client.lock().body.take();
        if let Some(body) = body {
            body.wake();
        }
    }
}

/// The part of the budget that one response uses. It is released when the last clone is dropped.
#[derive(Debug, Clone)]
pub(crate) struct Charge(Arc<Account>);

impl Charge {
    /// Sets the size of the whole body or of its latest chunk, also beyond the limit.
    pub(crate) fn resize(&self, bytes: u64) {
        self.0.update(|usage| usage.current = bytes);
    }

    /// Sets the memory of the keys that the response keeps for its later chunks.
    pub(crate) fn keep_keys(&self, bytes: u64) {
        self.0.update(|usage| usage.keys = bytes);
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.0.usage.lock().bytes()
    }

    /// Keeps the charge until the response of the running handler is sent. Outside of a handler, drops it.
    pub(crate) fn attach(self) {
        let _ = ATTACHED.try_with(|attached| attached.set(Some(self)));
    }

    /// Ends the charge of a response that continues, after the chunk that its body is producing.
    pub(crate) fn finish(&self) {
        self.0.client.lock().is_finished = true;
    }

    pub(super) fn is_finished(&self) -> bool {
        self.0.client.lock().is_finished
    }

    /// Returns whether a stuck client must lose this memory.
    pub(super) fn is_needed(&self) -> bool {
        self.0.budget.needs(self.bytes())
    }

    /// See [`ResponseBudget::is_scarce`].
    pub(super) fn is_scarce(&self) -> bool {
        self.0.budget.is_scarce()
    }

    /// Replaces the estimate of the handler by the size of the frame that the body has returned.
    pub(super) fn note_frame(&self, bytes: usize) {
        self.0.update(|usage| {
            // A compressor keeps its input while it returns small frames.
            if usage.compressor == 0 {
                usage.current = bytes as u64;
            }
        });
    }

    /// Records that the connection has asked for data. `is_ready` tells whether it got any.
    pub(super) fn note_poll(&self, is_ready: bool) {
        let mut client = self.0.client.lock();
        client.waits_for_server = !is_ready;
        if is_ready {
            client.read_at = Instant::now();
        }
    }

    /// Counts data for hyper until it is sent.
    pub(super) fn track(&self, data: Bytes) -> Bytes {
        self.0.update(|usage| usage.unsent += data.len() as u64);
        let account = Arc::downgrade(&self.0);
        Bytes::from_owner(Unsent { data, account })
    }

    /// Is ready when all [tracked](Self::track) data is sent.
    pub(super) fn poll_sent(&self, cx: &Context<'_>) -> Poll<()> {
        let mut client = self.0.client.lock();
        if !self.0.has_unsent_data() {
            return Poll::Ready(());
        }
        client.body = Some(cx.waker().clone());
        Poll::Pending
    }

    /// Resolves if the response must be aborted. hyper does not poll the body of a stuck client, so the task that owns it polls this.
    pub(super) fn eviction(&self) -> BoxFuture<'static, ()> {
        let account = Arc::downgrade(&self.0);
        Box::pin(async move {
            loop {
                sleep(CHECK_INTERVAL).await;
                match account.upgrade().map(|account| account.must_abort()) {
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
    use super::*;
    use futures_util::FutureExt as _;
    use metcd_core::resources::responses::RESERVE_BYTES;

    const MAX_BYTES: u64 = 64 << 20;

    fn charged(budget: &Arc<ResponseBudget>, bytes: u64) -> Charge {
        let charge = budget.charge();
        charge.resize(bytes);
        charge
    }

    #[test]
    fn larger_responses_leave_room_for_smaller_ones() {
        let budget = ResponseBudget::new(MAX_BYTES, Arc::new(u64::MAX.into()));
        let mut held = vec![charged(&budget, 10 * MAX_BYTES)];
        assert!(!budget.has_room(LARGE_BYTES));
        for bytes in [2 << 20, 1 << 20, 200_000, 100_000] {
            assert!(budget.has_room(bytes), "{bytes}");
            while budget.has_room(bytes) {
                held.push(charged(&budget, bytes));
            }
        }
        assert!(budget.has_room(SMALL_BYTES));
        assert!(budget.totals.lock().other_bytes <= RESERVE_BYTES);
        held.clear();
        assert_eq!(budget.totals.lock().used_bytes(), 0);
    }

    #[tokio::test]
    async fn a_large_waiter_delays_only_later_large_requests() {
        let budget = ResponseBudget::new(MAX_BYTES, Arc::new(u64::MAX.into()));
        let held = charged(&budget, MAX_BYTES);
        let mut first = Box::pin(budget.wait_for_room(2 * LARGE_BYTES));
        let mut second = Box::pin(budget.wait_for_room(LARGE_BYTES));
        assert!((&mut first).now_or_never().is_none() && (&mut second).now_or_never().is_none());
        assert!(budget.wait_for_room(1 << 20).now_or_never().is_some());
        drop(held);
        let admission = first.await;
        assert!((&mut second).now_or_never().is_none());
        drop(admission);
        second.await;
    }

    #[test]
    fn kept_keys_alone_block_no_request() {
        let budget = ResponseBudget::new(MAX_BYTES, Arc::new(u64::MAX.into()));
        let charge = budget.charge();
        charge.keep_keys(2 * MAX_BYTES);
        assert!(budget.has_room(LARGE_BYTES));
        let unsent = charge.track(Bytes::from_static(b"x"));
        assert!(!budget.has_room(LARGE_BYTES));
        drop(unsent);
        assert!(budget.has_room(LARGE_BYTES));
    }

    #[test]
    fn the_budget_is_blocked_only_while_no_waiting_request_gets_memory() {
        let budget = ResponseBudget::new(MAX_BYTES, Arc::new(u64::MAX.into()));
        let _held = charged(&budget, MAX_BYTES);
        let waiting = budget.enqueue(LARGE_BYTES, Arc::default());
        let arrived = Instant::now() - BLOCKED_AFTER;
        budget.totals.lock().admitted_at = Some(Instant::now() + Duration::from_secs(3600));
        assert!(!budget.admits(waiting.rank, arrived) && !budget.needs(MAX_BYTES));
        budget.totals.lock().admitted_at = None;
        assert!(!budget.admits(waiting.rank, arrived) && budget.totals.lock().blocked_at.is_some());
    }

    #[test]
    fn a_huge_response_is_admitted_and_causes_no_abort() {
        const HUGE_BYTES: u64 = 2000 << 20;
        let budget = ResponseBudget::new(MAX_BYTES, Arc::new(u64::MAX.into()));
        let list = charged(&budget, 1 << 20);
        assert!(budget.has_room(HUGE_BYTES));
        let huge = charged(&budget, HUGE_BYTES);
        for charge in [&list, &huge] {
            charge.0.client.lock().read_at -= 2 * PATIENCE;
            assert!(!charge.0.must_abort());
        }
        budget.totals.lock().blocked_at = Some(Instant::now() + Duration::from_secs(3600));
        assert!(huge.0.must_abort() && !list.0.must_abort());
        let _lists: Vec<Charge> = (0..MAX_BYTES >> 20).map(|_| charged(&budget, 1 << 20)).collect();
        assert!(list.0.must_abort());
    }

    #[test]
    fn a_client_that_waits_for_the_server_is_not_stuck() {
        let charge = ResponseBudget::new(MAX_BYTES, Arc::new(u64::MAX.into())).charge();
        charge.0.client.lock().read_at -= 2 * PATIENCE;
        assert!(charge.0.is_stuck());
        charge.note_poll(false);
        assert!(!charge.0.is_stuck());
        let _unsent = charge.track(Bytes::from_static(b"x"));
        assert!(charge.0.is_stuck());
    }
}

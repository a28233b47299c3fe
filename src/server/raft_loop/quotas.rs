//! Enforces the quotas per prefix before a write is proposed, so that a rejected write costs no log space and apply counts nothing.
//!
//! A task advances the [`QuotaMeter`]. A write waits for that task only near a limit. Writes in flight are not counted yet, so together they
//! can exceed a quota.
//!
//! Only the limits are replicated. Each member counts the usage.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use metcd_client::text::escape::visible;
use metcd_core::resources::Shortage;
use metcd_core::state::StateError;
use metcd_core::state::command::Body;
use metcd_core::state::quota::{Counter, Growth, QuotaMeter, QuotaUsage};
use metcd_core::units::format_size;
use metcd_setup::config::advice::ETCDS_COMPACTION;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout, timeout_at};

use super::{NodeShared, ProposeError};
use crate::quoting::quota_arguments;

/// Time between two counts if no request waits. Garbage collection lags by this time.
const INTERVAL: Duration = Duration::from_millis(250);
/// Time for which a count can delay writes. During the rest of a longer count, writes are checked against the previous counters.
const MAX_DELAY: Duration = Duration::from_secs(2);
/// Minimum time between two log messages about rejected writes.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The counters that the task has published.
#[derive(Default)]
pub(crate) struct PrefixQuotas {
    usage: watch::Sender<QuotaUsage>,
    wanted: Notify,
    counting_since: Mutex<Option<Instant>>,
    logged: Mutex<Option<Instant>>,
    /// Number of rejected writes.
    pub(crate) rejections: AtomicU64,
}

impl PrefixQuotas {
    /// Returns the last count.
    pub(super) fn usage(&self) -> QuotaUsage {
        self.usage.borrow().clone()
    }

    /// Requests a count unless the counters satisfy `is_enough`, and waits until they do.
    pub(crate) async fn wait_for(&self, is_enough: impl Fn(&QuotaUsage) -> bool) -> QuotaUsage {
        let mut published = self.usage.subscribe();
        loop {
            let usage = published.borrow_and_update().clone();
            if is_enough(&usage) {
                return usage;
            }
            self.wanted.notify_one();
            // Cannot fail, because `self` owns the sender.
            let _ = published.changed().await;
        }
    }

    /// Returns the shortage if the growth exceeds a quota.
    async fn exceeded(&self, growth: &Growth, deadline: Instant) -> Option<Shortage> {
        if !growth.is_decided_by(&self.usage.borrow()) {
            let now = Instant::now();
            let begun = self.counting_since.lock().unwrap_or(now);
            // The proposal needs the other half of the time.
            let until = (begun + MAX_DELAY).min(now + deadline.saturating_duration_since(now) / 2);
            if until > now {
                let _ = timeout_at(until, self.wait_for(|usage| growth.is_decided_by(usage))).await;
            }
        }
        let usage = self.usage.borrow();
        let (counter, max_bytes) = growth.exceeded(&usage)?;
        Some(shortage(counter, max_bytes, growth.needed_bytes(counter, &usage)))
    }

    fn note_rejection(&self, reason: &Shortage) {
        self.rejections.fetch_add(1, Ordering::Relaxed);
        let mut logged = self.logged.lock();
        if logged.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
            *logged = Some(Instant::now());
            tracing::warn!("write rejected, {reason}{ETCDS_COMPACTION}");
        }
    }
}

/// Omits the usage, because the caller may lack the permission to read the prefix. The advised quota reveals only its magnitude.
fn shortage(counter: &Counter, max_bytes: u64, needed_bytes: u64) -> Shortage {
    let (prefix, max) = (visible(&counter.prefix, false), format_size(max_bytes));
    let quota = match counter.parent() {
        Some(parent) => format!("{max} per child of `{}`", visible(parent, false)),
        None => max,
    };
    let enough = max_bytes.saturating_mul(needed_bytes.div_ceil(max_bytes.max(1)).next_power_of_two());
    let arguments = quota_arguments(counter.parent().unwrap_or(&counter.prefix), counter.parent().is_some(), enough);
    let cause = format!("the prefix `{prefix}` would exceed its quota of {quota}");
    Shortage::Prefix { cause, arguments }
}

impl NodeShared {
    /// Fails if a command would take a prefix beyond its quota.
    pub(crate) async fn check_prefix_quotas(&self, body: &Body, deadline: Instant) -> Result<(), ProposeError> {
        match self.reader.growth(body) {
            None => Ok(()),
            // The box keeps the future of every write small.
            Some(growth) => Box::pin(self.check_growth(growth, body, deadline)).await,
        }
    }

    async fn check_growth(&self, growth: Growth, body: &Body, deadline: Instant) -> Result<(), ProposeError> {
        let quotas = &self.prefix_quotas;
        let Some(mut reason) = quotas.exceeded(&growth, deadline).await else {
            return Ok(());
        };
        // This member may not have applied a compaction or a higher quota that the client has seen.
        if self.read_barrier(deadline).await.is_ok() {
            loop {
                let Some(growth) = self.reader.growth(body) else { return Ok(()) };
                match quotas.exceeded(&growth, deadline).await {
                    Some(confirmed) => reason = confirmed,
                    None => return Ok(()),
                }
                // A write that can never fit must not cost the history.
                if !growth.fits_without_history(&quotas.usage()) || !self.free_old_history(deadline).await {
                    break;
                }
            }
        }
        quotas.note_rejection(&reason);
        Err(ProposeError::Shortage(reason))
    }
}

/// Stops a count on the blocking thread pool when its task is dropped.
#[derive(Default)]
struct StopOnDrop(Arc<AtomicBool>);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Counts the usage of the quotas until the future is dropped.
pub(crate) async fn count_quotas(shared: Arc<NodeShared>) {
    let (quotas, stop) = (&shared.prefix_quotas, StopOnDrop::default());
    let mut meter = QuotaMeter::default();
    loop {
        let is_wanted = timeout(INTERVAL, quotas.wanted.notified()).await.is_ok();
        let is_current = quotas.usage.borrow().applied_index() == shared.applied_index();
        if is_current || !(is_wanted || meter.is_counting() || shared.reader.has_quotas()) {
            continue;
        }
        *quotas.counting_since.lock() = Some(Instant::now());
        let (reader, is_stopped) = (shared.reader.clone(), stop.0.clone());
        let count = move || (meter.advance(&reader, &|| !is_stopped.load(Ordering::Relaxed)), meter);
        let Ok((counted, returned)) = tokio::task::spawn_blocking(count).await else {
            return;
        };
        meter = returned;
        *quotas.counting_since.lock() = None;
        match counted {
            Ok(Some(usage)) => drop(quotas.usage.send_replace(usage)),
            Ok(None) | Err(StateError::Replaced) => {}
            Err(error) => {
                tracing::error!(
                    %error,
                    "cannot count the usage of the quotas, the previous counters apply"
                );
                tokio::time::sleep(LOG_INTERVAL).await;
            }
        }
    }
}

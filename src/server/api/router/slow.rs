//! Logs slow requests with the duration of each stage.
//!
//! The time in which the client sends the body is excluded. Long polls and streams never count as slow.
//!
//! | Field | Time spent |
//! |---|---|
//! | `receive_ms` | Receiving the body |
//! | `barrier_ms` | Confirming the leader and catching up for a linearizable read |
//! | `queue_ms` | Waiting for a leader or for earlier entries |
//! | `replicate_ms` | From the proposal to the commit |
//! | `wal_write_ms`, `wal_sync_ms` | Local log appends of more than 10 ms during the request |
//! | `apply_wait_ms`, `apply_ms` | Waiting for the state machine, and applying the batch |
//!
//! Responses with 400, 401, 403 or 429 are only counted in the metric.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use http::StatusCode;
use http::request::Parts;

use super::audit::truncated;
use super::layers::ApiLayers;
use super::secrets::Masked;
use super::trace::TraceContext;
use crate::api::http::route::Route;
use crate::api::{StageTimes, WalShare};

/// Latency above which a request is logged.
const SLOW: Duration = Duration::from_millis(100);
/// Limits warnings under overload. The metric still counts all slow requests.
const MAX_PER_SECOND: u64 = 10;

/// Counts slow requests and limits their warnings.
#[derive(Debug, Default)]
pub(super) struct SlowRequests {
    total: AtomicU64,
    /// Uptime in seconds * 2^16 + number of warnings in that second.
    second: AtomicU64,
}

impl SlowRequests {
    /// Returns the number of slow requests.
    pub(super) fn total(&self) -> u64 {
        self.total.load(Ordering::Relaxed)
    }

    /// Counts a slow request and returns whether to log it.
    fn admit(&self, second: u64, status: StatusCode) -> bool {
        self.total.fetch_add(1, Ordering::Relaxed);
        // Any client can cause these with wrong passwords, which are slow to check by design.
        if matches!(status.as_u16(), 400 | 401 | 403 | 429) {
            return false;
        }
        let admit = |state: u64| match (state >> 16 == second, state & 0xffff) {
            (false, _) => Some(second << 16 | 1),
            (true, logged) if logged < MAX_PER_SECOND => Some(state + 1),
            (true, _) => None,
        };
        self.second.try_update(Ordering::Relaxed, Ordering::Relaxed, admit).is_ok()
    }
}

/// Logs a warning if the request was slow.
pub(super) fn check(
    layers: &ApiLayers,
    route: Route,
    parts: &Parts,
    status: StatusCode,
    took: Duration,
    times: &StageTimes,
    trace: &TraceContext,
) {
    if took <= SLOW || !is_slow(route, took, times) || !layers.slow.admit(layers.started.elapsed().as_secs(), status) {
        return;
    }
    let (now, target) = (Instant::now(), Masked(&parts.uri).to_string());
    let replicated = now.checked_sub(times.apply + times.apply_wait).unwrap_or(now);
    let since = replicated.checked_sub(times.replicate).unwrap_or(replicated);
    let wal = if times.replicate.is_zero() {
        WalShare::default()
    } else {
        layers.api.wal_share(since, now)
    };
    let ms = |duration: Duration| duration.as_millis() as u64;
    tracing::warn!(
        trace_id = %trace.trace,
        method = %truncated(parts.method.as_str()),
        target = %truncated(&target),
        status = status.as_u16(),
        took_ms = ms(took),
        receive_ms = ms(times.receive),
        barrier_ms = ms(times.barrier),
        queue_ms = ms(times.queue),
        replicate_ms = ms(times.replicate),
        wal_write_ms = ms(wal.write),
        wal_sync_ms = ms(wal.sync),
        apply_wait_ms = ms(times.apply_wait),
        apply_ms = ms(times.apply),
        "slow request"
    );
}

/// Returns whether the server caused the delay.
fn is_slow(route: Route, took: Duration, times: &StageTimes) -> bool {
    let is_stream = matches!(route, Route::Watch | Route::Snapshot);
    !is_stream && !times.waited && took.saturating_sub(times.receive) > SLOW
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_streams_and_slow_clients_are_not_slow() {
        let long = Duration::from_secs(1);
        let none = StageTimes::default();
        assert!(is_slow(Route::Key, long, &none));
        assert!(!is_slow(Route::Watch, long, &none) && !is_slow(Route::Snapshot, long, &none));
        assert!(!is_slow(Route::Key, long, &StageTimes { waited: true, ..none }));
        let receive = Duration::from_millis(950);
        assert!(!is_slow(Route::Key, long, &StageTimes { receive, ..none }));
    }

    #[test]
    fn all_slow_requests_are_counted_and_warnings_are_limited() {
        let slow = SlowRequests::default();
        let logged = |second| (0..100).filter(|_| slow.admit(second, StatusCode::OK)).count() as u64;
        assert_eq!((logged(0), logged(0), logged(7)), (MAX_PER_SECOND, 0, MAX_PER_SECOND));
        assert!(!slow.admit(8, StatusCode::UNAUTHORIZED));
        assert_eq!(slow.total(), 301);
    }
}

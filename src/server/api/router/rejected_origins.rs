//! Logs requests that fail the host or origin check. A browser hides the response from the page, so only the log can name the remedy.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::api::http::error::Problem;

/// Each message is logged once in this time.
const WINDOW: Duration = Duration::from_secs(60);
/// Limit of lines per window, because clients choose the names. Further messages are dropped.
const MAX_LINES: usize = 20;

/// The messages of the current window, with their times.
#[derive(Debug, Default)]
pub(super) struct RejectedOrigins(Mutex<Vec<(Instant, String)>>);

impl RejectedOrigins {
    /// Logs a warning if the problem is a rejected host or origin.
    pub(super) fn note(&self, problem: &Problem) {
        let (Problem::CrossOrigin(detail) | Problem::UnknownHost(detail)) = problem else {
            return;
        };
        let mut logged = self.0.lock();
        logged.retain(|(at, _)| at.elapsed() < WINDOW);
        if logged.len() < MAX_LINES && logged.iter().all(|(_, known)| known != detail) {
            logged.push((Instant::now(), detail.clone()));
            drop(logged);
            tracing::warn!("{detail}");
        }
    }
}

//! Progress reports of steps that take minutes with a large store. A short step reports nothing.

use std::sync::OnceLock;
use std::time::{Duration, Instant};

const INTERVAL: Duration = Duration::from_secs(5);

static PRINTER: OnceLock<fn(&str)> = OnceLock::new();

/// Called between the steps of a long task, which ends with its first error.
pub type Check<'a> = &'a mut dyn FnMut() -> std::io::Result<()>;

/// Passes the reports of this process to `print` instead of the log. Commands have no log.
pub fn print_progress_with(print: fn(&str)) {
    PRINTER.get_or_init(|| print);
}

/// The progress of one step.
#[derive(Debug)]
pub struct Progress {
    step: &'static str,
    total: u64,
    reported_at: Instant,
}

impl Progress {
    /// Starts a step, such as "verifying the snapshot". `total` can be an estimate, and is 0 if it is unknown.
    pub fn new(step: &'static str, total: u64) -> Progress {
        Progress {
            step,
            total,
            reported_at: Instant::now(),
        }
    }

    /// Notes that the step has completed `done` of the total.
    pub fn reach(&mut self, done: u64) {
        match (self.report(done, Instant::now()), PRINTER.get()) {
            (Some(report), Some(print)) => print(&report),
            (Some(report), None) => tracing::info!("{report}"),
            (None, _) => {}
        }
    }

    fn report(&mut self, done: u64, now: Instant) -> Option<String> {
        if now < self.reported_at + INTERVAL {
            return None;
        }
        self.reported_at = now;
        Some(match done.saturating_mul(100).checked_div(self.total) {
            Some(percent) => format!("{}: {} %", self.step, percent.min(99)),
            None => format!("{}: in progress", self.step),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_are_spaced_and_stay_below_100_percent() {
        let mut progress = Progress::new("copying", 200);
        let start = progress.reported_at;
        let reports = [(4, 10), (5, 50), (9, 90), (10, 900)].map(|(s, done)| progress.report(done, start + Duration::from_secs(s)));
        assert_eq!(reports, [None, Some("copying: 25 %".into()), None, Some("copying: 99 %".into())]);
        let unknown = Progress::new("copying", 0).report(7, Instant::now() + INTERVAL);
        assert_eq!(unknown.as_deref(), Some("copying: in progress"));
    }
}

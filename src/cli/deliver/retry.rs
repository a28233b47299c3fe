//! The runs of a reload command, and their repetition after a failure.

use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use crate::cli::CliError;
use crate::cli::io::output::warn;
use crate::cli::io::process::Running;

const FIRST_PAUSE: Duration = Duration::from_millis(500);
const MAX_PAUSE: Duration = Duration::from_secs(30);
/// After this number of failures in a row, the cause is probably the input, and not a service that restarts.
const TRIES: u32 = 3;

/// The pause after consecutive failures, which doubles each time.
#[derive(Default)]
pub(in crate::cli) struct Retry {
    failures: u32,
    pause: Duration,
    due: Option<Instant>,
}

impl Retry {
    /// Starts the next pause. A failure during a pause extends neither it nor the next one, so new work cannot postpone the repetition.
    pub(in crate::cli) fn fail(&mut self) {
        let now = Instant::now();
        if self.due.is_none_or(|due| due <= now) {
            self.pause = (self.pause * 2).clamp(FIRST_PAUSE, MAX_PAUSE);
            self.due = Some(now + self.pause);
        }
        self.failures = self.failures.saturating_add(1);
    }

    pub(in crate::cli) fn has_failed(&self) -> bool {
        self.failures > 0
    }

    pub(in crate::cli) fn is_persistent(&self) -> bool {
        self.failures >= TRIES
    }

    /// Waits for the end of the pause. Never resolves without a failure. Cancel safe.
    pub(in crate::cli) async fn due(&self) {
        match self.due {
            Some(due) => sleep_until(due).await,
            None => std::future::pending().await,
        }
    }
}

/// Runs `work` until `stop` resolves.
pub(in crate::cli) async fn unless_stopped<T>(stop: impl Future<Output = CliError>, work: impl Future<Output = T>) -> Result<T, CliError> {
    tokio::select! {
        // Install the signal handlers before a command starts, so that a signal cannot orphan it.
        biased;
        error = stop => Err(error),
        done = work => Ok(done),
    }
}

/// Waits for a run of the command, and logs its failure, also that of its start. If `stop` resolves first, stops the command.
pub(in crate::cli) async fn succeeds(
    started: Result<Running, CliError>,
    revision: u64,
    stop: impl Future<Output = CliError>,
) -> Result<bool, CliError> {
    let Ok(mut running) = started.inspect_err(|error| warn(&error.to_string())) else {
        return Ok(false);
    };
    let ended = tokio::select! {
        ended = running.wait() => ended?,
        error = stop => {
            // Ctrl-C does not reach a child in its own process group.
            running.stop().await?;
            return Err(error);
        }
    };
    let Some(trouble) = ended.trouble() else { return Ok(true) };
    warn(&format!("the command {trouble} for revision {revision}"));
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_failure_after_the_pause_doubles_it() {
        let mut retry = Retry::default();
        for millis in [500, 1_000, 2_000, 4_000, 8_000, 16_000, 30_000, 30_000] {
            for rest in [Duration::ZERO, Duration::from_secs(3_600)] {
                retry.due = Some(Instant::now() + rest);
                retry.fail();
                assert_eq!(retry.pause, Duration::from_millis(millis));
            }
        }
    }
}

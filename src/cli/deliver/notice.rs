//! Reports a problem once for all retries.

use std::time::Duration;

use metcd_client::ClientError;
use tokio::time::sleep;

use crate::cli::CliError;
use crate::cli::io::output::warn;

/// Delay before a failed request is retried.
pub(super) const RETRY: Duration = Duration::from_secs(1);

/// The cause of the last reported problem.
#[derive(Default)]
pub(super) struct Notice(Option<String>);

impl Notice {
    pub(super) fn report(&mut self, cause: &str, message: &str) {
        if self.0.replace(cause.to_owned()).as_deref() != Some(cause) {
            warn(message);
        }
    }

    /// Reports a failed request, and waits for the next attempt.
    pub(super) async fn retry(&mut self, effect: &str, error: ClientError) {
        let cause = error.code().unwrap_or_default().to_owned();
        self.report(&cause, &format!("{effect}, retrying: {}", CliError::from(error)));
        sleep(RETRY).await;
    }

    /// Prints the message if a problem was reported.
    pub(super) fn resolve(&mut self, message: &str) {
        if self.0.take().is_some() {
            warn(message);
        }
    }
}

//! Triggers the reload of certificates and peer secrets.

use std::sync::LazyLock;
use std::time::Duration;

use tokio::sync::watch;

/// The file contents are polled, because modification times are unreliable if a directory is replaced.
const INTERVAL: Duration = Duration::from_secs(10);

/// Process-wide, like the signal that causes the requests.
static REQUESTS: LazyLock<watch::Sender<()>> = LazyLock::new(watch::Sender::default);

/// Reloads the files now.
pub fn request() {
    REQUESTS.send_replace(());
}

/// The schedule of one reload task.
pub(super) struct Schedule(watch::Receiver<()>);

impl Schedule {
    pub(crate) fn new() -> Schedule {
        Schedule(REQUESTS.subscribe())
    }

    /// Waits for the next request or the end of the interval.
    pub(crate) async fn due(&mut self) {
        let _ = tokio::time::timeout(INTERVAL, self.0.changed()).await;
    }
}

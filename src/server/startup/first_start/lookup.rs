//! Searches `backup.url` for the backup of an earlier cluster, while an empty initial member waits for its peers.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use metcd_setup::config::Config;
use parking_lot::Mutex;

use crate::backup::{self, Destination};
use crate::startup::ServerError;
use crate::startup::options::backup_destination;
use crate::startup::probe::EarlierBackup;

/// A destination that has not responded after this time no longer delays the start.
const TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// A search that ends with its first result, or when it is dropped. A later outage therefore cannot hide a backup that was found.
pub(super) struct Lookup {
    result: Arc<Mutex<EarlierBackup>>,
    begun: Instant,
}

impl Lookup {
    /// Sends no request unless the member `creates_empty` a cluster.
    pub(super) fn start(config: &Config, creates_empty: bool) -> Result<Lookup, ServerError> {
        let result = Arc::new(Mutex::new(EarlierBackup::Absent));
        if creates_empty && let Some(destination) = backup_destination(config)? {
            *result.lock() = EarlierBackup::Pending;
            let result = Arc::downgrade(&result);
            // The runtime would wait for a blocking task at the exit.
            let thread = std::thread::Builder::new().name("backup-lookup".into());
            thread.spawn(move || search(&destination, &result))?;
        }
        let begun = Instant::now();
        Ok(Lookup { result, begun })
    }

    pub(super) fn result(&self) -> EarlierBackup {
        let result = *self.result.lock();
        if result == EarlierBackup::Pending && self.begun.elapsed() >= TIMEOUT {
            return EarlierBackup::Unreachable;
        }
        result
    }
}

#[expect(clippy::disallowed_methods, reason = "this thread runs no asynchronous tasks")]
fn search(destination: &Destination, result: &Weak<Mutex<EarlierBackup>>) {
    while result.strong_count() > 0 {
        let found = match backup::has_history(destination) {
            Ok(true) => EarlierBackup::Found,
            Ok(false) => EarlierBackup::Absent,
            Err(_) => EarlierBackup::Unreachable,
        };
        if let Some(result) = result.upgrade() {
            *result.lock() = found;
        }
        if found != EarlierBackup::Unreachable {
            return;
        }
        std::thread::sleep(RETRY_AFTER);
    }
}

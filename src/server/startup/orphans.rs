//! Collects orphans. The first process of a container becomes their parent, for example of the background commands of `docker exec`.

use rustix::process::WaitOptions;
use tokio::signal::unix::{SignalKind, signal};

/// Collects each child that exits, if this is process 1. A running member starts no process whose exit status it needs.
pub(super) async fn collect() {
    if std::process::id() != 1 {
        return;
    }
    let Ok(mut exits) = signal(SignalKind::child()) else { return };
    loop {
        // One signal can stand for several exits.
        while let Ok(Some(_)) = rustix::process::wait(WaitOptions::NOHANG) {}
        if exits.recv().await.is_none() {
            return;
        }
    }
}

//! Ends the conversion of a data directory of etcd, or starts it again if its cluster gets no majority.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use metcd_setup::datadir::etcd;
use metcd_setup::datadir::origin::Source;
use tokio::time::{Instant, sleep};

use super::cluster_check::Signals;
use crate::raft_loop::NodeShared;

const INTERVAL: Duration = Duration::from_millis(50);
/// Election timeouts after which the peers are assumed to have stopped, or to have joined another member.
const ELECTION_TIMEOUTS: u32 = 8;
const MIN_PATIENCE: Duration = Duration::from_secs(3);

/// Whether this member has neither voted nor stored an entry, so that its cluster does not depend on it. The first snapshot has index 1
/// and term 1, and a pre-vote keeps the term.
pub(crate) fn is_unused(shared: &NodeShared) -> bool {
    let view = shared.view();
    view.term <= 1 && view.last_index <= 1
}

/// Runs until the cluster has committed an entry, or until it requests a new start.
pub(crate) async fn follow(data_dir: PathBuf, election_timeout: Duration, shared: Arc<NodeShared>, signals: Arc<Signals>) {
    let deadline = Instant::now() + MIN_PATIENCE.max(ELECTION_TIMEOUTS * election_timeout);
    let mut has_warned = false;
    while shared.applied_index() <= 1 {
        if Instant::now() > deadline && is_unused(&shared) {
            tracing::warn!("the conversion of etcd's data has got no majority; starting again");
            return signals.start_again.notify_one();
        }
        // A member that has voted must not start again, because it could then vote twice in one term.
        if Instant::now() > deadline && shared.applied_index() == 0 && !shared.is_led() && !has_warned {
            let member = Source::read(&data_dir).map_or_else(|| "the converting member".to_owned(), |source| source.member);
            tracing::warn!(
                "{member} has not finished sending the converted data: start that member again. If it is permanently lost, stop the \
                 remaining members, run `metcd etcd revert` for each of them, and start them again"
            );
            has_warned = true;
        }
        sleep(INTERVAL).await;
    }
    match tokio::task::spawn_blocking(move || etcd::keep_files_of_etcd(&data_dir)).await {
        Ok(Ok(kept)) => tracing::info!(
            kept = %kept.unwrap_or_default().display(),
            "the conversion is complete; the files of etcd are outdated and can be deleted. `metcd etcd revert` returns to etcd"
        ),
        Ok(Err(error)) => tracing::warn!(%error, "cannot move the files of etcd; the next start tries again"),
        // The process is exiting.
        Err(_) => {}
    }
}

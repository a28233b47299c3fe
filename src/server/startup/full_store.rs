//! Logs that the store is nearly full or full, with its largest prefixes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use metcd_client::v1::usage::Usage;
use metcd_setup::config::advice::ETCDS_COMPACTION;

use crate::api::{usage_query, usage_response};
use crate::raft_loop::NodeShared;

const INTERVAL: Duration = Duration::from_secs(1);
/// Minimum time between two equal warnings. Compaction can take a store across a threshold each second.
const REPEAT_AFTER: Duration = Duration::from_secs(300);
/// The warning omits the prefixes if their scan takes longer.
const SCAN_WITHIN: Duration = Duration::from_secs(10);

/// Reports the state of the store relative to `limits.max_store_bytes` and the memory. A warning is repeated while it applies.
pub(super) async fn watch(shared: Arc<NodeShared>) {
    let mut ticker = tokio::time::interval(INTERVAL);
    let (mut logged_full, mut logged_nearly_full) = (None::<Instant>, None::<Instant>);
    let mut reports_recovery = false;
    loop {
        ticker.tick().await;
        // The replay of the log passes through earlier sizes.
        if shared.serving().is_err() {
            continue;
        }
        let bytes = shared.reader.logical_bytes();
        let full = shared.resources.full_store(bytes);
        if full.is_none() && std::mem::take(&mut reports_recovery) {
            tracing::info!(bytes, "store is below its limit again, writes resume");
        }
        let (logged, event, detail) = match (&full, shared.resources.warning(bytes)) {
            (Some(reason), _) => (&mut logged_full, "store is full, writes fail with 507: ", reason.to_string()),
            (None, Some(warning)) => (&mut logged_nearly_full, "", warning),
            (None, None) => continue,
        };
        if logged.is_none_or(|at| at.elapsed() >= REPEAT_AFTER) {
            *logged = Some(Instant::now());
            reports_recovery |= full.is_some();
            let largest = largest(&shared).await;
            tracing::warn!(
                largest = largest.as_deref().map(tracing::field::display),
                "{event}{detail}{ETCDS_COMPACTION}"
            );
        }
    }
}

async fn largest(shared: &Arc<NodeShared>) -> Option<String> {
    let (shared, deadline) = (shared.clone(), Instant::now() + SCAN_WITHIN);
    let scan = move || {
        let mut proceed = || shared.life.is_running() && Instant::now() < deadline;
        shared.reader.usage(&usage_query(Usage::overview()), &mut proceed)
    };
    let usage = tokio::task::spawn_blocking(scan).await.ok()?.ok()??;
    Some(usage_response(usage).largest())
}

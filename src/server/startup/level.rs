//! Advertises the feature level of this member and persists the level of the cluster.

use std::sync::Arc;
use std::time::Duration;

use metcd_core::state::command::FEATURE_LEVEL;
use metcd_core::state::level;
use metcd_setup::config::{ClusterConfig, Config};
use metcd_setup::datadir::DataDir;

use crate::raft_loop::NodeShared;

/// Until the level is persisted, an older release detects it only later in its startup.
const INTERVAL: Duration = Duration::from_secs(1);

/// Returns the feature level of this build, limited by `cluster.feature_level`.
pub(crate) fn advertised(config: &ClusterConfig) -> u32 {
    config.feature_level.map_or(FEATURE_LEVEL, |limit| limit.min(FEATURE_LEVEL))
}

/// Records the cluster's feature level in the data directory, so that an older release rejects the directory before opening it.
pub(crate) async fn follow(config: Arc<Config>, shared: Arc<NodeShared>) {
    let advertised = advertised(&config.cluster);
    let mut ticker = tokio::time::interval(INTERVAL);
    let mut noted = level::FIRST;
    loop {
        ticker.tick().await;
        let reached = shared.reader.feature_level();
        if reached <= noted {
            continue;
        }
        tracing::info!(
            level = reached,
            "cluster feature level is active; the data directory requires a release that supports it"
        );
        if advertised < reached {
            tracing::warn!(
                advertised,
                level = reached,
                "cluster.feature_level is below the level of the cluster and has no effect"
            );
        }
        let path = config.node.data_dir.clone();
        let written = tokio::task::spawn_blocking(move || DataDir::note_feature_level(&path, reached)).await;
        match written {
            Ok(Ok(())) => noted = reached,
            Ok(Err(error)) => tracing::warn!(%error, "cannot record the feature level in the data directory; retrying"),
            // The process is exiting.
            Err(_) => return,
        }
    }
}

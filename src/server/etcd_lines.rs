//! The log lines of etcd that entry scripts wait for, with `etcd.drop_in`.
//!
//! Bitnami's script starts a member beside a healthy cluster and waits for one of these lines without a time limit. After any line except
//! that of [`connected`], it deletes the data directory and adds the member again. These lines therefore require proof that the directory
//! cannot serve in that cluster.

use crate::api::{Api, Caller};
use crate::config::Config;
use crate::datadir::DataDirError;
use crate::replica::Verdict;

/// Logs the peers of a member that has become ready. An earlier line could precede the notice of its removal.
pub(super) fn connected(config: &Config, api: &Api) {
    let peers = api.metrics(&Caller::Local).map(|metrics| metrics.peers).unwrap_or_default();
    for peer in peers.iter().filter(|_| config.etcd.drop_in) {
        if peer.received_bytes > 0 || peer.control.posts > peer.control.failures {
            let id = format!("{:x}", peer.peer);
            tracing::info!("remote-peer-id" = id, "established TCP streaming connection with remote peer");
        }
    }
}

/// Logs why the peers no longer accept this member.
pub(super) fn stopped(config: &Config, verdict: Verdict) {
    match verdict {
        Verdict::Removed if config.etcd.drop_in => tracing::error!("the member has been permanently removed from the cluster"),
        Verdict::Outdated if config.etcd.drop_in => {
            tracing::error!("ignored streaming request; ID mismatch: the data directory lacks data that this member has acknowledged");
        }
        Verdict::Removed | Verdict::Outdated | Verdict::Startable => {}
    }
}

/// Like [`stopped`], for a data directory that has recorded the verdict.
pub(super) fn not_opened(config: &Config, error: &DataDirError) {
    if matches!(error, DataDirError::Departed { .. }) {
        stopped(config, Verdict::Removed);
    } else if matches!(error, DataDirError::Outdated { .. }) {
        stopped(config, Verdict::Outdated);
    }
}

/// Logs that the peers at `urls` belong to another cluster.
pub(super) fn other_cluster(config: &Config, urls: &str) {
    if config.etcd.drop_in {
        tracing::warn!(urls, error = "cluster ID mismatch", "peers belong to another cluster");
    }
}

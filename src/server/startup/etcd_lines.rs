//! The log lines of etcd that entry scripts wait for, with `etcd.drop_in`.
//!
//! Bitnami's script starts a member beside a healthy cluster and waits for one of these lines without a time limit. After a line of
//! [`stopped`] or [`other_cluster`], it deletes the data directory and adds the member again. These lines therefore require proof that the directory
//! cannot serve in that cluster.

use metcd_core::replica::Verdict;
use metcd_setup::config::{Config, given_directory};
use metcd_setup::datadir::DataDirError;

use crate::api::{Api, Caller};

/// Logs the main settings under the names of etcd's flags.
pub(super) fn settings(config: &Config) {
    if config.etcd.drop_in {
        tracing::info!(
            name = config.node.name,
            "data-dir" = %given_directory(&config.node.data_dir).display(),
            "quota-backend-bytes" = config.limits.max_store_bytes,
            "max-request-bytes" = config.etcd.max_request_bytes,
            "snapshot-catchup-entries" = super::memory::raft_settings(config).keep_entries,
            "starting an etcd server"
        );
    }
}

/// Logs the client listeners of a member that has become ready.
pub(super) fn serving(config: &Config) {
    let ports = config.client_listeners().map(|url| (url.address.to_string(), url.is_secure));
    let sockets = config.listen.sockets.iter().map(|url| (url.path.clone(), url.is_secure));
    for (address, is_secure) in ports.chain(sockets).filter(|_| config.etcd.drop_in) {
        tracing::info!(
            address,
            "serving client traffic {}",
            if is_secure { "securely" } else { "insecurely" }
        );
    }
}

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

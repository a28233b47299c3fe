//! Translates the configuration into the options of the parts of a member.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use metcd_core::consensus;
use metcd_core::replica::{self, AdvertisedInfo};
use metcd_core::resources::history;
use metcd_core::sender::TransportLimits;
use metcd_setup::config::Config;
use metcd_setup::datadir::DataDir;

use super::{ServerError, level};
use crate::backup;
use crate::listener::ServeLimits;
use crate::transport::Identity;

/// Maximum time for which a removed member still receives messages or votes in the old configuration.
const LINGER: Duration = Duration::from_secs(10);

/// Time for which a snapshot is kept for further requests of followers.
const OFFER_TICKS: u64 = 600;

/// Limit of unapplied entries in memory. The replay at startup has its own limits.
const MAX_UNAPPLIED_BYTES: usize = 128 << 20;

/// Returns the destination of the continuous backup, if one is configured. A witness has no keys and never uploads.
pub(super) fn backup_destination(config: &Config) -> Result<Option<backup::Destination>, ServerError> {
    if config.node.witness {
        return Ok(None);
    }
    let settings = &config.backup;
    let destination = settings
        .url
        .as_ref()
        .map(|url| backup::Destination::new(url, settings.key_file.as_deref(), settings.max_bandwidth));
    destination.transpose().map_err(|error| ServerError::Config(error.to_string()))
}

pub(super) fn protocol_options(config: &Config, identity: &Identity) -> consensus::Options {
    consensus::Options {
        id: identity.member,
        boot: identity.boot,
        heartbeat_ticks: config.raft.heartbeat_ticks,
        election_ticks: config.raft.election_ticks,
        max_inflight: config.raft.max_inflight,
        max_message_bytes: config.raft.max_message_bytes,
        max_unapplied_bytes: MAX_UNAPPLIED_BYTES,
        batch_delay_ms: config.raft.batch_delay.as_millis() as u64,
        linger_ticks: (LINGER.as_millis() / config.raft.tick.as_millis().max(1)) as u64,
        seed: identity.incarnation ^ identity.boot,
        witness: config.node.witness,
    }
}

pub(super) fn election_timeout(config: &Config) -> Duration {
    config.raft.tick * config.raft.election_ticks as u32
}

pub(super) fn transport_limits(config: &Config) -> TransportLimits {
    TransportLimits {
        connect_timeout: election_timeout(config).max(TransportLimits::default().connect_timeout),
        control_timeout: election_timeout(config),
        append_timeout: 2 * election_timeout(config),
        ..TransportLimits::default()
    }
}

pub(super) fn serve_limits(config: &Config, member: Arc<AtomicU64>) -> ServeLimits {
    ServeLimits {
        member,
        max_connections: config.limits.max_connections,
        header_timeout: config.limits.header_timeout,
        expose_remote_addr: config.log.access_log,
        ..ServeLimits::default()
    }
}

/// Returns the name and URLs that this member publishes.
pub(super) fn advertised_info(config: &Config, name: &str) -> AdvertisedInfo {
    AdvertisedInfo {
        name: name.to_owned(),
        client_url: config.advertise.client_url.clone(),
        peer_url: Some(config.advertise.peer_url.clone()),
    }
}

pub(super) fn replica_options(
    config: &Config,
    identity: &Identity,
    name: &str,
    data_dir: &DataDir,
    store_survives_crashes: bool,
) -> replica::Options {
    let limits = super::memory::raft_settings(config);
    replica::Options {
        id: identity.member,
        boot: identity.boot,
        incarnation: identity.incarnation,
        feature_level: level::advertised(&config.cluster),
        tick_ms: config.raft.tick.as_millis() as u64,
        heartbeat_ticks: config.raft.heartbeat_ticks,
        election_ticks: config.raft.election_ticks as u64,
        snapshot_entries: limits.snapshot_entries,
        keep_entries: limits.keep_entries,
        offer_ticks: OFFER_TICKS,
        store_survives_crashes,
        applies_unsynced: config.store.backend == metcd_storage::store::StoreBackend::Memory,
        retain_history_ms: config.history.retain.unwrap_or(history::MIN_AGE).as_millis() as u64,
        retain_small_history_ms: config.history.retain.unwrap_or(history::MAX_AGE).as_millis() as u64,
        retain_revisions: config.history.retain_revisions,
        compaction_interval_ms: config
            .as_etcd
            .as_ref()
            .map_or(0, |etcd| etcd.compaction_interval.as_millis() as u64),
        retain_idempotency_ms: config.idempotency.retain.as_millis() as u64,
        own: advertised_info(config, name),
        advertised: metcd_setup::datadir::advertised::read(data_dir.path()),
    }
}

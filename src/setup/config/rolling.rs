//! The effect of each key while members have different values. A new key fails the test until it is classified here.
//!
//! No difference may stop replication or change the result of apply. A limit must therefore be checked before the proposal or travel in the
//! command. It must not apply to the messages of a peer. `tests/cluster/settings.rs` runs members with opposite extremes.

use super::keys::KEYS;

/// Keys that affect only the member itself and the requests that it receives from clients.
const LOCAL: &str = "
    node.name node.data_dir store.backend
    listen.client listen.extra_client_urls listen.extra_peers listen.metrics_urls listen.insecure advertise.client_url
    listen.sockets listen.sockets_only etcd.drop_in etcd.host_whitelist log.outputs log.keep_age log.compress
    cluster.members cluster.join cluster.join_ca cluster.join_token_file cluster.join_cert cluster.join_key cluster.join_peers
    cluster.future_peers
    raft.max_inflight raft.max_message_bytes raft.batch_delay raft.proposal_queue raft.snapshot_entries raft.keep_entries wal.sync
    limits.max_stream limits.min_free_disk limits.max_connections limits.max_watchers limits.request_timeout limits.max_timeout
    limits.header_timeout limits.idle_timeout backup.buffer_bytes auth.root_token_file
    http.allowed_origins http.allowed_hosts http.ui etcd.progress_interval server.drain
    tls.client.cert tls.client.key tls.client.ca tls.client.crl tls.client.require_cert tls.client.cert_auth tls.client.allowed_names
    tls.client.min_version tls.client.cipher_suites tls.client.plain
    log.level log.format log.directory log.rotation log.keep_files log.access_log log.audit_keys";
/// Keys of which the value on the member that receives a write decides for the cluster.
const RECEIVER: &str = "
    limits.max_value_bytes limits.max_txn_ops limits.max_txn_range_ops limits.max_request_bytes limits.max_range_delete
    limits.max_store_bytes limits.max_leases_per_user etcd.max_request_bytes idempotency.max_entries auth.min_password auth.store_bcrypt
    cluster.replace_lost_members";
/// Keys of which the value on the leader decides for the cluster.
const LEADER: &str = "
    history.retain history.retain_revisions idempotency.retain backup.url backup.key_file backup.max_lag backup.full_interval
    backup.keep_hourly backup.keep_daily backup.keep_weekly backup.max_bandwidth";
/// Keys that must be compatible between members, and that are changed with a procedure.
const ORDERED: &str = "
    raft.tick raft.heartbeat_ticks raft.election_ticks listen.peer advertise.peer_url cluster.feature_level
    tls.peer.secret_file tls.peer.cert tls.peer.key tls.peer.ca tls.peer.crl tls.peer.allowed_names tls.peer.present tls.peer.plain";
/// Keys that a data directory records. A member with another value does not start.
const FIXED: &str = "node.id node.witness cluster.name wal.engine";

#[test]
fn every_key_has_one_effect_in_a_rolling_change() {
    let classified: Vec<&str> = [LOCAL, RECEIVER, LEADER, ORDERED, FIXED]
        .into_iter()
        .flat_map(str::split_whitespace)
        .collect();
    for key in KEYS {
        let count = classified.iter().filter(|path| **path == key.path).count();
        assert_eq!(
            count,
            1,
            "decide what happens while members differ in {}, and list it once in {}",
            key.path,
            file!()
        );
    }
    assert_eq!(classified.len(), KEYS.len(), "a listed key does not exist");
}

#[test]
fn manual_lists_every_key_that_affects_other_members() {
    let (_, section) = include_str!("../../../docs/configuration.md")
        .split_once("## Rolling changes")
        .expect("the section");
    let section = section.split("\n## ").next().unwrap_or_default();
    for path in [RECEIVER, LEADER, ORDERED, FIXED].into_iter().flat_map(str::split_whitespace) {
        let (table, _) = super::names::split(path);
        assert!(
            section.contains(&format!("`{path}`")) || section.contains(&format!("`[{table}]`")),
            "{path}"
        );
    }
}

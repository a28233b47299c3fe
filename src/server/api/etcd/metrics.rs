//! Metrics with the names, labels and units that etcd's dashboards and alerts use.

use std::fmt;
use std::sync::Arc;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;

use super::call_metrics::CallMetrics;
use super::{CLUSTER_VERSION, Etcd, VERSION};
use crate::api::{MemberMetrics, PeerMetrics, Role, Status};

/// The duration above which etcd counts an apply as slow.
const SLOW_APPLY_SECONDS: f64 = 0.1;

/// One scrape.
struct Scrape {
    calls: Arc<CallMetrics>,
    status: Status,
    metrics: MemberMetrics,
}

impl Etcd {
    /// Returns a collector of the current values, for a registry without a name prefix.
    pub(crate) fn metrics(&self, status: Status, metrics: MemberMetrics) -> Box<dyn Collector> {
        Box::new(Scrape {
            calls: self.calls.clone(),
            status,
            metrics,
        })
    }
}

impl fmt::Debug for Scrape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Scrape")
    }
}

impl Collector for Scrape {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        self.encode_identity(&mut encoder)?;
        self.encode_server(&mut encoder)?;
        self.encode_peers(&mut encoder)?;
        self.calls.encode(&mut encoder)
    }
}

impl Scrape {
    fn encode_identity(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let id = format!("{:x}", self.status.node.id);
        for (name, label, value) in [
            ("etcd_server_id", "server_id", id.as_str()),
            ("etcd_server_version", "server_version", VERSION),
            ("etcd_cluster_version", "cluster_version", CLUSTER_VERSION.trim_end_matches(".0")),
        ] {
            let mut family = encoder.encode_descriptor(name, "Always 1, with the value as a label", None, MetricType::Gauge)?;
            ConstGauge::new(1_i64).encode(family.encode_family(&[(label, value)])?)?;
        }
        Ok(())
    }

    fn encode_server(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let (node, bytes, metrics) = (&self.status.node, self.status.store_bytes, &self.metrics);
        // etcd's alerts divide by the quota, so "no limit" must not be zero.
        let quota = Some(metrics.max_store_bytes).filter(|quota| *quota != 0).unwrap_or(u64::MAX);
        #[rustfmt::skip]
        let gauges = [
            ("etcd_server_has_leader", "Whether a leader is known", u64::from(node.leader.is_some())),
            ("etcd_server_is_leader", "Whether this member is the leader", u64::from(node.role == Role::Leader)),
            ("etcd_server_is_learner", "Whether this member is a learner", u64::from(node.role == Role::Learner)),
            ("etcd_debugging_mvcc_current_revision", "Current revision", self.status.revision),
            ("etcd_debugging_mvcc_compact_revision", "Revision of the last compaction", self.status.compacted_revision),
            // These four are gauges in etcd, despite their suffix.
            ("etcd_debugging_mvcc_watcher_total", "Same as metcd_watchers", self.status.watchers as u64),
            ("etcd_debugging_mvcc_watch_stream_total", "Open calls of Watch", self.calls.open("etcdserverpb.Watch/Watch")),
            ("etcd_server_proposals_committed_total", "Commit index", node.commit_index),
            ("etcd_server_proposals_applied_total", "Applied index", node.applied_index),
            ("etcd_server_proposals_pending", "Same as metcd_proposals_pending", node.proposals_pending as u64),
            ("etcd_server_quota_backend_bytes", "limits.max_store_bytes", quota),
            ("etcd_mvcc_db_total_size_in_bytes", "Same as metcd_store_bytes", bytes),
            ("etcd_mvcc_db_total_size_in_use_in_bytes", "Same as metcd_store_bytes", bytes),
        ];
        for (name, help, value) in gauges {
            let gauge = ConstGauge::new(i64::try_from(value).unwrap_or(i64::MAX));
            gauge.encode(encoder.encode_descriptor(name, help, None, MetricType::Gauge)?)?;
        }
        let slow_applies = metrics.applies.buckets.iter().filter(|(bound, _)| *bound > SLOW_APPLY_SECONDS);
        #[rustfmt::skip]
        let counters = [
            ("etcd_mvcc_put", "Puts that this member has applied", metrics.puts),
            ("etcd_mvcc_delete", "Keys that this member has deleted", metrics.deletes),
            ("etcd_mvcc_range", "Successful calls of Range on this member", self.calls.succeeded("etcdserverpb.KV/Range")),
            ("etcd_mvcc_txn", "Successful calls of Txn on this member", self.calls.succeeded("etcdserverpb.KV/Txn")),
            ("etcd_server_slow_apply", "Batches whose apply took more than 100 ms", slow_applies.map(|(_, count)| count).sum()),
            ("etcd_disk_wal_write_bytes", "Same as metcd_wal_entry_bytes_total", metrics.wal_entry_bytes),
            ("etcd_server_leader_changes_seen", "Number of times that this member learned of a leader", metrics.leaders_seen),
            ("etcd_server_proposals_failed", "Writes that found no leader or timed out", metrics.failed_proposals),
        ];
        for (name, help, value) in counters {
            ConstCounter::new(value).encode(encoder.encode_descriptor(name, help, None, MetricType::Counter)?)?;
        }
        #[rustfmt::skip]
        let histograms = [
            ("etcd_disk_wal_fsync_duration_seconds", "Same as metcd_wal_sync_duration_seconds", &metrics.wal_syncs),
            ("etcd_disk_backend_commit_duration_seconds", "Same as metcd_apply_duration_seconds", &metrics.applies),
            ("etcd_debugging_snap_save_total_duration_seconds", "Time to write a snapshot", &metrics.snapshots_written),
            ("etcd_disk_backend_snapshot_duration_seconds", "Time to send a snapshot to a peer", &metrics.snapshots_sent),
        ];
        for (name, help, view) in histograms {
            view.encode(encoder.encode_descriptor(name, help, None, MetricType::Histogram)?)?;
        }
        Ok(())
    }

    /// etcd writes member IDs in hexadecimal.
    fn encode_peers(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        /// Name, help, label and value.
        type Counter = (&'static str, &'static str, &'static str, fn(&PeerMetrics) -> u64);
        #[rustfmt::skip]
        let counters: [Counter; 3] = [
            ("etcd_network_peer_sent_bytes", "Bytes of Raft messages sent to a peer", "To", |peer| peer.control.bytes + peer.append.bytes),
            ("etcd_network_peer_received_bytes", "Bytes of Raft messages received from a peer", "From", |peer| peer.received_bytes),
            ("etcd_network_peer_sent_failures", "Failed requests to a peer", "To", |peer| peer.control.failures + peer.append.failures),
        ];
        let peers = self.metrics.peers.iter().map(|peer| (format!("{:x}", peer.peer), peer));
        for (name, help, label, value) in counters {
            let mut family = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
            for (id, peer) in peers.clone() {
                ConstCounter::new(value(peer)).encode(family.encode_family(&[(label, id)])?)?;
            }
        }
        let (own, help) = (
            format!("{:x}", self.status.node.id),
            "Whether the last request to a peer, if any, has succeeded",
        );
        let mut family = encoder.encode_descriptor("etcd_network_active_peers", help, None, MetricType::Gauge)?;
        for (id, peer) in peers.clone() {
            ConstGauge::new(i64::from(!peer.control.down)).encode(family.encode_family(&[("Local", own.clone()), ("Remote", id)])?)?;
        }
        let (name, help) = (
            "etcd_network_peer_round_trip_time_seconds",
            "Duration of control requests to a peer",
        );
        let mut family = encoder.encode_descriptor(name, help, None, MetricType::Histogram)?;
        for (id, peer) in peers {
            peer.round_trips.encode(family.encode_family(&[("To", id)])?)?;
        }
        Ok(())
    }
}

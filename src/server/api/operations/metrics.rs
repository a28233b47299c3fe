//! Current metrics of a member.

use std::sync::atomic::Ordering;

use super::context::Caller;
use super::error::FailedRequest;
use super::request::Request;
use super::{Api, KeySpan, RangeQuery, blocking};
use crate::raft_loop::HistogramView;
use crate::transport::PeerMetrics;

/// Metrics that are not part of [`super::Status`].
#[derive(Debug, Clone)]
pub(crate) struct MemberMetrics {
    /// Duration of log appends, including the sync.
    pub wal_appends: HistogramView,
    /// Duration of log syncs.
    pub wal_syncs: HistogramView,
    /// Entries appended.
    pub wal_entries: u64,
    /// Bytes appended.
    pub wal_entry_bytes: u64,
    /// Duration of applying a batch of committed entries.
    pub applies: HistogramView,
    /// Duration of writing a snapshot.
    pub snapshots_written: HistogramView,
    /// Duration of sending a snapshot to a peer.
    pub snapshots_sent: HistogramView,
    /// Duration of installing a snapshot from the leader.
    pub snapshots_installed: HistogramView,
    /// Leader changes observed, including losses of the leader.
    pub leader_changes: u64,
    /// Leader changes observed, excluding losses of the leader.
    pub leaders_seen: u64,
    /// Proposals that found no leader or timed out.
    pub failed_proposals: u64,
    /// `limits.max_store_bytes`; 0 is no limit.
    pub max_store_bytes: u64,
    /// Writes are rejected because disk space is low.
    pub is_refusing_writes: bool,
    /// Writes that the quota of a prefix rejected.
    pub quota_rejections: u64,
    /// Puts that this process has applied.
    pub puts: u64,
    /// Keys that this process has deleted.
    pub deletes: u64,
    /// Records that this process has read from the store.
    pub records_read: u64,
    /// Stored idempotency keys.
    pub idempotency_keys: usize,
    /// Client sessions.
    pub idempotency_sessions: usize,
    /// Size of the records of keys and sessions.
    pub idempotency_bytes: u64,
    /// Plaintext peer connections during a migration to or from TLS.
    pub plain_peer_connections: usize,
    /// Send queues by peer.
    pub peers: Vec<PeerMetrics>,
}

impl Api {
    /// Returns the current metrics.
    pub(crate) fn metrics(&self, caller: &Caller) -> Result<MemberMetrics, FailedRequest> {
        let node = self.0.access.authorized_node(caller, Request::Figures)?;
        let shared = node.shared();
        let (wal, metrics) = (&shared.metrics.wal, &shared.metrics);
        let (puts, deletes) = node.reader().applied_changes();
        Ok(MemberMetrics {
            puts,
            deletes,
            records_read: node.reader().records_read(),
            wal_appends: wal.appends.view(),
            wal_syncs: wal.syncs.view(),
            wal_entries: wal.entries.load(Ordering::Relaxed),
            wal_entry_bytes: wal.entry_bytes.load(Ordering::Relaxed),
            applies: metrics.applies.view(),
            snapshots_written: metrics.snapshots_written.view(),
            snapshots_sent: metrics.snapshots_sent.view(),
            snapshots_installed: metrics.snapshots_installed.view(),
            leader_changes: metrics.leader_changes.load(Ordering::Relaxed),
            leaders_seen: metrics.leaders_seen.load(Ordering::Relaxed),
            failed_proposals: self.0.access.failed_proposals(),
            max_store_bytes: shared.resources.max_store_bytes,
            is_refusing_writes: shared.resources.low_disk.read().is_some(),
            quota_rejections: shared.prefix_quotas.rejections.load(Ordering::Relaxed),
            idempotency_keys: node.reader().idempotency_len(),
            idempotency_sessions: node.reader().idempotency_sessions(),
            idempotency_bytes: node.reader().idempotency_bytes(),
            plain_peer_connections: node.plain_peer_connections(),
            peers: node.peer_queues(),
        })
    }

    /// Returns 100 if the store has filled the memory.
    pub(crate) fn store_memory_percent(&self, caller: &Caller) -> Result<u64, FailedRequest> {
        let node = self.0.access.authorized_node(caller, Request::Figures)?;
        Ok(node.shared().resources.memory.read().percent)
    }

    pub(crate) fn has_failed_read(&self, caller: &Caller) -> Result<bool, FailedRequest> {
        Ok(self.0.access.authorized_node(caller, Request::Figures)?.reader().has_failed_read())
    }

    /// Returns the number of keys in the local state. The count does not scan them.
    pub(crate) async fn count_keys(&self, caller: &Caller) -> Result<u64, FailedRequest> {
        let reader = self.0.access.authorized_node(caller, Request::Figures)?.reader().clone();
        let query = RangeQuery {
            count_only: true,
            ..RangeQuery::of(KeySpan::prefix(b""))
        };
        blocking(move || Ok(reader.range(&query)?.count)).await
    }
}

//! Metrics with the names that etcd's dashboards and alerts use.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::{StreamExt as _, stream};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;

use super::Etcd;
use super::message::{ResponseFrames, Stream};
use super::status::{CODES, Code, Status};
use crate::api::{MemberMetrics, Status as MemberStatus};

/// Completed calls by method and status code.
pub(super) struct Handled(BTreeMap<String, Counts>);

#[derive(Default)]
struct Counts {
    is_stream: bool,
    by_code: [AtomicU64; CODES.len()],
}

impl Handled {
    /// Creates counters from method names and their streaming flags.
    pub(super) fn new(calls: impl Iterator<Item = (String, bool)>) -> Handled {
        let counts = calls.map(|(name, is_stream)| {
            let by_code = Default::default();
            (name, Counts { is_stream, by_code })
        });
        Handled(counts.collect())
    }

    fn note(&self, name: &str, code: Code) {
        if let Some(counts) = self.0.get(name) {
            counts.by_code[code as usize].fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Counts a completed call. A stream is counted when it ends or its client disconnects.
    pub(super) fn count(self: &Arc<Self>, name: &str, response: Result<ResponseFrames, Status>) -> Result<ResponseFrames, Status> {
        match response {
            Ok(ResponseFrames::Many(frames)) => {
                let call = Ending {
                    handled: self.clone(),
                    name: name.to_owned(),
                    code: Code::Cancelled,
                };
                Ok(ResponseFrames::Many(counted(frames, call)))
            }
            response => {
                self.note(name, response.as_ref().err().map_or(Code::Ok, |status| status.code));
                response
            }
        }
    }
}

fn counted<T: Send + 'static>(items: Stream<T>, call: Ending) -> Stream<T> {
    let items = stream::unfold((items, call), |(mut items, mut call)| async {
        let item = items.next().await;
        match &item {
            None => call.code = Code::Ok,
            Some(Err(status)) => call.code = status.code,
            Some(Ok(_)) => {}
        }
        Some((item?, (items, call)))
    });
    items.boxed()
}

/// Counts a stream when dropped.
struct Ending {
    handled: Arc<Handled>,
    name: String,
    code: Code,
}

impl Drop for Ending {
    fn drop(&mut self) {
        self.handled.note(&self.name, self.code);
    }
}

/// One scrape.
struct Scrape {
    handled: Arc<Handled>,
    status: MemberStatus,
    metrics: MemberMetrics,
}

impl Etcd {
    /// Returns a collector of the current values, for a registry without a name prefix.
    pub fn metrics(&self, status: MemberStatus, metrics: MemberMetrics) -> Box<dyn Collector> {
        Box::new(Scrape {
            handled: self.handled.clone(),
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
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        let (status, metrics) = (&self.status, &self.metrics);
        // etcd's alerts divide by the quota, so "no limit" must not be zero.
        let quota = if metrics.max_store_bytes == 0 {
            u64::MAX
        } else {
            metrics.max_store_bytes
        };
        let gauges = [
            (
                "etcd_server_has_leader",
                "1 if a leader is known",
                u64::from(status.node.leader.is_some()),
            ),
            ("etcd_server_quota_backend_bytes", "limits.max_store_bytes", quota),
            ("etcd_mvcc_db_total_size_in_bytes", "Same as metcd_store_bytes", status.store_bytes),
            (
                "etcd_mvcc_db_total_size_in_use_in_bytes",
                "Same as metcd_store_bytes",
                status.store_bytes,
            ),
        ];
        for (name, help, value) in gauges {
            let gauge = ConstGauge::new(i64::try_from(value).unwrap_or(i64::MAX));
            gauge.encode(encoder.encode_descriptor(name, help, None, MetricType::Gauge)?)?;
        }
        let counters = [
            (
                "etcd_server_leader_changes_seen",
                "Same as metcd_raft_leader_changes_total",
                metrics.leader_changes,
            ),
            (
                "etcd_server_proposals_failed",
                "Writes that found no leader or timed out",
                metrics.failed_proposals,
            ),
        ];
        for (name, help, value) in counters {
            ConstCounter::new(value).encode(encoder.encode_descriptor(name, help, None, MetricType::Counter)?)?;
        }
        let (name, help) = ("etcd_disk_wal_fsync_duration_seconds", "Same as metcd_wal_sync_duration_seconds");
        let syncs = &metrics.wal_syncs;
        encoder
            .encode_descriptor(name, help, None, MetricType::Histogram)?
            .encode_histogram::<NoLabelSet>(syncs.sum_seconds, syncs.count, &syncs.buckets, None)?;
        self.encode_handled(&mut encoder)
    }
}

impl Scrape {
    fn encode_handled(&self, encoder: &mut DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        let help = "Completed calls of the etcd API, including the JSON gateway";
        let mut family = encoder.encode_descriptor("grpc_server_handled", help, None, MetricType::Counter)?;
        for (call, counts) in &self.handled.0 {
            let (service, method) = call.split_once('/').unwrap_or_default();
            let kind = if counts.is_stream { "stream" } else { "unary" };
            for (code, count) in CODES.iter().zip(&counts.by_code) {
                let count = count.load(Ordering::Relaxed);
                if count > 0 {
                    let labels = [
                        ("grpc_type", kind),
                        ("grpc_service", service),
                        ("grpc_method", method),
                        ("grpc_code", *code),
                    ];
                    ConstCounter::new(count).encode(family.encode_family(&labels)?)?;
                }
            }
        }
        Ok(())
    }
}

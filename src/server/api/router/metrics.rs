//! `GET /metrics`: request counters, and the state of the member and the store at the time of the scrape.
//!
//! Counting a request uses relaxed atomic additions on arrays indexed by route and status, without locks or maps.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use axum::Extension;
use http::{HeaderMap, HeaderValue, StatusCode};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _, text};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;

use super::layers::ApiLayers;
use super::process::{self, resident_bytes};
use crate::api::http::error::Reply;
use crate::api::http::extract::{NoQuery, Requester};
use crate::api::http::respond;
use crate::api::http::route::Route;
use crate::api::{BackupStatus, Histogram, MemberMetrics, PeerMetrics, PeerProgress, RequestError, Role, Status, StreamMetrics};

const PROMETHEUS: HeaderValue = HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");
const OPENMETRICS: HeaderValue = HeaderValue::from_static("application/openmetrics-text; version=1.0.0; charset=utf-8");
const ROUTES: usize = Route::ALL.len();
/// The statuses that have a counter. All other statuses are counted as 0.
const STATUSES: [u16; 25] = [
    200, 201, 202, 204, 304, 400, 401, 403, 404, 405, 408, 409, 410, 412, 413, 414, 421, 422, 429, 431, 500, 503, 504, 507, 0,
];
/// The counters of all routes.
pub(super) struct Metrics([RouteMetrics; ROUTES]);

#[derive(Default)]
struct RouteMetrics {
    by_status: [AtomicU64; STATUSES.len()],
    by_time: Histogram,
}

impl Default for Metrics {
    fn default() -> Metrics {
        Metrics(std::array::from_fn(|_| RouteMetrics::default()))
    }
}

impl Metrics {
    /// Records a response and the time until its headers were ready.
    pub(super) fn observe(&self, route: Route, status: StatusCode, took: Duration) {
        let status = STATUSES
            .iter()
            .position(|&known| known == status.as_u16())
            .unwrap_or(STATUSES.len() - 1);
        let route = &self.0[route as usize];
        route.by_status[status].fetch_add(1, Ordering::Relaxed);
        route.by_time.observe(took);
    }
}

/// `GET /metrics`
pub(super) async fn get(Extension(layers): Extension<Arc<ApiLayers>>, caller: Requester, _: NoQuery, headers: HeaderMap) -> Reply {
    let api = &layers.api;
    let caller = caller.identity();
    let mut status = api.status(caller)?;
    status.node.ready = api.is_ready_at_once().await;
    let values = Scrape {
        layers: layers.clone(),
        status,
        metrics: api.metrics(caller)?,
        store_memory_percent: api.store_memory_percent(caller)?,
        has_failed_read: api.has_failed_read(caller)?,
    };
    match scrape(values, api.count_keys(caller).await.ok()) {
        Ok(page) if wants_openmetrics(&headers) => Ok(respond::with_body(StatusCode::OK, OPENMETRICS, page)),
        Ok(page) => Ok(respond::with_body(StatusCode::OK, PROMETHEUS, plain(&page))),
        Err(cause) => {
            tracing::error!(%cause, "failed to encode metrics");
            Err(RequestError::Internal.into())
        }
    }
}

fn wants_openmetrics(headers: &HeaderMap) -> bool {
    let accepted = headers.get(http::header::ACCEPT).and_then(|accept| accept.to_str().ok());
    accepted.is_some_and(|accepted| accepted.contains("application/openmetrics-text"))
}

/// Encodes all metrics in the OpenMetrics format.
fn scrape(values: Scrape, keys: Option<u64>) -> Result<String, fmt::Error> {
    let layers = &values.layers;
    let mut named_otherwise = Registry::default();
    named_otherwise.register_collector(layers.etcd.metrics(values.status.clone(), values.metrics.clone()));
    process::register(&mut named_otherwise);
    if let Some(keys) = keys {
        named_otherwise.register("etcd_debugging_mvcc_keys_total", "Number of keys", ConstGauge::new(signed(keys)));
    }
    let probes = &layers.metrics.0[Route::Health as usize].by_status;
    // etcd's names lack the suffix of a counter.
    for (name, help, status) in [
        ("etcd_server_health_success", "Number of successful requests to /health", 200),
        ("etcd_server_health_failures", "Number of failed requests to /health", 503),
    ] {
        let counts = STATUSES.iter().zip(probes).filter(|(known, _)| **known == status);
        let count = counts.map(|(_, count)| count.load(Ordering::Relaxed)).sum();
        named_otherwise.register(name, help, ConstGauge::new(signed(count)));
    }
    let mut registry = Registry::with_prefix("metcd");
    registry.register_collector(Box::new(values));
    let mut page = String::with_capacity(16 << 10);
    text::encode_registry(&mut page, &named_otherwise)?;
    text::encode(&mut page, &registry)?;
    Ok(page)
}

/// Converts OpenMetrics to the Prometheus text format: adds `_total` to the `# HELP` and `# TYPE` lines of counters and removes `# EOF`.
fn plain(page: &str) -> String {
    let is_counter = |name: &str| page.contains(&format!("# TYPE {name} counter\n"));
    let mut text = String::with_capacity(page.len() + 256);
    for line in page.lines().filter(|line| *line != "# EOF") {
        let described = line.strip_prefix("# HELP ").or_else(|| line.strip_prefix("# TYPE "));
        let name = described.and_then(|rest| rest.split(' ').next());
        match name.filter(|name| is_counter(name)) {
            Some(name) => text.push_str(&line.replacen(name, &format!("{name}_total"), 1)),
            None => text.push_str(line),
        }
        text.push('\n');
    }
    text
}

struct Scrape {
    layers: Arc<ApiLayers>,
    status: Status,
    metrics: MemberMetrics,
    store_memory_percent: u64,
    has_failed_read: bool,
}

impl fmt::Debug for Scrape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Scrape")
    }
}

impl Collector for Scrape {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        let Scrape {
            layers, status, metrics, ..
        } = self;
        encode_build(layers, &mut encoder)?;
        encode_requests(&layers.metrics, &mut encoder)?;
        encode_durations(&layers.metrics, &mut encoder)?;
        encode_rejections(layers, &mut encoder)?;
        encode_node(metrics, &mut encoder)?;
        encode_peers(status, &mut encoder)?;
        encode_impairments(status, &mut encoder)?;
        encode_queues(&metrics.peers, &mut encoder)?;
        if let Some(seconds) = layers.connections.view().certificate_seconds {
            let help = "Seconds until the certificate of the client listener expires, negative after expiry";
            ConstGauge::new(seconds).encode(encoder.encode_descriptor("tls_expiry_seconds", help, None, MetricType::Gauge)?)?;
        }
        if let Some(age) = status.data_age {
            let help = "Upper bound of the age of the local state, absent until the member has caught up";
            ConstGauge::new(age.as_secs_f64()).encode(encoder.encode_descriptor("data_age_seconds", help, None, MetricType::Gauge)?)?;
        }
        for (name, help, value) in self.gauges() {
            ConstGauge::new(signed(value)).encode(encoder.encode_descriptor(name, help, None, MetricType::Gauge)?)?;
        }
        for (name, help, value) in self.counters().into_iter().chain(status.backup.iter().flat_map(backup_counters)) {
            ConstCounter::new(value).encode(encoder.encode_descriptor(name, help, None, MetricType::Counter)?)?;
        }
        Ok(())
    }
}

fn signed(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

fn encode_build(layers: &ApiLayers, encoder: &mut DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
    let help = "Always 1, with the version and the storage engines as labels";
    let labels = [
        ("version", env!("CARGO_PKG_VERSION")),
        ("wal", layers.config.wal.engine.name()),
        ("store", layers.config.store.backend.name()),
    ];
    let mut family = encoder.encode_descriptor("build_info", help, None, MetricType::Gauge)?;
    ConstGauge::new(1i64).encode(family.encode_family(&labels)?)
}

fn encode_requests(metrics: &Metrics, encoder: &mut DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
    let mut family = encoder.encode_descriptor(
        "http_requests",
        "Number of HTTP requests, by route and status",
        None,
        MetricType::Counter,
    )?;
    for route in Route::ALL {
        for (status, count) in STATUSES.iter().zip(&metrics.0[route as usize].by_status) {
            let count = count.load(Ordering::Relaxed);
            if count > 0 {
                let labels = [("route", route.template().to_owned()), ("status", status.to_string())];
                ConstCounter::new(count).encode(family.encode_family(&labels)?)?;
            }
        }
    }
    Ok(())
}

fn encode_durations(metrics: &Metrics, encoder: &mut DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
    let help = "Latency from the request headers to the response headers";
    let mut family = encoder.encode_descriptor("http_request_duration_seconds", help, None, MetricType::Histogram)?;
    for route in Route::ALL {
        let counted = metrics.0[route as usize].by_time.view();
        if counted.count > 0 {
            counted.encode(family.encode_family(&[("route", route.template())])?)?;
        }
    }
    Ok(())
}

/// Encodes the latency histograms of the log, apply and snapshots.
fn encode_node(metrics: &MemberMetrics, encoder: &mut DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
    for (name, help, histogram) in [
        (
            "wal_append_duration_seconds",
            "Latency of appends to the write-ahead log, including the sync",
            &metrics.wal_appends,
        ),
        (
            "wal_sync_duration_seconds",
            "Latency of syncs of the write-ahead log (includes a write that waits for the disk)",
            &metrics.wal_syncs,
        ),
        (
            "apply_duration_seconds",
            "Time to apply a batch of committed entries to the store",
            &metrics.applies,
        ),
    ] {
        histogram.encode(encoder.encode_descriptor(name, help, None, MetricType::Histogram)?)?;
    }
    let help = "Time to write, send or install a snapshot";
    let mut family = encoder.encode_descriptor("snapshot_duration_seconds", help, None, MetricType::Histogram)?;
    for (kind, histogram) in [
        ("write", &metrics.snapshots_written),
        ("send", &metrics.snapshots_sent),
        ("install", &metrics.snapshots_installed),
    ] {
        histogram.encode(family.encode_family(&[("kind", kind)])?)?;
    }
    Ok(())
}

fn encode_rejections(layers: &ApiLayers, encoder: &mut DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
    let help = "Number of requests that an exhausted limit rejected";
    let mut family = encoder.encode_descriptor("limit_rejections", help, None, MetricType::Counter)?;
    for (limit, total) in layers.api.limit_rejections() {
        ConstCounter::new(total).encode(family.encode_family(&[("limit", limit.name())])?)?;
    }
    Ok(())
}

fn encode_impairments(status: &Status, encoder: &mut DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
    let help = "Duration for which a resource of a member has been slow or stalled, absent for a healthy member";
    let mut family = encoder.encode_descriptor("impaired_seconds", help, None, MetricType::Gauge)?;
    for impairment in &status.node.impairments {
        let labels = [
            ("id", impairment.member.to_string()),
            ("resource", impairment.resource.name().to_owned()),
        ];
        ConstGauge::new(signed(impairment.seconds)).encode(family.encode_family(&labels)?)?;
    }
    Ok(())
}

/// Encodes the replication progress of each peer, which only the leader knows.
fn encode_peers(status: &Status, encoder: &mut DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
    type Metric<'a> = (&'static str, &'static str, &'a dyn Fn(&PeerProgress) -> u64);
    let status = &status.node;
    let progress = status.peers.iter().filter(|peer| peer.id != status.id);
    let of_peers: [Metric<'_>; 3] = [
        (
            "peer_match_index",
            "Highest log index replicated to a peer (leader only)",
            &|peer| peer.match_index,
        ),
        (
            "peer_lag_entries",
            "Number of log entries missing on a peer (leader only)",
            // A witness on standby needs no entries.
            &|peer| {
                if peer.witness {
                    0
                } else {
                    status.last_index.saturating_sub(peer.match_index)
                }
            },
        ),
        (
            "peer_active",
            "Whether a peer responded within the election timeout (leader only)",
            &|peer| u64::from(peer.active),
        ),
    ];
    for (name, help, value) in of_peers {
        let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
        for peer in progress.clone() {
            ConstGauge::new(signed(value(peer))).encode(family.encode_family(&[("id", peer.id.to_string())])?)?;
        }
    }
    Ok(())
}

fn encode_queues(queues: &[PeerMetrics], encoder: &mut DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
    /// Name, help, whether it is a counter, and its value.
    type Metric = (&'static str, &'static str, bool, fn(&StreamMetrics) -> u64);
    let metrics: [Metric; 4] = [
        ("peer_queue_messages", "Number of messages queued for a peer", false, |stream| {
            stream.queued as u64
        }),
        ("peer_sent_bytes", "Bytes of messages sent to a peer", true, |stream| stream.bytes),
        (
            "peer_dropped_messages",
            "Number of messages dropped because the peer was unreachable or its queue was full",
            true,
            |stream| stream.dropped,
        ),
        ("peer_send_failures", "Number of failed requests to a peer", true, |stream| {
            stream.failures
        }),
    ];
    for (name, help, is_counter, value) in metrics {
        let kind = if is_counter { MetricType::Counter } else { MetricType::Gauge };
        let mut family = encoder.encode_descriptor(name, help, None, kind)?;
        for queue in queues {
            for (lane, metrics) in [("control", &queue.control), ("append", &queue.append)] {
                let labels = [("id", queue.peer.to_string()), ("lane", lane.to_owned())];
                let encoder = family.encode_family(&labels)?;
                if is_counter {
                    ConstCounter::new(value(metrics)).encode(encoder)?;
                } else {
                    ConstGauge::new(signed(value(metrics))).encode(encoder)?;
                }
            }
        }
    }
    Ok(())
}

type Row = (&'static str, &'static str, u64);

impl Scrape {
    fn gauges(&self) -> Vec<Row> {
        let mut rows = self.raft_gauges();
        rows.extend(self.store_gauges());
        rows.extend(self.status.backup.iter().flat_map(backup_gauges));
        rows.extend([
            (
                "connections",
                "Number of open client connections",
                self.layers.connections.view().open as u64,
            ),
            (
                "connections_plain",
                "Number of open plaintext client connections while tls.client is set",
                self.layers.connections.view().plain as u64,
            ),
            (
                "peer_plain_connections",
                "Number of open plaintext peer connections while tls.peer is set",
                self.metrics.plain_peer_connections as u64,
            ),
            ("watchers", "Number of open watches and long polls", self.status.watchers as u64),
            ("process_resident_bytes", "Resident memory of the process", resident_bytes()),
            ("uptime_seconds", "Seconds since the member started", self.status.uptime.as_secs()),
        ]);
        rows
    }

    fn raft_gauges(&self) -> Vec<Row> {
        let status = &self.status.node;
        vec![
            ("raft_term", "Current term", status.term),
            ("raft_leader", "ID of the current leader, 0 if unknown", status.leader.unwrap_or(0)),
            (
                "raft_is_leader",
                "Whether this member is the leader",
                u64::from(status.role == Role::Leader),
            ),
            ("raft_commit_index", "Commit index", status.commit_index),
            ("raft_applied_index", "Applied index", status.applied_index),
            ("raft_last_index", "Last index in the Raft log", status.last_index),
            (
                "proposals_pending",
                "Number of pending proposals on this member",
                status.proposals_pending as u64,
            ),
            ("ready", "Whether /readyz succeeds", u64::from(status.ready)),
            (
                "quarantined",
                "Whether the member is quarantined and rejects requests",
                u64::from(status.quarantined.is_some()),
            ),
            (
                "cluster_conflict",
                "Whether the member reports a conflict with another cluster or with its configuration",
                u64::from(status.cluster_conflict.is_some()),
            ),
            ("wal_bytes", "Bytes of the write-ahead log on disk", status.wal_bytes),
        ]
    }

    fn store_gauges(&self) -> Vec<Row> {
        let (status, metrics) = (&self.status, &self.metrics);
        vec![
            ("store_bytes", "Logical bytes of keys, values and history", status.store_bytes),
            (
                "store_limit_bytes",
                "Store quota (limits.max_store_bytes) at which writes fail with 507, 0 if unlimited",
                metrics.max_store_bytes,
            ),
            (
                "store_memory_percent",
                "Use of the memory that the store can get, 100 if it is full, 0 if the store is small or on disk",
                self.store_memory_percent,
            ),
            (
                "store_read_failed",
                "Whether the store has reported corruption or an I/O error",
                u64::from(self.has_failed_read),
            ),
            (
                "disk_full",
                "Whether writes fail with 507 because free disk space is below limits.min_free_disk",
                u64::from(metrics.is_refusing_writes),
            ),
            (
                "disk_too_small",
                "Whether the disk is too small for a snapshot of the keys, so that the Raft log will fill it",
                u64::from(self.layers.api.is_disk_too_small()),
            ),
            ("store_revision", "Current revision", status.revision),
            (
                "store_compacted_revision",
                "Revision of the last compaction",
                status.compacted_revision,
            ),
            ("leases", "Number of active leases", status.leases as u64),
            (
                "idempotency_entries",
                "Number of stored idempotency keys",
                metrics.idempotency_keys as u64,
            ),
            (
                "idempotency_sessions",
                "Number of client sessions",
                metrics.idempotency_sessions as u64,
            ),
            (
                "idempotency_bytes",
                "Size of the records of idempotency keys and client sessions",
                metrics.idempotency_bytes,
            ),
            (
                "idempotency_limit_entries",
                "Limit of stored idempotency keys (idempotency.max_entries) at which new keys fail with 429",
                self.layers.config.idempotency.max_entries,
            ),
        ]
    }

    fn counters(&self) -> Vec<Row> {
        let (layers, metrics) = (&self.layers, &self.metrics);
        let connections = layers.connections.view();
        vec![
            (
                "http_slow_requests",
                "Number of requests slower than 100 ms, excluding long polls and streams",
                layers.slow.total(),
            ),
            (
                "anonymous_requests",
                "Number of anonymous requests served while authentication is enabled",
                layers.anonymous.load(Ordering::Relaxed),
            ),
            (
                "raft_leader_changes",
                "Number of leader changes seen, including the loss of the leader",
                metrics.leader_changes,
            ),
            (
                "quota_rejections",
                "Number of writes that the quota of a prefix rejected",
                metrics.quota_rejections,
            ),
            (
                "store_records_read",
                "Number of records that requests, apply and background work have read from the store",
                metrics.records_read,
            ),
            ("wal_syncs", "Number of syncs of the write-ahead log", self.status.node.wal_syncs),
            (
                "wal_entries",
                "Number of entries appended to the write-ahead log",
                metrics.wal_entries,
            ),
            (
                "wal_entry_bytes",
                "Bytes of entries appended to the write-ahead log",
                metrics.wal_entry_bytes,
            ),
            (
                "log_lines_dropped",
                "Number of log lines dropped because the log disk or pipe was too slow",
                layers.http.log.as_ref().map_or(0, |log| log.dropped_lines() as u64),
            ),
            (
                "connections_accepted",
                "Number of accepted client connections",
                connections.accepted,
            ),
            (
                "connections_turned_away",
                "Number of connections rejected with 429 at the connection limit",
                connections.turned_away,
            ),
            (
                "connections_accept_errors",
                "Number of accept errors that paused the listener",
                connections.accept_errors,
            ),
            (
                "connections_head_timeouts",
                "Number of connections closed after a timeout reading request headers",
                connections.head_timeouts,
            ),
            (
                "connections_write_timeouts",
                "Number of connections closed because the client did not read the response",
                connections.write_timeouts,
            ),
            (
                "tls_reload_errors",
                "Number of failed certificate reloads of the client listener",
                connections.certificate_errors,
            ),
        ]
    }
}

/// Returns the gauges of the continuous backup. Unknown values are omitted.
fn backup_gauges(status: &BackupStatus) -> Vec<Row> {
    let rows = [
        (
            "backup_uploader",
            "Whether this member uploads the backup",
            Some(u64::from(status.is_uploader)),
        ),
        (
            "backup_failing",
            "Whether the last access to the backup failed, or backup.url must change",
            Some(u64::from(status.error().is_some())),
        ),
        (
            "backup_retention_failing",
            "Whether the last deletion of obsolete objects failed",
            Some(u64::from(status.retention_error.is_some())),
        ),
        ("backup_revision", "Newest revision that can be restored", status.revision),
        (
            "backup_at_risk_seconds",
            "Age of the oldest change that cannot be restored (uploader only)",
            status.time_at_risk.map(|time| time.as_secs()),
        ),
        (
            "backup_verification_failed",
            "Whether the last verification found a defect",
            Some(u64::from(status.verification_error.is_some())),
        ),
        (
            "backup_verified_age_seconds",
            "Seconds since the last successful verification",
            status.verified_age().map(|age| age.as_secs()),
        ),
    ];
    rows.into_iter()
        .filter_map(|(name, help, value)| Some((name, help, value?)))
        .collect()
}

fn backup_counters(status: &BackupStatus) -> [Row; 2] {
    [
        (
            "backup_gaps",
            "Number of gaps in the backup that this member has detected",
            status.gaps,
        ),
        (
            "backup_uploaded_bytes",
            "Bytes of changes and full backups uploaded",
            status.uploaded_bytes,
        ),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_prometheus_format_adds_total_to_counter_metadata() {
        let page = "# HELP a_b Bees.\n# TYPE a_b counter\na_b_total{x=\"1\"} 3\n# HELP a A.\n# TYPE a gauge\na 1\n# EOF\n";
        assert_eq!(
            plain(page),
            "# HELP a_b_total Bees.\n# TYPE a_b_total counter\na_b_total{x=\"1\"} 3\n# HELP a A.\n# TYPE a gauge\na 1\n"
        );
    }

    #[test]
    fn a_response_is_counted_by_route_status_and_latency() {
        let metrics = Metrics::default();
        metrics.observe(Route::Key, StatusCode::CREATED, Duration::from_micros(70));
        metrics.observe(Route::Key, StatusCode::IM_A_TEAPOT, Duration::from_secs(100));
        let counted = &metrics.0[Route::Key as usize];
        let loads = |counters: &[AtomicU64]| counters.iter().map(|counter| counter.load(Ordering::Relaxed)).collect::<Vec<_>>();
        assert_eq!(
            (loads(&counted.by_status)[1], loads(&counted.by_status)[STATUSES.len() - 1]),
            (1, 1)
        );
        let times = counted.by_time.view();
        assert_eq!((times.count, times.sum_seconds), (2, 100.000_07));
    }
}

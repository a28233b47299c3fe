//! The part of the client service that exists after the member has started.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use http::HeaderValue;
use metcd_setup::config::Config;
use tokio::time::Instant;

use super::metrics::Metrics;
use super::slow::SlowRequests;
use crate::api::Api;
use crate::api::etcd::Etcd;
use crate::api::http::state::App;
use crate::listener::ServeStats;
use crate::telemetry::LogHandle;

/// Both API layers and the state that their requests share.
pub(super) struct ApiLayers {
    pub(super) http: Arc<App>,
    pub(super) etcd: Etcd,
    pub(super) api: Api,
    pub(super) config: Arc<Config>,
    pub(super) member: HeaderValue,
    pub(super) metrics: Metrics,
    pub(super) connections: Arc<ServeStats>,
    pub(super) slow: SlowRequests,
    /// Number of anonymous requests served while authentication is enabled.
    pub(super) anonymous: AtomicU64,
    pub(super) started: Instant,
}

/// The API of a member that has started.
#[derive(Clone)]
pub(crate) struct Service(pub(super) Arc<ApiLayers>);

impl Service {
    /// Creates the service from a validated configuration. `connections` holds the counters of the listener. Without `log`, `/debug/log`
    /// returns 404.
    pub(crate) fn new(api: Api, config: Arc<Config>, connections: Arc<ServeStats>, log: Option<Arc<LogHandle>>) -> Service {
        Service(Arc::new(ApiLayers {
            http: Arc::new(App {
                api: api.clone(),
                config: config.clone(),
                log,
            }),
            etcd: Etcd::new(api.clone(), config.clone()),
            member: HeaderValue::from(api.id()),
            api,
            config,
            metrics: Metrics::default(),
            connections,
            slow: SlowRequests::default(),
            anonymous: AtomicU64::new(0),
            started: Instant::now(),
        }))
    }
}

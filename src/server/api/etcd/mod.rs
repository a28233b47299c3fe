//! The etcd v3 API on the client port: gRPC, and JSON below `/v3/`. It shares its keys with the HTTP API.
//!
//! [`grpc`] and [`json`] convert requests to protobuf messages. [`services`] selects the handler, which calls the [`Api`] and maps errors
//! with [`error`]. [`temporary`] selects the status of a temporary error. Each service has its own file.
//!
//! Invariants:
//! - Handlers reach the state and the leader only through the [`Api`]. An atomic operation is always a single command.
//! - The size of a message is checked before it is buffered and while it is decompressed.
//! - Every error is a gRPC status, because clients discard the body of an HTTP error.
//! - A stream produces its next message only when the client reads.

mod auth;
mod call;
mod call_metrics;
mod changes;
pub mod client;
mod cluster;
mod election;
mod error;
pub(crate) mod fuzzing;
mod grpc;
mod gzip;
mod handlers;
mod header;
mod health;
mod idle;
mod json;
mod kv;
mod lease;
mod lists;
mod lock;
mod maintenance;
mod message;
mod metrics;
mod paths;
mod range;
mod read_ahead;
mod services;
mod status;
mod temporary;
mod txn;
mod watch;
mod write;

use std::sync::Arc;

use metcd_setup::config::Config;

pub(crate) use self::call::caller_of;
pub(crate) use self::grpc::{check_health, is_grpc, is_health_check, unavailable_for};
use self::handlers::Handlers;
pub(crate) use self::json::caller_of_json;
pub(crate) use self::json::spelling::spell_headers;
pub(crate) use self::paths::is_call;
pub(crate) use self::services::Kind;
use crate::api::{Api, Caller};

/// The etcd version reported to clients, which use it for feature detection.
pub const VERSION: &str = "3.7.4";
/// The version of the cluster and of its storage. etcd omits the patch level there.
pub(crate) const CLUSTER_VERSION: &str = "3.7.0";

/// The services of etcd. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Etcd {
    handlers: Handlers,
    json: Arc<json::Calls>,
    calls: Arc<call_metrics::CallMetrics>,
}

impl Etcd {
    /// Creates the services. `config` must be validated.
    pub(crate) fn new(api: Api, config: Arc<Config>) -> Etcd {
        let descriptions = json::descriptions();
        let slow_calls = config.as_etcd.as_ref().and_then(|as_etcd| as_etcd.slow_calls);
        let mut shared = handlers::Resources::default();
        if config.as_etcd.is_some() {
            shared.gzip = gzip::Gzip::without_total();
        }
        Etcd {
            handlers: Handlers {
                api,
                config,
                caller: Caller::Anonymous,
                address: None,
                claimed_user: None,
                shared: Arc::new(shared),
            },
            json: Arc::new(json::Calls::new(&descriptions)),
            calls: Arc::new(call_metrics::CallMetrics::new(&descriptions, slow_calls)),
        }
    }
}

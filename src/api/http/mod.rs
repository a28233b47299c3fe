//! The HTTP API.
//!
//! [`crate::api::router`] resolves the route of a request and calls [`handle`]. A handler parses its [`call::HttpCall`], calls the [`Api`],
//! and returns a response or an [`error::ApiError`], which determines the status code.
//!
//! Invariants:
//! - The path and the query parameters are decoded once, as bytes. Dot segments and slashes are not normalized.
//! - All buffers are bounded. Oversized bodies are rejected while they arrive. Lists and watches are produced on demand.
//! - A handler has no effect until all parameters are parsed.
//! - `outcome` is never `not_applied` for a proposed command that can still be applied.

pub(crate) mod accept;
pub(crate) mod advice;
mod auth;
mod backup;
pub(crate) mod body;
pub(crate) mod call;
mod changes;
mod conditions;
pub(crate) mod credentials;
mod detail;
mod election;
pub(crate) mod error;
mod folders;
pub(crate) mod fuzzing;
mod json;
mod kv;
mod lease;
mod list;
mod lock;
mod member;
pub(crate) mod ops;
mod page;
pub(crate) mod params;
pub(crate) mod probes;
pub(crate) mod respond;
pub(crate) mod route;
mod span;
mod start_command;
mod txn;
mod ui;
mod usage;
pub(crate) mod watch;

use std::sync::Arc;

pub(crate) use self::route::handle;
use crate::api::Api;
use crate::config::Config;
use crate::telemetry::LogHandle;

/// The state shared by all handlers.
pub(crate) struct App {
    pub(crate) api: Api,
    pub(crate) config: Arc<Config>,
    /// Without a handle, `/debug/log` returns 404.
    pub(crate) log: Option<Arc<LogHandle>>,
}

//! The HTTP API.
//!
//! [`crate::api::router`] resolves the route of a request and calls its axum handler. A handler gets its inputs from the extractors in
//! [`extract`], calls the [`Api`](crate::api::Api), and returns a response or an [`error::ApiError`], which determines the status code.
//!
//! Invariants:
//! - The path and the query parameters are decoded once, as bytes. Dot segments and slashes are not normalized.
//! - All buffers are bounded. Oversized bodies are rejected while they arrive. Lists and watches are produced on demand.
//! - A handler has no effect until all parameters are parsed.
//! - `outcome` is never `not_applied` for a proposed command that can still be applied.

pub(crate) mod accept;
pub(crate) mod advice;
pub(crate) mod auth;
mod authenticate;
pub(crate) mod backup;
pub(crate) mod body;
pub(crate) mod changes;
mod conditions;
pub(crate) mod credentials;
mod detail;
pub(crate) mod election;
pub(crate) mod error;
pub(crate) mod extract;
mod folders;
pub(crate) mod fuzzing;
mod json;
pub(crate) mod kv;
pub(crate) mod lease;
pub(crate) mod list;
pub(crate) mod lock;
pub(crate) mod member;
mod objects;
pub mod ops;
mod page;
pub(crate) mod params;
pub(crate) mod probes;
pub(crate) mod problem;
pub(crate) mod respond;
pub(crate) mod route;
mod span;
mod start_command;
pub(crate) mod state;
pub(crate) mod txn;
pub(crate) mod ui;
pub(crate) mod usage;
pub(crate) mod watch;

pub use page::listed_prefix;

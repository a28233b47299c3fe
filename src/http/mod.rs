//! The HTTP API.
//!
//! [`crate::front`] resolves the route of a request and calls [`handle`]. A handler parses its [`HttpCall`], calls the [`Api`], and returns
//! a response or an [`error::ApiError`], which determines the status code.
//!
//! Invariants:
//! - The path and the query parameters are decoded once, as bytes. Dot segments and slashes are not normalized.
//! - All buffers are bounded. Oversized bodies are rejected while they arrive. Lists and watches are produced on demand.
//! - A handler has no effect until all parameters are parsed.
//! - `outcome` is never `not_applied` for a proposed command that can still be applied.

pub(crate) mod accept;
mod auth;
mod backup;
pub(crate) mod body;
pub(crate) mod call;
mod changes;
mod conditions;
pub(crate) mod credentials;
mod detail;
pub(crate) mod error;
mod folders;
pub(crate) mod fuzzing;
mod json;
mod kv;
mod lease;
mod list;
mod member;
mod ops;
mod page;
pub(crate) mod params;
pub(crate) mod probes;
pub(crate) mod respond;
pub(crate) mod route;
mod span;
mod txn;
mod ui;
pub(crate) mod watch;

use std::sync::Arc;

use self::call::{HttpCall, Reply};
use self::route::Route;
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

/// Calls the handler of an authenticated request.
pub(crate) async fn handle(call: &mut HttpCall<'_>) -> Reply {
    match (call.route, call.parts.method.as_str()) {
        (Route::ShortKey | Route::Key, "PUT") => kv::put(call).await,
        (Route::ShortKey | Route::Key, "DELETE") => kv::delete(call).await,
        (Route::ShortKey | Route::Key, _) => kv::get(call).await,
        (Route::Range, "DELETE") => list::delete_range(call).await,
        (Route::Range, _) => list::list(call).await,
        (Route::Txn, _) => txn::txn(call).await,
        (Route::Watch, _) => watch::watch(call).await,
        (Route::Leases, "POST") => lease::grant(call).await,
        (Route::Leases, _) => lease::list(call).await,
        (Route::Lease, "DELETE") => lease::revoke(call).await,
        (Route::Lease, _) => lease::show(call).await,
        (Route::KeepAlive, _) => lease::keep_alive(call).await,
        (Route::Compact, _) => ops::compact(call).await,
        (Route::Changes, _) => changes::changes(call).await,
        (Route::Hash, _) => list::hash(call).await,
        (Route::Auth, "PUT") => auth::enable(call).await,
        (Route::Auth, _) => auth::status(call).await,
        (Route::Identity, _) => auth::oneself(call).await,
        (Route::Login, _) => auth::login(call).await,
        (Route::Check, _) => auth::check(call).await,
        (Route::Users, _) => auth::users(call).await,
        (Route::User, "PUT" | "PATCH") => auth::put_user(call).await,
        (Route::User, "DELETE") => auth::delete_user(call).await,
        (Route::User, _) => auth::user(call).await,
        (Route::Roles, _) => auth::roles(call).await,
        (Route::Role, "PUT") => auth::put_role(call).await,
        (Route::Role, "DELETE") => auth::delete_role(call).await,
        (Route::Role, _) => auth::role(call).await,
        (Route::Tokens, "POST") => auth::create_token(call).await,
        (Route::Tokens, _) => auth::tokens(call).await,
        (Route::Token, _) => auth::delete_token(call).await,
        (Route::Members, "POST") => member::add(call).await,
        (Route::Members, _) => member::list(call).await,
        (Route::Replace, _) => member::replace(call).await,
        (Route::Member, "PATCH") => member::update(call).await,
        (Route::Member, _) => member::remove(call).await,
        (Route::Promote, _) => member::promote(call).await,
        (Route::Leader, "POST") => member::transfer(call).await,
        (Route::Leader, _) => member::leader(call).await,
        (Route::Root, _) => ops::welcome(call),
        (Route::Health, _) => probes::health(call).await,
        (Route::Livez | Route::LivezCheck, _) => probes::livez(call),
        (Route::Readyz | Route::ReadyzCheck, _) => probes::readyz(call).await,
        (Route::Status, _) => ops::status(call),
        (Route::OpenApi, _) => ops::openapi(call),
        (Route::DebugLog, "PUT") => ops::set_log_filter(call).await,
        (Route::DebugLog, _) => ops::log_filter(call),
        (Route::Snapshot, _) => backup::snapshot(call).await,
        (Route::Ui | Route::UiFile, _) => ui::page(call),
        // `front` serves the routes that involve the etcd API.
        (Route::Etcd | Route::Metrics | Route::Version | Route::Unknown, _) => Err(route::unknown(&call.argument).into()),
    }
}

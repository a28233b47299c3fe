//! The axum handler of each route and method.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use axum::Json;
use axum::extract::{Request, State};
use axum::handler::Handler;
use axum::response::Response;
use futures_util::future::BoxFuture;
use http::Method;
use serde::Serialize;

use super::layers::ApiLayers;
use super::metrics;
use crate::api::Caller;
use crate::api::etcd;
use crate::api::http::extract::{NoQuery, Requester};
use crate::api::http::route::Route;
use crate::api::http::state::HandlerState;
use crate::api::http::{auth, backup, changes, election, kv, lease, list, lock, member, ops, probes, txn, ui, usage, watch};

/// A handler without the types of its extractors.
type Endpoint = fn(Request, HandlerState) -> BoxFuture<'static, Response>;

macro_rules! handlers {
    ($($route:ident { $($method:ident $handler:path),* })*) => {
        /// Returns the handler, or `None` if the route does not support the method.
        pub(super) fn find(route: Route, method: &Method) -> Option<Endpoint> {
            let method = if method == Method::HEAD { &Method::GET } else { method };
            match (route, method) {
                $($((Route::$route, &Method::$method) => Some(|request, state| Handler::call($handler, request, state)),)*)*
                _ => None,
            }
        }
    };
}

handlers! {
    ShortKey    { GET kv::get, PUT kv::put, DELETE kv::delete }
    Key         { GET kv::get, PUT kv::put, DELETE kv::delete }
    Range       { GET list::list, DELETE list::delete_range }
    Txn         { POST txn::txn }
    Watch       { GET watch::watch }
    Leases      { GET lease::list, POST lease::grant }
    Lease       { GET lease::show, DELETE lease::revoke }
    KeepAlive   { POST lease::keep_alive }
    Locks       { GET lock::list }
    Lock        { GET lock::show, POST lock::acquire, PUT lock::renew, DELETE lock::release }
    Election    { GET election::leader, POST lock::acquire, PUT lock::renew, DELETE lock::release }
    Compact     { POST ops::compact }
    Changes     { GET changes::changes }
    Hash        { GET list::hash }
    Usage       { GET usage::usage }
    Quotas      { GET usage::quotas, PUT usage::set_quota, DELETE usage::remove_quota }
    Top         { GET usage::top }
    Snapshot    { GET backup::snapshot }
    Auth        { GET auth::status, PUT auth::enable }
    Identity    { GET auth::oneself }
    Login       { POST auth::login }
    Check       { POST auth::check }
    Users       { GET auth::users }
    User        { GET auth::user, PUT auth::put_user, PATCH auth::put_user, DELETE auth::delete_user }
    Roles       { GET auth::roles }
    Role        { GET auth::role, PUT auth::put_role, DELETE auth::delete_role }
    Tokens      { GET auth::tokens, POST auth::create_token }
    Token       { DELETE auth::delete_token }
    Members     { GET member::list, POST member::add }
    Replace     { POST member::replace }
    Member      { PATCH member::update, DELETE member::remove }
    Promote     { POST member::promote }
    Leader      { GET member::leader, POST member::transfer }
    Root        { GET ops::welcome }
    Health      { GET probes::health }
    Livez       { GET probes::livez }
    LivezCheck  { GET probes::livez }
    Readyz      { GET probes::readyz }
    ReadyzCheck { GET probes::readyz }
    Status      { GET ops::status }
    Version     { GET version }
    Metrics     { GET metrics::get }
    OpenApi     { GET ops::openapi }
    DebugLog    { GET ops::log_filter, PUT ops::set_log_filter }
    Ui          { GET ui::page }
    UiFile      { GET ui::page }
}

#[derive(Serialize)]
struct Versions {
    version: &'static str,
    api: &'static str,
    etcdserver: &'static str,
    etcdcluster: &'static str,
}

/// `GET /version`
async fn version(_: Requester, _: NoQuery) -> Json<Versions> {
    Json(Versions {
        version: env!("CARGO_PKG_VERSION"),
        api: "v1",
        etcdserver: etcd::VERSION,
        etcdcluster: etcd::CLUSTER_VERSION,
    })
}

/// `/v3/{call}`, the JSON gateway of the etcd API. It is not in the table, because it has etcd's rules for methods, queries and credentials.
pub(super) async fn gateway(State(layers): State<Arc<ApiLayers>>, request: Request) -> Response {
    let (parts, body) = request.into_parts();
    let response = layers.etcd.json(&parts, body).await;
    let is_served = response.status().is_success() && etcd::Kind::of(parts.uri.path()) == etcd::Kind::Ordinary;
    if is_served
        && layers.api.is_auth_enabled()
        && etcd::caller_of_json(&parts) == Caller::Anonymous
        && layers.api.knows(&Caller::Anonymous)
    {
        layers.anonymous.fetch_add(1, Ordering::Relaxed);
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exactly_the_declared_methods_have_a_handler() {
        for route in Route::ALL.into_iter().filter(|route| *route != Route::Etcd) {
            for method in [Method::GET, Method::HEAD, Method::PUT, Method::POST, Method::PATCH, Method::DELETE] {
                assert_eq!(find(route, &method).is_some(), route.allows(&method), "{method} {route:?}");
            }
        }
    }
}

//! `/livez`, `/readyz` and `/health`, with etcd's parameters and single checks. None of them needs credentials.
//!
//! `/livez` and `/health?serializable=true` are liveness probes. They succeed without a quorum and during startup, because a restart
//! helps in neither case. Unlike in etcd, a permanent learner passes `/readyz`, because it serves all requests.

pub(super) mod check;
pub(crate) mod drop_in;

use std::sync::Arc;

use axum::Json;
use axum::extract::{RawQuery, State};
use axum::response::{IntoResponse, Response};
use metcd_client::v1::status::Health;
use serde_json::json;

use self::check::Check;
use super::error::{ApiError, Problem, Reply};
use super::extract::{FromQuery, Placeholder, Query, Requester};
use super::ops::responses;
use super::params::Params;
use super::respond;
use super::route::Route;
use super::state::App;
use crate::api::{Api, Caller, Limit, RequestError, Unavailable};

/// The query of a probe. As in etcd, a probe ignores options and excluded names that do not apply to it.
pub(crate) struct Options {
    verbose: bool,
    serializable: bool,
    excluded: Vec<Vec<u8>>,
}

impl FromQuery for Options {
    fn from_query(params: &mut Params) -> Result<Self, ApiError> {
        Ok(Options {
            // `?verbose=1` is common in Kubernetes.
            verbose: params.bytes("verbose").is_some_and(|value| value != b"false"),
            serializable: params.flag("serializable")?,
            excluded: params.excluded(),
        })
    }
}

impl Options {
    fn includes(&self, check: Check) -> bool {
        let check = if check == Check::Promotion { Check::NonLearner } else { check };
        !self.excluded.iter().any(|name| Check::named(name) == Some(check))
    }
}

/// Responds to a liveness probe before the member has started. Returns `None` for all other requests.
pub(crate) fn during_startup(route: Route, query: Option<&str>) -> Option<Response> {
    if matches!(route, Route::Livez | Route::LivezCheck) {
        return Some(ok());
    }
    let is_liveness = route == Route::Health && Params::parse(query).and_then(|mut params| params.flag("serializable")) == Ok(true);
    is_liveness.then(|| Json(json!({"health": true})).into_response())
}

/// `GET /livez` and `GET /livez/{check}`
pub(crate) async fn livez(State(app): State<Arc<App>>, _: Requester, _: Query<Options>, RawQuery(query): RawQuery) -> Response {
    if app.config.etcd.drop_in {
        return drop_in::livez(query.as_deref());
    }
    ok()
}

/// `GET /readyz` and `GET /readyz/{check}`
pub(crate) async fn readyz(
    State(app): State<Arc<App>>,
    Placeholder(check): Placeholder,
    _: Requester,
    Query(options): Query<Options>,
    RawQuery(query): RawQuery,
) -> Reply {
    if app.config.etcd.drop_in {
        return drop_in::readyz(&app.api, &check, query.as_deref()).await;
    }
    let api = &app.api;
    // This route needs no credentials and returns only a part of the status.
    let status = api.status(&Caller::Local)?.node;
    let leader = status.leader.map_or_else(|| "none".to_owned(), |id| id.to_string());
    let (applied, committed) = (status.applied_index, status.commit_index);
    let single = Check::named(&check);
    let checks = match &single {
        Some(check) => std::slice::from_ref(check),
        None => &[
            Check::DataCorruption,
            Check::LinearizableRead,
            Check::SerializableRead,
            Check::Promotion,
        ],
    };
    for &check in checks {
        if !options.includes(check) {
            continue;
        }
        match check.run(api, &status).await {
            Ok(()) => {}
            Err(RequestError::Unavailable(Unavailable::NotReady(reason))) if options.verbose => {
                let detail = format!("{reason} (leader: {leader}, applied: {applied}, committed: {committed})");
                return Err(RequestError::not_ready(detail).into());
            }
            Err(rejection) => return Err(rejection.into()),
        }
    }
    if single.is_some() {
        return Ok(ok());
    }
    if !options.verbose {
        return Ok(respond::text("ready\n"));
    }
    let result = if options.includes(Check::LinearizableRead) {
        "ok"
    } else {
        "excluded"
    };
    let writes = api
        .quota_error()
        .map_or_else(|| "ok".to_owned(), |reason| format!("refused ({reason})"));
    let cluster = status
        .cluster_conflict
        .map(|conflict| format!("cluster: warning ({conflict})\n"))
        .unwrap_or_default();
    let text = format!(
        "leader: {result} ({leader})\ncaught up: {result} (applied {applied}, committed {committed})\nwrites: {writes}\n{cluster}ready\n"
    );
    Ok(respond::text(text))
}

/// `GET /health`
pub(crate) async fn health(
    State(app): State<Arc<App>>,
    caller: Requester,
    Query(options): Query<Options>,
    RawQuery(query): RawQuery,
) -> Reply {
    let context = caller.context();
    if app.config.etcd.drop_in {
        return Ok(drop_in::health(&app.api, query.as_deref(), context.deadline).await);
    }
    let api = &app.api;
    let checked = if !options.serializable {
        api.healthy(context.deadline).await.map_err(|failed| failed.rejection)
    } else if !options.excluded.iter().any(|alarm| alarm == b"CORRUPT")
        // The status is unavailable until startup has loaded the users.
        && let Ok(status) = api.status(&Caller::Local)
    {
        Check::DataCorruption.run(api, &status.node).await
    } else {
        Ok(())
    };
    let rejection = match checked {
        Ok(()) => return Ok(healthy(api)),
        // 504 would suggest a gateway problem to a probe.
        Err(timeout @ RequestError::Unavailable(Unavailable::Timeout(_))) => RequestError::not_ready(Problem::Refused(timeout).detail()),
        Err(rejection) => rejection,
    };
    Err(ApiError {
        health: true,
        ..rejection.into()
    })
}

/// A member that is out of space still serves reads, so it is healthy even without `?exclude=NOSPACE`.
fn healthy(api: &Api) -> Response {
    // Like a full store, this limit fails writes on all members. The other limits concern one member or one user.
    let exhausted = api.exhausted_limits().filter(|limit| *limit == Limit::Idempotency);
    let (shortage, warning) = (api.shortage(), api.store_warning());
    let mut body = Health::default();
    body.health = true;
    body.writes_refused = shortage.as_ref().map(ToString::to_string);
    body.shortage = shortage.as_ref().map(responses::shortage);
    body.store_warning = warning.as_ref().map(ToString::to_string);
    body.store_warning_details = warning.map(|warning| json!(warning));
    body.exhausted_limits = exhausted.map(Into::into).collect();
    Json(body).into_response()
}

fn ok() -> Response {
    respond::text("ok\n")
}

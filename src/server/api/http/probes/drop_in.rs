//! The probes with etcd's bodies and conditions (`etcd.drop_in`). As in etcd, unknown parameters are ignored.

use std::fmt::Write as _;

use axum::response::Response;
use http::StatusCode;
use serde_json::json;
use tokio::time::Instant;

use super::check::Check;
use crate::api::http::error::{Problem, Reply};
use crate::api::http::respond;
use crate::api::http::route::Route;
use crate::api::{Api, Caller, RequestError};

const SERIALIZABLE_READ: &str = "serializable_read";
const LINEARIZABLE_READ: &str = "linearizable_read";
const READINESS_CHECKS: [&str; 4] = ["data_corruption", SERIALIZABLE_READ, LINEARIZABLE_READ, "non_learner"];

#[derive(Clone, Copy)]
struct Query<'a>(Option<&'a str>);

impl Query<'_> {
    fn values(self, name: &str) -> Vec<String> {
        let pairs = url::form_urlencoded::parse(self.0.unwrap_or_default().as_bytes());
        pairs.filter(|(key, _)| key == name).map(|(_, value)| value.into_owned()).collect()
    }

    fn excludes(self, name: &str) -> bool {
        self.values("exclude").iter().any(|excluded| excluded == name)
    }

    fn is_serializable(self) -> bool {
        self.values("serializable").first().is_some_and(|value| value == "true")
    }
}

/// Responds to a probe before the member has started. Returns `None` for all other requests.
pub(crate) fn during_startup(route: Route, query: Option<&str>, reason: &str) -> Option<Response> {
    let query = Query(query);
    if route == Route::Health {
        return Some(verdict((!query.is_serializable()).then_some(reason)));
    }
    if matches!(route, Route::Readyz | Route::ReadyzCheck) {
        return Some(report(query, &[(LINEARIZABLE_READ, Some(reason.to_owned()))]));
    }
    matches!(route, Route::Livez | Route::LivezCheck).then(|| livez(query.0))
}

pub(super) fn livez(query: Option<&str>) -> Response {
    report(Query(query), &[(SERIALIZABLE_READ, None)])
}

pub(super) async fn readyz(api: &Api, single: &[u8], query: Option<&str>) -> Reply {
    let query = Query(query);
    let status = match api.status(&Caller::Local) {
        Ok(status) => status.node,
        Err(failed) => return Ok(report(query, &[(LINEARIZABLE_READ, Some(detail(failed.rejection)))])),
    };
    let mut results = Vec::new();
    for name in READINESS_CHECKS {
        let is_selected = match single.is_empty() {
            true => !query.excludes(name),
            false => single == name.as_bytes(),
        };
        if let Some(check) = Check::named(name.as_bytes()).filter(|_| is_selected) {
            results.push((name, check.run(api, &status).await.err().map(detail)));
        }
    }
    Ok(report(query, &results))
}

pub(super) async fn health(api: &Api, query: Option<&str>, deadline: Instant) -> Response {
    let query = Query(query);
    // The status is unavailable until startup has loaded the users.
    let status = api.status(&Caller::Local).ok().map(|status| status.node);
    if api.quota_error().is_some() && !query.excludes("NOSPACE") {
        return verdict(Some("ALARM NOSPACE"));
    }
    if status.as_ref().is_some_and(|status| status.quarantined.is_some()) && !query.excludes("CORRUPT") {
        return verdict(Some("ALARM CORRUPT"));
    }
    if query.is_serializable() {
        return verdict(None);
    }
    if status.is_some_and(|status| status.leader.is_none()) {
        return verdict(Some("RAFT NO LEADER"));
    }
    let failure = api.healthy(deadline).await.err();
    verdict(failure.map(|failed| format!("RANGE ERROR:{}", detail(failed.rejection))).as_deref())
}

fn detail(rejection: RequestError) -> String {
    Problem::Refused(rejection).detail()
}

fn status_of(has_failed: bool) -> StatusCode {
    if has_failed {
        StatusCode::SERVICE_UNAVAILABLE
    } else {
        StatusCode::OK
    }
}

/// Builds the response of `/health`. Scripts compare the entire body.
fn verdict(failure: Option<&str>) -> Response {
    let body = json!({"health": failure.is_none().to_string(), "reason": failure.unwrap_or_default()});
    respond::with_body(status_of(failure.is_some()), respond::JSON, body.to_string())
}

/// Builds the response of `/livez` or `/readyz` from the name and the failure of each check.
fn report(query: Query<'_>, results: &[(&str, Option<String>)]) -> Response {
    let has_failed = results.iter().any(|(_, failure)| failure.is_some());
    let mut text = String::new();
    if has_failed || !query.values("verbose").is_empty() {
        for (name, failure) in results {
            // Writing into a string cannot fail.
            let _ = match failure {
                Some(reason) => writeln!(text, "[-]{name} failed: {reason}"),
                None => writeln!(text, "[+]{name} ok"),
            };
        }
    }
    let mut response = respond::text(text + if has_failed { "\n" } else { "ok\n" });
    *response.status_mut() = status_of(has_failed);
    response
}

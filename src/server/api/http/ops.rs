//! Operational endpoints for operators and dashboards. For uniformity all of them accept `timeout`, even if they never wait.

pub mod responses;

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use http::{HeaderMap, HeaderValue, StatusCode, header};
use metcd_client::v1::Compact;
use metcd_client::v1::status::{RaftRole, Status, Wal};
use metcd_core::resources::history;
use metcd_setup::config::{Config, Ui};
use serde_json::json;

use self::responses::seconds;
use super::error::{ApiError, Problem, Reply};
use super::extract::{Command, FromQuery, NoQuery, Query, RawBody, Requester};
use super::json::invalid;
use super::member::cluster_id;
use super::params::Params;
use super::respond;
use super::route::Route;
use super::state::App;
use crate::api::{Api, FEATURE_LEVEL, Role};
use crate::telemetry::LogHandle;

const VERSION: &str = env!("CARGO_PKG_VERSION");
const OPENAPI: &str = include_str!("openapi.json");

/// `GET /`
pub(crate) async fn welcome(State(app): State<Arc<App>>, _: Requester, _: NoQuery, headers: HeaderMap) -> Reply {
    let mut response = match app.config.http.ui != Ui::Off && accepts_html(&headers) {
        true => {
            let mut response = respond::empty(StatusCode::FOUND);
            // A relative URL also works behind the path prefix of a proxy.
            response.headers_mut().insert(header::LOCATION, HeaderValue::from_static("ui"));
            response
        }
        false => overview(&app),
    };
    response.headers_mut().insert(header::VARY, HeaderValue::from_static("Accept"));
    Ok(response)
}

/// Returns whether a browser navigates. Browsers put `text/html` first, followed by XHTML. Java's default list continues with images.
fn accepts_html(headers: &HeaderMap) -> bool {
    let accept = headers.get(header::ACCEPT).and_then(|accept| accept.to_str().ok());
    let mut types = accept.unwrap_or_default().split(',').map(str::trim);
    types.next() == Some("text/html") && types.next() != Some("image/gif")
}

fn overview(app: &App) -> Response {
    let (id, url) = (app.api.id(), &app.config.advertise.client_url);
    let page = match app.config.http.ui {
        Ui::On | Ui::ReadOnly => format!("in a browser      {url}/ui\n"),
        Ui::Off => String::new(),
    };
    let text = format!(
        "metcd {VERSION}, member {id}\n\n\
         set a key         curl -X PUT --data-binary world {url}/hello\n\
         get it            curl {url}/hello\n\
         list all keys     curl {url}/v1/kv\n\
         the cluster       curl {url}/members\n\
         this member       curl {url}/status\n\
         {page}\
         everything else   curl {url}/openapi.json\n"
    );
    respond::text(text)
}

pub(crate) struct StatusOptions {
    samples: bool,
}

impl FromQuery for StatusOptions {
    fn from_query(params: &mut Params) -> Result<Self, ApiError> {
        Ok(StatusOptions {
            samples: params.flag("samples")?,
        })
    }
}

/// `GET /status`
pub(crate) async fn status(State(app): State<Arc<App>>, caller: Requester, Query(options): Query<StatusOptions>) -> Reply<Json<Status>> {
    let api = &app.api;
    let status = api.status(caller.identity())?;
    let (node, shortage, warning) = (status.node, api.shortage(), api.store_warning());
    let mut body = configured(&app.config, node.id, status.name, status.cluster_id);
    if options.samples {
        body.samples = Some(api.samples(caller.identity())?.into_iter().map(Into::into).collect());
    }
    body.role = match node.role {
        Role::Leader => RaftRole::Leader,
        Role::Follower => RaftRole::Follower,
        Role::Candidate => RaftRole::Candidate,
        Role::Learner => RaftRole::Learner,
    };
    body.term = node.term;
    body.leader = node.leader;
    body.commit_index = node.commit_index;
    body.applied_index = node.applied_index;
    body.revision = status.revision;
    body.compacted_revision = status.compacted_revision;
    if !app.config.node.witness {
        body.min_history_seconds = Some(app.config.history.retain.unwrap_or(history::MIN_AGE).as_secs());
    }
    body.store.bytes = status.store_bytes;
    body.writes_refused = shortage.as_ref().map(ToString::to_string);
    body.shortage = shortage.as_ref().map(responses::shortage);
    body.store_warning = warning.as_ref().map(ToString::to_string);
    body.store_warning_details = warning.map(|warning| json!(warning));
    body.free_memory_bytes = api.free_memory_bytes();
    body.free_disk_bytes = api.free_disk_bytes();
    body.exhausted_limits = api.exhausted_limits().map(Into::into).collect();
    body.wal = Wal {
        engine: node.wal_engine.to_owned(),
        bytes: node.wal_bytes,
        first_index: node.first_index,
        last_index: node.last_index,
        syncs: node.wal_syncs,
    };
    body.ready = node.ready;
    // A member that is not ready can be about to enable authentication.
    let has_root_token = app.config.auth.root_token_file.is_some() && !app.config.node.witness;
    body.root_token_unused = has_root_token && node.ready && !api.is_auth_enabled();
    body.not_ready_reason = node.not_ready_reason;
    body.quarantined = node.quarantined;
    body.cluster_conflict = node.cluster_conflict;
    body.impairments = node.impairments.into_iter().map(responses::impairment).collect();
    body.boot_id = node.boot;
    body.proposals_pending = node.proposals_pending;
    body.leases = status.leases as u64;
    body.watchers = status.watchers as u64;
    body.peers = node.peers.into_iter().map(responses::peer).collect();
    body.feature_level = status.feature_level;
    body.data_age_seconds = status.data_age.map(seconds);
    body.uptime_seconds = status.uptime.as_secs();
    body.backup = status.backup.map(Into::into);
    Ok(Json(body))
}

/// Returns the part of the status that is known before the first start.
fn configured(config: &Config, id: u64, name: String, cluster: u64) -> Status {
    let mut body = Status::default();
    body.id = id;
    body.name = name;
    body.version = VERSION.to_owned();
    body.cluster_id = cluster_id(cluster);
    body.role = RaftRole::Follower;
    body.witness = config.node.witness;
    body.store.backend = config.store.backend.name().to_owned();
    body.store.max_bytes = config.limits.max_store_bytes;
    body.wal.engine = config.wal.engine.name().to_owned();
    body.own_feature_level = FEATURE_LEVEL;
    body
}

/// Responds to `GET /status` and `GET /metrics` while the first start waits. Returns `None` for all other routes.
pub(crate) fn without_cluster(route: Route, config: &Config, id: u64, reason: &str) -> Option<Response> {
    if route == Route::Metrics {
        return Some(respond::text(
            "metcd_ready 0\nmetcd_raft_leader 0\netcd_server_has_leader 0\n".to_owned(),
        ));
    }
    if route != Route::Status {
        return None;
    }
    let mut body = configured(config, id, config.name().unwrap_or_default(), 0);
    body.not_ready_reason = Some(format!("this member has no cluster yet: {reason}"));
    Some(Json(body).into_response())
}

/// `GET /openapi.json`
pub(crate) async fn openapi(_: Requester, _: NoQuery) -> Response {
    respond::with_body(StatusCode::OK, respond::JSON, OPENAPI)
}

/// Upper limit of a revision jump. The etcd API uses i64, and JSON numbers are exact only up to 2^53.
const MAX_LEAP: u64 = 1 << 50;

/// `POST /v1/compact`
pub(crate) async fn compact(
    State(api): State<Api>,
    caller: Requester,
    _: NoQuery,
    Command(Compact { revision, leap }, idempotency): Command<Compact>,
) -> Reply {
    let context = caller.context();
    if revision == 0 {
        return Err(invalid("`revision` must be at least 1"));
    }
    if leap && revision > MAX_LEAP {
        return Err(invalid(format!("`revision` must be at most {MAX_LEAP} with `leap`")));
    }
    let applied = match leap {
        true => api.leap(&context, revision, idempotency).await?,
        false => api.compact(&context, revision, idempotency).await?,
    };
    let body = json!({"revision": applied.revision, "compacted_revision": applied.result});
    Ok(respond::applied(&applied, Json(body)))
}

/// `GET /debug/log`
pub(crate) async fn log_filter(State(app): State<Arc<App>>, caller: Requester, _: NoQuery) -> Reply {
    Ok(respond::text(format!("{}\n", log_control(&app, &caller)?.filter())))
}

/// `PUT /debug/log`
pub(crate) async fn set_log_filter(State(app): State<Arc<App>>, caller: Requester, _: NoQuery, RawBody(body): RawBody) -> Reply {
    const MAX_BYTES: usize = 64 << 10;
    if body.len() > MAX_BYTES {
        return Err(invalid(format!(
            "the log filter has more than {MAX_BYTES} bytes: name fewer targets"
        )));
    }
    let filter = std::str::from_utf8(&body)
        .map_err(|_| invalid("the log filter is not valid UTF-8"))?
        .trim();
    if filter.is_empty() {
        return Err(invalid(
            "the log filter is empty: use, for example, `info` or `info,metcd::http=debug`",
        ));
    }
    let log = log_control(&app, &caller)?;
    log.set_filter(filter)
        .map_err(|why| invalid(format!("invalid log filter: {why}")))?;
    tracing::info!(filter, "log filter changed");
    Ok(respond::text(format!("{}\n", log.filter())))
}

fn log_control<'a>(app: &'a App, caller: &Requester) -> Result<&'a LogHandle, ApiError> {
    app.api.authorize_log_filter(caller.identity())?;
    app.log.as_deref().ok_or_else(|| Problem::UnknownRoute(None).into())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use serde_json::Value;

    use super::*;
    use crate::api::http::route::Route;

    /// Returns `METHOD path` for each operation in the document.
    fn described() -> BTreeSet<String> {
        let document: Value = serde_json::from_str(OPENAPI).unwrap();
        let mut described = BTreeSet::new();
        for (path, item) in document["paths"].as_object().unwrap() {
            for method in item
                .as_object()
                .unwrap()
                .keys()
                .filter(|key| *key != "parameters" && *key != "summary")
            {
                described.insert(format!("{} {path}", method.to_uppercase()));
            }
        }
        described
    }

    #[test]
    fn the_openapi_document_has_every_route_and_method_and_no_other() {
        let mut served = BTreeSet::new();
        for route in Route::ALL
            .into_iter()
            .filter(|route| ![Route::Etcd, Route::Unknown].contains(route))
        {
            for method in route.allow().split(", ").filter(|&method| method != "OPTIONS") {
                served.insert(format!("{method} {}", route.template()));
            }
        }
        assert_eq!(described(), served);
    }

    #[test]
    fn operation_ids_are_unique_and_head_has_the_parameters_of_get() {
        let document: Value = serde_json::from_str(OPENAPI).unwrap();
        let mut names = BTreeSet::new();
        for (path, item) in document["paths"].as_object().unwrap() {
            let operations = item.as_object().unwrap().iter().filter(|(method, _)| *method != "parameters");
            for (method, operation) in operations {
                let name = operation["operationId"].as_str().unwrap_or_else(|| panic!("{method} {path}"));
                assert!(names.insert(name.to_owned()), "{name}");
            }
            if !item["head"].is_null() {
                assert_eq!(item["head"]["parameters"], item["get"]["parameters"], "{path}");
            }
        }
    }

    #[test]
    fn every_code_of_a_problem_is_in_the_openapi_document() {
        // These two files define all problem codes.
        let sources = [include_str!("error.rs"), include_str!("../../listener/problem.rs")].concat();
        let document: Value = serde_json::from_str(OPENAPI).unwrap();
        let listed = document.pointer("/components/schemas/Problem/properties/code/examples").unwrap();
        let listed: BTreeSet<&str> = listed.as_array().unwrap().iter().filter_map(Value::as_str).collect();
        let in_use = |code: &&&str| sources.contains(&format!("\"{code}\""));
        let unused: Vec<_> = listed.iter().filter(|code| !in_use(code)).collect();
        assert!(unused.is_empty(), "{unused:?}");
        let table = sources.split("fn status_and_code").nth(1).unwrap();
        let table = table.split("fn code").next().unwrap();
        let codes: Vec<&str> = table.split('"').skip(1).step_by(2).collect();
        assert!(codes.len() > 25, "{codes:?}");
        for code in codes {
            assert!(listed.contains(code), "{code}");
        }
    }

    #[test]
    fn every_reference_in_the_openapi_document_resolves() {
        fn references<'a>(value: &'a Value, found: &mut Vec<&'a str>) {
            match value {
                Value::Object(fields) => {
                    found.extend(fields.get("$ref").and_then(Value::as_str));
                    fields.values().for_each(|field| references(field, found));
                }
                Value::Array(elements) => elements.iter().for_each(|element| references(element, found)),
                Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
            }
        }
        let document: Value = serde_json::from_str(OPENAPI).unwrap();
        let mut found = Vec::new();
        references(&document, &mut found);
        assert!(!found.is_empty());
        for reference in found {
            let pointer = reference.strip_prefix('#').unwrap_or(reference);
            assert!(document.pointer(pointer).is_some(), "{reference}");
        }
        assert_eq!(document["openapi"], "3.1.0");
        assert_eq!(document["info"]["version"], VERSION);
    }
}

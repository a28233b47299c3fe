//! `/v1/usage`, `/v1/top` and `/v1/quotas`.

use std::time::Duration;

use axum::Json;
use axum::extract::State;
use http::StatusCode;
use metcd_client::v1::usage::{Load, Name, NewQuota, Quota, Quotas, Top, TopEntry};

use super::error::{ApiError, Problem, Reply};
use super::extract::{Command, EmptyBody, FromQuery, Idempotency, NoQuery, Query, Reader, Requester, Unconditional};
use super::json::invalid;
use super::params::Params;
use super::respond;
use crate::api::{self, Api, CommandError, RequestError, SetQuota, UsageQuery};

const DEFAULT_INTERVAL: Duration = Duration::from_secs(3);
const MAX_INTERVAL: Duration = Duration::from_secs(600);

fn query(params: &mut Params, depth: u64, limit: u64) -> Result<UsageQuery, ApiError> {
    let prefix = params.bytes("prefix").unwrap_or_default();
    let delimiter = params.bytes("delimiter").unwrap_or_else(|| b"/".to_vec());
    let depth = params.number("depth")?.unwrap_or(depth);
    let limit = params.number("limit")?.unwrap_or(limit);
    params.finish()?;
    if delimiter.is_empty() {
        return Err(invalid("`delimiter` is empty; omit it to use `/`"));
    }
    if depth > metcd_client::v1::usage::UsageQuery::MAX_DEPTH {
        return Err(invalid(format!(
            "`depth` must be 0 to {}",
            metcd_client::v1::usage::UsageQuery::MAX_DEPTH
        )));
    }
    if !(1..=metcd_client::v1::usage::UsageQuery::MAX_LIMIT).contains(&limit) {
        return Err(invalid(format!(
            "`limit` must be 1 to {}",
            metcd_client::v1::usage::UsageQuery::MAX_LIMIT
        )));
    }
    Ok(UsageQuery {
        prefix,
        delimiter,
        depth: depth as usize,
        limit: limit as usize,
    })
}

impl FromQuery for UsageQuery {
    fn from_query(params: &mut Params) -> Result<Self, ApiError> {
        query(params, 1, 100)
    }
}

/// `GET /v1/usage`
pub(crate) async fn usage(State(api): State<Api>, caller: Reader, Query(query): Query<UsageQuery>) -> Reply {
    let usage = api::usage_response(api.usage(&caller.context(), query).await?);
    Ok(respond::at_revision(Json(&usage), usage.revision))
}

pub(crate) struct TopOptions {
    interval: Duration,
    query: UsageQuery,
}

impl FromQuery for TopOptions {
    fn from_query(params: &mut Params) -> Result<Self, ApiError> {
        Ok(TopOptions {
            interval: params.duration("wait", false, MAX_INTERVAL)?.unwrap_or(DEFAULT_INTERVAL),
            query: query(params, 2, 10)?,
        })
    }
}

/// `GET /v1/top`
pub(crate) async fn top(
    State(api): State<Api>,
    caller: Requester,
    Query(TopOptions { interval, query }): Query<TopOptions>,
) -> Reply<Json<Top>> {
    let top = api.top(&caller.context(), query, interval).await?;
    Ok(Json(Top {
        seconds: interval.as_secs_f64(),
        total: load(top.total),
        keys: entries(top.keys, Name::key),
        prefixes: entries(top.prefixes, Name::prefix),
        users: entries(top.users, Name::User),
        addresses: entries(top.addresses, |address| Name::Address(address.to_string())),
    }))
}

fn load(load: api::Load) -> Load {
    Load {
        writes: load.writes,
        written_bytes: load.written_bytes,
        reads: load.reads,
    }
}

fn entries<T>(list: Vec<(T, api::Load)>, name: impl Fn(T) -> Name) -> Vec<TopEntry> {
    let entry = |(item, of_item)| TopEntry {
        name: name(item),
        load: load(of_item),
    };
    list.into_iter().map(entry).collect()
}

/// `GET /v1/quotas`
pub(crate) async fn quotas(State(api): State<Api>, caller: Reader, _: NoQuery) -> Reply {
    let (revision, reports) = api.quotas(&caller.context()).await?;
    let quotas = reports.into_iter().map(|report| Quota {
        name: Name::prefix(report.quota.prefix.to_vec()),
        per_child: report.quota.per_child,
        max_bytes: report.quota.max_bytes,
        bytes: report.bytes,
        largest_child: report.largest_child.map(Name::prefix),
    });
    let quotas = quotas.collect();
    Ok(respond::at_revision(Json(Quotas { revision, quotas }), revision))
}

/// Parses the name of a quota into the command that removes it.
impl FromQuery for SetQuota {
    fn from_query(params: &mut Params) -> Result<Self, ApiError> {
        let prefix = params.bytes("prefix");
        let per_child = params.flag("per_child")?;
        let is_for_all = params.flag("all")?;
        params.finish()?;
        let prefix = match (prefix, is_for_all) {
            (None, true) => Vec::new(),
            (Some(prefix), false) if !prefix.is_empty() => prefix,
            _ => {
                return Err(invalid(
                    "a `prefix` that is not empty is required; for all keys, use `all=true` instead",
                ));
            }
        };
        Ok(SetQuota {
            prefix: prefix.into(),
            per_child,
            max_bytes: 0,
        })
    }
}

/// `PUT /v1/quotas`
pub(crate) async fn set_quota(
    State(api): State<Api>,
    caller: Requester,
    Query(quota): Query<SetQuota>,
    Command(NewQuota { max_bytes }, idempotency): Command<NewQuota>,
) -> Reply {
    if max_bytes == 0 {
        return Err(invalid("`max_bytes` must be at least 1; use DELETE to remove the quota"));
    }
    let applied = api
        .set_quota(&caller.context(), SetQuota { max_bytes, ..quota }, idempotency)
        .await?;
    Ok(respond::applied(&applied, StatusCode::NO_CONTENT))
}

/// `DELETE /v1/quotas`
pub(crate) async fn remove_quota(
    State(api): State<Api>,
    caller: Requester,
    Query(quota): Query<SetQuota>,
    _: Unconditional,
    idempotency: Idempotency,
    _: EmptyBody,
) -> Reply {
    match api.set_quota(&caller.context(), quota, idempotency.key()).await {
        Ok(applied) => Ok(respond::applied(&applied, StatusCode::NO_CONTENT)),
        Err(failed) if failed.rejection == RequestError::State(CommandError::NotFound) => Err(ApiError {
            problem: Problem::NoSuchQuota,
            ..failed.into()
        }),
        Err(failed) => Err(failed.into()),
    }
}

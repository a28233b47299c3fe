//! `/v1/usage`, `/v1/top` and `/v1/quotas`.

use std::time::Duration;

use http::StatusCode;

use super::call::{HttpCall, Reply};
use super::error::{ApiError, Problem};
use super::json::invalid;
use super::params::Params;
use super::respond;
use crate::api::{self, CommandError, RequestError, SetQuota, UsageQuery};
use crate::v1::usage::{Load, Name, NewQuota, Quota, Quotas, Top, TopEntry, Usage};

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
    if depth > UsageQuery::MAX_DEPTH {
        return Err(invalid(format!("`depth` must be 0 to {}", UsageQuery::MAX_DEPTH)));
    }
    if !(1..=UsageQuery::MAX_LIMIT).contains(&limit) {
        return Err(invalid(format!("`limit` must be 1 to {}", UsageQuery::MAX_LIMIT)));
    }
    Ok(UsageQuery {
        prefix,
        delimiter,
        depth: depth as usize,
        limit: limit as usize,
    })
}

/// `GET /v1/usage`
pub(super) async fn usage(call: &mut HttpCall<'_>) -> Reply {
    let context = call.read_context()?;
    let query = query(&mut call.params, 1, 100)?;
    let usage = Usage::from(call.app.api.usage(&context, query).await?);
    Ok(respond::at_revision(respond::ok(&usage), usage.revision))
}

/// `GET /v1/top`
pub(super) async fn top(call: &mut HttpCall<'_>) -> Reply {
    let context = call.context()?;
    let interval = call.params.duration("wait", false, MAX_INTERVAL)?.unwrap_or(DEFAULT_INTERVAL);
    let query = query(&mut call.params, 2, 10)?;
    let top = call.app.api.top(&context, query, interval).await?;
    Ok(respond::ok(&Top {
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
pub(super) async fn quotas(call: &mut HttpCall<'_>) -> Reply {
    let context = call.finish_read_params()?;
    let (revision, reports) = call.app.api.quotas(&context).await?;
    let quotas = reports.into_iter().map(|report| Quota {
        name: Name::prefix(report.quota.prefix.to_vec()),
        per_child: report.quota.per_child,
        max_bytes: report.quota.max_bytes,
        bytes: report.bytes,
        largest_child: report.largest_child.map(Name::prefix),
    });
    let quotas = quotas.collect();
    Ok(respond::at_revision(respond::ok(&Quotas { revision, quotas }), revision))
}

/// Parses the name of a quota into the command that removes it.
fn named(call: &mut HttpCall<'_>) -> Result<SetQuota, ApiError> {
    let (prefix, per_child) = (call.params.bytes("prefix"), call.params.flag("per_child")?);
    call.finish_params()?;
    let prefix = prefix.ok_or_else(|| invalid("`prefix` is required; `prefix=` matches all keys"))?;
    Ok(SetQuota {
        prefix: prefix.into(),
        per_child,
        max_bytes: 0,
    })
}

/// `PUT /v1/quotas`
pub(super) async fn set_quota(call: &mut HttpCall<'_>) -> Reply {
    let quota = named(call)?;
    let (context, NewQuota { max_bytes }, idempotency) = call.read_command().await?;
    if max_bytes == 0 {
        return Err(invalid("`max_bytes` must be at least 1; use DELETE to remove the quota"));
    }
    let applied = call
        .app
        .api
        .set_quota(&context, SetQuota { max_bytes, ..quota }, idempotency)
        .await?;
    Ok(respond::applied(&applied, respond::empty(StatusCode::NO_CONTENT)))
}

/// `DELETE /v1/quotas`
pub(super) async fn remove_quota(call: &mut HttpCall<'_>) -> Reply {
    let quota = named(call)?;
    let context = call.context()?;
    call.reject_conditions()?;
    call.read_nothing(context.deadline).await?;
    let idempotency = call.idempotency(None, &[])?;
    match call.app.api.set_quota(&context, quota, idempotency).await {
        Ok(applied) => Ok(respond::applied(&applied, respond::empty(StatusCode::NO_CONTENT))),
        Err(failed) if failed.rejection == RequestError::State(CommandError::NotFound) => Err(ApiError {
            problem: Problem::NoSuchQuota,
            ..failed.into()
        }),
        Err(failed) => Err(failed.into()),
    }
}

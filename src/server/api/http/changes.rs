//! `GET /v1/changes`: the history of a key range, newest first.

use axum::Json;
use axum::extract::State;
use axum::response::Response;
use serde::Serialize;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::error::{ApiError, Reply};
use super::extract::{FromQuery, Query, Reader};
use super::json::invalid;
use super::objects::{BytesField, Kv};
use super::params::Params;
use super::{respond, span};
use crate::api::{Api, Event, EventKind, HistoryPage, HistoryQuery};

const DEFAULT_LIMIT: u64 = 100;
const MAX_LIMIT: u64 = 1000;
/// A page ends after the revision that reaches this size.
const MAX_PAGE_BYTES: usize = 8 << 20;

pub(crate) struct ChangesOptions {
    query: HistoryQuery,
    with_totals: bool,
}

impl FromQuery for ChangesOptions {
    fn from_query(params: &mut Params) -> Result<Self, ApiError> {
        let key = params.bytes("key");
        let range = span::from_params(params)?;
        let limit = params.number("limit")?.unwrap_or(DEFAULT_LIMIT);
        let before = params.revision("before")?;
        let want_prev = params.flag("prev")?;
        let with_totals = params.flag("totals")?;
        let with_values = match params.bytes("values").as_deref() {
            None | Some(b"true") => true,
            Some(b"false") => false,
            Some(_) => return Err(invalid("`values` must be `true` or `false`")),
        };
        params.finish()?;
        if !(1..=MAX_LIMIT).contains(&limit) {
            return Err(invalid(format!("`limit` must be 1 to {MAX_LIMIT}")));
        }
        let query = HistoryQuery {
            span: span::of_key_or_range(key, range)?,
            before,
            limit: limit as usize,
            want_prev,
            keys_only: !with_values,
            max_bytes: MAX_PAGE_BYTES,
            max_value_bytes: 0,
        };
        Ok(ChangesOptions { query, with_totals })
    }
}

/// `GET /v1/changes`
pub(crate) async fn changes(State(api): State<Api>, caller: Reader, Query(options): Query<ChangesOptions>) -> Reply {
    let ChangesOptions { query, with_totals } = options;
    let with_values = !query.keys_only;
    let encode = move |page, totals| respond_with_page(&page, totals, with_values);
    Ok(api.history(&caller.context(), query, with_totals, encode).await?)
}

#[derive(Serialize)]
struct PageJson<'a> {
    changes: Vec<ChangeJson<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    next: Option<u64>,
}

#[derive(Serialize)]
struct ChangeJson<'a> {
    revision: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    time: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    user: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    total_events: Option<u64>,
    events: Vec<EventJson<'a>>,
}

/// The same object as in a watch.
#[derive(Serialize)]
struct EventJson<'a> {
    #[serde(flatten)]
    change: KeyChange<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    prev: Option<Kv<'a>>,
}

#[derive(Serialize)]
#[serde(tag = "type", content = "kv", rename_all = "lowercase")]
enum KeyChange<'a> {
    Put(Kv<'a>),
    Delete {
        #[serde(flatten)]
        key: BytesField<'a>,
        mod_revision: u64,
    },
}

fn respond_with_page(page: &HistoryPage, totals: Vec<Option<u64>>, with_values: bool) -> Response {
    let changes = page.changes.iter().zip(totals).map(|(past, total_events)| ChangeJson {
        revision: past.change.revision,
        time: past.time_ms.and_then(rfc_3339),
        user: past.user.as_deref(),
        total_events,
        events: past.change.events.iter().map(|event| describe(event, with_values)).collect(),
    });
    let body = PageJson {
        changes: changes.collect(),
        next: page.next,
    };
    respond::at_revision(Json(body), page.revision)
}

fn describe(event: &Event, with_values: bool) -> EventJson<'_> {
    EventJson {
        change: match event.kind {
            EventKind::Put => KeyChange::Put(Kv::of(&event.kv, with_values)),
            EventKind::Delete => KeyChange::Delete {
                key: BytesField("key", &event.kv.key),
                mod_revision: event.kv.mod_revision,
            },
        },
        prev: event.prev.as_ref().map(|prev| Kv::of(prev, with_values)),
    }
}

/// Formats milliseconds since 1970 as `2026-12-31T23:59:59.999Z`.
fn rfc_3339(ms: u64) -> Option<String> {
    let time = OffsetDateTime::from_unix_timestamp_nanos(i128::from(ms) * 1_000_000).ok()?;
    time.format(&Rfc3339).ok()
}

//! `GET /v1/changes`: the history of a key range, newest first.

use http::StatusCode;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::call::{HttpCall, Reply};
use super::json::{self, invalid};
use super::{respond, span, watch};
use crate::api::{HistoryPage, HistoryQuery, PastChange, PrevValues};

const DEFAULT_LIMIT: u64 = 100;
const MAX_LIMIT: u64 = 1000;
/// A page ends after the revision that reaches this size.
const MAX_PAGE_BYTES: usize = 8 << 20;

/// `GET /v1/changes`
pub(super) async fn changes(call: &mut HttpCall<'_>) -> Reply {
    let context = call.read_context()?;
    let (key, range) = (call.params.bytes("key"), span::from_params(&mut call.params)?);
    let limit = call.params.number("limit")?.unwrap_or(DEFAULT_LIMIT);
    let before = call.params.revision("before")?;
    let want_prev = call.params.flag("prev")?;
    let with_values = match call.params.bytes("values").as_deref() {
        None | Some(b"true") => true,
        Some(b"false") => false,
        Some(_) => return Err(invalid("`values` must be `true` or `false`")),
    };
    call.params.finish()?;
    if !(1..=MAX_LIMIT).contains(&limit) {
        return Err(invalid(format!("`limit` must be 1 to {MAX_LIMIT}")));
    }
    let query = HistoryQuery {
        span: span::of_key_or_range(key, range)?,
        before,
        limit: limit as usize,
        want_prev,
        max_bytes: MAX_PAGE_BYTES,
    };
    let encode = move |page| respond_with_page(&page, with_values);
    let prev_values = if with_values { PrevValues::Loaded } else { PrevValues::Omitted };
    Ok(call.app.api.history_with(&context, query, prev_values, encode).await?)
}

fn respond_with_page(page: &HistoryPage, with_values: bool) -> axum::response::Response {
    let mut body = Vec::new();
    json::write_list(
        &mut body,
        "{\"changes\":",
        &page.changes,
        |body, PastChange { time_ms, user, change }| {
            json::write_number(body, "{\"revision\":", change.revision);
            for (name, text) in [(",\"time\":", &time_ms.and_then(rfc_3339)), (",\"user\":", user)] {
                if let Some(text) = text {
                    body.extend_from_slice(name.as_bytes());
                    json::write_text(body, text);
                }
            }
            json::write_list(body, ",\"events\":", change.events.iter(), |body, event| {
                watch::write_event(body, event, with_values)
            });
            body.push(b'}');
        },
    );
    if let Some(next) = page.next {
        json::write_number(&mut body, ",\"next\":", next);
    }
    body.push(b'}');
    respond::at_revision(respond::with_body(StatusCode::OK, respond::JSON, body), page.revision)
}

/// Formats milliseconds since 1970 as `2026-12-31T23:59:59.999Z`.
fn rfc_3339(ms: u64) -> Option<String> {
    let time = OffsetDateTime::from_unix_timestamp_nanos(i128::from(ms) * 1_000_000).ok()?;
    time.format(&Rfc3339).ok()
}

//! `GET /v1/changes`: the history of a key range, newest first.

use http::StatusCode;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::call::{HttpCall, Reply};
use super::json::{self, invalid};
use super::{respond, span, watch};
use crate::api::{HistoryPage, HistoryQuery, PastChange};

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
        Some(_) => return Err(invalid("`values` must be `true` or `false`".to_owned())),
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
    Ok(call
        .app
        .api
        .history(&context, query, move |page| respond_with_page(&page, with_values))
        .await?)
}

fn respond_with_page(page: &HistoryPage, with_values: bool) -> axum::response::Response {
    let mut body = b"{\"changes\":[".to_vec();
    for (at, PastChange { time_ms, user, change }) in page.changes.iter().enumerate() {
        body.extend_from_slice(if at > 0 { b"," } else { b"" });
        json::write_number(&mut body, "{\"revision\":", change.revision);
        if let Some(time) = time_ms.and_then(rfc_3339) {
            body.extend_from_slice(b",\"time\":");
            json::write_text(&mut body, &time);
        }
        if let Some(user) = user {
            body.extend_from_slice(b",\"user\":");
            json::write_text(&mut body, user);
        }
        body.extend_from_slice(b",\"events\":[");
        for (at, event) in change.events.iter().enumerate() {
            body.extend_from_slice(if at > 0 { b"," } else { b"" });
            watch::write_event(&mut body, event, with_values);
        }
        body.extend_from_slice(b"]}");
    }
    body.push(b']');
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

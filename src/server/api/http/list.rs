//! Range requests: paginated lists, NDJSON streams and range deletes.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::State;
use axum::response::Response;
use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use metcd_client::v1::Deleted;

use super::accept::{Form, negotiate};
use super::error::{ApiError, Reply};
use super::extract::{FromQuery, Idempotency, Query, Reader, Requester, Unconditional};
use super::folders;
use super::json::{self, invalid};
use super::lock;
use super::page::{Links, PageToken, token_after};
use super::params::Params;
use super::respond;
use super::span;
use super::state::App;
use crate::api::{
    Api, DeleteRange, FailedRequest, Fence, FolderQuery, KeySpan, KeyValue, LargePage, Listed, RangePage, RangeQuery, RangeStream,
};
use crate::listener::WriteTimeout;

const PATH: &str = "/v1/kv";
/// The path prefix that a proxy removed.
static X_FORWARDED_PREFIX: HeaderName = HeaderName::from_static("x-forwarded-prefix");

/// Default and maximum number of keys per JSON page.
pub(super) const DEFAULT_LIMIT: u64 = 1000;
pub(super) const MAX_LIMIT: u64 = 10_000;
/// A JSON page ends early, with `more`, when its keys and values exceed this.
const MAX_PAGE_BYTES: usize = 16 << 20;

pub(crate) struct ListOptions {
    query: RangeQuery,
    limit: Option<u64>,
    after: Option<Vec<u8>>,
    prefix: Option<Vec<u8>>,
    delimiter: Option<Vec<u8>>,
    /// The query string of the next page, without its token.
    next_query: String,
}

impl FromQuery for ListOptions {
    fn from_query(params: &mut Params) -> Result<Self, ApiError> {
        let span = span::from_params(params)?.unwrap_or_else(|| KeySpan::prefix(b""));
        let options = ListOptions {
            query: RangeQuery {
                revision: params.revision("revision")?,
                descending: descending(params.bytes("order").as_deref())?,
                keys_only: params.flag("keys_only")?,
                count_only: params.flag("count_only")?,
                with_count: true,
                max_bytes: MAX_PAGE_BYTES,
                ..RangeQuery::of(span)
            },
            limit: params.number("limit")?,
            after: params.bytes("after"),
            prefix: params.bytes("prefix"),
            delimiter: params.bytes("delimiter"),
            next_query: params.without("after"),
        };
        params.finish()?;
        if options.limit.is_some_and(|limit| !(1..=MAX_LIMIT).contains(&limit)) {
            return Err(invalid(format!("`limit` must be 1 to {MAX_LIMIT}")));
        }
        Ok(options)
    }
}

/// `GET /v1/kv`
pub(crate) async fn list(State(app): State<Arc<App>>, caller: Reader, Query(options): Query<ListOptions>, headers: HeaderMap) -> Reply {
    let ListOptions {
        mut query,
        limit,
        after,
        prefix,
        delimiter,
        next_query,
    } = options;
    let mut context = caller.context();
    let in_cluster = |response| respond::in_cluster(response, app.api.cluster_id());
    let mut counted = None;
    if let Some(after) = &after {
        counted = continue_after(&mut query, after)?;
        context.consistency.follow(query.revision.unwrap_or(0));
    }
    let folders = delimiter
        .map(|delimiter| folders::query(query.clone(), prefix, delimiter))
        .transpose()?;
    let form = negotiate(&headers, Form::Json, Form::Ndjson);
    if form == Form::Ndjson && folders.is_some() {
        return Err(invalid("`delimiter` is not supported with NDJSON: request `application/json`"));
    }
    if form == Form::Ndjson {
        query.with_count = query.count_only || (limit.is_some() && counted.is_none());
        let range = app.api.stream_range(&context, query.clone(), limit).await?;
        return Ok(in_cluster(stream_range(range, query, counted, app.config.limits.max_stream)));
    }
    query.limit = usize::try_from(limit.unwrap_or(DEFAULT_LIMIT)).unwrap_or(usize::MAX);
    let links = Links {
        path: match headers.contains_key(&X_FORWARDED_PREFIX) {
            true => "",
            false => PATH,
        },
        query: next_query,
    };
    if let Some(mut folders) = folders {
        folders.range.limit = query.limit;
        let encode = move |query: &FolderQuery, page| folders::respond_with_page(query, &page, counted, &links);
        return Ok(in_cluster(app.api.folders(&context, folders, encode).await?));
    }
    let links = Arc::new(links);
    let to_encode = links.clone();
    let encode = move |query: &RangeQuery, page| respond_with_page(query, &page, counted, &to_encode);
    Ok(in_cluster(match app.api.list(&context, query.clone(), |_| 0, encode).await? {
        Listed::Whole(response) => response,
        Listed::Large(page) => respond_with_large_page(&query, *page, counted, &links),
    }))
}

fn descending(order: Option<&[u8]>) -> Result<bool, ApiError> {
    match order {
        None | Some(b"asc") => Ok(false),
        Some(b"desc") => Ok(true),
        Some(_) => Err(invalid("`order` must be `asc` or `desc`")),
    }
}

/// Applies a page token to the query. Returns the number of keys in the range if the token contains it.
fn continue_after(query: &mut RangeQuery, after: &[u8]) -> Result<Option<u64>, ApiError> {
    let token = PageToken::decode(after, &query.span, query.descending)?;
    if query.revision.is_some_and(|revision| revision != token.revision) {
        return Err(invalid("`revision` differs from the revision of the previous page"));
    }
    query.revision = Some(token.revision);
    query.after = Some(token.last_key);
    // Older releases put no count into the tokens of folder lists.
    let counted = Some(token.count).filter(|count| *count > 0);
    query.with_count = counted.is_none();
    Ok(counted)
}

fn next_token(query: &RangeQuery, page: &RangePage, count: u64) -> Option<String> {
    let last = page.kvs.last().filter(|_| page.more)?;
    Some(token_after(query, &last.key, page.revision, count))
}

fn respond_with_page(query: &RangeQuery, page: &RangePage, counted: Option<u64>, links: &Links) -> Response {
    let count = counted.unwrap_or(page.count);
    let next = next_token(query, page, count);
    let mut body = buffer_for(&page.kvs);
    json::write_number(&mut body, "{\"revision\":", page.revision);
    json::write_kvs(&mut body, ",\"kvs\":", &page.kvs, !query.keys_only);
    write_end_of_page(&mut body, count, next.as_deref());
    links.respond(
        respond::with_body(StatusCode::OK, respond::JSON, body),
        page.revision,
        next.as_deref(),
    )
}

/// Returns the same document as [`respond_with_page`], in chunks.
fn respond_with_large_page(query: &RangeQuery, page: LargePage, counted: Option<u64>, links: &Links) -> Response {
    let summary = &page.summary;
    let revision = summary.revision;
    let count = counted.unwrap_or(summary.count);
    let next = summary.more.then(|| token_after(query, &summary.last_key, revision, count));
    let head = Bytes::from(format!("{{\"revision\":{revision},\"kvs\":["));
    let mut tail = b"]".to_vec();
    write_end_of_page(&mut tail, count, next.as_deref());
    let with_values = !query.keys_only;
    let chunks = page.into_chunks(move |chunk| {
        let mut out = buffer_for(&chunk.kvs);
        for kv in &chunk.kvs {
            json::write_kv(&mut out, kv, with_values);
            out.push(b',');
        }
        if chunk.is_last {
            out.pop();
            out.extend_from_slice(&tail);
        }
        Bytes::from(out)
    });
    let body = Body::from_stream(stream::iter([Ok(head)]).chain(chunks.map_err(abort)));
    links.respond(respond::with_body(StatusCode::OK, respond::JSON, body), revision, next.as_deref())
}

fn buffer_for(kvs: &[KeyValue]) -> Vec<u8> {
    let bytes: usize = kvs.iter().map(|kv| kv.key.len() + kv.value.len() + 120).sum();
    Vec::with_capacity(bytes + 128)
}

fn write_end_of_page(out: &mut Vec<u8>, count: u64, next: Option<&str>) {
    json::write_number(out, ",\"count\":", count);
    match next {
        Some(token) => {
            out.extend_from_slice(b",\"more\":true,\"next\":");
            json::write_text(out, token);
        }
        None => out.extend_from_slice(b",\"more\":false,\"next\":null"),
    }
    out.push(b'}');
}

/// An error aborts the body, so that clients can detect the truncation.
fn abort(failed: FailedRequest) -> io::Error {
    io::Error::other(ApiError::from(failed).problem.code())
}

/// The state of an NDJSON response.
struct Lines {
    range: RangeStream,
    /// The original query, to which the page token is bound.
    query: RangeQuery,
    /// The number of keys in the range, for the page token. Counted only if the request has a limit.
    counted: Option<u64>,
    sent: u64,
}

fn stream_range(range: RangeStream, query: RangeQuery, counted: Option<u64>, max_stream: Duration) -> Response {
    let revision = range.revision();
    let lines = Lines {
        range,
        query,
        counted,
        sent: 0,
    };
    let body = Body::from_stream(stream::unfold(lines, |mut lines| async move {
        let chunk = lines.next().await?;
        Some((chunk, lines))
    }));
    let mut response = respond::at_revision(respond::stream(respond::NDJSON, body), revision);
    response.extensions_mut().insert(WriteTimeout(Some(max_stream)));
    response.headers_mut().insert(header::VARY, HeaderValue::from_static("Accept"));
    response
}

impl Lines {
    /// Returns the next chunk.
    async fn next(&mut self) -> Option<Result<Bytes, io::Error>> {
        if self.range.is_over() {
            return None;
        }
        let page = self.range.next().await;
        Some(page.map(|page| self.encode(&page)).map_err(abort))
    }

    fn encode(&mut self, page: &RangePage) -> Bytes {
        let mut out = buffer_for(&page.kvs);
        for kv in &page.kvs {
            json::write_kv(&mut out, kv, !self.query.keys_only);
            out.push(b'\n');
        }
        if self.query.with_count && self.sent == 0 {
            self.counted = Some(page.count);
        }
        self.sent += page.kvs.len() as u64;
        if self.range.is_over() {
            let count = if self.query.count_only { page.count } else { self.sent };
            json::write_number(&mut out, "{\"end\":true,\"count\":", count);
            // The `limit` was reached. The token works with both JSON and NDJSON.
            if let Some(token) = next_token(&self.query, page, self.counted.unwrap_or(count)) {
                out.extend_from_slice(b",\"more\":true,\"next\":");
                json::write_text(&mut out, &token);
            }
            out.extend_from_slice(b"}\n");
        }
        out.into()
    }
}

const ALL_KEYS: &str = "to delete from the first key, use `start=%00`";

pub(crate) struct DeleteOptions {
    span: KeySpan,
    fence: Option<Fence>,
}

impl FromQuery for DeleteOptions {
    fn from_query(params: &mut Params) -> Result<Self, ApiError> {
        let span = span::from_params(params)?;
        for bound in ["prefix", "start"] {
            if params.is(bound, b"") {
                return Err(invalid(format!("`{bound}` is empty, as with an unset variable; {ALL_KEYS}")));
            }
        }
        let fence = lock::fence(params)?;
        params.finish()?;
        let Some(span) = span else {
            return Err(invalid(format!("`prefix`, `start` or `end` is required; {ALL_KEYS}")));
        };
        Ok(DeleteOptions { span, fence })
    }
}

/// `DELETE /v1/kv`
pub(crate) async fn delete_range(
    State(api): State<Api>,
    caller: Requester,
    Query(DeleteOptions { span, fence }): Query<DeleteOptions>,
    _: Unconditional,
    idempotency: Idempotency,
) -> Reply {
    let context = caller.context();
    let idempotency = idempotency.key();
    let delete = DeleteRange {
        span,
        ..DeleteRange::default()
    };
    let applied = match &fence {
        None => api.delete_range(&context, delete, idempotency).await?,
        Some(fence) => Box::pin(api.fenced_delete_range(&context, fence, delete, idempotency)).await?,
    };
    let body = Deleted {
        revision: applied.revision,
        deleted: applied.result.deleted,
    };
    Ok(respond::applied(&applied, Json(body)))
}

pub(crate) struct HashOptions {
    revision: Option<u64>,
}

impl FromQuery for HashOptions {
    fn from_query(params: &mut Params) -> Result<Self, ApiError> {
        Ok(HashOptions {
            revision: params.revision("revision")?,
        })
    }
}

/// `GET /v1/hash`
pub(crate) async fn hash(State(api): State<Api>, caller: Reader, Query(HashOptions { revision }): Query<HashOptions>) -> Reply {
    let (revision, hash) = api.hash(&caller.context(), revision).await?;
    let body = serde_json::json!({"revision": revision, "hash": format!("{hash:032x}")});
    Ok(respond::at_revision(Json(body), revision))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_is_counted_if_the_token_of_an_older_member_has_no_count() {
        for (count, counted) in [(0, None), (5, Some(5))] {
            let mut query = RangeQuery::of(KeySpan::prefix(b"a/"));
            let token = token_after(&query, b"a/1", 7, count);
            assert_eq!(continue_after(&mut query, token.as_bytes()), Ok(counted));
            assert_eq!(query.with_count, counted.is_none());
        }
    }
}

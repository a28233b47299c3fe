//! `GET /v1/kv?delimiter=/`: lists one level of a key hierarchy.

use axum::Json;
use axum::response::Response;
use serde::Serialize;

use super::error::ApiError;
use super::json::invalid;
use super::objects::{BytesField, Kv};
use super::page::{Links, token_after};
use crate::api::{FolderPage, FolderQuery, RangeQuery};

/// Checks that the range supports a delimiter and builds the query.
pub(super) fn query(range: RangeQuery, prefix: Option<Vec<u8>>, delimiter: Vec<u8>) -> Result<FolderQuery, ApiError> {
    if delimiter.is_empty() {
        return Err(invalid("`delimiter` is empty; omit it for a flat list"));
    }
    if range.count_only {
        return Err(invalid("`delimiter` and `count_only` exclude each other"));
    }
    let is_prefix = range.span == crate::api::KeySpan::prefix(prefix.as_deref().unwrap_or_default());
    if !is_prefix {
        return Err(invalid("`delimiter` can be used with `prefix`, but not with `start` or `end`"));
    }
    Ok(FolderQuery {
        range,
        prefix_len: prefix.map_or(0, |prefix| prefix.len()),
        delimiter,
    })
}

/// Encodes one page. `counted` is the number of keys with the prefix, from the first page.
pub(super) fn respond_with_page(query: &FolderQuery, page: &FolderPage, counted: Option<u64>, links: &Links) -> Response {
    let count = counted.unwrap_or(page.count);
    let next = page.next.as_ref().map(|last| token_after(&query.range, last, page.revision, count));
    let body = PageJson {
        revision: page.revision,
        folders: page.folders.iter().map(|folder| BytesField("key", folder)).collect(),
        kvs: page.kvs.iter().map(|kv| Kv::of(kv, !query.range.keys_only)).collect(),
        count,
        more: next.is_some(),
        next: next.as_deref(),
    };
    links.respond(Json(body), page.revision, next.as_deref())
}

#[derive(Serialize)]
struct PageJson<'a> {
    revision: u64,
    folders: Vec<BytesField<'a>>,
    kvs: Vec<Kv<'a>>,
    count: u64,
    more: bool,
    next: Option<&'a str>,
}

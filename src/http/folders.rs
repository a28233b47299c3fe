//! `GET /v1/kv?delimiter=/`: lists one level of a key hierarchy.

use axum::response::Response;

use super::error::ApiError;
use super::json::{self, invalid};
use super::list::{self, Links};
use super::page::PageToken;
use crate::api::{FolderPage, FolderQuery, RangeQuery};

/// Checks that the range supports a delimiter and builds the query.
pub(super) fn query(range: RangeQuery, prefix: Option<Vec<u8>>, delimiter: Vec<u8>) -> Result<FolderQuery, ApiError> {
    if delimiter.is_empty() {
        return Err(invalid("`delimiter` is empty; omit it for a flat list".to_owned()));
    }
    if range.count_only {
        return Err(invalid("`delimiter` and `count_only` exclude each other".to_owned()));
    }
    let is_prefix = range.span == crate::api::KeySpan::prefix(prefix.as_deref().unwrap_or_default());
    if !is_prefix {
        return Err(invalid(
            "`delimiter` can be used with `prefix`, but not with `start` or `end`".to_owned(),
        ));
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
    let next = page.next.as_ref().map(|last| {
        let token = PageToken {
            revision: page.revision,
            count,
            last_key: last.clone(),
        };
        token.encode(&query.range.span, query.range.descending)
    });
    let mut body = Vec::new();
    json::write_number(&mut body, "{\"revision\":", page.revision);
    body.extend_from_slice(b",\"folders\":[");
    for (at, folder) in page.folders.iter().enumerate() {
        body.extend_from_slice(if at > 0 { b",{" } else { b"{" });
        json::write_bytes(&mut body, "key", folder);
        body.push(b'}');
    }
    body.extend_from_slice(b"],\"kvs\":[");
    for (at, kv) in page.kvs.iter().enumerate() {
        body.extend_from_slice(if at > 0 { b"," } else { b"" });
        json::write_kv(&mut body, kv, !query.range.keys_only);
    }
    list::finish_page(body, page.revision, count, next, links)
}

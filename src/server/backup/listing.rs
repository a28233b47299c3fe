//! Removes names from the listings of a bucket that object_store rejects, such as `a//b`. One such object would fail the whole listing.
//! Also observes the pages of a listing, which object_store hides.

use std::cell::{Cell, RefCell};
use std::collections::HashSet;
use std::pin::{Pin, pin};
use std::time::Duration;

use object_store::ClientOptions;
use object_store::client::{HttpClient, HttpConnector, HttpError, HttpRequest, HttpResponse, HttpService};
use tokio::time::{Instant, timeout_at};
use xxhash_rust::xxh3::xxh3_64;

use super::http_client;
use super::request::{Cause, Failure};

/// The element of an object and that of its name: in S3 and Google Cloud Storage, and in Azure.
const ELEMENTS: [[&str; 4]; 2] = [
    ["<Contents>", "</Contents>", "<Key>", "</Key>"],
    ["<Blob>", "</Blob>", "<Name>", "</Name>"],
];

/// The pages that one listing has received.
struct Pages {
    /// Hashes of their queries. A repeated page is no progress.
    seen: RefCell<HashSet<u64>>,
    last_at: Cell<Instant>,
}

tokio::task_local! {
    static PAGES: Pages;
}

/// Runs a listing until it gets no new page for `limit`. In a versioned bucket, delete markers can cause thousands of empty pages.
pub(super) async fn while_progressing<T>(limit: Duration, listing: impl Future<Output = T>) -> Result<T, Failure> {
    let pages = Pages {
        seen: RefCell::default(),
        last_at: Cell::new(Instant::now()),
    };
    let deadline = || PAGES.with(|pages| pages.last_at.get()) + limit;
    let limited = async {
        let mut listing = pin!(listing);
        while Instant::now() < deadline() {
            if let Ok(listed) = timeout_at(deadline(), &mut listing).await {
                return Ok(listed);
            }
        }
        Err(Failure {
            cause: Cause::Timeout,
            message: format!("no response within {} s", limit.as_secs()),
        })
    };
    PAGES.scope(pages, limited).await
}

/// Creates the HTTP clients of object_store.
#[derive(Debug)]
pub(super) struct Connector;

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let client = http_client::new(options).map_err(|source| object_store::Error::Generic {
            store: "HTTP client",
            source,
        })?;
        Ok(HttpClient::new(Filter(client)))
    }
}

#[derive(Debug)]
struct Filter(HttpClient);

impl HttpService for Filter {
    fn call<'a, 'b>(&'a self, request: HttpRequest) -> Pin<Box<dyn Future<Output = Result<HttpResponse, HttpError>> + Send + 'b>>
    where
        'a: 'b,
    {
        let query = request.uri().query().unwrap_or_default();
        let page = xxh3_64(query.as_bytes());
        let is_listing = query.split('&').any(|parameter| matches!(parameter, "list-type=2" | "comp=list"));
        Box::pin(async move {
            let response = self.0.execute(request).await?;
            if !is_listing || !response.status().is_success() {
                return Ok(response);
            }
            let (head, body) = response.into_parts();
            let listing = without_invalid_names(&String::from_utf8_lossy(&body.bytes().await?));
            let _ = PAGES.try_with(|pages| {
                if pages.seen.borrow_mut().insert(page) {
                    pages.last_at.set(Instant::now());
                }
            });
            Ok(HttpResponse::from_parts(head, listing.into()))
        })
    }
}

/// XML escapes `<` in names, so a search for the tags is exact. A character reference is kept only if it is not a control character.
pub(super) fn without_invalid_names(listing: &str) -> String {
    let is_valid = |name: &str| {
        let has_control_reference = name.split("&#").skip(1).any(|rest| {
            let number = rest.split(';').next().unwrap_or_default();
            let code = number
                .strip_prefix('x')
                .map_or_else(|| number.parse(), |hex| u32::from_str_radix(hex, 16));
            code.ok().and_then(char::from_u32).is_none_or(char::is_control)
        });
        !has_control_reference && object_store::path::Path::parse(name).is_ok()
    };
    let Some([open, close, name_open, name_close]) = ELEMENTS.into_iter().find(|[open, ..]| listing.contains(open)) else {
        return listing.to_owned();
    };
    let mut kept = String::with_capacity(listing.len());
    for piece in listing.split_inclusive(close) {
        let (before, object) = piece.split_at(piece.find(open).unwrap_or(piece.len()));
        let name = object.split_once(name_open).and_then(|(_, rest)| rest.split_once(name_close));
        kept.push_str(if name.is_some_and(|(name, _)| is_valid(name)) {
            piece
        } else {
            before
        });
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_invalid_names_are_removed() {
        for [open, close, name_open, name_close] in ELEMENTS {
            let listing = |names: &[&str]| {
                let objects = names
                    .iter()
                    .map(|name| format!("{open}{name_open}{name}{name_close}<Size>1</Size>{close}"));
                format!("<List><Prefix>p</Prefix>{}<Next>token</Next></List>", objects.collect::<String>())
            };
            let names = ["p//a", "p/b", "p/../c", "p/&#x1;", "p/&#39;d&amp;", "p/e\n"];
            assert_eq!(without_invalid_names(&listing(&names)), listing(&["p/b", "p/&#39;d&amp;"]));
        }
    }
}

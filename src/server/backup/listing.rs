//! The filter and the time limit of all listings of a bucket.
//!
//! The filter removes names that object_store rejects, such as `a//b`, because one of them would fail the whole listing. It also observes
//! the pages of a listing, which object_store hides.

use std::cell::{Cell, RefCell};
use std::collections::HashSet;
use std::pin::{Pin, pin};
use std::time::Duration;

use object_store::client::{HttpClient, HttpConnector, HttpError, HttpRequest, HttpResponse, HttpService};
use object_store::{ClientOptions, ObjectStore, ObjectStoreExt as _};
use tokio::time::{Instant, sleep, timeout_at};
use xxhash_rust::xxh3::xxh3_64;

use super::http_client;
use super::names::owner_name;
use super::request::{Cause, Failure, IDLE_TIMEOUT, within};

/// Time limit of one page, for which the store can have to skip millions of delete markers.
const PAGE_TIMEOUT: Duration = Duration::from_secs(300);
/// Interval of the small requests that distinguish a slow listing from a store that does not respond.
const PING_INTERVAL: Duration = Duration::from_secs(5);

/// The elements of an object and of a common prefix, with those of their names: in S3 and Google Cloud Storage, and in Azure.
const ELEMENTS: [[&str; 4]; 4] = [
    ["<Contents>", "</Contents>", "<Key>", "</Key>"],
    ["<CommonPrefixes>", "</CommonPrefixes>", "<Prefix>", "</Prefix>"],
    ["<Blob>", "</Blob>", "<Name>", "</Name>"],
    ["<BlobPrefix>", "</BlobPrefix>", "<Name>", "</Name>"],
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

/// Runs a listing of `store` while it gets new pages, and while the store responds to other requests.
pub(super) async fn run<T>(store: &dyn ObjectStore, listing: impl Future<Output = object_store::Result<T>>) -> Result<T, Failure> {
    let silence = async {
        loop {
            sleep(PING_INTERVAL).await;
            if let Err(failure) = within(IDLE_TIMEOUT, store.head(&owner_name(0).into())).await {
                return failure;
            }
        }
    };
    tokio::select! {
        listed = while_progressing(PAGE_TIMEOUT, listing) => Ok(listed??),
        failure = silence => Err(failure),
    }
}

/// Runs a listing until it gets no new page for `limit`. In a versioned bucket, delete markers can cause thousands of empty pages.
async fn while_progressing<T>(limit: Duration, listing: impl Future<Output = T>) -> Result<T, Failure> {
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
            if !is_listing {
                return self.0.execute(request).await;
            }
            // A lost request looks like a slow one, and would stop the backup for the whole time limit.
            let again = request.clone();
            let repeated = async {
                sleep(IDLE_TIMEOUT).await;
                self.page(again).await.ok().filter(|response| response.status().is_success())
            };
            let response = tokio::select! {
                response = self.page(request) => response?,
                // A failed repetition must not cancel the slow request.
                Some(response) = repeated => response,
            };
            if response.status().is_success() {
                note_page(page);
            }
            Ok(response)
        })
    }
}

impl Filter {
    async fn page(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let response = self.0.execute(request).await?;
        if !response.status().is_success() {
            return Ok(response);
        }
        let (head, body) = response.into_parts();
        let listing = without_invalid_names(&String::from_utf8_lossy(&body.bytes().await?));
        Ok(HttpResponse::from_parts(head, listing.into()))
    }
}

fn note_page(page: u64) {
    let _ = PAGES.try_with(|pages| {
        if pages.seen.borrow_mut().insert(page) {
            pages.last_at.set(Instant::now());
        }
    });
}

pub(super) fn without_invalid_names(listing: &str) -> String {
    ELEMENTS.into_iter().fold(listing.to_owned(), without_invalid_elements)
}

/// XML escapes `<` in names, so a search for the tags is exact. A character reference is kept only if it is not a control character.
fn without_invalid_elements(listing: String, [open, close, name_open, name_close]: [&str; 4]) -> String {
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
    if !listing.contains(open) {
        return listing;
    }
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
        let listing = |names: &[&str]| {
            let elements = ELEMENTS.iter().flat_map(|[open, close, name_open, name_close]| {
                let element = move |name: &&str| format!("{open}{name_open}{name}{name_close}<Size>1</Size>{close}");
                names.iter().map(element)
            });
            format!(
                "<List><Prefix>p//</Prefix>{}<Next>token</Next></List>",
                elements.collect::<String>()
            )
        };
        let names = ["p//a", "p/b", "p//", "p/../c", "p/./", "p/&#x1;", "p/&#39;d&amp;", "p/e\n", "p/f/"];
        assert_eq!(without_invalid_names(&listing(&names)), listing(&["p/b", "p/&#39;d&amp;", "p/f/"]));
    }

    #[tokio::test]
    async fn a_repeated_page_is_no_progress() {
        let endless = async {
            loop {
                note_page(1);
                sleep(Duration::from_millis(1)).await;
            }
        };
        let result: Result<(), Failure> = while_progressing(Duration::from_millis(50), endless).await;
        assert_eq!(result.unwrap_err().cause, Cause::Timeout);
    }
}

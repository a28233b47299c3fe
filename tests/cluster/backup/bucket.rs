//! A simulated S3 bucket in memory, with the faults of real stores.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use axum::body::Bytes;
use axum::extract::{DefaultBodyLimit, Query, State};
use axum::response::{IntoResponse as _, Response};
use http::{HeaderMap, Method, StatusCode, Uri};
use parking_lot::{Mutex, MutexGuard};
use tokio::task::JoinHandle;

/// The objects of the bucket, and its faults.
#[derive(Debug, Clone, Default)]
pub struct Content {
    pub objects: BTreeMap<String, Bytes>,
    /// Listed, but not returned.
    pub archived: BTreeSet<String>,
    /// Objects can be created, but not replaced or deleted.
    pub is_locked: bool,
    /// The lock has the error of Cloudflare R2.
    pub is_r2: bool,
    /// Deletions lack the permission.
    pub denies_deletes: bool,
    /// The responses to this number of stored objects are lost.
    pub lost_responses: u32,
    /// This number of requests gets 503.
    pub overloaded: u64,
    /// Access keys that are rejected.
    pub denied: BTreeSet<String>,
    /// Access keys that cannot write.
    pub read_only: BTreeSet<String>,
    pub capacity: Option<usize>,
    pub rejects_checksums: bool,
    /// Delete markers: the number of empty pages that precede the objects of a directory, and the duration of each.
    pub empty_pages: BTreeMap<&'static str, (u32, Duration)>,
    /// This number of listings never gets a response.
    pub lost_listings: u32,
    /// Requests get no response until this is cleared.
    pub is_silent: bool,
    /// A listing with a delimiter returns common prefixes. Some stores ignore it.
    pub has_delimiter: bool,
    /// The number of requests by kind.
    pub requests: BTreeMap<&'static str, u64>,
    /// The number of deleted objects.
    pub deleted: u64,
    /// The number of requests that can delete only one object.
    pub single_deletions: u64,
    /// The `User-Agent` of the last request.
    pub agent: String,
}

pub struct Bucket {
    pub url: String,
    content: Arc<Mutex<Content>>,
    task: JoinHandle<()>,
}

impl Bucket {
    pub async fn start(content: Content) -> Bucket {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("s3://bucket?endpoint=http://{}", listener.local_addr().unwrap());
        let content = Arc::new(Mutex::new(content));
        let app = axum::Router::new().fallback(serve).layer(DefaultBodyLimit::disable());
        let app = app.with_state(content.clone());
        let task = tokio::spawn(async move { axum::serve(listener, app).await.unwrap() });
        Bucket { url, content, task }
    }

    pub fn content(&self) -> MutexGuard<'_, Content> {
        self.content.lock()
    }
}

impl Drop for Bucket {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Content {
    /// Returns the sorted names with a prefix.
    pub fn names(&self, prefix: &str) -> Vec<String> {
        self.objects.keys().filter(|name| name.starts_with(prefix)).cloned().collect()
    }

    pub fn count(&self, kind: &str) -> u64 {
        self.requests.get(kind).copied().unwrap_or(0)
    }

    fn lock_error(&self) -> Error {
        match self.is_r2 {
            true => (StatusCode::CONFLICT, "ObjectLockedByBucketPolicy"),
            false => (StatusCode::FORBIDDEN, "RetentionPolicyNotMet"),
        }
    }

    /// Returns the empty page that a listing gets, with its duration.
    fn empty_page(&self, query: &BTreeMap<String, String>) -> Option<(String, Duration)> {
        let (count, duration) = *self.empty_pages.get(query.get("prefix").map_or("", String::as_str))?;
        let number: u32 = query.get("continuation-token").map_or(0, |token| token.parse().unwrap());
        let next = number + 1;
        let page = format!("<ListBucketResult><NextContinuationToken>{next}</NextContinuationToken></ListBucketResult>");
        (number < count).then_some((page, duration))
    }

    fn put(&mut self, name: &str, headers: &HeaderMap, body: Bytes) -> Result<Bytes, Error> {
        let exists = self.objects.contains_key(name);
        if exists && headers.contains_key("if-none-match") {
            return Err((StatusCode::PRECONDITION_FAILED, "PreconditionFailed"));
        } else if exists && self.is_locked {
            return Err(self.lock_error());
        } else if self
            .capacity
            .is_some_and(|capacity| self.objects.values().map(Bytes::len).sum::<usize>() + body.len() > capacity)
        {
            return Err((StatusCode::FORBIDDEN, "QuotaExceeded"));
        }
        self.archived.remove(name);
        self.objects.insert(name.to_owned(), body);
        let is_lost = self.lost_responses > 0;
        self.lost_responses -= u32::from(is_lost);
        if is_lost {
            Err((StatusCode::BAD_GATEWAY, "BadGateway"))
        } else {
            Ok(Bytes::new())
        }
    }

    fn list(&self, query: &BTreeMap<String, String>) -> Bytes {
        let parameter = |name| query.get(name).map_or("", String::as_str);
        let objects = self.objects.iter();
        let objects = objects.filter(|(name, _)| name.starts_with(parameter("prefix")) && name.as_str() > parameter("start-after"));
        let rows = objects.map(|(name, object)| {
            if self.has_delimiter
                && query.contains_key("delimiter")
                && let Some((directory, _)) = name[parameter("prefix").len()..].split_once('/')
            {
                return format!(
                    "<CommonPrefixes><Prefix>{}{directory}/</Prefix></CommonPrefixes>",
                    parameter("prefix")
                );
            }
            let size = object.len();
            format!("<Contents><Key>{name}</Key><Size>{size}</Size><LastModified>2026-01-01T00:00:00Z</LastModified></Contents>")
        });
        format!("<ListBucketResult>{}</ListBucketResult>", rows.collect::<String>()).into()
    }

    fn delete(&mut self, request: &str) -> Result<Bytes, Error> {
        if self.denies_deletes {
            return Err((StatusCode::FORBIDDEN, "AccessDenied"));
        }
        if self.is_locked {
            return Err(self.lock_error());
        }
        let mut rows = String::new();
        for (name, _) in request.split("<Key>").filter_map(|rest| rest.split_once("</Key>")) {
            self.objects.remove(name);
            self.deleted += 1;
            rows += &format!("<Deleted><Key>{name}</Key></Deleted>");
        }
        Ok(format!("<DeleteResult>{rows}</DeleteResult>").into())
    }
}

type Error = (StatusCode, &'static str);

async fn serve(
    State(content): State<Arc<Mutex<Content>>>,
    Query(query): Query<BTreeMap<String, String>>,
    (method, uri, headers): (Method, Uri, HeaderMap),
    body: Bytes,
) -> Response {
    let name = uri.path().trim_start_matches("/bucket").trim_start_matches('/');
    let authorization = headers.get("authorization").map_or("", |header| header.to_str().unwrap());
    let has_key = |keys: &BTreeSet<String>| keys.iter().any(|key| authorization.contains(&format!("Credential={key}/")));
    let kind = match method.as_str() {
        "GET" if name.is_empty() => "list",
        "GET" => "get",
        "HEAD" => "head",
        "PUT" => "put",
        _ => "delete",
    };
    while content.lock().is_silent {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    if kind == "list" && content.lock().lost_listings > 0 {
        content.lock().lost_listings -= 1;
        std::future::pending::<()>().await;
    }
    let empty_page = content.lock().empty_page(&query).filter(|_| kind == "list");
    if let Some((page, duration)) = empty_page {
        tokio::time::sleep(duration).await;
        return page.into_response();
    }
    let has_checksum = headers.keys().any(|header| header.as_str().contains("checksum"));
    let content = &mut *content.lock();
    *content.requests.entry(kind).or_default() += 1;
    content.single_deletions += u64::from(method == Method::DELETE);
    content.agent = headers.get("user-agent").map_or("", |header| header.to_str().unwrap()).to_owned();
    let is_overloaded = content.overloaded > 0;
    content.overloaded -= u64::from(is_overloaded);
    let result = match kind {
        _ if is_overloaded => Err((StatusCode::SERVICE_UNAVAILABLE, "SlowDown")),
        _ if has_key(&content.denied) => Err((StatusCode::FORBIDDEN, "InvalidAccessKeyId")),
        "put" | "delete" if has_key(&content.read_only) => Err((StatusCode::FORBIDDEN, "AccessDenied")),
        _ if has_checksum && content.rejects_checksums => Err((StatusCode::BAD_REQUEST, "InvalidArgument")),
        "list" => Ok(content.list(&query)),
        "put" => content.put(name, &headers, body),
        "delete" if method == Method::DELETE => content.delete(&format!("<Key>{name}</Key>")),
        "delete" => content.delete(&String::from_utf8_lossy(&body)),
        "get" if content.archived.contains(name) && content.objects.contains_key(name) => {
            Err((StatusCode::FORBIDDEN, "InvalidObjectState"))
        }
        _ => content.objects.get(name).cloned().ok_or((StatusCode::NOT_FOUND, "NoSuchKey")),
    };
    match result {
        Ok(body) => ([("etag", "\"0\""), ("last-modified", "Thu, 01 Jan 2026 00:00:00 GMT")], body).into_response(),
        Err((status, code)) => (status, format!("<Error><Code>{code}</Code></Error>")).into_response(),
    }
}

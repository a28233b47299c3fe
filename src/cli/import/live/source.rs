//! The client for the source etcd. Calls are retried across member restarts and connection failures.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use metcd_client::Trust;
use metcd_client::member_url::MemberUrl;
use metcd_core::state::command::KeySpan;
use metcd_server::api::etcd::client::{Code, Connection, ResponseStream, Status, Trouble};
use metcd_storage::etcd_proto::etcdserverpb::watch_request::RequestUnion;
use metcd_storage::etcd_proto::etcdserverpb::{
    AuthenticateRequest, AuthenticateResponse, LeaseLeasesRequest, LeaseLeasesResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
    RangeRequest, RangeResponse, ResponseHeader, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use metcd_storage::etcd_proto::mvccpb::{Event, KeyValue};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

use super::kine;
use super::report::Report;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Long enough for a busy member to return a large page.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
const PAUSE: Duration = Duration::from_millis(500);
/// A larger page is requested again with fewer keys.
const MAX_PAGE_BYTES: usize = 64 << 20;
/// Target size of a page.
const PAGE_BYTES: usize = 4 << 20;
const MAX_PAGE_KEYS: usize = 10_000;
const FIRST_PAGE_KEYS: usize = 500;
/// Approximate number of pages per requested subrange. Subranges are needed because etcd counts all keys in the range for every page.
const PAGES_IN_A_PART: usize = 8;
/// Size limit of other responses, including a watch event with a value of maximum size.
const MAX_ANSWER_BYTES: usize = 64 << 20;
/// Maximum number of concurrent queries of single leases or keys.
const QUERIES_AT_ONCE: usize = 64;
/// Number of such queries that share one call timeout.
const QUERIES_IN_A_CALL: usize = 1000;
/// Replaces an open end of a range.
const HIGH_BOUND: &[u8] = b"\xff\xff\xff\xff";
const RANGE: &str = "etcdserverpb.KV/Range";

/// A key range in the format of etcd.
#[derive(Debug, Clone)]
pub(super) struct Span {
    pub(super) start: Bytes,
    pub(super) end: Bytes,
}

impl Span {
    pub(super) fn prefix(prefix: &[u8]) -> Span {
        // `\0` means unbounded.
        let end = KeySpan::prefix(prefix).end.unwrap_or(Bytes::from_static(b"\0"));
        let start = if prefix.is_empty() { b"\0" } else { prefix };
        Span {
            start: Bytes::copy_from_slice(start),
            end,
        }
    }

    /// Returns the rest of the range from `start`.
    pub(super) fn from(&self, start: Bytes) -> Span {
        Span {
            start,
            end: self.end.clone(),
        }
    }

    /// Returns the subrange of keys that share their first `shared` bytes with the start key.
    fn part(&self, shared: usize) -> Span {
        let prefix = Span::prefix(self.start.get(..shared).unwrap_or(&self.start));
        let is_part = match (prefix.bound(), self.bound()) {
            (Some(end), Some(bound)) => end < bound,
            (end, _) => end.is_some(),
        };
        Span {
            start: self.start.clone(),
            end: if is_part { prefix.end } else { self.end.clone() },
        }
    }

    fn request(&self) -> RangeRequest {
        RangeRequest {
            key: self.start.clone(),
            range_end: self.end.clone(),
            ..RangeRequest::default()
        }
    }

    pub(super) fn contains(&self, key: &[u8]) -> bool {
        self.start[..] <= *key && self.bound().is_none_or(|bound| *key < bound[..])
    }

    /// Returns the exclusive upper bound, if any.
    pub(super) fn bound(&self) -> Option<&Bytes> {
        Some(&self.end).filter(|end| end[..] != *b"\0")
    }
}

/// Credentials for etcd.
pub(super) struct Login {
    pub(super) name: String,
    pub(super) password: String,
}

/// Sorted keys at one revision.
pub(super) struct Page {
    pub(super) kvs: Vec<KeyValue>,
    pub(super) revision: i64,
    /// Start of the next page, or `None` after the last page.
    pub(super) next: Option<Bytes>,
}

/// Remaining and granted TTL of a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct LeaseTime {
    pub(super) left: Duration,
    pub(super) granted: Duration,
}

/// An etcd cluster. Each clone has its own connection and page size.
pub(super) struct Source {
    urls: Arc<[MemberUrl]>,
    trust: Trust,
    login: Option<Arc<Login>>,
    report: Report,
    /// Index of the current URL.
    at: usize,
    connection: Option<Connection>,
    /// Cluster ID from the first response.
    cluster: Option<u64>,
    /// Maximum duration of an outage. Unlimited if `None`.
    pub(super) timeout: Option<Duration>,
    page_keys: usize,
    /// The size and the number of all keys that were read with their values.
    read_bytes: usize,
    read_keys: usize,
    /// Prefix length of the next subrange. See [`Span::part`].
    shared: usize,
    is_kine: bool,
    /// Suppresses outage messages.
    pub(super) is_quiet: bool,
}

impl Clone for Source {
    fn clone(&self) -> Source {
        Source {
            urls: self.urls.clone(),
            trust: self.trust.clone(),
            login: self.login.clone(),
            report: self.report.clone(),
            connection: None,
            page_keys: FIRST_PAGE_KEYS,
            shared: 0,
            ..*self
        }
    }
}

impl Source {
    /// Creates a source without connecting. `urls` must not be empty.
    pub(super) fn new(urls: Vec<MemberUrl>, trust: Trust, login: Option<Login>, report: Report) -> Source {
        Source {
            urls: urls.into(),
            trust,
            login: login.map(Arc::new),
            report,
            at: 0,
            connection: None,
            cluster: None,
            timeout: None,
            read_bytes: 0,
            read_keys: 0,
            page_keys: FIRST_PAGE_KEYS,
            shared: 0,
            is_kine: false,
            is_quiet: false,
        }
    }

    /// Returns the cluster ID, or 0 before the first response.
    pub(super) fn cluster(&self) -> u64 {
        self.cluster.unwrap_or_default()
    }

    pub(super) fn is_kine(&self) -> bool {
        self.is_kine
    }

    /// Finds out whether the source is kine, which reports a version of etcd.
    pub(super) async fn detect_kine(&mut self) -> Result<(), Trouble> {
        self.is_kine = match self.lease_times(&[1]).await {
            Err(trouble) if kine::is_its_rejection(&trouble) => true,
            Ok(_) | Err(Trouble::Refused(_)) => false,
            Err(trouble) => return Err(trouble),
        };
        Ok(())
    }

    /// Returns the current revision. Needs only the read permission for `span`.
    pub(super) async fn revision(&mut self, span: &Span) -> Result<i64, Trouble> {
        let first_key = Span {
            start: span.start.clone(),
            end: Bytes::new(),
        };
        // kine ignores `count_only` for a single key.
        Ok(self.count(if self.is_kine { span } else { &first_key }).await?.1)
    }

    /// Returns the number of keys and the current revision.
    pub(super) async fn count(&mut self, span: &Span) -> Result<(i64, i64), Trouble> {
        self.count_at(span, 0).await
    }

    /// Like [`count`](Self::count), with the number of keys at `revision` unless that is 0.
    pub(super) async fn count_at(&mut self, span: &Span, revision: i64) -> Result<(i64, i64), Trouble> {
        let request = RangeRequest {
            revision,
            count_only: true,
            ..span.request()
        };
        let response: RangeResponse = self.call(RANGE, &request, MAX_ANSWER_BYTES).await?;
        Ok((response.count, self.revision_of(response.header)?))
    }

    /// Reads each key separately, and returns the existing keys.
    pub(super) async fn get(&mut self, keys: &[Bytes]) -> Result<Vec<KeyValue>, Trouble> {
        let request = |key: &Bytes| RangeRequest {
            key: key.clone(),
            ..RangeRequest::default()
        };
        let mut found = Vec::new();
        for response in self
            .call_each::<RangeResponse>(RANGE, &Vec::from_iter(keys.iter().map(request)))
            .await?
        {
            self.revision_of(response.header)?;
            found.extend(response.kvs.into_iter().filter(|kv| !self.is_kine || kv.key != kine::OWN_KEY));
        }
        Ok(found)
    }

    /// Reads the first page of a range at the current revision.
    pub(super) async fn page(&mut self, span: &Span) -> Result<Page, Trouble> {
        let page = self.read_page(span, RangeRequest::default()).await?;
        let bytes: usize = page.kvs.iter().map(|kv| kv.key.len() + kv.value.len() + 1).sum();
        self.read_bytes = self.read_bytes.saturating_add(bytes);
        self.read_keys = self.read_keys.saturating_add(page.kvs.len());
        if let Some(average) = bytes.checked_div(page.kvs.len()) {
            let fitting = PAGE_BYTES / average.max(1);
            self.page_keys = fitting.clamp(1, (self.page_keys * 4).min(MAX_PAGE_KEYS));
        }
        Ok(page)
    }

    /// Returns a clone for [`page_of_keys`](Self::page_of_keys). etcd loads the values of such a page, so their average size limits it.
    pub(super) fn for_keys(&self) -> Source {
        let mut source = self.clone();
        if let Some(average) = self.read_bytes.checked_div(self.read_keys) {
            source.page_keys = (PAGE_BYTES / average.max(1)).clamp(1, MAX_PAGE_KEYS);
        }
        source
    }

    /// Reads the first page of a range at `revision`, possibly without values.
    pub(super) async fn page_of_keys(&mut self, span: &Span, revision: i64) -> Result<Page, Trouble> {
        let options = RangeRequest {
            revision,
            keys_only: !self.is_kine,
            ..RangeRequest::default()
        };
        self.read_page(span, options).await
    }

    async fn read_page(&mut self, span: &Span, options: RangeRequest) -> Result<Page, Trouble> {
        loop {
            // A subrange is no folder of kine.
            let part = span.part(if self.is_kine() { 0 } else { self.shared });
            let request = RangeRequest {
                key: part.start.clone(),
                range_end: part.end.clone(),
                limit: self.page_keys as i64,
                ..options.clone()
            };
            let mut response = match self.range(request).await {
                Err(Trouble::TooLarge(_)) if self.page_keys > 1 => {
                    self.page_keys = (self.page_keys / 8).max(1);
                    continue;
                }
                response => response?,
            };
            sort(&mut response, &part)?;
            let next = match (response.kvs.first(), response.kvs.last()) {
                (Some(first), Some(last)) if response.more => {
                    if response.count.cast_unsigned() > (response.kvs.len() * PAGES_IN_A_PART) as u64 {
                        let shared = first.key.iter().zip(&last.key).take_while(|(a, b)| a == b).count();
                        self.shared = shared.max(self.shared + 1);
                    }
                    KeySpan::single(&last.key).end
                }
                _ => {
                    self.shared = self.shared.saturating_sub(1);
                    Some(part.end).filter(|end| *end != span.end)
                }
            };
            return Ok(Page {
                revision: self.revision_of(response.header)?,
                next,
                kvs: response.kvs,
            });
        }
    }

    /// Some servers with etcd's API return nothing for an open range, so a bounded range confirms an empty one.
    async fn range(&mut self, mut request: RangeRequest) -> Result<RangeResponse, Trouble> {
        let response: RangeResponse = self.call(RANGE, &request, MAX_PAGE_BYTES).await?;
        if !response.kvs.is_empty() || request.range_end[..] != *b"\0" || request.key[..] >= *HIGH_BOUND {
            return Ok(response);
        }
        request.range_end = Bytes::from_static(HIGH_BOUND);
        self.call(RANGE, &request, MAX_PAGE_BYTES).await
    }

    /// Returns the TTL of each lease, or `None` if it no longer exists.
    pub(super) async fn lease_times(&mut self, ids: &[i64]) -> Result<Vec<(i64, Option<LeaseTime>)>, Trouble> {
        if self.is_kine() {
            return Ok(ids.iter().map(|&id| (id, kine::lease_time(id))).collect());
        }
        let requests = Vec::from_iter(ids.iter().map(|&id| LeaseTimeToLiveRequest { id, keys: false }));
        let times: Vec<LeaseTimeToLiveResponse> = self.call_each("etcdserverpb.Lease/LeaseTimeToLive", &requests).await?;
        let mut left = Vec::with_capacity(times.len());
        for response in times {
            self.revision_of(response.header)?;
            let time = (response.granted_ttl > 0).then(|| LeaseTime {
                left: Duration::from_secs(response.ttl.max(0).cast_unsigned()),
                granted: Duration::from_secs(response.granted_ttl.cast_unsigned()),
            });
            left.push((response.id, time));
        }
        Ok(left)
    }

    /// The ids of all leases.
    pub(super) async fn leases(&mut self) -> Result<Vec<i64>, Trouble> {
        let response: LeaseLeasesResponse = self
            .call("etcdserverpb.Lease/LeaseLeases", &LeaseLeasesRequest {}, MAX_ANSWER_BYTES)
            .await?;
        self.revision_of(response.header)?;
        Ok(response.leases.iter().map(|lease| lease.id).collect())
    }

    /// Watches a range from a revision. If the revision is compacted, the call fails or the first message reports it.
    pub(super) async fn watch(&mut self, span: &Span, from: i64) -> Result<Watch, Trouble> {
        let create = WatchCreateRequest {
            key: span.start.clone(),
            range_end: span.end.clone(),
            start_revision: from,
            progress_notify: true,
            fragment: true,
            ..WatchCreateRequest::default()
        };
        let (requests, answers, header) = self
            .ask(async |connection| {
                let first = WatchRequest {
                    request_union: Some(RequestUnion::CreateRequest(create.clone())),
                };
                let (requests, mut answers) = connection.converse("etcdserverpb.Watch/Watch", first, MAX_ANSWER_BYTES).await?;
                let created: WatchResponse = next(&mut answers).await?;
                if created.canceled {
                    let is_gone = created.compact_revision > 0;
                    let code = if is_gone { Code::OutOfRange } else { Code::PermissionDenied };
                    return Err(Trouble::Refused(Status::new(code, created.cancel_reason)));
                }
                Ok((requests, answers, created.header))
            })
            .await?;
        let revision = self.revision_of(header)?;
        Ok(Watch {
            requests,
            answers,
            revision,
        })
    }

    /// Returns the revision of a response. Fails if the cluster ID changed.
    fn revision_of(&mut self, header: Option<ResponseHeader>) -> Result<i64, Trouble> {
        let header = header.unwrap_or_default();
        if *self.cluster.get_or_insert(header.cluster_id) != header.cluster_id {
            let why = "the cluster ID has changed: if this is expected, run the import again";
            return Err(Trouble::Refused(Status::new(Code::FailedPrecondition, why)));
        }
        Ok(header.revision)
    }

    async fn call<A: prost::Message + Default>(&mut self, name: &str, request: &impl prost::Message, max: usize) -> Result<A, Trouble> {
        self.ask(async |connection| connection.call(name, request, max).await).await
    }

    /// Makes many small calls concurrently. The responses have the order of the requests.
    async fn call_each<A: prost::Message + Default>(&mut self, name: &str, requests: &[impl prost::Message]) -> Result<Vec<A>, Trouble> {
        let mut all = Vec::with_capacity(requests.len());
        for requests in requests.chunks(QUERIES_IN_A_CALL) {
            let responses = self.ask(async |connection| {
                let responses = stream::iter(requests).map(|request| connection.call::<A>(name, request, MAX_ANSWER_BYTES));
                responses.buffered(QUERIES_AT_ONCE).try_collect::<Vec<_>>().await
            });
            all.extend(responses.await?);
        }
        Ok(all)
    }

    /// Retries a call until it succeeds, fails permanently or times out.
    async fn ask<T>(&mut self, question: impl AsyncFn(&Connection) -> Result<T, Trouble>) -> Result<T, Trouble> {
        let begun = Instant::now();
        let limit = self.timeout.map_or(CALL_TIMEOUT, |timeout| timeout.min(CALL_TIMEOUT));
        let mut tries = 0;
        loop {
            let attempt = async {
                let connection = self.connect().await?;
                let silent = |_| Trouble::Lost(format!("no response within {} s", limit.as_secs()));
                timeout(limit, question(&connection)).await.map_err(silent)?
            };
            let trouble = match attempt.await {
                Ok(response) => {
                    if tries >= self.urls.len() && !self.is_quiet {
                        self.report.say("etcd is available again");
                    }
                    return Ok(response);
                }
                Err(trouble) => trouble,
            };
            tries += 1;
            let is_over = self.timeout.is_some_and(|timeout| begun.elapsed() >= timeout);
            // If no URL has ever responded, the URLs are probably wrong.
            let is_unknown = self.cluster.is_none() && tries >= self.urls.len();
            if !is_transient(&trouble) || is_over || is_unknown {
                return Err(trouble);
            }
            if tries == self.urls.len() && !self.is_quiet {
                self.report.say(&format!("etcd does not respond ({trouble}): retrying"));
            }
            self.connection = None;
            self.at = (self.at + 1) % self.urls.len();
            if tries >= self.urls.len() {
                sleep(PAUSE).await;
            }
        }
    }

    async fn connect(&mut self) -> Result<Connection, Trouble> {
        if let Some(connection) = &self.connection {
            return Ok(connection.clone());
        }
        let url = self.urls.get(self.at).ok_or_else(|| Trouble::Lost("no URL".to_owned()))?;
        let named = |trouble| match trouble {
            Trouble::Lost(cause) => Trouble::Lost(format!("{url}: {cause}")),
            Trouble::Handshake(cause) => Trouble::Handshake(format!("{url}: {cause}")),
            Trouble::Refused(_) | Trouble::TooLarge(_) => trouble,
        };
        let silent = |_| Trouble::Lost(format!("no connection within {} s", CONNECT_TIMEOUT.as_secs()));
        let opened = timeout(CONNECT_TIMEOUT, Connection::open(url, &self.trust)).await;
        let mut connection = opened.map_err(silent).and_then(|opened| opened).map_err(named)?;
        if let Some(login) = &self.login {
            let request = AuthenticateRequest {
                name: login.name.clone(),
                password: login.password.clone(),
            };
            let name = "etcdserverpb.Auth/Authenticate";
            match connection.call::<AuthenticateResponse>(name, &request, MAX_ANSWER_BYTES).await {
                Ok(response) => connection.log_in(&response.token)?,
                Err(Trouble::Refused(status)) if status.message.ends_with("authentication is not enabled") => {}
                Err(trouble) => return Err(named(trouble)),
            }
        }
        Ok(self.connection.insert(connection).clone())
    }
}

/// Sorts a page by its bytes. The order of a database can ignore the case. That is harmless within a page.
/// Across pages, the mirror would assign events to the wrong page and lose them.
fn sort(page: &mut RangeResponse, span: &Span) -> Result<(), Trouble> {
    let last = page.kvs.last().map(|kv| kv.key.clone());
    page.kvs.sort_by(|a, b| a.key.cmp(&b.key));
    let starts_early = page.kvs.first().is_some_and(|first| first.key < span.start);
    if starts_early || (page.more && page.kvs.last().map(|kv| &kv.key) != last.as_ref()) {
        let why = "its keys are not sorted by their bytes: use a binary collation in its database";
        return Err(Trouble::Refused(Status::new(Code::FailedPrecondition, why)));
    }
    Ok(())
}

/// Returns whether a retry, possibly on another member, can succeed.
fn is_transient(trouble: &Trouble) -> bool {
    match trouble {
        Trouble::Lost(_) | Trouble::Handshake(_) => true,
        Trouble::TooLarge(_) => false,
        Trouble::Refused(status) => match status.code {
            Code::Unavailable | Code::DeadlineExceeded | Code::Canceled | Code::Internal | Code::Aborted => true,
            // The token may have expired. Reconnecting gets a new token.
            Code::Unauthenticated => true,
            Code::ResourceExhausted => is_overload(status),
            Code::Ok
            | Code::Unknown
            | Code::InvalidArgument
            | Code::NotFound
            | Code::AlreadyExists
            | Code::PermissionDenied
            | Code::FailedPrecondition
            | Code::OutOfRange
            | Code::Unimplemented
            | Code::DataLoss => false,
        },
    }
}

/// etcd reports its overload with the same code as a size limit.
fn is_overload(status: &Status) -> bool {
    status.message.ends_with("too many requests")
}

pub(super) enum WatchMessage {
    /// Events in revision order.
    Changes {
        events: Vec<Event>,
        /// More events of the last revision follow.
        is_part: bool,
    },
    /// The server claims to have sent all events up to this revision.
    Progress(i64),
    /// The start revision is compacted.
    Compacted,
    /// The message exceeds the size limit of either side. A resumed watch would get it again.
    TooLarge,
}

/// An open watch stream.
pub(super) struct Watch {
    requests: mpsc::Sender<WatchRequest>,
    answers: ResponseStream,
    /// Revision of the source when the watch was created.
    pub(super) revision: i64,
}

impl Watch {
    /// Returns the next message. Cancel safe.
    pub(super) async fn next(&mut self) -> Result<WatchMessage, Trouble> {
        let response = match next(&mut self.answers).await {
            Err(Trouble::TooLarge(_)) => return Ok(WatchMessage::TooLarge),
            Err(Trouble::Refused(status)) if status.code == Code::ResourceExhausted && !is_overload(&status) => {
                return Ok(WatchMessage::TooLarge);
            }
            response => response?,
        };
        if response.canceled {
            return match response.compact_revision {
                0 => Err(Trouble::Lost(response.cancel_reason)),
                _ => Ok(WatchMessage::Compacted),
            };
        }
        if response.events.is_empty() {
            return Ok(WatchMessage::Progress(response.header.unwrap_or_default().revision));
        }
        Ok(WatchMessage::Changes {
            events: response.events,
            is_part: response.fragment,
        })
    }

    /// Requests a progress notification, which the server may ignore.
    pub(super) fn ask_progress(&self) {
        let request = WatchRequest {
            request_union: Some(RequestUnion::ProgressRequest(WatchProgressRequest {})),
        };
        // If the queue is full, a request is already pending.
        let _ = self.requests.try_send(request);
    }
}

async fn next(responses: &mut ResponseStream) -> Result<WatchResponse, Trouble> {
    let response = responses.next().await?;
    response.ok_or_else(|| Trouble::Lost("the watch was closed".to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_order_is_accepted_only_within_a_page() {
        let sorted = |start: &'static str, keys: [&'static str; 3], more| {
            let kvs = keys.map(|key| KeyValue {
                key: key.into(),
                ..KeyValue::default()
            });
            let mut page = RangeResponse {
                kvs: kvs.into(),
                more,
                ..RangeResponse::default()
            };
            sort(&mut page, &Span::prefix(b"").from(start.into())).ok()?;
            Some(page.kvs.iter().map(|kv| char::from(kv.key[0])).collect::<String>())
        };
        assert_eq!(sorted("A", ["a", "B", "c"], true).as_deref(), Some("Bac"));
        assert_eq!(sorted("A", ["a", "b", "C"], false).as_deref(), Some("Cab"));
        assert_eq!(sorted("A", ["a", "b", "C"], true), None);
        assert_eq!(sorted("a", ["a", "B", "c"], false), None);
    }

    #[test]
    fn subrange_covers_the_keys_with_a_common_prefix() {
        let all = Span::prefix(b"");
        let end = |span: &Span, start: &'static [u8], shared| span.from(Bytes::from_static(start)).part(shared).end;
        assert_eq!(end(&all, b"a/b/1", 0), all.end);
        assert_eq!(end(&all, b"a/b/1", 2), "a0");
        assert_eq!(end(&all, b"a/b/1", 9), "a/b/2");
        assert_eq!(end(&all, b"\xff\xff1", 2), all.end);
        let some = Span::prefix(b"a/b/");
        assert_eq!(end(&some, b"a/b/1", 2), some.end);
        assert_eq!(end(&some, b"a/b/1", 5), "a/b/2");
    }
}

//! The `Watch` service, which multiplexes watches on one stream.
//!
//! A [`Session`] produces the next message when the stream is ready. Each watch is a future ([`feed`]) that resolves with its next update
//! and is then restarted, so idle watches use no CPU time.
//!
//! Invariants:
//! - `created` precedes all events of its watch.
//! - A message contains complete revisions, or is the next fragment of a split message.
//! - The revision of a progress notification is not above any pending event and not below any sent event.
//! - A progress request gets its notification when all watches of the stream have caught up. Requests that wait together share it.
//! - Clients never retry a canceled watch. They resume all watches of a stream that ends with `UNAVAILABLE`, after a new login and on the
//!   next member. A temporary condition therefore ends the stream or delays the watch.
//! - A session never waits for one watch. Open watches deliver their events while a new one waits for a quorum or a permit.
//!
//! With authentication, a watch is created without a quorum. Its first event needs one, because the member must have applied all earlier
//! revocations. Before a stream ends at a graceful shutdown or at the watch limit, an idle watch whose last revision is compacted gets a
//! progress notification, from which it can resume.

mod feed;
pub(super) mod gateway;
mod message;
mod waiting;

use std::collections::{BTreeMap, VecDeque};
use std::task::Poll;

use futures_util::future::{BoxFuture, pending, poll_fn};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _, stream};
use metcd_storage::etcd_proto::etcdserverpb::watch_create_request::FilterType;
use metcd_storage::etcd_proto::etcdserverpb::watch_request::RequestUnion;
use metcd_storage::etcd_proto::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use tokio::sync::oneshot;
use tokio::task::unconstrained;
use tokio::time::Instant;

use self::feed::{Attempt, Feed, Update};
use self::message::Message;
use self::waiting::Waiting;
use super::message::{Framed, Stream};
use super::status::Status;
use super::{Handlers, error, range};
use crate::api::{self, Caller, CommandError, FailedRequest, KeySpan, RequestError, Unavailable, WatchFilter, WatchMark, check_key_size};

/// Cancel reason for a negative start revision. A compacted start revision is reported in `compact_revision` instead.
const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";
/// Watch ID of a message that concerns no watch or all watches.
const NO_WATCH: i64 = -1;
/// Requests behind a waiting watch. If the queue is full and no permit is free, the stream ends.
const MAX_DEFERRED: usize = 64;

impl Handlers {
    /// Serves a watch stream and returns its framed responses.
    pub(super) fn watch(&self, requests: Stream<WatchRequest>) -> Stream<Framed> {
        let session = Session::new(self.clone(), requests);
        let messages = stream::unfold(session, |mut session| async {
            let message = session.next().await?;
            Some((message.map(|message| message.frame()), session))
        });
        messages.boxed()
    }
}

/// A stream of watches.
struct Session {
    handlers: Handlers,
    /// `None` after the client has closed its side. The watches continue.
    requests: Option<Stream<WatchRequest>>,
    open: BTreeMap<i64, Open>,
    feeds: FuturesUnordered<BoxFuture<'static, Option<Feed>>>,
    messages: VecDeque<Message>,
    next_id: i64,
    began: Instant,
    began_without_auth: bool,
    /// The member has accepted the credentials at some time. They cannot change during a stream.
    was_accepted: bool,
    waiting: Option<Waiting>,
    /// Requests that must follow `waiting`, because clients match `created` to their requests by order.
    deferred: VecDeque<RequestUnion>,
    /// The watch for which a progress request waits.
    progress_awaits: Option<i64>,
    /// The status that follows the queued messages.
    end: Option<Status>,
    is_over: bool,
}

/// An open watch.
struct Open {
    span: KeySpan,
    fragment: bool,
    /// Progress of the watch.
    mark: WatchMark,
    /// The last revision that the client knows for this watch. It resumes from there.
    reported_revision: u64,
    /// Dropping the sender cancels the feed.
    _feed: oneshot::Sender<()>,
}

impl Open {
    fn has_caught_up(&self) -> bool {
        WatchMark::common_position([&self.mark]).is_some()
    }
}

enum Step {
    Request(Option<Result<WatchRequest, Status>>),
    Feed(Option<Feed>),
    Attempt(Attempt),
    /// The watch in [`Session::progress_awaits`] has caught up or was canceled.
    CaughtUp,
}

impl Session {
    fn new(handlers: Handlers, requests: Stream<WatchRequest>) -> Session {
        Session {
            began: Instant::now(),
            began_without_auth: !handlers.api.is_auth_enabled(),
            was_accepted: handlers.accepts(&handlers.caller),
            handlers,
            requests: Some(requests),
            open: BTreeMap::new(),
            feeds: FuturesUnordered::new(),
            messages: VecDeque::new(),
            next_id: 0,
            waiting: None,
            deferred: VecDeque::new(),
            progress_awaits: None,
            end: None,
            is_over: false,
        }
    }

    async fn next(&mut self) -> Option<Result<Message, Status>> {
        loop {
            if let Some(message) = self.messages.pop_front() {
                match self.confirm(&message) {
                    Ok(()) => return Some(Ok(message)),
                    Err(failed) => self.fail(message.response.watch_id, failed.rejection),
                }
                continue;
            }
            if self.is_over {
                return self.end.take().map(Err);
            }
            if let Err(status) = self.step().await {
                self.is_over = true;
                return Some(Err(status));
            }
        }
    }

    /// Checks the permission again before events are sent. It may have been revoked while a slow client was not reading.
    fn confirm(&mut self, message: &Message) -> Result<(), FailedRequest> {
        let Some(open) = self.open.get_mut(&message.response.watch_id) else {
            return Ok(());
        };
        if !message.events.is_empty() {
            self.handlers.api.confirm_watch(&self.handlers.caller, &open.span)?;
        }
        // The revision of `created` can be above pending events.
        if !message.response.created
            && let Some(header) = &message.response.header
        {
            open.reported_revision = header.revision.cast_unsigned();
        }
        Ok(())
    }

    /// Reports the error of an open watch, and discards its queued messages. Clients discard incomplete fragments.
    fn fail(&mut self, id: i64, rejection: RequestError) {
        self.messages.retain(|message| message.response.watch_id != id);
        if let Some(status) = error::outdated_credentials(&rejection, self.began_without_auth) {
            self.interrupt(status);
        } else if let RequestError::State(CommandError::Compacted { compacted_revision }) = rejection {
            self.cancel(id, compacted_revision, "");
        } else if let RequestError::State(CommandError::Auth(_)) | RequestError::Shortage(_) = rejection {
            self.cancel(id, 0, &cancel_reason(rejection));
        } else if let RequestError::Unavailable(Unavailable::ShuttingDown) = rejection {
            self.interrupt(error::of(rejection));
        } else {
            self.end_with(error::of(rejection));
        }
    }

    /// Ends the stream of a healthy member, so that the client resumes its watches.
    fn interrupt(&mut self, status: Status) {
        let compacted_revision = self.handlers.api.compacted_revision();
        let mut positions = Vec::new();
        for (id, open) in &self.open {
            // An idle watch would resume in the compacted history. Other watches get no message, because clients may not expect it.
            let is_compacted = compacted_revision > 0 && open.reported_revision <= compacted_revision;
            let delivered_revision = open.mark.delivered_revision();
            if is_compacted && delivered_revision > open.reported_revision {
                positions.push((*id, delivered_revision));
            }
        }
        for (id, revision) in positions {
            self.progress(id, revision);
        }
        self.end_with(status);
    }

    fn end_with(&mut self, status: Status) {
        // Frees the permits, also if the client does not read.
        self.open.clear();
        self.feeds.clear();
        self.waiting = None;
        self.end = Some(status);
        self.is_over = true;
    }

    async fn step(&mut self) -> Result<(), Status> {
        if self.waiting.is_none()
            && let Some(request) = self.deferred.pop_front()
        {
            self.handle(request);
            return Ok(());
        }
        let waiting = &mut self.waiting;
        let attempt = async {
            match waiting {
                Some(waiting) => waiting.attempt.as_mut().await,
                None => pending().await,
            }
        };
        let requests = &mut self.requests;
        let request = async {
            match requests {
                Some(requests) => requests.next().await,
                None => pending().await,
            }
        };
        let (feeds, open, awaited) = (&mut self.feeds, &self.open, self.progress_awaits);
        let feed = poll_fn(|context| {
            if let Poll::Ready(Some(feed)) = feeds.poll_next_unpin(context) {
                return Poll::Ready(Step::Feed(feed));
            }
            // A watch advances only while its feed is polled, and can catch up without an update.
            match awaited {
                Some(id) if open.get(&id).is_none_or(Open::has_caught_up) => Poll::Ready(Step::CaughtUp),
                Some(_) | None => Poll::Pending,
            }
        });
        let step = tokio::select! {
            request = request, if self.deferred.len() < MAX_DEFERRED => Step::Request(request),
            attempt = attempt => Step::Attempt(attempt),
            step = feed => step,
            status = self.handlers.idle(), if self.open.is_empty() => return Err(status),
        };
        match step {
            Step::Request(None) => self.requests = None,
            Step::Request(Some(request)) => {
                if let Some(request) = request?.request_union {
                    self.handle(request);
                }
            }
            Step::Attempt(attempt) => {
                if let Some(waiting) = self.waiting.take() {
                    self.conclude(waiting, attempt);
                }
            }
            // The watch was canceled.
            Step::Feed(None) => {}
            Step::Feed(Some(feed)) => self.pass(feed),
            Step::CaughtUp => self.report_progress(),
        }
        Ok(())
    }

    fn handle(&mut self, request: RequestUnion) {
        match request {
            // Not deferred, because it frees a permit.
            RequestUnion::CancelRequest(cancel) if self.open.contains_key(&cancel.watch_id) => self.cancel(cancel.watch_id, 0, ""),
            RequestUnion::CreateRequest(_) | RequestUnion::CancelRequest(_) if self.waiting.is_some() => self.deferred.push_back(request),
            RequestUnion::CreateRequest(create) => self.create(create),
            RequestUnion::CancelRequest(_) => {}
            // A stream without watches would ignore the request.
            RequestUnion::ProgressRequest(_) if self.waiting.is_some() && self.open.is_empty() => self.deferred.push_back(request),
            RequestUnion::ProgressRequest(_) => self.report_progress(),
        }
    }

    fn create(&mut self, request: WatchCreateRequest) {
        let wanted = request.watch_id;
        if wanted != 0 && self.open.contains_key(&wanted) {
            return self.refuse("mvcc: duplicate watch ID provided on the WatchStream");
        }
        let (filter, from) = match filter(request.clone()) {
            Ok(wanted) => wanted,
            Err(reason) => return self.refuse(&reason),
        };
        let mut waiting = Waiting::new(&self.handlers, request, filter, from);
        // Most attempts need no wait, and then precede the next request.
        match unconstrained(waiting.attempt.as_mut()).now_or_never() {
            Some(attempt) => self.conclude(waiting, attempt),
            None => self.waiting = Some(waiting),
        }
    }

    /// Responds to a create request, or lets it wait for another attempt.
    fn conclude(&mut self, mut waiting: Waiting, attempt: Attempt) {
        match attempt {
            Attempt::Opened { watch, revision } => {
                let Waiting { request, filter, .. } = waiting;
                self.was_accepted = true;
                let id = self.created(request.watch_id, revision);
                self.begin(id, watch, filter.span, request.fragment, request.progress_notify);
            }
            // The client loses nothing, and tries another member.
            Attempt::Undecided(rejection) if self.open.is_empty() => self.end_with(error::of(rejection)),
            Attempt::Undecided(_) => {
                waiting.since = Instant::now();
                self.waiting = Some(waiting.retry(&self.handlers));
            }
            Attempt::Failed(rejection @ RequestError::TooManyWatchers { .. }) => {
                // A stream that is not read cannot cancel a watch, so it could wait forever for its own permits.
                let is_blocked = self.deferred.len() >= MAX_DEFERRED && waiting.is_overdue(self.open.len());
                if is_blocked || waiting.ends_stream(&self.handlers, self.open.len(), self.began) {
                    self.interrupt(error::of(rejection));
                } else {
                    self.waiting = Some(waiting.retry(&self.handlers));
                }
            }
            Attempt::Failed(rejection) => self.not_opened(waiting.request.watch_id, rejection),
        }
    }

    /// Reports a failed create request. A compacted watch is created and canceled immediately.
    fn not_opened(&mut self, wanted: i64, rejection: RequestError) {
        if let RequestError::State(CommandError::Compacted { compacted_revision }) = rejection {
            let id = self.created(wanted, self.handlers.api.revision());
            self.canceled(id, compacted_revision, "");
        } else if let RequestError::State(CommandError::Auth(_)) = rejection {
            self.audit(&rejection);
            // If the credentials were never valid, the client would send them again without end.
            if self.was_accepted
                && let Some(status) = error::outdated_credentials(&rejection, self.began_without_auth)
            {
                self.interrupt(status);
            } else {
                self.refuse(&cancel_reason(rejection));
            }
        } else {
            self.end_with(error::of(rejection));
        }
    }

    /// The response status does not show a denied watch. The HTTP layer already audits anonymous callers.
    fn audit(&self, rejection: &RequestError) {
        if matches!(rejection, RequestError::State(CommandError::Auth(_))) && self.handlers.caller != Caller::Anonymous {
            self.handlers.audit_rejection("etcdserverpb.Watch/Watch");
        }
    }

    /// Queues the `created` response with the requested ID or the next free ID.
    fn created(&mut self, wanted: i64, revision: u64) -> i64 {
        let id = if wanted == 0 { self.free_id() } else { wanted };
        let message = WatchResponse {
            header: self.handlers.header(revision),
            watch_id: id,
            created: true,
            ..WatchResponse::default()
        };
        self.messages.push_back(message.into());
        id
    }

    fn begin(&mut self, id: i64, watch: Box<api::Watch>, span: KeySpan, fragment: bool, progress_notify: bool) {
        let (feed, canceled) = oneshot::channel();
        let open = Open {
            span,
            fragment,
            mark: watch.mark(),
            reported_revision: watch.after(),
            _feed: feed,
        };
        self.open.insert(id, open);
        let progress = progress_notify.then_some(self.handlers.config.etcd.progress_interval);
        let feed = Feed::new(id, watch, progress, canceled);
        if self.handlers.api.is_auth_enabled() {
            self.feeds.push(Box::pin(feed.confirm()));
        } else {
            self.run(feed);
        }
    }

    fn free_id(&mut self) -> i64 {
        while self.open.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        self.next_id - 1
    }

    fn refuse(&mut self, reason: &str) {
        let message = WatchResponse {
            header: self.handlers.header(self.handlers.api.revision()),
            watch_id: NO_WATCH,
            created: true,
            canceled: true,
            cancel_reason: reason.to_owned(),
            ..WatchResponse::default()
        };
        self.messages.push_back(message.into());
    }

    /// Cancels a watch. Unknown IDs are ignored.
    fn cancel(&mut self, id: i64, compact_revision: u64, reason: &str) {
        if self.open.remove(&id).is_some() {
            self.canceled(id, compact_revision, reason);
        }
    }

    fn canceled(&mut self, id: i64, compact_revision: u64, reason: &str) {
        let message = WatchResponse {
            header: self.handlers.header(self.handlers.api.revision()),
            watch_id: id,
            canceled: true,
            compact_revision: compact_revision.cast_signed(),
            cancel_reason: reason.to_owned(),
            ..WatchResponse::default()
        };
        self.messages.push_back(message.into());
    }

    fn run(&self, feed: Feed) {
        self.feeds.push(Box::pin(feed.next()));
    }

    /// Queues the update of a watch and restarts its feed.
    fn pass(&mut self, mut feed: Feed) {
        let id = feed.id();
        match feed.take_update() {
            Update::None => {}
            Update::Progress(revision) => self.progress(id, revision),
            Update::Changes(changes) => {
                let Some(open) = self.open.get(&id) else { return };
                message::push(&mut self.messages, &self.handlers, id, &changes, open.fragment);
            }
            Update::NotConfirmed(rejection) => {
                self.audit(&rejection);
                return self.fail(id, rejection);
            }
            Update::Refused(rejection) => return self.fail(id, rejection),
        }
        self.run(feed);
    }

    fn progress(&mut self, watch_id: i64, revision: u64) {
        let message = WatchResponse {
            header: self.handlers.header(revision),
            watch_id,
            ..WatchResponse::default()
        };
        self.messages.push_back(message.into());
    }

    /// Queues one progress notification for all watches. If a watch has pending events or starts in the future, waits for that watch.
    fn report_progress(&mut self) {
        // The search ends at the first watch that lags.
        let mut last = None;
        let watches = self.open.iter().inspect(|(id, _)| last = Some(**id));
        match WatchMark::common_position(watches.map(|(_, open)| &open.mark)) {
            Some(revision) => {
                self.progress_awaits = None;
                self.progress(NO_WATCH, revision);
            }
            None => self.progress_awaits = last,
        }
    }
}

/// Formats a cancel reason in the syntax that clients parse.
fn cancel_reason(rejection: RequestError) -> String {
    let status = error::of(rejection);
    format!("rpc error: code = {} desc = {}", status.code.name(), status.message)
}

/// Converts a create request to a filter and an optional start revision. The error is the cancel reason.
pub(super) fn filter(request: WatchCreateRequest) -> Result<(WatchFilter, Option<u64>), String> {
    if request.start_revision < 0 {
        return Err(COMPACTED.to_owned());
    }
    let key = if request.key.is_empty() { "\0".into() } else { request.key };
    for bound in [&key, &request.range_end] {
        check_key_size(bound).map_err(|rejection| error::of(rejection).message)?;
    }
    let span = range::span(key, request.range_end);
    if span.is_empty() {
        return Err("mvcc: watcher range is empty".to_owned());
    }
    let leaves_out = |kind: FilterType| request.filters.contains(&(kind as i32));
    let filter = WatchFilter {
        span,
        puts: !leaves_out(FilterType::Noput),
        deletes: !leaves_out(FilterType::Nodelete),
        want_prev: request.prev_kv,
    };
    Ok((filter, range::revision(request.start_revision)))
}

//! `GET /v1/watch`: streams changes as server-sent events or NDJSON.
//!
//! Each chunk is produced on demand from a [`Watch`] that holds at most one batch. A slow watcher therefore uses bounded memory and delays
//! no other client. It catches up from history unless that is compacted.
//!
//! A browser's `EventSource` never reconnects after a status other than 200. Without a leader, an event stream therefore sends its headers
//! and waits ([`patient`]).
//!
//! Invariants:
//! - Each revision is one message. An [`initial`] state can take several.
//! - `open` is the first message, and no message follows `error`.
//! - `progress` is sent only after all changes up to its revision, and only by a member that is current.

mod event_id;
mod initial;
mod patient;

use std::io;
use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::response::Response;
use bytes::Bytes;
use futures_util::stream;
use http::header::{HeaderMap, HeaderName};
use http::{HeaderValue, header};
use tokio::task::yield_now;
use tokio::time::Instant;

pub(crate) use self::patient::comment;
use super::accept::{Form, negotiate};
use super::error::{ApiError, Problem, Reply};
use super::extract::{FromQuery, Query, Reader};
use super::json::{self, invalid};
use super::objects::{self, StreamError};
use super::params::{Params, decimal};
use super::respond;
use super::span;
use crate::api::{
    Api, Changes, CommandError, Encoded, Event, EventKind, KeyValue, PrevValues, RequestError, RevisionEvents, Watch, WatchFilter,
};
use crate::listener::{Background, SharesMemory, WriteTimeout};

static LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");
/// An event stream sends its headers within this time, even without a leader.
pub(crate) const HEAD_WITHIN: Duration = Duration::from_secs(1);
/// An event stream that has not started after this time, or after a longer `timeout`, ends with an error. Otherwise its comments would keep
/// the client on an isolated member.
pub(crate) const START_WITHIN: Duration = Duration::from_secs(15);
/// Idle time before a progress notification.
const PROGRESS_EVERY: Duration = Duration::from_secs(10);
/// A change with up to this number of events is encoded once for all watchers. Larger changes are encoded in chunks for each watcher.
const SHARED_EVENTS: usize = 128;
/// A chunk of a large change ends after the event that reaches this size.
const PIECE_BYTES: usize = 64 << 10;
/// See [`Feed::gives_way`].
const MUCH_BYTES: usize = 16 << 10;

pub(crate) struct WatchOptions {
    from_revision: Option<u64>,
    filter: WatchFilter,
    keys_only: bool,
    initial: bool,
}

impl FromQuery for WatchOptions {
    fn from_query(params: &mut Params) -> Result<Self, ApiError> {
        let from_revision = params.revision("from_revision")?;
        let key = params.bytes("key");
        let range = span::from_params(params)?;
        let (puts, deletes) = match params.bytes("only").as_deref() {
            None => (true, true),
            Some(b"put") => (true, false),
            Some(b"delete") => (false, true),
            Some(_) => return Err(invalid("`only` must be `put` or `delete`")),
        };
        let want_prev = params.flag("prev")?;
        let keys_only = params.flag("keys_only")?;
        let initial = params.flag("initial")?;
        params.finish()?;
        if initial && from_revision.is_some() {
            return Err(invalid(
                "`initial` and `from_revision` exclude each other; to resume, send `Last-Event-ID`",
            ));
        }
        let span = span::of_key_or_range(key, range)?;
        let filter = WatchFilter {
            span,
            puts,
            deletes,
            want_prev,
        };
        Ok(WatchOptions {
            from_revision,
            filter,
            keys_only,
            initial,
        })
    }
}

/// `GET /v1/watch`
pub(crate) async fn watch(State(api): State<Api>, caller: Reader, Query(options): Query<WatchOptions>, headers: HeaderMap) -> Reply {
    let context = caller.context();
    let WatchOptions {
        from_revision,
        filter,
        keys_only,
        initial,
    } = options;
    let resumed = resume_point(&headers, from_revision)?;
    let form = negotiate(&headers, Form::EventStream, Form::Ndjson);
    let format = Format {
        form,
        keys_only,
        has_last_id: resumed.is_some(),
        cluster: initial.then_some(0),
    };
    let prev_values = if keys_only { PrevValues::Omitted } else { PrevValues::Loaded };
    let watch = match initial {
        true => {
            let resumed = resumed.filter(|revision| *revision != initial::NO_STATE);
            api.watch(&context, filter, resumed)?.with_initial_state()
        }
        false => api.watch(&context, filter, resumed)?,
    };
    let mut watch = watch.with_prev_values(prev_values);
    if headers.contains_key(&LAST_EVENT_ID) {
        watch = watch.with_decoder(event_id::revision);
    }
    if form == Form::Ndjson {
        watch.ready(context.deadline, context.stages).await?;
    } else if let Err(failed) = watch
        .ready(context.deadline.min(Instant::now() + HEAD_WITHIN), context.stages)
        .await
    {
        // Neither waiting nor reconnecting fixes an authentication or permission error.
        if let RequestError::State(CommandError::Auth(_)) = failed.rejection {
            return Err(failed.into());
        }
        let deadline = context.deadline.max(Instant::now() + START_WITHIN);
        let response = respond_before_start(patient::body(watch, failed.rejection, format, deadline));
        return Ok(respond::in_cluster(response, api.cluster_id()));
    }
    let feed = Feed::new(watch.open()?, format);
    let after = feed.watch.after();
    let body = Body::from_stream(stream::unfold(feed, |mut feed| async move {
        let chunk = feed.next_chunk().await?;
        Some((chunk, feed))
    }));
    let response = respond::at_revision(respond_with(form, body), after);
    Ok(respond::in_cluster(response, api.cluster_id()))
}

/// Marks an event stream that has the status 200 although its member is unavailable.
#[derive(Clone)]
pub(crate) struct NotStarted;

/// Builds the response of an event stream that waits for its start.
pub(crate) fn respond_before_start(body: Body) -> Response {
    let mut response = respond_with(Form::EventStream, body);
    response.extensions_mut().insert(NotStarted);
    response
}

/// Builds a watch response.
pub(crate) fn respond_with(form: Form, body: Body) -> Response {
    let content_type = if form == Form::Ndjson {
        respond::NDJSON
    } else {
        HeaderValue::from_static("text/event-stream; charset=utf-8")
    };
    let mut response = respond::stream(content_type, body);
    response.headers_mut().insert(header::VARY, HeaderValue::from_static("Accept"));
    response.extensions_mut().insert(Background);
    response.extensions_mut().insert(SharesMemory);
    // A stalled watcher occupies only its socket buffers, and catches up from history if it reads again within the TCP timeout.
    response.extensions_mut().insert(WriteTimeout(None));
    response
}

/// Returns the revision or the event ID to resume after. `Last-Event-ID` overrides `from_revision`, because a reconnecting browser repeats
/// the original URL.
pub(super) fn resume_point(headers: &HeaderMap, from_revision: Option<u64>) -> Result<Option<u64>, ApiError> {
    if headers.get_all(&LAST_EVENT_ID).iter().count() > 1 {
        return Err(invalid("`Last-Event-ID` is given twice"));
    }
    match headers.get(&LAST_EVENT_ID) {
        Some(id) => {
            let id = decimal(id.as_bytes()).ok_or_else(|| invalid("`Last-Event-ID` must be the `id` of an event, or a revision"))?;
            Ok(Some(id))
        }
        None => Ok(from_revision.map(|revision| revision - 1)),
    }
}

/// The state of a watch response.
struct Feed {
    watch: Watch,
    format: Format,
    /// The current batch.
    changes: Option<Changes>,
    /// Index of the first unsent change in the batch.
    next_change: usize,
    /// Index of the first unsent event of a change that takes several chunks.
    next_event: usize,
    /// Yield after a large chunk. This keeps watchers at similar revisions, so that they share encoded batches.
    gives_way: bool,
    progress_at: Instant,
    state: FeedState,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FeedState {
    Begin,
    Open,
    Ended,
}

impl Feed {
    fn new(watch: Watch, mut format: Format) -> Feed {
        // A member can get the ID of its cluster while the watch waits for its start.
        format.cluster = format.cluster.map(|_| watch.cluster_id());
        Feed {
            watch,
            format,
            changes: None,
            next_change: 0,
            next_event: 0,
            gives_way: false,
            progress_at: Instant::now() + PROGRESS_EVERY,
            state: FeedState::Begin,
        }
    }

    async fn next_chunk(&mut self) -> Option<Result<Bytes, io::Error>> {
        match self.state {
            FeedState::Ended => None,
            FeedState::Begin => {
                self.state = FeedState::Open;
                Some(Ok(match self.watch.initial_state {
                    Some(_) => self.format.begin_state(),
                    None => self.format.mark("open", self.watch.after()),
                }))
            }
            FeedState::Open => Some(self.go_on().await),
        }
    }

    async fn go_on(&mut self) -> Result<Bytes, io::Error> {
        if let Some(state) = self.watch.initial_state.take() {
            // The box keeps this path out of the future of each watch.
            return Box::pin(self.part_of(state)).await;
        }
        if self.changes.is_none() {
            if std::mem::take(&mut self.gives_way) {
                yield_now().await;
            }
            match self.watch.next_if_current(self.progress_at).await {
                Ok(Some(changes)) => (self.changes, self.next_change) = (Some(changes), 0),
                Ok(None) => {
                    self.progress_at = Instant::now() + PROGRESS_EVERY;
                    return Ok(self.format.mark("progress", self.watch.position()));
                }
                Err(failed) => return self.end(failed.rejection),
            }
        } else if self.next_event == 0
            && let Err(failed) = self.watch.confirm()
        {
            // Checked only between messages, to keep the framing valid.
            return self.end(failed.rejection);
        }
        self.progress_at = Instant::now() + PROGRESS_EVERY;
        let chunk = self.piece();
        self.gives_way = chunk.len() >= MUCH_BYTES;
        Ok(chunk)
    }

    /// Closes the stream with an `error` message. An internal error aborts the body instead.
    fn end(&mut self, rejection: RequestError) -> Result<Bytes, io::Error> {
        self.state = FeedState::Ended;
        let problem = Problem::Refused(rejection);
        if problem == Problem::Refused(RequestError::Internal) {
            return Err(io::Error::other(problem.code()));
        }
        Ok(self.format.error(&problem))
    }

    /// Encodes the next small changes, or a part of a large change.
    fn piece(&mut self) -> Bytes {
        let Some(changes) = self.changes.take() else { return Bytes::new() };
        let rest = &changes[self.next_change..];
        let small = rest.iter().take_while(|change| change.events.len() <= SHARED_EVENTS).count();
        let piece = match rest.first() {
            Some(large) if small == 0 => self.piece_of(large),
            Some(_) | None => {
                let is_whole = small == changes.len();
                self.next_change += small;
                if is_whole {
                    self.format.cached(changes.encoded(), || self.format.messages(&changes))
                } else {
                    self.format.messages(&rest[..small])
                }
            }
        };
        let piece = changes.keep_for(piece);
        self.changes = (self.next_change < changes.len()).then_some(changes);
        piece
    }

    fn piece_of(&mut self, change: &RevisionEvents) -> Bytes {
        let mut out = Vec::with_capacity(PIECE_BYTES);
        if self.next_event == 0 {
            self.format.begin_change(&mut out, change.revision);
        }
        while let Some(event) = change.events.get(self.next_event) {
            if self.next_event > 0 {
                out.push(b',');
            }
            write_event(&mut out, event, !self.format.keys_only);
            self.next_event += 1;
            if out.len() >= PIECE_BYTES && self.next_event < change.events.len() {
                return out.into();
            }
        }
        self.format.end_change(&mut out);
        (self.next_change, self.next_event) = (self.next_change + 1, 0);
        out.into()
    }
}

/// Message framing: server-sent events or NDJSON.
#[derive(Debug, Clone, Copy)]
struct Format {
    form: Form,
    /// Omit values.
    keys_only: bool,
    /// The client has a revision from which it would resume.
    has_last_id: bool,
    /// The cluster that the [event IDs](event_id) identify. [`Feed::new`] sets its value.
    cluster: Option<u64>,
}

impl Format {
    fn is_ndjson(&self) -> bool {
        self.form == Form::Ndjson
    }

    fn event_id(&self, revision: u64) -> u64 {
        match self.cluster {
            Some(cluster) if revision != initial::NO_STATE => event_id::of(cluster, revision),
            Some(_) | None => revision,
        }
    }

    /// Encodes an `open`, `synced` or `progress` message.
    fn mark(&self, kind: &str, revision: u64) -> Bytes {
        if self.is_ndjson() {
            format!("{{\"type\":\"{kind}\",\"revision\":{revision}}}\n").into()
        } else {
            let id = self.event_id(revision);
            format!("id: {id}\nevent: {kind}\ndata: {{\"revision\":{revision}}}\n\n").into()
        }
    }

    /// Encodes the final `error` message. It has no `id`, so that the client resumes after the last change it received.
    fn error(&self, problem: &Problem) -> Bytes {
        let mut error = StreamError::of(problem);
        if self.is_ndjson() {
            error.r#type = Some("error");
            return format!("{}\n", objects::encode(&error)).into();
        }
        format!("event: error\ndata: {}\n\n", objects::encode(&error)).into()
    }

    /// Returns the cached encoding in this format. The first watcher calls `encode`. `keys_only` output is not cached.
    fn cached(&self, encoded: &Encoded, encode: impl FnOnce() -> Bytes) -> Bytes {
        match self.keys_only {
            true => encode(),
            false if self.is_ndjson() => encoded.json_lines.get_or_init(encode).clone(),
            false if self.cluster.is_some() => encoded.event_stream_of_cluster.get_or_init(encode).clone(),
            false => encoded.event_stream.get_or_init(encode).clone(),
        }
    }

    /// Concatenates messages into one chunk, because copying is cheaper than sending several chunks.
    fn messages(&self, changes: &[RevisionEvents]) -> Bytes {
        match changes {
            [change] => self.message(change),
            changes => changes
                .iter()
                .map(|change| self.message(change))
                .collect::<Vec<_>>()
                .concat()
                .into(),
        }
    }

    /// Encodes one change. The first watcher caches the result.
    fn message(&self, change: &RevisionEvents) -> Bytes {
        self.cached(&change.encoded, || {
            let mut out = Vec::with_capacity(256);
            self.begin_change(&mut out, change.revision);
            for (at, event) in change.events.iter().enumerate() {
                if at > 0 {
                    out.push(b',');
                }
                write_event(&mut out, event, !self.keys_only);
            }
            self.end_change(&mut out);
            out.into()
        })
    }

    fn begin_change(&self, out: &mut Vec<u8>, revision: u64) {
        if self.is_ndjson() {
            json::write_number(out, "{\"type\":\"change\",\"revision\":", revision);
        } else {
            json::write_number(out, "id: ", self.event_id(revision));
            json::write_number(out, "\nevent: change\ndata: {\"revision\":", revision);
        }
        out.extend_from_slice(b",\"events\":[");
    }

    fn end_change(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(if self.is_ndjson() { b"]}\n" } else { b"]}\n\n" });
    }
}

fn write_event(out: &mut Vec<u8>, event: &Event, with_values: bool) {
    match event.kind {
        EventKind::Put => {
            out.extend_from_slice(b"{\"type\":\"put\",\"kv\":");
            json::write_kv(out, &event.kv, with_values);
        }
        EventKind::Delete => {
            out.extend_from_slice(b"{\"type\":\"delete\",\"kv\":");
            write_deleted(out, &event.kv);
        }
    }
    if let Some(prev) = &event.prev {
        out.extend_from_slice(b",\"prev\":");
        json::write_kv(out, prev, with_values);
    }
    out.push(b'}');
}

/// Writes the key and the revision of its deletion.
fn write_deleted(out: &mut Vec<u8>, kv: &KeyValue) {
    out.push(b'{');
    json::write_bytes(out, "key", &kv.key);
    json::write_number(out, ",\"mod_revision\":", kv.mod_revision);
    out.push(b'}');
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(kind: EventKind, prev: bool) -> Event {
        let kv = KeyValue {
            key: "a".into(),
            value: "x\ny".into(),
            create_revision: 2,
            mod_revision: 43,
            version: 1,
            lease: 0,
        };
        Event {
            kind,
            prev: prev.then(|| kv.clone()),
            kv,
        }
    }

    fn written(event: &Event) -> serde_json::Value {
        let mut out = Vec::new();
        write_event(&mut out, event, true);
        serde_json::from_slice(&out).unwrap()
    }

    #[test]
    fn messages_are_framed_as_documented() {
        let sse = Format {
            form: Form::EventStream,
            keys_only: false,
            has_last_id: false,
            cluster: None,
        };
        assert_eq!(sse.mark("open", 42), "id: 42\nevent: open\ndata: {\"revision\":42}\n\n");
        let mut out = Vec::new();
        sse.begin_change(&mut out, 43);
        sse.end_change(&mut out);
        assert_eq!(out, b"id: 43\nevent: change\ndata: {\"revision\":43,\"events\":[]}\n\n");
        let ndjson = Format {
            form: Form::Ndjson,
            keys_only: false,
            has_last_id: false,
            cluster: None,
        };
        assert_eq!(ndjson.mark("progress", 42), "{\"type\":\"progress\",\"revision\":42}\n");
        let error = ndjson.error(&Problem::Refused(RequestError::State(CommandError::Compacted {
            compacted_revision: 9,
        })));
        let error: serde_json::Value = serde_json::from_slice(&error).unwrap();
        assert_eq!(
            (&error["type"], &error["code"], &error["compacted_revision"]),
            (&"error".into(), &"compacted".into(), &9.into())
        );
    }

    #[test]
    fn a_line_break_in_a_value_does_not_break_the_framing() {
        let mut out = Vec::new();
        write_event(&mut out, &event(EventKind::Put, true), true);
        assert!(!out.contains(&b'\n'));
    }

    #[test]
    fn a_delete_has_key_and_revision_only_and_prev_where_asked() {
        assert_eq!(
            written(&event(EventKind::Delete, false)),
            serde_json::json!({"type": "delete", "kv": {"key": "a", "mod_revision": 43}})
        );
        assert_eq!(written(&event(EventKind::Delete, true))["prev"]["value"], "x\ny");
        assert!(written(&event(EventKind::Put, false)).get("prev").is_none());
    }
}

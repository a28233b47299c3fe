//! Watches that deliver each change once and in order, across reconnects.

use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::Stream;
use http::HeaderName;
use serde::Deserialize;
use tokio::task::JoinHandle;
use tokio::time::{Instant, Sleep, sleep};

use super::encode::Target;
use super::error::Problem;
use super::request::{ClientRequest, Streaming, require_cluster};
use super::stream::{ByteStream, Lines};
use super::{Client, ClientError, Range, json};
pub use crate::v1::{Event, EventKind};

/// Read timeout. The server sends a message after 10 s of silence, and up to 3 s later during an election.
const SILENCE: Duration = Duration::from_secs(15);
/// Delay between reconnects.
const RESUME_PAUSE: Duration = Duration::from_millis(200);
/// Minimum duration of a reported interruption. Longer than a normal leader change.
const REPORT_AFTER: Duration = Duration::from_secs(2);

/// Options of a watch.
#[derive(Debug, Clone)]
pub struct WatchOptions {
    target: WatchTarget,
    /// First revision to deliver. Default: the next revision.
    pub from_revision: Option<u64>,
    /// Includes previous values.
    pub prev: bool,
    /// Only puts, or only deletions.
    pub only: Option<EventKind>,
    /// Maximum time to retry after an interruption. The watch then fails with the last error. Default: no limit.
    pub outage: Duration,
}

#[derive(Debug, Clone)]
enum WatchTarget {
    Key(Vec<u8>),
    Range(Range),
}

impl WatchOptions {
    /// Watches one key.
    #[must_use]
    pub fn key(key: &[u8]) -> WatchOptions {
        WatchOptions::new(WatchTarget::Key(key.to_vec()))
    }

    /// Watches a key range.
    #[must_use]
    pub fn range(range: Range) -> WatchOptions {
        WatchOptions::new(WatchTarget::Range(range))
    }

    fn new(target: WatchTarget) -> WatchOptions {
        WatchOptions {
            target,
            from_revision: None,
            prev: false,
            only: None,
            outage: Duration::MAX,
        }
    }
}

/// A message from a watch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Message {
    /// The watch is established and delivers all changes after this revision. Not repeated when the watch resumes.
    Open {
        /// The revision after which the watch starts.
        revision: u64,
    },
    /// All matching events of one revision.
    Change {
        /// The revision.
        revision: u64,
        /// At least one event, and at most one per key.
        events: Vec<Event>,
    },
    /// Progress notification: all events up to this revision were delivered.
    Progress {
        /// The revision.
        revision: u64,
    },
    /// The watch has been disconnected for at least 2 s and is still retrying. Reported once per interruption.
    Interrupted {
        /// The last error.
        why: String,
    },
}

/// A line of the stream. serde would copy each line before it decodes an enum with a tag.
#[derive(Deserialize)]
struct Wire {
    #[serde(rename = "type")]
    kind: WireKind,
    revision: Option<u64>,
    events: Option<Vec<Event>>,
    code: Option<String>,
    #[serde(default)]
    detail: String,
    compacted_revision: Option<u64>,
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum WireKind {
    Open,
    Change,
    Progress,
    Error,
}

/// Returns the message of a line, or the error that the line reports.
fn parse(line: &[u8]) -> Result<Message, ClientError> {
    let wire: Wire = json::parse(line)?;
    match (wire.kind, wire.revision, wire.events, wire.code) {
        (WireKind::Open, Some(revision), ..) => Ok(Message::Open { revision }),
        (WireKind::Change, Some(revision), Some(events), _) => Ok(Message::Change { revision, events }),
        (WireKind::Progress, Some(revision), ..) => Ok(Message::Progress { revision }),
        (WireKind::Error, _, _, Some(code)) => Err(rejection(code, wire.detail, wire.compacted_revision)),
        _ => Err(ClientError::Protocol(
            "a watch message lacks its revision, events or code".to_owned(),
        )),
    }
}

/// A watch that resumes automatically. Dropping it closes the stream.
///
/// It is also a [`Stream`] of the results of [`next`](Watch::next), which ends after the first error.
#[derive(Debug)]
pub struct Watch {
    client: Client,
    options: WatchOptions,
    link: Link,
    /// The cluster of the revisions, from the first response on.
    cluster: Option<u64>,
    /// The [`Stream`] has ended.
    has_failed: bool,
    /// All events up to this revision were delivered.
    seen: Option<u64>,
    opened: bool,
    broken_since: Option<Instant>,
    /// Whether the current interruption was reported.
    reported: bool,
}

/// The connection of a watch. It owns all timers and requests, so that they outlive a dropped call of [`Watch::next`].
#[derive(Debug)]
enum Link {
    Down,
    Connecting(JoinHandle<Result<Streaming, ClientError>>),
    Up(Box<Connection>),
}

impl Drop for Link {
    fn drop(&mut self) {
        if let Link::Connecting(task) = self {
            task.abort();
        }
    }
}

#[derive(Debug)]
struct Connection {
    lines: Lines,
    endpoint: usize,
    silence: Pin<Box<Sleep>>,
    /// The length of the incomplete line when `silence` started.
    buffered: usize,
}

impl Connection {
    async fn next(&mut self) -> Result<Message, ClientError> {
        let broken = |why: &str| ClientError::Protocol(why.to_owned());
        loop {
            tokio::select! {
                biased;
                line = self.lines.next() => {
                    self.restart_silence();
                    return parse(&line?.ok_or_else(|| broken("the watch stream was closed"))?);
                }
                () = &mut self.silence => {
                    // A large message can take longer on a slow network.
                    if self.lines.buffered() == self.buffered {
                        return Err(broken("the watch stream timed out"));
                    }
                    self.restart_silence();
                }
            }
        }
    }

    fn restart_silence(&mut self) {
        self.buffered = self.lines.buffered();
        self.silence.as_mut().reset(Instant::now() + SILENCE);
    }
}

impl Stream for Watch {
    type Item = Result<Message, ClientError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.has_failed {
            return Poll::Ready(None);
        }
        // The future has no state of its own, and the link keeps the waker.
        let message = ready!(pin!(Watch::next(&mut self)).poll(cx));
        self.has_failed = message.is_err();
        Poll::Ready(Some(message))
    }
}

impl Client {
    /// Starts a watch.
    ///
    /// # Errors
    /// See [`ClientError`]. Fails with `compacted` if the start revision is no longer available.
    pub async fn watch(&self, options: WatchOptions) -> Result<Watch, ClientError> {
        self.watch_in(None, options).await
    }

    /// Starts a watch whose revisions belong to this cluster.
    pub(super) async fn watch_in(&self, cluster: Option<u64>, options: WatchOptions) -> Result<Watch, ClientError> {
        let mut watch = Watch {
            client: self.clone(),
            options,
            link: Link::Down,
            cluster,
            has_failed: false,
            seen: None,
            opened: false,
            broken_since: None,
            reported: false,
        };
        let opened = self.stream(&watch.request()?).await?;
        watch.accept(opened)?;
        Ok(watch)
    }
}

impl Watch {
    /// Returns the next message. Cancel safe.
    ///
    /// # Errors
    /// Fails with `compacted` if the missed events are no longer stored, or if the endpoint now belongs to another cluster. Fails
    /// with `quota_exceeded` if one revision exceeds the free memory of the member, and with the last error if an interruption exceeds [`WatchOptions::outage`].
    pub async fn next(&mut self) -> Result<Message, ClientError> {
        loop {
            let problem = match self.receive().await {
                Ok(message) => {
                    if let Message::Open { revision } | Message::Change { revision, .. } | Message::Progress { revision } = message {
                        self.note(revision);
                    }
                    if matches!(message, Message::Open { .. }) && std::mem::replace(&mut self.opened, true) {
                        continue;
                    }
                    return Ok(message);
                }
                Err(error) => error,
            };
            if let Link::Up(connection) = &self.link {
                self.client.leave(connection.endpoint);
            }
            self.link = Link::Down;
            if let Some(interrupted) = self.retry_after(problem)? {
                return Ok(interrupted);
            }
        }
    }

    /// Waits for an event, or for an error that may hide one.
    pub(super) async fn wait_for_change(&mut self) -> Result<(), ClientError> {
        loop {
            match self.next().await {
                Ok(Message::Change { .. }) => return Ok(()),
                Ok(_) => {}
                Err(error) if matches!(error.code(), Some("compacted" | "quota_exceeded")) => return Ok(()),
                Err(error) => return Err(error),
            }
        }
    }

    fn note(&mut self, revision: u64) {
        self.seen = Some(revision);
        self.broken_since = None;
        self.reported = false;
    }

    async fn receive(&mut self) -> Result<Message, ClientError> {
        loop {
            match &mut self.link {
                Link::Up(connection) => return connection.next().await,
                Link::Down => {
                    let client = self.client.clone();
                    let call = self.request()?;
                    let is_retry = self.broken_since.is_some();
                    self.link = Link::Connecting(tokio::spawn(async move {
                        if is_retry {
                            sleep(RESUME_PAUSE).await;
                        }
                        client.stream(&call).await
                    }));
                }
                Link::Connecting(task) => {
                    let opened = task
                        .await
                        .map_err(|error| ClientError::Invalid(format!("the watch cannot resume: {error}")))?;
                    self.accept(opened?)?;
                }
            }
        }
    }

    fn accept(&mut self, Streaming { response, endpoint }: Streaming) -> Result<(), ClientError> {
        require_cluster(&mut self.cluster, response.headers()).inspect_err(|_| self.client.leave(endpoint))?;
        self.link = Link::Up(Box::new(Connection {
            lines: Lines::new(ByteStream::new(response)),
            endpoint,
            silence: Box::pin(sleep(SILENCE)),
            buffered: 0,
        }));
        Ok(())
    }

    /// Decides whether to retry after an error. Reports a long interruption once.
    fn retry_after(&mut self, problem: ClientError) -> Result<Option<Message>, ClientError> {
        let since = *self.broken_since.get_or_insert_with(Instant::now);
        // Each resumed watch would open, and fail at the same revision.
        let is_too_large = problem.code() == Some("quota_exceeded");
        if is_too_large || !self.client.can_recover(&problem) || since.elapsed() >= self.options.outage {
            return Err(problem);
        }
        if self.reported || since.elapsed() < REPORT_AFTER {
            return Ok(None);
        }
        self.reported = true;
        Ok(Some(Message::Interrupted { why: problem.to_string() }))
    }

    fn request(&self) -> Result<ClientRequest, ClientError> {
        let mut target = Target::new("/v1/watch");
        match &self.options.target {
            WatchTarget::Key(key) => target.set("key", key),
            WatchTarget::Range(range) => range.set(&mut target),
        }
        target.set_flag("prev", self.options.prev);
        if let Some(kind) = self.options.only {
            target.set("only", kind.name());
        }
        if self.seen.is_none() {
            target.set_number("from_revision", self.options.from_revision);
        }
        let mut call = self.client.reading(target).accept("application/x-ndjson");
        if let Some(seen) = self.seen {
            call = call.header(HeaderName::from_static("last-event-id"), seen.to_string())?;
        }
        Ok(call)
    }
}

/// Converts an `error` message in the stream to the equivalent HTTP error.
fn rejection(code: String, detail: String, compacted_revision: Option<u64>) -> ClientError {
    let status = match code.as_str() {
        "compacted" => 410,
        "quota_exceeded" => 507,
        _ => 503,
    };
    ClientError::Refused(Box::new(Problem {
        compacted_revision,
        ..Problem::new(status, &code, detail)
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watch_messages_are_parsed() {
        let change = parse(br#"{"type":"change","revision":43,"events":[{"type":"delete","kv":{"key":"a","mod_revision":43}}]}"#);
        let Ok(Message::Change { revision: 43, events }) = change else {
            panic!("not a change")
        };
        assert_eq!((events[0].kind, events[0].kv.key.as_slice()), (EventKind::Delete, &b"a"[..]));
        let error = parse(br#"{"type":"error","code":"compacted","detail":"d","compacted_revision":9}"#).unwrap_err();
        assert_eq!(error.problem().unwrap().compacted_revision, Some(9));
    }

    #[test]
    fn an_incomplete_message_is_an_error() {
        for line in [
            r#"{"type":"change","revision":1}"#,
            r#"{"type":"progress"}"#,
            r#"{"type":"error"}"#,
            r#"{"revision":1}"#,
        ] {
            assert!(matches!(parse(line.as_bytes()), Err(ClientError::Protocol(_))), "{line}");
        }
    }

    #[test]
    fn compacted_is_not_retryable() {
        assert_eq!(
            rejection("compacted".to_owned(), String::new(), Some(9))
                .problem()
                .map(|problem| problem.status),
            Some(410)
        );
        assert_eq!(
            rejection("shutting_down".to_owned(), String::new(), None)
                .problem()
                .map(|problem| problem.status),
            Some(503)
        );
    }
}

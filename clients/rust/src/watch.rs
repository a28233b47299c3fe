//! Watches that deliver each change once and in order, across reconnects.

use std::time::Duration;

use http::HeaderName;
use serde::Deserialize;
use tokio::time::{Instant, sleep, timeout};

use super::encode::Target;
use super::error::Problem;
use super::stream::{ByteStream, Lines};
use super::{Client, ClientError, Range, json};
pub use crate::v1::{Event, EventKind};

/// Read timeout. The server sends a message at least every 10 s.
const SILENCE: Duration = Duration::from_secs(30);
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
    /// Maximum time to retry after an interruption. The watch then fails with the last error.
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
            outage: Duration::from_secs(60),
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

#[derive(Deserialize)]
#[serde(tag = "type", rename_all = "lowercase")]
enum Wire {
    Open {
        revision: u64,
    },
    Change {
        revision: u64,
        events: Vec<Event>,
    },
    Progress {
        revision: u64,
    },
    Error {
        code: String,
        #[serde(default)]
        detail: String,
        compacted_revision: Option<u64>,
    },
}

/// A watch that resumes automatically. Dropping it closes the stream.
#[derive(Debug)]
pub struct Watch {
    client: Client,
    options: WatchOptions,
    lines: Option<Lines>,
    /// All events up to this revision were delivered.
    seen: Option<u64>,
    opened: bool,
    broken_since: Option<Instant>,
    /// Whether the current interruption was reported.
    reported: bool,
}

impl Client {
    /// Starts a watch.
    ///
    /// # Errors
    /// See [`ClientError`]. Fails with `compacted` if the start revision is no longer available.
    pub async fn watch(&self, options: WatchOptions) -> Result<Watch, ClientError> {
        let mut watch = Watch {
            client: self.clone(),
            options,
            lines: None,
            seen: None,
            opened: false,
            broken_since: None,
            reported: false,
        };
        watch.connect().await?;
        Ok(watch)
    }
}

impl Watch {
    /// Returns the next message. Cancel safe.
    ///
    /// # Errors
    /// Fails with `compacted` if the watch cannot resume, or with the last error if an interruption exceeds [`WatchOptions::outage`].
    pub async fn next(&mut self) -> Result<Message, ClientError> {
        loop {
            let problem = match self.next_wire().await {
                Ok(Wire::Open { revision }) => {
                    self.note(revision);
                    if std::mem::replace(&mut self.opened, true) {
                        continue;
                    }
                    return Ok(Message::Open { revision });
                }
                Ok(Wire::Change { revision, events }) => {
                    self.note(revision);
                    return Ok(Message::Change { revision, events });
                }
                Ok(Wire::Progress { revision }) => {
                    self.note(revision);
                    return Ok(Message::Progress { revision });
                }
                Ok(Wire::Error {
                    code,
                    detail,
                    compacted_revision,
                }) => rejection(code, detail, compacted_revision),
                Err(error) => error,
            };
            self.lines = None;
            if let Some(interrupted) = self.retry_after(problem)? {
                return Ok(interrupted);
            }
        }
    }

    fn note(&mut self, revision: u64) {
        self.seen = Some(revision);
        self.broken_since = None;
        self.reported = false;
    }

    async fn next_wire(&mut self) -> Result<Wire, ClientError> {
        if self.lines.is_none() {
            sleep(RESUME_PAUSE).await;
            self.connect().await?;
        }
        let broken = |why: &str| ClientError::Protocol(why.to_owned());
        let lines = self.lines.as_mut().ok_or_else(|| broken("no stream"))?;
        let line = timeout(SILENCE, lines.next()).await;
        match line.map_err(|_elapsed| broken("the watch stream timed out"))?? {
            Some(line) => json::parse(&line),
            None => Err(broken("the watch stream was closed")),
        }
    }

    /// Decides whether to retry after an error. Reports a long interruption once.
    fn retry_after(&mut self, problem: ClientError) -> Result<Option<Message>, ClientError> {
        let since = *self.broken_since.get_or_insert_with(Instant::now);
        // A client error would recur on any member.
        let is_final = problem
            .problem()
            .is_some_and(|problem| problem.status < 500 && problem.status != 429);
        if is_final || since.elapsed() >= self.options.outage {
            return Err(problem);
        }
        let should_report = !self.reported && since.elapsed() >= REPORT_AFTER;
        self.reported |= should_report;
        Ok(should_report.then(|| Message::Interrupted { why: problem.to_string() }))
    }

    async fn connect(&mut self) -> Result<(), ClientError> {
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
        let received = self.client.stream(&call).await?;
        self.lines = Some(Lines::new(ByteStream::new(received)));
        Ok(())
    }
}

/// Converts an `error` message in the stream to the equivalent HTTP error.
fn rejection(code: String, detail: String, compacted_revision: Option<u64>) -> ClientError {
    let status = if code == "compacted" { 410 } else { 503 };
    ClientError::Refused(Box::new(Problem {
        status,
        code,
        detail,
        outcome: None,
        compacted_revision,
        current_revision: None,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watch_messages_are_parsed() {
        let wire: Wire =
            json::parse(br#"{"type":"change","revision":43,"events":[{"type":"delete","kv":{"key":"a","mod_revision":43}}]}"#).unwrap();
        let Wire::Change { revision: 43, events } = wire else {
            panic!("not a change")
        };
        assert_eq!((events[0].kind, events[0].kv.key.as_slice()), (EventKind::Delete, &b"a"[..]));
        let wire: Wire = json::parse(br#"{"type":"error","code":"compacted","detail":"d","compacted_revision":9}"#).unwrap();
        assert!(matches!(
            wire,
            Wire::Error {
                compacted_revision: Some(9),
                ..
            }
        ));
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

//! An event stream on a member that has no leader or is not ready. It sends comments until the watch can start or its time is over.
//!
//! The headers are already sent, so errors such as `compacted` and `future_revision` arrive as a final `error` message.

use std::io;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use futures_util::stream;
use tokio::time::{Instant, sleep_until};

use super::{Feed, Format};
use crate::api::http::error::Problem;
use crate::api::{NewWatch, RequestError, Stages, TimeoutCause, Unavailable};

/// Maximum interval between comments. Proxies close idle connections after a minute or less.
const COMMENT_EVERY: Duration = Duration::from_secs(5);
/// Minimum interval between readiness checks.
const MIN_PAUSE: Duration = Duration::from_secs(1);

enum Stage {
    /// The reason for the delay is sent next.
    Refused(NewWatch, Format, RequestError),
    Waiting(NewWatch, Format),
    Open(Feed),
    Ended,
}

/// Returns the body of a watch that could not start because of `rejection`.
pub(super) fn body(watch: NewWatch, rejection: RequestError, format: Format, deadline: Instant) -> Body {
    let first = Stage::Refused(watch, format, rejection);
    Body::from_stream(stream::unfold(first, move |stage| stage.next_chunk(deadline)))
}

impl Stage {
    async fn next_chunk(self, deadline: Instant) -> Option<(Result<Bytes, io::Error>, Stage)> {
        let (watch, format, rejection) = match self {
            Stage::Refused(watch, format, rejection) => (watch, format, rejection),
            Stage::Waiting(watch, format) => match wait(&watch).await {
                Ok(()) => return begin(watch, format).await,
                Err(rejection) => (watch, format, rejection),
            },
            Stage::Open(mut feed) => {
                let chunk = feed.next_chunk().await?;
                return Some((chunk, Stage::Open(feed)));
            }
            Stage::Ended => return None,
        };
        // A revision that does not exist yet is no fault of this member.
        let awaits_revision = rejection == RequestError::Unavailable(Unavailable::Timeout(TimeoutCause::Behind));
        let has_time = awaits_revision || Instant::now() < deadline;
        Some(match reason_to_wait(&rejection).filter(|_| has_time) {
            Some(reason) => (Ok(comment(&reason)), Stage::Waiting(watch, format)),
            // The browser reconnects automatically, possibly to another member.
            None => (Ok(format.error(&Problem::Refused(rejection))), Stage::Ended),
        })
    }
}

async fn wait(watch: &NewWatch) -> Result<(), RequestError> {
    let begun = Instant::now();
    let ready = watch.ready(begun + COMMENT_EVERY, &Stages::default()).await;
    if ready.is_err() {
        tokio::select! {
            () = sleep_until(begun + MIN_PAUSE) => {}
            () = watch.shutting_down() => return Err(RequestError::Unavailable(Unavailable::ShuttingDown)),
        }
    }
    ready.map_err(|failed| failed.rejection)
}

async fn begin(watch: NewWatch, format: Format) -> Option<(Result<Bytes, io::Error>, Stage)> {
    match watch.open() {
        Ok(watch) => {
            let mut feed = Feed::new(watch, format);
            Some((feed.next_chunk().await?, Stage::Open(feed)))
        }
        Err(failed) => Some((Ok(format.error(&Problem::Refused(failed.rejection))), Stage::Ended)),
    }
}

/// Returns the comment text if the error is temporary.
fn reason_to_wait(rejection: &RequestError) -> Option<String> {
    if let RequestError::Unavailable(Unavailable::NotReady(reason)) = rejection {
        return Some(reason.clone());
    }
    if *rejection == RequestError::Unavailable(Unavailable::Timeout(TimeoutCause::Behind)) {
        return Some("not at `min_revision` yet".to_owned());
    }
    matches!(
        rejection,
        RequestError::Unavailable(Unavailable::NoLeader | Unavailable::Timeout(_))
    )
    .then(|| "no leader yet".to_owned())
}

/// Encodes an SSE comment, which clients ignore.
pub(crate) fn comment(text: &str) -> Bytes {
    format!(": {}\n\n", text.replace(['\r', '\n'], " ")).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_temporary_errors_are_waited_for() {
        for (rejection, expected) in [
            (RequestError::Unavailable(Unavailable::NoLeader), Some("no leader yet")),
            (
                RequestError::Unavailable(Unavailable::Timeout(TimeoutCause::Read)),
                Some("no leader yet"),
            ),
            (
                RequestError::Unavailable(Unavailable::Timeout(TimeoutCause::Behind)),
                Some("not at `min_revision` yet"),
            ),
            (
                RequestError::Unavailable(Unavailable::NotReady("installing".to_owned())),
                Some("installing"),
            ),
            (RequestError::Unavailable(Unavailable::ShuttingDown), None),
            (
                RequestError::Unavailable(Unavailable::Quarantined("lost its disk".to_owned())),
                None,
            ),
        ] {
            let reason = reason_to_wait(&rejection);
            assert_eq!(reason.as_deref(), expected, "{rejection:?}");
        }
        assert_eq!(comment("one\nline"), ": one line\n\n");
    }
}

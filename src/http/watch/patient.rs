//! An event stream on a member that has no leader or is not ready. It sends comments until the watch can start.
//!
//! The headers are already sent, so errors such as `compacted` and `future_revision` arrive as a final `error` message.

use std::io;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use futures_util::stream;
use tokio::time::{Instant, sleep_until};

use super::{Feed, Format};
use crate::api::{Late, NewWatch, Refusal, Stages, Unavailable};
use crate::http::error::Problem;

/// Maximum interval between comments. Proxies close idle connections after a minute or less.
const COMMENT_EVERY: Duration = Duration::from_secs(5);
/// Minimum interval between readiness checks.
const MIN_PAUSE: Duration = Duration::from_secs(1);

enum Stage {
    /// The reason for the delay is sent next.
    Refused(NewWatch, Format, Refusal),
    Waiting(NewWatch, Format),
    Open(Feed),
    Ended,
}

/// Returns the body of a watch that could not start because of `refusal`.
pub(super) fn body(watch: NewWatch, refusal: Refusal, format: Format) -> Body {
    Body::from_stream(stream::unfold(Stage::Refused(watch, format, refusal), Stage::next_piece))
}

impl Stage {
    async fn next_piece(self) -> Option<(Result<Bytes, io::Error>, Stage)> {
        let (watch, format, refusal) = match self {
            Stage::Refused(watch, format, refusal) => (watch, format, refusal),
            Stage::Waiting(watch, format) => match wait(&watch).await {
                Ok(()) => return begin(watch, format).await,
                Err(refusal) => (watch, format, refusal),
            },
            Stage::Open(mut feed) => {
                let piece = feed.next_piece().await?;
                return Some((piece, Stage::Open(feed)));
            }
            Stage::Ended => return None,
        };
        Some(match reason_to_wait(&refusal) {
            Some(reason) => (Ok(comment(&reason)), Stage::Waiting(watch, format)),
            // The browser reconnects automatically, possibly to another member.
            None => (Ok(format.error(&Problem::Refused(refusal))), Stage::Ended),
        })
    }
}

async fn wait(watch: &NewWatch) -> Result<(), Refusal> {
    let begun = Instant::now();
    let ready = watch.ready(begun + COMMENT_EVERY, &Stages::default()).await;
    if ready.is_err() {
        tokio::select! {
            () = sleep_until(begun + MIN_PAUSE) => {}
            () = watch.shutting_down() => return Err(Refusal::Unavailable(Unavailable::ShuttingDown)),
        }
    }
    ready.map_err(|refused| refused.refusal)
}

async fn begin(watch: NewWatch, format: Format) -> Option<(Result<Bytes, io::Error>, Stage)> {
    match watch.open() {
        Ok(watch) => {
            let mut feed = Feed::new(watch, format);
            Some((feed.next_piece().await?, Stage::Open(feed)))
        }
        Err(refused) => Some((Ok(format.error(&Problem::Refused(refused.refusal))), Stage::Ended)),
    }
}

/// Returns the comment text if the error is temporary.
fn reason_to_wait(refusal: &Refusal) -> Option<String> {
    if let Refusal::Unavailable(Unavailable::NotReady(reason)) = refusal {
        return Some(reason.clone());
    }
    if *refusal == Refusal::Unavailable(Unavailable::Timeout(Late::Behind)) {
        return Some("not at `min_revision` yet".to_owned());
    }
    matches!(refusal, Refusal::Unavailable(Unavailable::NoLeader | Unavailable::Timeout(_))).then(|| "no leader yet".to_owned())
}

/// Encodes an SSE comment, which clients ignore.
pub(in crate::http) fn comment(text: &str) -> Bytes {
    format!(": {}\n\n", text.replace(['\r', '\n'], " ")).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_temporary_errors_are_waited_for() {
        for (refusal, expected) in [
            (Refusal::Unavailable(Unavailable::NoLeader), Some("no leader yet")),
            (Refusal::Unavailable(Unavailable::Timeout(Late::Read)), Some("no leader yet")),
            (
                Refusal::Unavailable(Unavailable::Timeout(Late::Behind)),
                Some("not at `min_revision` yet"),
            ),
            (
                Refusal::Unavailable(Unavailable::NotReady("installing".to_owned())),
                Some("installing"),
            ),
            (Refusal::Unavailable(Unavailable::ShuttingDown), None),
            (Refusal::Unavailable(Unavailable::Quarantined("lost its disk".to_owned())), None),
        ] {
            let reason = reason_to_wait(&refusal);
            assert_eq!(reason.as_deref(), expected, "{refusal:?}");
        }
        assert_eq!(comment("one\nline"), ": one line\n\n");
    }
}

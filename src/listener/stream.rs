//! Write timeouts for individual HTTP/2 streams.
//!
//! A client can stop reading one stream while its connection stays active. hyper then no longer polls the body, so the body cannot time out
//! and would keep its revision, watch permit and data. Each request therefore runs in a [`Stream`] with its own timeout.

use std::{
    cell::Cell,
    future::Future,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use super::ServeStats;
use super::activity::Activity;
use super::timeouts::StallTimer;

/// Progress that a response reports to the [`Stream`] that polls it.
#[derive(Default)]
struct Progress {
    /// The write timeout, set once when the response headers are ready.
    begun: Cell<Option<(Duration, Arc<Activity>)>>,
    /// Whether the body returned data, if it was polled.
    had_data: Cell<Option<bool>>,
}

tokio::task_local! {
    static PROGRESS: Progress;
}

/// Reports the response headers. Has no effect for HTTP/1, which uses the connection's timeout.
pub(super) fn report_headers(timeout: Duration, activity: &Arc<Activity>) {
    let _ = PROGRESS.try_with(|progress| progress.begun.set(Some((timeout, activity.clone()))));
}

/// Reports a poll of the response body.
pub(super) fn report_poll(had_data: bool) {
    let _ = PROGRESS.try_with(|progress| progress.had_data.set(Some(had_data)));
}

/// hyper's executor for HTTP/2 requests.
#[derive(Clone)]
pub(super) struct Streams(pub(super) Arc<ServeStats>);

impl<F> hyper::rt::Executor<F> for Streams
where
    F: Future + Send + 'static,
{
    fn execute(&self, request: F) {
        tokio::spawn(Stream {
            request,
            answer: None,
            unread: None,
            stats: self.0.clone(),
        });
    }
}

pin_project_lite::pin_project! {
    /// The task of one request. After a timeout, the client gets a stream reset (`CANCEL`) instead of the end of the body.
    struct Stream<F> {
        #[pin]
        request: F,
        answer: Option<(Duration, Arc<Activity>)>,
        // Runs while data waits for the client.
        unread: Option<StallTimer>,
        stats: Arc<ServeStats>,
    }
}

impl<F: Future> Future for Stream<F> {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let this = self.project();
        let (is_done, progress) = PROGRESS.sync_scope(Progress::default(), || {
            let is_done = this.request.poll(cx).is_ready();
            (is_done, PROGRESS.with(|progress| (progress.begun.take(), progress.had_data.get())))
        });
        if is_done {
            return Poll::Ready(());
        }
        let (begun, had_data) = progress;
        if begun.is_some() {
            *this.answer = begun;
        }
        match (had_data, &mut *this.unread) {
            (None, _) => {}
            (Some(false), unread) => *unread = None,
            (Some(true), Some(unread)) => unread.restart(),
            (Some(true), unread) => {
                *unread = this
                    .answer
                    .as_ref()
                    .map(|(timeout, activity)| StallTimer::new(*timeout, &activity.draining));
            }
        }
        if let Some(unread) = this.unread {
            ready!(unread.poll(cx));
            this.stats.note_write_timeout();
            return Poll::Ready(());
        }
        Poll::Pending
    }
}

//! Write timeouts for individual HTTP/2 streams.
//!
//! A client can stop reading one stream while its connection stays active. hyper then no longer polls the body, so the body cannot time out
//! and would keep its revision, watch permit and data. Each request therefore runs in a [`Stream`] with its own timeout.

use std::{
    cell::Cell,
    future::Future,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use futures_util::future::BoxFuture;

use super::ServeStats;
use super::activity::Activity;
use super::timeouts::StallTimer;

/// The conditions under which a response is aborted.
pub(super) struct Limits {
    pub(super) write_timeout: Duration,
    pub(super) activity: Arc<Activity>,
    /// See [`Charge::eviction`](super::Charge::eviction).
    pub(super) eviction: Option<BoxFuture<'static, ()>>,
}

/// Progress that a response reports to the [`Stream`] that polls it.
#[derive(Default)]
struct Progress {
    /// Set when the response headers are ready, and again if the body gets a charge later.
    begun: Cell<Option<Limits>>,
    /// Whether the body returned data, if it was polled.
    had_data: Cell<Option<bool>>,
}

tokio::task_local! {
    static PROGRESS: Progress;
}

/// Reports the limits of the response. Has no effect for HTTP/1, which uses the connection's timeout.
pub(super) fn report_limits(limits: Limits) {
    let _ = PROGRESS.try_with(|progress| progress.begun.set(Some(limits)));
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
        answer: Option<Limits>,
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
                    .map(|limits| StallTimer::new(limits.write_timeout, &limits.activity.draining));
            }
        }
        let eviction = this.answer.as_mut().and_then(|limits| limits.eviction.as_mut());
        let is_evicted = eviction.is_some_and(|eviction| eviction.as_mut().poll(cx).is_ready());
        if is_evicted || this.unread.as_mut().is_some_and(|unread| unread.poll(cx).is_ready()) {
            this.stats.note_write_timeout();
            return Poll::Ready(());
        }
        Poll::Pending
    }
}

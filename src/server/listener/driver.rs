//! Polls an established connection until it closes, with batching, fairness, graceful shutdown and timeouts.

use std::fmt::Debug;
use std::future::{pending, poll_fn};
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use hyper_util::server::graceful::GracefulConnection;
use tokio::sync::watch;
use tokio::time::sleep;

use super::activity::{Activity, Phase};
use super::others::Others;
use super::shared::ListenerShared;
use super::timeouts::Timeouts;

/// Delay before an idle connection is shut down, so that a request that was already sent is still served.
const IDLE_CLOSE_DELAY: Duration = Duration::from_millis(5);

/// Serves the connection until it ends or times out. `endings` changes when the TLS settings of the connection are outdated.
pub(super) async fn drive<C: GracefulConnection<Error: Debug>>(
    mut connection: Pin<&mut C>,
    remote: SocketAddr,
    activity: &Activity,
    endings: Option<watch::Receiver<u64>>,
    shared: &ListenerShared,
) {
    let timer = pin!(sleep(shared.limits.header_timeout));
    let mut timeouts = Timeouts::new(&shared.limits, activity, timer);
    let signal = pin!(shutdown_signal(activity, endings.clone(), shared));
    let mut shutdown = Shutdown {
        signal,
        shared,
        endings,
        has_waker: false,
        has_begun: false,
    };
    let mut turn = pin!(shared.turns.acquire());
    let mut others = Others::default();
    poll_fn(|cx| {
        let mut polled = Poll::Pending;
        let mut lacks_turn = false;
        if activity.http2.is_set() {
            // Each response has its own task, which wakes this one. All ready tasks run first, so that they share one write.
            // Without such a task, the yield would only wake another worker thread.
            if activity.is_waiting() {
                others.cancel();
            } else {
                ready!(others.poll(cx));
            }
            polled = poll_with_one_write(connection.as_mut(), activity, cx);
        } else if !activity.background.is_set() {
            polled = connection.as_mut().poll(cx);
        } else if let Poll::Ready(_turn) = turn.as_mut().poll(cx) {
            // Watches take turns, so that they do not delay other requests. A turn is one poll, which ends when the buffers are full.
            turn.set(shared.turns.acquire());
            polled = connection.as_mut().poll(cx);
        } else {
            lacks_turn = true;
        }

        if polled.is_pending() && shutdown.begins(cx) {
            timeouts.drain();
            connection.as_mut().graceful_shutdown();
            polled = connection.as_mut().poll(cx);
        }

        if let Poll::Ready(result) = polled {
            // Clients cause these errors, so they are logged only at debug level.
            if let Err(error) = result {
                tracing::debug!(%remote, ?error, "connection failed");
            }
            return Poll::Ready(());
        }

        // A connection that has used up its budget can have more input, for which the socket would not wake it.
        if activity.read_budget.end_round(activity.write_stalled.is_set()) {
            cx.waker().wake_by_ref();
        }

        // A connection that waits for its turn sends nothing, even if its client reads.
        if !lacks_turn
            && activity.is_evictable.is_set()
            && let Some(eviction) = &mut *activity.eviction.lock()
            && eviction.as_mut().poll(cx).is_ready()
        {
            shared.stats.note_write_timeout();
            return Poll::Ready(());
        }

        // Each timeout closes the connection.
        let phase = ready!(timeouts.poll(cx));
        // A shutdown shortens the timeouts, so the client is not at fault then.
        if matches!(phase, Phase::Head(_)) && !shutdown.has_begun {
            shared.stats.note_head_timeout();
            send_request_timeout(connection.as_mut(), activity, cx);
        }
        if matches!(phase, Phase::Write(_)) {
            shared.stats.note_write_timeout();
        }
        Poll::Ready(())
    })
    .await;
}

/// The first poll only gathers the output of all streams, and the second one sends it.
fn poll_with_one_write<C: Future>(mut connection: Pin<&mut C>, activity: &Activity, cx: &mut Context<'_>) -> Poll<C::Output> {
    activity.gathers.set(true);
    let polled = connection.as_mut().poll(cx);
    activity.gathers.set(false);
    if polled.is_pending() && activity.has_gathered.is_set() {
        return connection.poll(cx);
    }
    polled
}

/// Sends the response 408, without waiting for a client that does not read.
fn send_request_timeout(connection: Pin<&mut impl Future>, activity: &Activity, cx: &mut Context<'_>) {
    activity.head_late.set(true);
    let _ = connection.poll(cx);
}

/// Keeps the [`shutdown_signal`] off the path of each request.
struct Shutdown<'a, F> {
    signal: Pin<&'a mut F>,
    shared: &'a ListenerShared,
    endings: Option<watch::Receiver<u64>>,
    has_waker: bool,
    has_begun: bool,
}

impl<F: Future<Output = ()>> Shutdown<'_, F> {
    /// Returns `true` once, when the graceful shutdown of the connection must begin.
    fn begins(&mut self, cx: &mut Context<'_>) -> bool {
        if self.has_begun {
            return false;
        }
        // The waker of the task never changes, so one registration is enough.
        if self.has_waker && !self.is_requested() {
            return false;
        }
        self.has_waker = true;
        self.has_begun = self.signal.as_mut().poll(cx).is_ready();
        self.has_begun
    }

    fn is_requested(&self) -> bool {
        self.shared.draining.initialized() || self.endings.as_ref().is_some_and(|endings| endings.has_changed().unwrap_or(false))
    }
}

/// Resolves when the listener shuts down, or when the TLS settings are outdated.
async fn shutdown_signal(activity: &Activity, endings: Option<watch::Receiver<u64>>, shared: &ListenerShared) {
    let outdated = async {
        if let Some(mut endings) = endings
            && endings.changed().await.is_ok()
        {
            return;
        }
        pending().await
    };
    tokio::select! {
        _ = shared.draining.wait() => {}
        () = outdated => {}
    }
    if activity.is_waiting() {
        sleep(IDLE_CLOSE_DELAY).await;
    }
}

//! Yields until all other ready tasks have run.

use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, Wake, Waker},
};

use futures_util::task::AtomicWaker;
use tokio::task::yield_now;

/// Waits for the ready tasks on this thread, even if they wake this task. [`yield_now`] alone resumes at the first wake-up.
#[derive(Default)]
pub(super) struct Others {
    turn: Arc<Turn>,
    is_waiting: bool,
}

#[derive(Default)]
struct Turn {
    has_come: AtomicBool,
    task: AtomicWaker,
}

impl Wake for Turn {
    fn wake(self: Arc<Self>) {
        self.has_come.store(true, Ordering::Release);
        self.task.wake();
    }
}

impl Others {
    /// Resolves after the other tasks have run. The next poll starts a new wait.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.turn.task.register(cx.waker());
        if !self.is_waiting {
            self.is_waiting = true;
            self.turn.has_come.store(false, Ordering::Relaxed);
            let waker = Waker::from(self.turn.clone());
            // One poll registers the waker, which the runtime calls when no other task is ready.
            let _ = pin!(yield_now()).poll(&mut Context::from_waker(&waker));
        }
        if !self.turn.has_come.load(Ordering::Acquire) {
            return Poll::Pending;
        }
        self.is_waiting = false;
        Poll::Ready(())
    }

    /// Abandons the current wait, so that its end does not satisfy the next one.
    pub(super) fn cancel(&mut self) {
        self.is_waiting = false;
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use tokio::sync::mpsc;

    use super::*;

    #[tokio::test]
    async fn ready_tasks_run_first_despite_wakeups() {
        let (done, mut ended) = mpsc::channel(10);
        for number in 0..10 {
            let done = done.clone();
            tokio::spawn(async move { done.send(number).await });
        }
        let (mut others, mut seen) = (Others::default(), Vec::new());
        poll_fn(|cx| {
            // Registers this task to be woken by each of them.
            while let Poll::Ready(Some(number)) = ended.poll_recv(cx) {
                seen.push(number);
            }
            others.poll(cx)
        })
        .await;
        assert_eq!(seen, (0..10).collect::<Vec<_>>());
        // It also resolves without other tasks.
        poll_fn(|cx| others.poll(cx)).await;
    }

    #[tokio::test]
    async fn a_cancelled_wait_does_not_end_the_next_one() {
        let (mut others, mut cx) = (Others::default(), Context::from_waker(Waker::noop()));
        assert!(others.poll(&mut cx).is_pending());
        others.cancel();
        yield_now().await;
        assert!(others.poll(&mut cx).is_pending());
    }
}

//! Lifecycle of the process.

use std::sync::atomic::{AtomicBool, Ordering};

use metcd_core::replica::{Fatal, Verdict};
use tokio::sync::watch;

/// A phase in the lifecycle of the process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Phase {
    /// Serving.
    Running,
    /// Graceful shutdown is in progress. Requests are executed until their connections close.
    Stopping,
    /// Shutdown is in progress, and requests that need a quorum fail immediately.
    GivenUp,
    /// Stopped cleanly.
    Closed,
    /// Stopped by a fatal error.
    Failed(Fatal),
}

/// Publishes the current phase.
#[derive(Debug)]
pub(crate) struct Lifecycle {
    phase: watch::Sender<Phase>,
    /// The member is about to shut down but still serves requests.
    draining: AtomicBool,
}

impl Default for Lifecycle {
    fn default() -> Lifecycle {
        Lifecycle {
            phase: watch::Sender::new(Phase::Running),
            draining: AtomicBool::new(false),
        }
    }
}

impl Lifecycle {
    pub(crate) fn follow(&self) -> watch::Receiver<Phase> {
        self.phase.subscribe()
    }

    pub(crate) fn is_running(&self) -> bool {
        *self.phase.borrow() == Phase::Running
    }

    /// Whether a new proposal can still be committed.
    pub(crate) fn can_commit(&self) -> bool {
        matches!(*self.phase.borrow(), Phase::Running | Phase::Stopping)
    }

    /// Whether the member has stopped and must not serve requests.
    pub(crate) fn is_over(&self) -> bool {
        matches!(*self.phase.borrow(), Phase::Closed | Phase::Failed(_))
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.draining.load(Ordering::Relaxed)
    }

    pub(crate) fn begin_drain(&self) {
        self.draining.store(true, Ordering::Relaxed);
    }

    pub(crate) fn begin_stop(&self) {
        self.advance(Phase::Stopping, |phase| *phase == Phase::Running);
    }

    pub(crate) fn give_up(&self) {
        self.advance(Phase::GivenUp, |phase| *phase == Phase::Stopping);
    }

    pub(crate) fn close(&self) {
        self.advance(Phase::Closed, |phase| matches!(phase, Phase::Stopping | Phase::GivenUp));
    }

    /// Records a fatal error. Only the first error is kept.
    pub(crate) fn fail(&self, fatal: Fatal) {
        let (reason, verdict) = (fatal.reason.clone(), fatal.verdict);
        if self.advance(Phase::Failed(fatal), |phase| !matches!(phase, Phase::Failed(_))) {
            match verdict {
                // An operator or the leader requested the removal.
                Verdict::Removed => tracing::info!("{reason}"),
                Verdict::Startable | Verdict::Outdated => {
                    tracing::error!(%reason, "fatal error, this member is stopping")
                }
            }
        }
    }

    /// Resolves when requests must stop waiting for a quorum.
    pub(crate) async fn given_up(&self) {
        let is_over = |phase: &Phase| !matches!(phase, Phase::Running | Phase::Stopping);
        // An error means that the member has already stopped.
        let _ = self.follow().wait_for(is_over).await;
    }

    /// Resolves when the member [has stopped](Self::is_over).
    pub(crate) async fn over(&self) {
        // An error means that the member has already stopped.
        let _ = self
            .follow()
            .wait_for(|phase| matches!(phase, Phase::Closed | Phase::Failed(_)))
            .await;
    }

    fn advance(&self, next: Phase, from: impl FnOnce(&Phase) -> bool) -> bool {
        self.phase.send_if_modified(|phase| {
            let advances = from(phase);
            if advances {
                *phase = next;
            }
            advances
        })
    }
}

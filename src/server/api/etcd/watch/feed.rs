//! A watch as a restartable future that resolves with the next update.

use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::api::etcd::Handlers;
use crate::api::{Changes, Context, FailedRequest, RequestError, Unavailable, Watch, WatchFilter, WatchMark};

/// Interval of the permission check for an idle watch without progress notifications.
const RECHECK_INTERVAL: Duration = Duration::from_secs(300);

/// The result of an attempt to open a watch.
pub(super) enum Attempt {
    Opened {
        watch: Box<Watch>,
        revision: u64,
    },
    /// This member must first catch up with a leader.
    Undecided(RequestError),
    Failed(RequestError),
}

/// Opens a watch, starting at `from` or now. Waits only for a pending authentication change, or to confirm a rejection.
pub(crate) async fn open(handlers: Handlers, filter: WatchFilter, from: Option<u64>) -> Attempt {
    let call = handlers.call_now();
    // The stream can be older than a pending authentication change.
    if let Err(failed) = handlers.api.wait_for_auth_state(&call.read(true)).await {
        return not_admitted(failed.rejection);
    }
    // A caller without the permission must not take a watch permit.
    if handlers.api.is_auth_enabled()
        && let Err(failed) = handlers.api.admit_watch(&call.context(), &filter.span).await
    {
        return not_admitted(failed.rejection);
    }
    let opened = open_locally(&handlers, &call.read(true), filter, from).await;
    opened.unwrap_or_else(|failed| not_admitted(failed.rejection))
}

fn not_admitted(rejection: RequestError) -> Attempt {
    if let RequestError::Unavailable(Unavailable::NoLeader | Unavailable::Timeout(_) | Unavailable::NotReady(_)) = rejection {
        return Attempt::Undecided(rejection);
    }
    Attempt::Failed(rejection)
}

async fn open_locally(
    handlers: &Handlers,
    context: &Context<'_>,
    filter: WatchFilter,
    from: Option<u64>,
) -> Result<Attempt, FailedRequest> {
    if handlers.api.is_auth_enabled() {
        // Counts as a use of the token.
        handlers.api.authenticate_caller(context).await?;
    }
    let watch = match from {
        Some(from) => handlers.api.watch_from(context, filter, from)?,
        None => handlers.api.watch(context, filter, None)?,
    };
    let now = handlers.api.revision();
    let watch = Box::new(watch.open()?);
    let revision = if from.is_some() { now } else { watch.after() };
    Ok(Attempt::Opened { watch, revision })
}

/// An update of a watch.
pub(super) enum Update {
    None,
    /// The progress interval passed without events. All events up to this revision were delivered.
    Progress(u64),
    Changes(Changes),
    /// The state of the leader does not admit the new watch.
    NotConfirmed(RequestError),
    Refused(RequestError),
}

/// A watch and its latest update.
pub(super) struct Feed {
    id: i64,
    watch: Box<Watch>,
    update: Update,
    progress: Option<Duration>,
    /// Resolves when the watch is canceled.
    canceled: oneshot::Receiver<()>,
}

impl Feed {
    pub(super) fn new(id: i64, watch: Box<Watch>, progress: Option<Duration>, canceled: oneshot::Receiver<()>) -> Feed {
        Feed {
            id,
            watch,
            update: Update::None,
            progress,
            canceled,
        }
    }

    pub(super) fn id(&self) -> i64 {
        self.id
    }

    pub(super) fn take_update(&mut self) -> Update {
        std::mem::replace(&mut self.update, Update::None)
    }

    /// Precedes the first [`next`](Self::next) if authentication is enabled. The local state that has admitted the watch may lack a
    /// revocation. Returns `None` if the watch is canceled.
    pub(super) async fn confirm(mut self) -> Option<Feed> {
        let confirmed = tokio::select! {
            biased;
            _ = &mut self.canceled => return None,
            confirmed = self.watch.confirm_with_leader() => confirmed,
        };
        if let Err(failed) = confirmed {
            self.update = Update::NotConfirmed(failed.rejection);
        }
        Some(self)
    }

    /// Waits for the next update. Returns `None` if the watch is canceled.
    pub(super) async fn next(mut self) -> Option<Feed> {
        let until = Instant::now() + self.progress.unwrap_or(RECHECK_INTERVAL);
        let changes = tokio::select! {
            biased;
            _ = &mut self.canceled => return None,
            changes = self.watch.next(until) => changes,
        };
        self.update = match changes {
            Ok(Some(changes)) => Update::Changes(changes),
            Ok(None) => self.progress().map_or(Update::None, Update::Progress),
            Err(failed) => Update::Refused(failed.rejection),
        };
        Some(self)
    }

    /// Returns the progress revision if notifications were requested and the start revision has been reached.
    fn progress(&self) -> Option<u64> {
        self.progress?;
        WatchMark::common_position([&self.watch.mark()])
    }
}

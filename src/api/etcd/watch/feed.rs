//! A watch as a restartable future that resolves with the next update.

use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::api::etcd::Handlers;
use crate::api::{Changes, FailedRequest, RequestError, Watch, WatchFilter, WatchMark};

/// Interval of the permission check for an idle watch without progress notifications.
const RECHECK_INTERVAL: Duration = Duration::from_secs(300);

/// Opens a watch on the local state, starting at `from` or now. Also returns the current revision.
pub(super) async fn open(handlers: &Handlers, filter: WatchFilter, from: Option<u64>) -> Result<(Watch, u64), FailedRequest> {
    let call = handlers.call_now();
    // The stream can be older than a pending authentication change.
    handlers.api.wait_for_auth_state(&call.read(true)).await?;
    // A lagging member may not have the user yet.
    let is_auth_enabled = handlers.api.is_auth_enabled();
    let context = call.read(!is_auth_enabled);
    if is_auth_enabled {
        // Authenticate before a watch permit is taken.
        handlers.api.authenticate_caller(&context).await?;
    }
    let watch = match from {
        Some(from) => handlers.api.watch_from(&context, filter, from)?,
        None => handlers.api.watch(&context, filter, None)?,
    };
    if is_auth_enabled {
        watch.ready(context.deadline, context.stages).await?;
    }
    let now = handlers.api.revision();
    let watch = watch.open()?;
    let revision = if from.is_some() { now } else { watch.after() };
    Ok((watch, revision))
}

/// An update of a watch.
pub(super) enum Update {
    None,
    /// The progress interval passed without events. All events up to this revision were delivered.
    Progress(u64),
    Changes(Changes),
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
    pub(super) fn new(id: i64, watch: Watch, progress: Option<Duration>, canceled: oneshot::Receiver<()>) -> Feed {
        Feed {
            id,
            watch: Box::new(watch),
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

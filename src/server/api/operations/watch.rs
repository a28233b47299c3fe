//! Watches deliver complete revisions in order and without gaps. Slow watchers read from history.
//!
//! Events are produced on demand, so a client that does not read costs no memory or CPU time.

mod large;

use std::net::IpAddr;
use std::time::Duration;

use metcd_core::resources::Shortage;
use metcd_core::state::command::KeySpan;
use metcd_core::state::outcome::KeyValue;
use metcd_core::state::reader::{RangeQuery, ReadError, StateReader};
use metcd_core::state::watch::{Changes, PrevValues, WatchFilter, WatchMark, Watcher};
use tokio::time::{Instant, sleep, sleep_until};

use super::context::{Caller, Consistency, Context};
use super::error::{FailedRequest, RequestError};
use super::range::RangeStream;
use super::request::Request;
use super::{Api, Unavailable, WatchPermit};
use crate::listener::Charge;
use crate::raft_loop::Stages;

/// Time for the read barrier of an idle watch. It outlasts an election. Clients expect a message within 15 s.
const CURRENT_WITHIN: Duration = Duration::from_secs(3);
/// Delay before [`Watch::confirm_with_leader`] repeats a failed read barrier.
const BARRIER_RETRY_DELAY: Duration = Duration::from_millis(200);

/// A requested watch that has not read the store yet.
pub(crate) struct NewWatch {
    permit: WatchPermit,
    caller: Caller,
    address: Option<IpAddr>,
    consistency: Consistency,
    filter: WatchFilter,
    after: Option<u64>,
    /// See [`with_decoder`](Self::with_decoder).
    decode: fn(u64, u64) -> u64,
    /// `after` may be a future revision.
    is_ahead: bool,
    prev_values: PrevValues,
    /// Set by [`with_initial_state`](Self::with_initial_state).
    charge: Option<StateCharge>,
}

/// The memory of an initial state. The charge ends on drop, because the changes after the state are shared between watchers.
struct StateCharge(Charge);

impl Drop for StateCharge {
    fn drop(&mut self) {
        self.0.finish();
    }
}

/// The keys of a watch at the revision after which its changes start.
pub(crate) struct InitialState {
    range: RangeStream,
    _charge: StateCharge,
}

impl InitialState {
    /// Returns the next keys, and whether they are the last ones. An error ends the state.
    pub(crate) async fn next(&mut self) -> Result<(Vec<KeyValue>, bool), FailedRequest> {
        let page = self.range.next().await?;
        Ok((page.kvs, self.range.is_over()))
    }
}

/// An open watch.
pub(crate) struct Watch {
    permit: WatchPermit,
    caller: Caller,
    span: KeySpan,
    watcher: Watcher,
    after: u64,
    is_serializable: bool,
    /// The state that must be sent before the changes. See [`NewWatch::with_initial_state`].
    pub(crate) initial_state: Option<Box<InitialState>>,
}

impl Api {
    /// Prepares a watch of the changes after a revision, by default the current one. [`NewWatch::open`] starts it.
    pub(crate) fn watch(&self, context: &Context<'_>, filter: WatchFilter, after: Option<u64>) -> Result<NewWatch, FailedRequest> {
        Ok(NewWatch {
            permit: self.watch_permit(&context.caller)?,
            caller: context.caller.clone(),
            address: context.address,
            consistency: context.consistency,
            filter,
            after,
            decode: |_, revision| revision,
            is_ahead: false,
            prev_values: PrevValues::Loaded,
            charge: None,
        })
    }

    /// Prepares a watch that starts at a revision. For a future revision, the watch is silent until then.
    pub(crate) fn watch_from(&self, context: &Context<'_>, filter: WatchFilter, revision: u64) -> Result<NewWatch, FailedRequest> {
        Ok(NewWatch {
            is_ahead: true,
            ..self.watch(context, filter, Some(revision.saturating_sub(1)))?
        })
    }

    /// Checks the permission for a new watch. Only a rejection needs a read barrier, because this member may lag.
    pub(crate) async fn admit_watch(&self, context: &Context<'_>, span: &KeySpan) -> Result<(), FailedRequest> {
        self.0.access.admit(context, Request::Range(span)).await.map(drop)
    }

    /// Like [`Watch::confirm`], for use while another task owns the watch.
    pub(crate) fn confirm_watch(&self, caller: &Caller, span: &KeySpan) -> Result<(), FailedRequest> {
        self.0.access.confirm(caller, Request::Range(span))
    }
}

impl NewWatch {
    /// Makes `after` an ID, which `decode` turns into a revision with the ID of the cluster. A new member gets that ID only while the watch
    /// waits for its start.
    pub(crate) fn with_decoder(self, decode: fn(u64, u64) -> u64) -> NewWatch {
        NewWatch { decode, ..self }
    }

    fn after(&self) -> Option<u64> {
        self.after.map(|id| (self.decode)(self.permit.api.cluster_id(), id))
    }

    /// See [`PrevValues`].
    pub(crate) fn with_prev_values(self, prev_values: PrevValues) -> NewWatch {
        NewWatch { prev_values, ..self }
    }

    /// Starts with the existing keys, unless the watch can resume after its revision. With [`PrevValues::Omitted`], the keys have no
    /// values. Must be called in the handler, whose response gets the charge.
    pub(crate) fn with_initial_state(self) -> NewWatch {
        let charge = self.permit.access().scans.budget.charge();
        charge.clone().attach();
        let charge = Some(StateCharge(charge));
        NewWatch { charge, ..self }
    }

    /// Waits until the local state has the requested consistency. May be retried.
    pub(crate) async fn ready(&self, deadline: Instant, stages: &Stages) -> Result<(), FailedRequest> {
        let context = Context {
            caller: self.caller.clone(),
            address: self.address,
            deadline,
            consistency: self.consistency,
            stages,
        };
        if self.consistency.serializable && self.caller != Caller::Local {
            self.permit.access().wait_for_auth_state(deadline, false).await?;
        }
        if !self.is_ahead {
            self.permit.access().reach(&context, self.after()).await?;
        }
        self.permit.access().read(&context, Request::Range(&self.filter.span)).await?;
        Ok(())
    }

    pub(crate) fn open(mut self) -> Result<Watch, FailedRequest> {
        let span = self.filter.span.clone();
        let reader = self.permit.access().read_on(&self.caller, Request::Range(&span))?;
        let (watcher, after, initial_state) = match self.charge.take() {
            Some(charge) => self.resume_or_list(reader, charge)?,
            None => {
                let after = self.after().unwrap_or_else(|| reader.revision());
                let watcher = match self.is_ahead {
                    true => reader.watch_ahead(self.filter, after)?,
                    false => reader.watch(self.filter, after)?,
                };
                (watcher, after, None)
            }
        };
        let watcher = watcher.with_loader(self.permit.api.watch_loader(reader));
        Ok(Watch {
            permit: self.permit,
            caller: self.caller,
            span,
            watcher: watcher.with_prev_values(self.prev_values),
            after,
            is_serializable: self.consistency.serializable,
            initial_state,
        })
    }

    /// Returns the watcher, the revision after which it starts, and the state at that revision unless the client has it.
    fn resume_or_list(
        &self,
        reader: &StateReader,
        charge: StateCharge,
    ) -> Result<(Watcher, u64, Option<Box<InitialState>>), FailedRequest> {
        if let Some(after) = self.after() {
            match reader.watch(self.filter.clone(), after) {
                // A future revision belongs to another cluster.
                Err(ReadError::Compacted { .. } | ReadError::FutureRevision { .. }) => {}
                resumed => return Ok((resumed?, after, None)),
            }
        }
        let query = RangeQuery {
            keys_only: self.prev_values == PrevValues::Omitted,
            with_count: false,
            ..RangeQuery::of(self.filter.span.clone())
        };
        loop {
            let range = self.permit.api.open_stream(reader, &self.caller, query.clone(), charge.0.clone())?;
            let after = range.revision();
            match reader.watch(self.filter.clone(), after) {
                // Writes and their compaction were applied between the two calls.
                Err(ReadError::Compacted { .. }) if reader.revision() > after => {}
                watcher => return Ok((watcher?, after, Some(Box::new(InitialState { range, _charge: charge })))),
            }
        }
    }

    /// Resolves when graceful shutdown begins.
    pub(crate) async fn shutting_down(&self) {
        self.permit.access().shutting_down().await;
    }
}

impl Watch {
    /// Returns the revision after which the watch started.
    pub(crate) fn after(&self) -> u64 {
        self.after
    }

    pub(crate) fn cluster_id(&self) -> u64 {
        self.permit.api.cluster_id()
    }

    /// Returns the revision up to which all matching events were returned. Undefined until a future start revision is reached.
    pub(crate) fn position(&self) -> u64 {
        self.watcher.position()
    }

    /// Returns a handle through which another task reads the position. See [`WatchMark::common_position`].
    pub(crate) fn mark(&self) -> WatchMark {
        self.watcher.mark()
    }

    /// Checks permissions again before buffered events are sent to a slow watcher.
    pub(crate) fn confirm(&self) -> Result<(), FailedRequest> {
        self.permit.access().confirm(&self.caller, Request::Range(&self.span))
    }

    /// Like [`confirm`](Self::confirm), after this member has applied each earlier revocation. Outlasts a quorum loss.
    pub(crate) async fn confirm_with_leader(&self) -> Result<(), FailedRequest> {
        use Unavailable::{NoLeader, NotReady, Timeout};
        let access = self.permit.access();
        loop {
            let caught_up = tokio::select! {
                caught_up = access.catch_up(Instant::now() + self.permit.api.0.config.limits.max_timeout) => caught_up,
                () = access.shutting_down() => Err(Unavailable::ShuttingDown.into()),
            };
            let Err(failed) = caught_up else { return self.confirm() };
            if !matches!(failed.rejection, RequestError::Unavailable(NoLeader | NotReady(_) | Timeout(_))) {
                return Err(failed);
            }
            sleep(BARRIER_RETRY_DELAY).await;
        }
    }

    /// Like [`next`](Self::next), but `None` also means that this member is current. An isolated or stalled member has no events
    /// either, and its client must move to another member.
    pub(crate) async fn next_if_current(&mut self, until: Instant) -> Result<Option<Changes>, FailedRequest> {
        let changes = self.next_unless_cut_off(until).await?;
        if changes.is_none() && !self.is_serializable {
            self.permit.access().require_recent_state(Instant::now() + CURRENT_WITHIN).await?;
        }
        Ok(changes)
    }

    /// Like [`next`](Self::next), but fails when this member is stalled or isolated.
    pub(super) async fn next_unless_cut_off(&mut self, until: Instant) -> Result<Option<Changes>, FailedRequest> {
        let (api, is_serializable) = (self.permit.api.clone(), self.is_serializable);
        tokio::select! {
            biased;
            changes = self.next(until) => changes,
            cause = api.0.access.cut_off(is_serializable) => Err(cause.into()),
        }
    }

    /// Returns the next events, or `None` at `until`. Cancel safe.
    pub(crate) async fn next(&mut self, until: Instant) -> Result<Option<Changes>, FailedRequest> {
        let access = self.permit.access();
        let changes = tokio::select! {
            // After a blocked connection resumes, pending events take priority over a progress notification.
            biased;
            () = access.shutting_down() => Err(Unavailable::ShuttingDown.into()),
            changes = self.watcher.next() => changes.map(Some).map_err(FailedRequest::from),
            () = sleep_until(until) => Ok(None),
        };
        // The reason why the member is not serving is more useful than the watcher's error.
        access.read_on(&self.caller, Request::Range(&self.span))?;
        changes.map_err(|failed| failed.naming_shortage(Shortage::History))
    }
}

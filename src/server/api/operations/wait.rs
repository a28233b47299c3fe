//! Long polls on a single key.

use metcd_core::state::command::KeySpan;
use metcd_core::state::reader::ReadError;
use metcd_core::state::watch::WatchFilter;
use tokio::time::{Instant, sleep_until};

use super::context::{Caller, Context};
use super::error::FailedRequest;
use super::kv::GetResult;
use super::request::Request;
use super::{Api, CommandError, Unavailable};

impl Api {
    /// Returns the key after its first change after a revision, or `None` on timeout. Call [`get`](Api::get) first for the read barrier.
    pub(crate) async fn next_change(
        &self,
        context: &Context<'_>,
        key: &[u8],
        after: u64,
        until: Instant,
    ) -> Result<Option<GetResult>, FailedRequest> {
        // Excludes the long poll from the slow request log.
        context.stages.note(|times| times.waited = true);
        let _permit = self.watch_permit(&context.caller)?;
        let reader = self.0.access.read_on(&context.caller, Request::Key(key))?;
        let filter = WatchFilter::of(KeySpan::single(key));
        let changed = match reader
            .watch(filter, after)
            .map(|watcher| watcher.with_loader(self.watch_loader(reader)))
        {
            Ok(mut watcher) => tokio::select! {
                changed = watcher.next() => changed.map(drop),
                () = sleep_until(until) => {
                    self.0.access.confirm(&context.caller, Request::Key(key))?;
                    return Ok(None);
                }
                cause = self.0.access.cut_off(context.consistency.serializable) => return Err(cause.into()),
                () = self.0.access.shutting_down() => return Err(Unavailable::ShuttingDown.into()),
            },
            Err(error) => Err(error),
        };
        match changed {
            // After a compaction the changes are unknown, so return the current value.
            Ok(()) | Err(ReadError::Compacted { .. }) => self.reread(&context.caller, key).map(Some),
            Err(error) => match FailedRequest::from(error) {
                // The event does not fit into the memory, but shows that the key has changed.
                failed if failed.rejection.lacks_memory() => self.reread(&context.caller, key).map(Some),
                failed => Err(failed),
            },
        }
    }

    /// Returns the key after a change after a revision, or unchanged on timeout. `seen` is the result of the initial read.
    pub(crate) async fn change_after(
        &self,
        context: &Context<'_>,
        key: &[u8],
        after: u64,
        seen: GetResult,
        until: Instant,
    ) -> Result<GetResult, FailedRequest> {
        let current = seen.revision;
        if after > current {
            return Err(CommandError::FutureRevision { current }.into());
        }
        let from = match seen.kv.as_ref().map(|kv| kv.mod_revision) {
            Some(changed) if changed > after => return Ok(seen),
            Some(_) => current,
            // Only the history shows whether a missing key was deleted after `after`.
            None => after.max(1),
        };
        match self.next_change(context, key, from, until).await? {
            Some(changed) => Ok(changed),
            None => self.reread(&context.caller, key),
        }
    }

    fn reread(&self, caller: &Caller, key: &[u8]) -> Result<GetResult, FailedRequest> {
        let access = &self.0.access;
        let (revision, kv) = access.read_on(caller, Request::Key(key))?.get(key, None)?;
        access.confirm(caller, Request::Key(key))?;
        Ok(GetResult { revision, kv })
    }
}

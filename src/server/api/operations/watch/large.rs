//! Reads a large revision for its watches like a page of a list: on a reading thread, when the response budget admits it.
//!
//! The read has its own task, because any of the watches can stop being polled. It has no deadline. The watches fail only
//! if the revision alone exceeds the free memory.

use std::sync::{Arc, OnceLock, Weak};

use metcd_core::state::reader::{ReadError, StateReader};
use metcd_core::state::watch::{Guard, LargeRevision, Loader};
use tokio::task::AbortHandle;

use crate::api::operations::Api;
use crate::api::operations::scans::{Admit, Threads};
use crate::listener::SharedCharge;

/// The events and their encoding.
const COPIES: u64 = 2;
/// A revision up to this size does not wait for the reads of larger ones. If its rows are in memory, it waits for nothing.
const MODEST_BYTES: u64 = 4 << 20;
/// A revision up to this size is never rejected.
const CERTAIN_BYTES: u64 = 16 << 20;

/// Lives as long as its revision is in use.
struct Load {
    shared: Arc<SharedCharge>,
    task: Option<AbortHandle>,
}

impl Drop for Load {
    fn drop(&mut self) {
        if let Some(task) = &self.task {
            task.abort();
        }
    }
}

impl Api {
    pub(in crate::api::operations) fn watch_loader(&self, reader: &StateReader) -> Loader {
        let (api, reader) = (self.clone(), reader.clone());
        Box::new(move |large| -> Guard {
            let load = large.start(|| Box::new(api.start_load(&reader, large)));
            Box::new(load.downcast_ref::<Load>().map(|load| load.shared.hold()))
        })
    }

    fn start_load(&self, reader: &StateReader, large: &Arc<LargeRevision>) -> Load {
        let shared = SharedCharge::new(self.0.access.scans.budget.charge());
        // Live events are counted, but wait only for many previous values.
        let max_bytes = if large.reads_store() { MODEST_BYTES } else { u64::MAX };
        if !large.reads_rows()
            && let bytes = large.measure_up_to(max_bytes)
            && bytes <= max_bytes
        {
            shared.charge.resize(COPIES * bytes);
            large.load();
            shared.set_ready();
            return Load { shared, task: None };
        }
        let task = tokio::spawn(self.clone().load(reader.clone(), Arc::downgrade(large), shared.clone()));
        let task = Some(task.abort_handle());
        Load { shared, task }
    }

    async fn load(self, reader: StateReader, large: Weak<LargeRevision>, shared: Arc<SharedCharge>) {
        let scans = &self.0.access.scans;
        for (threads, max_bytes) in [(Threads::Short, MODEST_BYTES), (Threads::Chunks, u64::MAX)] {
            let (wanted, measured) = (large.clone(), OnceLock::new());
            // Returns whether the revision is too large for these threads.
            let read = move |reader: &StateReader, admit: Admit<'_>| -> Result<bool, ReadError> {
                let Some(large) = wanted.upgrade() else { return Ok(false) };
                let bytes = *measured.get_or_init(|| large.measure_up_to(max_bytes));
                if bytes > max_bytes {
                    return Ok(true);
                }
                if bytes > CERTAIN_BYTES && large.reads_values() {
                    reader.check_memory(COPIES * bytes)?;
                }
                if admit(COPIES * bytes) {
                    large.load();
                }
                Ok(false)
            };
            match scans
                .read(&reader, threads, None, &shared.charge, read, |is_larger| is_larger)
                .await
            {
                Ok(true) => {}
                Ok(false) => break,
                // Without a deadline, each other error means that the runtime stops.
                Err(failed) => {
                    shared.charge.resize(0);
                    if failed.rejection.lacks_memory()
                        && let Some(large) = large.upgrade()
                    {
                        large.reject();
                    }
                    return;
                }
            }
        }
        shared.set_ready();
    }
}

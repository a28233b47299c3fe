//! Reads a large revision for its watches like a page of a list: on a reading thread, when the response budget admits it.
//!
//! The read has its own task, because any of the watches can stop being polled. It has no deadline, so no watch fails for lack of memory.

use std::sync::{Arc, OnceLock, Weak};

use metcd_core::state::reader::StateReader;
use metcd_core::state::watch::{Guard, LargeRevision, Loader};
use tokio::task::AbortHandle;

use crate::api::operations::Api;
use crate::api::operations::scans::{Admit, Threads};
use crate::listener::SharedCharge;

/// The events and their encoding.
const COPIES: u64 = 2;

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
        // Live events that are already in memory are counted, but never wait.
        if !large.reads_store() {
            shared.charge.resize(COPIES * large.measure());
            large.load();
            shared.set_ready();
            return Load { shared, task: None };
        }
        let task = tokio::spawn(self.clone().load(reader.clone(), Arc::downgrade(large), shared.clone()));
        let task = Some(task.abort_handle());
        Load { shared, task }
    }

    async fn load(self, reader: StateReader, large: Weak<LargeRevision>, shared: Arc<SharedCharge>) {
        let bytes = OnceLock::new();
        let read = move |_: &StateReader, admit: Admit<'_>| {
            if let Some(large) = large.upgrade()
                && admit(*bytes.get_or_init(|| COPIES * large.measure()))
            {
                large.load();
            }
            Ok(())
        };
        // Without a deadline, this fails only when the runtime stops.
        let scans = &self.0.access.scans;
        let _ = scans.read(&reader, Threads::Chunks, None, &shared.charge, read, |()| ()).await;
        shared.set_ready();
    }
}

//! The state of a witness: the log position, the configuration, the members and their boot IDs. It has no keys, leases or users.
//!
//! A witness applies configuration changes and member updates, and skips all other commands. It cannot check permissions, so it can apply
//! an update that its peers rejected. Its voters never depend on such an update (`Members::check`), and the next snapshot corrects the record.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::view::SnapshotView;
use crate::kv_store::MemoryStore;
use crate::state::State;
use crate::state::apply::Gathered;
use crate::state::error::StateError;
use crate::state::read::reader::StateReader;
use crate::state::tables::member::Members;
use crate::state::tables::meta::MetaRecord;

impl StateReader {
    /// Returns the part of the current state that a witness stores.
    ///
    /// # Errors
    /// The temporary memory store fails.
    pub fn witness_view(&self) -> Result<SnapshotView, StateError> {
        let (meta, members, boots) = self
            .shared
            .with(|published| (published.meta.for_witness(), published.members.clone(), published.boots.clone()));
        view_of(meta, &members, &boots)
    }

    /// Whether this is the state of a witness.
    pub fn is_witness(&self) -> bool {
        self.shared.with(|published| published.meta.witness)
    }
}

impl State {
    /// Permanently deletes everything that a witness does not store. The store must not survive crashes, because this is not atomic.
    ///
    /// # Errors
    /// The store fails.
    pub fn make_witness(&mut self) -> Result<(), StateError> {
        let core = &self.core;
        if core.meta.witness {
            return Ok(());
        }
        let mut view = view_of(core.meta.for_witness(), &core.members, &core.sessions.boots())?;
        let records = view.next_records(usize::MAX)?.unwrap_or_default();
        self.begin_replacement();
        self.store.clear()?;
        self.store.write(records.into())?;
        self.load_again()
    }
}

fn view_of(meta: MetaRecord, members: &Members, boots: &BTreeMap<u64, u64>) -> Result<SnapshotView, StateError> {
    let mut state = State::open(Arc::new(MemoryStore::new()))?;
    state.core.meta = meta;
    state.core.members = members.unwritten();
    for (&member, &boot) in boots {
        state.core.sessions.enter(member, boot, 0);
    }
    state.commit(Gathered::default(), None)?;
    Ok(state.snapshot_view())
}

//! Compaction and revision jumps. They update the meta record, and garbage collection deletes the rows later.

use super::Batch;
use crate::state::error::StateError;
use crate::state::log::outcome::{CommandError, Success};
use crate::state::mvcc::row::Row;
use crate::state::mvcc::rows::dead_bytes_until;
use crate::state::mvcc::txn::Stop;
use crate::state::tables::meta::MetaRecord;

impl Batch<'_> {
    pub(super) fn compact(&mut self, revision: u64) -> Result<Success, Stop> {
        let MetaRecord {
            revision: current,
            compacted_revision,
            ..
        } = self.core.meta;
        if revision > current {
            return Err(CommandError::FutureRevision { current }.into());
        }
        if revision <= compacted_revision {
            return Err(CommandError::Compacted { compacted_revision }.into());
        }
        self.core.meta.forgotten_bytes = self.dead_bytes_at(revision)?;
        self.core.meta.compact(revision, true);
        self.core.samples.forget_before(revision);
        Ok(Success::Compact {
            compacted_revision: revision,
        })
    }

    pub(super) fn leap(&mut self, revision: u64) -> Result<Success, Stop> {
        let meta = &mut self.core.meta;
        if revision <= meta.revision {
            let compacted_revision = meta.compacted_revision;
            return Ok(Success::Compact { compacted_revision });
        }
        meta.revision = revision;
        let forgotten_bytes = meta.forgotten_bytes;
        let compacted = self.compact(revision)?;
        // Without a write since the last compaction, the row that recorded the dead bytes may be deleted already.
        let meta = &mut self.core.meta;
        meta.forgotten_bytes = meta.forgotten_bytes.max(forgotten_bytes);
        Ok(compacted)
    }

    /// Returns the logical bytes that are dead at the uncompacted `revision`, as recorded in its last row.
    fn dead_bytes_at(&self, revision: u64) -> Result<u64, StateError> {
        if let Some((revision, row)) = self.gathered.events.iter().rev().find(|(made, _)| *made <= revision) {
            return Ok(Row::checked(*revision, row)?.dead_bytes);
        }
        dead_bytes_until(self.store, revision)
    }
}

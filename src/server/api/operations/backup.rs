//! Backups: a snapshot of the state, streamed with checksums.

use bytes::Bytes;
use metcd_storage::snapshot::SnapshotWriter;

use super::context::{Caller, Context};
use super::error::{FailedRequest, RequestError};
use super::{Api, Request, Unavailable, WatchPermit, blocking};

/// A backup stream. Chunks are produced on demand, so memory use is bounded.
pub(crate) struct Backup {
    /// An open backup pins history, so it counts toward `limits.max_watchers`.
    permit: WatchPermit,
    caller: Caller,
    revision: u64,
    estimated_bytes: u64,
    /// `None` after the last chunk or an error.
    writer: Option<SnapshotWriter>,
}

impl Api {
    pub(crate) async fn backup(&self, context: &Context<'_>) -> Result<Backup, FailedRequest> {
        let permit = self.backup_permit(&context.caller)?;
        let view = self.0.access.backup(context).await?;
        Ok(Backup {
            permit,
            caller: context.caller.clone(),
            revision: view.revision,
            estimated_bytes: view.estimated_bytes().unwrap_or(view.logical_bytes()),
            writer: Some(SnapshotWriter::new(view)),
        })
    }
}

impl Backup {
    /// Returns the revision of the snapshot.
    pub(crate) fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the estimated size. The exact size is known only at the end.
    pub(crate) fn estimated_bytes(&self) -> u64 {
        self.estimated_bytes
    }

    /// Returns the next chunk, or `None` at the end. After an error the trailer is missing, so the file cannot be restored.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, FailedRequest> {
        let Some(mut writer) = self.writer.take() else { return Ok(None) };
        let access = self.permit.access();
        access.authorized_node(&self.caller, Request::Backup)?;
        let reading = blocking(move || {
            let chunk = writer.next_chunk();
            Ok((writer, chunk))
        });
        let (writer, chunk) = tokio::select! {
            read = reading => read?,
            () = access.shutting_down() => return Err(Unavailable::ShuttingDown.into()),
        };
        let chunk = chunk.map_err(|cause| {
            tracing::error!(%cause, "backup aborted");
            RequestError::Internal
        })?;
        self.writer = chunk.is_some().then_some(writer);
        Ok(chunk)
    }
}

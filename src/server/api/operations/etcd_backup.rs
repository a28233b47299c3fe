//! Backups in the format of etcd. They have the permissions and the limits of [`super::backup`].

use std::time::{Duration, Instant};

use metcd_storage::snapshot::etcd::{Chunk, Export, NoAdministrator, STORAGE_VERSION};

use super::context::{Caller, Context};
use super::error::{FailedRequest, RequestError};
use super::{Api, Request, Unavailable, WatchPermit, blocking};

/// While clients write, a backup pauses this many times as long as it works.
const PAUSE_FACTOR: u32 = 9;
/// The longest pause between two steps.
const MAX_PAUSE: Duration = Duration::from_millis(100);

/// The reason why a backup did not start.
#[derive(Debug)]
pub(crate) enum EtcdBackupError {
    /// An error that any request can have.
    Failed(FailedRequest),
    /// The restored etcd would lock out all administrators.
    NoAdministrator(NoAdministrator),
}

impl From<FailedRequest> for EtcdBackupError {
    fn from(failed: FailedRequest) -> EtcdBackupError {
        EtcdBackupError::Failed(failed)
    }
}

/// A backup stream. Chunks are produced on demand, so memory use is bounded.
pub(crate) struct EtcdBackup {
    /// An open backup pins history, so it counts toward `limits.max_watchers`.
    permit: WatchPermit,
    caller: Caller,
    /// `None` after the last chunk or an error.
    export: Option<Export>,
    /// The revision of this member after the last step.
    seen_revision: u64,
}

impl Api {
    /// Starts a backup. After quorum loss, it contains the local state, because `etcdctl` has no option for that case.
    pub(crate) async fn etcd_backup(&self, context: &Context<'_>) -> Result<EtcdBackup, EtcdBackupError> {
        let permit = self.backup_permit(&context.caller)?;
        let access = &self.0.access;
        tokio::select! {
            barrier = access.catch_up(context.deadline) => if self.leader_id().is_some() { barrier? },
            () = self.leaderless() => {}
        }
        let mut context = context.clone();
        context.consistency.serializable = true;
        let view = access.backup(&context).await?;
        let revision = view.revision;
        let export = blocking(move || Ok(Export::new(view))).await?;
        let export = export.map_err(EtcdBackupError::NoAdministrator)?;
        for warning in export.warnings() {
            tracing::warn!(revision, "snapshot for etcd: {warning}");
        }
        Ok(EtcdBackup {
            permit,
            caller: context.caller,
            export: Some(export),
            seen_revision: revision,
        })
    }
}

impl EtcdBackup {
    /// The storage version of the file.
    pub(crate) const VERSION: &str = STORAGE_VERSION;

    /// Returns the next chunk, which can be empty, or `None` at the end. After an error the checksum is missing, so etcd rejects the file.
    pub(crate) async fn next(&mut self) -> Result<Option<Chunk>, FailedRequest> {
        let Some(mut export) = self.export.take() else { return Ok(None) };
        let access = self.permit.access();
        access.authorized_node(&self.caller, Request::Backup)?;
        let step = async {
            let (export, chunk, took) = blocking(move || {
                let begun = Instant::now();
                let chunk = export.next_chunk();
                Ok((export, chunk, begun.elapsed()))
            })
            .await?;
            let revision = self.permit.api.revision();
            if std::mem::replace(&mut self.seen_revision, revision) != revision {
                tokio::time::sleep((PAUSE_FACTOR * took).min(MAX_PAUSE)).await;
            }
            Ok::<_, FailedRequest>((export, chunk))
        };
        let (export, chunk) = tokio::select! {
            stepped = step => stepped?,
            () = access.shutting_down() => return Err(Unavailable::ShuttingDown.into()),
        };
        let chunk = chunk.map_err(|cause| {
            tracing::error!(%cause, "snapshot for etcd aborted");
            RequestError::Internal
        })?;
        self.export = chunk.is_some().then_some(export);
        Ok(chunk)
    }
}

//! The revision jump past the revisions of the source. A client with such a revision then gets `compacted` and lists again, instead of
//! waiting for a future revision or receiving unrelated events.
//!
//! A jump compacts all history of the target. It therefore precedes the first write: overwritten values stay in the history, and a repeated
//! import needs no further jump. Only if the source passes the compacted revision meanwhile, the import ends with another jump.

use std::io::{self, IsTerminal as _};

use super::target::Target;
use crate::cli::CliError;
use crate::cli::changes::consent;
use crate::cli::client::{Session, advice};

/// Size of the jump. It covers the revisions that the source creates until the cutover.
const SIZE: u64 = 1_000_000_000;
/// The revision of a cluster without any write.
const INITIAL_REVISION: u64 = 1;

/// The state of the jump before the first write.
pub(super) enum Jump {
    /// The target has compacted the revisions that the source had.
    Done,
    /// The target rejects a jump, for example without the role `root`.
    Failed(CliError),
}

impl Jump {
    /// Jumps unless the target has compacted the revision of the source. The loss of history needs a confirmation.
    pub(super) async fn begin(session: &Session, target: &Target, source: u64, own: u64, has_yes: bool) -> Result<Jump, CliError> {
        let compacted = target.compacted_revision().await;
        if compacted > source {
            return Ok(Jump::Done);
        }
        let oldest = compacted.max(INITIAL_REVISION);
        if own > oldest && !has_yes {
            // A jump to a past revision changes nothing. A caller that cannot jump has nothing to confirm.
            if let Err(error) = target.jump_to(INITIAL_REVISION).await {
                return Ok(Jump::Failed(error));
            }
            confirm(session, oldest, own)?;
        }
        Ok(target
            .jump_to(source.max(own) + SIZE)
            .await
            .map_or_else(Jump::Failed, |()| Jump::Done))
    }

    /// Jumps again if the source has passed the compacted revision during the import. Returns the error of a rejected jump.
    pub(super) async fn finish(self, target: &Target, source: u64, own: u64, has_yes: bool) -> Result<Option<CliError>, CliError> {
        if let Jump::Failed(error) = self {
            return Ok(Some(error));
        }
        if !(1..=source).contains(&target.compacted_revision().await) {
            return Ok(None);
        }
        if has_yes {
            return Ok(target.jump_to(source.max(own) + SIZE).await.err());
        }
        if let Err(error) = target.jump_to(INITIAL_REVISION).await {
            return Ok(Some(error));
        }
        Err(CliError::Failed(format!(
            "etcd has passed the compacted revision of metcd, so its watchers would miss events: keep the history with `{} snapshot \
             save FILE`, and confirm its compaction with --yes",
            advice::metcd()
        )))
    }
}

fn confirm(session: &Session, oldest: u64, newest: u64) -> Result<(), CliError> {
    let effect =
        format!("compacts the history of all keys in metcd (revisions {oldest} to {newest}) to continue above the revision of etcd");
    let save = format!("`metcd snapshot save FILE{}`", session.flags);
    if !io::stdin().is_terminal() {
        return Err(CliError::Usage(format!(
            "the import {effect}, so nothing was changed: keep that history with {save}, and confirm with --yes"
        )));
    }
    match consent::ask(&format!(
        "The import {effect}. To keep that history, run {save} first. Continue? [y/N] "
    ))? {
        true => Ok(()),
        false => Err(CliError::failed("nothing was changed")),
    }
}

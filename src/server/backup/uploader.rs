//! Uploads the applied entries.

use std::sync::atomic::Ordering;
use std::time::Duration;

use prost::Message as _;

use super::envelope::Compressed;
use super::history::Tip;
use super::member::{Backoff, BackupContext, Cursor, POLL, Progress, Role, sleep, sleep_unless};
use super::names::{ChangesName, Object, Point};
use super::records::{ChangesRecord, encode_hash};
use super::throttle::Lane;
use super::{BackupError, location};
use crate::raft_loop::{AppliedBatch, CheckState, Dropped};

/// Claims the destination, and returns the position at which the upload continues.
pub(super) fn attach(member: &BackupContext, role: Role) -> Result<Cursor, BackupError> {
    let node = &member.node;
    if matches!(role, Role::Leader(_)) {
        member.catch_up()?;
    }
    if node.reader.member(node.id).is_none_or(|own| own.incarnation == 0) && !member.is_stopping() {
        // The member publishes its incarnation shortly after its first start.
        return Err(BackupError::Cancelled);
    }
    let (location, survey) = location::find(member, role)?;
    // A cluster that was created by mistake must not claim the destination, and a stopping member can only continue a backup.
    let can_begin = node.cluster_check.report().state == CheckState::Serving && !member.is_stopping();
    if !can_begin && survey.end.is_none() {
        return Err(BackupError::Cancelled);
    }
    member.move_to(location);
    if !member.is_stopping() {
        member.claim(role, &survey.owner, false).inspect_err(|error| {
            if matches!(error, BackupError::Unavailable(_)) {
                member.prune_after_failure();
            }
        })?;
    }
    member.set_restorable(survey.end.map(|end| (end.index, end.revision)));
    Ok(Cursor {
        index: survey.end.map_or(node.reader.applied_index(), |end| end.index),
        revision: survey.end.map(|end| end.revision),
        is_restorable: survey.end.is_some(),
        skips: 0,
    })
}

/// Returns whether the entries after `index` must be uploaded now.
pub(super) fn is_due(member: &BackupContext, index: u64) -> bool {
    // The rest of the allowed lag is for the upload.
    let max_age = match member.is_stopped.load(Ordering::Acquire) {
        true => Duration::ZERO,
        false => member.config.max_lag * 3 / 4,
    };
    member.shared.backlog.is_due(index, max_bytes(member), max_age)
}

/// Several objects fit into the backlog, so that it accepts entries during an upload.
fn max_bytes(member: &BackupContext) -> u64 {
    member.destination().object_bytes().min(member.shared.backlog.max_bytes() / 4)
}

/// Uploads changes until the role ends. During a graceful shutdown, it uploads the remaining changes first.
pub(super) fn run(member: &BackupContext, progress: &Progress) {
    let mut backoff = Backoff::up_to(member.config.max_lag / 2);
    let is_over = || progress.is_revoked.load(Ordering::Acquire) || (member.role() != Some(progress.role) && !member.is_stopping());
    let mut is_failing = false;
    while !is_over() {
        let is_stopped = member.is_stopped.load(Ordering::Acquire);
        if is_failing {
            follow_substitute(member, progress);
        }
        let index = progress.cursor.lock().index;
        let result = if is_due(member, index) {
            match member.shared.backlog.read_after(index, max_bytes(member)) {
                Ok(batches) => upload(member, progress, &batches),
                Err(dropped) => {
                    skip(member, progress, dropped);
                    continue;
                }
            }
        } else if is_stopped {
            return;
        } else if is_failing {
            // Another member has uploaded the changes, so only this test can show that the error has ended.
            member.test_write()
        } else {
            sleep(POLL);
            continue;
        };
        member.report(|status| &mut status.upload_error, result.as_ref().err());
        is_failing = result.is_err();
        match result {
            Ok(()) => backoff.reset(),
            // The owner record is lost.
            Err(BackupError::Corrupted { .. }) => return,
            Err(_) => sleep_unless(backoff.delay(), || {
                is_over() || member.is_stopped.load(Ordering::Acquire) != is_stopped
            }),
        }
    }
}

/// Skips the entries that a substitute has uploaded.
fn follow_substitute(member: &BackupContext, progress: &Progress) {
    let mut cursor = progress.cursor.lock();
    let index = member.shared.backlog.restorable();
    if index > cursor.index {
        (cursor.index, cursor.revision, cursor.is_restorable) = (index, member.shared.status.lock().revision, true);
    }
}

/// Returns the name and the content of the object with `batches`.
fn pack(cluster_id: u64, batches: &[AppliedBatch]) -> Option<(ChangesName, Compressed)> {
    let (first, last) = (batches.first()?, batches.last()?);
    let header = ChangesRecord {
        cluster_id,
        hash: encode_hash(last.hash),
        previous: Some(first.before.link),
        previous_hash: encode_hash(first.before.hash),
        entries: Vec::new(),
    };
    let mut content = header.encode_to_vec();
    content.reserve(batches.iter().map(|batch| batch.encoded.len()).sum());
    batches.iter().for_each(|batch| content.extend_from_slice(&batch.encoded));
    let content = Compressed::new(&content);
    let end = Point {
        index: last.last,
        revision: last.revision,
        time_ms: last.time_ms,
    };
    let (first, bytes) = (first.first, content.sealed_bytes());
    Some((ChangesName { end, first, bytes }, content))
}

fn upload(member: &BackupContext, progress: &Progress, batches: &[AppliedBatch]) -> Result<(), BackupError> {
    let cluster_id = member.node.reader.cluster_id();
    let Some(((changes, content), last)) = pack(cluster_id, batches).zip(batches.last()) else {
        return Ok(());
    };
    let (name, destination) = (changes.name(), member.destination());
    destination
        .tips
        .insert(Object::Changes(changes), Tip::own(cluster_id, changes.end, last.hash));
    let lane = if member.is_stopping() { Lane::Immediate } else { Lane::Changes };
    member.upload(&name, &destination.seal(&name, &content)?, lane)?;
    let mut cursor = progress.cursor.lock();
    (cursor.index, cursor.revision) = (changes.end.index, Some(changes.end.revision));
    if cursor.is_restorable {
        member.set_restorable(Some((changes.end.index, changes.end.revision)));
    }
    Ok(())
}

/// Continues after a gap. The scheduler then starts a full backup.
fn skip(member: &BackupContext, progress: &Progress, Dropped { newest }: Dropped) {
    let mut cursor = progress.cursor.lock();
    if cursor.is_restorable {
        member.update(|status| status.gaps += 1);
        tracing::warn!(
            after_revision = cursor.revision,
            "backup has a gap because changes are no longer in memory (backup.buffer_bytes), a full backup follows"
        );
    }
    *cursor = Cursor {
        index: newest,
        revision: None,
        is_restorable: false,
        skips: cursor.skips + 1,
    };
}

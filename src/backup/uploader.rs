//! Uploads the applied entries while this member is the leader.

use std::sync::atomic::Ordering;
use std::time::Duration;

use prost::Message as _;

use super::BackupError;
use super::catalog::Catalog;
use super::destination::Destination;
use super::envelope::Compressed;
use super::member::{Backoff, Cursor, Member, POLL, Progress, sleep, sleep_unless};
use super::names::{ChangesName, Point};
use super::owner::{self, Claimant};
use super::records::{ChangesRecord, Manifest, decode_hash, encode_hash};
use crate::runtime::{AppliedBatch, Dropped};

/// Claims the destination, and returns the position at which the upload continues.
pub(super) fn attach(member: &Member, term: u64) -> Result<Cursor, BackupError> {
    let (destination, reader) = (&member.destination, &member.node.reader);
    // The listing precedes the barrier, so the backup of this cluster cannot be ahead of the applied index.
    let mut catalog = Catalog::load_recent(destination)?;
    member.catch_up()?;
    let claimant = Claimant::of(reader);
    if !claimant.record.incarnations.contains_key(&member.node.id) {
        // The member publishes its incarnation shortly after its first start.
        return Err(BackupError::Cancelled);
    }
    owner::check(destination, &claimant)?;
    let end = intact_end(destination, &mut catalog)?;
    let is_other_history = |(point, hash): (Point, u128)| {
        point.index > reader.applied_index()
            || point.revision > reader.revision()
            || reader.hash(Some(point.revision)).is_ok_and(|(_, own)| own != hash)
    };
    if end.is_some_and(is_other_history) {
        return Err(owner::foreign(
            destination,
            "another copy of this cluster, with a different history",
        ));
    }
    member.claim(term, false).inspect_err(|error| {
        if matches!(error, BackupError::Unavailable(_)) {
            member.prune_after_failure();
        }
    })?;
    let end = end.map(|(point, _)| point);
    member.shared.backlog.set_restorable(end.map_or(0, |end| end.index));
    member.update(|status| status.revision = end.map(|end| end.revision));
    Ok(Cursor {
        index: end.map_or(reader.applied_index(), |end| end.index),
        revision: end.map(|end| end.revision),
        is_restorable: end.is_some(),
        skips: 0,
    })
}

/// Returns the last restorable moment and its recorded hash. The previous uploader may have left a corrupted object, which is skipped.
fn intact_end(destination: &Destination, catalog: &mut Catalog) -> Result<Option<(Point, u128)>, BackupError> {
    while let Some(full) = catalog.current_full() {
        let last = catalog.chain(full.point.index).last();
        let name = last.map_or(full.manifest(), |last| last.name());
        let hash = match last {
            Some(_) => destination.read_record(&name).map(|record: ChangesRecord| record.hash),
            None => destination.read_record(&name).map(|manifest: Manifest| manifest.hash),
        };
        match hash.and_then(|hash| decode_hash(&name, &hash)) {
            Ok(hash) => return Ok(Some((last.map_or(full.point, |last| last.end), hash))),
            Err(error) => catalog.exclude(error)?,
        }
    }
    Ok(None)
}

/// Uploads changes until the role ends. During a graceful shutdown, it uploads the remaining changes first.
pub(super) fn run(member: &Member, progress: &Progress) {
    let backlog = &member.shared.backlog;
    // Several objects fit into the backlog, so that it accepts entries during an upload.
    let max_bytes = member.destination.object_bytes().min(backlog.max_bytes() / 4);
    // The rest of the allowed lag is for the upload.
    let max_age = member.config.max_lag * 3 / 4;
    let mut backoff = Backoff::up_to(member.config.max_lag / 2);
    let is_over = || progress.is_revoked.load(Ordering::Acquire) || (member.leading_term() != Some(progress.term) && !member.is_stopping());
    while !is_over() {
        let is_stopped = member.is_stopped.load(Ordering::Acquire);
        let index = progress.cursor.lock().index;
        if !backlog.is_due(index, max_bytes, if is_stopped { Duration::ZERO } else { max_age }) {
            if is_stopped {
                return;
            }
            sleep(POLL);
            continue;
        }
        let result = match backlog.read_after(index, max_bytes) {
            Ok(batches) => upload(member, progress, &batches),
            Err(dropped) => {
                skip(member, progress, dropped);
                continue;
            }
        };
        member.report(|status| &mut status.upload_error, result.as_ref().err());
        match result {
            Ok(()) => backoff.reset(),
            Err(_) => sleep_unless(backoff.delay(), is_over),
        }
    }
}

/// Returns the name and the content of the object with `batches`.
pub(super) fn pack(cluster_id: u64, batches: &[AppliedBatch]) -> Option<(ChangesName, Compressed)> {
    let (first, last) = (batches.first()?, batches.last()?);
    let header = ChangesRecord {
        cluster_id,
        hash: encode_hash(last.hash),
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

fn upload(member: &Member, progress: &Progress, batches: &[AppliedBatch]) -> Result<(), BackupError> {
    let Some((changes, content)) = pack(member.node.reader.cluster_id(), batches) else {
        return Ok(());
    };
    let name = changes.name();
    member.upload(&name, member.destination.seal(&name, &content)?)?;
    let mut cursor = progress.cursor.lock();
    (cursor.index, cursor.revision) = (changes.end.index, Some(changes.end.revision));
    if cursor.is_restorable {
        member.shared.backlog.set_restorable(cursor.index);
        member.update(|status| status.revision = cursor.revision);
    }
    Ok(())
}

/// Continues after a gap. The scheduler then starts a full backup.
fn skip(member: &Member, progress: &Progress, Dropped { newest }: Dropped) {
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

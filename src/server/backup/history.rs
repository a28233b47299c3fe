//! Compares the objects of a destination with the history of this member.
//!
//! A rollback of a volume, or a clone, repeats the indexes of the backup with other entries. A member therefore continues a chain only after
//! a positive comparison. If no comparison is possible, it leaves a gap and starts again with a full backup.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use parking_lot::Mutex;

use super::BackupError;
use super::catalog::Catalog;
use super::destination::Destination;
use super::member::BackupContext;
use super::names::{Object, Point};
use super::owner::{diverged, foreign};
use super::records::{ChangesRecord, Manifest, decode, decode_hash};
use crate::raft_loop::Link;

/// Unusable objects after which the end of a backup counts as unknown.
const MAX_SKIPPED: usize = 8;

/// The state after an object.
#[derive(Debug, Clone, Copy)]
pub(super) struct Tip {
    pub(super) cluster_id: u64,
    point: Point,
    hash: u128,
    /// `None` for an object of 0.2.0, and for an upload of this process.
    pub(super) link: Option<Link>,
    /// The result of an earlier comparison. It outlasts the history that it needed.
    is_own: Option<bool>,
}

impl Tip {
    /// Describes an object that this process uploads.
    pub(super) fn own(cluster_id: u64, point: Point, hash: u128) -> Tip {
        let (link, is_own) = (None, Some(true));
        Tip {
            cluster_id,
            point,
            hash,
            link,
            is_own,
        }
    }
}

/// The tips of recent objects, so that no listing downloads an object again.
#[derive(Debug, Default)]
pub(super) struct Tips(Mutex<BTreeMap<Object, Tip>>);

impl Tips {
    pub(super) fn insert(&self, object: Object, tip: Tip) {
        self.0.lock().insert(object, tip);
    }

    fn forget_before(&self, index: u64) {
        self.0.lock().retain(|object, _| object.point().index >= index);
    }
}

/// Returns the state after an object.
pub(super) fn tip(destination: &Destination, object: Object) -> Result<Tip, BackupError> {
    if let Some(tip) = destination.tips.0.lock().get(&object) {
        return Ok(*tip);
    }
    let (name, point) = (object.name(), object.point());
    let content = destination.read(&name)?;
    let (cluster_id, hash, link) = match object {
        Object::Full(_) => decode(&name, content).map(|manifest: Manifest| (manifest.cluster_id, manifest.hash, manifest.link))?,
        Object::Changes(_) => {
            let record: ChangesRecord = decode(&name, content)?;
            let entries = record.decode_entries(&name)?;
            let link = record.previous.map(|previous| previous.at(&entries, point.index));
            (record.cluster_id, record.hash, link)
        }
    };
    let (hash, is_own) = (decode_hash(&name, &hash)?, None);
    let tip = Tip {
        cluster_id,
        point,
        hash,
        link,
        is_own,
    };
    destination.tips.insert(object, tip);
    Ok(tip)
}

/// Compares the newest object, the end of the current chain, and the changes after the index `after`. Unusable objects are excluded from
/// the catalog. Returns the end of the chain if this member can continue it. `is_owner` is set if an owner record names this cluster.
pub(super) fn check(
    member: &BackupContext,
    destination: &Destination,
    catalog: &mut Catalog,
    after: u64,
    is_owner: bool,
) -> Result<Option<Point>, BackupError> {
    let is_empty = catalog.head().is_none();
    destination
        .tips
        .forget_before(catalog.current_full().map_or(0, |full| full.point.index));
    let mut has_own_object = false;
    let mut compare = |catalog: &mut Catalog, object: Object| {
        let compared = tip(destination, object).and_then(|tip| {
            catalog.ensure_own(&object.name(), tip.cluster_id)?;
            Ok((is_own(member, destination, object, tip)?, tip.cluster_id))
        });
        match compared {
            Ok((Some(false), cluster_id)) if cluster_id == member.node.reader.cluster_id() => Err(diverged(destination)),
            Ok((Some(false), _)) => Err(foreign(destination, "another cluster")),
            Ok((is_own, _)) => {
                has_own_object |= is_own.is_some();
                Ok(Some(is_own.is_some()))
            }
            Err(error) => catalog.exclude(error).map(|()| None),
        }
    };
    let recent: Vec<_> = catalog
        .changes
        .iter()
        .filter(|changes| changes.end.index > after)
        .copied()
        .collect();
    for changes in recent {
        compare(catalog, Object::Changes(changes))?;
    }
    let mut end = None;
    for _ in 0..MAX_SKIPPED {
        let Some(newest) = catalog.newest_object() else { break };
        if compare(catalog, newest)?.is_none() {
            continue;
        }
        let Some(last) = catalog.current_full().map(|full| catalog.last_of(&full)) else {
            break;
        };
        if let Some(is_confirmed) = compare(catalog, last)? {
            end = is_confirmed.then_some(last.point());
            break;
        }
    }
    match is_owner || is_empty || has_own_object {
        true => Ok(end),
        false => Err(foreign(
            destination,
            "an unknown cluster, because its owner records are missing or unreadable",
        )),
    }
}

/// Returns whether this member had the state after an object, or `None` if it no longer knows.
fn is_own(member: &BackupContext, destination: &Destination, object: Object, tip: Tip) -> Result<Option<bool>, BackupError> {
    if tip.is_own.is_some() {
        return Ok(tip.is_own);
    }
    let (reader, backlog, index) = (&member.node.reader, &member.shared.backlog, tip.point.index);
    let is_same_cluster = tip.cluster_id == reader.cluster_id();
    // The listing precedes the barrier, so afterwards the backup of this cluster cannot be ahead of the applied index.
    if is_same_cluster && index > reader.applied_index() {
        // Without a leader, this member is more likely behind than the backup foreign. It then has nothing to add.
        let is_behind = |_: &BackupError| member.set_restorable(Some((index, tip.point.revision)));
        member.catch_up().inspect_err(is_behind)?;
    }
    let is_own = if !is_same_cluster || index > reader.applied_index() || tip.point.revision > reader.revision() {
        Some(false)
    } else if index > backlog.newest() {
        // The apply thread is about to add the entry.
        return Err(BackupError::Cancelled);
    } else {
        let (link, hash) = own_state(member, tip.point)?;
        let results = [link.zip(tip.link).map(|(own, link)| own == link), hash.map(|own| own == tip.hash)];
        results.into_iter().flatten().min()
    };
    destination.tips.insert(object, Tip { is_own, ..tip });
    Ok(is_own)
}

/// Returns the link and the hash that this member had at a point, as far as it still knows them.
fn own_state(member: &BackupContext, point: Point) -> Result<(Option<Link>, Option<u128>), BackupError> {
    let (link, hash) = match member.shared.backlog.batch_at(point.index) {
        None => (None, None),
        Some(batch) if batch.first > point.index => (Some(batch.before.link), Some(batch.before.hash)),
        Some(batch) => {
            let record = <ChangesRecord as prost::Message>::decode(Bytes::clone(&batch.encoded));
            let entries = record.map_err(std::io::Error::other)?.decode_entries("in memory")?;
            let hash = (batch.last == point.index).then_some(batch.hash);
            (Some(batch.before.link.at(&entries, point.index)), hash)
        }
    };
    // The store of a stopped member is closed.
    let stored = || (!member.is_stopped.load(Ordering::Acquire)).then(|| member.node.reader.hash(Some(point.revision)).ok());
    Ok((link, hash.or_else(|| Some(stored()??.1))))
}

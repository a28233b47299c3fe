//! Several clusters in one destination. The first cluster writes to the top level. Each later one, such as a restored or recovered cluster,
//! writes to a directory with its ID, which is a complete destination.
//!
//! *Invariants*
//! - A cluster changes no object of another cluster. The old backup stays the only source of earlier moments, and a rehearsal of a restore
//!   cannot take over the backup of a running cluster.
//! - A cluster that has claimed its directory stays there, also after the top level was deleted.
//! - `URL/CLUSTER_ID` selects a cluster for a command, also the cluster at the top level.

use super::catalog::Catalog;
use super::destination::Destination;
use super::names::{self, ChangesName, Point};
use super::{BackupError, history, owner};
use crate::config::BackupUrl;

/// Returns whether a cluster must write to its directory instead of the top level.
pub(super) fn needs_directory(top: &Destination, cluster_id: u64) -> Result<bool, BackupError> {
    if is_in_use(top, &format!("{}/", names::cluster_directory(cluster_id)))? {
        return Ok(true);
    }
    match cluster_at(top) {
        Ok(Some(found)) => return Ok(found != cluster_id),
        Ok(None) | Err(BackupError::WrongKey { .. }) => {}
        Err(error) => return Err(error),
    }
    // The first backup can be deleted or archived, or have a retired key. A readable later one shows that the key and the credentials
    // are right. Without it, the top level can be the backup of this cluster, and the checks of its owner report the problem.
    for other in top.cluster_directories()? {
        match cluster_at(&top.below(other)) {
            Ok(Some(_)) => return Ok(true),
            Ok(None) | Err(BackupError::WrongKey { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(false)
}

/// Returns whether there is an owner record or a full backup. `directory` is empty or ends with `/`.
fn is_in_use(top: &Destination, directory: &str) -> Result<bool, BackupError> {
    let has = |kind: &str| top.list(&format!("{directory}{kind}"), None).map(|objects| !objects.is_empty());
    Ok(has(names::OWNER)? || has(names::FULL)?)
}

/// Returns the cluster in the owner record, or else in the newest object.
fn cluster_at(destination: &Destination) -> Result<Option<u64>, BackupError> {
    if let Some(cluster_id) = owner::newest(destination)?.cluster_id() {
        return Ok(Some(cluster_id));
    }
    let Some(newest) = recent_objects(destination)?.newest_object() else {
        return Ok(None);
    };
    match history::tip(destination, newest) {
        Ok(tip) => Ok(Some(tip.cluster_id)),
        Err(error) if error.is_defect() => Ok(None),
        Err(error) => Err(error),
    }
}

/// Lists the full backups, and the changes after the last one. This needs no key.
fn recent_objects(destination: &Destination) -> Result<Catalog, BackupError> {
    let mut catalog = Catalog::default();
    catalog.add(destination.list(names::FULL, None)?);
    let start = catalog.fulls.last().map(|full| ChangesName::before(full.point.index));
    catalog.add(destination.list(names::CHANGES, start.as_deref())?);
    Ok(catalog)
}

/// The backups under a URL.
pub enum Found {
    /// The only backup, or an empty destination.
    One(Box<Destination>),
    /// Sorted by the time of their end.
    Several(Vec<ClusterBackup>),
}

/// The backup of one of several clusters.
pub struct ClusterBackup {
    /// `None` for a top level that the key does not open.
    pub cluster_id: Option<u64>,
    /// The oldest full backup and the newest moment. `None` without a full backup.
    period: Result<Option<(Point, Point)>, BackupError>,
    /// The URL that selects this cluster.
    url: BackupUrl,
    pub destination: Destination,
}

impl ClusterBackup {
    fn new(top: &BackupUrl, cluster_id: Option<u64>, destination: Destination) -> ClusterBackup {
        let period = recent_objects(&destination).map(|catalog| Some((catalog.fulls.first()?.point, catalog.head()?)));
        ClusterBackup {
            cluster_id,
            period,
            url: cluster_id.map_or_else(|| top.clone(), |id| top.join(&names::cluster_directory(id))),
            destination,
        }
    }
}

impl std::fmt::Display for ClusterBackup {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.cluster_id {
            Some(_) => write!(f, "{}", self.url)?,
            None => f.write_str("a cluster with another key or unreadable objects")?,
        }
        match &self.period {
            Ok(Some((start, end))) => write!(f, "  from {start} to {end}"),
            Ok(None) => f.write_str("  has no full backup"),
            Err(error) => write!(f, "  {error}"),
        }
    }
}

/// Returns the backups under a URL. `open` prepares the access to a URL.
pub fn find(url: &BackupUrl, open: impl Fn(&BackupUrl) -> Result<Destination, BackupError>) -> Result<Found, BackupError> {
    if let Some((parent, name)) = url.split_last()
        && let Some(cluster_id) = names::parse_cluster_directory(name)
        && let Ok(top) = open(&parent)
        // After an error, the URL itself is read, which reports the problem.
        && matches!(is_in_use(&top, &format!("{name}/")), Ok(false))
        && matches!(cluster_at(&top), Ok(Some(found)) if found == cluster_id)
    {
        return Ok(Found::One(Box::new(top)));
    }
    find_in(open(url)?)
}

fn find_in(top: Destination) -> Result<Found, BackupError> {
    let mut ids = Vec::from_iter(top.cluster_directories()?);
    // An unreadable directory can have the newest backup.
    ids.retain(|id| is_in_use(&top, &format!("{}/", names::cluster_directory(*id))).unwrap_or(true));
    if ids.is_empty() {
        return Ok(Found::One(Box::new(top)));
    }
    let has_first = is_in_use(&top, "")?;
    if let ([only], false) = (ids.as_slice(), has_first) {
        return find_in(top.below(*only));
    }
    let url = top.url().clone();
    let mut backups: Vec<ClusterBackup> = ids.iter().map(|id| ClusterBackup::new(&url, Some(*id), top.below(*id))).collect();
    if has_first {
        let cluster_id = match cluster_at(&top) {
            Err(BackupError::WrongKey { .. }) => None,
            found => found?,
        };
        backups.push(ClusterBackup::new(&url, cluster_id, top));
    }
    backups.sort_by_key(|backup| backup.period.as_ref().ok().and_then(|period| period.map(|(_, end)| end.time_ms)));
    Ok(Found::Several(backups))
}

//! Several clusters in one destination. The first cluster writes to the top level. Each later one, such as a restored or recovered cluster,
//! writes to a directory with its ID, which is a complete destination. A cluster whose data directories were rolled back keeps its ID, so each
//! later history gets a directory with the ID and a number (`location`).
//!
//! *Invariants*
//! - A cluster changes no object of another cluster. The old backup stays the only source of earlier moments, and a rehearsal of a restore
//!   cannot take over the backup of a running cluster.
//! - A cluster that has claimed its directory stays there, also after the top level was deleted.
//! - `URL/CLUSTER_ID` selects a cluster for a command, also the cluster at the top level. It selects none of several histories. The
//!   first of them is `URL/CLUSTER_ID-1`.

use metcd_setup::config::BackupUrl;

use super::catalog::Catalog;
use super::destination::Destination;
use super::names::{self, ChangesName, ClusterDirectory, Point};
use super::{BackupError, history, owner};

/// Returns whether a cluster must write to its directory instead of the top level.
pub(super) fn needs_directory(top: &Destination, cluster_id: u64) -> Result<bool, BackupError> {
    if has_backup_in(top, ClusterDirectory::of(cluster_id))? {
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

/// Returns the directories of the later histories of a cluster, the newest first.
pub(super) fn later_histories(top: &Destination, cluster_id: u64) -> Result<Vec<ClusterDirectory>, BackupError> {
    let mut later = Vec::new();
    for directory in top.cluster_directories()?.into_iter().rev() {
        if directory.cluster_id == cluster_id && directory.history.is_some() && has_backup_in(top, directory)? {
            later.push(directory);
        }
    }
    Ok(later)
}

fn has_backup_in(top: &Destination, directory: ClusterDirectory) -> Result<bool, BackupError> {
    is_in_use(top, &format!("{}/", directory.name()))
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

/// The backup of one of several clusters or histories.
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
    fn new(top: &BackupUrl, selector: Option<ClusterDirectory>, destination: Destination) -> ClusterBackup {
        let period = recent_objects(&destination).map(|catalog| Some((catalog.fulls.first()?.point, catalog.head()?)));
        ClusterBackup {
            cluster_id: selector.map(|selector| selector.cluster_id),
            period,
            url: selector.map_or_else(|| top.clone(), |selector| top.join(&selector.name())),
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
        && let Some(selector) = ClusterDirectory::parse(name)
        && let Ok(top) = open(&parent)
    {
        let first = ClusterDirectory::of(selector.cluster_id);
        // After an error, the URL itself is read, which reports the problem. The credentials can also be limited to that URL.
        if selector == first && later_histories(&top, first.cluster_id).is_ok_and(|later| !later.is_empty()) {
            return Ok(find_in(top)?.of_cluster(first.cluster_id));
        }
        if selector == first || selector == first.numbered(ClusterDirectory::FIRST) {
            match has_backup_in(&top, first) {
                Ok(true) if selector != first => return find_in(top.below(first)),
                Ok(false) if matches!(cluster_at(&top), Ok(Some(found)) if found == first.cluster_id) => {
                    return Ok(Found::One(Box::new(top)));
                }
                Ok(_) | Err(_) => {}
            }
        }
    }
    find_in(open(url)?)
}

impl Found {
    /// Omits the backups of other clusters.
    fn of_cluster(self, cluster_id: u64) -> Found {
        let Found::Several(mut backups) = self else { return self };
        backups.retain(|backup| backup.cluster_id == Some(cluster_id));
        match backups.len() {
            1 => Found::One(Box::new(backups.remove(0).destination)),
            _ => Found::Several(backups),
        }
    }
}

fn find_in(top: Destination) -> Result<Found, BackupError> {
    let mut directories = Vec::from_iter(top.cluster_directories()?);
    // An unreadable directory can have the newest backup.
    directories.retain(|directory| has_backup_in(&top, *directory).unwrap_or(true));
    if directories.is_empty() {
        return Ok(Found::One(Box::new(top)));
    }
    let has_first = is_in_use(&top, "")?;
    if let ([only], false) = (directories.as_slice(), has_first) {
        return find_in(top.below(*only));
    }
    let selector = |directory: ClusterDirectory| {
        let is_later = |other: &ClusterDirectory| other.cluster_id == directory.cluster_id && other.history.is_some();
        match directory.history.is_none() && directories.iter().any(is_later) {
            true => directory.numbered(ClusterDirectory::FIRST),
            false => directory,
        }
    };
    let url = top.url().clone();
    let backup_in = |directory: &ClusterDirectory| ClusterBackup::new(&url, Some(selector(*directory)), top.below(*directory));
    let mut backups = Vec::from_iter(directories.iter().map(backup_in));
    if has_first {
        let cluster_id = match cluster_at(&top) {
            Err(BackupError::WrongKey { .. }) => None,
            found => found?,
        };
        backups.push(ClusterBackup::new(&url, cluster_id.map(ClusterDirectory::of).map(selector), top));
    }
    backups.sort_by_key(|backup| backup.period.as_ref().ok().and_then(|period| period.map(|(_, end)| end.time_ms)));
    Ok(Found::Several(backups))
}

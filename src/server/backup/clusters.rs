//! Finds the histories in a destination, and their clusters. `rules.rs` decides on them.

use std::collections::BTreeSet;
use std::mem::discriminant;

use metcd_setup::config::BackupUrl;

use super::catalog::Catalog;
use super::destination::Destination;
use super::names::{self, ChangesName, ClusterDirectory, FullName, Point};
use super::request::Cause;
use super::rules::{self, Below, EXACT, Top};
use super::{BackupError, history, owner};

/// Returns whether a directory, or the top level for `None`, has objects of a backup. This needs no key.
pub(super) fn is_in_use(top: &Destination, directory: Option<ClusterDirectory>) -> Result<bool, BackupError> {
    let prefix = directory.map(|directory| format!("{}/", directory.name())).unwrap_or_default();
    let is_valid = |name: &str| names::parse_owner(name).is_some() || FullName::parse(name).is_some() || ChangesName::parse(name).is_some();
    for kind in [names::OWNER, names::FULL, names::CHANGES] {
        let objects = top.list(&format!("{prefix}{kind}"), None)?;
        if objects.iter().filter_map(|object| object.name.strip_prefix(&prefix)).any(is_valid) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns whether there is a history at or below a destination.
pub(crate) fn has_history(top: &Destination) -> Result<bool, BackupError> {
    Ok(is_in_use(top, None)? || !histories_in(top, top.cluster_directories()?).is_empty())
}

/// Returns the histories in these directories, at any depth. An unreadable directory counts, because it can have the newest backup.
fn histories_in(top: &Destination, directories: BTreeSet<ClusterDirectory>) -> Vec<Destination> {
    let mut found = Vec::new();
    for directory in directories {
        let destination = top.below(directory);
        let nested = destination.cluster_directories().map(|nested| histories_in(&destination, nested));
        if nested.is_err() || is_in_use(&destination, None).unwrap_or(true) {
            found.push(destination);
        }
        found.extend(nested.unwrap_or_default());
    }
    found
}

/// Returns the cluster in the owner record, or else in the newest object. `None` if neither is readable.
fn cluster_at(destination: &Destination) -> Result<Option<u64>, BackupError> {
    let read = || {
        if let Some(cluster_id) = owner::newest(destination)?.cluster_id() {
            return Ok(Some(cluster_id));
        }
        let newest = recent_objects(destination)?.newest_object();
        newest.map(|newest| Ok(history::tip(destination, newest)?.cluster_id)).transpose()
    };
    read().or_else(|error: BackupError| if error.object().is_some() { Ok(None) } else { Err(error) })
}

/// Returns the content of the top level for a member of this cluster.
pub(super) fn top_level(top: &Destination, cluster_id: u64) -> Result<Top, BackupError> {
    Ok(match cluster_at(top)? {
        Some(found) if found == cluster_id => Top::Own,
        Some(_) => Top::Other,
        None if is_in_use(top, None)? => Top::Unreadable,
        None => Top::Empty,
    })
}

/// Returns the content of directories that this cluster does not continue.
pub(super) fn others(top: &Destination, directories: BTreeSet<ClusterDirectory>) -> Result<Below, BackupError> {
    let mut below = Below::Nothing;
    for destination in histories_in(top, directories) {
        if cluster_at(&destination)?.is_some() {
            return Ok(Below::Other);
        }
        below = Below::Unreadable;
    }
    Ok(below)
}

/// Lists the full backups, and the changes after the last one. This needs no key.
fn recent_objects(destination: &Destination) -> Result<Catalog, BackupError> {
    let mut catalog = Catalog::default();
    catalog.add(destination.list(names::FULL, None)?);
    let start = catalog.fulls.last().map(|full| ChangesName::before(full.point.index));
    catalog.add(destination.list(names::CHANGES, start.as_deref())?);
    Ok(catalog)
}

/// The histories that a URL selects.
pub enum Found {
    /// The only history, or an empty destination.
    One(Box<Destination>),
    /// Sorted by the time of their end.
    Several(Vec<ClusterBackup>),
}

/// One of several histories.
pub struct ClusterBackup {
    /// `None` for a top level that the key does not open.
    pub cluster_id: Option<u64>,
    /// The oldest full backup and the newest moment. `None` without a full backup.
    period: Result<Option<(Point, Point)>, BackupError>,
    pub destination: Destination,
}

impl ClusterBackup {
    /// Reads the cluster and the period of a history.
    pub fn new(destination: Destination) -> ClusterBackup {
        let cluster_id = cluster_at(&destination);
        let period = |catalog: Catalog| Some((catalog.fulls.first()?.point, catalog.head()?));
        let in_name = || Some(ClusterDirectory::parse(destination.url().split_last()?.1)?.cluster_id);
        ClusterBackup {
            cluster_id: cluster_id.as_ref().ok().copied().flatten().or_else(in_name),
            period: cluster_id.and_then(|_| recent_objects(&destination)).map(period),
            destination,
        }
    }
}

impl std::fmt::Display for ClusterBackup {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&exact_url(&self.destination))?;
        match &self.period {
            Ok(Some((start, end))) => write!(f, "  from {start} to {end}")?,
            Ok(None) => f.write_str("  has no full backup")?,
            Err(error) => return write!(f, "  {error}"),
        }
        match self.cluster_id {
            Some(cluster_id) => write!(f, ", cluster {cluster_id:016x}"),
            None => f.write_str(", a cluster with another key or unreadable objects"),
        }
    }
}

/// Returns the URL that selects only the history at the top level of a destination.
pub fn exact_url(destination: &Destination) -> String {
    destination.url().join(EXACT).to_string()
}

/// Returns whether a history is in a subdirectory of a URL, at any depth.
pub fn is_below(destination: &Destination, url: &BackupUrl) -> bool {
    let parent = |url: &BackupUrl| Some(url.split_last()?.0);
    // `join` removes a trailing slash.
    let exact = |url: &BackupUrl| url.join(EXACT).to_string();
    std::iter::successors(parent(destination.url()), parent).any(|above| exact(&above) == exact(url))
}

/// Returns the URL that selects each history which a member with this `backup.url` can write.
pub fn url_of_setting(url: &BackupUrl) -> BackupUrl {
    match url.split_last() {
        Some((parent, EXACT)) => url_of_setting(&parent),
        Some(_) | None => url.clone(),
    }
}

/// Returns the histories that a URL selects. `open` prepares the access to a URL.
pub fn find(url: &BackupUrl, open: impl Fn(&BackupUrl) -> Result<Destination, BackupError>) -> Result<Found, BackupError> {
    let mut found = match url.split_last() {
        Some((parent, EXACT)) => vec![open(&parent)?],
        Some((parent, name)) => match ClusterDirectory::parse(name) {
            // The name of a bucket is no selector.
            Some(selector) if discriminant(&parent.location) == discriminant(&url.location) => selected(open(&parent)?, selector)?,
            Some(_) | None => Vec::new(),
        },
        None => Vec::new(),
    };
    if found.is_empty() {
        let top = open(url)?;
        found = histories_in(&top, top.cluster_directories()?);
        if found.is_empty() || is_in_use(&top, None)? {
            found.push(top);
        }
    }
    if found.len() == 1 {
        return Ok(Found::One(Box::new(found.remove(0))));
    }
    let mut backups = Vec::from_iter(found.into_iter().map(ClusterBackup::new));
    backups.sort_by_key(|backup| backup.period.as_ref().ok().and_then(|period| period.map(|(_, end)| end.time_ms)));
    Ok(Found::Several(backups))
}

/// Returns the histories that the name of a directory selects in `top`.
fn selected(top: Destination, selector: ClusterDirectory) -> Result<Vec<Destination>, BackupError> {
    let mut directories = match top.list_clusters() {
        // The credentials can be limited to the directory itself.
        Err(failure) if failure.cause == Cause::Denied => return Ok(Vec::new()),
        listed => listed?,
    };
    directories.retain(|directory| rules::selects(selector, *directory));
    let mut found = histories_in(&top, directories);
    if cluster_at(&top)?.is_some_and(|cluster_id| rules::selects(selector, ClusterDirectory::of(cluster_id))) {
        found.push(top);
    }
    Ok(found)
}

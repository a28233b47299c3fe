//! The content of a destination according to its listing, and the choice of objects for a restore.

use std::collections::BTreeMap;

use super::destination::{Destination, Listed, MISSING};
use super::names::{self, ChangesName, CheckName, FullName, Object, Point, format_time};
use super::records::Manifest;
use super::{BackupError, history, owner};

/// The problem of an object that another cluster has written.
const STRAY: &str = "belongs to another cluster";

/// The moment to restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Target {
    /// The end of the backup.
    Latest,
    /// The moment at which this revision was created.
    Revision(u64),
    /// The last change at or before this time, in milliseconds since the Unix epoch.
    Time(u64),
}

impl std::fmt::Display for Target {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Target::Latest => f.write_str("the end of the backup"),
            Target::Revision(revision) => write!(f, "revision {revision}"),
            Target::Time(time_ms) => f.write_str(&format_time(*time_ms)),
        }
    }
}

/// A period in which every moment can be restored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Window {
    /// The full backups in the period, oldest first. The period starts with the first one.
    pub fulls: Vec<FullName>,
    /// The last moment.
    pub end: Point,
    /// The size of the changes, and of the full backups if [`Catalog::inspect_parts`] was called.
    pub bytes: u64,
}

/// The objects that a restore reads.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Plan {
    pub(super) full: FullName,
    pub(super) changes: Vec<ChangesName>,
}

/// The objects of a destination. Files with other names are ignored.
#[derive(Debug, Clone, Default)]
pub struct Catalog {
    /// Oldest first.
    pub fulls: Vec<FullName>,
    /// Sorted by the last index.
    pub(super) changes: Vec<ChangesName>,
    /// Objects with changes whose size differs from their name.
    pub(super) truncated: Vec<ChangesName>,
    /// Sorted by full backup, then oldest first.
    pub(super) checks: Vec<CheckName>,
    /// Full backups that were excluded because no available key opens them, or because the store does not return them.
    pub(super) unreadable: Vec<FullName>,
    /// Full backups of another cluster.
    pub(super) strays: Vec<FullName>,
    /// The highest sequence number of a full backup, including excluded ones.
    pub(super) last_sequence: u64,
    /// The parts of the current full backup, after [`load_recent`](Self::load_recent).
    pub(super) current_parts: Vec<String>,
    /// The cluster that owns the destination, if it is known.
    pub cluster_id: Option<u64>,
    /// The newest moment in the names of excluded objects.
    lost_head: Option<Point>,
    full_bytes: BTreeMap<FullName, u64>,
    /// A description of each unusable object, by name.
    corrupted: BTreeMap<String, String>,
}

impl Catalog {
    /// Lists the whole destination.
    ///
    /// # Errors
    /// The destination is unavailable.
    pub fn load(destination: &Destination) -> Result<Catalog, BackupError> {
        Catalog::load_of(destination, owner::newest(destination)?.cluster_id())
    }

    /// Like [`load`](Self::load), for a known owner.
    pub(super) fn load_of(destination: &Destination, cluster_id: Option<u64>) -> Result<Catalog, BackupError> {
        let mut catalog = Catalog::load_fulls(destination, cluster_id)?;
        catalog.add(destination.list(names::CHANGES, None)?);
        catalog.exclude_strays_at_head(destination)?;
        Ok(catalog)
    }

    /// Like [`load_of`](Self::load_of), without the changes before the current full backup. The parts of that backup are inspected.
    /// Lifecycle rules archive objects by age, so the oldest part and the oldest changes are probed.
    pub(super) fn load_recent(destination: &Destination, cluster_id: Option<u64>) -> Result<Catalog, BackupError> {
        let mut catalog = Catalog::load_fulls(destination, cluster_id)?;
        while let Some(full) = catalog.current_full() {
            let parts = sizes(destination.list(&full.parts(), None)?);
            match catalog
                .inspect(destination, &full, &parts)
                .and_then(|_| destination.probe(&full.part(0)))
            {
                Ok(()) => {
                    catalog.current_parts = parts.into_keys().collect();
                    break;
                }
                Err(error) => catalog.exclude(error)?,
            }
        }
        let start = catalog.current_full().map(|full| ChangesName::before(full.point.index));
        catalog.add(destination.list(names::CHANGES, start.as_deref())?);
        catalog.exclude_strays_at_head(destination)?;
        let first = catalog.current_full().and_then(|full| catalog.chain(full.point.index).next());
        if let Some(Err(error)) = first.map(|changes| destination.probe(&changes.name())) {
            catalog.exclude(error)?;
        }
        Ok(catalog)
    }

    /// Lists only the full backups and their verifications.
    fn load_fulls(destination: &Destination, cluster_id: Option<u64>) -> Result<Catalog, BackupError> {
        let mut catalog = Catalog {
            cluster_id,
            ..Catalog::default()
        };
        catalog.add(destination.list(names::FULL, None)?);
        catalog.add(destination.list(names::CHECKS, None)?);
        // Deletions depend on this result, so its name is not sufficient.
        while let Some(check) = catalog.last_verified() {
            match destination.read(&check.name()) {
                Ok(_) => break,
                Err(error) if error.object().is_some() => catalog.checks.retain(|other| *other != check),
                Err(error) => return Err(error),
            }
        }
        Ok(catalog)
    }

    pub(super) fn add(&mut self, objects: Vec<Listed>) {
        for Listed { name, bytes } in objects {
            if let Some(full) = FullName::parse(&name) {
                self.last_sequence = self.last_sequence.max(full.sequence);
                self.fulls.push(full);
            } else if let Some(changes) = ChangesName::parse(&name) {
                if bytes == changes.bytes {
                    self.changes.push(changes);
                } else {
                    let problem = format!("the object {name} has {bytes} bytes instead of {}", changes.bytes);
                    self.corrupted.insert(name, problem);
                    self.truncated.push(changes);
                    self.lost_head = self.lost_head.max(Some(changes.end));
                }
            } else if let Some(check) = CheckName::parse(&name) {
                self.checks.push(check);
            }
        }
        self.fulls.sort_unstable();
        self.changes.sort_unstable();
        self.checks.sort_unstable();
    }

    /// An object of another cluster must not pass as the end of the backup.
    fn exclude_strays_at_head(&mut self, destination: &Destination) -> Result<(), BackupError> {
        while let Some(object) = self.newest_object() {
            match history::tip(destination, object).map(|tip| self.ensure_own(&object.name(), tip.cluster_id)) {
                Ok(Err(stray)) => self.exclude(stray)?,
                Err(error) if error.object().is_none() => return Err(error),
                Ok(Ok(())) | Err(_) => break,
            }
        }
        Ok(())
    }

    /// Fails if an object with this cluster ID does not belong to the owner of the destination.
    pub(super) fn ensure_own(&self, name: &str, cluster_id: u64) -> Result<(), BackupError> {
        match self.cluster_id.is_none_or(|owner| owner == cluster_id) {
            true => Ok(()),
            false => Err(BackupError::corrupted(name, STRAY)),
        }
    }

    /// Compares the manifest of a full backup with the listed sizes, and returns the total size.
    fn inspect(&self, destination: &Destination, full: &FullName, parts: &BTreeMap<String, u64>) -> Result<u64, BackupError> {
        let manifest: Manifest = destination.read_record(&full.manifest())?;
        self.ensure_own(&full.manifest(), manifest.cluster_id)?;
        let sizes = manifest.part_bytes.iter().enumerate().map(|(number, expected)| {
            let name = full.part(number);
            match parts.get(&name) {
                Some(bytes) if bytes == expected => Ok(*bytes),
                Some(bytes) => Err(BackupError::corrupted(&name, format!("has {bytes} bytes instead of {expected}"))),
                None => Err(BackupError::corrupted(&name, MISSING)),
            }
        });
        sizes.sum()
    }

    /// Reads the manifests, and excludes each full backup that is unreadable, or has a missing or truncated part.
    ///
    /// # Errors
    /// The destination is unavailable.
    pub fn inspect_parts(&mut self, destination: &Destination) -> Result<(), BackupError> {
        let parts = sizes(destination.list(names::PARTS, None)?);
        for full in self.fulls.clone() {
            match self.inspect(destination, &full, &parts) {
                Ok(bytes) => _ = self.full_bytes.insert(full, bytes),
                // The retention of a running cluster has deleted it since the listing.
                Err(BackupError::Corrupted { name, problem }) if name == full.manifest() && problem == MISSING => {
                    self.fulls.retain(|other| *other != full);
                }
                Err(error) => self.exclude(error)?,
            }
        }
        Ok(())
    }

    /// Stops using the object that `error` concerns. Returns other errors, and an object that is not in use.
    pub(super) fn exclude(&mut self, error: BackupError) -> Result<(), BackupError> {
        let Some(object) = error.object().and_then(Object::of) else {
            return Err(error);
        };
        let before = self.fulls.len() + self.changes.len();
        self.fulls.retain(|full| Object::Full(*full) != object);
        self.changes.retain(|changes| Object::Changes(*changes) != object);
        if self.fulls.len() + self.changes.len() == before {
            return Err(error);
        }
        let is_stray = matches!(&error, BackupError::Corrupted { problem, .. } if problem == STRAY);
        if !is_stray {
            self.lost_head = self.lost_head.max(Some(object.point()));
        }
        if let Object::Full(full) = object {
            self.strays.extend(is_stray.then_some(full));
            self.unreadable
                .extend((!matches!(error, BackupError::Corrupted { .. })).then_some(full));
        }
        self.corrupted.insert(object.name(), error.to_string());
        Ok(())
    }

    /// Describes the objects that are known to be unusable.
    pub fn corrupted(&self) -> Vec<String> {
        self.corrupted.values().cloned().collect()
    }

    /// Returns the newest moment that the destination mentions.
    pub fn head(&self) -> Option<Point> {
        self.newest_object().map(|object| object.point()).max(self.lost_head)
    }

    /// Returns the usable object with the highest index.
    pub(super) fn newest_object(&self) -> Option<Object> {
        let fulls = self.fulls.iter().copied().map(Object::Full);
        fulls
            .chain(self.changes.last().copied().map(Object::Changes))
            .max_by_key(|object| object.point().index)
    }

    /// Returns the size of a full backup after [`inspect_parts`](Self::inspect_parts).
    pub fn bytes_of(&self, full: &FullName) -> u64 {
        self.full_bytes.get(full).copied().unwrap_or(0)
    }

    /// Returns the most recent verification of a full backup.
    pub fn check_of(&self, full: &FullName) -> Option<CheckName> {
        let checks = &self.checks[..self.checks.partition_point(|check| check.full <= *full)];
        checks.last().copied().filter(|check| check.full == *full)
    }

    pub(super) fn has_failed(&self, full: &FullName) -> bool {
        self.check_of(full).is_some_and(|check| !check.has_passed)
    }

    /// Returns the newest full backup that has not failed its verification.
    pub(super) fn current_full(&self) -> Option<FullName> {
        self.fulls.iter().rev().find(|full| !self.has_failed(full)).copied()
    }

    /// Returns the verification of the newest full backup that has passed.
    pub(super) fn last_verified(&self) -> Option<CheckName> {
        self.fulls
            .iter()
            .rev()
            .filter_map(|full| self.check_of(full))
            .find(|check| check.has_passed)
    }

    /// Returns the consecutive objects after `index`, up to the first missing entry.
    pub(super) fn chain(&self, index: u64) -> impl Iterator<Item = ChangesName> {
        let after = |index: u64| {
            let later = &self.changes[self.changes.partition_point(|changes| changes.end.index <= index)..];
            later.iter().find(|changes| changes.first <= index + 1).copied()
        };
        std::iter::successors(after(index), move |changes| after(changes.end.index))
    }

    /// Returns the last object of the chain that starts with a full backup.
    pub(super) fn last_of(&self, full: &FullName) -> Object {
        self.chain(full.point.index).last().map_or(Object::Full(*full), Object::Changes)
    }

    /// Returns the last moment that can be restored from a full backup.
    pub(super) fn end_of(&self, full: &FullName) -> Point {
        self.last_of(full).point()
    }

    /// Returns the moment that a complete verification restores.
    pub fn end_of_newest_full(&self) -> Option<Point> {
        self.fulls.last().map(|full| self.end_of(full))
    }

    fn fulls_by_index(&self) -> Vec<FullName> {
        let mut fulls = self.fulls.clone();
        fulls.sort_by_key(|full| full.point.index);
        fulls
    }

    /// Returns the periods that can be restored, oldest first. There is a gap between two periods.
    pub fn windows(&self) -> Vec<Window> {
        let mut windows: Vec<Window> = Vec::new();
        for full in self.fulls_by_index() {
            match windows.last_mut().filter(|window| full.point.index <= window.end.index) {
                Some(window) => {
                    window.fulls.push(full);
                    window.end = window.end.max(full.point);
                    window.bytes += self.bytes_of(&full);
                }
                None => windows.push(Window {
                    fulls: vec![full],
                    end: self.end_of(&full),
                    bytes: self.bytes_of(&full) + self.chain(full.point.index).map(|changes| changes.bytes).sum::<u64>(),
                }),
            }
        }
        windows
    }

    /// Checks the listing for the objects that a restore of `target` needs.
    ///
    /// # Errors
    /// The message names the missing objects and the nearest intact point.
    pub fn ensure_covers(&self, target: Target) -> Result<(), BackupError> {
        self.plan(target).map(drop)
    }

    /// Returns the full backup that a restore of `target` uses, if it has failed its verification.
    pub fn failed_full_in_use(&self, target: Target) -> Option<FullName> {
        self.plan(target).ok().map(|plan| plan.full).filter(|full| self.has_failed(full))
    }

    /// Selects the newest full backup before the target, and the changes up to the target. A full backup whose verification failed is the last
    /// resort.
    pub(super) fn plan(&self, target: Target) -> Result<Plan, BackupError> {
        let fulls = self.fulls_by_index();
        let sound = fulls.iter().copied().filter(|full| !self.has_failed(full)).collect();
        self.plan_among(sound, target).or_else(|_| self.plan_among(fulls, target))
    }

    fn plan_among(&self, fulls: Vec<FullName>, target: Target) -> Result<Plan, BackupError> {
        let mut fulls = fulls.into_iter();
        let (nearest, exact) = match target {
            Target::Latest => (fulls.next_back(), None),
            // A full backup with the same revision can contain later changes of users and leases, so it is only a fallback.
            Target::Revision(revision) => (
                fulls.clone().rfind(|full| full.point.revision < revision),
                fulls.find(|full| full.point.revision == revision),
            ),
            // The nearest time ignores a full backup that was written with a wrong clock.
            Target::Time(time_ms) => (
                fulls
                    .filter(|full| full.point.time_ms <= time_ms)
                    .max_by_key(|full| full.point.time_ms),
                None,
            ),
        };
        let plan = nearest.map_or_else(|| Err(self.not_covered(target, None)), |full| self.plan_from(full, target));
        plan.or_else(|error| exact.map_or(Err(error), |full| self.plan_from(full, target)))
    }

    fn plan_from(&self, full: FullName, target: Target) -> Result<Plan, BackupError> {
        let head = self.head();
        let is_head = |point: &Point| head.is_some_and(|head| point.index >= head.index);
        let is_reached = |point: &Point| match target {
            Target::Latest => is_head(point),
            Target::Revision(revision) => point.revision >= revision,
            Target::Time(time_ms) => point.time_ms > time_ms || is_head(point),
        };
        let (mut end, mut changes) = (full.point, Vec::new());
        let mut chain = self.chain(end.index);
        while !is_reached(&end) {
            match chain.next() {
                Some(next) => {
                    end = next.end;
                    changes.push(next);
                }
                // Further changes can have the same millisecond, so an equal time is the target only if nothing follows.
                None if target == Target::Time(end.time_ms) => break,
                None => return Err(self.not_covered(target, Some(end))),
            }
        }
        Ok(Plan { full, changes })
    }

    /// Explains why the target cannot be restored. `intact` is the last restorable moment before it.
    fn not_covered(&self, target: Target, intact: Option<Point>) -> BackupError {
        const MAX_NAMED: usize = 3;
        let mut causes: Vec<String> = self.corrupted.values().take(MAX_NAMED).cloned().collect();
        let resumed = intact.and_then(|end| self.changes.iter().find(|changes| changes.end.index > end.index));
        if let (true, Some(end), Some(next)) = (causes.is_empty(), intact, resumed) {
            let (from, to, next) = (end.index + 1, next.first - 1, next.name());
            causes.push(format!("the entries {from} to {to} are missing before the object {next}"));
        }
        let offer = match (intact, self.fulls_by_index().first()) {
            (Some(end), _) => format!("the last intact point before it is {end}: use --revision {}", end.revision),
            (None, Some(FullName { point, .. })) => format!("the oldest intact point is {point}: use --revision {}", point.revision),
            (None, None) => "there is no intact full backup: check the URL".to_owned(),
        };
        causes.push(offer);
        BackupError::NotCovered(format!("{target} cannot be restored: {}", causes.join("; ")))
    }
}

fn sizes(objects: Vec<Listed>) -> BTreeMap<String, u64> {
    objects.into_iter().map(|object| (object.name, object.bytes)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Entry `index` creates revision `10 * index` at `1000 * index` ms.
    fn point(index: u64) -> Point {
        let (revision, time_ms) = (10 * index, 1000 * index);
        Point { index, revision, time_ms }
    }

    fn catalog(fulls: &[u64], changes: &[(u64, u64)]) -> Catalog {
        let fulls = fulls.iter().zip(1..).map(|(index, sequence)| {
            FullName {
                sequence,
                point: point(*index),
            }
            .manifest()
        });
        let changes = changes.iter().map(|&(first, last)| {
            ChangesName {
                end: point(last),
                first,
                bytes: 1,
            }
            .name()
        });
        let mut catalog = Catalog::default();
        catalog.add(fulls.chain(changes).map(|name| Listed { name, bytes: 1 }).collect());
        catalog
    }

    fn plan(catalog: &Catalog, target: Target) -> Result<(u64, Vec<u64>), String> {
        let plan = catalog.plan(target).map_err(|error| error.to_string())?;
        Ok((
            plan.full.point.index,
            plan.changes.iter().map(|changes| changes.end.index).collect(),
        ))
    }

    #[test]
    fn a_plan_starts_at_the_nearest_full_backup_and_accepts_overlaps() {
        let catalog = catalog(&[5, 20], &[(4, 10), (8, 15), (11, 25), (26, 30)]);
        assert_eq!(plan(&catalog, Target::Latest), Ok((20, vec![25, 30])));
        assert_eq!(plan(&catalog, Target::Revision(50)), Ok((5, vec![])));
        assert_eq!(plan(&catalog, Target::Revision(199)), Ok((5, vec![10, 15, 25])));
        assert_eq!(plan(&catalog, Target::Time(10_000)), Ok((5, vec![10, 15])));
        assert_eq!(plan(&catalog, Target::Time(99_000)), Ok((20, vec![25, 30])));
        assert_eq!(
            catalog
                .windows()
                .iter()
                .map(|window| (window.fulls.len(), window.end.index))
                .collect::<Vec<_>>(),
            [(2, 30)]
        );
    }

    #[test]
    fn a_target_outside_the_windows_gets_the_nearest_intact_point() {
        let catalog = catalog(&[5, 20], &[(6, 10), (16, 25), (28, 30)]);
        for (target, expected) in [
            (Target::Revision(49), "oldest intact point is revision 50"),
            (Target::Revision(101), "entries 11 to 15 are missing"),
            (Target::Time(12_000), "--revision 100"),
            (Target::Latest, "--revision 250"),
            (Target::Revision(999), "--revision 250"),
        ] {
            let error = plan(&catalog, target).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
        assert_eq!(
            catalog.windows().iter().map(|window| window.end.index).collect::<Vec<_>>(),
            [10, 25]
        );
        assert!(
            plan(&Catalog::default(), Target::Latest)
                .unwrap_err()
                .contains("no intact full backup")
        );
    }

    #[test]
    fn a_later_full_backup_or_a_wrong_clock_does_not_change_the_restored_moment() {
        let mut catalog = catalog(&[5, 20], &[(6, 20), (21, 30)]);
        assert_eq!(plan(&catalog, Target::Revision(200)), Ok((5, vec![20])));
        let point = Point { time_ms: 0, ..point(30) };
        catalog.fulls.push(FullName { sequence: 3, point });
        assert_eq!(plan(&catalog, Target::Time(7_000)), Ok((5, vec![20])));
        catalog.changes.clear();
        assert_eq!(plan(&catalog, Target::Revision(200)), Ok((20, vec![])));
    }

    #[test]
    fn a_full_backup_whose_verification_failed_is_the_last_resort() {
        let mut catalog = catalog(&[5, 20], &[(6, 20), (21, 30)]);
        catalog.checks.push(CheckName {
            full: catalog.fulls[1],
            sequence: 1,
            revision: 200,
            time_ms: 0,
            has_passed: false,
        });
        assert_eq!(plan(&catalog, Target::Latest), Ok((5, vec![20, 30])));
        catalog.changes.remove(0);
        assert_eq!(plan(&catalog, Target::Latest), Ok((20, vec![30])));
    }

    #[test]
    fn a_truncated_last_object_is_not_mistaken_for_the_end() {
        let mut catalog = catalog(&[5], &[(6, 10)]);
        let name = ChangesName {
            end: point(12),
            first: 11,
            bytes: 70,
        }
        .name();
        catalog.add(vec![Listed {
            name: name.clone(),
            bytes: 0,
        }]);
        let error = plan(&catalog, Target::Latest).unwrap_err();
        assert!(
            error.contains(&name) && error.contains("0 bytes instead of 70") && error.contains("--revision 100"),
            "{error}"
        );
    }
}

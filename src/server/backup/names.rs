//! Object names. Each name is a directory and numbers that are separated by `-`. The first number has a fixed width, so that a listing is
//! sorted.

use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

pub(super) const OWNER: &str = "owner";
pub(super) const PARTS: &str = "parts";
pub(super) const FULL: &str = "full";
pub(super) const CHANGES: &str = "changes";
pub(super) const CHECKS: &str = "checks";

/// Larger numbers are not generated, and are rejected so that arithmetic cannot overflow.
const MAX_NUMBER: u64 = 1 << 62;

/// A moment in the history of a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Point {
    /// Index of the last applied entry.
    pub index: u64,
    /// The revision after that entry.
    pub revision: u64,
    /// The leader's wall-clock time, in milliseconds since the Unix epoch.
    pub time_ms: u64,
}

impl std::fmt::Display for Point {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "revision {} ({})", self.revision, format_time(self.time_ms))
    }
}

/// Formats milliseconds since the Unix epoch as RFC 3339.
pub fn format_time(time_ms: u64) -> String {
    let time = OffsetDateTime::from_unix_timestamp_nanos(i128::from(time_ms) * 1_000_000).ok();
    time.and_then(|time| time.format(&Rfc3339).ok())
        .unwrap_or_else(|| format!("{time_ms} ms"))
}

/// The name of a full backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct FullName {
    /// Exceeds the sequence numbers of all earlier full backups.
    pub sequence: u64,
    /// The state that it contains.
    pub point: Point,
}

impl FullName {
    fn stem(&self) -> String {
        let Point { index, revision, time_ms } = self.point;
        format!("{:010}-{index}-{revision}-{time_ms}", self.sequence)
    }

    fn of([sequence, index, revision, time_ms]: [u64; 4]) -> FullName {
        let point = Point { index, revision, time_ms };
        FullName { sequence, point }
    }

    pub(crate) fn manifest(&self) -> String {
        format!("{FULL}/{}", self.stem())
    }

    /// Returns the directory of the parts.
    pub(super) fn parts(&self) -> String {
        format!("{PARTS}/{}", self.stem())
    }

    pub(super) fn part(&self, number: usize) -> String {
        format!("{}/{number:06}", self.parts())
    }

    pub(super) fn parse(name: &str) -> Option<FullName> {
        let full = FullName::of(numbers(name, FULL)?);
        (full.manifest() == name).then_some(full)
    }

    /// Returns the full backup that a part belongs to.
    pub(super) fn parse_part(name: &str) -> Option<FullName> {
        let (directory, number) = name.rsplit_once('/')?;
        let full = FullName::of(numbers(directory, PARTS)?);
        (full.part(number.parse().ok()?) == name).then_some(full)
    }
}

/// The name of an object with consecutive entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ChangesName {
    /// The state after the last entry.
    pub(super) end: Point,
    /// Index of the first entry.
    pub(super) first: u64,
    /// The size of the object, so that a listing reveals a truncation.
    pub(super) bytes: u64,
}

impl ChangesName {
    pub(super) fn name(&self) -> String {
        let Point { index, revision, time_ms } = self.end;
        format!("{CHANGES}/{index:020}-{}-{revision}-{time_ms}-{}", self.first, self.bytes)
    }

    /// Returns a name that sorts before all objects with an entry at or after `index`.
    pub(super) fn before(index: u64) -> String {
        format!("{CHANGES}/{index:020}")
    }

    pub(super) fn parse(name: &str) -> Option<ChangesName> {
        let [index, first, revision, time_ms, bytes] = numbers(name, CHANGES)?;
        let end = Point { index, revision, time_ms };
        let changes = ChangesName { end, first, bytes };
        (first <= index && changes.name() == name).then_some(changes)
    }
}

/// A full backup or an object with changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Object {
    Full(FullName),
    Changes(ChangesName),
}

impl Object {
    /// A part counts as its full backup.
    pub(super) fn of(name: &str) -> Option<Object> {
        let full = FullName::parse(name).or_else(|| FullName::parse_part(name));
        full.map(Object::Full).or_else(|| ChangesName::parse(name).map(Object::Changes))
    }

    pub(super) fn name(&self) -> String {
        match self {
            Object::Full(full) => full.manifest(),
            Object::Changes(changes) => changes.name(),
        }
    }

    /// Returns the moment of the state after the object.
    pub(super) fn point(&self) -> Point {
        match self {
            Object::Full(full) => full.point,
            Object::Changes(changes) => changes.end,
        }
    }
}

/// The name of a verification result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct CheckName {
    /// The full backup that was restored.
    pub full: FullName,
    /// Exceeds the sequence numbers of all earlier results.
    pub sequence: u64,
    /// The restored revision.
    pub revision: u64,
    /// The wall-clock time of the verification.
    pub time_ms: u64,
    /// Whether the hash matched.
    pub has_passed: bool,
}

impl CheckName {
    pub(super) fn name(&self) -> String {
        let (full, passed) = (self.full.stem(), u8::from(self.has_passed));
        format!("{CHECKS}/{full}-{}-{}-{}-{passed}", self.sequence, self.revision, self.time_ms)
    }

    pub(super) fn parse(name: &str) -> Option<CheckName> {
        let [full @ .., sequence, revision, time_ms, passed] = numbers::<8>(name, CHECKS)?;
        let check = CheckName {
            full: FullName::of(full),
            sequence,
            revision,
            time_ms,
            has_passed: passed == 1,
        };
        (check.name() == name).then_some(check)
    }
}

/// The directory of a cluster that has found another backup in its destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ClusterDirectory {
    pub(super) cluster_id: u64,
    /// The number of the history. The first history is stored without a number, and a command selects it with [`Self::FIRST`].
    pub(super) history: Option<u32>,
}

impl ClusterDirectory {
    pub(super) const FIRST: u32 = 1;

    pub(super) fn of(cluster_id: u64) -> ClusterDirectory {
        ClusterDirectory { cluster_id, history: None }
    }

    pub(super) fn numbered(self, history: u32) -> ClusterDirectory {
        let history = Some(history);
        ClusterDirectory { history, ..self }
    }

    pub(super) fn name(&self) -> String {
        let suffix = self.history.map(|history| format!("-{history}")).unwrap_or_default();
        format!("{:016x}{suffix}", self.cluster_id)
    }

    pub(super) fn parse(name: &str) -> Option<ClusterDirectory> {
        let mut parts = name.split('-');
        let directory = ClusterDirectory {
            cluster_id: u64::from_str_radix(parts.next()?, 16).ok()?,
            history: parts.next().and_then(|number| number.parse().ok()),
        };
        (directory.name() == name).then_some(directory)
    }
}

pub(super) fn owner_name(generation: u64) -> String {
    format!("{OWNER}/{generation:010}")
}

pub(super) fn parse_owner(name: &str) -> Option<u64> {
    let [generation] = numbers(name, OWNER)?;
    (owner_name(generation) == name).then_some(generation)
}

fn numbers<const N: usize>(name: &str, directory: &str) -> Option<[u64; N]> {
    let texts = name.strip_prefix(directory)?.strip_prefix('/')?.split('-');
    let numbers = texts.map(|text| text.parse().ok().filter(|number| *number <= MAX_NUMBER));
    numbers.collect::<Option<Vec<u64>>>()?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_have_a_fixed_format() {
        let full = FullName::parse("full/0000000003-120-45-1800000000000").unwrap();
        assert_eq!((full.sequence, full.point.index), (3, 120));
        assert_eq!(full.point.to_string(), "revision 45 (2027-01-15T08:00:00Z)");
        assert_eq!(FullName::parse_part("parts/0000000003-120-45-1800000000000/000007"), Some(full));
        let check = CheckName::parse("checks/0000000003-120-45-1800000000000-9-46-1800000000500-1").unwrap();
        assert_eq!((check.full, check.sequence, check.revision, check.has_passed), (full, 9, 46, true));
        let changes = ChangesName::parse("changes/00000000000000000130-121-50-1800000001000-77").unwrap();
        assert_eq!(
            (changes.first, changes.end.index, changes.end.revision, changes.bytes),
            (121, 130, 50, 77)
        );
        assert!(ChangesName::before(130) < changes.name() && changes.name() < ChangesName::before(131));
        assert_eq!(parse_owner("owner/0000000002"), Some(2));
    }

    #[test]
    fn other_files_are_not_objects_of_the_backup() {
        for name in [
            "full/.DS_Store",
            "full/3-120-45-1",
            "full/0000000003-120-45-1 (copy)",
            "full/0000000003-120-45",
        ] {
            assert_eq!(FullName::parse(name), None, "{name}");
        }
        assert_eq!(ChangesName::parse("changes/00000000000000000130-131-50-1-77"), None);
    }
}

//! Selects and deletes obsolete objects.
//!
//! The rules count the hours, days and weeks that contain a backup, and never compare a time with the current time. A wrong clock or a long
//! outage therefore cannot make all backups obsolete.

use std::collections::{BTreeMap, BTreeSet};

use metcd_setup::config::BackupConfig;

use super::BackupError;
use super::catalog::Catalog;
use super::destination::Destination;
use super::names::{self, ChangesName, CheckName, FullName};

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;
const WEEK_MS: u64 = 7 * DAY_MS;
/// The Unix epoch was on a Thursday, and weeks start on Monday.
const WEEK_OFFSET_MS: u64 = 3 * DAY_MS;
/// Older owner records are a fallback for a corrupted one.
const OWNER_RECORDS: usize = 3;

/// The numbers of periods with a retained full backup.
#[derive(Debug, Clone, Copy)]
pub(super) struct Policy {
    pub(super) hourly: usize,
    pub(super) daily: usize,
    pub(super) weekly: usize,
}

impl From<&BackupConfig> for Policy {
    fn from(config: &BackupConfig) -> Policy {
        Policy {
            hourly: config.keep_hourly,
            daily: config.keep_daily,
            weekly: config.keep_weekly,
        }
    }
}

/// The objects to keep.
#[derive(Debug, PartialEq, Eq)]
struct Retained {
    fulls: BTreeSet<FullName>,
    /// The changes after this index are kept.
    changes_after: u64,
    /// The last verified full backup.
    verified: FullName,
}

impl Retained {
    fn is_expired(&self, full: &FullName) -> bool {
        *full < self.verified && !self.fulls.contains(full)
    }
}

/// Returns `None` if no backup is verified. Nothing is deleted then.
fn select(catalog: &Catalog, policy: Policy) -> Option<Retained> {
    let verified = catalog.last_verified()?.full;
    let hourly = one_per_period(catalog, policy.hourly, hour_of);
    let mut fulls: BTreeSet<FullName> = since(catalog, verified).chain(hourly.iter().copied()).collect();
    let oldest = *fulls.first()?;
    fulls.extend(failed_and_their_successors(catalog, oldest, &hourly));
    // Each point since the oldest backup so far can be restored. The daily and weekly backups restore only their own point.
    let changes_after = fulls.iter().map(|full| full.point.index).min()?;
    fulls.extend(first_after_each_gap(catalog, changes_after));
    fulls.extend(one_per_period(catalog, policy.daily, day_of));
    fulls.extend(one_per_period(catalog, policy.weekly, week_of));
    Some(Retained {
        fulls,
        changes_after,
        verified,
    })
}

fn hour_of(time_ms: u64) -> u64 {
    time_ms / HOUR_MS
}

fn day_of(time_ms: u64) -> u64 {
    time_ms / DAY_MS
}

fn week_of(time_ms: u64) -> u64 {
    (time_ms + WEEK_OFFSET_MS) / WEEK_MS
}

/// Returns the last verified backup and all later ones.
fn since(catalog: &Catalog, verified: FullName) -> impl Iterator<Item = FullName> {
    catalog.fulls.iter().copied().filter(move |full| *full >= verified)
}

/// Returns the failed backups that follow `oldest` or share the hour of an `hourly` backup, each with the next verified backup.
///
/// A listing does not show the altered object that failed a verification. The failed backup may be intact, and the changes after the object
/// need the next verified backup.
fn failed_and_their_successors(catalog: &Catalog, oldest: FullName, hourly: &[FullName]) -> Vec<FullName> {
    let hours: BTreeSet<u64> = hourly.iter().map(|full| hour_of(full.point.time_ms)).collect();
    let is_recent = |full: &FullName| *full > oldest || hours.contains(&hour_of(full.point.time_ms));
    let (mut needed, mut needs_successor) = (Vec::new(), false);
    for full in &catalog.fulls {
        let Some(check) = catalog.check_of(full) else { continue };
        let is_needed = if check.has_passed { needs_successor } else { is_recent(full) };
        if is_needed {
            needed.push(*full);
            needs_successor = !check.has_passed;
        }
    }
    needed
}

/// Returns the first full backup after each gap in the retained changes, which are useless without it.
fn first_after_each_gap(catalog: &Catalog, changes_after: u64) -> Vec<FullName> {
    let windows = catalog.windows().into_iter().filter(|window| window.end.index > changes_after);
    let firsts = windows.filter_map(|window| window.fulls.first().copied());
    firsts.filter(|full| full.point.index > changes_after).collect()
}

/// Returns one full backup for each of the `count` most recently used periods: the first verified one, or else the first unverified one.
fn one_per_period(catalog: &Catalog, count: usize, period_of: fn(u64) -> u64) -> Vec<FullName> {
    let mut chosen: BTreeMap<u64, FullName> = BTreeMap::new();
    let is_verified = |full: &FullName| catalog.check_of(full).is_some();
    for full in catalog.fulls.iter().rev().filter(|full| !catalog.has_failed(full)) {
        let period = period_of(full.point.time_ms);
        // A clock that is reset repeatedly returns to the same period. Its first backup would keep all later changes permanently.
        if chosen.len() == count && !chosen.contains_key(&period) {
            break;
        }
        if chosen.get(&period).is_none_or(|later| is_verified(full) || !is_verified(later)) {
            chosen.insert(period, *full);
        }
    }
    chosen.into_values().collect()
}

/// Like [`select`], and also keeps what a member would keep that can read all full backups. The key file of this member can be incomplete,
/// and an archived backup can be retrieved.
fn select_with_unreadable(catalog: &Catalog, policy: Policy) -> Option<Retained> {
    let mut retained = select(catalog, policy)?;
    let mut complete = catalog.clone();
    complete.fulls.extend(&catalog.unreadable);
    complete.fulls.sort_unstable();
    let more = select(&complete, policy)?;
    retained.fulls.extend(more.fulls);
    retained.changes_after = retained.changes_after.min(more.changes_after);
    Some(retained)
}

/// Deletes the obsolete objects of a cluster, and the parts of abandoned uploads. Returns their number, including locked ones.
/// `is_in_flight` returns whether a member can still be uploading a full backup.
pub(super) fn prune(
    destination: &Destination,
    cluster_id: u64,
    policy: Policy,
    is_in_flight: impl Fn(&FullName) -> bool,
) -> Result<usize, BackupError> {
    let names_in = |directory: &str| Ok::<_, BackupError>(destination.list(directory, None)?.into_iter().map(|object| object.name));
    // These uploads have ended before the next listing, so a missing manifest will not appear.
    let parts = names_in(names::PARTS)?.filter_map(|name| Some((FullName::parse_part(&name)?, name)));
    let parts: Vec<(FullName, String)> = parts.filter(|(full, _)| !is_in_flight(full)).collect();
    let mut catalog = Catalog::load_of(destination, Some(cluster_id))?;
    let mut remaining: BTreeSet<FullName> = catalog.fulls.iter().chain(&catalog.strays).copied().collect();
    catalog.inspect_parts(destination)?;
    let retained = select_with_unreadable(&catalog, policy);

    let is_obsolete =
        |full: &FullName| retained.as_ref().is_some_and(|retained| retained.is_expired(full)) && !catalog.strays.contains(full);
    // Manifests are deleted first, so that an interruption leaves no full backup with missing parts.
    let manifests: Vec<String> = remaining.iter().filter(|full| is_obsolete(full)).map(FullName::manifest).collect();
    let mut result = destination.delete(&manifests);
    // Object lock can protect a manifest for longer than its parts, which are older.
    if !manifests.is_empty() {
        let listed: BTreeSet<FullName> = names_in(names::FULL)?.filter_map(|name| FullName::parse(&name)).collect();
        remaining.retain(|full| !is_obsolete(full) || listed.contains(full));
    }

    let parts = parts.into_iter().filter(|(full, _)| !remaining.contains(full));
    let is_replaced = |check: &&CheckName| !remaining.contains(&check.full) || catalog.check_of(&check.full) != Some(**check);
    let checks = catalog.checks.iter().filter(|check| retained.is_some() && is_replaced(check));
    let changes_after = retained.as_ref().map_or(0, |retained| retained.changes_after);
    let changes = catalog.changes.iter().chain(&catalog.truncated);
    let changes = changes.filter(|changes| changes.end.index <= changes_after);
    let owners: BTreeSet<u64> = names_in(names::OWNER)?.filter_map(|name| names::parse_owner(&name)).collect();
    let owners = owners.iter().take(owners.len().saturating_sub(OWNER_RECORDS));
    let groups: [Vec<String>; 4] = [
        parts.map(|(_, name)| name).collect(),
        checks.map(CheckName::name).collect(),
        changes.map(ChangesName::name).collect(),
        owners.copied().map(names::owner_name).collect(),
    ];
    for names in &groups {
        result = result.and(destination.delete(names));
    }
    result.map(|()| manifests.len() + groups.iter().map(Vec::len).sum::<usize>())
}

#[cfg(test)]
mod aging;

#[cfg(test)]
mod tests {
    use super::super::destination::Listed;
    use super::super::names::Point;
    use super::*;

    /// A Monday.
    const START_MS: u64 = 2976 * WEEK_MS - WEEK_OFFSET_MS;
    const DEFAULT: Policy = Policy {
        hourly: 24,
        daily: 7,
        weekly: 4,
    };

    /// Full backup `n` has index `10 * n`. The changes before it are missing if `gaps` contains `n`.
    fn catalog(fulls: &[(u64, Option<bool>)], gaps: &[u64]) -> Catalog {
        let mut names = Vec::new();
        for (&(time_ms, result), sequence) in fulls.iter().zip(1..) {
            let point = Point {
                index: 10 * sequence,
                revision: 10 * sequence,
                time_ms,
            };
            let full = FullName { sequence, point };
            names.push(full.manifest());
            names.extend(result.map(|has_passed| {
                CheckName {
                    full,
                    sequence,
                    revision: 1,
                    time_ms,
                    has_passed,
                }
                .name()
            }));
            names.extend((!gaps.contains(&sequence)).then(|| {
                ChangesName {
                    end: point,
                    first: point.index - 9,
                    bytes: 1,
                }
                .name()
            }));
        }
        let mut catalog = Catalog::default();
        catalog.add(names.into_iter().map(|name| Listed { name, bytes: 1 }).collect());
        catalog
    }

    fn kept(catalog: &Catalog, policy: Policy) -> Option<(Vec<u64>, u64)> {
        let retained = select(catalog, policy)?;
        Some((retained.fulls.iter().map(|full| full.sequence).collect(), retained.changes_after))
    }

    fn hourly(hours: u64) -> Vec<(u64, Option<bool>)> {
        (0..hours).map(|hour| (START_MS + hour * HOUR_MS, Some(true))).collect()
    }

    #[test]
    fn the_first_backup_of_each_hour_day_and_week_is_kept() {
        let (fulls, changes_after) = kept(&catalog(&hourly(5 * 168), &[]), DEFAULT).unwrap();
        let weeks = (1..4).map(|week| 168 * week + 1);
        let days = (0..6).map(|day| 4 * 168 + 24 * day + 1);
        assert_eq!(fulls, weeks.chain(days).chain(817..=840).collect::<Vec<_>>());
        assert_eq!(changes_after, 8170);
    }

    #[test]
    fn the_last_verified_backup_and_its_changes_are_never_deleted() {
        let none = Policy {
            hourly: 0,
            daily: 0,
            weekly: 0,
        };
        let mut fulls = hourly(6);
        (fulls[3].1, fulls[4].1, fulls[5].1) = (Some(false), None, Some(false));
        assert_eq!(kept(&catalog(&fulls, &[]), none), Some((vec![3, 4, 5, 6], 30)));
        assert_eq!(kept(&catalog(&fulls[3..], &[]), none), None);
    }

    #[test]
    fn an_unreadable_backup_displaces_no_other_and_expires_like_them() {
        let policy = Policy {
            hourly: 2,
            daily: 0,
            weekly: 0,
        };
        let mut catalog = catalog(&[0, 1, 2, 2, 2, 3].map(|hour| (START_MS + hour * HOUR_MS, Some(true))), &[]);
        catalog.unreadable = catalog.fulls.drain(..3).collect();
        let retained = select_with_unreadable(&catalog, policy).unwrap();
        let fulls: Vec<u64> = retained.fulls.iter().map(|full| full.sequence).collect();
        assert_eq!((fulls, retained.changes_after), (vec![3, 4, 6], 30));
    }

    #[test]
    fn a_wrong_clock_displaces_one_backup_per_rule_at_most() {
        let (before, _) = kept(&catalog(&hourly(5 * 168), &[]), DEFAULT).unwrap();
        for wrong_ms in [0, START_MS + 5000 * WEEK_MS] {
            let mut fulls = hourly(5 * 168);
            fulls.extend([(wrong_ms, Some(true)), (wrong_ms + 1, Some(true))]);
            let (after, _) = kept(&catalog(&fulls, &[]), DEFAULT).unwrap();
            assert!(after.ends_with(&[841, 842]), "{after:?}");
            assert!(before.iter().filter(|full| !after.contains(full)).count() <= 3, "{after:?}");
        }
    }

    #[test]
    fn the_backup_after_a_gap_or_a_failed_verification_is_kept() {
        let minutes = [None, Some(false), Some(true), Some(true), Some(true), Some(true), Some(true)];
        let fulls: Vec<_> = minutes
            .into_iter()
            .zip(0..)
            .map(|(result, minute)| (START_MS + minute * 60_000, result))
            .collect();
        assert_eq!(kept(&catalog(&fulls, &[5]), DEFAULT), Some((vec![2, 3, 5, 7], 20)));
        let minutes = [Some(true), Some(true), Some(false), None, Some(true), Some(true), Some(true)];
        let fulls: Vec<_> = minutes.map(|result| (START_MS, result)).into();
        assert_eq!(kept(&catalog(&fulls, &[]), DEFAULT), Some((vec![1, 3, 5, 7], 10)));
    }
}

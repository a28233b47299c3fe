//! Moves a data directory below its own `member`, once. Its files are at the top if a release before 0.9.0 has written them, or
//! `metcd serve`, or a restore. They move to `member/snap/metcd`, where 0.9.0 has them, and that directory becomes `snap/db` (`place.rs`).
//!
//! *Invariants*
//! - Each step is durable before the next one, and a repetition skips it. `identity.toml` moves last, so it marks an incomplete move.
//! - The marker is first, and `boot` second. etcd and earlier releases therefore exit on a partly moved directory.
//! - Only the reserve file and scratch files are deleted.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use metcd_storage::disk::{self, Exchanger};
use metcd_storage::snapshot::files::SUFFIX_IN_MEMBER;

use super::etcd::{self, CONVERTING_NAME, Marker, REVERTING_NAME};
use super::identity::{BOOT_NAME, IDENTITY_NAME};
use super::place::{self, Places, TRIAL_NAME};
use super::replace::{is_mounted, names_in, remove_tree};
use super::unbound::remove_durably;
use super::{DataDir, DataDirError, Identity, LOCK_NAME, SNAPSHOTS_NAME, copies, marker, names, reserve};
use crate::config::{below_member, given_directory, own_directory};

/// With this file, releases before 0.9.0 took a missing marker as a request to empty the member.
pub(super) const SEALED_NAME: &str = "member.sealed";
const SCRATCH_NAME: &str = "member.scratch";
/// Files of other programs that an earlier release has found in its marker.
const OTHER_FILES_PREFIX: &str = "member.other-files-";

/// Whether [`prepare`] would begin a move, after which earlier releases need the commands of a rollback.
pub fn would_begin(given: &Path) -> bool {
    would_leave_the_top(given) || is_beside_marker(&own_directory(given, true))
}

fn would_leave_the_top(given: &Path) -> bool {
    is_at_the_top(given) && !below_member(given).exists()
}

/// Whether metcd owns `member`, but its directory is not the database yet.
fn is_beside_marker(path: &Path) -> bool {
    *path == Places::of(path).beside && marker::exists(&etcd::member(path)) && DataDir::is_bound(path)
}

fn is_at_the_top(given: &Path) -> bool {
    given_directory(given) == given && given.join(IDENTITY_NAME).exists()
}

/// Makes a `--data-dir` ready for etcd's command line. Returns the warnings of a move.
///
/// # Errors
/// See [`DataDirError`]. After a failed move, a repetition continues it.
pub fn prepare(given: &Path) -> Result<Vec<String>, DataDirError> {
    let was_at_the_top = is_at_the_top(given);
    let mut warnings = if was_at_the_top { relocate(given)? } else { Vec::new() };
    let path = own_directory(given, true);
    etcd::check_marker(&path)?;
    if Places::of(&path).successor.exists() {
        DataDir::open_offline(&path)?.install_successor()?;
    }
    let is_beside = is_beside_marker(&path);
    if is_beside {
        let mut data_dir = DataDir::open_offline(&path)?;
        let io_error = |source| DataDirError::io(&path, source);
        let owner = path.join(IDENTITY_NAME).metadata().map_err(io_error)?;
        data_dir.become_database()?;
        give_member(&owner, given).map_err(io_error)?;
    } else if etcd::is_converting(&path) && !DataDir::is_bound(&path) {
        DataDir::open_offline(&path)?.unseal()?;
    }
    let path = own_directory(given, true);
    if was_at_the_top || is_beside {
        warnings.push(format!("moved the files of metcd to {}", path.display()));
    }
    warnings.extend(place::warning(&path));
    Ok(warnings)
}

fn give_member(owner: &fs::Metadata, given: &Path) -> io::Result<()> {
    disk::give_to(owner, &etcd::member(given).canonicalize()?)
}

/// Fails for a directory that also has files below `member`.
pub(super) fn reject_split(path: &Path) -> Result<(), DataDirError> {
    let below = below_member(path);
    if !below.exists() || !is_at_the_top(path) {
        return Ok(());
    }
    let identity = |directory: &Path| fs::read(directory.join(IDENTITY_NAME)).ok();
    // A move to another file system ends with a copy of the identity.
    let is_last_step = identity(path) == identity(&below) && !path.join(BOOT_NAME).exists();
    match below.join(IDENTITY_NAME).exists() && !is_last_step {
        true => Err(DataDirError::TwoMembers(path.display().to_string())),
        false => Err(DataDirError::PartlyMoved(path.display().to_string())),
    }
}

fn relocate(given: &Path) -> Result<Vec<String>, DataDirError> {
    let io_error = |source| DataDirError::Move {
        path: given.display().to_string(),
        source,
    };
    let below = below_member(given);
    // After alternating starts of two releases, both places can have a member that has never had a cluster.
    let is_unused = |path: &Path| !DataDir::is_bound(path) && !etcd::is_converting(path);
    let mut data_dir = match reject_split(given) {
        Ok(()) | Err(DataDirError::PartlyMoved(_)) => DataDir::lock_offline(given)?,
        Err(_) if is_unused(&below) => {
            let locks = (DataDir::lock_offline(given)?, super::lock(&below)?);
            disk::move_durably(&below, &given.join(copies::next_name(given).map_err(io_error)?)).map_err(io_error)?;
            locks.0
        }
        Err(error) => return Err(error),
    };
    let owner = given.join(IDENTITY_NAME).metadata().map_err(io_error)?;
    if would_leave_the_top(given) {
        check_destination(given).map_err(io_error)?;
        if is_erased(given) {
            replace_with_empty(data_dir)?;
            data_dir = DataDir::lock_offline(given)?;
        }
    }
    remove_durably(given, SEALED_NAME).map_err(io_error)?;
    replace_marker(given)?;
    // An unused member can have left the place of the database.
    let below = below_member(given);
    disk::create_dir_durably(&below).map_err(io_error)?;
    // This lock also holds while the other one is deleted.
    let _lock = super::lock(&below)?;
    give_member(&owner, given).map_err(io_error)?;
    let warnings = move_entries(given, &below).map_err(io_error)?;
    give_member(&owner, given).map_err(io_error)?;
    drop(data_dir);
    Ok(warnings)
}

/// Fails before the first change if `member` leads to a file system that is missing or too small.
fn check_destination(given: &Path) -> io::Result<()> {
    let below = below_member(given);
    let existing = below.ancestors().find(|path| path.symlink_metadata().is_ok()).unwrap_or(given);
    if existing.metadata()?.dev() == given.metadata()?.dev() {
        return Ok(());
    }
    let mut needed = reserve::BYTES;
    for path in entries(given)?.iter().map(|name| given.join(name)) {
        if !is_elsewhere(&path)? {
            needed += disk::used_bytes(&path);
        }
    }
    let free = disk::free_bytes(existing)?;
    if free >= needed {
        return Ok(());
    }
    let cause = format!("`member` is on another file system, which has {free} bytes free instead of {needed}");
    Err(io::Error::new(io::ErrorKind::StorageFull, cause))
}

/// Whether the operator has deleted or emptied `member` since an earlier release has written it. An unreadable file is not deleted.
fn is_erased(given: &Path) -> bool {
    let member = etcd::member(given);
    // Those releases did not run with a mount point, so it hides their marker.
    if member.is_dir() && is_mounted(&member).unwrap_or(true) {
        return false;
    }
    let lacks_database = member.join(marker::DATABASE).try_exists().is_ok_and(|exists| !exists);
    let is_empty = lacks_database && !marker::exists(&member) && !etcd::has_other_files_of_etcd(&member);
    is_empty && DataDir::is_bound(given) && (given.join(SEALED_NAME).exists() || etcd::is_reverted(given))
}

/// Cancels the effect of a deleted `member`, because `metcd serve` is about to acknowledge further writes.
pub(super) fn ignore_erasure(path: &Path) -> io::Result<()> {
    match is_erased(path) {
        true => remove_durably(path, SEALED_NAME),
        false => Ok(()),
    }
}

/// Moves the data to a copy, and leaves an unbound directory.
fn replace_with_empty(data_dir: DataDir) -> Result<(), DataDirError> {
    if etcd::is_converting(data_dir.path()) {
        let converting = data_dir.path().join(CONVERTING_NAME);
        etcd::keep(&converting).map_err(|source| DataDirError::io(&converting, source))?;
    }
    let next = data_dir.begin_next()?;
    disk::create_dir_durably(&next).map_err(|source| DataDirError::io(&next, source))?;
    let identity = Identity {
        cluster_id: None,
        incarnation: super::draw_incarnation(),
        ..data_dir.identity().clone()
    };
    identity.write(&next)?;
    data_dir.finish_next().map(drop)
}

/// Writes the marker of this release, unless etcd owns the directory or can take it.
fn replace_marker(given: &Path) -> Result<(), DataDirError> {
    let member = etcd::member(given);
    let io_error = |source| DataDirError::io(&member, source);
    let (scratch, converting) = (given.join(SCRATCH_NAME), given.join(CONVERTING_NAME));
    let settings = Marker::read(&member);
    if converting.is_dir() && !marker::exists(&converting) {
        etcd::create_missing_database(&converting).map_err(io_error)?;
    }
    let is_of_etcd = !marker::exists(&member) && (member.join(marker::DATABASE).exists() || etcd::has_other_files_of_etcd(&member));
    if is_of_etcd && etcd::is_converting(given) {
        etcd::keep(&converting).map_err(io_error)?;
    }
    if member.is_file() {
        remove_scratch(&scratch).map_err(io_error)?;
        marker::write_database(&scratch, settings.as_ref())?;
        replace_file(&member, &scratch).map_err(io_error)?;
    } else if !is_of_etcd && (marker::exists(&member) || DataDir::is_bound(given) || etcd::is_converting(given)) {
        marker::write_database(&member, settings.as_ref())?;
    }
    if etcd::is_converting(given) {
        return_all_but_the_database(&converting, &member).map_err(io_error)?;
    } else if marker::exists(&converting) {
        remove_scratch(&converting).map_err(io_error)?;
    }
    for name in [SCRATCH_NAME, TRIAL_NAME, REVERTING_NAME] {
        remove_scratch(&given.join(name)).map_err(io_error)?;
    }
    Ok(())
}

/// Puts a directory in the place of a file. etcd would create an empty cluster after a crash between two steps.
fn replace_file(file: &Path, directory: &Path) -> io::Result<()> {
    if let Some(exchanger) = Exchanger::after_trial(&file.with_file_name(TRIAL_NAME))
        && exchanger.exchange(file, directory)?
    {
        return Ok(());
    }
    fs::remove_file(file)?;
    disk::move_durably(directory, file)
}

fn remove_scratch(path: &Path) -> io::Result<()> {
    match path.is_file() {
        true => fs::remove_file(path),
        false => remove_tree(path),
    }
}

/// Earlier releases have moved the entire `member` for a conversion.
fn return_all_but_the_database(converting: &Path, member: &Path) -> io::Result<()> {
    marker::remove_log(member)?;
    for name in names_in(converting)?.iter().filter(|name| *name != "snap") {
        disk::move_durably(&converting.join(name), &member.join(name))?;
    }
    for name in names_in(&converting.join("snap"))?.iter().filter(|name| *name != "db") {
        disk::move_durably(&converting.join("snap").join(name), &member.join("snap").join(name))?;
    }
    Ok(())
}

/// Returns the entries to move, except for the identity.
fn entries(given: &Path) -> io::Result<Vec<String>> {
    let below = below_member(given);
    let is_of_metcd = |name: &String| {
        if names::PARTS.contains(&name.as_str()) {
            return [given, &below]
                .iter()
                .all(|directory| !directory.join(names::prefixed(name)).exists());
        }
        let is_copy = [copies::PREFIX, etcd::KEPT_PREFIX, OTHER_FILES_PREFIX]
            .iter()
            .any(|prefix| name.strip_prefix(prefix).is_some_and(|number| number.parse::<u32>().is_ok()));
        is_copy
            || [CONVERTING_NAME, etcd::OUTDATED_NAME, marker::INSIDE_NAME].contains(&name.as_str())
            || (names::is_own(name) && name != IDENTITY_NAME)
    };
    let mut names = Vec::from_iter(names_in(given)?.into_iter().filter(is_of_metcd));
    names.sort_by_key(|name| name != BOOT_NAME);
    Ok(names)
}

/// Whether the operator has put an entry on another disk.
fn is_elsewhere(path: &Path) -> io::Result<bool> {
    Ok(path.is_symlink() || is_mounted(path)?)
}

fn move_entries(given: &Path, below: &Path) -> io::Result<Vec<String>> {
    let mut warnings = Vec::new();
    for name in entries(given)? {
        let (from, to) = (std::path::absolute(given.join(&name))?, below.join(&name));
        if !is_elsewhere(&from)? {
            disk::move_durably(&from, &to)?;
            continue;
        }
        // The target of a link can be relative.
        let target = fs::read_link(&from).map_or_else(|_| from.clone(), |target| disk::parent_of(&from).join(target));
        disk::link_durably(&target, &to)?;
        if from.is_symlink() {
            remove_durably(given, &name)?;
        }
        warnings.push(format!(
            "{name} in the files of metcd is a link to {}: like a --wal-dir of etcd, include that directory if you save or replace `member`",
            target.display()
        ));
    }
    let snapshots = names::locate(below, SNAPSHOTS_NAME);
    if snapshots.is_dir() {
        for path in names_in(&snapshots)?.iter().map(|name| snapshots.join(name)) {
            if path.extension() == Some("snap".as_ref()) {
                disk::move_durably(&path, &path.with_extension(SUFFIX_IN_MEMBER))?;
            }
        }
    }
    remove_durably(given, LOCK_NAME)?;
    disk::move_durably(&given.join(IDENTITY_NAME), &below.join(IDENTITY_NAME))?;
    Ok(warnings)
}

//! The entries of a data directory that belong to metcd. Under the name `etcd`, the directory can also contain other files.
//!
//! If another program uses `wal`, `store` or `snapshots`, such as etcd with `--wal-dir`, that part has the prefix `metcd-`.

use std::fs;
use std::path::{Path, PathBuf};

use super::{ADMIN_TOKEN, DEPARTED_NAME, DataDirError, OUTDATED_NAME, SNAPSHOTS_NAME, STORE_NAME, WAL_NAME};
use super::{address, advertised, etcd, identity, origin, replace, reserve, unbound};
use crate::storage::disk;

/// The subdirectory for the temporary files of the continuous backup.
pub const BACKUP_SCRATCH: &str = "backup-scratch";
pub(super) const PARTS: [&str; 3] = [WAL_NAME, STORE_NAME, SNAPSHOTS_NAME];
const PREFIX: &str = "metcd-";
const OTHERS: [&str; 18] = [
    identity::IDENTITY_NAME,
    identity::BOOT_NAME,
    origin::ORIGIN_NAME,
    origin::CLAIM_NAME,
    origin::SOURCE_NAME,
    origin::RESTORED_OPEN_NAME,
    unbound::UNBOUND_NAME,
    unbound::DISCARDED_NAME,
    advertised::ADVERTISED_NAME,
    reserve::NAME,
    replace::RESTORING_NAME,
    etcd::REVERTED_NAME,
    etcd::SEALED_NAME,
    DEPARTED_NAME,
    OUTDATED_NAME,
    ADMIN_TOKEN,
    address::ADDRESS_NAME,
    BACKUP_SCRATCH,
];

/// Returns the path of an entry of metcd. `relative` has the usual names, such as `wal/FORMAT`.
pub fn locate(data_dir: &Path, relative: &str) -> PathBuf {
    let first = relative.split('/').next().unwrap_or_default();
    match PARTS.contains(&first) && data_dir.join(prefixed(first)).is_dir() {
        true => data_dir.join(prefixed(relative)),
        false => data_dir.join(relative),
    }
}

pub(super) fn prefixed(name: &str) -> String {
    format!("{PREFIX}{name}")
}

pub(super) fn is_prefixed_part(name: &str) -> bool {
    name.strip_prefix(PREFIX).is_some_and(|part| PARTS.contains(&part))
}

/// Whether metcd creates an entry with this name as a part of one member.
pub(super) fn is_own(name: &str) -> bool {
    let name = name.strip_suffix(".tmp").filter(|name| OTHERS.contains(name)).unwrap_or(name);
    PARTS.contains(&name) || is_prefixed_part(name) || OTHERS.contains(&name)
}

/// Returns an entry of another program that metcd would overwrite or delete. The directory has no identity.
pub(super) fn collision(data_dir: &Path) -> Option<&'static str> {
    let names = OTHERS.into_iter().chain([replace::NEXT_NAME, replace::MARKER_NAME]);
    names
        .filter(|name| *name != replace::RESTORING_NAME)
        .find(|name| data_dir.join(name).exists())
}

/// Selects the names of the parts, before the directory gets its identity. `wal_dir` is etcd's flag.
pub(super) fn choose(data_dir: &Path, wal_dir: Option<&Path>) -> Result<(), DataDirError> {
    let resolved = |path: &Path| fs::canonicalize(path).or_else(|_| std::path::absolute(path)).ok();
    for part in PARTS {
        let (usual, other) = (data_dir.join(part), data_dir.join(prefixed(part)));
        let has_files = match fs::read_dir(&usual) {
            Ok(entries) => entries.flatten().any(|entry| entry.file_name() != "lost+found"),
            Err(_) => usual.exists(),
        };
        let is_for_etcd = (wal_dir.and_then(resolved).zip(resolved(&usual))).is_some_and(|(wal_dir, usual)| wal_dir.starts_with(usual));
        if has_files || is_for_etcd {
            disk::create_dir_durably(&other).map_err(|source| DataDirError::io(&other, source))?;
        }
    }
    Ok(())
}

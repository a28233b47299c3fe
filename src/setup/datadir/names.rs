//! The entries of a data directory that belong to metcd.
//!
//! Releases before 0.9.0 shared the directory with etcd. If another program used `wal`, `store` or `snapshots`, they gave that part the
//! prefix `metcd-`, which it keeps.

use std::path::{Path, PathBuf};

use super::{ADMIN_TOKEN, DEPARTED_NAME, OUTDATED_NAME, SNAPSHOTS_NAME, STORE_NAME, WAL_NAME};
use super::{address, advertised, etcd, identity, origin, relocate, replace, reserve, unbound};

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
    relocate::SEALED_NAME,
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

//! The marker: what metcd puts in the place of etcd's database and log, so that etcd exits. Scripts test these paths to find an existing
//! member.
//!
//! The log is a file. The database is the data directory (`place.rs`), with the settings in a file inside. That file itself is the database
//! in releases up to 0.9.0, and until the directory has moved in.

use std::fs;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use metcd_storage::disk;
use serde::{Deserialize, Serialize};

use super::DataDirError;
use super::identity::{HEADER, read_toml, write_verified};
use crate::config::Config;

pub(super) const DATABASE: &str = "snap/db";
/// The file with the settings in the data directory. A rollback to 0.9.0 makes it the database.
pub(super) const INSIDE_NAME: &str = "member.marker";
const LOG: &str = "wal/0000000000000000-0000000000000000.wal";

/// The start of each file. Releases before 0.9.0 look for their data next to a marker that starts with [`HEADER`], and would start
/// empty. They take this one for a corrupted database of etcd.
const NOTE: &str =
    "# This file stops etcd, because metcd has the data, in member/snap/db or member/snap/metcd. `metcd etcd revert` returns to etcd.\n";

/// The content of the marker: the settings of the last start that a return to etcd needs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Marker {
    /// Whether the peer URLs have the scheme `https`.
    pub has_peer_tls: bool,
    /// etcd's `--wal-dir`.
    pub wal_dir: Option<String>,
    /// etcd's `--quota-backend-bytes`, or 0 without a quota. Missing in the files of 0.3.0.
    pub quota_bytes: Option<u64>,
}

impl Marker {
    /// Returns the marker for these settings.
    pub fn of(config: &Config) -> Marker {
        let wal_dir = config.as_etcd.as_ref().and_then(|etcd| etcd.wal_dir.as_ref());
        Marker {
            has_peer_tls: config.tls_peer.is_enabled(),
            wal_dir: wal_dir.map(|path| path.display().to_string()),
            quota_bytes: config.as_etcd.as_ref().map(|_| config.limits.max_store_bytes),
        }
    }

    /// Returns `None` if the marker is missing or corrupted, or has no settings.
    pub fn read(member: &Path) -> Option<Marker> {
        let file = if member.is_file() {
            member.to_owned()
        } else {
            settings_file(member)
        };
        if !is_placeholder(&file) {
            return None;
        }
        read_toml(&file).ok().flatten()
    }
}

fn settings_file(member: &Path) -> PathBuf {
    let database = member.join(DATABASE);
    if database.is_dir() { database.join(INSIDE_NAME) } else { database }
}

/// Whether `member` has a marker, which can lack one of its parts. In 0.3.0, `member` itself was the marker.
pub(super) fn exists(member: &Path) -> bool {
    if member.join(DATABASE).exists() {
        return member.join(DATABASE).is_dir() || is_placeholder(&member.join(DATABASE));
    }
    member.is_file() || has_log(member)
}

pub(super) fn has_log(member: &Path) -> bool {
    is_placeholder(&member.join(LOG))
}

/// Whether a file is part of a marker of any release.
pub(super) fn is_placeholder(file: &Path) -> bool {
    let mut head = [0; HEADER.len()];
    let is_read = fs::File::open(file).and_then(|mut file| file.read_exact(&mut head)).is_ok();
    is_read && (NOTE.as_bytes().starts_with(&head) || head == HEADER.as_bytes())
}

/// Replaces the database, or the settings in it, atomically and durably. That alone stops etcd.
pub(super) fn write_database(member: &Path, settings: Option<&Marker>) -> Result<(), DataDirError> {
    write_settings(&settings_file(member), settings)
}

/// Writes the settings to a data directory that is about to become the database.
pub(super) fn write_inside(data_dir: &Path, settings: Option<&Marker>) -> Result<(), DataDirError> {
    write_settings(&data_dir.join(INSIDE_NAME), settings)
}

fn write_settings(path: &Path, settings: Option<&Marker>) -> Result<(), DataDirError> {
    let settings = settings.map(toml::to_string).transpose();
    let settings = settings.map_err(|error| DataDirError::io(path, std::io::Error::other(error)))?;
    write(path, &settings.unwrap_or_default())
}

/// Adds the log, unless its name is in use.
pub(super) fn write_log(member: &Path) -> Result<(), DataDirError> {
    match member.join(LOG).exists() {
        true => Ok(()),
        false => write(&member.join(LOG), ""),
    }
}

/// Makes way for a log of etcd.
pub(super) fn remove_log(member: &Path) -> std::io::Result<()> {
    let log = member.join(LOG);
    if !is_placeholder(&log) {
        return Ok(());
    }
    fs::remove_file(&log)?;
    disk::sync_dir(disk::parent_of(&log))
}

fn write(path: &Path, settings: &str) -> Result<(), DataDirError> {
    disk::create_dir_durably(disk::parent_of(path)).map_err(|source| DataDirError::io(path, source))?;
    write_verified(path, &format!("{NOTE}{settings}"))
}

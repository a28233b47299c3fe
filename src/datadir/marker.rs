//! The files of the marker that takes the place of etcd's directory `member`. etcd exits on both layouts.
//!
//! The directory has the paths that scripts test to find an existing member. Release 0.3.0 accepts only the regular file.

use std::fs;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::DataDirError;
use super::identity::{HEADER, hex_always, read_toml, write_toml};
use crate::storage::disk;

const DATABASE: &str = "snap/db";
const LOG: &str = "wal/0000000000000000-0000000000000000.wal";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Layout {
    File,
    Directory(Owner),
}

/// Identifies the data that a marker stands for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Owner {
    #[serde(with = "hex_always")]
    pub incarnation: u64,
}

/// Whether a path is a marker, which can lack one of its files. Any other database belongs to etcd.
pub(super) fn exists(path: &Path) -> bool {
    if path.join(DATABASE).exists() {
        return is_written_by_metcd(&path.join(DATABASE));
    }
    path.is_file() || is_written_by_metcd(&path.join(LOG))
}

fn is_written_by_metcd(file: &Path) -> bool {
    let mut head = [0; HEADER.len()];
    fs::File::open(file).and_then(|mut file| file.read_exact(&mut head)).is_ok() && head == HEADER.as_bytes()
}

/// Returns `None` for a missing or incomplete marker.
pub(super) fn layout(path: &Path) -> Option<Layout> {
    if path.is_file() {
        return Some(Layout::File);
    }
    if !exists(path) {
        return None;
    }
    read_toml(&path.join(LOG)).ok()?.map(Layout::Directory)
}

/// Returns the file with the settings.
pub(super) fn settings_file(path: &Path) -> PathBuf {
    if path.is_dir() { path.join(DATABASE) } else { path.to_owned() }
}

/// Writes a new marker, or updates one with the same kind of layout.
pub(super) fn write(path: &Path, settings: &impl Serialize, layout: Layout) -> Result<(), DataDirError> {
    if let Layout::Directory(owner) = layout {
        for file in [DATABASE, LOG] {
            disk::create_dir_durably(disk::parent_of(&path.join(file))).map_err(|source| DataDirError::io(path, source))?;
        }
        write_toml(&path.join(LOG), &owner)?;
    }
    write_toml(&settings_file(path), settings)
}

/// Deletes a marker, which can be incomplete or missing. Returns false if files of another program remain in it.
pub(super) fn remove(path: &Path) -> io::Result<bool> {
    let tolerate = |result: io::Result<()>| match result {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::DirectoryNotEmpty) => Ok(()),
        other => other,
    };
    if !path.is_dir() {
        return tolerate(fs::remove_file(path)).map(|()| true);
    }
    for file in [DATABASE, LOG].map(|file| path.join(file)) {
        if is_written_by_metcd(&file) {
            fs::remove_file(&file)?;
        }
        tolerate(fs::remove_file(disk::temporary_name(&file)))?;
        tolerate(fs::remove_dir(disk::parent_of(&file)))?;
    }
    tolerate(fs::remove_dir(path))?;
    Ok(!path.exists())
}

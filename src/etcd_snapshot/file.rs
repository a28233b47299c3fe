//! Opens a snapshot or the database in a data directory of etcd.

use std::fs::{File, TryLockError};
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use ring::digest::{Context, SHA256};

use super::bbolt::{self, Database, Source};
use super::{CHECKSUM_BYTES, EtcdFileError, corrupt};

/// The database, relative to a data directory and to its subdirectories.
const DATABASE_PATHS: [&str; 3] = ["member/snap/db", "snap/db", "db"];
/// The size of a database is a multiple of this. The remainder shows whether a checksum follows.
const ALIGNMENT: u64 = 512;
const READ_BYTES: usize = 256 << 10;

/// Returns whether `path` is a bbolt file or a data directory of etcd. The content is not verified.
pub fn is_etcd_file(path: &Path) -> bool {
    let mut head = Vec::new();
    let read = File::open(database_in(path)).and_then(|file| file.take(ALIGNMENT).read_to_end(&mut head));
    // An unreadable database in a directory is reported when it is opened.
    (read.is_ok() && bbolt::has_magic(&head)) || (path.is_dir() && path.join("member").exists())
}

fn database_in(path: &Path) -> PathBuf {
    if !path.is_dir() {
        return path.to_owned();
    }
    let found = DATABASE_PATHS.iter().map(|name| path.join(name)).find(|file| file.is_file());
    found.unwrap_or_else(|| path.join(DATABASE_PATHS[0]))
}

/// An open snapshot or database. It holds a shared lock, so etcd cannot start on the file.
pub struct EtcdFile {
    pub(super) database: Database,
    /// The file is a snapshot, and its SHA-256 is correct.
    pub(super) has_checksum: bool,
    pub(super) bytes: u64,
}

impl EtcdFile {
    /// Opens a snapshot, a `member/snap/db` or a data directory, and verifies the checksum of a snapshot.
    ///
    /// # Errors
    /// See [`EtcdFileError`].
    pub fn open(path: &Path) -> Result<EtcdFile, EtcdFileError> {
        let path = database_in(path);
        let file = File::open(&path).map_err(|source| EtcdFileError::Open { path, source })?;
        match file.try_lock_shared() {
            Err(TryLockError::WouldBlock) => Err(EtcdFileError::Locked),
            // etcd does not run on a file system without locks.
            Ok(()) | Err(TryLockError::Error(_)) => EtcdFile::from_source(Arc::new(file)),
        }
    }

    /// Like [`open`](Self::open), for the bytes of a file.
    ///
    /// # Errors
    /// See [`EtcdFileError`].
    pub fn from_source(source: Arc<dyn Source>) -> Result<EtcdFile, EtcdFileError> {
        let database = Database::open(source.clone())?;
        let bytes = source.size()?;
        let has_checksum = match (bytes % ALIGNMENT) as usize {
            0 => false,
            CHECKSUM_BYTES => true,
            _ => return Err(corrupt(format!("it is truncated or extended: no file of etcd has {bytes} bytes"))),
        };
        if has_checksum {
            verify(&*source, bytes - CHECKSUM_BYTES as u64)?;
        }
        Ok(EtcdFile {
            database,
            has_checksum,
            bytes,
        })
    }
}

/// Compares the SHA-256 of the first `length` bytes with the bytes that follow.
fn verify(source: &dyn Source, length: u64) -> Result<(), EtcdFileError> {
    let (mut checksum, mut buffer) = (Context::new(&SHA256), vec![0; length.min(READ_BYTES as u64) as usize]);
    for offset in (0..length).step_by(READ_BYTES) {
        let chunk = &mut buffer[..(length - offset).min(READ_BYTES as u64) as usize];
        source.fill(chunk, offset)?;
        checksum.update(chunk);
    }
    let mut stored = [0; CHECKSUM_BYTES];
    source.fill(&mut stored, length)?;
    if checksum.finish().as_ref() != stored {
        return Err(corrupt("it fails its SHA-256 checksum"));
    }
    Ok(())
}

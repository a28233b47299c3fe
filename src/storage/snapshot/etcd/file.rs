//! A snapshot or database of etcd, with its lock and checksum.

use std::fs::{File, TryLockError};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use ring::digest::{Context, SHA256};

use super::bbolt::{Database, Source};
use super::content::Content;
use super::{CHECKSUM_BYTES, EtcdFileError, corrupt};
use crate::progress::Progress;

/// The size of a database is a multiple of this. The remainder shows whether a checksum follows.
pub(super) const ALIGNMENT: u64 = 512;
const READ_BYTES: usize = 256 << 10;

const OUTDATED_CHECKSUM: &str = "the database was copied from a snapshot, and no longer matches its checksum. This is normal if etcd has run \
                                 on it. Otherwise the copy is corrupted";

/// An open snapshot or database. It holds a shared lock, so etcd cannot start on the file.
#[derive(Clone)]
pub struct EtcdFile {
    pub(super) database: Database,
    /// The file is a snapshot, and its SHA-256 is correct.
    pub(super) has_checksum: bool,
    pub(super) bytes: u64,
    /// The requests that the database lacks, with the index of each entry. `None` if there is no log.
    pub(super) requests: Option<Vec<(u64, Bytes)>>,
    pub(super) warnings: Vec<String>,
    /// Set if etcd can be running. It replaces the pages of `database`, which etcd can overwrite.
    pub(super) live: Option<Arc<Content>>,
    /// Holds the lock of a database that this file replaces.
    pub(super) _replaced: Option<Database>,
}

impl EtcdFile {
    /// Opens one file without a log.
    pub(super) fn open_file(path: &Path) -> Result<EtcdFile, EtcdFileError> {
        EtcdFile::from_source(Arc::new(lock(open(path)?)?))
    }

    /// Opens the database of a data directory. etcd ignores all bytes after its last page, such as the checksum of a copied snapshot.
    pub(super) fn open_in_directory(path: &Path) -> Result<EtcdFile, EtcdFileError> {
        let source = Arc::new(lock(open(path)?)?);
        let mut file = EtcdFile::unverified(Database::open(source.clone())?);
        file.bytes = source.size()?;
        if file.bytes % ALIGNMENT == CHECKSUM_BYTES as u64 {
            file.has_checksum = matches_checksum(&*source, file.bytes - CHECKSUM_BYTES as u64)?;
            if !file.has_checksum {
                file.warnings.push(OUTDATED_CHECKSUM.to_owned());
            }
        }
        Ok(file)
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
        if has_checksum && !matches_checksum(&*source, bytes - CHECKSUM_BYTES as u64)? {
            return Err(corrupt("it fails its SHA-256 checksum"));
        }
        Ok(EtcdFile {
            has_checksum,
            bytes,
            ..EtcdFile::unverified(database)
        })
    }

    pub(super) fn unverified(database: Database) -> EtcdFile {
        EtcdFile {
            database,
            has_checksum: false,
            bytes: 0,
            requests: None,
            warnings: Vec::new(),
            live: None,
            _replaced: None,
        }
    }

    /// Returns the content of the database, without the requests.
    pub(super) fn content(&self) -> Result<Content, EtcdFileError> {
        match &self.live {
            Some(content) => Ok(Content::clone(content)),
            None => Content::read(&self.database),
        }
    }
}

pub(crate) fn open(path: &Path) -> Result<File, EtcdFileError> {
    File::open(path).map_err(|source| EtcdFileError::Open {
        path: path.to_owned(),
        source,
    })
}

fn lock(file: File) -> Result<File, EtcdFileError> {
    match file.try_lock_shared() {
        Err(TryLockError::WouldBlock) => Err(EtcdFileError::Locked),
        // etcd does not run on a file system without locks.
        Ok(()) | Err(TryLockError::Error(_)) => Ok(file),
    }
}

/// Compares the SHA-256 of the first `length` bytes with the bytes that follow.
fn matches_checksum(source: &dyn Source, length: u64) -> Result<bool, EtcdFileError> {
    let (mut checksum, mut buffer) = (Context::new(&SHA256), vec![0; length.min(READ_BYTES as u64) as usize]);
    let mut progress = Progress::new("verifying the snapshot of etcd", length);
    for offset in (0..length).step_by(READ_BYTES) {
        progress.reach(offset);
        let chunk = &mut buffer[..(length - offset).min(READ_BYTES as u64) as usize];
        source.fill(chunk, offset)?;
        checksum.update(chunk);
    }
    let mut stored = [0; CHECKSUM_BYTES];
    source.fill(&mut stored, length)?;
    Ok(checksum.finish().as_ref() == stored)
}

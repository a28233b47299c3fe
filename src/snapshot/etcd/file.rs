//! Opens a snapshot, a database or a data directory of etcd.

use std::fs::{File, TryLockError};
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use ring::digest::{Context, SHA256};

use super::bbolt::{self, Database, Source};
use super::{CHECKSUM_BYTES, Directory, EtcdFileError, corrupt, log};

/// The database, relative to a data directory and to its subdirectories.
const DATABASE_PATHS: [&str; 3] = ["member/snap/db", "snap/db", "db"];
/// The size of a database is a multiple of this. The remainder shows whether a checksum follows.
const ALIGNMENT: u64 = 512;
const READ_BYTES: usize = 256 << 10;

const ONE_OF_SEVERAL: &str = "the directory belongs to one of several members, which can have stopped before the others. Use the directory \
                              of the member that stopped last, or convert all members in place (docs/migration.md)";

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
#[derive(Clone)]
pub struct EtcdFile {
    pub(super) database: Database,
    /// The file is a snapshot, and its SHA-256 is correct.
    pub(super) has_checksum: bool,
    pub(super) bytes: u64,
    /// The requests that the database lacks, with the index of each entry. `None` if there is no log.
    pub(super) requests: Option<Vec<(u64, Bytes)>>,
    pub(super) warnings: Vec<String>,
    /// Holds the lock of a database that this file replaces.
    pub(super) _replaced: Option<Database>,
}

impl EtcdFile {
    /// Opens a snapshot, a database or a data directory, and verifies the checksum of a snapshot. A database in a data directory includes
    /// all entries of its log.
    ///
    /// # Errors
    /// See [`EtcdFileError`].
    pub fn open(path: &Path) -> Result<EtcdFile, EtcdFileError> {
        let database = database_in(path);
        let Some(member) = member_with_log(path, &database)? else {
            return EtcdFile::open_file(&database);
        };
        let directory = Directory::open(&member, None)?;
        let mut file = directory.file_through(directory.last.index)?;
        let members = directory.members(directory.last.index);
        if members.iter().any(|member| member.id != directory.member_id && !member.is_learner) {
            file.warnings.push(ONE_OF_SEVERAL.to_owned());
        }
        Ok(file)
    }

    /// Opens one file without a log.
    pub(super) fn open_file(path: &Path) -> Result<EtcdFile, EtcdFileError> {
        let path = path.to_owned();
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
            _replaced: None,
        }
    }
}

/// Returns the `member` directory of the database that `path` names, if its log must be read. A directory must have its log, but a file
/// can be read without it.
fn member_with_log(path: &Path, database: &Path) -> Result<Option<PathBuf>, EtcdFileError> {
    let as_given = std::path::absolute(database).ok();
    let mut candidates = as_given.into_iter().chain(database.canonicalize().ok());
    let database = candidates.find(|database| database.ends_with("snap/db"));
    let Some(member) = database.as_deref().and_then(|database| database.ancestors().nth(2)) else {
        return Ok(None);
    };
    Ok((path.is_dir() || !log::files(&member.join("wal"))?.is_empty()).then(|| member.to_owned()))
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

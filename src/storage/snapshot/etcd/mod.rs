//! Snapshots in the format of etcd 3.4 to 3.7: a [`bbolt`] file, followed by its SHA-256.
//!
//! [`Export`] streams a state as such a file. [`Import`] converts a snapshot or a data directory to the records of a state. It
//! replays the log of a [`Directory`]. [`Survey`] inspects the directory of a running etcd. [`Bootstrap`] writes a directory.
//!
//! *Invariants*
//! - Both directions keep keys, history, revisions, versions, lease IDs, users, roles and the authentication status.
//! - Memory use does not grow with keys or history. Leases, their keys, users and roles are in memory, as in a running member.
//! - An import verifies the entire file before it returns the first record. No input causes a panic.
//!
//! The format has no tokens, idempotency records, or times and authors of changes. An import has no members: its caller supplies them.

mod accounts;
pub mod bbolt;
mod bootstrap;
mod content;
mod digests;
mod directory;
mod export;
mod file;
pub mod fuzzing;
mod import;
mod live;
mod log;
mod members;
mod open;
mod replay;
mod schema;
mod sort;
mod survey;
mod tail;

use std::io;
use std::path::PathBuf;

pub use self::accounts::NoAdministrator;
pub use self::bootstrap::Bootstrap;
pub use self::digests::{Comparison, Digests, Reached, Sample};
pub use self::directory::{Directory, log_directory};
pub use self::export::{Chunk, Export};
pub use self::file::EtcdFile;
pub use self::import::{Import, KeyRecords, Summary};
pub use self::log::{Position, files as log_files};
pub use self::members::EtcdMember;
pub use self::open::is_etcd_file;
pub use self::sort::Sorter;
pub use self::survey::Survey;

/// The storage version of exported files. etcd 3.6 rejects a newer version, and older releases ignore it.
pub const STORAGE_VERSION: &str = "3.6.0";

/// Size of the SHA-256 at the end of a snapshot.
const CHECKSUM_BYTES: usize = 32;

/// The reason why a file of etcd cannot be used. Each message includes the remedy.
#[derive(Debug, thiserror::Error)]
pub enum EtcdFileError {
    /// The file cannot be opened.
    #[error("cannot open {}: {source}: specify a readable snapshot or data directory of etcd", path.display())]
    Open { path: PathBuf, source: io::Error },
    /// A read failed.
    #[error("cannot read the file of etcd: {0}: check the disk, or use another copy")]
    Read(#[from] io::Error),
    /// Another process holds the exclusive lock.
    #[error("the database is locked by a running etcd: stop etcd, or use a file from `etcdctl snapshot save`")]
    Locked,
    /// The file is truncated or altered.
    #[error("the file of etcd is corrupted: {0}: use another copy, or create one with `etcdctl snapshot save`")]
    Corrupt(String),
    /// The file is intact, but metcd cannot represent its content.
    #[error("{0}")]
    Unsupported(String),
    /// A temporary file failed.
    #[error("cannot use a temporary file in {}: {source}: check the permissions and the disk space", directory.display())]
    Scratch { directory: PathBuf, source: io::Error },
}

fn corrupt(what: impl Into<String>) -> EtcdFileError {
    EtcdFileError::Corrupt(what.into())
}

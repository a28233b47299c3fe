//! Recognizes and opens a snapshot, a database or a data directory of etcd.

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use super::file::ALIGNMENT;
use super::{Directory, EtcdFile, EtcdFileError, bbolt, log};

/// The database, relative to a data directory and to its subdirectories.
const DATABASE_PATHS: [&str; 3] = ["member/snap/db", "snap/db", "db"];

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

impl EtcdFile {
    /// Opens a snapshot, a database or a data directory, and verifies the checksum of a snapshot. A database in a data directory includes
    /// all entries of its log.
    ///
    /// # Errors
    /// See [`EtcdFileError`].
    pub fn open(path: &Path) -> Result<EtcdFile, EtcdFileError> {
        let database = database_in(path);
        if database.is_dir() {
            return Err(EtcdFileError::Unsupported(format!(
                "{} is a directory with the files of metcd, and no database of etcd: start the member, and run `metcd snapshot save`",
                database.display()
            )));
        }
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

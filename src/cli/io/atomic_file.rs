//! Atomic file output: writes a temporary file in the target directory and renames it when complete.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};

use metcd_storage::disk::NewFile;
use rand::RngExt as _;

use crate::cli::CliError;

/// Maximum length of a chain of symbolic links, as in Linux.
const MOST_LINKS: usize = 40;
/// Backups and exports contain all data, so new files are private. A replaced file keeps its mode.
const MODE: u32 = 0o600;
/// The owner bits of a file mode.
const OWNER_MODE: u32 = 0o700;

/// A file being written. The temporary file is removed on drop unless [`keep`](AtomicFile::keep) succeeded.
#[derive(Debug)]
pub(crate) struct AtomicFile {
    /// The path as specified by the user.
    named: PathBuf,
    new: NewFile,
}

impl AtomicFile {
    /// Creates the temporary file for `named`, following symbolic links. `otherwise` is the remedy if the target is not a regular file.
    pub(crate) fn create(named: &Path, otherwise: &str) -> Result<AtomicFile, CliError> {
        let target = target_of(named, otherwise)?;
        // A random name avoids collisions with concurrent writers and existing files.
        let partial = target.with_file_name(format!("metcd-{:016x}.partial", rand::rng().random::<u64>()));
        let options = OpenOptions::new().write(true).create_new(true).mode(MODE).clone();
        Ok(AtomicFile {
            named: named.to_owned(),
            new: NewFile::create_as(&target, partial, &options).map_err(|error| unwritable(named, &error))?,
        })
    }

    pub(crate) fn file(&self) -> &File {
        self.new.file()
    }

    /// Returns the path of the temporary file.
    pub(crate) fn partial(&self) -> &Path {
        self.new.temporary()
    }

    /// Adds the file name to a write error.
    pub(crate) fn unwritable(&self, error: &io::Error) -> CliError {
        unwritable(&self.named, error)
    }

    /// Syncs the file and renames it to the target.
    pub(crate) async fn keep(self) -> Result<(), CliError> {
        let file = self.file().try_clone().map_err(|error| self.unwritable(&error))?;
        self.inherit_permissions().map_err(|error| self.unwritable(&error))?;
        // Sync in another thread, so that a signal can interrupt the wait.
        let synced = tokio::task::spawn_blocking(move || file.sync_all()).await;
        let AtomicFile { named, new } = self;
        synced
            .map_err(io::Error::from)
            .flatten()
            .and_then(|()| new.finish())
            .map_err(|error| unwritable(&named, &error))
    }

    /// Copies owner, group and mode from the replaced file. If the ownership cannot be changed, copies only the owner bits, because the
    /// group bits would apply to other users.
    fn inherit_permissions(&self) -> io::Result<()> {
        let Ok(replaced) = fs::metadata(self.new.path()) else {
            return Ok(());
        };
        let own = self.file().metadata()?;
        let is_anothers = (replaced.uid(), replaced.gid()) != (own.uid(), own.gid());
        let may_have_mode = !is_anothers || fchown(self.file(), Some(replaced.uid()), Some(replaced.gid())).is_ok();
        let mode = if may_have_mode {
            replaced.mode()
        } else {
            replaced.mode() & OWNER_MODE
        };
        self.file().set_permissions(fs::Permissions::from_mode(mode))
    }
}

fn unwritable(named: &Path, error: &io::Error) -> CliError {
    CliError::Failed(format!("cannot write {}: {error}", named.display()))
}

/// Resolves symbolic links. Rejects directories, devices and pipes, which must not be replaced by a file.
fn target_of(named: &Path, otherwise: &str) -> Result<PathBuf, CliError> {
    let found = match fs::metadata(named) {
        Ok(found) => found,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let end = end_of_links(named).map_err(|error| unwritable(named, &error))?;
            // Fail now instead of at the final rename.
            if end.as_os_str().as_bytes().ends_with(b"/") || end.file_name().is_none() {
                return Err(CliError::Failed(format!(
                    "{} is a directory that does not exist: specify a file",
                    named.display()
                )));
            }
            return Ok(end);
        }
        Err(error) => return Err(unwritable(named, &error)),
    };
    if found.is_file() {
        // This fails for links in /proc that refer to deleted files.
        return named.canonicalize().map_err(|error| unwritable(named, &error));
    }
    let what = if found.is_dir() { "a directory" } else { "a device or a pipe" };
    Err(CliError::Failed(format!("{} is {what}: {otherwise}", named.display())))
}

/// Returns the target of a dangling chain of symbolic links.
fn end_of_links(named: &Path) -> io::Result<PathBuf> {
    let mut path = named.to_owned();
    for _ in 0..MOST_LINKS {
        match fs::read_link(&path) {
            // An absolute target replaces the entire path.
            Ok(next) => path = path.parent().unwrap_or(Path::new("")).join(next),
            Err(_) => return Ok(path),
        }
    }
    Err(io::ErrorKind::TooManyLinks.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Lists the names and modes in a directory.
    fn listed(dir: &Path) -> Vec<(String, u32)> {
        let entries = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap());
        let mut all: Vec<_> = entries
            .map(|entry| {
                let mode = entry.metadata().unwrap().permissions().mode() & 0o777;
                (entry.file_name().into_string().unwrap(), mode)
            })
            .collect();
        all.sort();
        all
    }

    #[tokio::test]
    async fn new_file_is_private_and_replaced_file_keeps_its_mode() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("f");
        AtomicFile::create(&path, "").unwrap().keep().await.unwrap();
        assert_eq!(listed(dir.path()), [("f".to_owned(), 0o600)]);
        for mode in [0o640, 0o400] {
            fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
            let begun = AtomicFile::create(&path, "").unwrap();
            assert!(
                listed(dir.path()).iter().any(|(name, mode)| name != "f" && *mode == 0o600),
                "the temporary file must be private"
            );
            begun.keep().await.unwrap();
            assert_eq!(listed(dir.path()), [("f".to_owned(), mode)]);
        }
    }

    #[tokio::test]
    async fn concurrent_writers_do_not_collide_and_dropped_files_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        // The maximum length of a file name.
        let path = dir.path().join("f".repeat(255));
        let begun: Vec<AtomicFile> = (0..3).map(|_| AtomicFile::create(&path, "").unwrap()).collect();
        assert_eq!(listed(dir.path()).len(), 3);
        let mut begun = begun.into_iter();
        for number in ["1", "2"] {
            let one = begun.next().unwrap();
            fs::write(one.partial(), number).unwrap();
            one.keep().await.unwrap();
            assert_eq!(fs::read_to_string(&path).unwrap(), number);
        }
        drop(begun);
        assert_eq!(listed(dir.path()).len(), 1);
    }

    #[tokio::test]
    async fn dangling_link_is_followed_and_link_loop_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("sub")).unwrap();
        let links = [("first", "sub/second"), ("sub/second", "third"), ("round", "round")];
        for (link, to) in links {
            std::os::unix::fs::symlink(to, dir.path().join(link)).unwrap();
        }
        AtomicFile::create(&dir.path().join("first"), "").unwrap().keep().await.unwrap();
        assert!(dir.path().join("sub/third").is_file());
        for (link, to) in links {
            assert_eq!(fs::read_link(dir.path().join(link)).unwrap(), Path::new(to));
        }
        let failed = AtomicFile::create(&dir.path().join("absent/"), "").unwrap_err().to_string();
        assert!(failed.contains("absent/ is a directory that does not exist"), "{failed}");
        let failed = AtomicFile::create(&dir.path().join("round"), "").unwrap_err().to_string();
        assert!(failed.starts_with("cannot write ") && failed.contains("round"), "{failed}");
    }
}

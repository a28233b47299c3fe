//! The directory of a mirror, with the layout of a mounted ConfigMap:
//!
//! ```text
//! ..metcd-7c1e-Xa3f9k/db/host     a version, which never changes, with a hash of its source: the cluster and the prefix
//! ..data -> ..metcd-7c1e-Xa3f9k   replaced by one rename
//! db -> ..data/db
//! ```
//!
//! A version and its links are durable before the rename, and the rename before a version is removed. The directory therefore has a whole
//! state after each crash.

use std::collections::HashSet;
use std::convert::Infallible;
use std::ffi::OsStr;
use std::fs::{self, DirBuilder, File, OpenOptions, Permissions, TryLockError};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use metcd_client::KeyValue;
use metcd_storage::linux;
use rustix::fs::Mode;
use rustix::process::umask;
use tokio::time::{Instant, sleep, sleep_until};

use crate::cli::client::args::bytes;
use crate::cli::directory::file_name;
use crate::cli::io::output::{argument, warn};

const DATA: &str = "..data";
/// The start of the name of each version, and of the next `..data`.
const OWN: &str = "..metcd-";
/// The root of a file system has this directory.
const LOST: &str = "lost+found";
/// The time for which readers can stay in a replaced version, while the mirror runs and when it exits.
const GRACE: Duration = Duration::from_secs(2);
const EXIT_GRACE: Duration = Duration::from_millis(100);
/// Up to this number, files and directories are synced separately. A sync of the file system also waits for the data of other programs.
const MAX_FSYNCS: usize = 64;
/// The removal of a version needs a file descriptor for each level.
const MAX_DEPTH: usize = 64;

pub(super) struct Volume {
    root: PathBuf,
    /// The root, with the lock that excludes a second mirror.
    lock: File,
    prefix_len: usize,
    mode: u32,
    current: Option<Rc<Path>>,
    /// Replaced versions, each with the time of its removal.
    replaced: Vec<(Rc<Path>, Instant)>,
    skipped: HashSet<Vec<u8>>,
}

pub(super) fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}

fn directory_mode(mode: u32) -> u32 {
    0o700 | (mode & 0o044) | (mode & 0o044) >> 2
}

fn foreign(name: &OsStr) -> io::Error {
    let name = argument(bytes(name));
    io::Error::other(format!("{name} is no file of a mirror: move it, or specify a new directory"))
}

/// Creates files with exactly the requested permissions. Unlike `chmod`, this keeps the inherited group of a directory.
fn without_umask<T>(create: impl FnOnce() -> T) -> T {
    let before = umask(Mode::empty());
    let created = create();
    umask(before);
    created
}

impl Volume {
    /// Locks the directory, and removes the remains of a crash.
    pub(super) fn open(root: &Path, prefix_len: usize, mode: u32) -> io::Result<Volume> {
        let root = std::path::absolute(root)?;
        let missing = root.ancestors().take_while(|path| !path.exists()).count();
        without_umask(|| DirBuilder::new().recursive(true).mode(directory_mode(mode)).create(&root))?;
        for parent in root.ancestors().skip(1).take(missing) {
            File::open(parent)?.sync_all()?;
        }
        let lock = File::open(&root)?;
        lock.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => io::Error::other("another mirror uses it: stop that mirror, or specify another directory"),
            TryLockError::Error(error) => error,
        })?;
        let is_version = |name: &OsStr| bytes(name).starts_with(OWN.as_bytes()) && !bytes(name).contains(&b'/');
        let current = fs::read_link(root.join(DATA)).ok().filter(|name| is_version(name.as_os_str()));
        let mut stale = Vec::new();
        for entry in fs::read_dir(&root)? {
            let name = entry?.file_name();
            if is_version(&name) {
                stale.extend((current.as_deref() != Some(Path::new(&name))).then(|| root.join(name)));
            } else if !(is_link(&root, &name) || name == LOST || (name == DATA && current.is_some())) {
                return Err(foreign(&name));
            }
        }
        lock.sync_all()?;
        stale.iter().try_for_each(fs::remove_dir_all)?;
        remove_dangling_links(&root, &HashSet::new())?;
        Ok(Volume {
            current: current.map(|name| root.join(name).into()),
            root,
            lock,
            prefix_len,
            mode,
            replaced: Vec::new(),
            skipped: HashSet::new(),
        })
    }

    /// Returns whether there are files, and they come from another source.
    pub(super) fn has_files_of_other(&self, source: u64) -> bool {
        let Some(current) = &self.current else { return false };
        source_of(current) != Some(source) && fs::read_dir(current).is_ok_and(|mut names| names.next().is_some())
    }

    /// Makes the files equal to `kvs`, and returns their version. A version is not removed while a clone of its `Rc` exists.
    pub(super) fn publish(&mut self, mut kvs: Vec<KeyValue>, source: u64) -> io::Result<Rc<Path>> {
        // If two keys need one name, such as `a` and `a/b`, the older key keeps its file.
        kvs.sort_by_key(|kv| kv.create_revision);
        // A new directory at this path can belong to another mirror.
        let (locked, found) = (self.lock.metadata()?, fs::metadata(&self.root)?);
        if (locked.dev(), locked.ino()) != (found.dev(), found.ino()) {
            return Err(io::Error::other("the directory was replaced: start the mirror again"));
        }
        let updated = without_umask(|| self.update(&kvs, source));
        let removed = remove_dangling_links(&self.root, updated.as_ref().map_or(&HashSet::new(), |(_, names)| names));
        let (version, _) = updated?;
        removed.map(|()| version)
    }

    /// Returns the current version, and the names in the root.
    fn update<'a>(&mut self, kvs: &'a [KeyValue], source: u64) -> io::Result<(Rc<Path>, HashSet<&'a str>)> {
        let permissions = Permissions::from_mode(directory_mode(self.mode));
        let staging = tempfile::Builder::new()
            .prefix(&format!("{OWN}{source:x}-"))
            .permissions(permissions)
            .tempdir_in(&self.root)?;
        let old = self.current.clone();
        let mut draft = Draft {
            path: staging.path(),
            old: old.as_deref(),
            mode: self.mode,
            directories: HashSet::new(),
            written: Vec::new(),
        };
        let (mut names, mut skipped) = (HashSet::new(), HashSet::new());
        for kv in kvs {
            match draft.add(kv.key.get(self.prefix_len..).unwrap_or_default(), &kv.value)? {
                Ok(name) => drop(names.insert(name.split_once('/').map_or(name, |(first, _)| first))),
                Err(why) => {
                    if !self.skipped.contains(&kv.key) {
                        warn(&format!("warning: the key {} is skipped: {why}", argument(&kv.key)));
                    }
                    skipped.insert(kv.key.clone());
                }
            }
        }
        self.skipped = skipped;
        // A link dangles until the rename, so a new file appears together with the other changes.
        for name in &names {
            match symlink(Path::new(DATA).join(name), self.root.join(name)) {
                Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(error),
                Err(_) if !is_link(&self.root, name.as_ref()) => return Err(foreign(name.as_ref())),
                Ok(()) | Err(_) => {}
            }
        }
        let (old_mode, new_mode) = (old.as_deref().and_then(mode_of), directory_mode(self.mode));
        let entries = kvs.len() - self.skipped.len() + draft.directories.len();
        if let Some(old) = &old
            && draft.written.is_empty()
            && old_mode == Some(new_mode)
            && source_of(old) == Some(source)
            && count_below(old).ok() == Some(entries)
        {
            return Ok((old.clone(), names));
        }
        // A root that has the permissions of an earlier `--mode` follows the new one. The root of another owner is unchanged.
        if old_mode != Some(new_mode) && old_mode == mode_of(&self.root) {
            let special = self.lock.metadata()?.mode() & 0o7000;
            let _ = self.lock.set_permissions(Permissions::from_mode(special | new_mode));
        }
        draft.sync(&self.lock)?;
        let next = self.root.join(format!("{OWN}next"));
        // A full disk can have left the link behind.
        let _ = fs::remove_file(&next);
        symlink(staging.path().file_name().unwrap_or_default(), &next)?;
        self.lock.sync_all()?;
        fs::rename(next, self.root.join(DATA))?;
        let version = Rc::<Path>::from(staging.keep());
        // The state of the disk is unknown after this failure, so it must not pass for a full disk, which is retried.
        self.lock.sync_all().map_err(io::Error::other)?;
        self.current = Some(version.clone());
        self.replaced.extend(old.map(|old| (old, Instant::now() + GRACE)));
        Ok((version, names))
    }

    /// Removes each replaced version at its time. Cancel safe.
    pub(super) async fn remove_replaced(&mut self) -> Infallible {
        loop {
            let now = Instant::now();
            self.replaced.retain_mut(|(version, due)| {
                if *due <= now && Rc::strong_count(version) > 1 {
                    *due = now + GRACE;
                }
                if *due <= now {
                    remove(version);
                }
                *due > now
            });
            match self.replaced.iter().map(|(_, due)| *due).min() {
                Some(due) => sleep_until(due).await,
                None => std::future::pending().await,
            }
        }
    }

    /// Removes all replaced versions, which can contain deleted secrets.
    pub(super) async fn close(self) {
        if !self.replaced.is_empty() {
            sleep(EXIT_GRACE).await;
        }
        self.replaced.iter().for_each(|(version, _)| remove(version));
    }
}

fn source_of(version: &Path) -> Option<u64> {
    let (source, _) = version.file_name()?.to_str()?.strip_prefix(OWN)?.split_once('-')?;
    u64::from_str_radix(source, 16).ok()
}

fn remove(version: &Path) {
    match fs::remove_dir_all(version) {
        Err(error) if error.kind() != ErrorKind::NotFound => warn(&format!("warning: cannot remove {}: {error}", version.display())),
        Ok(()) | Err(_) => {}
    }
}

/// Returns whether `name` is a link to the same name in `..data`. Some file systems ignore the case.
fn is_link(root: &Path, name: &OsStr) -> bool {
    let folded = |path: PathBuf| path.to_string_lossy().to_lowercase();
    fs::read_link(root.join(name)).is_ok_and(|target| folded(target) == folded(Path::new(DATA).join(name)))
}

/// Does not check the links in `valid`.
fn remove_dangling_links(root: &Path, valid: &HashSet<&str>) -> io::Result<()> {
    for entry in fs::read_dir(root)? {
        let name = entry?.file_name();
        if !name.to_str().is_some_and(|name| valid.contains(name)) && is_link(root, &name) && !root.join(&name).try_exists()? {
            fs::remove_file(root.join(name))?;
        }
    }
    Ok(())
}

fn mode_of(path: &Path) -> Option<u32> {
    Some(fs::metadata(path).ok()?.mode() & 0o777)
}

fn count_below(directory: &Path) -> io::Result<usize> {
    fs::read_dir(directory)?.try_fold(0, |count, entry| {
        let entry = entry?;
        let below = entry.file_type()?.is_dir().then(|| count_below(&entry.path()));
        Ok(count + 1 + below.unwrap_or(Ok(0))?)
    })
}

/// A version that is being written.
struct Draft<'a> {
    path: &'a Path,
    old: Option<&'a Path>,
    mode: u32,
    directories: HashSet<PathBuf>,
    /// The files that are no hard links to the old version.
    written: Vec<PathBuf>,
}

impl Draft<'_> {
    /// Returns the name of the new file, or the reason why the key has none. The file system decides which names are too long or equal,
    /// such as `A` and `a`.
    fn add<'a>(&mut self, name: &'a [u8], value: &[u8]) -> io::Result<Result<&'a str, String>> {
        let name = match file_name(name) {
            Ok(name) if name.split('/').count() > MAX_DEPTH => return Ok(Err(format!("its name has more than {MAX_DEPTH} parts"))),
            Ok(name) if name.split('/').next() == Some(LOST) => return Ok(Err(format!("{LOST} belongs to the file system"))),
            Ok(name) => name,
            Err(why) => return Ok(Err(why.to_string())),
        };
        let mut created = Vec::new();
        let why = match self.create(name, value, &mut created) {
            Ok(()) => {
                self.directories.extend(created);
                return Ok(Ok(name));
            }
            Err(error) if error.kind() == ErrorKind::AlreadyExists => "another key needs the same name".to_owned(),
            Err(error) if matches!(error.kind(), ErrorKind::InvalidFilename | ErrorKind::InvalidInput) => error.to_string(),
            Err(error) => return Err(error),
        };
        created.iter().rev().try_for_each(fs::remove_dir)?;
        Ok(Err(why))
    }

    /// Appends the new directories to `created`.
    fn create(&mut self, name: &str, value: &[u8], created: &mut Vec<PathBuf>) -> io::Result<()> {
        for (end, _) in name.match_indices('/') {
            let directory = self.path.join(name.split_at(end).0);
            if !self.directories.contains(&directory) {
                DirBuilder::new().mode(directory_mode(self.mode)).create(&directory)?;
                created.push(directory);
            }
        }
        let path = self.path.join(name);
        // The comparison with the disk also works after a restart, and repairs an edited file.
        let is_equal = |old: &PathBuf| {
            let is_similar = |old: fs::Metadata| old.is_file() && old.len() == value.len() as u64 && old.mode() & 0o7777 == self.mode;
            fs::symlink_metadata(old).is_ok_and(is_similar) && fs::read(old).is_ok_and(|old| old == value)
        };
        let old = self.old.map(|old| old.join(name)).filter(is_equal);
        // Some file systems have no hard links.
        if old.is_some_and(|old| fs::hard_link(old, &path).is_ok()) {
            return Ok(());
        }
        let mut file = OpenOptions::new().write(true).create_new(true).mode(self.mode).open(&path)?;
        self.written.push(path);
        file.write_all(value)
    }

    /// `root` was opened before the first write, so it reports each error of the writeback.
    fn sync(&self, root: &File) -> io::Result<()> {
        if self.written.len() + self.directories.len() > MAX_FSYNCS {
            match linux::sync_file_system(root) {
                Err(error) if error.kind() == ErrorKind::Unsupported => {}
                result => return result,
            }
        }
        let paths = self.written.iter().chain(&self.directories).map(PathBuf::as_path);
        paths.chain([self.path]).try_for_each(|path| File::open(path)?.sync_all())
    }
}

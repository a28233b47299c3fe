//! Reads a directory as the source of `metcd sync`, and checks the links of each source.
//!
//! *Invariants*
//! - The result is one version. Each link is resolved once, and at the end, each path must still lead to the same unchanged file.
//! - Without `--follow-links`, no link of a repository makes the sync read a foreign file, such as a credential of the deployment job.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::ffi::{OsStr, OsString};
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use clap::Args;
use encoding_rs::UTF_8;
use indicatif::ProgressBar;
use metcd_client::KeyValue;
use metcd_setup::config::MAX_VALUE_BYTES;

use super::input::MAX_SETTINGS_BYTES;
use crate::cli::CliError;
use crate::cli::changes::show::Keys;
use crate::cli::client::args::{bytes, read_input};
use crate::cli::directory::{is_hidden, trimmed_setting};
use crate::cli::io::foreign::{LFS, recognise};
use crate::cli::io::progress::{Unit, progress};

/// The link to the current version of a mounted ConfigMap. The names of the versions also start with two dots.
const DATA: &str = "..data";
/// The size of a name, in addition to its key. Links can multiply a few empty files.
const NAME_BYTES: usize = 100;

#[derive(Debug, Args)]
pub(in crate::cli) struct FileArgs {
    /// Keep all bytes of each file in a directory, also the ending of a single line.
    #[arg(long)]
    pub(super) exact: bool,
    /// Also follow links that lead out of the source, or to a hidden name. With --dry-run or --patch, a link of an untrusted commit then prints any file.
    #[arg(long)]
    follow_links: bool,
}

/// The parts of a directory in which a missing file proves no deletion.
#[derive(Default)]
pub(in crate::cli) struct Unread {
    /// The keys of the hidden names.
    pub(in crate::cli) hidden: BTreeSet<Vec<u8>>,
    /// The prefixes of the directories without a visible file, such as a submodule that was not fetched.
    pub(in crate::cli) empty: HashSet<Vec<u8>>,
}

/// Changes if a file is replaced or written, or if a directory gains or loses a name.
type Stamp = (u64, u64, u64, i64, i64);

fn stamp(found: &Metadata) -> Stamp {
    (found.dev(), found.ino(), found.len(), found.ctime(), found.ctime_nsec())
}

fn unreadable(path: &Path, why: impl std::fmt::Display) -> CliError {
    CliError::Failed(format!("cannot read {}: {why}; nothing was written", path.display()))
}

fn real_path(path: &Path) -> Result<PathBuf, CliError> {
    path.canonicalize().map_err(|error| unreadable(path, error))
}

/// Rejects a link whose real path is outside of `root`, or has a hidden name below it.
fn check_link(link: &Path, real: &Path, root: &Path) -> Result<(), CliError> {
    let is_visible = |path: &Path| match path.file_name().map_or(&[][..], bytes) {
        [b'.', b'.', ..] => path.with_file_name(DATA).is_symlink(),
        // A ConfigMap can have the file `.env`, with the link `.env -> ..data/.env`.
        name => !is_hidden(name) || (path == real && real.file_name() == link.file_name() && is_link_of_data(link)),
    };
    if real.starts_with(root) && real.ancestors().take_while(|path| *path != root).all(is_visible) {
        return Ok(());
    }
    Err(CliError::Failed(format!(
        "the link {} leads to {}, which is hidden or outside of {}, so nothing was written: if you trust it, add --follow-links",
        link.display(),
        real.display(),
        root.display()
    )))
}

fn is_link_of_data(path: &Path) -> bool {
    fs::read_link(path).is_ok_and(|target| target == Path::new(DATA).join(path.file_name().unwrap_or_default()))
}

/// Detects a line in a code page, or in UTF-16 with a byte-order mark, as `echo` writes it in Windows PowerShell.
fn is_line_of_another_encoding(file: &[u8]) -> bool {
    let has_ending = file.ends_with(b"\n") || file.ends_with(b"\n\0");
    // `decode` follows a byte-order mark and replaces invalid bytes, so the control characters are found without the code page.
    has_ending && str::from_utf8(file).is_err() && trimmed_setting(UTF_8.decode(file).0.as_bytes()).is_some()
}

impl FileArgs {
    /// Checks the links in the path of the source.
    ///
    /// A linked file must stay in its directory. A linked directory, such as `current`, is the user's choice, unless a commit can have
    /// added that link: in a checkout, or below the working directory, because an archive of a commit has no `.git`.
    pub(super) fn check_source(&self, source: &Path) -> Result<(), CliError> {
        // `/dev/stdin` and `/dev/fd/3` are links to open files.
        if self.follow_links || source == Path::new("-") || source.starts_with("/dev/stdin") || source.starts_with("/dev/fd") {
            return Ok(());
        }
        let is_checkout = |path: &Path| path.join(".git").exists();
        let working = std::env::current_dir().ok().filter(|working| working.parent().is_some());
        // A trailing slash would hide the last link.
        let source = PathBuf::from_iter(Path::new(".").join(source).components());
        for link in source
            .ancestors()
            .filter(|path| path.is_symlink() && (path.is_file() || path.is_dir()))
        {
            let (real, parent) = (real_path(link)?, real_path(link.parent().unwrap_or(link))?);
            if real.is_file() {
                check_link(link, &real, &parent)?;
            // git-sync links to a hidden worktree. No commit can contain its `.git`.
            } else if let Some(checkout) = parent.ancestors().find(|path| is_checkout(path)) {
                if !(real.starts_with(checkout) && is_checkout(&real)) {
                    check_link(link, &real, checkout)?;
                }
            } else if let Some(working) = working.as_deref().filter(|working| parent.starts_with(working))
                && real.parent() != Some(&parent.join(".worktrees"))
            {
                check_link(link, &real, working)?;
            }
        }
        Ok(())
    }

    /// Returns one key for each visible file below `source`.
    pub(super) fn read(&self, source: &Path, prefix: &[u8]) -> Result<(Vec<KeyValue>, Unread), CliError> {
        let root = real_path(source)?;
        let found = fs::metadata(&root).map_err(|error| unreadable(source, error))?;
        let mut reader = Reader {
            args: self,
            root: &root,
            keys: Vec::new(),
            unread: Unread::default(),
            seen: vec![(source.to_owned(), stamp(&found))],
            not_utf8: Keys::default(),
            size: 0,
            bar: progress("read", Unit::Keys, 0),
        };
        let result = reader.read_directory(&root, prefix, &[]);
        // An update is also the cause of an error, because the old version is deleted.
        let has_changed = |(path, before): &&(PathBuf, Stamp)| !fs::metadata(path).is_ok_and(|found| stamp(&found) == *before);
        if let Some((path, _)) = reader.seen.iter().find(has_changed) {
            return Err(CliError::Failed(format!(
                "{} was updated while it was read, so nothing was written: repeat the sync",
                path.display()
            )));
        }
        result?;
        reader.bar.finish_and_clear();
        reader.not_utf8.report(
            "warning",
            "have one line that is not UTF-8, so they keep their encoding and their line ending: save their files as UTF-8",
        );
        Ok((reader.keys, reader.unread))
    }
}

struct Reader<'a> {
    args: &'a FileArgs,
    /// The real path of the source.
    root: &'a Path,
    keys: Vec<KeyValue>,
    unread: Unread,
    /// Each path, with the state of its target before the read.
    seen: Vec<(PathBuf, Stamp)>,
    /// The files that would be settings in UTF-8.
    not_utf8: Keys,
    size: usize,
    bar: ProgressBar,
}

impl Reader<'_> {
    /// Returns the real path of a name in a real directory.
    fn resolve(&mut self, path: PathBuf) -> Result<(PathBuf, Metadata), CliError> {
        let look = |path: &Path| fs::symlink_metadata(path).map_err(|error| unreadable(path, error));
        let (mut real, mut found) = (path.clone(), look(&path)?);
        if found.is_symlink() {
            real = real_path(&path)?;
            if !self.args.follow_links {
                check_link(&path, &real, self.root)?;
            }
            found = look(&real)?;
        }
        self.seen.push((path, stamp(&found)));
        Ok((real, found))
    }

    fn list(&mut self, directory: &Path) -> Result<BTreeMap<OsString, PathBuf>, CliError> {
        let list = |directory: &Path| {
            let entries = fs::read_dir(directory)?.map(|entry| entry.map(|entry| (entry.file_name(), entry.path())));
            entries.collect::<io::Result<BTreeMap<_, _>>>()
        };
        let mut names = list(directory).map_err(|error| unreadable(directory, error))?;
        let Some(data) = names.get(OsStr::new(DATA)).filter(|data| data.is_symlink()) else {
            return Ok(names);
        };
        // Kubernetes adds and removes the visible links only after it has replaced `..data`.
        let (data, _) = self.resolve(data.clone())?;
        names.retain(|name, path| !bytes(name).starts_with(b"..") && !is_link_of_data(path));
        let mut current = list(&data).map_err(|error| unreadable(&data, error))?;
        current.append(&mut names);
        Ok(current)
    }

    fn add_size(&mut self, bytes: usize) -> Result<(), CliError> {
        self.size += bytes;
        if self.size > MAX_SETTINGS_BYTES {
            let limit = MAX_SETTINGS_BYTES >> 20;
            let why = format!("it exceeds {limit} MiB, the limit for a source: sync each of its parts with its own prefix");
            return Err(unreadable(self.root, why));
        }
        Ok(())
    }

    /// `parents` has the real paths of the directories above.
    fn read_directory(&mut self, directory: &Path, prefix: &[u8], parents: &[&Path]) -> Result<(), CliError> {
        let (count, parents) = (self.keys.len(), [parents, &[directory]].concat());
        for (name, path) in self.list(directory)? {
            let key = [prefix, bytes(&name)].concat();
            self.add_size(key.len() + NAME_BYTES)?;
            if is_hidden(bytes(&name)) {
                // `.git` is no content of a repository.
                self.unread.hidden.extend((name != ".git").then_some(key));
                continue;
            }
            let (real, found) = self.resolve(path.clone())?;
            if found.is_file() {
                self.read_file(&real, key)?;
            } else if !found.is_dir() {
                return Err(unreadable(&path, "it is no regular file"));
            } else if parents.contains(&real.as_path()) {
                return Err(unreadable(&path, "the link forms a loop"));
            } else {
                self.read_directory(&real, &[&key[..], b"/"].concat(), &parents)?;
            }
        }
        if self.keys.len() == count {
            self.unread.empty.insert(prefix.to_vec());
        }
        Ok(())
    }

    fn read_file(&mut self, path: &Path, key: Vec<u8>) -> Result<(), CliError> {
        let mut value = read_input(path, "limits.max_value_bytes", MAX_VALUE_BYTES)?;
        self.add_size(value.len())?;
        if recognise(&value) == Some(LFS) {
            return Err(unreadable(path, format!("it is {}: {}", LFS.what, LFS.way.join(" "))));
        }
        if !self.args.exact {
            if let Some(setting) = trimmed_setting(&value) {
                value = setting.to_vec();
            } else if is_line_of_another_encoding(&value) {
                self.not_utf8.add(&key);
            }
        }
        self.keys.push(KeyValue {
            key,
            value,
            ..KeyValue::default()
        });
        self.bar.inc(1);
        Ok(())
    }
}

//! Keys as files: the source of `metcd sync`, and the target of `metcd export --directory`.

use std::collections::HashSet;
use std::ffi::OsStr;
use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Component, Path, PathBuf};

use indicatif::ProgressBar;
use metcd_client::KeyValue;
use metcd_setup::config::MAX_VALUE_BYTES;

use super::CliError;
use super::changes::compare::State;
use super::changes::show::Keys;
use super::client::args::{bytes, prefix_flag, read_input};
use super::export::{Unit, progress};
use super::io::output::argument;

/// Rejects a prefix such as `app`, which also selects `app2/`.
pub(super) fn check_prefix(prefix: &[u8]) -> Result<(), CliError> {
    if String::from_utf8_lossy(prefix).ends_with(char::is_alphanumeric) {
        let (typed, meant) = (argument(prefix), prefix_flag(&[prefix, b"/"].concat()));
        return Err(CliError::Usage(format!(
            "the prefix {typed} includes its neighbors: end it with a separator, as in {meant}"
        )));
    }
    Ok(())
}

/// Returns one key for each file below `root`.
pub(super) fn read(root: &Path, prefix: &[u8]) -> Result<Vec<KeyValue>, CliError> {
    // Kubernetes replaces this link to update all files of a ConfigMap.
    let version = || fs::read_link(root.join("..data")).ok();
    let (before, mut keys) = (version(), Vec::new());
    read_below(root, prefix, &[], &mut keys, &progress("read", Unit::Keys, 0))?;
    if version() != before {
        return Err(CliError::Failed(format!(
            "{} was updated while it was read: repeat the sync",
            root.display()
        )));
    }
    Ok(keys)
}

/// Returns whether a link leads from `name` to a file outside of `root`, or to a hidden one such as `.git/config`.
pub(super) fn leaves(root: &Path, name: &[u8]) -> bool {
    // The links of a ConfigMap lead into a directory that starts with two dots.
    let visible = |path: PathBuf| PathBuf::from_iter(path.iter().filter(|part| !bytes(part).starts_with(b"..")));
    let is_inside = || {
        let name = OsStr::from_bytes(name);
        let file = visible(root.join(name).canonicalize().ok()?);
        let below = file.strip_prefix(visible(without_links(root)?)).ok()?;
        Some(below == name || !below.iter().any(|part| bytes(part).starts_with(b".")))
    };
    is_inside() != Some(true)
}

/// Returns the real path that a directory has if a checkout has added no link to it. A checkout controls the last name, and the names
/// below the working directory, unless that is `/`.
fn without_links(directory: &Path) -> Option<PathBuf> {
    let (working, mut path) = (std::env::current_dir().ok()?, PathBuf::new());
    for part in working.join(directory).components() {
        match part {
            Component::ParentDir => drop(path.pop()),
            Component::Prefix(_) | Component::RootDir | Component::CurDir | Component::Normal(_) => path.push(part),
        }
    }
    match working.parent().is_some() && path.starts_with(working) {
        true => Some(path),
        false => Some(path.parent()?.canonicalize().ok()?.join(path.file_name()?)),
    }
}

/// `parents` has the devices and inodes of the directories above.
fn read_below(
    directory: &Path,
    prefix: &[u8],
    parents: &[(u64, u64)],
    keys: &mut Vec<KeyValue>,
    bar: &ProgressBar,
) -> Result<(), CliError> {
    let unreadable =
        |path: &Path, why: &dyn std::fmt::Display| CliError::Failed(format!("cannot read {}: {why}; nothing was written", path.display()));
    let identity = fs::metadata(directory)
        .map(|found| (found.dev(), found.ino()))
        .map_err(|error| unreadable(directory, &error))?;
    if parents.contains(&identity) {
        return Err(unreadable(directory, &"the link forms a loop"));
    }
    let entries = fs::read_dir(directory).and_then(Iterator::collect::<io::Result<Vec<_>>>);
    for entry in entries.map_err(|error| unreadable(directory, &error))? {
        let (name, path) = (entry.file_name(), entry.path());
        if bytes(&name).starts_with(b".") {
            continue;
        }
        let (key, found) = (
            [prefix, bytes(&name)].concat(),
            fs::metadata(&path).map_err(|error| unreadable(&path, &error))?,
        );
        if found.is_dir() {
            read_below(&path, &[&key[..], b"/"].concat(), &[parents, &[identity]].concat(), keys, bar)?;
        } else if found.is_file() {
            let value = read_input(&path, "limits.max_value_bytes", MAX_VALUE_BYTES)?;
            keys.push(KeyValue {
                key,
                value,
                ..KeyValue::default()
            });
            bar.inc(1);
        } else {
            return Err(unreadable(&path, &"it is no regular file"));
        }
    }
    Ok(())
}

/// Writes one file for each key without a lease, and returns their number.
///
/// The files are first created in a hidden directory. The file system thereby decides which names are too long or equal, such as `A` and
/// `a`, before any file is visible.
pub(super) async fn write(root: &Path, prefix: &[u8], mut keys: State<'_>) -> Result<u64, CliError> {
    let failed = |path: &Path, error: io::Error| CliError::Failed(format!("cannot write {}: {error}", path.display()));
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(root)
        .map_err(|error| failed(root, error))?;
    let staging = tempfile::Builder::new()
        .prefix(".metcd-")
        .tempdir_in(root)
        .map_err(|error| failed(root, error))?;
    let (bar, mut directories, mut leased) = (progress("export", Unit::Keys, 0), HashSet::new(), Keys::default());
    while let Some(kv) = keys.next().await? {
        // A later sync would turn a lock or a registration into a permanent key.
        if kv.lease.is_some() {
            leased.add(&kv.key);
            continue;
        }
        create_file(
            staging.path(),
            kv.key.get(prefix.len()..).unwrap_or_default(),
            &kv.value,
            &mut directories,
        )
        .map_err(|error| {
            let why = if error.kind() == io::ErrorKind::AlreadyExists {
                "another key needs the same name".to_owned()
            } else {
                error.to_string()
            };
            CliError::Failed(format!(
                "cannot create a file for the key {}: {why}. No file was written: use --file instead",
                argument(&kv.key)
            ))
        })?;
        bar.inc(1);
    }
    let names =
        fs::read_dir(staging.path()).and_then(|entries| entries.map(|entry| Ok(entry?.file_name())).collect::<io::Result<Vec<_>>>());
    let names = names.map_err(|error| failed(root, error))?;
    if let Some(path) = names
        .iter()
        .map(|name| root.join(name))
        .find(|path| path.symlink_metadata().is_ok())
    {
        return Err(CliError::Failed(format!(
            "{} already exists, so no file was written: specify a new directory",
            path.display()
        )));
    }
    for name in names {
        fs::rename(staging.path().join(&name), root.join(&name)).map_err(|error| failed(&root.join(&name), error))?;
    }
    bar.finish_and_clear();
    leased.report("not exported", "have a lease, and would never expire without it");
    Ok(bar.position())
}

/// Returns the name of a key as a relative path, if it is visible and stays in its directory.
pub(super) fn file_name(name: &[u8]) -> io::Result<&str> {
    let name = str::from_utf8(name).ok().filter(|name| !name.contains(char::is_control));
    let name = name.ok_or_else(|| io::Error::other("its name is not UTF-8, or has a control character"))?;
    if name.split('/').any(|part| part.is_empty() || part.starts_with('.')) {
        return Err(io::Error::other("a part of its name is empty or starts with a dot"));
    }
    Ok(name)
}

fn create_file(root: &Path, name: &[u8], value: &[u8], directories: &mut HashSet<PathBuf>) -> io::Result<()> {
    let name = file_name(name)?;
    for (end, _) in name.match_indices('/') {
        let directory = root.join(name.split_at(end).0);
        if directories.insert(directory.clone()) {
            DirBuilder::new().mode(0o700).create(directory)?;
        }
    }
    OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(root.join(name))?
        .write_all(value)
}

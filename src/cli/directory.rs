//! Keys as files: the target of `metcd export --directory`, and the rules that it shares with `metcd sync`.

use std::collections::HashSet;
use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use metcd_client::KeyValue;
use metcd_client::text::BOM;

use super::CliError;
use super::changes::compare::State;
use super::changes::show::Keys;
use super::io::output::argument;
use super::io::progress::{Unit, progress};

/// Returns the value of a text file of one line, if the file also has a line ending or a byte-order mark.
pub(super) fn trimmed_setting(file: &[u8]) -> Option<&[u8]> {
    let text = str::from_utf8(file).ok()?;
    let line = text.strip_suffix("\r\n").or(text.strip_suffix('\n')).unwrap_or(text);
    let line = line.strip_prefix(BOM).unwrap_or(line).as_bytes();
    // Binary data can be valid UTF-8, and end in the byte of a newline.
    let is_text = |byte: &u8| !byte.is_ascii_control() || b"\t\x1b".contains(byte);
    (line.len() < file.len() && line.iter().all(is_text)).then_some(line)
}

/// Returns whether a part of a name starts with a dot.
pub(super) fn is_hidden(name: &[u8]) -> bool {
    name.split(|byte| *byte == b'/').any(|part| part.starts_with(b"."))
}

/// Returns whether a key is a folder of Consul, which no file can represent.
pub(super) fn is_folder(kv: &KeyValue) -> bool {
    kv.key.ends_with(b"/") && kv.value.is_empty()
}

/// Writes one file for each key that a sync can change, and returns their number.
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
    let [mut folders, mut hidden, mut inexact] = <[Keys; 3]>::default();
    while let Some(kv) = keys.next().await? {
        // A later sync would turn a lock or a registration into a permanent key.
        if kv.lease.is_some() {
            leased.add(&kv.key);
            continue;
        }
        let name = kv.key.get(prefix.len()..).unwrap_or_default();
        if is_folder(&kv) {
            folders.add(&kv.key);
            continue;
        }
        // `.` and `..` are no hidden files, but invalid names.
        if is_hidden(name) && !name.split(|byte| *byte == b'/').any(|part| part == b"." || part == b"..") {
            hidden.add(&kv.key);
            continue;
        }
        if trimmed_setting(&kv.value).is_some() {
            inexact.add(&kv.key);
        }
        create_file(staging.path(), name, &kv.value, &mut directories).map_err(|error| {
            let why = if error.kind() == io::ErrorKind::AlreadyExists {
                "another key needs the same name".to_owned()
            } else {
                error.to_string()
            };
            CliError::Failed(format!(
                "cannot create a file for the key {}: {why}. No file was written: rename or delete that key, or export a longer prefix",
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
    folders.report("not exported", "are empty folders, which a sync of a directory keeps");
    hidden.report("not exported", "have a hidden name, which a sync of a directory keeps");
    inexact.report(
        "warning",
        "have one line with a line ending or a byte-order mark, which only `metcd sync --exact` keeps. Without that flag, --check lists them all",
    );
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

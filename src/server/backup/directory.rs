//! The file operations of a destination that is a directory.

use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use metcd_storage::disk::create_dir_durably;
use object_store::ObjectStore;
use object_store::local::LocalFileSystem;

use super::destination::Listed;
use super::names::FullName;

/// A missing root is not created, because it may be on a file system that is not mounted.
pub(super) fn ensure_exists(root: &Path) -> io::Result<()> {
    match root.is_dir() {
        true => Ok(()),
        false => Err(io::Error::other(
            "the backup directory does not exist: create it, or mount its file system",
        )),
    }
}

/// Returns the client. `writes` is the name of an object that the caller creates.
pub(crate) fn open(root: &Path, writes: Option<&str>) -> io::Result<Arc<dyn ObjectStore>> {
    // Mode 0700 protects the objects, which get the default mode.
    if let Some((directory, _)) = writes.and_then(|name| name.split_once('/')) {
        create_dir_durably(&root.join(directory))?;
    }
    Ok(Arc::new(LocalFileSystem::new_with_prefix(root)?.with_fsync(true)))
}

/// Lists the files of a directory, and the parts of full backups in it. Other entries are never opened, so they cannot cause an error.
pub(super) fn list(root: &Path, directory: &str) -> io::Result<Vec<Listed>> {
    let entries = match fs::read_dir(root.join(directory)) {
        // The file system can have been unmounted since the last check.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return ensure_exists(root).map(|()| Vec::new()),
        entries => entries?,
    };
    let mut listed = Vec::new();
    for entry in entries {
        let entry = entry?;
        let file_name = entry.file_name();
        let Some(file_name) = file_name
            .to_str()
            .filter(|name| name.bytes().all(|byte| byte.is_ascii_digit() || byte == b'-'))
        else {
            continue;
        };
        let name = format!("{directory}/{file_name}");
        match fs::metadata(entry.path()) {
            Ok(file) if file.is_file() => listed.push(Listed { name, bytes: file.len() }),
            Ok(_) if FullName::parse_part(&format!("{name}/000000")).is_some() => listed.extend(list(root, &name)?),
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            Ok(_) | Err(_) => {}
        }
    }
    Ok(listed)
}

/// Returns the names of the entries of the root that can be directories.
pub(super) fn entries(root: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(root)? {
        let entry = entry?;
        if !entry.path().is_file() {
            names.push(entry.file_name().to_string_lossy().into_owned());
        }
    }
    Ok(names)
}

/// Creates the directory of a cluster inside of an existing root.
pub(super) fn create_below(root: &Path, directory: &Path) -> io::Result<()> {
    ensure_exists(root)?;
    create_dir_durably(directory)
}

/// Removes the directory of a full backup whose parts were deleted, with the temporary file that a crash during an upload leaves.
pub(super) fn remove_if_unused(root: &Path, directory: &str) -> io::Result<()> {
    if list(root, directory)?.is_empty() {
        for entry in fs::read_dir(root.join(directory))? {
            let entry = entry?;
            if entry.file_name().as_encoded_bytes().contains(&b'#') {
                fs::remove_file(entry.path())?;
            }
        }
    }
    fs::remove_dir(root.join(directory))
}

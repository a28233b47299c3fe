//! Moves files and directories durably, also to another file system.

use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, lchown, symlink};
use std::path::Path;

use super::{NewFile, create_dir_durably, parent_of, sync_dir};

/// Moves a file, a link or a directory. It replaces a file, and merges a directory into an existing one.
///
/// If one rename cannot do that, each file is durable at its destination before its source is deleted. A repetition completes the move.
pub fn move_durably(from: &Path, to: &Path) -> io::Result<()> {
    let needs_steps = [ErrorKind::CrossesDevices, ErrorKind::DirectoryNotEmpty, ErrorKind::AlreadyExists];
    match fs::rename(from, to) {
        Ok(()) => sync_dir(parent_of(to))?,
        Err(error) if needs_steps.contains(&error.kind()) => move_in_steps(from, to)?,
        Err(error) => return Err(error),
    }
    sync_dir(parent_of(from))
}

fn move_in_steps(from: &Path, to: &Path) -> io::Result<()> {
    let source = from.symlink_metadata()?;
    if source.is_dir() {
        create_dir_durably(to)?;
        for entry in fs::read_dir(from)? {
            let name = entry?.file_name();
            move_durably(&from.join(&name), &to.join(&name))?;
        }
        return fs::remove_dir(from);
    }
    if source.is_symlink() {
        link_durably(&fs::read_link(from)?, to)?;
    } else {
        let mut temporary = to.as_os_str().to_owned();
        temporary.push(".moving");
        let options = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(source.mode())
            .clone();
        let copy = NewFile::create_as(to, temporary.into(), &options)?;
        io::copy(&mut File::open(from)?, &mut copy.file())?;
        copy.finish()?;
    }
    fs::remove_file(from)
}

/// Creates a symbolic link durably, unless `link` already leads to `target`.
pub fn link_durably(target: &Path, link: &Path) -> io::Result<()> {
    if !fs::read_link(link).is_ok_and(|found| found == target) {
        symlink(target, link)?;
    }
    sync_dir(parent_of(link))
}

/// If root runs a command for the member of another user, gives the files that root has created below `path` to that user.
pub fn give_to(owner: &fs::Metadata, path: &Path) -> io::Result<()> {
    if !rustix::process::geteuid().is_root() || owner.uid() == 0 {
        return Ok(());
    }
    let found = path.symlink_metadata()?;
    if found.uid() == 0 {
        lchown(path, Some(owner.uid()), Some(owner.gid()))?;
    }
    match found.is_dir() {
        true => fs::read_dir(path)?.try_for_each(|entry| give_to(owner, &entry?.path())),
        false => Ok(()),
    }
}

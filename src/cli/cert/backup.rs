//! The backup settings of a member that `metcd cert new` adds. Any member can become the leader, which writes the backup.

use std::path::{Component, Path, PathBuf};

use super::ca::read;
use super::{PRIVATE, failed, make_directory, write_new};
use crate::cli::CliError;

/// Returns the first section `[backup]` in the directories of the existing members, or no text. Copies its key file to `directory`.
pub(super) fn inherit(existing: impl Iterator<Item = PathBuf>, directory: &Path) -> Result<String, CliError> {
    for source in existing {
        let file = source.join("metcd.toml");
        let mut table: toml::Table = read(&file)?.parse().map_err(|error| failed(&file, error))?;
        table.retain(|section, _| section == "backup");
        let Some(backup) = table.get("backup") else { continue };
        if let Some(key_file) = backup.get("key_file").and_then(toml::Value::as_str) {
            copy_key(Path::new(key_file), &source, directory)?;
        }
        return Ok(format!("\n{table}"));
    }
    Ok(String::new())
}

fn copy_key(key_file: &Path, source: &Path, directory: &Path) -> Result<(), CliError> {
    // Other paths do not belong to the directory of a member, and the operator installs their files.
    let is_inside = key_file
        .components()
        .all(|part| matches!(part, Component::Normal(_) | Component::CurDir));
    if !is_inside || !source.join(key_file).exists() {
        return Ok(());
    }
    let copy = directory.join(key_file);
    make_directory(copy.parent().unwrap_or(directory))?;
    write_new(&copy, &read(&source.join(key_file))?, PRIVATE)
}

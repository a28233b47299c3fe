//! The backup settings in the files of `metcd cert new`. Any member can become the leader, which writes the backup.

use std::path::{Component, Path, PathBuf};

use metcd_setup::config::{BackupLocation, BackupUrl};

use super::ca::read;
use super::{PRIVATE, failed, make_directory, secret_line, write_new};
use crate::cli::CliError;

pub(super) const KEY_FILE: &str = "backup.key";

/// Parses `--backup-url`. A relative directory would depend on the working directory of each member.
pub(super) fn check_url(text: &str) -> Result<(), CliError> {
    // Unlike the errors of clap, these errors do not repeat a URL that contains credentials.
    let url: BackupUrl = text.parse().map_err(|why| CliError::Usage(format!("--backup-url: {why}")))?;
    if matches!(url.location, BackupLocation::Directory(_)) && !text.contains("://") && Path::new(text).is_relative() {
        return Err(CliError::usage(
            "--backup-url: a directory needs an absolute path, such as /var/backups/metcd/cluster1",
        ));
    }
    Ok(())
}

/// Returns the section `[backup]` for a member of a new cluster. Copies the key of the cluster from `within` to `directory`.
pub(super) fn create(url: &str, within: &Path, directory: &Path) -> Result<String, CliError> {
    // An existing key can belong to earlier backups.
    if !within.join(KEY_FILE).exists() {
        write_new(&within.join(KEY_FILE), &secret_line(), PRIVATE)?;
    }
    copy_key(Path::new(KEY_FILE), within, directory)?;
    Ok(format!("\n[backup]\nurl = {}\nkey_file = \"{KEY_FILE}\"\n", toml::Value::from(url)))
}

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

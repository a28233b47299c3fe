//! Opens sled, handling leftover files and a lingering lock.

use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, io};

/// Time for which sled's background threads may still hold the lock of a closed database.
const LOCKED_FOR: Duration = Duration::from_secs(5);

/// Opens the database in `dir` with this configuration.
#[expect(clippy::disallowed_methods, reason = "bounded wait at startup, on a dedicated thread")]
pub(crate) fn open(config: ::sled::Config, dir: &Path) -> ::sled::Result<::sled::Db> {
    remove_unfinished_snapshots(dir)?;
    let config = config.path(dir);
    let deadline = Instant::now() + LOCKED_FOR;
    loop {
        match config.open() {
            Err(error) if error.to_string().contains("could not acquire lock") && Instant::now() < deadline => {
                std::thread::sleep(Duration::from_millis(5));
            }
            opened => return opened,
        }
    }
}

/// Like [`open`], but recovers only from the data if the page table snapshot is corrupted or ahead of the data. The newest writes can then
/// be missing, so the caller must verify or repair the content.
pub(crate) fn open_repairable(config: impl Fn() -> ::sled::Config, dir: &Path) -> ::sled::Result<::sled::Db> {
    match open(config(), dir) {
        Err(::sled::Error::Corruption { .. }) if remove_snapshots(dir, "")? > 0 => {
            tracing::warn!(
                path = %dir.display(),
                "the page table of sled does not match its data, and is rebuilt"
            );
            crate::disk::sync_dir(dir)?;
            open(config(), dir)
        }
        opened => opened,
    }
}

/// Describes a corruption at an optional position.
pub(crate) fn describe_corruption(at: Option<impl std::fmt::Display>) -> String {
    match at {
        Some(at) => format!("sled's file fails its checksum at {at}"),
        None => "sled's files are inconsistent".to_owned(),
    }
}

/// Suffix of a sled page table snapshot that is being written.
const UNFINISHED: &str = ".generating";

/// Removes incomplete page table snapshots left by a kill or a full disk during startup.
///
/// sled 0.34 writes a snapshot on every open. It later selects the file with the highest name, even an incomplete file, and then reports
/// corruption. Removal is safe, because the previous snapshot is kept until the rename and snapshots only shorten log replay.
fn remove_unfinished_snapshots(dir: &Path) -> io::Result<()> {
    if remove_snapshots(dir, UNFINISHED)? > 0 {
        tracing::info!(path = %dir.display(), "removed an incomplete file left by an interrupted start");
    }
    Ok(())
}

/// Removes the page table snapshots whose names end with `suffix`, and returns their number.
fn remove_snapshots(dir: &Path, suffix: &str) -> io::Result<usize> {
    let mut removed = 0;
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(0),
        entries => entries?,
    };
    for entry in entries {
        let path = entry?.path();
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        if name.starts_with("snap.") && name.ends_with(suffix) {
            fs::remove_file(&path)?;
            removed += 1;
        }
    }
    Ok(removed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_incomplete_snapshots_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        remove_unfinished_snapshots(&dir.path().join("missing")).unwrap();
        for name in ["snap.00000000000000AF", "snap.00000000000000B0.generating", "db", "conf"] {
            fs::write(dir.path().join(name), b"x").unwrap();
        }
        remove_unfinished_snapshots(dir.path()).unwrap();
        let mut left: Vec<_> = fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        left.sort();
        assert_eq!(left, ["conf", "db", "snap.00000000000000AF"]);
    }
}

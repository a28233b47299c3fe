//! Finds existing data that a changed `node.data_dir` would hide behind a new, empty cluster.

use std::path::{Path, PathBuf};

use super::{DataDirError, Identity, etcd, identity};
use crate::config::{Config, given_directory, own_directory};

/// Rejects a new cluster inside or directly above the data directory of another. Only a start calls this: a restore, a recovery and a
/// conversion prepare their own data, often inside the old directory.
pub fn reject_nested(config: &Config) -> Result<(), DataDirError> {
    let path = given_directory(&config.node.data_dir);
    if !creates_cluster(config) {
        return Ok(());
    }
    let mut candidates = ancestors(path);
    // etcd accepts other files, such as a copy of an earlier directory.
    if config.as_etcd.is_none() {
        candidates.extend(children(path));
    }
    let Some(found) = candidates.iter().find(|candidate| has_data(candidate)) else {
        return Ok(());
    };
    Err(DataDirError::Mismatch {
        path: found.display().to_string(),
        what: "an existing",
        theirs: "cluster".to_owned(),
        ours: format!("the data directory {}, where an empty cluster would start", path.display()),
        remedy: "set node.data_dir (--data-dir) to the existing directory, or to a separate one for a new cluster",
    })
}

/// Returns a warning about other data that may be the intended one. Several clusters can share a parent directory on purpose.
pub fn warning(config: &Config) -> Option<String> {
    let path = given_directory(&config.node.data_dir);
    let mut candidates = Vec::new();
    if !creates_cluster(config) {
        candidates = ancestors(path);
    } else if path.is_relative() {
        // The default names, and those of `metcd cert new`, are relative.
        candidates = children(Path::new("."));
        candidates.retain(|other| member_of(other) == config.node.id);
    }
    let found = candidates.iter().find(|candidate| has_data(candidate))?;
    Some(format!(
        "this member uses the data directory {}, and does not serve the existing data in {}: if keys are missing, check node.data_dir",
        path.display(),
        found.display()
    ))
}

fn creates_cluster(config: &Config) -> bool {
    let path = &config.node.data_dir;
    let is_used = [identity::IDENTITY_NAME, identity::BOOT_NAME]
        .iter()
        .any(|name| path.join(name).exists());
    !is_used && !config.cluster.joins() && etcd::files_of_etcd(path).is_none()
}

fn member_of(path: &Path) -> Option<u64> {
    let identity = Identity::read(&own_directory(path, false)).ok()??;
    identity.cluster_id.and(identity.node_id)
}

fn has_data(path: &Path) -> bool {
    member_of(path).is_some() || etcd::files_of_etcd(path).is_some_and(|files| files.join("snap/db").exists())
}

/// Returns the existing directories above a path, with links and `..` resolved.
fn ancestors(path: &Path) -> Vec<PathBuf> {
    let absolute = std::path::absolute(path).unwrap_or_default();
    let existing = absolute.ancestors().find_map(|above| above.canonicalize().ok()).unwrap_or_default();
    existing.ancestors().skip(usize::from(path.exists())).map(Path::to_owned).collect()
}

fn children(path: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(path).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).collect()
}

//! Creates the data directory of a new cluster from a snapshot or a data directory of etcd.
//!
//! The invariants of [`super::new_cluster`] apply, with two differences:
//! - The revisions and the history stay, so clients of etcd can continue.
//! - The fingerprint is derived from the content instead of the bytes. The databases of several etcd members therefore form one cluster if, and
//!   only if, their content is equal.

use std::path::Path;

use metcd_setup::config::Config;
use metcd_setup::datadir::origin;
use metcd_storage::snapshot::etcd::{EtcdFile, Import};

use super::new_cluster::{initial_members, new_cluster_id, new_directory, require_members, write_member};
use super::{RecoveryError, Restored};

/// Restores `source` into `config.node.data_dir` as one member of a new cluster. `source` is a snapshot of etcd 3.4 to 3.7, a
/// `member/snap/db`, or a data directory of a stopped etcd. It is not modified. All members must use the same content and `cluster.members`.
///
/// # Errors
/// See [`RecoveryError`]. If `source` is unusable, the data directory is not created.
pub fn restore_from_etcd(source: &Path, config: &Config) -> Result<Restored, RecoveryError> {
    require_members(config)?;
    // `/tmp` can be in memory or missing, so temporary files use the file system of the data directory.
    let scratch = config.node.data_dir.ancestors().find(|directory| directory.is_dir());
    let import = EtcdFile::open(source).and_then(|file| Import::read(file, scratch.unwrap_or(Path::new("."))));
    let import = import.map_err(|error| RecoveryError::EtcdFile {
        file: source.to_owned(),
        source: error,
    })?;
    let summary = import.summary.clone();
    let (state, keys) = import.into_cluster(new_cluster_id(&summary.digest, config, false), &initial_members(config))?;
    let data_dir = new_directory(config)?;
    if !summary.is_auth_enabled {
        origin::mark_restored_open(data_dir.path())?;
    }
    Ok(Restored {
        warnings: summary.warnings,
        ..write_member(&state, Some(keys), data_dir, config, false, None)?
    })
}

//! What the data directory contributes to the translation of etcd's flags.

use std::path::Path;

use metcd_server::recovery;
use metcd_setup::config::own_directory;
use metcd_setup::datadir::origin::Origin;
use metcd_setup::datadir::{DataDir, Identity, etcd};
use metcd_storage::snapshot::etcd as etcd_snapshot;

use super::flags::DEFAULT_PEER_URL;
use super::input::Input;

/// A data directory of metcd or etcd that belongs to a cluster. As in etcd, it takes precedence over the `--initial-` flags.
#[derive(Default)]
pub(super) struct Directory {
    /// Empty if the directory accepts any name.
    pub cluster_name: String,
    /// The last advertised peer URL.
    pub peer_url: Option<String>,
    /// The member ID, and the fingerprint of its cluster. `None` if the start can replace that cluster.
    pub member: Option<(u64, u64)>,
}

impl Directory {
    /// Changes nothing. The start reports unreadable files.
    pub(super) fn find(given: &Path, wal_dir: Option<&Path>, input: &Input) -> Option<Directory> {
        let path = &own_directory(given, true);
        let identity = Identity::read(path).ok().flatten().filter(|_| DataDir::is_bound(path));
        let of_metcd = identity.map(|identity| Directory {
            peer_url: metcd_setup::datadir::advertised::read(path).peer_url().map(str::to_owned),
            member: (identity.node_id)
                .zip((Origin::read(path).founding.map(|founding| founding.fingerprint)).or(identity.cluster_id))
                .filter(|_| !input.is_true("force-new-cluster") && !etcd::is_owned_by_etcd(path)),
            cluster_name: identity.cluster_name,
        });
        let has_log = |member: &_| recovery::has_log_of_etcd(Path::new(member), wal_dir);
        let Some(member) = etcd::files_of_etcd(path).filter(has_log) else {
            return of_metcd;
        };
        let mut directory = of_metcd.unwrap_or_default();
        if directory.peer_url.is_none() && input.text("initial-advertise-peer-urls").is_none() {
            directory.peer_url = Some(registered_url(&member, wal_dir).unwrap_or_else(|| DEFAULT_PEER_URL.to_owned()));
        }
        Some(directory)
    }
}

/// Returns `None` while etcd is running.
fn registered_url(member: &Path, wal_dir: Option<&Path>) -> Option<String> {
    let directory = etcd_snapshot::Directory::open(member, wal_dir).ok()?;
    let members = directory.members(directory.last.index);
    recovery::peer_url_of(members.iter().find(|member| member.id == directory.member_id)?)
}

//! etcd's `--force-new-cluster`. Unlike after `metcd recover`, the revisions, the history and the cluster ID for etcd's clients stay.

use std::path::PathBuf;

use metcd_core::state::command::MemberRecord;
use metcd_setup::config::{Config, InitialMember};
use metcd_setup::datadir::origin::{self, EtcdPast, Origin};
use metcd_setup::datadir::{DataDir, copies, etcd};
use metcd_storage::snapshot::etcd::KeyRecords;

use super::RecoveryError;
use super::new_cluster::{initial_members, new_directory, random_cluster_id, write_member};
use super::offline::latest_state;

/// Removes all other members, unless `check` rejects the member list. Returns the path of the previous content, or `None` if there is no
/// other member or no state.
///
/// # Errors
/// See [`RecoveryError`].
pub(crate) fn keep_only_member(
    config: &Config,
    mut data_dir: DataDir,
    check: impl FnOnce(&[MemberRecord]) -> Result<(), RecoveryError>,
) -> Result<Option<PathBuf>, RecoveryError> {
    let mut next = config.clone();
    next.node.data_dir = data_dir.begin_next()?;
    match write_next(config, &data_dir, next, check) {
        Ok(true) => {
            let kept = data_dir.finish_next()?;
            copies::mark_as_repair(&kept);
            Ok(Some(kept))
        }
        unchanged => {
            data_dir.give_up_next();
            unchanged?;
            if !DataDir::is_bound(data_dir.path()) {
                data_dir.unseal()?;
            }
            Ok(None)
        }
    }
}

fn write_next(
    config: &Config,
    data_dir: &DataDir,
    mut next: Config,
    check: impl FnOnce(&[MemberRecord]) -> Result<(), RecoveryError>,
) -> Result<bool, RecoveryError> {
    let (path, id) = (data_dir.path(), data_dir.node_id().unwrap_or_default());
    next.node.id = Some(id);
    let new_dir = new_directory(&next)?;
    let mut state = latest_state(config, data_dir, &new_dir.path().join("scratch"))?;
    let (members, old) = (state.reader().members(), Origin::read(path));
    if state.applied().index == 0 {
        if !etcd::is_converting(path) {
            return Err(RecoveryError::Refused(
                "--force-new-cluster: this member has not received the data of its cluster: set the flag on another member".into(),
            ));
        }
        // The files of etcd are the only data, so they are converted again.
        data_dir.discard()?;
        return Ok(false);
    }
    if old.recovered_from.is_some() && members.iter().map(|member| member.id).eq([id]) {
        return Ok(false);
    }
    check(&members)?;
    let own = members.into_iter().find(|member| member.id == id);
    let peer_url = own.map_or_else(|| config.advertise.peer_url.clone(), |own| own.peer_url);
    let past = old.founding.and_then(|founding| founding.etcd).unwrap_or(EtcdPast {
        cluster_id: state.reader().cluster_id(),
        ..EtcdPast::default()
    });
    next.cluster.members = vec![InitialMember { id, peer_url }];
    state.keep_only(random_cluster_id(), &initial_members(&next))?;
    Origin::after_recovery(path).write(new_dir.path())?;
    if origin::is_restored_open(path) {
        origin::mark_restored_open(new_dir.path())?;
    }
    write_member(&state, None::<KeyRecords>, new_dir, &next, false, Some(past))?;
    Ok(true)
}

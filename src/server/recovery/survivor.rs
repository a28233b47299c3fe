//! Disaster recovery: writes the first state of a new cluster from the data of a surviving member.

use metcd_setup::config::Config;
use metcd_setup::datadir::origin::Origin;
use metcd_setup::datadir::{DataDir, origin};

use super::RecoveryError;
use super::new_cluster::{Restored, begin, new_directory, random_cluster_id, wrong_hash};
use super::offline::latest_state;

/// Makes the member in `config.node.data_dir` the only member of a new cluster after permanent quorum loss. Writes that did not reach this
/// member are lost. The old content is kept in a subdirectory. `peer_url` defaults to the previous peer URL.
///
/// # Errors
/// See [`RecoveryError`].
pub fn force_new_cluster(config: &Config, peer_url: Option<&str>) -> Result<Restored, RecoveryError> {
    let data_dir = DataDir::open_offline(&config.node.data_dir)?;
    let mut begun = config.clone();
    begun.node.data_dir = data_dir.begin_next()?;
    let restored = recover_into(config, &data_dir, begun, peer_url).inspect_err(|_| data_dir.give_up_next())?;
    Ok(Restored {
        kept: Some(data_dir.finish_next()?),
        ..restored
    })
}

/// Creates the cluster that `begun` describes from the content of `data_dir`.
pub(super) fn recover_into(
    config: &Config,
    data_dir: &DataDir,
    mut begun: Config,
    peer_url: Option<&str>,
) -> Result<Restored, RecoveryError> {
    let new_dir = new_directory(&begun)?;
    // Use the target file system for the temporary copy.
    let state = latest_state(config, data_dir, &new_dir.path().join("scratch"))?;
    Origin::after_recovery(data_dir.path()).write(new_dir.path())?;
    if origin::is_restored_open(data_dir.path()) {
        origin::mark_restored_open(new_dir.path())?;
    }
    let members = state.reader().members();
    for founder in &mut begun.cluster.members {
        let known = members
            .iter()
            .find(|member| member.id == founder.id)
            .map(|member| member.peer_url.as_str());
        if let Some(peer_url) = peer_url.or(known) {
            peer_url.clone_into(&mut founder.peer_url);
        }
    }
    // This member can have the only copy, so a defect does not prevent the recovery.
    let problem = wrong_hash(&state, state.reader().recompute_hash(state.reader().revision()));
    Ok(Restored {
        warnings: Vec::from_iter(problem.map(|problem| format!("{problem}: prefer another member or a backup"))),
        ..begin(state, None, new_dir, random_cluster_id(), &begun)?
    })
}

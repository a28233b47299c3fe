//! etcd's `--force-new-cluster` on a directory of metcd. The flag can stay set, so it has no effect on a member that is already alone, and it
//! does not split a cluster that has a quorum.

use futures_util::future::join_all;
use metcd_core::state::command::MemberRecord;
use metcd_setup::config::Config;
use metcd_setup::datadir::DataDir;
use tokio::runtime::Handle;

use super::first_start::join::probing_transport;
use super::{ServerError, peer_tls, probe};
use crate::recovery::{self, RecoveryError};

/// Makes a bound directory the only member of a new cluster, which its first start then creates.
pub(crate) async fn force_new_cluster(config: &Config, store: super::StoreSetting) -> Result<(), ServerError> {
    if !config.forces_new_cluster() || !DataDir::is_bound(&config.node.data_dir) {
        return Ok(());
    }
    let data_dir = DataDir::open_offline(&config.node.data_dir)?;
    let (own_id, cluster_id) = (data_dir.node_id(), data_dir.identity().cluster_id.unwrap_or_default());
    let transport = probing_transport(config, &data_dir, cluster_id, peer_tls::security(config)?)?;
    let (config, runtime) = (store.before_change(config), Handle::current());
    let check = move |members: &[MemberRecord]| {
        let peers = members.iter().filter(|member| Some(member.id) != own_id);
        // A peer that has just started has a leader before it reports that it serves.
        let probes = peers.map(|member| probe::can_have_leader(&transport, &member.peer_url));
        match runtime.block_on(join_all(probes)).contains(&true) {
            true => Err(RecoveryError::Refused(
                "--force-new-cluster would split a cluster that has a quorum: remove the flag, or stop the other members first".into(),
            )),
            false => Ok(()),
        }
    };
    let forced = tokio::task::spawn_blocking(move || recovery::keep_only_member(&config, data_dir, check)).await;
    match forced.map_err(|error| ServerError::Failed(format!("--force-new-cluster failed: {error}")))?? {
        Some(kept) => tracing::warn!(
            kept = %kept.display(),
            "--force-new-cluster has removed all other members; writes that did not reach this member are lost. Remove the flag before you \
             add members"
        ),
        None => tracing::info!("--force-new-cluster finds no other member in the data of metcd"),
    }
    Ok(())
}

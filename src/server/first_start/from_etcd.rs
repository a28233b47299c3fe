//! The steps of the first start on a data directory of etcd. `decision/etcd.rs` selects them.

use std::sync::Arc;

use super::{FirstStart, Settled};
use crate::config::Config;
use crate::datadir::DataDir;
use crate::datadir::advertised::AdvertisedInfo;
use crate::datadir::etcd::Marker;
use crate::datadir::origin::{Founding, Origin};
use crate::recovery;
use crate::server::ServerError;
use crate::server::probe::EtcdLog;
use crate::snapshot::etcd::Directory;

/// The files of a stopped etcd.
pub struct EtcdData {
    directory: Arc<Directory>,
    pub(super) log: EtcdLog,
    /// The URLs of its peers.
    pub(super) peer_urls: Vec<String>,
}

/// Runs a long step without delaying a shutdown.
async fn blocking<T: Send + 'static>(step: impl FnOnce() -> Result<T, recovery::RecoveryError> + Send + 'static) -> Result<T, ServerError> {
    let result = tokio::task::spawn_blocking(step).await;
    Ok(result.map_err(|error| ServerError::Failed(format!("the conversion failed: {error}")))??)
}

impl EtcdData {
    /// Checks that this member can take over the files, and leaves etcd as their owner.
    pub(super) async fn new(config: &Config, data_dir: &DataDir, directory: Directory) -> Result<EtcdData, ServerError> {
        data_dir.unseal()?;
        let (path, id, last) = (data_dir.path().to_owned(), directory.member_id, directory.last);
        if let Some(problem) = recovery::conversion_obstacle(config, &directory) {
            return Err(match config.node.witness {
                true => ServerError::Config(problem),
                false => ServerError::Refused(problem),
            });
        }
        let (members, directory) = (directory.members(last.index), Arc::new(directory));
        let voters = match config.forces_new_cluster() {
            true => vec![id],
            false => members.iter().filter(|member| !member.is_learner).map(|member| member.id).collect(),
        };
        let files = directory.clone();
        let log = EtcdLog {
            cluster_id: directory.cluster_id,
            member_id: id,
            last: (last.term, last.index),
            committed: (directory.term_at(directory.commit).unwrap_or(0), directory.commit),
            digest: blocking(move || recovery::digest_of_restored(&files, &path)).await?,
            voters,
            corrupted: directory.corrupted_members(),
            is_converting: false,
        };
        tracing::info!(
            member = format!("{id:x}"),
            term = last.term,
            index = last.index,
            "found the data of etcd; comparing its log with the peers"
        );
        let peers = members.iter().filter(|member| member.id != id);
        let peer_urls = peers.filter_map(recovery::peer_url_of).collect();
        Ok(EtcdData { directory, log, peer_urls })
    }
}

impl FirstStart<'_> {
    /// Creates the cluster from the log of this member.
    pub(super) async fn convert(&mut self, founding: Founding) -> Result<Settled, ServerError> {
        let Some(etcd) = &mut self.etcd else {
            return Err(ServerError::Failed("the data directory has no data of etcd".into()));
        };
        etcd.log.is_converting = true;
        let (directory, id, cluster_id) = (etcd.directory.clone(), etcd.log.member_id, recovery::random_cluster_id());
        *self.listener.report.lock() = self.own().report(false);
        self.clients.set_waiting(None);
        tracing::info!("this member has the newest log of a majority; converting the data of etcd");
        let (config, snapshot_dir) = (self.config.clone(), self.data_dir.snapshot_dir());
        let convert = move || recovery::convert(&config, &directory, &snapshot_dir, (cluster_id, founding.level));
        let (revision, warnings) = blocking(convert).await?;
        warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
        tracing::info!(revision, cluster = format!("{cluster_id:016x}"), "converted the data of etcd");
        let peer_urls = Vec::new();
        self.continue_etcd(Settled { id, cluster_id, peer_urls }, founding)
    }

    /// Binds the directory to a cluster that continues a cluster of etcd.
    pub(super) fn continue_etcd(&mut self, settled: Settled, founding: Founding) -> Result<Settled, ServerError> {
        // As in etcd, the flags replace the name and the client URL in the member list.
        let published = AdvertisedInfo {
            name: String::new(),
            client_url: String::new(),
            peer_url: Some(self.config.advertise.peer_url.clone()),
        };
        published.write(self.data_dir.path())?;
        let origin = Origin {
            recovered_from: self.own().forces(),
            join: Some(self.config.cluster.join.clone()),
            founding: Some(founding),
        };
        origin.write(self.data_dir.path())?;
        if self.etcd.is_some() {
            self.data_dir.seal_for_conversion(&Marker::of(self.config))?;
        }
        self.data_dir.bind(settled.cluster_id, settled.id)?;
        Ok(settled)
    }
}

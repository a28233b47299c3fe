//! The steps of the first start on a data directory of etcd. `decision/etcd.rs` selects them.

use std::path::PathBuf;
use std::sync::Arc;

use metcd_core::replica::AdvertisedInfo;
use metcd_setup::config::Config;
use metcd_setup::datadir::DataDir;
use metcd_setup::datadir::etcd::Marker;
use metcd_setup::datadir::origin::{Founding, Origin};
use metcd_storage::disk::parent_of;
use metcd_storage::snapshot::etcd::{Comparison, Digests, Directory};
use tokio::sync::oneshot;

use super::decision::Survey;
use super::{FirstStart, Settled};
use crate::recovery;
use crate::startup::ServerError;
use crate::startup::probe::{EtcdLog, Response};

/// The files of a stopped etcd.
pub(crate) struct EtcdData {
    directory: Arc<Directory>,
    pub(super) log: EtcdLog,
    /// The URLs of its peers.
    pub(super) peer_urls: Vec<String>,
    /// Delivers [`EtcdLog::content`].
    reading: Option<oneshot::Receiver<Option<Digests>>>,
}

/// Runs a long step without delaying a shutdown.
async fn blocking<T: Send + 'static>(step: impl FnOnce() -> Result<T, recovery::RecoveryError> + Send + 'static) -> Result<T, ServerError> {
    let result = tokio::task::spawn_blocking(step).await;
    Ok(result.map_err(|error| ServerError::Failed(format!("the conversion failed: {error}")))??)
}

/// Reads the database while the member responds to its peers. Empty peers would otherwise create a cluster in the meantime.
fn read_content(directory: Arc<Directory>, scratch: PathBuf) -> oneshot::Receiver<Option<Digests>> {
    let (sender, receiver) = oneshot::channel();
    tokio::task::spawn_blocking(move || {
        let digests = Digests::of(&directory, &scratch);
        // The member can still receive the data of a peer. Its own conversion would fail with this error.
        if let Err(error) = &digests {
            tracing::warn!(%error, "cannot compare the data of etcd with the peers");
        }
        let _ = sender.send(digests.ok());
    });
    receiver
}

impl EtcdData {
    /// Whether the conversion would create an empty cluster.
    pub(super) async fn is_unwritten(&self, data_dir: &DataDir) -> Result<bool, ServerError> {
        let (files, path) = (self.directory.clone(), data_dir.path().to_owned());
        blocking(move || Ok(recovery::is_unwritten(&files, &path))).await
    }

    /// Checks that this member can take over the files, and leaves etcd as their owner.
    pub(super) async fn new(config: &Config, data_dir: &mut DataDir, directory: Directory) -> Result<EtcdData, ServerError> {
        data_dir.unseal()?;
        let path = data_dir.path().to_owned();
        let id = directory.member_id;
        let last = directory.last;
        if let Some(problem) = recovery::conversion_obstacle(config, &directory) {
            return Err(match config.node.witness {
                true => ServerError::Config(problem),
                false => ServerError::Refused(problem),
            });
        }
        let members = directory.members(last.index);
        let directory = Arc::new(directory);
        let voters = match config.forces_new_cluster() {
            true => vec![id],
            false => members.iter().filter(|member| !member.is_learner).map(|member| member.id).collect(),
        };
        let mut reading = None;
        if voters.len() > 1 && voters.contains(&id) {
            // The data directory moves if this member joins a peer before the end of the read.
            reading = Some(read_content(directory.clone(), parent_of(&path).to_owned()));
        }
        let files = directory.clone();
        let log = EtcdLog {
            cluster_id: directory.cluster_id,
            member_id: id,
            last: (last.term, last.index),
            committed: (directory.term_at(directory.commit).unwrap_or(0), directory.commit),
            digest: blocking(move || recovery::digest_of_restored(&files, &path)).await?,
            voters,
            corrupted: directory.corrupted_members(),
            is_reading: reading.is_some(),
            content: None,
            unconfirmed_url: recovery::other_registered_url(config, &directory),
            abstains: false,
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
        Ok(EtcdData {
            directory,
            log,
            peer_urls,
            reading,
        })
    }
}

impl FirstStart<'_> {
    /// Returns the URL at which the original responds, if this member is a copy that has kept its peer URL.
    pub(super) fn url_of_original(&self) -> Option<String> {
        let etcd = self.etcd.as_ref()?;
        if etcd.peer_urls.is_empty() || self.config.forces_new_cluster() {
            return None;
        }
        Some(self.config.advertise.peer_url.clone())
    }

    /// Detects such a copy by the response at that URL. The result lasts, because the original also stops for its conversion.
    pub(super) fn note_original(&mut self, response: &Response) {
        let Some(etcd) = &mut self.etcd else { return };
        let is_taken = match response {
            Response::Etcd(_) | Response::Member(_) => true,
            Response::Starting(report) => report.incarnation != self.data_dir.identity().incarnation,
            // Behind NAT, a member can be unable to reach its own URL.
            Response::Pending | Response::Silent | Response::Foreign(_) => false,
        };
        if is_taken && etcd.log.unconfirmed_url.is_none() {
            etcd.log.unconfirmed_url = Some(self.config.advertise.peer_url.clone());
        }
    }

    /// Adds the facts that have become known since the start.
    pub(super) fn update_log(&mut self, survey: &Survey) {
        let is_confirmed = self.own().is_address_confirmed(survey);
        let Some(etcd) = &mut self.etcd else { return };
        if is_confirmed {
            etcd.log.unconfirmed_url = None;
        }
        if let Some(reading) = &mut etcd.reading
            && let Ok(content) = reading.try_recv()
        {
            etcd.log.content = content;
            etcd.log.is_reading = false;
        }
    }

    /// Creates the cluster from the log of this member.
    pub(super) async fn convert(&mut self, founding: Founding, survey: &Survey) -> Result<Settled, ServerError> {
        let Some(etcd) = &mut self.etcd else {
            return Err(ServerError::Failed("the data directory has no data of etcd".into()));
        };
        for peer in survey.peers.values() {
            if let Response::Starting(report) = &peer.response
                && let Some(other) = &report.etcd
                && other.cluster_id == etcd.log.cluster_id
                && other.compare(&etcd.log) == Comparison::Different
            {
                tracing::warn!(
                    "member {:x} of etcd has other content than a majority of the voters; its data is replaced",
                    other.member_id
                );
            }
        }
        etcd.log.abstains = false;
        etcd.log.is_converting = true;
        let directory = etcd.directory.clone();
        let id = etcd.log.member_id;
        let cluster_id = recovery::random_cluster_id();
        *self.listener.report.lock() = self.own().report(false);
        self.clients.set_waiting(None);
        tracing::info!("this member has the newest log of a majority; converting the data of etcd");
        let config = self.config.clone();
        let snapshot_dir = self.data_dir.snapshot_dir();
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
        metcd_setup::datadir::advertised::write(self.data_dir.path(), &published)?;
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

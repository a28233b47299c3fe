//! Checks that this member belongs to the cluster that its configuration describes.
//!
//! The data directory determines the cluster, and `cluster.members` and `cluster.join` may be outdated. The member therefore probes the
//! configured addresses, and `rules.rs` separates harmless differences from a split into two clusters.
//!
//! *Invariants*
//! - An incoming request causes only a warning, until a probe confirms it.
//! - An unrelated cluster at a reused address only causes a warning, unless its requests reach a majority of the voters.
//! - Once a member of a cluster of several members has served, only such a claim blocks it (`claims.rs`).
//! - A blocked member runs Raft and accepts backups and membership changes, which can resolve the conflict.

pub(crate) mod claims;
pub(crate) mod rules;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use metcd_client::{Client, MemberDetail};
use metcd_core::replica::{self, Fatal};
use metcd_core::state::StateReader;
use metcd_setup::config::Config;
use metcd_setup::datadir::origin::{CLAIM_NAME, Claim, Origin};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use super::contacts::Contacts;
use super::first_start::join;
use super::{election_timeout, probe};
use crate::raft_loop::{CheckState, Event, NodeShared};
use crate::transport::Transport;
use claims::Listing;
use rules::{Action, Local, Observations};

/// Probe interval until the member serves, and during a contact with another cluster.
const STARTING_INTERVAL: Duration = Duration::from_millis(500);
const SERVING_INTERVAL: Duration = Duration::from_secs(3);
const CONTACT_DELAY: Duration = Duration::from_millis(20);
/// Time limit for applying the committed log, which can contain membership changes, before the first check.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(10);
/// Election timeouts after which a new cluster is expected to have a leader.
const FIRST_ELECTION_TIMEOUTS: u32 = 4;

/// The signals between the check and the rest of the server.
#[derive(Default)]
pub(crate) struct Signals {
    /// Filled by the peer listener.
    pub contacts: Contacts,
    /// This member has created a cluster that [is unused](is_unused_cluster), and another cluster lists it. Or its conversion has got
    /// no majority.
    pub start_again: Notify,
}

/// Whether this member created an empty cluster alone, and no client has changed it.
pub(crate) fn is_unused_cluster(config: &Config, reader: &StateReader) -> bool {
    is_unwritten(config, reader) && reader.members().len() == 1 && reader.removed().is_empty()
}

/// Whether the state has no write of a client. The administrator from the configuration does not count.
fn is_unwritten(config: &Config, reader: &StateReader) -> bool {
    if reader.revision() != 1 {
        return false;
    }
    let configured = usize::from(config.auth.root_token_file.is_some());
    let has_accounts = reader.users().len() > configured || reader.tokens(None).len() > configured;
    let has_roles = reader.roles().iter().any(|role| role.revision != 0);
    reader.lease_count() == 0 && !has_accounts && !has_roles
}

/// The periodic check.
pub(crate) struct Checker {
    config: Arc<Config>,
    origin: Origin,
    listing: Option<Listing>,
    /// The claim in the data directory.
    stored: Option<Claim>,
    signals: Arc<Signals>,
    cluster_id: u64,
    shared: Arc<NodeShared>,
    transport: Transport,
    client: Option<Client>,
    seen: Observations,
    /// Join URLs that rejected the credentials. Further probes would only fill their audit log.
    denied_urls: BTreeSet<String>,
    has_served: bool,
    /// The rejection that was last logged as the reason for a missing leader.
    rejection: Option<String>,
    /// False during the check at startup, when this process cannot respond to its own probes.
    has_api: bool,
    started: Instant,
}

impl Checker {
    /// Publishes the first report.
    pub(crate) fn new(
        config: Arc<Config>,
        cluster_id: u64,
        shared: Arc<NodeShared>,
        transport: Transport,
        signals: Arc<Signals>,
    ) -> Checker {
        let stored = Claim::read(&config.node.data_dir);
        let listing = stored.clone().and_then(Listing::stored);
        if stored.is_some() && listing.is_none() {
            tracing::warn!("discarding {CLAIM_NAME} of an earlier release, which can be wrong; the conflict is checked again");
        }
        let checker = Checker {
            listing,
            stored,
            signals,
            origin: Origin::read(&config.node.data_dir),
            // The credentials may have been deleted after the member joined.
            client: (!config.cluster.join.is_empty()).then(|| join::client(&config).ok()).flatten(),
            config,
            cluster_id,
            shared,
            transport,
            seen: Observations::default(),
            denied_urls: BTreeSet::new(),
            has_served: false,
            rejection: None,
            has_api: false,
            started: Instant::now(),
        };
        checker.publish(CheckState::Starting, None);
        checker
    }

    /// If the configuration is suspect, completes the first check before any request can be served.
    pub(crate) async fn start(mut self, committed_index: u64) {
        if self.local().is_suspect() {
            // After a timeout, a later check corrects the result.
            let _ = timeout(REPLAY_TIMEOUT, self.shared.reader.wait_applied(committed_index)).await;
            self.check().await;
        }
        super::spawn_while_running(&self.shared.clone(), self.run());
    }

    async fn run(mut self) {
        self.has_api = true;
        loop {
            self.check().await;
            self.log_rejection();
            let is_calm = self.has_served && self.listing.is_none() && self.seen.contacts.is_empty();
            let interval = if is_calm { SERVING_INTERVAL } else { STARTING_INTERVAL };
            if timeout(interval, self.signals.contacts.arrived.notified()).await.is_ok() {
                // Limits the probes that requests can cause.
                sleep(CONTACT_DELAY).await;
            }
        }
    }

    fn log_rejection(&mut self) {
        if self.shared.leader().is_some() {
            self.rejection = None;
        } else if let Some(rejection) = self.shared.unreached.rejections.lasting()
            && self.rejection.as_ref() != Some(&rejection)
        {
            tracing::warn!("no leader is known, and {rejection}");
            self.rejection = Some(rejection);
        }
    }

    fn local(&self) -> Local<'_> {
        let has_state = self.shared.has_state().is_ok();
        Local {
            config: &self.config,
            origin: &self.origin,
            listing: self.listing.as_ref(),
            id: self.shared.id,
            cluster_id: self.cluster_id,
            members: self.shared.reader.members(),
            voters: self.shared.reader.applied().conf_state.voters,
            removed: self.shared.reader.removed(),
            is_led: has_state && self.shared.is_led(),
            is_unwritten: has_state && !self.config.node.witness && is_unwritten(&self.config, &self.shared.reader),
            has_served: self.has_served,
            is_stuck: self.is_unused() && self.started.elapsed() > FIRST_ELECTION_TIMEOUTS * election_timeout(&self.config),
        }
    }

    /// Index 1 is the snapshot that each initial member writes for itself.
    fn is_unused(&self) -> bool {
        self.shared.applied_index() == 1 && self.shared.view().last_index <= 1
    }

    async fn check(&mut self) {
        // The operator has deleted the file.
        if self.stored.is_some() && Claim::read(&self.config.node.data_dir).is_none() {
            self.stored = None;
            self.listing = None;
            self.seen.peers.clear();
        }
        self.probe_peers().await;
        self.learn_founding().await;
        self.follow_claim().await;
        self.probe_own_departure().await;
        self.probe_endpoints().await;
        let (action, conflict) = self.local().conflict(&self.seen).unzip();
        let is_blocked = matches!(action, Some(Action::Block | Action::Exit));
        if !self.has_served && !is_blocked && self.shared.leader().is_some() {
            tracing::debug!("cluster check passed");
            self.has_served = true;
        }
        let state = match (is_blocked, self.has_served) {
            (true, _) => CheckState::Blocked,
            (false, true) => CheckState::Serving,
            (false, false) => CheckState::Starting,
        };
        if conflict != self.shared.cluster_check.conflict() {
            self.announce(action.zip(conflict.as_deref()));
        }
        self.publish(state, conflict);
        self.record_join().await;
        if self.local().starts_again() {
            self.signals.start_again.notify_one();
        }
    }

    /// A joining member learns from its peers how the cluster was created.
    async fn learn_founding(&mut self) {
        let own = self.seen.peers.values().filter(|remote| remote.cluster_id == self.cluster_id);
        if let (None, Some(founding)) = (self.origin.founding, own.filter_map(|remote| remote.report.founding).next()) {
            self.origin.founding = Some(founding);
            self.write_origin().await;
        }
    }

    async fn follow_claim(&mut self) {
        let listing = self.local().next_listing(&self.seen);
        if listing != self.listing {
            self.listing = listing;
            if self.listing.is_some() {
                // Requests must not wait for the disk or for further probes.
                self.publish(CheckState::Blocked, self.local().claim_remedy(&self.seen));
                self.announce(self.shared.cluster_check.conflict().as_deref().map(|text| (Action::Block, text)));
            } else {
                // The responses that caused the claim are outdated.
                self.seen.peers.retain(|_, remote| remote.cluster_id == self.cluster_id);
            }
        }
        let durable = match &self.listing {
            Some(listing) if listing.is_durable => Some(listing.claim.clone()),
            Some(_) | None => None,
        };
        if durable == self.stored {
            return;
        }
        let data_dir = self.config.node.data_dir.clone();
        let store = move || match durable {
            Some(claim) => claim.write(&data_dir).map(|()| Some(claim)),
            None => Claim::remove(&data_dir).map(|()| None),
        };
        match tokio::task::spawn_blocking(store).await {
            Ok(Ok(stored)) => self.stored = stored,
            Ok(Err(error)) => tracing::warn!(%error, "cannot record the conflict"),
            // The process is exiting.
            Err(_) => {}
        }
    }

    fn publish(&self, state: CheckState, conflict: Option<String>) {
        let report = self.local().report(&self.seen, state, self.is_unused());
        self.shared.cluster_check.publish(report, conflict);
    }

    fn announce(&self, conflict: Option<(Action, &str)>) {
        let data_dir = self.config.node.data_dir.display();
        let peers = self.seen.remotes().filter(|(_, remote)| remote.cluster_id != self.cluster_id);
        let foreign = (peers.map(|(url, _)| url)).chain(self.seen.foreign_endpoints.keys().map(String::as_str));
        let urls = Vec::from_iter(BTreeSet::from_iter(foreign)).join(",");
        // After this line, an entry script deletes the data directory. One reused address does not justify that.
        let is_proven = match conflict {
            Some((Action::Warn, _)) => self.local().is_displaced(&self.seen),
            Some((Action::Block | Action::Exit, _)) => self.seen.remotes().any(|(_, remote)| remote.cluster_id != self.cluster_id),
            None => false,
        };
        if is_proven {
            super::etcd_lines::other_cluster(&self.config, &urls);
        }
        match conflict {
            None => tracing::info!("the cluster conflict is no longer detected"),
            Some((Action::Warn, text)) => tracing::warn!(%data_dir, urls, "{text}"),
            Some((Action::Block, text)) => tracing::error!(%data_dir, urls, "rejecting requests: {text}"),
            Some((Action::Exit, text)) => self
                .shared
                .fail(Fatal::new(format!("cannot join {urls} with data directory {data_dir}: {text}"))),
        }
    }

    async fn probe_peers(&mut self) {
        let targets = self.local().peer_urls();
        let mut contacts = self.signals.contacts.all();
        // A probe of a probing member would keep both busy permanently.
        contacts.retain(|contact| contact.addressed != 0);
        let urls = self.local().urls_to_probe(&contacts, &self.seen);
        let results = join_all(urls.iter().map(|url| probe::peer(&self.transport, self.cluster_id, url))).await;
        let latest = urls.into_iter().zip(results).filter_map(|(url, remote)| Some((url, remote?)));
        // A restart of the other cluster, or a partition, must not unblock a member with a wrong directory.
        let is_blocked = self.shared.cluster_check.report().state == CheckState::Blocked;
        self.seen
            .peers
            .retain(|_, remote| is_blocked && remote.cluster_id != self.cluster_id);
        self.seen.record(targets, contacts, latest.collect());
    }

    /// Finds out whether this member was removed while it was down. If its peers were also replaced, their successors reject its messages as
    /// misaddressed, and send no removal notice. Only the leader can confirm a departure, and it can be unknown to this member.
    async fn probe_own_departure(&self) {
        let id = self.shared.id;
        let is_successor = |remote: &probe::Remote| remote.cluster_id == self.cluster_id && remote.removed.contains(&id);
        let Some(remote) = self.seen.peers.values().find(|remote| is_successor(remote)) else {
            return;
        };
        if self.shared.is_led() {
            return;
        }
        let members = remote.members.iter();
        let tables = join_all(members.map(|member| probe::peer(&self.transport, self.cluster_id, &member.peer_url))).await;
        if tables
            .iter()
            .flatten()
            .any(|table| is_successor(table) && table.departed.contains(&id))
        {
            tracing::info!("newer members report that this member was removed");
            self.shared.send(Event::Replica(replica::Event::RemovalNotice));
        }
    }

    async fn probe_endpoints(&mut self) {
        let Some(client) = &self.client else { return };
        let has_conflict = !self.seen.foreign_endpoints.is_empty();
        if self.has_served && !has_conflict && self.origin.join.as_ref() == Some(&self.config.cluster.join) {
            return;
        }
        let urls = self.config.cluster.join.iter().filter(|url| !self.denied_urls.contains(*url));
        let urls: Vec<String> = urls.cloned().collect();
        let results = join_all(urls.iter().map(|url| probe::endpoint(client, url))).await;
        self.seen.foreign_endpoints.clear();
        self.seen.has_own_endpoint = false;
        for (url, result) in urls.into_iter().zip(results) {
            match result {
                Ok(Some((cluster_id, members))) if cluster_id == self.cluster_id && !self.is_twin(&members) => {
                    self.seen.has_own_endpoint = true
                }
                Ok(Some((cluster_id, _))) => {
                    self.seen.foreign_endpoints.insert(url, cluster_id);
                }
                Err(error) if error.problem().is_some_and(|problem| matches!(problem.status, 401 | 403)) => {
                    self.denied_urls.insert(url);
                }
                Ok(None) | Err(_) => {}
            }
        }
    }

    /// Single members with the default peer URL have the same cluster ID on every host. Returns whether this member list comes from such a
    /// cluster instead of this process.
    fn is_twin(&self, members: &[MemberDetail]) -> bool {
        let local = self.local();
        let is_own = |member: &MemberDetail| {
            member.client_url == self.config.advertise.client_url || local.members.iter().any(|own| own.client_url == member.client_url)
        };
        local.is_standalone() && self.shared.serving().is_ok() && !(self.has_api && members.iter().any(is_own))
    }

    /// Records confirmed join URLs, so that their later reuse by another cluster does not stop this member.
    async fn record_join(&mut self) {
        let urls = &self.config.cluster.join;
        let has_peers = self.shared.reader.members().len() > 1;
        if self.origin.join.as_ref() == Some(urls) || !has_peers || !self.local().is_join_confirmed(&self.seen) {
            return;
        }
        self.origin.join = Some(urls.clone());
        self.write_origin().await;
    }

    async fn write_origin(&self) {
        let (origin, data_dir) = (self.origin.clone(), self.config.node.data_dir.clone());
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || origin.write(&data_dir)).await {
            tracing::warn!(%error, "cannot record the origin of this member in the data directory");
        }
    }
}

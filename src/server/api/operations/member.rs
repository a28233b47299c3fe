//! Member list, membership changes and leadership. The leader executes a change, and this member responds after applying it.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use metcd_core::consensus::{Impairment, PeerProgress};
use metcd_core::replica::{LeaderReply, LeaderRequest, NewMember};
use metcd_core::state::command::{Body, MemberRecord, MemberRole, MemberUpdate};
use metcd_core::state::{LogPosition, level};
use metcd_setup::config::PlainHttp;
use tokio::time::Instant;
use url::Url;

use super::context::{Caller, Context};
use super::error::{FailedRequest, RequestError};
use super::node::{Alarms, Node};
use super::request::Request;
use super::{Api, TimeoutCause, Unavailable};

/// Time for which a request for the versions or the alarms waits for a peer.
const PEER_WITHIN: Duration = Duration::from_secs(1);

/// The member list according to this member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Members {
    pub cluster_id: u64,
    /// The leader, if known.
    pub leader: Option<u64>,
    /// Sorted by ID.
    pub members: Vec<(Member, Health)>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Member {
    pub id: u64,
    /// The name. Empty until the member publishes it.
    pub name: String,
    pub peer_url: String,
    /// The URL for clients. Empty until the member publishes it.
    pub client_url: String,
    /// True for a voter, false for a learner.
    pub votes: bool,
    /// The member is a voter, or will be promoted when it has caught up.
    pub wanted_as_voter: bool,
    /// The member stores no keys.
    pub witness: bool,
    /// The member to remove when this member has caught up.
    pub replaces: Option<u64>,
}

/// The leader's view of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Health {
    /// Whether the member responded recently. `None` if the leader was not contacted.
    pub healthy: Option<bool>,
    /// The highest index replicated to the member.
    pub match_index: Option<u64>,
    /// The slow or stalled resource of the member.
    pub impairment: Option<Impairment>,
}

/// The result of a membership change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Changed {
    pub id: u64,
    /// The state of the change.
    pub progress: Progress,
    /// `None` if the local state does not contain the member yet.
    pub member: Option<Member>,
}

/// The state of a membership change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Progress {
    /// The change is applied.
    Done,
    /// The change was already in effect.
    Before,
    /// The leader completes the change automatically.
    Underway,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Leader {
    pub id: u64,
    /// The leader's term.
    pub term: u64,
    /// The URL for clients, if known.
    pub client_url: Option<String>,
}

impl Api {
    /// Lists the members. A linearizable read also gets their health from the leader.
    pub(crate) async fn members(&self, context: &Context<'_>) -> Result<Members, FailedRequest> {
        let reader = self.0.access.read(context, Request::Members).await?;
        let node = self.0.access.authorized_node(&context.caller, Request::Members)?;
        // A serializable read must work without a leader.
        let asked = !context.consistency.serializable;
        let peers = if asked {
            self.progress(context).await?
        } else {
            node.status().peers
        };
        let leader = node.status().leader;
        let applied = reader.applied();
        let members = reader.members().into_iter().map(|record| {
            let progress = peers.iter().find(|peer| peer.id == record.id);
            let health = Health {
                healthy: is_healthy(record.id, leader, node.id(), progress, asked),
                match_index: progress.map(|progress| progress.match_index),
                impairment: progress.and_then(|progress| progress.impairment),
            };
            (self.describe(record, &applied), health)
        });
        Ok(Members {
            cluster_id: reader.cluster_id(),
            leader,
            members: members.collect(),
        })
    }

    /// Lists the members in the local state, without a request to the leader.
    pub(crate) fn known_members(&self, context: &Context<'_>) -> Result<Vec<Member>, FailedRequest> {
        let reader = self.0.access.authorized_node(&context.caller, Request::Members)?.reader();
        let applied = reader.applied();
        Ok(reader.members().into_iter().map(|record| self.describe(record, &applied)).collect())
    }

    /// Asks each member for its release. The version of a member that does not respond is `None`.
    pub(crate) async fn versions(&self, context: &Context<'_>, members: &Members) -> Result<Vec<Option<String>>, FailedRequest> {
        let node = self.0.access.authorized_node(&context.caller, Request::Members)?;
        let timeout = PEER_WITHIN.min(context.deadline.saturating_duration_since(Instant::now()));
        // A silent peer does not make this member slow.
        context.stages.note(|times| times.waited = true);
        let ask = |id: u64| async move {
            match id == node.id() {
                true => Some(env!("CARGO_PKG_VERSION").to_owned()),
                false => node.version_of(&node.reader().member(id)?.peer_url, timeout).await,
            }
        };
        let ids: Vec<u64> = members.members.iter().map(|(member, _)| member.id).collect();
        Ok(join_all(ids.into_iter().map(ask)).await)
    }

    /// Returns the alarms of this member.
    pub(crate) fn own_alarms(&self, caller: &Caller) -> Result<Alarms, FailedRequest> {
        Ok(self.0.access.authorized_node(caller, Request::Members)?.alarms())
    }

    /// Returns the alarms of each member with keys that responds, by ID. Needs no quorum.
    pub(crate) async fn alarms(&self, context: &Context<'_>) -> Result<BTreeMap<u64, Alarms>, FailedRequest> {
        let node = self.0.access.authorized_node(&context.caller, Request::Members)?;
        // A silent peer must not fail the request.
        let timeout = PEER_WITHIN.min(context.deadline.saturating_duration_since(Instant::now()) / 2);
        let mut peers = node.reader().members();
        peers.retain(|member| member.id != node.id() && !member.witness);
        let ask = |peer: MemberRecord| async move { Some((peer.id, node.alarms_of(&peer.peer_url, timeout).await?)) };
        let mut alarms: BTreeMap<u64, Alarms> = join_all(peers.into_iter().map(ask)).await.into_iter().flatten().collect();
        alarms.insert(node.id(), node.alarms());
        Ok(alarms)
    }

    async fn progress(&self, context: &Context<'_>) -> Result<Vec<PeerProgress>, FailedRequest> {
        let reply = self.0.access.ask_leader(context, LeaderRequest::Progress).await?;
        let LeaderReply::Progress { peers, .. } = reply else {
            return Err(odd_reply(&reply));
        };
        Ok(peers)
    }

    /// Adds a member as a learner. If it is to be a voter, it is promoted automatically.
    pub(crate) async fn add_member(&self, context: &Context<'_>, member: NewMember) -> Result<Changed, FailedRequest> {
        self.check_witness_level(context, &member).await?;
        let is_new_directory = member.id.is_none() && member.voter && member.incarnation.is_some_and(|incarnation| incarnation != 0);
        let request = match self.0.config.cluster.replace_lost_members && is_new_directory {
            true => LeaderRequest::ReplaceLost(member),
            false => LeaderRequest::AddMember(member),
        };
        let reply = self.0.access.ask_leader(context, request).await?;
        let LeaderReply::Member { id, existed } = reply else {
            return Err(odd_reply(&reply));
        };
        self.applied_here(context.deadline).await?;
        self.changed(id, if existed { Progress::Before } else { Progress::Done })
    }

    /// Rejects a witness below feature level 3, because older members would count it as a member with data.
    async fn check_witness_level(&self, context: &Context<'_>, member: &NewMember) -> Result<(), FailedRequest> {
        if member.witness {
            let level = self.0.access.read(context, Request::Members).await?.feature_level();
            level::admit(level::WITNESSES, level).map_err(|error| RequestError::NotCapable(error.to_string()))?;
        }
        Ok(())
    }

    /// Replaces a member with a new member.
    pub(crate) async fn replace_member(&self, context: &Context<'_>, remove: u64, add: NewMember) -> Result<Changed, FailedRequest> {
        self.check_witness_level(context, &add).await?;
        let reply = self.0.access.ask_leader(context, LeaderRequest::Replace { remove, add }).await?;
        let (id, progress) = if let LeaderReply::Underway { id } = reply {
            (id, Progress::Underway)
        } else if let LeaderReply::Member { id, .. } = reply {
            (id, Progress::Done)
        } else {
            return Err(odd_reply(&reply));
        };
        // A removed member cannot complete a read barrier.
        if progress == Progress::Done && remove != self.id() {
            self.applied_here(context.deadline).await?;
        }
        self.changed(id, progress)
    }

    /// Promotes a learner to voter.
    pub(crate) async fn promote_member(&self, context: &Context<'_>, id: u64) -> Result<Changed, FailedRequest> {
        self.0.access.ask_leader(context, LeaderRequest::Promote { id }).await?;
        self.applied_here(context.deadline).await?;
        self.changed(id, Progress::Done)
    }

    /// Updates the record of a member. `given_urls` are the peer URLs of the request, with their schemes.
    pub(crate) async fn update_member(
        &self,
        context: &Context<'_>,
        update: MemberUpdate,
        given_urls: &[String],
    ) -> Result<Changed, FailedRequest> {
        let id = update.id;
        self.check_scheme(context, Some(&update), given_urls).await?;
        self.0.access.propose(context, Body::MemberUpdate(update), None).await?;
        self.changed(id, Progress::Done)
    }

    /// Rejects the peer URLs of an update or of a new member if they have another scheme than the cluster. A record has no scheme, and the
    /// member would be isolated.
    pub(crate) async fn check_scheme(
        &self,
        context: &Context<'_>,
        update: Option<&MemberUpdate>,
        given_urls: &[String],
    ) -> Result<(), FailedRequest> {
        let is_secure = self.requires_peer_tls();
        let is_https = |url: &String| Url::parse(url).is_ok_and(|url| url.scheme() == "https");
        let serves_both = self.0.config.tls_peer.plain == PlainHttp::Accept;
        if serves_both || given_urls.iter().all(|url| is_https(url) == is_secure) {
            return Ok(());
        }
        // The settings of `metcd serve` have `http://` also with TLS, so such a URL only names the address.
        if is_secure && self.0.config.as_etcd.is_none() {
            return Ok(());
        }
        let members = self.0.access.read(context, Request::Members).await?.members();
        // A single member has no peer to lose, and gets the scheme with its restart. An unknown member has its own error.
        if members.len() == 1 || update.is_some_and(|update| members.iter().all(|member| member.id != update.id)) {
            return Ok(());
        }
        let scheme = if is_secure { "https" } else { "http" };
        let setting = match self.0.config.as_etcd {
            Some(_) => "METCD__TLS__PEER__PLAIN=accept",
            None => "tls.peer.plain = \"accept\"",
        };
        Err(RequestError::Invalid(format!(
            "all peer URLs of this cluster have the scheme {scheme}://: write this one with it too. To change the scheme, restart one member \
             at a time with {setting}, then with its new TLS settings, and at last without that setting"
        ))
        .into())
    }

    /// Removes a member. With `force`, the removal may cause quorum loss.
    pub(crate) async fn remove_member(&self, context: &Context<'_>, id: u64, force: bool) -> Result<(), FailedRequest> {
        self.0.access.ask_leader(context, LeaderRequest::Remove { id, force }).await?;
        // A removed member cannot complete a read barrier.
        if id != self.id() {
            self.removed_here(context.deadline, id).await?;
        }
        Ok(())
    }

    /// Returns the current leader.
    pub(crate) async fn leader(&self, context: &Context<'_>) -> Result<Leader, FailedRequest> {
        self.0.access.read(context, Request::Members).await?;
        let node = self.0.access.authorized_node(&context.caller, Request::Members)?;
        let status = node.status();
        let id = status.leader.ok_or(RequestError::Unavailable(Unavailable::NoLeader))?;
        Ok(self.describe_leader(node, id, status.term))
    }

    /// Transfers leadership to another member.
    pub(crate) async fn transfer_leadership(&self, context: &Context<'_>, to: u64) -> Result<Leader, FailedRequest> {
        let reply = self.0.access.ask_leader(context, LeaderRequest::Transfer { to }).await?;
        let LeaderReply::Transferred { id, term } = reply else {
            return Err(odd_reply(&reply));
        };
        Ok(self.describe_leader(self.after_change()?, id, term))
    }

    /// Waits until this member has applied a change that the leader confirmed. An error must report an unknown outcome.
    async fn applied_here(&self, deadline: Instant) -> Result<(), FailedRequest> {
        let caught_up = self.0.access.catch_up(deadline).await;
        caught_up.map_err(|_| Unavailable::Timeout(TimeoutCause::Here).into())
    }

    /// Waits until this member has applied a removal. Also works without a quorum, which a forced removal may have lost.
    async fn removed_here(&self, deadline: Instant, id: u64) -> Result<(), FailedRequest> {
        let reader = self.after_change()?.reader();
        let is_seen = reader.wait_until(|| reader.is_removed(id));
        tokio::select! {
            () = is_seen => Ok(()),
            asked = self.applied_here(deadline) => asked,
        }
    }

    /// Returns the node without a second permission check: an error would wrongly report the change as not applied.
    fn after_change(&self) -> Result<&Node, FailedRequest> {
        self.0.access.authorized_node(&Caller::Local, Request::Members)
    }

    fn changed(&self, id: u64, progress: Progress) -> Result<Changed, FailedRequest> {
        let reader = self.after_change()?.reader();
        let member = reader.member(id).map(|record| self.describe(record, &reader.applied()));
        Ok(Changed { id, progress, member })
    }

    fn describe(&self, record: MemberRecord, applied: &LogPosition) -> Member {
        let conf = &applied.conf_state;
        Member {
            votes: conf.voters.contains(&record.id) || conf.voters_outgoing.contains(&record.id),
            wanted_as_voter: record.wanted_role == MemberRole::Voter as i32,
            replaces: Some(record.replaces).filter(|&id| id != 0),
            client_url: self.client_url(record.id, record.client_url),
            witness: record.witness,
            id: record.id,
            name: record.name,
            peer_url: self.peer_url(record.peer_url),
        }
    }

    /// Returns a peer URL with the scheme in use. Stored peer URLs always have `http://`, so that enabling TLS does not change them.
    fn peer_url(&self, stored: String) -> String {
        match self.requires_peer_tls() {
            true => stored.replacen("http://", "https://", 1),
            false => stored,
        }
    }

    fn requires_peer_tls(&self) -> bool {
        let tls = &self.0.config.tls_peer;
        tls.is_enabled() && tls.plain == PlainHttp::Refuse
    }

    fn describe_leader(&self, node: &Node, id: u64, term: u64) -> Leader {
        let client_url = node.reader().member(id).map(|record| self.client_url(id, record.client_url));
        Leader { id, term, client_url }
    }

    /// Returns a member's client URL. This member uses its configuration until it has published the URL through the log.
    fn client_url(&self, id: u64, published: String) -> String {
        if published.is_empty() && id == self.id() {
            self.0.config.advertise.client_url.clone()
        } else {
            published
        }
    }
}

/// The leader is always healthy, and a peer is healthy if it responded recently. `None` if the leader was not contacted.
fn is_healthy(id: u64, leader: Option<u64>, own: u64, progress: Option<&PeerProgress>, asked: bool) -> Option<bool> {
    match progress {
        _ if Some(id) == leader => Some(true),
        Some(progress) => Some(progress.active),
        None if id == own => Some(true),
        None if asked => Some(false),
        None => None,
    }
}

/// Reports a reply of the wrong type. This is a bug, and the client gets an unknown outcome.
pub(super) fn odd_reply(reply: &LeaderReply) -> FailedRequest {
    tracing::error!(?reply, "leader returned a reply of the wrong type");
    RequestError::Internal.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn health_follows_the_progress_on_the_leader() {
        let progress = PeerProgress {
            id: 2,
            match_index: 5,
            active: false,
            snapshot: false,
            lags: false,
            reaches_leader: false,
            impairment: None,
            witness: false,
            keeps_up: true,
            round_trip_ms: None,
        };
        assert_eq!(is_healthy(1, Some(1), 3, None, true), Some(true));
        assert_eq!(is_healthy(2, Some(1), 3, Some(&progress), true), Some(false));
        assert_eq!(
            is_healthy(2, Some(1), 3, None, true),
            Some(false),
            "a new member has not responded yet"
        );
        assert_eq!(is_healthy(2, None, 3, None, false), None);
    }
}

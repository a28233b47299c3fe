//! Updates the registered peer URLs of members that have moved.
//!
//! An advertised URL replaces the registered URL only if the member responds at the former and not at the latter. An old configuration
//! therefore cannot undo `PATCH /members/{id}`. The leader checks the followers. The followers check the leader, which can reach itself at
//! addresses that peers cannot use.
//!
//! Before the update, the transport tries alternative addresses ([`Transport::set_listed`]), so a majority that has moved can elect a
//! leader.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use metcd_core::state::command::{Body, MemberRecord, MemberUpdate};
use metcd_setup::config::Config;
use metcd_setup::config::advice::{ADVERTISE_PEER, LISTEN_PEER};

use crate::raft_loop::NodeShared;
use crate::transport::Transport;

/// Check interval while a member appears to have moved.
const INTERVAL: Duration = Duration::from_secs(1);
/// Intervals between checks otherwise. The advertised and the registered URL can differ permanently.
const IDLE_INTERVALS: u32 = 5;
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Consecutive checks that must agree, so that a restart or a short partition is not treated as a move.
const CONFIRMATIONS: u32 = 3;
/// Peers that cannot send to this member for this long are logged.
const UNREACHED_FOR: Duration = Duration::from_secs(2);

/// Runs on every member until it stops.
pub(crate) async fn keep_addresses(config: Arc<Config>, shared: Arc<NodeShared>, transport: Transport) {
    let mut moved = BTreeMap::new();
    let mut unreached = Unreached::default();
    for round in (0..IDLE_INTERVALS).cycle() {
        // The names can arrive with the replay of the log, or with a snapshot.
        transport.set_listed(listed_urls(&config, &shared.reader.members()));
        tokio::time::sleep(INTERVAL).await;
        unreached.poll(&shared);
        if round == 0 || !moved.is_empty() {
            moved = poll(&shared, &transport, &moved).await;
        }
    }
}

/// Returns the configured URLs of the peers by ID. etcd's `--initial-cluster` has only names, which `members` translates.
pub(super) fn listed_urls(config: &Config, members: &[MemberRecord]) -> BTreeMap<u64, String> {
    let by_name = members.iter().filter_map(|member| {
        let url = config.as_etcd.as_ref()?.peer_urls_by_name.get(&member.name)?;
        Some((member.id, url.clone()))
    });
    let by_id = config.cluster.members.iter().map(|member| (member.id, member.peer_url.clone()));
    // The default list has the URL of this member with ID 1.
    by_id.chain(by_name).filter(|(_, url)| *url != config.advertise.peer_url).collect()
}

/// Returns the number of consecutive checks in which each member responded only at its advertised URL.
async fn poll(shared: &NodeShared, transport: &Transport, before: &BTreeMap<(u64, String), u32>) -> BTreeMap<(u64, String), u32> {
    let mut moved = BTreeMap::new();
    let Some(leader) = shared.view().leader else { return moved };
    let members = shared.reader.members();
    for member in members.iter().filter(|member| member.id != shared.id) {
        if leader != shared.id && leader != member.id {
            continue;
        }
        let Some(named) = transport.address_named_by(member.id) else {
            continue;
        };
        if is_same_url(&named, &member.peer_url) {
            if named != member.peer_url && !is_taken(&members, member.id, &named) {
                register(shared, &members, member, &named);
            }
            continue;
        }
        let is_there = async |url: &str| transport.is_at(member.id, url, PROBE_TIMEOUT).await;
        if is_there(&member.peer_url).await || !is_there(&named).await {
            continue;
        }
        let looks = 1 + before.get(&(member.id, named.clone())).copied().unwrap_or(0);
        if looks >= CONFIRMATIONS {
            register(shared, &members, member, &named);
        }
        moved.insert((member.id, named), looks);
    }
    moved
}

/// Peer URLs must be unique. If two members swap addresses, one temporarily gets a trailing slash to avoid a deadlock.
fn register(shared: &NodeShared, members: &[MemberRecord], member: &MemberRecord, named: &str) {
    let peer_url = if is_taken(members, member.id, named) {
        format!("{named}/")
    } else {
        named.to_owned()
    };
    tracing::info!(member = member.id, from = member.peer_url, to = peer_url, "a member has moved");
    shared.propose_unattended(Body::MemberUpdate(MemberUpdate {
        id: member.id,
        peer_url: Some(peer_url),
        ..MemberUpdate::default()
    }));
}

fn is_taken(members: &[MemberRecord], id: u64, url: &str) -> bool {
    members.iter().any(|other| other.id != id && other.peer_url == url)
}

pub(super) fn is_same_url(a: &str, b: &str) -> bool {
    a.trim_end_matches('/') == b.trim_end_matches('/')
}

/// The peers already logged as unable to send to this member.
#[derive(Default)]
struct Unreached(BTreeSet<u64>);

impl Unreached {
    fn poll(&mut self, shared: &NodeShared) {
        let by = BTreeSet::from_iter(shared.unreached.lasting(UNREACHED_FOR));
        if !by.is_subset(&self.0) {
            let own = shared.reader.member(shared.id);
            tracing::warn!(
                members = ?by,
                address = own.as_ref().map_or("", |own| &own.peer_url),
                "peers cannot reach this member and their messages are lost: open the peer port, or restart with a reachable \
                 {LISTEN_PEER} address ({ADVERTISE_PEER} behind a proxy); peers learn the new address automatically"
            );
        }
        self.0 = by;
    }
}

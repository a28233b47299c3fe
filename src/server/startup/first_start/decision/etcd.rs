//! PURE: the decision of a member whose directory contains the data of etcd. It is a Raft election among the logs of etcd.
//!
//! The winner converts its entire log and creates the cluster. The other members join without a state, and Raft sends it to them.
//!
//! *Invariants*
//! - A member creates the cluster only if a majority of its voters has stopped etcd and has no newer log. It then has all acknowledged writes.
//! - A member with a newer log joins only after the cluster has committed an entry. If two members create a cluster, or if a member returns
//!   to etcd in between, a cluster that lacks an acknowledged write therefore gets no quorum.
//! - A member never joins if etcd has committed an entry that the cluster lacks.
//! - A database replaces the different content of a responding voter only if a majority of the voters confirms it. A corrupted member
//!   still supports a candidate with its log.
//! - A copy of a directory at another address neither votes nor joins.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use metcd_setup::datadir::origin::{EtcdPast, Founding};
use metcd_storage::snapshot::etcd::Comparison;

use super::{Cluster, Decision, LISTEN_FOR, Own, Survey, WAIT_FOR_ALL, WAIT_FOR_START, Wait, lost_data, objection, wait};
use crate::startup::addresses::is_same_url;
use crate::startup::level;
use crate::startup::probe::{EarlierBackup, EtcdLog, Response};

const REJOIN: &str = "To use that cluster, move this data directory away, run `etcdctl member remove` if this member is listed, and add it \
                      again";
const ONLY_SUSPECTS: &str = "etcd has a CORRUPT alarm, and no member with the newest log is known to be intact. Start the missing members. \
                             If none is missing, start etcd again, replace the corrupted member and run `etcdctl alarm disarm`, or start \
                             one intact member with --force-new-cluster";

const DIFFERENT_CONTENT: &str = "the members of etcd have different content, and no majority confirms a member with the newest log. Start the \
                                 missing members. If none is missing, start etcd again and compare `etcdctl endpoint hashkv --cluster`, or \
                                 start one intact member with --force-new-cluster";
const OTHER_ADDRESS: &str = "etcd has registered this member with a peer URL that does not lead to this process, so the directory can be a \
                             copy. If this is the original member, correct --initial-advertise-peer-urls or run `etcdctl member update`. To \
                             use a copy as a separate cluster, list only this member in --initial-cluster and set --force-new-cluster";

/// The logs of one cluster of etcd, by member ID.
type Logs<'a> = BTreeMap<u64, &'a EtcdLog>;

impl EtcdLog {
    /// Whether a log that ends at `last` has all entries of this log that can be committed.
    fn is_covered_by(&self, last: (u64, u64), digest: u64) -> bool {
        self.last < last || (self.last, self.digest) == (last, digest)
    }

    /// Compares the content of two members of one cluster.
    pub(crate) fn compare(&self, other: &EtcdLog) -> Comparison {
        match (&self.content, &other.content) {
            (Some(own), Some(other)) => own.compare(other),
            (None, _) | (_, None) => Comparison::Unknown,
        }
    }

    fn voters_in<'a>(&self, logs: &Logs<'a>) -> impl Iterator<Item = &'a EtcdLog> {
        self.voters.iter().filter_map(|id| logs.get(id).copied())
    }

    fn is_majority(&self, logs: &Logs<'_>, counts: impl Fn(&EtcdLog) -> bool) -> bool {
        2 * self.voters_in(logs).filter(|voter| counts(voter)).count() > self.voters.len()
    }

    /// Whether Raft would elect this member.
    fn is_electable(&self, logs: &Logs<'_>) -> bool {
        self.voters.contains(&self.member_id) && self.is_majority(logs, |voter| voter.is_covered_by(self.last, self.digest))
    }

    fn dissenters<'a>(&self, logs: &Logs<'a>) -> impl Iterator<Item = &'a EtcdLog> {
        self.voters_in(logs).filter(|voter| self.compare(voter) == Comparison::Different)
    }

    /// A voter that has stopped before the difference agrees with both sides, and does not count.
    fn outvotes(&self, other: &EtcdLog, logs: &Logs<'_>) -> bool {
        self.is_majority(logs, |voter| {
            voter.compare(self) == Comparison::Equal && voter.compare(other) == Comparison::Different
        })
    }
}

impl Own<'_> {
    /// Whether the directory is to become a separate cluster at another address. It leaves the registered members alone.
    pub(super) fn is_forced_copy(&self) -> bool {
        self.config.forces_new_cluster() && self.etcd.is_some_and(|log| log.unconfirmed_url.is_some())
    }

    /// Whether the responses show that this process is the registered member, despite [`EtcdLog::unconfirmed_url`].
    pub(crate) fn is_address_confirmed(&self, survey: &Survey) -> bool {
        let Some(log) = self.etcd else { return false };
        if self.is_forced_copy() {
            return false;
        }
        let is_own_url_taken = log.unconfirmed_url.as_ref() == Some(&self.config.advertise.peer_url);
        survey.peers.iter().any(|(url, peer)| match &peer.response {
            // The registered URL is another name or a proxy.
            Response::Starting(report) if log.unconfirmed_url.as_ref() == Some(url) => report.incarnation == self.incarnation,
            // The peers mean the other server at this URL.
            Response::Starting(_) | Response::Member(_) if is_own_url_taken => false,
            // The registered URL is outdated, and the flags of a registered peer have the current one.
            Response::Starting(report) => self.etcd_peers.contains(url) && report.expects.iter().any(|url| self.has_url(url)),
            // The operator has updated the URL after the conversion.
            Response::Member(remote) => (remote.members.iter()).any(|record| record.id == log.member_id && self.has_url(&record.peer_url)),
            Response::Pending | Response::Silent | Response::Foreign(_) | Response::Etcd(_) => false,
        })
    }
}

impl Cluster<'_> {
    fn past(&self, etcd_cluster: u64) -> Option<EtcdPast> {
        self.founding?.etcd.filter(|past| past.cluster_id == etcd_cluster)
    }

    /// Whether a converted cluster still waits for a majority.
    pub(super) fn is_converting(&self) -> bool {
        self.founding.is_some_and(|founding| founding.etcd.is_some()) && self.table().applied_index <= 1
    }

    /// Returns `None` for the remains of an old cluster, and for a conversion that can fail.
    fn meet_log(&self, own: &Own<'_>, log: &EtcdLog, survey: &Survey) -> Option<Decision> {
        let cluster_id = self.id;
        let id = log.member_id;
        let members = &self.table().members;
        // A joining peer has no table, and a forced member does not join.
        if let Some(past) = self.past(log.cluster_id)
            && !members.is_empty()
            && own.forces().is_none()
        {
            let path = own.config.node.data_dir.display();
            let last = (past.term, past.index);
            let Some(record) = members.iter().find(|record| record.id == id) else {
                return Some(Decision::Refuse(format!(
                    "{path} belongs to member {id:x} of etcd, which was removed from the converted cluster at {}. {REJOIN}",
                    self.newest.url
                )));
            };
            // Before the first commit, joining is a vote for the converted log. Afterwards, a majority has cast that vote.
            let is_safe = match self.is_converting() {
                true => log.is_covered_by(last, past.digest) && objection(own, survey).is_none(),
                false => log.committed <= last,
            };
            if record.incarnation == 0 && is_safe {
                return Some(self.join_as(id, survey));
            }
            if record.incarnation == 0 && self.can_write && !self.is_converting() {
                return Some(wait(format!(
                    "etcd has committed writes on this member that the running cluster {cluster_id:016x} lacks. Its files are unchanged, \
                     so etcd can start here again. {REJOIN}"
                )));
            }
        }
        // As between running clusters, a claim on a minority has no effect.
        let listed_peers = own
            .etcd_peers
            .iter()
            .filter(|url| members.iter().any(|record| is_same_url(&record.peer_url, url)));
        let lists_majority = self.lists_own_address && 2 * (listed_peers.count() + 1) > log.voters.len();
        let is_related = lists_majority || self.past(log.cluster_id).is_some();
        // A conversion would form a second cluster that accepts writes.
        if is_related && self.can_write && !self.is_converting() {
            let reason = Some(format!(
                "the data of etcd in this directory does not belong to the running cluster {cluster_id:016x}. To use this data, stop all \
                 members of that cluster, and give them directories from the same etcd or snapshot. {REJOIN}"
            ));
            return Some(Decision::Wait(Wait {
                reason,
                votes: None,
                abstains: true,
            }));
        }
        None
    }
}

/// Returns a reason to wait if another member of the cluster that etcd's clients know as `etcd_cluster` has `--force-new-cluster`. Of
/// several such members, the first one creates the cluster, or that with the lowest ID.
pub(super) fn forced_elsewhere(own: &Own<'_>, etcd_cluster: u64, survey: &Survey) -> Option<String> {
    let is_rival = |response: &Response| match response {
        // A rehearsal must not delay the original members.
        Response::Starting(report) if own.forces().is_none() && report.etcd.as_ref().is_some_and(|log| log.unconfirmed_url.is_some()) => {
            false
        }
        Response::Starting(report) => {
            let has_begun = report.etcd.as_ref().is_some_and(|log| log.is_converting);
            report.forces == Some(etcd_cluster) && (own.forces().is_none() || has_begun || report.id < own.id)
        }
        Response::Member(remote) => {
            let past = remote.report.founding.and_then(|founding| founding.etcd);
            past.is_some_and(|past| past.cluster_id == etcd_cluster) && own.id.is_some_and(|id| remote.removed.contains(&id))
        }
        Response::Pending | Response::Silent | Response::Foreign(_) | Response::Etcd(_) => false,
    };
    if survey.peers.values().any(|peer| is_rival(&peer.response)) {
        return Some(format!(
            "a peer continues the cluster without this member. Set --force-new-cluster on only one member. {REJOIN}"
        ));
    }
    None
}

pub(super) fn decide(own: &Own<'_>, log: &EtcdLog, survey: &Survey) -> Decision {
    if let Some(reason) = own.forces().and_then(|etcd_cluster| forced_elsewhere(own, etcd_cluster, survey)) {
        return wait(reason);
    }
    // A copy would take the vote and the ID of its original.
    if log.unconfirmed_url.is_some() && own.forces().is_none() {
        return wait(OTHER_ADDRESS.to_owned());
    }
    let clusters = Cluster::all(own, survey);
    if let Some(decision) = clusters.iter().find_map(|cluster| cluster.meet_log(own, log, survey)) {
        return decision;
    }
    if let Some(reason) = objection(own, survey).or_else(|| forced_elsewhere(own, log.cluster_id, survey)) {
        return wait(reason);
    }
    if own.has_pending_probes(survey) {
        return wait(None);
    }
    elect(own, log, survey)
}

/// No cluster concerns this member, and etcd has stopped.
fn elect(own: &Own<'_>, log: &EtcdLog, survey: &Survey) -> Decision {
    let mut logs = Logs::new();
    let mut level = level::advertised(&own.config.cluster);
    for peer in survey.peers.values() {
        let Response::Starting(report) = &peer.response else { continue };
        let Some(other) = &report.etcd else { continue };
        if other.cluster_id != log.cluster_id || other.unconfirmed_url.is_some() || other.abstains {
            continue;
        }
        // A forced member continues alone.
        if report.forces.is_none() && own.forces().is_none() {
            logs.insert(other.member_id, other);
            level = level.min(report.level);
        }
    }
    logs.insert(log.member_id, log);
    let mut candidates: Vec<&EtcdLog> = logs.values().copied().filter(|log| log.is_electable(&logs)).collect();
    if candidates.is_empty() {
        return wait(missing_majority(log, &logs));
    }
    // The member with the slowest disk can be the one that reveals a corruption.
    if let Some(slow) = logs.values().find(|log| log.is_reading) {
        if survey.elapsed <= WAIT_FOR_START {
            return wait(None);
        }
        return wait(format!(
            "member {:x} reads its data of etcd for the comparison: see its server log",
            slow.member_id
        ));
    }
    candidates.retain(|candidate| candidate.dissenters(&logs).all(|other| candidate.outvotes(other, &logs)));
    if candidates.is_empty() {
        return wait(DIFFERENT_CONTENT.to_owned());
    }
    candidates.retain(|candidate| !is_suspect(candidate, &logs));
    // A member that has failed to read its content has no dissenters, but must not replace members that were compared.
    if candidates.iter().any(|candidate| candidate.content.is_some()) {
        candidates.retain(|candidate| candidate.content.is_some() || candidate.is_converting);
    }
    let Some(winner) = candidates
        .into_iter()
        .max_by_key(|log| (log.is_converting, log.last, Reverse(log.member_id)))
    else {
        return wait(ONLY_SUSPECTS.to_owned());
    };
    if winner.member_id != log.member_id {
        if !winner.is_converting && survey.elapsed <= WAIT_FOR_START {
            return wait(None);
        }
        return wait(format!(
            "member {:x} has the newest Raft log of etcd and converts it: see its server log",
            winner.member_id
        ));
    }
    let has_all = log.voters.iter().all(|id| logs.contains_key(id));
    if survey.elapsed < if has_all { LISTEN_FOR } else { WAIT_FOR_ALL } {
        return wait(None);
    }
    // Only a member whose etcd has no writes searches the destination.
    match survey.earlier_backup {
        EarlierBackup::Found => return wait(lost_data()),
        EarlierBackup::Pending => return wait(None),
        EarlierBackup::Absent | EarlierBackup::Unreachable => {}
    }
    Decision::Convert(Founding {
        fingerprint: log.cluster_id,
        level,
        created_ms: survey.now_ms,
        is_restored: true,
        etcd: Some(EtcdPast {
            cluster_id: log.cluster_id,
            term: log.last.0,
            index: log.last.1,
            digest: log.digest,
        }),
    })
}

/// Whether a CORRUPT alarm excludes a candidate that has a majority.
fn is_suspect(candidate: &EtcdLog, logs: &Logs<'_>) -> bool {
    // A single voter is the only possible source. A digest shows that a majority has the same content.
    if candidate.voters.len() == 1 || candidate.digest != 0 {
        return false;
    }
    // The candidate has outvoted the corrupted member. As a leader, that member can have named an intact one.
    if candidate.dissenters(logs).next().is_some() {
        return false;
    }
    // An older log can have an alarm that was disarmed since.
    let current = logs.values().filter(|log| log.last >= candidate.last);
    let mut named = current.flat_map(|log| &log.corrupted);
    named.any(|id| *id == candidate.member_id || *id == 0)
}

fn missing_majority(own: &EtcdLog, logs: &Logs<'_>) -> String {
    if logs.values().any(|log| log.last == own.last && log.digest != own.digest) {
        return "the members were restored from different snapshots of etcd: restore all members from one snapshot".to_owned();
    }
    let missing = own.voters.iter().filter(|id| !logs.contains_key(id));
    format!(
        "the conversion of etcd's data waits for a majority of its voting members. Missing members: [{}]. Start them with metcd and their \
         data directories of etcd. If they are permanently lost, stop all members, start one member with --force-new-cluster, and add \
         the remaining members again",
        missing.map(|id| format!("{id:x}")).collect::<Vec<_>>().join(", ")
    )
}

#[cfg(test)]
mod tests;

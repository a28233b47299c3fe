//! PURE: the decision of a member whose directory contains the data of etcd. It is a Raft election among the logs of etcd.
//!
//! The winner converts its entire log and creates the cluster. The other members join without a state, and Raft sends it to them.
//!
//! *Invariants*
//! - A member creates the cluster only if a majority of its voters has stopped etcd and has no newer log. It then has all acknowledged writes.
//! - A member with a newer log joins only after the cluster has committed an entry. If two members create a cluster, or if a member returns
//!   to etcd in between, a cluster that lacks an acknowledged write therefore gets no quorum.
//! - A member never joins if etcd has committed an entry that the cluster lacks.
//! - A member with a CORRUPT alarm supports a candidate with its log, but its database never replaces that of another voter.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::{Cluster, Decision, LISTEN_FOR, Own, Survey, WAIT_FOR_ALL, WAIT_FOR_START, objection, wait};
use crate::datadir::origin::{EtcdPast, Founding};
use crate::server::level;
use crate::server::probe::{EtcdLog, Report, Response};

const REJOIN: &str = "To use that cluster, move this data directory away, run `etcdctl member remove` if this member is listed, and add it \
                      again";
const ONLY_SUSPECTS: &str = "etcd has a CORRUPT alarm, and no member with the newest log is known to be intact. Start the missing members. \
                             If none is missing, start etcd again, replace the corrupted member and run `etcdctl alarm disarm`, or start \
                             one intact member with --force-new-cluster";

impl EtcdLog {
    /// Whether a log that ends at `last` has all entries of this log that can be committed.
    fn is_covered_by(&self, last: (u64, u64), digest: u64) -> bool {
        self.last < last || (self.last, self.digest) == (last, digest)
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
        let (cluster_id, id, members) = (self.id, log.member_id, &self.table().members);
        if let Some(past) = self.past(log.cluster_id).filter(|_| !members.is_empty() && own.forces().is_none()) {
            let (path, last) = (own.config.node.data_dir.display(), (past.term, past.index));
            let Some(record) = members.iter().find(|record| record.id == id) else {
                return Some(Decision::Refuse(format!(
                    "{path} belongs to member {id:x} of etcd, which was removed from the converted cluster at {}. {REJOIN}",
                    self.newest.0
                )));
            };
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
        let is_related = self.lists_own_address || self.past(log.cluster_id).is_some();
        (is_related && self.can_write && !self.is_converting()).then(|| {
            wait(format!(
                "the data of etcd in this directory does not belong to the running cluster {cluster_id:016x}. To use this data, stop all \
                 members of that cluster, and give them directories from the same etcd or snapshot. {REJOIN}"
            ))
        })
    }
}

/// Returns a reason to wait if another member of the cluster that etcd's clients know as `etcd_cluster` has `--force-new-cluster`. Of
/// several such members, the first one creates the cluster, or that with the lowest ID.
pub(super) fn forced_elsewhere(own: &Own<'_>, etcd_cluster: u64, survey: &Survey) -> Option<String> {
    let is_rival = |response: &Response| match response {
        Response::Starting(report) => report.forces == Some(etcd_cluster) && (own.forces().is_none() || report.id < own.id),
        Response::Member(remote) => {
            let past = remote.report.founding.and_then(|founding| founding.etcd);
            past.is_some_and(|past| past.cluster_id == etcd_cluster) && own.id.is_some_and(|id| remote.removed.contains(&id))
        }
        Response::Pending | Response::Silent | Response::Foreign(_) | Response::Etcd(_) => false,
    };
    survey
        .peers
        .values()
        .any(|peer| is_rival(&peer.response))
        .then(|| format!("a peer continues the cluster without this member. Set --force-new-cluster on only one member. {REJOIN}"))
}

pub(super) fn decide(own: &Own<'_>, log: &EtcdLog, survey: &Survey) -> Decision {
    if let Some(reason) = own.forces().and_then(|etcd_cluster| forced_elsewhere(own, etcd_cluster, survey)) {
        return wait(reason);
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
    let own_report = own.report(false);
    let reports = survey.peers.values().filter_map(|peer| {
        let Response::Starting(report) = &peer.response else { return None };
        (report.forces.is_none() && own.forces().is_none()).then_some(report)
    });
    let logs: BTreeMap<u64, (&EtcdLog, &Report)> = (reports.chain([&own_report]))
        .filter_map(|report| Some((report.etcd.as_ref().filter(|other| other.cluster_id == log.cluster_id)?, report)))
        .map(|(log, report)| (log.member_id, (log, report)))
        .collect();
    let supporters = |candidate: &EtcdLog| {
        let present = candidate.voters.iter().filter_map(|id| logs.get(id));
        present
            .filter(|(log, _)| log.is_covered_by(candidate.last, candidate.digest))
            .count()
    };
    let wins = |candidate: &&EtcdLog| candidate.voters.contains(&candidate.member_id) && 2 * supporters(candidate) > candidate.voters.len();
    let mut candidates: Vec<&EtcdLog> = logs.values().map(|(log, _)| *log).filter(wins).collect();
    if candidates.is_empty() {
        return wait(missing_majority(log, &logs));
    }
    candidates.retain(|candidate| !is_suspect(candidate, &logs));
    let Some(winner) = candidates
        .into_iter()
        .max_by_key(|log| (log.is_converting, log.last, Reverse(log.member_id)))
    else {
        return wait(ONLY_SUSPECTS.to_owned());
    };
    if winner.member_id != log.member_id {
        let reason = format!(
            "member {:x} has the newest log of etcd and converts it: see its log",
            winner.member_id
        );
        return wait((winner.is_converting || survey.elapsed > WAIT_FOR_START).then_some(reason));
    }
    let has_all = log.voters.iter().all(|id| logs.contains_key(id));
    if survey.elapsed < if has_all { LISTEN_FOR } else { WAIT_FOR_ALL } {
        return wait(None);
    }
    let levels = logs.values().map(|(_, report)| report.level);
    Decision::Convert(Founding {
        fingerprint: log.cluster_id,
        level: levels.fold(level::advertised(&own.config.cluster), u32::min),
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
fn is_suspect(candidate: &EtcdLog, logs: &BTreeMap<u64, (&EtcdLog, &Report)>) -> bool {
    // A single voter is the only possible source. A digest shows that a majority has the same content.
    if candidate.voters.len() == 1 || candidate.digest != 0 {
        return false;
    }
    // An older log can have an alarm that was disarmed since.
    let current = logs.values().filter(|(log, _)| log.last >= candidate.last);
    let mut named = current.flat_map(|(log, _)| &log.corrupted);
    named.any(|id| *id == candidate.member_id || *id == 0)
}

fn missing_majority(own: &EtcdLog, logs: &BTreeMap<u64, (&EtcdLog, &Report)>) -> String {
    if logs.values().any(|(log, _)| log.last == own.last && log.digest != own.digest) {
        return "the members were restored from different snapshots of etcd: restore all members from one snapshot".to_owned();
    }
    let missing = own.voters.iter().filter(|id| !logs.contains_key(id));
    format!(
        "the conversion of etcd's data waits for a majority of its voting members. Missing members: [{}]. Start them with metcd and their \
         data directories of etcd. If they are permanently lost, start one member with --force-new-cluster",
        missing.map(|id| format!("{id:x}")).collect::<Vec<_>>().join(", ")
    )
}

#[cfg(test)]
mod tests;

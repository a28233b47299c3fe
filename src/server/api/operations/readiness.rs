//! The reason why a member is not ready, as far as it knows without a read barrier (PURE). A full store is none, because deletions must
//! reach the member.

use std::time::Duration;

use metcd_core::consensus::{CAUGHT_UP_ENTRIES, Impairment, Role, Stall};

use crate::raft_loop::Unavailable;

/// At a high rate, a short pause of apply leaves many entries on all members at once. So a lagging member must also have data of this age.
const MAX_AGE: Duration = Duration::from_secs(4);

#[derive(Debug, Clone, Default)]
pub(super) struct Observed {
    pub is_stopping: bool,
    pub is_draining: bool,
    /// The state is missing, incomplete, unreadable or wrong.
    pub unusable: Option<Unavailable>,
    pub leader: Option<u64>,
    pub is_leader_a_witness: bool,
    /// The reason why peers keep rejecting this member.
    pub rejection: Option<String>,
    pub is_witness: bool,
    pub role: Option<Role>,
    pub is_led: bool,
    pub stall: Option<Stall>,
    pub impairment: Option<Impairment>,
    pub applied_index: u64,
    pub commit_index: u64,
    pub data_age: Option<Duration>,
    /// `None` if this member is not in the configuration.
    pub has_client_url: Option<bool>,
    pub blocking_conflict: Option<String>,
    pub awaits_promotion: bool,
    /// The result of the latest read barrier.
    pub is_caught_up: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum NotReady {
    #[error("shutting down")]
    Stopping,
    #[error("about to shut down (server.drain)")]
    Draining,
    #[error("{0}")]
    Unusable(Unavailable),
    #[error("no leader is known{}", .0.as_ref().map_or(String::new(), |rejection| format!(", and {rejection}")))]
    NoLeader(Option<String>),
    #[error("this witness has no contact with a leader that stores data")]
    LoneWitness,
    #[error("the leader, member {0}, is silent")]
    SilentLeader(u64),
    #[error("the leader is a witness and commits no writes: start the data member that was running last")]
    LeadingWitness,
    #[error("{0}, because {1}")]
    Impaired(Stall, Impairment),
    #[error("{0}: check its server log and its connection to the leader")]
    NoProgress(Stall),
    #[error("{0}")]
    Stalled(Stall),
    #[error("applied {0} of {1} committed entries")]
    Lagging(u64, u64),
    #[error("this member is not in its cluster's configuration")]
    NoMember,
    #[error("this member's client URL has not been published to the cluster yet")]
    Unpublished,
    #[error("{0}")]
    Conflict(String),
    /// Until then, the stop of another voter could cause a quorum loss.
    #[error("this member is to become a voter, and its promotion is not complete yet")]
    AwaitsPromotion,
    #[error("not caught up with the commit index of the leader yet")]
    NotCaughtUp,
}

impl NotReady {
    /// Adds a conflict with the cluster if that can be the cause.
    pub(super) fn describe(&self, conflict: Option<&str>) -> String {
        match (self, conflict) {
            (NotReady::Conflict(_) | NotReady::AwaitsPromotion | NotReady::NotCaughtUp, _) | (_, None) => self.to_string(),
            (_, Some(conflict)) => format!("{self}: {conflict}"),
        }
    }
}

/// Returns the first reason that applies.
pub(super) fn judge(facts: Observed) -> Option<NotReady> {
    let has_progressed = |stall: &Stall| matches!(stall, Stall::Apply(index) if *index < facts.applied_index);
    let stall = facts.stall.filter(|stall| !has_progressed(stall));
    let lag = facts.commit_index.saturating_sub(facts.applied_index);
    Some(match (facts.unusable, facts.leader, stall, facts.blocking_conflict) {
        _ if facts.is_stopping => NotReady::Stopping,
        _ if facts.is_draining => NotReady::Draining,
        (Some(reason), ..) => NotReady::Unusable(reason),
        (_, None, ..) => NotReady::NoLeader(facts.rejection),
        _ if facts.is_witness && (!facts.is_led || facts.role == Some(Role::Leader)) => NotReady::LoneWitness,
        // A learner keeps the ID of a silent leader.
        (_, Some(leader), ..) if facts.role == Some(Role::Learner) && !facts.is_led => NotReady::SilentLeader(leader),
        (_, _, Some(_), _) if facts.is_leader_a_witness => NotReady::LeadingWitness,
        (_, _, Some(stall @ Stall::Apply(_)), _) => facts
            .impairment
            .map_or(NotReady::NoProgress(stall), |cause| NotReady::Impaired(stall, cause)),
        (_, _, Some(stall), _) => NotReady::Stalled(stall),
        _ if lag > CAUGHT_UP_ENTRIES && facts.data_age.is_none_or(|age| age > MAX_AGE) => {
            NotReady::Lagging(facts.applied_index, facts.commit_index)
        }
        _ if facts.has_client_url.is_none() => NotReady::NoMember,
        _ if facts.has_client_url == Some(false) => NotReady::Unpublished,
        (.., Some(conflict)) => NotReady::Conflict(conflict),
        _ if facts.awaits_promotion => NotReady::AwaitsPromotion,
        _ if !facts.is_witness && !facts.is_caught_up => NotReady::NotCaughtUp,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use metcd_core::consensus::Resource;

    type Change = fn(&mut Observed);

    const SLOW_DISK: Impairment = Impairment {
        member: 1,
        resource: Resource::Disk,
        stalled: false,
        seconds: 3,
    };

    fn ready() -> Observed {
        Observed {
            leader: Some(2),
            role: Some(Role::Follower),
            is_led: true,
            applied_index: 10,
            has_client_url: Some(true),
            is_caught_up: true,
            ..Observed::default()
        }
    }

    /// Each change adds a fault that takes precedence over all earlier ones.
    #[test]
    fn each_reason_has_its_text_and_its_rank() {
        #[rustfmt::skip]
        let rows: [(Change, &str); 17] = [
            (|f| f.is_caught_up = false, "not caught up with the commit index of the leader yet"),
            (|f| f.awaits_promotion = true, "this member is to become a voter, and its promotion is not complete yet"),
            (|f| f.blocking_conflict = Some("C".into()), "C"),
            (|f| f.has_client_url = Some(false), "this member's client URL has not been published to the cluster yet: C"),
            (|f| f.has_client_url = None, "this member is not in its cluster's configuration: C"),
            (|f| f.commit_index = 1011, "applied 10 of 1011 committed entries: C"),
            (|f| f.stall = Some(Stall::Commit), "the leader cannot commit its entries: check the logs, disks and peer connections of the voters: C"),
            (|f| f.stall = Some(Stall::Apply(10)), "this member makes no progress after entry 10: check its server log and its connection to the leader: C"),
            (|f| f.impairment = Some(SLOW_DISK), "this member makes no progress after entry 10, because the disk of member 1 has been slow for 3 s: check the device and other programs that write to it: C"),
            (|f| f.is_leader_a_witness = true, "the leader is a witness and commits no writes: start the data member that was running last: C"),
            (|f| (f.role, f.is_led) = (Some(Role::Learner), false), "the leader, member 2, is silent: C"),
            (|f| f.is_witness = true, "this witness has no contact with a leader that stores data: C"),
            (|f| f.leader = None, "no leader is known: C"),
            (|f| f.rejection = Some("R".into()), "no leader is known, and R: C"),
            (|f| f.unusable = Some(Unavailable::Quarantined("Q".into())), "this member is quarantined: Q: C"),
            (|f| f.is_draining = true, "about to shut down (server.drain): C"),
            (|f| f.is_stopping = true, "shutting down: C"),
        ];
        let mut facts = ready();
        for (change, text) in rows {
            change(&mut facts);
            assert_eq!(judge(facts.clone()).unwrap().describe(Some("C")), text);
        }
    }

    #[test]
    fn harmless_states_keep_a_member_ready() {
        let rows: [(Change, bool); 9] = [
            (|_| {}, true),
            (|f| f.commit_index = 1010, true),
            (|f| (f.commit_index, f.data_age) = (5000, Some(MAX_AGE)), true),
            (|f| (f.commit_index, f.data_age) = (5000, Some(2 * MAX_AGE)), false),
            (|f| f.stall = Some(Stall::Apply(9)), true),
            (|f| (f.impairment, f.is_leader_a_witness) = (Some(SLOW_DISK), true), true),
            (|f| f.is_led = false, true),
            (|f| (f.is_witness, f.is_caught_up) = (true, false), true),
            (|f| (f.is_witness, f.role) = (true, Some(Role::Leader)), false),
        ];
        for (change, is_ready) in rows {
            let mut facts = ready();
            change(&mut facts);
            assert_eq!(judge(facts.clone()).is_none(), is_ready, "{facts:?}");
        }
    }
}

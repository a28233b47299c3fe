//! The verdict of `metcd status`: how many voters can still fail. `ui/quorum.js` has the same rules.

use std::time::{Duration, Instant};

use metcd_client::{Client, MemberDetail};
use serde::Serialize;

/// Covers the round trips among the members for a linearizable read, also between continents.
const CONFIRMATION: Duration = Duration::from_millis(500);

/// The fault tolerance of a cluster.
#[derive(Debug, Serialize)]
pub(super) struct Verdict {
    state: State,
    voters: usize,
    /// The number of voters in a quorum.
    needed: usize,
    /// The IDs of the voters that the leader does not reach. Without a leader, those that the command does not reach.
    missing: Vec<u64>,
    /// Unknown without a leader.
    tolerated_failures: Option<usize>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum State {
    Available,
    /// A quorum responds, but has no leader.
    NoLeader,
    Lost,
    /// A member follows a leader that has not responded in time.
    Unknown,
}

/// The result of the status requests.
pub(super) struct Observed {
    /// The IDs of the members that have responded, possibly with an error.
    pub(super) responding: Vec<u64>,
    /// The member that provides the member list has a leader.
    pub(super) has_leader: bool,
    pub(super) has_silent_member: bool,
}

/// Returns the time for the leader's confirmation, if a member has not responded. That member can be the leader, or the last one of its
/// quorum, and the command may already have waited a whole timeout for it. `local_read` is the duration of a read without the leader.
fn confirmation_limit(local_read: Duration, timeout: Duration) -> Duration {
    timeout.min(CONFIRMATION + 4 * local_read)
}

impl Verdict {
    /// Asks one member. Returns `None` if it has no member list, as before the first start.
    pub(super) async fn ask(client: Client, observed: &Observed, timeout: Duration) -> Option<Verdict> {
        let client = client.with_timeout(timeout);
        let asked_at = Instant::now();
        let known = || async { client.clone().with_serializable_reads(true).membership().await.ok() };
        let (mut list, mut limit) = (None, timeout);
        if observed.has_silent_member || !observed.has_leader {
            list = Some(known().await?);
            limit = confirmation_limit(asked_at.elapsed(), timeout);
        }
        // The leader decides, because a firewall can hide a healthy member from this command.
        let confirming = client.clone().with_serializable_reads(false).with_timeout(limit);
        if observed.has_leader
            && let Ok(list) = confirming.membership().await
        {
            return Verdict::of(&list.members, |voter| voter.healthy != Some(false), State::Available);
        }
        let list = match list {
            Some(list) => list,
            None => known().await?,
        };
        let state = if observed.has_leader { State::Unknown } else { State::NoLeader };
        Verdict::of(&list.members, |voter| observed.responding.contains(&voter.id), state)
    }

    fn of(members: &[MemberDetail], is_healthy: impl Fn(&MemberDetail) -> bool, state: State) -> Option<Verdict> {
        let voters = members.iter().filter(|listed| listed.role == "voter");
        let (healthy, missing): (Vec<&MemberDetail>, Vec<&MemberDetail>) = voters.partition(|voter| is_healthy(voter));
        let voters = healthy.len() + missing.len();
        if voters == 0 {
            return None;
        }
        let needed = voters / 2 + 1;
        let state = match state {
            State::NoLeader if healthy.len() < needed => State::Lost,
            // The leader has just confirmed its quorum, so its two responses disagree.
            State::Available if healthy.len() < needed => State::Unknown,
            State::Available | State::NoLeader | State::Lost | State::Unknown => state,
        };
        // A witness cannot be the last copy of the data.
        let spare_copies = healthy.iter().filter(|voter| !voter.witness).count().saturating_sub(1);
        Some(Verdict {
            state,
            voters,
            needed,
            missing: missing.iter().map(|voter| voter.id).collect(),
            tolerated_failures: (state == State::Available).then(|| (healthy.len() - needed).min(spare_copies)),
        })
    }

    pub(super) fn is_healthy(&self) -> bool {
        self.state == State::Available && self.missing.is_empty()
    }

    pub(super) fn text(&self) -> String {
        let Verdict { voters, needed, .. } = self;
        let count = format!(
            "{} of {voters} voters respond, and a quorum is {needed}",
            voters - self.missing.len()
        );
        let missing = members(&self.missing);
        match self.state {
            State::Available => {
                let further = if self.missing.is_empty() { "" } else { "further " };
                let failures = match self.tolerated_failures.unwrap_or(0) {
                    0 => format!("no {further}failure"),
                    1 => format!("1 {further}failure"),
                    several => format!("{several} {further}failures"),
                };
                match self.missing.is_empty() {
                    true => format!("the cluster tolerates {failures}: {count}"),
                    false => format!("warning: the cluster tolerates {failures}: {count}. Start, reconnect or replace {missing}"),
                }
            }
            State::Lost => format!(
                "warning: the quorum is lost, so writes fail: {count}. Start or reconnect {missing}. If a firewall can hide a \
                 member from this command, run it on that member's machine. If a majority is permanently lost, see `metcd recover --help`"
            ),
            State::NoLeader => format!(
                "warning: the cluster has no leader, so writes fail: {count}. If this persists, read the notes of the members, and check \
                 that they reach each other's peer URLs"
            ),
            State::Unknown => format!("warning: the leader has not confirmed its quorum: {count}. Repeat this command"),
        }
    }
}

/// Returns `member 1` or `members 1, 2`.
pub(super) fn members(ids: &[u64]) -> String {
    let noun = if ids.len() == 1 { "member" } else { "members" };
    format!("{noun} {}", Vec::from_iter(ids.iter().map(u64::to_string)).join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn confirmation_is_short_and_grows_with_a_slow_link_up_to_the_timeout() {
        let limit = |ms| confirmation_limit(Duration::from_millis(ms), Duration::from_secs(2)).as_millis();
        assert_eq!([1, 200, 1000].map(limit), [504, 1300, 2000]);
    }
}

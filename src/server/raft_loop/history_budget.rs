//! Measures the budget of the history on all members, and reports the revisions that exceed it to the replica of the leader.
//!
//! [`metcd_core::resources::history`] has the rule. The search for the revision reads the store, so it runs outside of the replica task.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use metcd_core::resources::history::{Filling, MAX_BUDGET, MEMORY_FACTOR, MIN_AGE, Space};
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use super::NodeShared;
use crate::transport::Transport;

/// Time between two measurements, and the timeout of a peer.
const INTERVAL: Duration = Duration::from_secs(1);
/// Maximum time for which a write waits for the compaction of old history.
const MAX_DELAY: Duration = Duration::from_secs(10);
/// History of this age is older than [`MIN_AGE`] by more than the delay of a regular compaction.
const OLD: Duration = Duration::from_secs(MIN_AGE.as_secs() + 60);
/// Minimum time between two log messages about an early compaction.
const LOG_INTERVAL: Duration = Duration::from_hours(1);

/// The state that the task shares with the replica and the writes.
#[derive(Default)]
pub(crate) struct HistoryBudget {
    /// `history.retain` is not set.
    applies: bool,
    /// See [`Observed::history_over_budget`](metcd_core::replica::Observed::history_over_budget).
    exceeded_until: AtomicU64,
    /// Until this time, the budget is 0 because a write needs the space.
    needed_until: Mutex<Option<Instant>>,
    wanted: Notify,
}

impl HistoryBudget {
    pub(super) fn new(applies: bool) -> HistoryBudget {
        HistoryBudget {
            applies,
            ..HistoryBudget::default()
        }
    }

    pub(super) fn exceeded_until(&self) -> u64 {
        self.exceeded_until.load(Ordering::Relaxed)
    }
}

impl NodeShared {
    /// Returns the budget that the limits of this member permit. The leader adds the quotas, which are equal on all members.
    pub(crate) fn own_history_budget(&self) -> u64 {
        // The replay of the log passes through earlier sizes.
        if self.serving().is_err() {
            return MAX_BUDGET;
        }
        let (resources, bytes) = (&self.resources, self.reader.logical_bytes());
        let is_needed = self.history_budget.needed_until.lock().is_some_and(|until| Instant::now() < until);
        if is_needed || resources.shortage(bytes).is_some() {
            return 0;
        }
        let max_bytes = resources.max_store_bytes;
        let min_capacity = resources.memory.read().min_capacity;
        let snapshot_bytes = if self.store.backend() == "rocksdb" { 0 } else { bytes };
        let space = Space {
            store: (max_bytes > 0).then_some(Filling { bytes, max_bytes }),
            memory: min_capacity.map(|max_bytes| Filling {
                // The garbage of an earlier compaction, as after a restart, must not cause another one.
                bytes: match self.reader.is_collected() {
                    true => self.store.bytes(),
                    false => self.store.bytes().min(bytes * MEMORY_FACTOR),
                },
                max_bytes,
            }),
            spare_disk_bytes: resources.spare_disk_bytes.read().map(|spare| spare.saturating_sub(snapshot_bytes)),
        };
        space.budget()
    }

    fn has_history_of_age(&self, age: Duration) -> bool {
        let reader = &self.reader;
        reader.history_bytes() > 0 && reader.recorded_revision_at_age(age.as_millis() as u64) > reader.compacted_revision()
    }

    /// Lets a write that lacks space wait until the leader has compacted the old history. Returns whether that has happened.
    ///
    /// Only one large write or a burst between two measurements gets here, because the budget is otherwise 0 long before.
    pub(crate) async fn free_old_history(&self, deadline: Instant) -> bool {
        let budget = &self.history_budget;
        if !budget.applies || !self.has_history_of_age(OLD) {
            return false;
        }
        let now = Instant::now();
        *budget.needed_until.lock() = Some(now + MAX_DELAY);
        budget.wanted.notify_one();
        // The proposal needs the other half of the time.
        let until = now + MAX_DELAY.min(deadline.saturating_duration_since(now) / 2);
        let compacted = self.reader.wait_until(|| !self.has_history_of_age(OLD));
        timeout_at(until, compacted).await.is_ok()
    }
}

/// Runs until it is dropped. Returns at once with an explicit retention.
pub(crate) async fn follow_history_budget(shared: Arc<NodeShared>, transport: Transport) {
    let state = &shared.history_budget;
    if !state.applies || shared.is_witness {
        return;
    }
    let mut logged = None::<Instant>;
    let mut began = Instant::now();
    // The applied index of a count of the quotas, and its budget. An idle leader does not visit each counter again.
    let mut counted = (0, MAX_BUDGET);
    loop {
        // The timeout of an unreachable peer is part of the interval, because a write on another follower can wait for the next round.
        let _ = timeout_at(began + INTERVAL, state.wanted.notified()).await;
        began = Instant::now();
        // The result is ready before the history gets old.
        if shared.leader() != Some(shared.id) || !shared.has_history_of_age(MIN_AGE / 2) {
            state.exceeded_until.store(0, Ordering::Relaxed);
            continue;
        }
        let of_peers = budget_of_peers(&shared, &transport).await;
        let member = shared.clone();
        let search = move || {
            let usage = member.prefix_quotas.usage();
            let index = usage.applied_index();
            let of_quotas = if index == counted.0 { counted.1 } else { usage.history_budget() };
            let budget = member.own_history_budget().min(of_peers).min(of_quotas);
            ((index, of_quotas), budget, member.reader.revision_for_history_budget(budget))
        };
        // A leader with an unreadable store reports that itself, and resigns.
        let Ok((count, budget_bytes, Ok(revision))) = tokio::task::spawn_blocking(search).await else {
            continue;
        };
        counted = count;
        let is_early = revision > shared.reader.compacted_revision() && shared.has_history_of_age(OLD);
        if is_early && logged.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
            logged = Some(Instant::now());
            tracing::info!(
                budget_bytes,
                "history is too large to keep for seven days, revisions older than one hour are compacted earlier"
            );
        }
        state.exceeded_until.store(revision, Ordering::Relaxed);
    }
}

/// Ignores a peer that does not respond, so that its outage costs no history.
async fn budget_of_peers(shared: &NodeShared, transport: &Transport) -> u64 {
    let members = shared.reader.members();
    let peers = members.iter().filter(|member| member.id != shared.id && !member.witness);
    let tables = join_all(peers.map(|peer| transport.fetch_members(&peer.peer_url, INTERVAL))).await;
    tables.iter().flatten().map(reported_budget).fold(MAX_BUDGET, u64::min)
}

/// Reads a response of `GET /raft/members`. An older release reports only that it is full.
fn reported_budget(table: &Value) -> u64 {
    let by_alarm = if table["alarms"]["is_full"] == true { 0 } else { MAX_BUDGET };
    table["history_budget"].as_u64().unwrap_or(by_alarm)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn older_peer_limits_the_history_only_while_it_is_full() {
        assert_eq!(reported_budget(&json!({"alarms": {"is_full": false}})), MAX_BUDGET);
        assert_eq!(reported_budget(&json!({"alarms": {"is_full": true}})), 0);
        assert_eq!(reported_budget(&json!({"alarms": {"is_full": true}, "history_budget": 7})), 7);
    }
}

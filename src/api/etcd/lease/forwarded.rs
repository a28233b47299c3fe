//! The lease calls that etcd forwards to its leader: `LeaseKeepAlive` and `LeaseTimeToLive`.
//!
//! A holder can resign after `no leader`, and retry after other errors. A member without a leader must therefore report this error, but
//! not during an ordinary election.

use std::future::Future;
use std::pin::pin;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use crate::api::etcd::status::Status;
use crate::api::etcd::{Handlers, error};

/// Election timeouts that cover the detection of a failed leader and one failed election. Each takes up to 1.4 timeouts.
const ELECTION_TIMEOUTS: u32 = 3;
/// Time between the check for a leader and the deadline of the call, whose last attempt can fail slightly early.
const MARGIN: Duration = Duration::from_millis(200);

/// `name` has the form `etcdserverpb.KV/Range`.
pub(in crate::api::etcd) fn is_forwarded(name: &str) -> bool {
    matches!(name, "etcdserverpb.Lease/LeaseKeepAlive" | "etcdserverpb.Lease/LeaseTimeToLive")
}

impl Handlers {
    /// Returns the deadline of a forwarded call without a deadline of its client.
    pub(in crate::api::etcd) fn forwarding_deadline(&self, arrived: Instant) -> Instant {
        let raft = &self.config.raft;
        let election = raft.tick * raft.election_ticks as u32 * ELECTION_TIMEOUTS;
        self.api.deadline(arrived, None).max(arrived + election + MARGIN)
    }

    /// Fails a call that has outlasted an election, if the member still has no leader.
    pub(in crate::api::etcd) async fn unless_leaderless<T>(&self, arrived: Instant, call: impl Future<Output = T>) -> Result<T, Status> {
        let mut call = pin!(call);
        tokio::select! {
            // After a pause of the process, the call has timed out too.
            biased;
            () = sleep_until(self.forwarding_deadline(arrived) - MARGIN) => {}
            result = &mut call => return Ok(result),
        }
        if !self.api.is_led() {
            return Err(error::no_leader());
        }
        Ok(call.await)
    }
}

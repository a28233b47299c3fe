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
    /// Returns the deadline of a forwarded call without a deadline of its client. It can exceed `limits.max_timeout`.
    pub(in crate::api::etcd) fn forwarding_deadline(&self, arrived: Instant) -> Instant {
        self.api.deadline(arrived, None).max(arrived + self.election_time() + MARGIN)
    }

    fn election_time(&self) -> Duration {
        let raft = &self.config.raft;
        raft.tick * raft.election_ticks as u32 * ELECTION_TIMEOUTS
    }

    /// Fails a call that has outlasted an election, if the member still has no leader.
    pub(in crate::api::etcd) async fn unless_leaderless<T>(&self, arrived: Instant, call: impl Future<Output = T>) -> Result<T, Status> {
        let mut call = pin!(call);
        let last_check = self.forwarding_deadline(arrived) - MARGIN;
        // A call can also wait for a slow leader. An election that begins only then is shorter than the time between these checks.
        for check in [last_check - self.election_time() / 2, last_check] {
            tokio::select! {
                // After a pause of the process, the call has timed out too.
                biased;
                () = sleep_until(check) => {}
                result = &mut call => return Ok(result),
            }
            if self.api.is_led() {
                return Ok(call.await);
            }
        }
        Err(error::no_leader())
    }
}

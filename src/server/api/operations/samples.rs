//! The recent history of this member's status, so that a chart is complete when it opens. It is neither replicated nor stored.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::Api;
use super::context::Caller;
use super::error::FailedRequest;
use super::request::Request;

const INTERVAL: Duration = Duration::from_secs(2);
/// Five minutes. The oldest sample is dropped.
const MAX_SAMPLES: usize = 151;

/// The status at one point in time.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Sample {
    /// The time of the sample.
    pub at: Instant,
    /// The revision of the local state.
    pub revision: u64,
    pub term: u64,
    /// The leader, if known.
    pub leader: Option<u64>,
    /// The most entries that a member lacks. Only the leader knows it.
    pub lag: Option<u64>,
}

#[derive(Debug, Default)]
pub(super) struct Samples(Mutex<VecDeque<Sample>>);

impl Api {
    /// Takes samples until the future is dropped.
    pub(crate) async fn take_samples(self) {
        loop {
            // Fails only while the member loads the users.
            if let Ok(node) = self.0.access.authorized_node(&Caller::Local, Request::Status) {
                let status = node.status();
                // The position of a member is 0 until it has responded in this term.
                let indexes = || status.peers.iter().map(|peer| peer.match_index).filter(|&index| index > 0);
                let sample = Sample {
                    at: Instant::now(),
                    revision: node.reader().revision(),
                    term: status.term,
                    leader: status.leader,
                    lag: indexes().max().zip(indexes().min()).map(|(newest, oldest)| newest - oldest),
                };
                let mut samples = self.0.samples.0.lock();
                if samples.len() == MAX_SAMPLES {
                    samples.pop_front();
                }
                samples.push_back(sample);
            }
            tokio::time::sleep(INTERVAL).await;
        }
    }

    /// Returns the samples of the last five minutes, oldest first.
    pub(crate) fn samples(&self, caller: &Caller) -> Result<Vec<Sample>, FailedRequest> {
        self.0.access.authorized_node(caller, Request::Status)?;
        Ok(self.0.samples.0.lock().iter().copied().collect())
    }
}

//! Tracks peers that report in their responses that they cannot reach this member, and rejected requests.

mod rejections;

use std::collections::HashMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// A longer gap between reports starts a new series, because the older report may be from an earlier term as leader.
const SAME_SERIES_WITHIN: Duration = Duration::from_secs(5);

/// The latest report of a peer.
#[derive(Debug)]
struct Report {
    /// Duration for which the peer's requests have been failing.
    age: Duration,
    /// Start of the uninterrupted series of reports.
    since: Instant,
    told: Instant,
}

/// The reasons why messages between running members do not arrive.
#[derive(Debug, Default)]
pub(crate) struct Unreached {
    /// By member.
    reports: Mutex<HashMap<u64, Report>>,
    pub(crate) rejections: rejections::Rejections,
}

impl Unreached {
    /// Records that `member` has been unable to reach this member for `age`. `None` clears the report.
    pub(crate) fn note(&self, member: u64, age: Option<Duration>) {
        let mut reports = self.reports.lock();
        let Some(age) = age else {
            reports.remove(&member);
            return;
        };
        let told = Instant::now();
        let before = reports.get(&member).filter(|report| report.told.elapsed() < SAME_SERIES_WITHIN);
        let since = before.map_or(told, |report| report.since);
        reports.insert(member, Report { age, since, told });
    }

    /// Returns the peers that have been unable to reach this member for twice `timeout` and have reported it for `timeout`. The second
    /// condition ignores a single stale report after a process pause. Peers repeat the report in every response, so a report expires after
    /// `timeout`.
    pub(crate) fn lasting(&self, timeout: Duration) -> Vec<u64> {
        let mut reports = self.reports.lock();
        reports.retain(|_, report| report.told.elapsed() <= timeout);
        let is_lasting = |report: &Report| report.age >= 2 * timeout && report.told.duration_since(report.since) >= timeout;
        let lasting = reports.iter().filter(|(_, report)| is_lasting(report));
        lasting.map(|(&member, _)| member).collect()
    }
}

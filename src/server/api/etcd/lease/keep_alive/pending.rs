//! The requests of one `LeaseKeepAlive` stream that have no response yet.
//!
//! etcd's Go client repeats every pending request twice per second. After an election, most of the backlog is repetitions, and leases
//! would expire behind them. A lease therefore has one renewal at a time, which serves all requests that arrived before its start.
//!
//! Responses have the order of their requests, as in etcd, unless a renewal takes long. Each response names its lease.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::time::Duration;

use tokio::time::Instant;

/// Time for which a result waits for the responses to earlier requests.
const KEEPS_ORDER_FOR: Duration = Duration::from_millis(100);

/// The result of a renewal.
#[derive(Debug, Clone)]
pub(super) struct Completed<T> {
    pub(super) result: T,
    pub(super) at: Instant,
}

/// Requests are identified by their position in the stream.
#[derive(Debug)]
pub(super) struct PendingRenewals<T> {
    received: usize,
    responded: usize,
    /// The position after the latest request that has a response.
    next_in_order: usize,
    /// The requests that need the next renewal of their lease.
    queued: HashMap<i64, Vec<usize>>,
    /// The leases that are in `queued` and not in `running`, oldest first.
    startable: VecDeque<i64>,
    running: HashMap<i64, Vec<usize>>,
    completed: BTreeMap<usize, Completed<T>>,
}

impl<T: Clone> PendingRenewals<T> {
    pub(super) fn new() -> PendingRenewals<T> {
        PendingRenewals {
            received: 0,
            responded: 0,
            next_in_order: 0,
            queued: HashMap::new(),
            startable: VecDeque::new(),
            running: HashMap::new(),
            completed: BTreeMap::new(),
        }
    }

    /// Returns the number of requests without a response.
    pub(super) fn len(&self) -> usize {
        self.received - self.responded
    }

    pub(super) fn add(&mut self, lease: i64) {
        let requests = self.queued.entry(lease).or_default();
        if requests.is_empty() && !self.running.contains_key(&lease) {
            self.startable.push_back(lease);
        }
        requests.push(self.received);
        self.received += 1;
    }

    /// Returns the next lease to renew.
    pub(super) fn start(&mut self) -> Option<i64> {
        let lease = self.startable.pop_front()?;
        let requests = self.queued.remove(&lease).unwrap_or_default();
        self.running.insert(lease, requests);
        Some(lease)
    }

    pub(super) fn complete(&mut self, lease: i64, completed: &Completed<T>) {
        for request in self.running.remove(&lease).unwrap_or_default() {
            self.completed.insert(request, completed.clone());
        }
        if self.queued.contains_key(&lease) {
            self.startable.push_back(lease);
        }
    }

    /// Returns the time at which the first result overtakes the earlier requests.
    pub(super) fn overtakes_at(&self) -> Option<Instant> {
        let (_, completed) = self.completed.first_key_value()?;
        Some(completed.at + KEEPS_ORDER_FOR)
    }

    /// Returns the result for the next response.
    pub(super) fn pop(&mut self, now: Instant) -> Option<Completed<T>> {
        let first = self.completed.first_entry()?;
        let request = *first.key();
        if request > self.next_in_order && now < first.get().at + KEEPS_ORDER_FOR {
            return None;
        }
        self.next_in_order = self.next_in_order.max(request + 1);
        self.responded += 1;
        Some(first.remove())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn started(backlog: &mut PendingRenewals<i64>, leases: &[i64]) -> Vec<i64> {
        leases.iter().for_each(|&lease| backlog.add(lease));
        std::iter::from_fn(|| backlog.start()).collect()
    }

    fn responses(backlog: &mut PendingRenewals<i64>, renewed: &[i64], at: Instant) -> Vec<i64> {
        for &lease in renewed {
            backlog.complete(lease, &Completed { result: lease, at });
        }
        std::iter::from_fn(|| backlog.pop(at)).map(|completed| completed.result).collect()
    }

    #[test]
    fn requests_share_a_later_renewal_of_their_lease_and_keep_their_order() {
        let (mut backlog, now) = (PendingRenewals::new(), Instant::now());
        assert_eq!(started(&mut backlog, &[1, 2, 1]), [1, 2]);
        assert!(started(&mut backlog, &[1, 1]).is_empty());
        assert!(responses(&mut backlog, &[2], now).is_empty());
        assert_eq!(responses(&mut backlog, &[1], now), [1, 2, 1]);
        assert_eq!(started(&mut backlog, &[]), [1]);
        assert_eq!(responses(&mut backlog, &[1], now), [1, 1]);
        assert_eq!(backlog.len(), 0);
    }

    #[test]
    fn slow_renewal_does_not_block_other_leases() {
        let (mut backlog, now) = (PendingRenewals::new(), Instant::now());
        started(&mut backlog, &[1, 2]);
        assert!(responses(&mut backlog, &[2], now).is_empty());
        let later = backlog.overtakes_at().unwrap();
        assert_eq!(responses(&mut backlog, &[], later), [2]);
        assert_eq!(started(&mut backlog, &[3]), [3]);
        assert_eq!(responses(&mut backlog, &[3], later), [3], "the slow renewal is overtaken only once");
        assert_eq!(responses(&mut backlog, &[1], later), [1]);
        assert_eq!(backlog.len(), 0);
    }
}

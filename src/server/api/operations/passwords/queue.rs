//! A bounded queue that is fair among client networks and, within a network, among user names.
//!
//! Clients behind a proxy share an address, so a fixed limit per address would let one client lock out all of them. The order does not
//! depend on whether a user exists, because the latency would reveal that.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};

/// At about 30 ms per hash, a full queue drains within the default request timeout.
pub(super) const CAPACITY: usize = 128;

/// The origin of a job.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Source {
    network: Option<IpAddr>,
    /// A hash, because the length of a claimed name is not limited.
    user: blake3::Hash,
}

impl Source {
    pub(super) fn new(address: Option<IpAddr>, user: &str) -> Source {
        Source {
            network: address.map(network_of),
            user: blake3::hash(user.as_bytes()),
        }
    }
}

/// Returns an IPv4 address unchanged. For IPv6, returns the /64 network, because one host can use all of its addresses.
pub(super) fn network_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address => address,
    }
}

/// Pending jobs. The first job runs next.
pub(super) struct FairQueue<T>(Vec<(Source, T)>);

impl<T> FairQueue<T> {
    pub(super) fn new() -> FairQueue<T> {
        FairQueue(Vec::new())
    }

    /// Adds a job. If the queue is full, drops the last job of the busiest user in the busiest network, which can be the new job.
    pub(super) fn push(&mut self, source: Source, job: T) {
        self.0.push((source, job));
        if self.0.len() <= CAPACITY {
            return;
        }
        let (mut by_network, mut by_user) = (HashMap::new(), HashMap::new());
        for (source, _) in &self.0 {
            *by_network.entry(source.network).or_insert(0) += 1;
            *by_user.entry(*source).or_insert(0) += 1;
        }
        let load = |source: &Source| (by_network[&source.network], by_user[source]);
        if let Some(at) = (0..self.0.len()).max_by_key(|&at| load(&self.0[at].0)) {
            self.0.remove(at);
        }
    }

    /// Takes the next job. Moves the jobs of its network to the back, and the jobs of its user behind them.
    pub(super) fn pop(&mut self) -> Option<T> {
        let (served, job) = (!self.0.is_empty()).then(|| self.0.remove(0))?;
        self.0
            .sort_by_key(|(source, _)| (source.network == served.network, *source == served));
        Some(job)
    }

    pub(super) fn retain(&mut self, keep: impl Fn(&T) -> bool) {
        self.0.retain(|(_, job)| keep(job));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn push(queue: &mut FairQueue<String>, address: &str, user: &str) {
        queue.push(Source::new(Some(address.parse().unwrap()), user), user.to_owned());
    }

    fn drain(mut queue: FairQueue<String>) -> Vec<String> {
        std::iter::from_fn(|| queue.pop()).collect()
    }

    #[test]
    fn a_flood_for_one_user_delays_other_users_at_the_address_by_one_job() {
        let mut queue = FairQueue::new();
        for user in ["alice", "bob"] {
            (0..2 * CAPACITY).for_each(|_| push(&mut queue, "10.0.0.1", "mallory"));
            push(&mut queue, "10.0.0.1", user);
        }
        let order = drain(queue);
        assert_eq!(order.len(), CAPACITY);
        assert_eq!(order[..4], ["mallory", "alice", "bob", "mallory"]);
    }

    #[test]
    fn a_flood_with_many_names_from_one_network_alternates_with_other_networks() {
        let mut queue = FairQueue::new();
        for _ in 0..2 {
            (0..2 * CAPACITY).for_each(|n| push(&mut queue, &format!("2001:db8::{n:x}"), &n.to_string()));
            push(&mut queue, "10.0.0.1", "alice");
        }
        let order = drain(queue);
        assert_eq!(order.len(), CAPACITY);
        assert_eq!(order[..4], ["0", "alice", "1", "alice"]);
    }
}

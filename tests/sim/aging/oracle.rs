//! Checks the time limits, the sizes and the identifiers of an aging cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, ControlFlow};

use metcd_core::kv_store::{KvStore as _, Order, Table};
use metcd_core::state::StateReader;
use metcd_core::state::command::KeySpan;
use metcd_core::state::reader::RangeQuery;

use super::SECOND;
use super::cluster::Cluster;

/// Something that the cluster deletes after a time.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Item {
    Lease(u64),
    Token(u64),
    IdempotencyRecord(String),
    /// The history before this revision.
    History(u64),
}

impl Item {
    fn exists(&self, reader: &StateReader) -> bool {
        match self {
            Item::Lease(id) => reader.lease(*id).is_some(),
            Item::Token(id) => reader.token_ttl(*id).is_some(),
            Item::IdempotencyRecord(key) => reader.has_stored_result(key, None),
            Item::History(revision) => reader.compacted_revision() < *revision,
        }
    }

    fn kind(&self) -> &'static str {
        match self {
            Item::Lease(_) => "lease",
            Item::Token(_) => "token",
            Item::IdempotencyRecord(_) => "idempotency record",
            Item::History(_) => "history",
        }
    }
}

#[derive(Debug, Clone, Copy)]
struct Lifetime {
    ttl_ms: u64,
    earliest_ms: u64,
    latest_ms: u64,
    /// The time until which the first failover restarts the TTL of a lease.
    restarts_until_ms: Option<u64>,
    is_extended: bool,
}

#[derive(Default)]
pub struct Oracle {
    alive: BTreeMap<Item, Lifetime>,
    /// The IDs that clients have received from any cluster.
    assigned: BTreeSet<Item>,
    /// The kinds that were seen to expire.
    pub expired: BTreeSet<&'static str>,
    /// The first example of each kind of fault.
    pub faults: BTreeMap<String, String>,
}

impl Oracle {
    pub fn fault(&mut self, kind: impl Into<String>, example: String) {
        self.faults.entry(kind.into()).or_insert(example);
    }

    pub fn note_assigned(&mut self, item: &Item) {
        if !self.assigned.insert(item.clone()) {
            self.fault(format!("repeated {} ID", item.kind()), format!("{item:?}"));
        }
    }

    /// A cluster without data has none of the old users, and counts its tokens from 1.
    pub fn note_empty_cluster(&mut self) {
        self.assigned.retain(|item| !matches!(item, Item::Token(_)));
    }

    /// Expects that the item is deleted after `ttl_ms`, within 10 %, the intervals of the leader's checks and `slack_ms`.
    pub fn expect(&mut self, item: Item, ttl_ms: u64, slack_ms: u64, now_ms: u64) {
        let earliest_ms = now_ms + ttl_ms;
        let latest_ms = earliest_ms + ttl_ms / 10 + 3 * SECOND + slack_ms;
        self.alive.insert(
            item,
            Lifetime {
                ttl_ms,
                earliest_ms,
                latest_ms,
                restarts_until_ms: Some(now_ms + ttl_ms * 2 / 3 + SECOND),
                is_extended: false,
            },
        );
    }

    /// After a late renewal, failovers can give each lease one more TTL, once.
    pub fn note_late_holder(&mut self) {
        for (item, lifetime) in &mut self.alive {
            if matches!(item, Item::Lease(_)) && !lifetime.is_extended {
                lifetime.is_extended = true;
                lifetime.latest_ms += lifetime.ttl_ms + SECOND;
            }
        }
    }

    /// Cluster time stops without a leader, and a crash loses the time since the last entry.
    pub fn note_outage(&mut self, began_ms: u64, ms: u64) {
        for (item, lifetime) in &mut self.alive {
            let unrecorded_ms = match item {
                Item::Lease(_) | Item::Token(_) => SECOND,
                Item::IdempotencyRecord(_) | Item::History(_) => (lifetime.ttl_ms / 50).clamp(SECOND, 30 * SECOND),
            };
            lifetime.latest_ms += ms + unrecorded_ms;
            if let Item::Lease(_) = item
                && lifetime.restarts_until_ms.take().is_some_and(|until_ms| began_ms <= until_ms)
            {
                let elapsed_ms = began_ms - (lifetime.earliest_ms - lifetime.ttl_ms);
                // Further failovers can add three quarters of the TTL.
                lifetime.latest_ms += elapsed_ms + lifetime.ttl_ms * 3 / 4 + SECOND;
            }
        }
    }

    /// A restore gives each lease its full TTL, because the old cluster can have renewed it.
    pub fn note_restore(&mut self, cluster: &Cluster, began_ms: u64) {
        self.alive.clear();
        for lease in cluster.reader().leases() {
            let item = Item::Lease(lease.id);
            self.expect(item, lease.ttl_ms, 6 * SECOND, began_ms);
        }
        self.note_outage(began_ms, cluster.now_ms - began_ms);
    }

    /// Returns the longest tick that does not distort a time limit.
    pub fn longest_tick_ms(&self) -> u64 {
        let shortest_ms = self.alive.values().map(|lifetime| lifetime.ttl_ms).min();
        shortest_ms.map_or(u64::MAX, |ttl_ms| (ttl_ms / 60).max(SECOND / 2))
    }

    pub fn check_times(&mut self, cluster: &Cluster) {
        let reader = cluster.reader();
        let now_ms = cluster.now_ms;
        let mut ended = Vec::new();
        self.alive.retain(|item, lifetime| {
            let exists = item.exists(&reader);
            let has_ended = !exists || now_ms > lifetime.latest_ms;
            if has_ended {
                ended.push((item.clone(), *lifetime, exists));
            }
            !has_ended
        });
        for (item, lifetime, exists) in ended {
            let example = format!("{item:?} with {lifetime:?} at {now_ms}");
            if exists {
                self.fault(format!("late {}", item.kind()), example);
            } else if now_ms < lifetime.earliest_ms {
                self.fault(format!("early {}", item.kind()), example);
            } else {
                self.expired.insert(item.kind());
            }
        }
    }

    /// Recounts the size of a store without history.
    pub fn check_size(&mut self, cluster: &Cluster) {
        let reader = cluster.reader();
        if reader.compacted_revision() < reader.revision() {
            return;
        }
        let kvs = reader.range(&RangeQuery::of(KeySpan::prefix(b""))).unwrap().kvs;
        let bytes: usize = kvs.iter().map(|kv| kv.key.len() + kv.value.len() + 64).sum();
        if reader.logical_bytes() != bytes as u64 {
            self.fault("store size", format!("{} instead of {bytes}", reader.logical_bytes()));
        }
    }

    /// Checks that nothing but `keys` keys is left after everything has expired.
    pub fn check_tables(&mut self, cluster: &Cluster, keys: u64) {
        let reader = cluster.reader();
        if (reader.lease_count(), reader.idempotency_len()) != (0, 0) {
            self.fault(
                "counters",
                format!("{} leases, {} records", reader.lease_count(), reader.idempotency_len()),
            );
        }
        for (store, log_entries) in cluster.disks() {
            if log_entries > 1_000 {
                self.fault("long log", format!("{log_entries} entries"));
            }
            for (table, max) in [
                (Table::Meta, 10),
                (Table::Session, 10),
                (Table::Member, 4),
                (Table::Auth, 1),
                (Table::Lease, 0),
                (Table::LeaseKey, 0),
                (Table::Idempotency, 0),
                // The deletion at the compacted revision stays.
                (Table::Index, keys + 1),
                (Table::Revision, keys + 1),
            ] {
                let mut sizes = Vec::new();
                let mut visit = |_: &[u8], record: &[u8]| {
                    sizes.push(record.len());
                    ControlFlow::Continue(())
                };
                store
                    .scan(table, (Bound::Unbounded, Bound::Unbounded), Order::Asc, &mut visit)
                    .unwrap();
                if sizes.len() as u64 > max || sizes.iter().any(|size| *size > 4096) {
                    self.fault(format!("growing table {table:?}"), format!("records of {sizes:?} bytes"));
                }
            }
        }
    }
}

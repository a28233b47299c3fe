//! The senders of recent requests that this member rejected because they belong to another cluster, or because it has no cluster yet.
//!
//! A request only names a URL to probe. With peer TLS, the listener has authenticated the sender, and the probe authenticates the response.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use metcd_setup::config::parse_etcd_peer_url;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::probe::Contact;
use crate::transport::SenderIdentity;

/// A running cluster retries a member every 500 ms, and a member without a leader at each election timeout.
const KEEP_FOR: Duration = Duration::from_secs(4);
/// Further senders are ignored until an entry expires.
const MAX_CONTACTS: usize = 32;

/// The time of the last request of each contact.
#[derive(Default)]
pub(crate) struct Contacts {
    last: Mutex<BTreeMap<Contact, Instant>>,
    /// Signals a new sender that addresses a member.
    pub arrived: Notify,
}

impl Contacts {
    pub(crate) fn note(&self, sender: &SenderIdentity<'_>, to: u64) {
        let Some(peer_url) = sender.peer_url.and_then(|url| parse_etcd_peer_url(url).ok()) else {
            return;
        };
        let mut last = self.last.lock();
        last.retain(|_, at| at.elapsed() < KEEP_FOR);
        let key = Contact {
            peer_url,
            cluster_id: sender.cluster_id,
            addressed: to,
        };
        if (last.len() < MAX_CONTACTS || last.contains_key(&key)) && last.insert(key, Instant::now()).is_none() && to != 0 {
            self.arrived.notify_one();
        }
    }

    /// Returns the highest addressed member by peer URL.
    pub(crate) fn recent(&self) -> BTreeMap<String, u64> {
        let mut highest = BTreeMap::new();
        for contact in self.all() {
            let addressed = highest.entry(contact.peer_url).or_insert(0);
            *addressed = contact.addressed.max(*addressed);
        }
        highest
    }

    /// Returns the contacts that have not expired.
    pub(crate) fn all(&self) -> BTreeSet<Contact> {
        let last = self.last.lock();
        let recent = last.iter().filter(|(_, at)| at.elapsed() < KEEP_FOR);
        recent.map(|(key, _)| key.clone()).collect()
    }
}

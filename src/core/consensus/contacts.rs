//! The last contact with each peer.
//!
//! Only a response proves reachability: a peer with a wrong address or behind a firewall can still send. `recent_active` of raft-rs is
//! unsuitable because it is cleared once per election timeout.

use std::collections::BTreeMap;

use super::units::Tick;

#[derive(Debug, Default)]
struct Contact {
    message: Tick,
    response: Option<Tick>,
}

/// The ticks of the last message and the last response from each peer. A response also counts as a message.
#[derive(Debug, Default)]
pub(super) struct Contacts(BTreeMap<u64, Contact>);

impl Contacts {
    pub(super) fn note(&mut self, peer: u64, now: Tick, is_response: bool) {
        let contact = self.0.entry(peer).or_default();
        contact.message = now;
        if is_response {
            contact.response = Some(now);
        }
    }

    pub(super) fn last_message(&self, peer: u64) -> Option<Tick> {
        self.0.get(&peer).map(|contact| contact.message)
    }

    pub(super) fn last_response(&self, peer: u64) -> Option<Tick> {
        self.0.get(&peer)?.response
    }
}

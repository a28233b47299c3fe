//! Address failover for a peer. The registered URL is tried first, then the advertised and the configured URL.
//!
//! An address change therefore needs no quorum.

use metcd_core::sender::Turn;
use parking_lot::Mutex;
use reqwest::Url;

use super::error::url_of;

/// Error codes that indicate a different server at the peer's address.
pub(super) const WRONG_SERVER_CODES: [&str; 3] = [WRONG_RECEIVER, SUCCESSION, "cluster_mismatch"];
pub(super) const WRONG_RECEIVER: &str = "wrong_receiver";
/// A new member has the address of the receiver, which needs no operator.
pub(super) const SUCCESSION: &str = "receiver_replaced";

/// The addresses of one peer. The current address is used until it fails.
pub(super) struct PeerAddresses(Mutex<Inner>);

struct Inner {
    /// Address in the member table.
    known: PeerAddress,
    /// Address that the peer advertises.
    named: Option<PeerAddress>,
    /// Address in the configuration.
    listed: Option<PeerAddress>,
    /// Current address.
    now: PeerAddress,
    /// Number of address changes. Used to ignore failures at an earlier address.
    turn: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct PeerAddress {
    base: String,
    /// URL of the `/raft` route.
    url: Url,
}

impl PeerAddress {
    /// Returns `None` if `base` is not a URL.
    fn new(base: &str) -> Option<PeerAddress> {
        let url = url_of(base, "raft").ok()?;
        Some(PeerAddress {
            base: base.to_owned(),
            url,
        })
    }
}

impl Inner {
    /// Returns the address after the current one, wrapping around to the registered address.
    fn next(&self) -> &PeerAddress {
        let all = [Some(&self.known), self.named.as_ref(), self.listed.as_ref()];
        let mut others = all.into_iter().flatten().skip_while(|place| **place != self.now);
        others.find(|place| **place != self.now).unwrap_or(&self.known)
    }
}

impl PeerAddresses {
    /// Creates the list from the registered URL `known` and the configured URL `listed`. Returns `None` if `known` is invalid.
    pub(super) fn new(known: &str, listed: Option<&str>) -> Option<PeerAddresses> {
        let known = PeerAddress::new(known)?;
        Some(PeerAddresses(Mutex::new(Inner {
            now: known.clone(),
            known,
            named: None,
            listed: listed.and_then(PeerAddress::new),
            turn: 0,
        })))
    }

    pub(super) fn turn(&self) -> Turn {
        Turn(self.0.lock().turn)
    }

    /// Returns the current URL of the `/raft` route.
    pub(super) fn url(&self) -> Url {
        self.0.lock().now.url.clone()
    }

    /// Returns the current base URL.
    pub(super) fn base(&self) -> String {
        self.0.lock().now.base.clone()
    }

    /// Whether the registered or the configured address satisfies `predicate`. The advertised address is unverified and does not count.
    pub(super) fn any_trusted(&self, predicate: impl Fn(&Url) -> bool) -> bool {
        let inner = self.0.lock();
        std::iter::once(&inner.known)
            .chain(&inner.listed)
            .any(|address| predicate(&address.url))
    }

    /// Whether the peer has only one address.
    pub(super) fn is_single(&self) -> bool {
        let inner = self.0.lock();
        *inner.next() == inner.now
    }

    /// Switches to the next address after a failure in `turn`. Returns `true` if it is untried in this cycle and needs no backoff.
    pub(super) fn leave(&self, turn: Turn) -> bool {
        let mut inner = self.0.lock();
        let next = inner.next().clone();
        if inner.turn != turn.0 || next == inner.now {
            return false;
        }
        inner.turn += 1;
        inner.now = next;
        inner.now != inner.known
    }

    /// Whether `base` is the registered address. If `base` is the current address, it becomes the registered address.
    pub(super) fn is_known_as(&self, base: &str) -> bool {
        let mut inner = self.0.lock();
        if inner.now.base == base {
            inner.known = inner.now.clone();
        }
        inner.known.base == base
    }

    /// Replaces the configured URL.
    pub(super) fn set_listed(&self, listed: Option<&str>) {
        self.0.lock().listed = listed.and_then(PeerAddress::new);
    }

    /// Records the URL that the peer advertises.
    pub(super) fn note_named(&self, base: &str) {
        let mut inner = self.0.lock();
        if inner.named.as_ref().is_none_or(|named| named.base != base)
            && let Some(named) = PeerAddress::new(base)
        {
            inner.named = Some(named);
        }
    }

    /// Returns the URL that the peer last advertised, if any.
    pub(super) fn named(&self) -> Option<String> {
        self.0.lock().named.as_ref().map(|named| named.base.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_tried_in_order_on_failure() {
        let addresses = PeerAddresses::new("http://a:1", Some("http://c:1")).unwrap();
        addresses.note_named("no URL");
        addresses.note_named("http://b:1");
        let first = addresses.turn();
        assert_eq!(addresses.url().as_str(), "http://a:1/raft");
        assert!(addresses.leave(first), "b is tried next");
        assert!(!addresses.leave(first), "the other stream's failure at a does not affect b");
        assert_eq!(addresses.base(), "http://b:1");
        assert!(addresses.leave(addresses.turn()));
        assert_eq!(addresses.base(), "http://c:1");
        assert!(!addresses.leave(addresses.turn()), "all were tried");
        assert_eq!(addresses.base(), "http://a:1");
    }

    #[test]
    fn single_address_is_retried() {
        let addresses = PeerAddresses::new("http://a:1", Some("http://a:1")).unwrap();
        addresses.note_named("http://a:1");
        assert!(addresses.is_single() && !addresses.leave(addresses.turn()));
        assert_eq!(addresses.base(), "http://a:1");
        assert!(PeerAddresses::new("no URL", None).is_none());
    }

    #[test]
    fn newly_registered_address_stays_in_use() {
        let addresses = PeerAddresses::new("http://a:1", None).unwrap();
        addresses.note_named("http://b:1");
        addresses.leave(addresses.turn());
        assert!(!addresses.is_known_as("http://c:1") && addresses.is_known_as("http://a:1"));
        assert!(addresses.is_known_as("http://b:1"));
        assert_eq!((addresses.base(), addresses.is_single()), ("http://b:1".to_owned(), true));
    }

    #[test]
    fn previously_advertised_address_is_used_until_it_fails() {
        let addresses = PeerAddresses::new("http://a:1", None).unwrap();
        addresses.note_named("http://b:1");
        addresses.leave(addresses.turn());
        addresses.note_named("http://c:1");
        assert_eq!(addresses.base(), "http://b:1");
        assert!(!addresses.leave(addresses.turn()));
        assert_eq!(addresses.base(), "http://a:1");
        assert!(addresses.leave(addresses.turn()));
        assert_eq!(addresses.base(), "http://c:1");
    }
}

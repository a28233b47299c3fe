//! Limits the audit lines of rejected requests, so that clients cannot fill the disk. Suppressed lines are counted and summarized.
//!
//! Each combination of client address and user has a budget, so one client cannot hide the requests of other clients. Requests that name
//! no existing user have a separate total, so they cannot hide attempts on real accounts.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use parking_lot::Mutex;

use super::AUDIT_TARGET;

/// The budgets apply to this time from the first rejection.
const WINDOW: Duration = Duration::from_secs(60);
const LINES_PER_SOURCE: u64 = 60;
/// Applies separately to requests with and without a user. Also bounds the number of tracked sources.
const LINES_IN_TOTAL: u64 = 300;

/// Global, like the subscriber that it protects. `None` between windows.
static CURRENT: Mutex<Option<Window>> = Mutex::new(None);

/// Client address and user name.
type Source = (Option<IpAddr>, Option<String>);

#[derive(Default)]
struct Window {
    sources: BTreeMap<Source, Counts>,
    logged_with_user: u64,
    logged_without_user: u64,
}

#[derive(Default)]
struct Counts {
    logged: u64,
    suppressed: u64,
}

impl Window {
    fn admit(&mut self, source: Source) -> bool {
        let total = if source.1.is_some() {
            &mut self.logged_with_user
        } else {
            &mut self.logged_without_user
        };
        let has_budget = *total < LINES_IN_TOTAL;
        // After the total is used up, new sources share one counter.
        let is_tracked = has_budget || self.sources.contains_key(&source);
        let counts = self.sources.entry(if is_tracked { source } else { (None, None) }).or_default();
        if !has_budget || counts.logged >= LINES_PER_SOURCE {
            counts.suppressed += 1;
            return false;
        }
        counts.logged += 1;
        *total += 1;
        true
    }
}

/// Counts a rejected request and returns whether to write its audit line. `user` must be an existing user, because a client can invent
/// any number of names. Must be called within a Tokio runtime.
pub(crate) fn admit_rejection(address: Option<IpAddr>, user: Option<&str>) -> bool {
    let source = (address, user.map(str::to_owned));
    let mut current = CURRENT.lock();
    let is_first = current.is_none();
    let is_admitted = current.get_or_insert_default().admit(source);
    drop(current);
    if is_first {
        tokio::spawn(async {
            tokio::time::sleep(WINDOW).await;
            close_window();
        });
    }
    is_admitted
}

/// Resets the budgets and logs the number of suppressed lines of each source.
pub(super) fn close_window() {
    let window = CURRENT.lock().take().unwrap_or_default();
    for ((address, user), Counts { suppressed, .. }) in window.sources {
        if suppressed > 0 {
            let client = address.map(tracing::field::display);
            tracing::info!(target: AUDIT_TARGET, client, claimed_user = user, suppressed, "audit lines of rejected requests were suppressed");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn source(host: u32, user: Option<&str>) -> Source {
        (Some(host.to_be_bytes().into()), user.map(str::to_owned))
    }

    #[test]
    fn one_source_does_not_use_the_budget_of_other_sources() {
        let mut window = Window::default();
        assert_eq!((0..10_000).filter(|_| window.admit(source(1, Some("alice")))).count(), 60);
        assert!(window.admit(source(2, Some("alice"))) && window.admit(source(1, Some("bob"))) && window.admit(source(1, None)));
    }

    #[test]
    fn lines_and_memory_are_bounded_for_many_addresses_and_all_requests_are_counted() {
        let mut window = Window::default();
        assert_eq!((0..10_000).filter(|&host| window.admit(source(host, None))).count(), 300);
        assert_eq!(window.sources.len(), 301);
        assert_eq!(window.sources.values().map(|counts| counts.suppressed).sum::<u64>(), 9_700);
        assert!(window.admit(source(1, Some("alice"))));
    }
}

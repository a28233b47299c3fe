//! Counts the watches and pending proposals of each user. [`Tier::admits`] defines the shares.
//!
//! [`Tier::admits`]: metcd_core::state::auth::share::Tier::admits

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;

use metcd_core::state::auth::share::Consumer;
use parking_lot::Mutex;

/// The permits in use for one resource.
#[derive(Default)]
pub(super) struct Permits(Arc<Mutex<Counts>>);

#[derive(Default)]
struct Counts {
    total: usize,
    /// Contains only users that hold a permit.
    by_user: HashMap<u64, usize>,
}

/// One unit of a resource. Released on drop.
pub(super) struct Permit {
    counts: Arc<Mutex<Counts>>,
    user: Option<u64>,
}

impl Permits {
    pub(super) fn in_use(&self) -> usize {
        self.0.lock().total
    }

    /// Acquires a permit if the user's share of `limit` allows it. `consumer` is `None` if authentication is disabled. `elsewhere` is the
    /// use of the resource that these permits do not cover.
    pub(super) fn acquire(&self, consumer: Option<Consumer>, elsewhere: usize, limit: usize) -> Option<Permit> {
        let mut counts = self.0.lock();
        let total = counts.total + elsewhere;
        match consumer {
            None if total >= limit => return None,
            None => {}
            Some(Consumer { user, tier }) => {
                let held = counts.by_user.get(&user).copied().unwrap_or(0);
                if !tier.admits(held as u64, total as u64, limit as u64) {
                    return None;
                }
                counts.by_user.insert(user, held + 1);
            }
        }
        counts.total += 1;
        Some(Permit {
            counts: self.0.clone(),
            user: consumer.map(|consumer| consumer.user),
        })
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut counts = self.counts.lock();
        counts.total -= 1;
        if let Some(user) = self.user
            && let Entry::Occupied(mut held) = counts.by_user.entry(user)
        {
            *held.get_mut() -= 1;
            if *held.get() == 0 {
                held.remove();
            }
        }
    }
}

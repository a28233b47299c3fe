//! Fair use of the connection limit while authentication is enabled.
//!
//! A connection is protected after its first authenticated request, unless its user already has three quarters of the limit. At the
//! limit, a new connection replaces the oldest unprotected one. Anonymous clients or one user therefore cannot lock out the others.

use std::{
    collections::{BTreeMap, HashMap},
    fmt,
    sync::{Arc, OnceLock},
};

use parking_lot::Mutex;
use tokio::task::JoinHandle;

/// The connections of one listener.
pub(super) struct Slots {
    max_per_user: usize,
    table: Mutex<Table>,
}

#[derive(Default)]
struct Table {
    next_id: u64,
    unprotected: BTreeMap<u64, JoinHandle<()>>,
    protected_by_user: HashMap<String, usize>,
}

impl Slots {
    pub(super) fn new(capacity: usize) -> Arc<Slots> {
        Arc::new(Slots {
            max_per_user: capacity - capacity / 4,
            table: Mutex::default(),
        })
    }

    /// Spawns the task of a new, unprotected connection.
    pub(super) fn spawn<F: Future<Output = ()> + Send + 'static>(self: &Arc<Self>, connection: impl FnOnce(Arc<Slot>) -> F) {
        let mut table = self.table.lock();
        table.next_id += 1;
        let slot = Arc::new(Slot {
            slots: self.clone(),
            id: table.next_id,
            user: OnceLock::new(),
        });
        table.unprotected.insert(slot.id, tokio::spawn(connection(slot.clone())));
        // Dropping the slot takes the lock.
        drop(table);
    }

    /// Closes the oldest unprotected connection. Does nothing if less than an eighth of the `open` connections are unprotected,
    /// because those are probably about to authenticate.
    pub(super) async fn evict(&self, open: usize) -> Option<()> {
        let (_, task) = {
            let unprotected = &mut self.table.lock().unprotected;
            (unprotected.len() >= open / 8).then(|| unprotected.pop_first())??
        };
        task.abort();
        // Wait until the task has released its permit and its descriptor.
        let _ = task.await;
        tracing::debug!("connection limit reached, closed the oldest unprotected connection");
        Some(())
    }
}

/// A connection's share of the connection limit.
pub(crate) struct Slot {
    slots: Arc<Slots>,
    id: u64,
    user: OnceLock<String>,
}

impl Slot {
    /// Protects the connection if `user` returns an authenticated user. `user` is not called for a protected connection.
    pub(crate) fn protect(&self, user: impl FnOnce() -> Option<String>) {
        if self.user.get().is_some() {
            return;
        }
        let Some(user) = user() else { return };
        let mut table = self.slots.table.lock();
        let count = table.protected_by_user.get(&user).copied().unwrap_or(0);
        if count < self.slots.max_per_user && self.user.set(user.clone()).is_ok() {
            table.protected_by_user.insert(user, count + 1);
            table.unprotected.remove(&self.id);
        }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut table = self.slots.table.lock();
        table.unprotected.remove(&self.id);
        if let Some(user) = self.user.take()
            && let Some(count @ 2..) = table.protected_by_user.remove(&user)
        {
            table.protected_by_user.insert(user, count - 1);
        }
    }
}

impl fmt::Debug for Slot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Slot").field("user", &self.user).finish_non_exhaustive()
    }
}

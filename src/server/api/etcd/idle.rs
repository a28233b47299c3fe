//! Limits streams that use memory without counting as a watch, lease or request.
//!
//! A stream is idle until its request is complete, while it has no watch, or until it has renewed a lease. Clients keep such streams
//! open for days, so they are limited by number. Above the limit, the owner's oldest idle stream ends. A new stream is never rejected,
//! because anonymous clients could then block logins.

use std::collections::{BTreeMap, HashMap};

use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::status::{Code, Status};
use super::{Handlers, error};
use crate::api::Caller;

const MAX_UNAUTHENTICATED: usize = 1024;
/// Limit of the other owners, unless `limits.max_connections` is larger.
const MAX_PER_OWNER: usize = 10_000;

/// A group of streams that share a limit.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) enum Owner {
    /// Callers without valid credentials.
    Unauthenticated,
    /// `None` is the anonymous user, or all callers if authentication is disabled.
    User(Option<String>),
    /// Health watches, which gRPC libraries open without credentials on each connection.
    Health,
}

/// The idle streams of a member.
#[derive(Default)]
pub(super) struct IdleStreams(Mutex<Table>);

#[derive(Default)]
struct Table {
    next_id: u64,
    /// Dropping a sender ends its stream.
    by_owner: HashMap<Owner, BTreeMap<u64, oneshot::Sender<()>>>,
}

struct Entry<'a> {
    streams: &'a IdleStreams,
    owner: Owner,
    id: u64,
}

impl IdleStreams {
    fn insert(&self, owner: Owner, max: usize, sender: oneshot::Sender<()>) -> Entry<'_> {
        let mut table = self.0.lock();
        table.next_id += 1;
        let id = table.next_id;
        let streams = table.by_owner.entry(owner.clone()).or_default();
        if streams.len() >= max {
            streams.pop_first();
        }
        streams.insert(id, sender);
        Entry { streams: self, owner, id }
    }
}

impl Drop for Entry<'_> {
    fn drop(&mut self) {
        let mut table = self.streams.0.lock();
        if let Some(streams) = table.by_owner.get_mut(&self.owner) {
            streams.remove(&self.id);
            if streams.is_empty() {
                table.by_owner.remove(&self.owner);
            }
        }
    }
}

impl Handlers {
    /// Returns whether the streams of a caller may hold memory while the client does not read.
    pub(super) fn may_buffer_for(&self, caller: &Caller) -> bool {
        self.accepts(caller) && !self.api.is_unprivileged(caller)
    }

    /// Counts the call as idle from the first poll until the future is dropped. Resolves if the call must end.
    pub(super) async fn idle(&self) -> Status {
        let owner = if self.accepts(&self.caller) {
            Owner::User(self.api.name_of(&self.caller))
        } else {
            Owner::Unauthenticated
        };
        self.idle_as(owner).await
    }

    /// Like [`Handlers::idle`], for a given owner.
    pub(super) async fn idle_as(&self, owner: Owner) -> Status {
        let max = match owner {
            Owner::Unauthenticated => MAX_UNAUTHENTICATED,
            Owner::User(_) | Owner::Health => MAX_PER_OWNER.max(self.config.limits.max_connections),
        };
        let (sender, evicted) = oneshot::channel();
        let _entry = self.shared.idle_streams.insert(owner, max, sender);
        let _ = evicted.await;
        error::known(
            Code::Unavailable,
            &format!("too many idle streams (limit {max}): close unused streams"),
        )
    }
}

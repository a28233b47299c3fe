//! Leases. Grants and revocations go through the log. Renewals and TTL queries go to the leader, whose clock determines expiry.

use std::time::Duration;

use bytes::Bytes;
use metcd_client::v1;
use metcd_core::replica::{LeaderReply, LeaderRequest};
use metcd_core::resources::Shortage;
use metcd_core::resources::responses::SMALL_BYTES;
use metcd_core::state::auth::AuthError;
use metcd_core::state::auth::share::Tier;
use metcd_core::state::command::{Body, LeaseGrant, LeaseRevoke};
use metcd_core::state::lease::MAX_ATOMIC_KEYS;
use metcd_core::state::outcome::{LeaseGrantResult, Success};
use metcd_core::state::reader::{LeaseInfo, ReadError};
use metcd_core::state::{ASSIGNED_LEASE_IDS, StateReader, level};

use super::context::{Caller, Context, IdempotencyKey, Written};
use super::error::{FailedRequest, RequestError};
use super::member::odd_reply;
use super::request::Request;
use super::scans::{Admit, Threads};
use super::{Api, CommandError};

// Clients recognize an assigned ID by its range.
const _: () = assert!(ASSIGNED_LEASE_IDS.start == v1::ASSIGNED_LEASE_IDS.start && ASSIGNED_LEASE_IDS.end == v1::ASSIGNED_LEASE_IDS.end);

/// Maximum TTL of a lease: 285 years, as in etcd.
pub(crate) const MAX_TTL: Duration = Duration::from_secs(9_000_000_000);

/// Maximum number of leases of a user without permission on any key. Such a user cannot attach keys.
const MAX_UNPRIVILEGED_LEASES: u64 = 100;

/// The memory of a lease in a list and in its JSON.
const LISTED_LEASE_BYTES: u64 = 160;

/// The leases at a revision of the store.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Leases {
    /// The revision of the read.
    pub revision: u64,
    /// Sorted by ID.
    pub leases: Vec<LeaseInfo>,
}

/// One lease at a revision of the store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Lease {
    /// The revision of the read.
    pub revision: u64,
    /// ID and granted TTL.
    pub info: LeaseInfo,
    /// The remaining TTL. `None` for a serializable read, which does not contact the leader.
    pub remaining_ms: Option<u64>,
    /// The attached keys, in byte order.
    pub keys: Vec<Bytes>,
}

impl Api {
    /// Grants a lease with a TTL of 1 ms to [`MAX_TTL`]. If `id` is 0, the cluster assigns the ID.
    pub(crate) async fn grant_lease(
        &self,
        context: &Context<'_>,
        mut grant: LeaseGrant,
        idempotency: Option<IdempotencyKey>,
    ) -> Written<LeaseGrantResult> {
        self.check_lease_limit(context, idempotency.as_ref()).await?;
        // Below this level, the counter of a new or restored cluster can repeat the IDs of its predecessor.
        if grant.id == 0 && self.0.access.feature_level() < level::CLUSTER_SPECIFIC_IDS {
            grant.id = rand::random_range(ASSIGNED_LEASE_IDS);
        }
        self.write(context, Body::LeaseGrant(grant), idempotency, Success::into_lease_grant)
            .await
    }

    /// Enforces `limits.max_leases_per_user`. Like the store quota, it is checked before the proposal, so grants in flight can exceed it.
    async fn check_lease_limit(&self, context: &Context<'_>, idempotency: Option<&IdempotencyKey>) -> Result<(), FailedRequest> {
        let access = &self.0.access;
        let Some(caller) = access.admit(context, Request::Identity).await? else {
            return Ok(());
        };
        let reader = access.authorized_node(&context.caller, Request::Identity)?.reader();
        let check = || {
            // Otherwise any client that reaches the port could write to the log and use up the leases of `anonymous`.
            if context.caller == Caller::Anonymous && !reader.anonymous_can_write() {
                return Err(RequestError::from(CommandError::Auth(AuthError::NoCredentials)));
            }
            let consumer = reader.consumer(caller);
            let max = match consumer.tier {
                Tier::Admin => u64::MAX,
                Tier::Regular => self.0.config.limits.max_leases_per_user,
                // etcd has no such limit.
                Tier::Unprivileged if self.0.config.as_etcd.is_some() => self.0.config.limits.max_leases_per_user,
                Tier::Unprivileged => self.0.config.limits.max_leases_per_user.min(MAX_UNPRIVILEGED_LEASES),
            };
            let is_retry = || idempotency.is_some_and(|idempotency| reader.has_stored_result(&idempotency.key, Some(caller)));
            if reader.leases_of(consumer.user) < max || is_retry() {
                Ok(())
            } else {
                Err(RequestError::TooManyLeases { max })
            }
        };
        if check().is_ok() {
            return Ok(());
        }
        // This member may not have applied a revocation, or the first attempt of a retry.
        access.catch_up(context.deadline).await?;
        Ok(check().inspect_err(|error| access.rejections.note(error))?)
    }

    /// Revokes a lease and returns the number of deleted keys.
    pub(crate) async fn revoke_lease(&self, context: &Context<'_>, id: u64, idempotency: Option<IdempotencyKey>) -> Written<u64> {
        let revoke = Body::LeaseRevoke(LeaseRevoke { id });
        let mut revoked = self.write(context, revoke, idempotency, Success::into_lease_revoke).await?;
        if revoked.result > MAX_ATOMIC_KEYS as u64 {
            // The leader deletes the remaining keys of a large lease, also if this request times out.
            revoked.revision = self
                .0
                .access
                .wait_for_lease_deletion(id, revoked.revision, context.extended_deadline())
                .await?;
        }
        Ok(revoked)
    }

    /// Renews a lease and returns its granted TTL in milliseconds. `left_ms` caps the new remaining TTL.
    pub(crate) async fn keep_lease_alive(&self, context: &Context<'_>, id: u64, left_ms: Option<u64>) -> Result<u64, FailedRequest> {
        let request = LeaderRequest::KeepAlive { lease: id, left_ms };
        Ok(self.ask_about_lease(context, request).await?.0)
    }

    pub(crate) async fn leases(&self, context: &Context<'_>) -> Result<Leases, FailedRequest> {
        let memory = |reader: &StateReader, _| reader.lease_count() as u64 * LISTED_LEASE_BYTES;
        let find = |reader: &StateReader| {
            let (revision, leases) = (reader.revision(), reader.leases());
            Ok(Leases { revision, leases })
        };
        let reader = self.0.access.read(context, Request::Leases).await?;
        let leases = self.read_list(context, reader, memory, find).await?;
        self.0.access.confirm(&context.caller, Request::Leases)?;
        Ok(leases)
    }

    /// Reads a list that has no pages. A long one waits for a thread and for its memory. `memory` can stop counting above its argument.
    async fn read_list<T: Default + Send + 'static>(
        &self,
        context: &Context<'_>,
        reader: &StateReader,
        memory: impl Fn(&StateReader, u64) -> u64 + Send + 'static,
        find: impl Fn(&StateReader) -> Result<T, ReadError> + Send + 'static,
    ) -> Result<T, FailedRequest> {
        if memory(reader, SMALL_BYTES) <= SMALL_BYTES {
            return Ok(find(reader)?);
        }
        let read = move |reader: &StateReader, admit: Admit<'_>| {
            let bytes = memory(reader, reader.max_selected_bytes);
            reader.check_memory(bytes)?;
            if admit(bytes) { find(reader) } else { Ok(T::default()) }
        };
        let access = &self.0.access;
        let list = Box::pin(
            access
                .scans
                .page(reader, Threads::Chunks, context.queue_deadline(), read, |list| list),
        )
        .await;
        list.map_err(|failed| access.counted(failed.naming_shortage(Shortage::Leases)))
    }

    /// Returns a lease, optionally with its keys. A linearizable read also gets the remaining TTL from the leader.
    pub(crate) async fn lease(&self, context: &Context<'_>, id: u64, wants_keys: bool) -> Result<Lease, FailedRequest> {
        let reader = self.0.access.read(context, Request::Lease(id)).await?;
        let revision = reader.revision();
        let info = reader
            .lease(id)
            .ok_or_else(|| RequestError::State(CommandError::LeaseNotFound { id }).at(revision))?;
        let remaining_ms = if context.consistency.serializable {
            None
        } else {
            let (_, remaining_ms) = self.ask_about_lease(context, LeaderRequest::TimeToLive { lease: id }).await?;
            Some(remaining_ms.min(info.ttl_ms))
        };
        let mut keys = Vec::new();
        if wants_keys {
            let memory = move |reader: &StateReader, max_bytes| reader.memory_of_lease_keys(id, max_bytes);
            keys = self.read_list(context, reader, memory, move |reader| reader.lease_keys(id)).await?;
        }
        self.0.access.confirm(&context.caller, Request::Lease(id))?;
        Ok(Lease {
            revision,
            info,
            remaining_ms,
            keys,
        })
    }

    /// Returns the TTL and the remaining time of a lease, in milliseconds. Only the leader tracks the remaining time.
    async fn ask_about_lease(&self, context: &Context<'_>, request: LeaderRequest) -> Result<(u64, u64), FailedRequest> {
        let reply = self.0.access.ask_leader(context, request).await?;
        let LeaderReply::Lease { ttl_ms, remaining_ms, .. } = reply else {
            return Err(odd_reply(&reply));
        };
        Ok((ttl_ms, remaining_ms))
    }
}

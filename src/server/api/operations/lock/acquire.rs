//! Acquisition: join the queue, wait for the deletion of each predecessor, and leave the queue after a failure or a disconnect.
//!
//! A retry *adopts* the entry of an earlier attempt, which may still run on another member, even after the retry has returned. An attempt
//! must therefore never delete an entry that another attempt has reported as the holder:
//! - An attempt that adopted an entry *confirms* it with a write before it returns. The version of a confirmed entry is above 1.
//! - An entry is deleted only together with a comparison that its predecessor exists, or by its creator while it is unconfirmed. Only
//!   the entry of a claim that cannot be retried is deleted without these conditions.
//!
//! A retry also keeps the place of a waiter. It *marks* the adopted entry with a write, and an abandoned attempt deletes only an entry
//! that is unchanged. An attempt of [`Lock::poll`] deletes no entry, so its retries need no mark.
//!
//! With [`Tenure::Ttl`], a waiting entry has a short lease that this member renews, so it disappears soon after a crash of the member.
//! The confirmation replaces that lease with one of the requested TTL. Both leases belong to the key and are deleted with it.

use std::time::Duration;

use bytes::Bytes;
use metcd_client::v1::GENERATED_ENTRY_ID;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use super::{
    Acquired, Dialect, Held, Lock, LockError, RETRY_DELAY, WholeQueue, compare, delete, get, is_created_at, is_entry, is_transient, key_of,
    last_read, operations, span_of, txn,
};
use crate::api::operations::kv::check_put;
use crate::api::operations::request::Request;
use crate::api::operations::{
    CommandError, Compare, CompareOp, CompareTarget, FailedRequest, KeySpan, KeyValue, Put, RequestError, Txn, TxnOpBody, Watch,
    WatchFilter,
};

/// Bounds of the TTL of a waiting entry with [`Tenure::Ttl`]. The lower bound tolerates a slow renewal.
const WAITING_TTL_MS: (u64, u64) = (3_000, 10_000);
/// Interval at which a waiter checks its entry, its permission and the quorum.
const CHECK_INTERVAL: Duration = Duration::from_millis(2_500);
/// The same for [`Dialect::Etcd`].
const ETCD_CHECK_INTERVAL: Duration = Duration::from_secs(300);
/// Time for which an abandoned attempt tries to delete its entry. After that, the entry stays until its lease ends.
const LEAVE_WITHIN: Duration = Duration::from_secs(60);

/// The lifetime of an entry, and the identity by which a retry finds it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Tenure {
    /// A lease that the caller renews.
    Lease(u64),
    /// A TTL that starts at the acquisition.
    Ttl {
        ttl_ms: u64,
        /// Chosen by the client. Without it, each attempt is a new contender.
        retry_key: Option<String>,
    },
}

/// A request for a lock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Claim {
    /// The lifetime of the entry.
    pub tenure: Tenure,
    /// The value of the entry. With `None`, an adopted entry keeps its value.
    pub value: Option<Bytes>,
    /// The end of the wait. The first attempt completes even if it has passed.
    pub until: Option<Instant>,
}

impl Claim {
    /// Returns whether another attempt can find the entry.
    fn is_retryable(&self) -> bool {
        !matches!(self.tenure, Tenure::Ttl { retry_key: None, .. })
    }
}

type Reply = oneshot::Sender<Result<Acquired, LockError>>;

impl Lock {
    /// Waits for the lock. If the future is dropped, the contender leaves the queue.
    pub(crate) async fn acquire(&self, claim: Claim) -> Result<Acquired, LockError> {
        self.attempt(claim, false).await
    }

    /// Like [`acquire`](Self::acquire), but the contender stays in the queue until its lease ends. A client can thus wait with a series
    /// of short requests.
    pub(crate) async fn poll(&self, claim: Claim) -> Result<Acquired, LockError> {
        if !claim.is_retryable() {
            return Err(RequestError::invalid("`keep_place` requires `lease` or an `Idempotency-Key`, which identifies the waiter").into());
        }
        self.attempt(claim, true).await
    }

    async fn attempt(&self, claim: Claim, keeps_place: bool) -> Result<Acquired, LockError> {
        // Otherwise, a client that has left would get the lock and hold it for its TTL.
        crate::listener::cancel_at_half_close();
        let (reply, result) = oneshot::channel();
        // A separate task, so that a disconnect cannot interrupt a write whose result is needed to leave the queue.
        tokio::spawn(Attempt::new(self.clone(), claim, keeps_place).run(reply));
        result.await.unwrap_or_else(|_| Err(RequestError::Internal.into()))
    }
}

/// One call of [`Lock::acquire`].
struct Attempt {
    lock: Lock,
    claim: Claim,
    key: Bytes,
    /// The entry, while it may be in the queue.
    entry: Option<KeyValue>,
    /// An earlier attempt created the entry.
    is_adopted: bool,
    /// See [`Lock::poll`].
    keeps_place: bool,
}

/// The end of a wait.
enum Turn {
    /// The entry is first at this revision.
    First(KeyValue, u64),
    /// The entry does not exist at this revision.
    Gone(u64),
    /// The time is over. Contains the holder.
    Missed(KeyValue),
}

/// The place of an entry in the queue.
enum Place {
    Missing,
    /// Contains the current entry.
    Holder(KeyValue),
    Waiter(Box<Waiter>),
}

struct Waiter {
    current: KeyValue,
    predecessor: KeyValue,
    holder: KeyValue,
}

impl WholeQueue {
    fn place_of(&self, entry: &KeyValue) -> Place {
        let is_same = |other: &KeyValue| other.create_revision == entry.create_revision && other.key == entry.key;
        match self.entries.iter().position(is_same) {
            None => Place::Missing,
            Some(0) => Place::Holder(self.entries[0].clone()),
            Some(position) => Place::Waiter(Box::new(Waiter {
                current: self.entries[position].clone(),
                predecessor: self.entries[position - 1].clone(),
                holder: self.entries[0].clone(),
            })),
        }
    }
}

impl Attempt {
    fn new(lock: Lock, claim: Claim, keeps_place: bool) -> Attempt {
        let id = match &claim.tenure {
            Tenure::Lease(id) => *id,
            Tenure::Ttl { retry_key: None, .. } => GENERATED_ENTRY_ID | rand::random::<u64>(),
            Tenure::Ttl {
                ttl_ms,
                retry_key: Some(retry_key),
            } => {
                let user = lock.api.0.access.name_of(&lock.caller).unwrap_or_default();
                let value = claim.value.as_deref().unwrap_or_default();
                GENERATED_ENTRY_ID | digest(&[user.as_bytes(), retry_key.as_bytes(), &ttl_ms.to_le_bytes(), value])
            }
        };
        let key = match &claim.tenure {
            // As in etcd, a negative lease ID keeps its sign.
            Tenure::Lease(_) if id.cast_signed() < 0 => [&lock.name[..], format!("/-{:x}", id.wrapping_neg()).as_bytes()].concat().into(),
            Tenure::Lease(_) | Tenure::Ttl { .. } => key_of(&lock.name, id),
        };
        Attempt {
            key,
            lock,
            claim,
            entry: None,
            is_adopted: false,
            keeps_place,
        }
    }

    async fn run(mut self, mut reply: Reply) {
        let Some(mut result) = self.contend(&mut reply).await.transpose() else {
            return self.leave().await;
        };
        let mut must_leave = false;
        if let (Err(LockError::Failed(failed)), Some(_)) = (&result, &self.entry) {
            if let RequestError::Unavailable(cause) = &failed.rejection {
                // The client of the HTTP API is expected to retry on another member, so it keeps its place.
                must_leave = self.lock.dialect == Dialect::Etcd || !self.claim.is_retryable();
                result = Err(LockError::Interrupted(cause.clone()));
            } else {
                must_leave = self.try_to_leave().await.is_err();
            }
        }
        if reply.send(result).is_err() || must_leave {
            self.leave().await;
        }
    }

    /// Returns `None` if the caller has disconnected.
    async fn contend(&mut self, reply: &mut Reply) -> Result<Option<Acquired>, LockError> {
        if self.lock.dialect == Dialect::Native {
            self.check_before_joining().await?;
        }
        loop {
            let entry = match self.entry.clone() {
                Some(entry) => entry,
                None if reply.is_closed() => return Ok(None),
                None => self.join().await?,
            };
            let turn = tokio::select! {
                biased;
                () = reply.closed() => return Ok(None),
                turn = self.wait_for_turn(&entry) => turn?,
            };
            match turn {
                Turn::First(entry, revision) => {
                    if let Some(acquired) = self.confirm(entry, revision).await? {
                        return Ok(Some(acquired));
                    }
                    // The entry has changed, or its lease has ended and it is about to be deleted.
                    sleep(RETRY_DELAY).await;
                }
                // The earlier attempt may have deleted the entry when it noticed its disconnect.
                Turn::Gone(_) if self.is_adopted => self.entry = None,
                Turn::Gone(revision) => return Err(LockError::lost_at(revision)),
                Turn::Missed(holder) => {
                    let waiter = self.keeps_place.then_some(entry);
                    return Err(LockError::Held(Box::new(Held { holder, waiter })));
                }
            }
        }
    }

    /// Checks the limits and all permissions. If the caller does not wait, a held lock is reported without a write.
    async fn check_before_joining(&self) -> Result<(), LockError> {
        let (inner, context) = (&self.lock.api.0, self.lock.context());
        check_put(&self.first_put(), &inner.config.limits)?;
        inner.access.admit(&context, Request::Range(&span_of(&self.lock.name))).await?;
        self.lock.check_write_permission(&self.key).await?;
        if self.is_over() && !self.keeps_place {
            let other_holder = |queue: &WholeQueue| {
                let has_joined = queue.entries.iter().any(|entry| entry.key == self.key);
                if has_joined { None } else { queue.entries.first().cloned() }
            };
            if let Some(holder) = self.lock.select(other_holder).await? {
                return Err(LockError::Held(Box::new(Held { holder, waiter: None })));
            }
        }
        Ok(())
    }

    fn first_put(&self) -> Put {
        let (lease, ttl_ms) = match self.claim.tenure {
            Tenure::Lease(id) => (id, 0),
            // The lease must last until the next request of the client.
            Tenure::Ttl { ttl_ms, .. } if self.keeps_place => (0, ttl_ms.max(WAITING_TTL_MS.0)),
            Tenure::Ttl { ttl_ms, .. } => (0, waiting_ttl_ms(ttl_ms)),
        };
        Put {
            key: self.key.clone(),
            value: self.claim.value.clone().unwrap_or_default(),
            lease,
            ttl_ms,
            ..Put::default()
        }
    }

    /// Creates or adopts the entry.
    async fn join(&mut self) -> Result<KeyValue, LockError> {
        let join = Txn {
            or_else: operations(vec![get(&self.key, false)]),
            ..txn(
                vec![is_created_at(&self.key, 0)],
                vec![TxnOpBody::Put(self.first_put()), get(&self.key, true)],
            )
        };
        let joined = self.lock.api.txn(&self.lock.context(), join, None).await?;
        self.is_adopted = !joined.result.succeeded;
        let mut entry = last_read(joined.result).ok_or(RequestError::Internal)?;
        // `metcd lock` of 0.2.0 writes lease IDs in decimal, so its lease 10 has the key of lease 16.
        if let Tenure::Lease(id) = self.claim.tenure
            && entry.lease != id
        {
            let detail = format!("the key of lease {id} in this lock exists and is not attached to that lease: use another lease");
            return Err(RequestError::Invalid(detail).into());
        }
        if !is_entry(&entry) {
            return Err(
                RequestError::invalid("the key of this request in the lock exists without a lease: use another Idempotency-Key").into(),
            );
        }
        self.entry = Some(entry.clone());
        if self.is_adopted
            && let Some(value) = &self.claim.value
            && *value != entry.value
        {
            entry.mod_revision = self.lock.proclaim(&entry.key, entry.create_revision, None, value.clone()).await?;
        } else if self.must_mark(&entry).await? {
            let unchanged = Put {
                key: entry.key.clone(),
                keep_value: true,
                keep_lease: true,
                ..Put::default()
            };
            let exists = vec![is_created_at(&entry.key, entry.create_revision)];
            entry.mod_revision = self.lock.write(exists, vec![TxnOpBody::Put(unchanged)]).await?.revision;
        }
        self.entry = Some(entry.clone());
        Ok(entry)
    }

    async fn must_mark(&self, entry: &KeyValue) -> Result<bool, FailedRequest> {
        // etcd creates no revision for a retry.
        if !self.is_adopted || self.keeps_place || self.lock.dialect == Dialect::Etcd {
            return Ok(false);
        }
        // The confirmation protects the first entry.
        Ok(matches!(self.lock.select(|queue| queue.place_of(entry)).await?, Place::Waiter(_)))
    }

    async fn wait_for_turn(&self, entry: &KeyValue) -> Result<Turn, FailedRequest> {
        // The lease of an adopted entry may be about to expire.
        let mut check_at = Instant::now() + if self.is_adopted { Duration::ZERO } else { self.check_interval() };
        loop {
            match self.advance(entry, &mut check_at).await {
                Ok(Some(turn)) => return Ok(turn),
                Ok(None) => {}
                Err(failed) => self.lock.outlast(failed).await?,
            }
        }
    }

    /// Reads the queue. If the entry has a predecessor, waits until the queue must be read again.
    async fn advance(&self, entry: &KeyValue, check_at: &mut Instant) -> Result<Option<Turn>, FailedRequest> {
        let (place, revision) = self.lock.select(|queue| (queue.place_of(entry), queue.revision)).await?;
        let Waiter { predecessor, holder, .. } = match place {
            Place::Missing => return Ok(Some(Turn::Gone(revision))),
            Place::Holder(current) => return Ok(Some(Turn::First(current, revision))),
            Place::Waiter(waiter) => *waiter,
        };
        if self.is_over() {
            let is_settled = if self.keeps_place {
                self.keep_waiting(entry, Instant::now() + self.check_interval()).await?
            } else {
                self.delete_if(both_exist(entry, &predecessor)).await?
            };
            if !is_settled {
                return Ok(None);
            }
            return Ok(Some(Turn::Missed(holder)));
        }
        // A put without the lease also ends an entry.
        let watch = self.lock.watch(WatchFilter::of(KeySpan::single(&predecessor.key)), revision)?;
        // The value of the holder can be large.
        drop((predecessor, holder));
        self.wait_for_event(watch, entry, check_at).await.map(|()| None)
    }

    /// Returns after an event, at the end of the wait, or if the entry was deleted.
    async fn wait_for_event(&self, mut watch: Watch, entry: &KeyValue, check_at: &mut Instant) -> Result<(), FailedRequest> {
        while !self.is_over() {
            if Instant::now() >= *check_at {
                *check_at = Instant::now() + self.check_interval();
                if !self.keep_waiting(entry, *check_at).await? {
                    break;
                }
            }
            let until = self.claim.until.map_or(*check_at, |until| until.min(*check_at));
            if watch.next_unless_cut_off(until).await?.is_some() {
                break;
            }
        }
        Ok(())
    }

    /// Renews the lease of a waiting entry, and returns whether the entry exists. The linearizable read fails on an isolated member,
    /// whose watch would never report the entry's turn.
    async fn keep_waiting(&self, entry: &KeyValue, next_check: Instant) -> Result<bool, FailedRequest> {
        let api = &self.lock.api;
        if let Tenure::Ttl { .. } = self.claim.tenure {
            let mut context = self.lock.context();
            context.deadline = next_check;
            // A failed renewal is repeated at the next check. The read detects an expiry.
            let _ = api.keep_lease_alive(&context, entry.lease, None).await;
        }
        let current = api.get(&self.lock.context(), &entry.key, None).await?.kv;
        Ok(current.is_some_and(|current| current.create_revision == entry.create_revision && is_entry(&current)))
    }

    /// Completes the acquisition by the first entry. Returns `None` if the queue must be read again.
    async fn confirm(&self, mut entry: KeyValue, mut revision: u64) -> Result<Option<Acquired>, FailedRequest> {
        let is_confirmed = entry.version > 1;
        let (needs_write, new_ttl_ms) = match self.claim.tenure {
            Tenure::Lease(_) => (self.is_adopted && !is_confirmed, 0),
            // A mark raises the version too, but keeps the lease of a waiter.
            Tenure::Ttl { ttl_ms, .. } => (
                !is_confirmed || self.ttl_of(entry.lease)?.is_some_and(|granted| granted != ttl_ms),
                ttl_ms,
            ),
        };
        if needs_write {
            let put = Put {
                key: entry.key.clone(),
                keep_value: true,
                keep_lease: new_ttl_ms == 0,
                ttl_ms: new_ttl_ms,
                ..Put::default()
            };
            let then = vec![TxnOpBody::Put(put), get(&entry.key, false)];
            let written = self.lock.write(vec![is_unchanged(&entry)], then).await?;
            let Some(confirmed) = last_read(written.result) else {
                return Ok(None);
            };
            (entry, revision) = (confirmed, written.revision);
        }
        let ttl_ms = match self.claim.tenure {
            Tenure::Ttl { ttl_ms, .. } if needs_write => Some(ttl_ms),
            // The client counts the TTL from this response, not from that of the earlier attempt.
            Tenure::Ttl { .. } => self.lock.renew_lease(entry.lease).await?,
            Tenure::Lease(id) => self.ttl_of(id)?,
        };
        if ttl_ms.is_none() && self.is_over() {
            return Err(RequestError::State(CommandError::LeaseNotFound { id: entry.lease }).into());
        }
        Ok(ttl_ms.map(|ttl_ms| Acquired { revision, entry, ttl_ms }))
    }

    fn ttl_of(&self, lease: u64) -> Result<Option<u64>, FailedRequest> {
        let node = self.lock.api.0.access.authorized_node(&self.lock.caller, Request::Identity)?;
        Ok(node.reader().lease(lease).map(|lease| lease.ttl_ms))
    }

    async fn leave(&self) {
        let give_up = Instant::now() + LEAVE_WITHIN;
        while self.try_to_leave().await.is_err_and(|failed| is_transient(&failed)) && Instant::now() < give_up {
            sleep(RETRY_DELAY).await;
        }
    }

    /// Deletes the entry, unless another attempt waits with it or may have reported it as the holder.
    async fn try_to_leave(&self) -> Result<(), FailedRequest> {
        let Some(entry) = &self.entry else { return Ok(()) };
        if self.keeps_place {
            return Ok(());
        }
        if !self.claim.is_retryable() {
            return self.lock.remove(&entry.key, entry.create_revision).await.map(drop);
        }
        if !self.is_adopted && self.delete_if(is_unconfirmed(entry)).await? {
            return Ok(());
        }
        loop {
            let Place::Waiter(waiter) = self.lock.select(|queue| queue.place_of(entry)).await? else {
                return Ok(());
            };
            let current = &waiter.current;
            // A retry has marked the entry.
            if self.lock.dialect == Dialect::Native && current.mod_revision != entry.mod_revision {
                return Ok(());
            }
            let mut conditions = both_exist(entry, &waiter.predecessor);
            conditions.push(is_unchanged(current));
            if self.delete_if(conditions).await? {
                return Ok(());
            }
        }
    }

    async fn delete_if(&self, conditions: Vec<Compare>) -> Result<bool, FailedRequest> {
        Ok(self.lock.write(conditions, vec![delete(&self.key)]).await?.result.succeeded)
    }

    fn is_over(&self) -> bool {
        self.claim.until.is_some_and(|until| Instant::now() >= until)
    }

    fn check_interval(&self) -> Duration {
        match (&self.claim.tenure, self.lock.dialect) {
            (Tenure::Ttl { ttl_ms, .. }, _) => Duration::from_millis(waiting_ttl_ms(*ttl_ms) / 4),
            (Tenure::Lease(_), Dialect::Native) => CHECK_INTERVAL,
            (Tenure::Lease(_), Dialect::Etcd) => ETCD_CHECK_INTERVAL,
        }
    }
}

fn waiting_ttl_ms(ttl_ms: u64) -> u64 {
    ttl_ms.clamp(WAITING_TTL_MS.0, WAITING_TTL_MS.1)
}

fn both_exist(entry: &KeyValue, predecessor: &KeyValue) -> Vec<Compare> {
    [entry, predecessor].map(|kv| is_created_at(&kv.key, kv.create_revision)).into()
}

fn is_unchanged(entry: &KeyValue) -> Compare {
    compare(&entry.key, CompareTarget::ModRevision, CompareOp::Equal, entry.mod_revision)
}

fn is_unconfirmed(entry: &KeyValue) -> Vec<Compare> {
    vec![
        is_created_at(&entry.key, entry.create_revision),
        compare(&entry.key, CompareTarget::Version, CompareOp::Equal, 1),
    ]
}

/// Members of all releases must compute the same digest, because a retry can reach any of them.
fn digest(fields: &[&[u8]]) -> u64 {
    let mut hasher = blake3::Hasher::new();
    for field in fields {
        hasher.update(&(field.len() as u64).to_le_bytes());
        hasher.update(field);
    }
    let mut digest = [0; 8];
    hasher.finalize_xof().fill(&mut digest);
    u64::from_le_bytes(digest)
}

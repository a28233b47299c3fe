//! Locks and elections, with the keys and the order of the server's endpoints and of etcd's clients.
//!
//! The client runs the algorithm itself. Each contender puts a leased key `NAME/LEASE`. The
//! oldest key holds the lock. Every other contender watches its predecessor, so a release wakes only one of them.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::{sleep, timeout};

use super::kept_lease::KeptLease;
use super::watch::WatchOptions;
use super::{Client, ClientError, Compare, CompareOp, Condition, KeyValue, ListOptions, LocalCopy, Op, PutOptions, Range, Txn};
use crate::v1::lock_of_entry;

/// Delay before a failed read is retried.
const RETRY: Duration = Duration::from_millis(200);
/// Interval at which an unchanged queue is read again. The read shows the eviction of a waiter, and leaves a hung member.
const RECHECK: Duration = Duration::from_secs(5);
/// Time for the read that precedes a release.
const CHECK_WITHIN: Duration = Duration::from_secs(1);

/// Error of a lock or election.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum LockError {
    /// The lease has ended or could not be renewed in time. Contains the reason.
    #[error("the lease is lost ({0}): another client may be the holder now")]
    LeaseLost(String),
    /// The key of this contender was deleted, directly or with its lease.
    #[error("the lease is lost, or the key {} was deleted: another client may be the holder now", .0.escape_ascii())]
    KeyDeleted(Vec<u8>),
    /// A request failed.
    #[error(transparent)]
    Request(#[from] ClientError),
}

/// A held lock, or the leadership of an election. A task renews its lease. Dropping it releases the lock in the background.
///
/// ```no_run
/// # async fn example(client: metcd_client::Client) -> Result<(), metcd_client::LockError> {
/// let lock = client.lock(b"app/nightly", std::time::Duration::from_secs(10)).await?;
/// let fenced = lock.fenced();
/// tokio::select! {
///     lost = lock.lost() => return Err(lost),
///     written = fenced.put(b"app/report", "done") => written?,
/// };
/// lock.release().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Lock {
    client: Client,
    name: Vec<u8>,
    lease: KeptLease,
    key: Vec<u8>,
    /// Create revision of the key, or 0 before [`join`](Lock::join).
    token: u64,
}

impl Client {
    /// Waits for a lock in first-come, first-served order. If this process crashes, the lock is released after `ttl`. Dropping the future
    /// leaves the queue, so `tokio::time::timeout` limits the wait.
    ///
    /// # Errors
    /// See [`LockError`].
    pub async fn lock(&self, name: &[u8], ttl: Duration) -> Result<Lock, LockError> {
        self.campaign(name, Bytes::new(), ttl).await
    }

    /// Like [`lock`](Client::lock), but returns `None` if the lock is held.
    ///
    /// # Errors
    /// See [`LockError`].
    pub async fn try_lock(&self, name: &[u8], ttl: Duration) -> Result<Option<Lock>, LockError> {
        let mut lock = Lock::prepare(self, name, ttl).await?;
        lock.join(Bytes::new()).await?;
        if lock.entries_ahead().await?.1.is_empty() {
            return Ok(Some(lock));
        }
        lock.release().await?;
        Ok(None)
    }

    /// Waits for the leadership of an election. It is a [`lock`](Client::lock) whose value identifies the leader.
    ///
    /// # Errors
    /// See [`LockError`].
    pub async fn campaign(&self, name: &[u8], value: impl Into<Bytes>, ttl: Duration) -> Result<Lock, LockError> {
        let mut lock = Lock::prepare(self, name, ttl).await?;
        lock.join(value.into()).await?;
        lock.wait_for_turn().await?;
        Ok(lock)
    }

    /// Returns the holder of a lock or the leader of an election, followed by the waiters in their order.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn contenders(&self, name: &[u8]) -> Result<Vec<KeyValue>, ClientError> {
        Ok(self.read_queue(name, ListOptions::default()).await?.1)
    }

    /// Follows the leader of an election.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn observe(&self, name: &[u8]) -> Result<Observer, ClientError> {
        Ok(Observer {
            copy: self.local_copy(range_of(name)).await?,
            name: name.to_vec(),
            seen: None,
        })
    }

    /// Returns the revision of the read and the entries in their order.
    async fn read_queue(&self, name: &[u8], mut options: ListOptions) -> Result<(u64, Vec<KeyValue>), ClientError> {
        let range = range_of(name);
        let mut entries = Vec::new();
        loop {
            let page = self.list(&range, &options).await?;
            entries.extend(page.kvs.into_iter().filter(|kv| is_entry(name, kv)));
            if page.next.is_none() {
                entries.sort_by_key(|kv| kv.create_revision);
                return Ok((page.revision, entries));
            }
            options.after = page.next;
        }
    }
}

impl Lock {
    /// Returns the fencing token, which increases with each holder.
    #[must_use]
    pub fn fencing_token(&self) -> u64 {
        self.token
    }

    /// Returns the key that represents the holder.
    #[must_use]
    pub fn key(&self) -> &[u8] {
        &self.key
    }

    /// Returns the ID of the lease. Keys that are attached to it are deleted at the release.
    #[must_use]
    pub fn lease(&self) -> u64 {
        self.lease.id()
    }

    /// Returns a client whose writes are applied only while this lock is held. See [`Client::with_fence`].
    #[must_use]
    pub fn fenced(&self) -> Client {
        self.client.clone().with_fence(&self.name, self.token)
    }

    /// Resolves when the lock is lost, or shortly before an unrenewed lease can expire. Cancel safe.
    pub async fn lost(&self) -> LockError {
        let deleted = async {
            let mut seen = self.token;
            loop {
                let looked = async {
                    self.wait_for_change(&self.key, seen).await?;
                    self.client.list(&self.own_range(), &ListOptions::default()).await
                };
                match looked.await {
                    Ok(page) if page.kvs.iter().any(|kv| self.is_own(kv)) => seen = page.revision,
                    Ok(_) => return self.deleted(),
                    // During an outage, the deadline of the lease applies.
                    Err(_) => sleep(RETRY).await,
                }
            }
        };
        tokio::select! {
            why = self.lease.lost() => LockError::LeaseLost(why),
            error = deleted => error,
        }
    }

    /// Replaces the value of the holder, without a new election.
    ///
    /// # Errors
    /// See [`LockError`].
    pub async fn proclaim(&self, value: &[u8]) -> Result<(), LockError> {
        let txn = Txn::new()
            .when(Compare::create_revision(&self.key, CompareOp::Equal, self.token))
            // A key that has lost its lease must not return to the head of the queue.
            .when(Compare::lease(&self.key, CompareOp::Equal, self.lease()))
            .then(Op::put(&self.key, value).with_lease(self.lease()));
        match self.client.transact(&txn).await {
            Ok(result) if result.succeeded => Ok(()),
            Err(error) if !error.is_not_met() => Err(error.into()),
            Ok(_) | Err(_) => Err(self.deleted()),
        }
    }

    /// Releases the lock, or resigns.
    ///
    /// # Errors
    /// Fails with [`LockError::LeaseLost`] if the lease had already ended, and with [`LockError::KeyDeleted`] after an eviction.
    /// After another error, the lock is released when its TTL ends.
    pub async fn release(self) -> Result<(), LockError> {
        // The revocation succeeds after an eviction too. A failed read must not prevent the release.
        let is_evicted = match timeout(CHECK_WITHIN, self.client.get(&self.key)).await {
            Ok(Ok(entry)) => !entry.is_some_and(|kv| self.is_own(&kv)),
            Ok(Err(_)) | Err(_) => false,
        };
        match self.lease.revoke().await {
            Ok(()) if is_evicted => Err(LockError::KeyDeleted(self.key)),
            Ok(()) => Ok(()),
            Err(error) if error.is_not_met() => Err(LockError::LeaseLost(error.to_string())),
            Err(error) => Err(error.into()),
        }
    }
}

/// The steps of an acquisition. The command line reports between them.
impl Lock {
    /// Grants the lease of a contender.
    #[doc(hidden)]
    pub async fn prepare(client: &Client, name: &[u8], ttl: Duration) -> Result<Lock, ClientError> {
        Lock::prepare_with_grace(client, name, ttl, Duration::ZERO).await
    }

    /// Like [`prepare`](Lock::prepare), with a lease that lasts `grace` longer. [`lost`](Lock::lost) still follows `ttl`.
    #[doc(hidden)]
    pub async fn prepare_with_grace(client: &Client, name: &[u8], ttl: Duration, grace: Duration) -> Result<Lock, ClientError> {
        if name.is_empty() {
            return Err(ClientError::Invalid("the name of a lock or election must not be empty".to_owned()));
        }
        let mut client = client.clone().with_serializable_reads(false);
        client.fence = None;
        Ok(Lock {
            lease: KeptLease::grant(&client, ttl, grace).await?,
            client,
            name: name.to_vec(),
            key: Vec::new(),
            token: 0,
        })
    }

    /// Follows the start of the last request that has granted or renewed the lease. Call it after [`join`](Lock::join).
    #[doc(hidden)]
    #[must_use]
    pub fn renewed(&self) -> tokio::sync::watch::Receiver<tokio::time::Instant> {
        self.lease.renewed()
    }

    /// Joins the queue.
    #[doc(hidden)]
    pub async fn join(&mut self, value: Bytes) -> Result<(), ClientError> {
        self.key = [&self.name[..], format!("/{:x}", self.lease()).as_bytes()].concat();
        let options = PutOptions {
            lease: Some(self.lease()),
            condition: Condition::Absent,
            ..PutOptions::default()
        };
        self.token = self.client.put_with(&self.key, value, &options).await?.revision;
        Ok(())
    }

    /// Returns the holder, unless it is this contender.
    #[doc(hidden)]
    pub async fn other_holder(&self) -> Result<Option<KeyValue>, LockError> {
        let Some(first) = self.entries_ahead().await?.1.into_iter().next() else {
            return Ok(None);
        };
        Ok(Some(self.client.get(&first.key).await?.unwrap_or(first)))
    }

    /// Returns the current revision and the entries ahead of this one. It reads no values, because large data can lie below the name.
    async fn entries_ahead(&self) -> Result<(u64, Vec<KeyValue>), LockError> {
        let keys_only = ListOptions {
            keys_only: true,
            ..ListOptions::default()
        };
        let (revision, mut entries) = self.client.read_queue(&self.name, keys_only).await?;
        let position = entries.iter().position(|kv| kv.key == self.key && kv.create_revision == self.token);
        entries.truncate(position.ok_or_else(|| self.deleted())?);
        Ok((revision, entries))
    }

    /// Waits for all predecessors. Outages are tolerated while the lease lasts.
    #[doc(hidden)]
    pub async fn wait_for_turn(&self) -> Result<(), LockError> {
        let is_first = async || {
            let (revision, ahead) = self.entries_ahead().await?;
            if let Some(previous) = ahead.last() {
                self.wait_for_change(&previous.key, revision).await?;
            }
            Ok(ahead.is_empty())
        };
        let turn = async {
            loop {
                match is_first().await {
                    Ok(true) => return Ok(()),
                    Ok(false) => {}
                    Err(LockError::Request(error)) if self.client.can_recover(&error) => sleep(RETRY).await,
                    Err(error) => return Err(error),
                }
            }
        };
        tokio::select! {
            biased;
            why = self.lease.lost() => Err(LockError::LeaseLost(why)),
            turn = turn => turn,
        }
    }

    /// Returns when an entry that existed at `revision` may have ended, by a delete or by a put without its lease.
    async fn wait_for_change(&self, key: &[u8], revision: u64) -> Result<(), ClientError> {
        let mut options = WatchOptions::key(key);
        options.from_revision = Some(revision + 1);
        let change = async { self.client.watch(options).await?.wait_for_change().await };
        match timeout(RECHECK, change).await {
            // The queue can be polled without a watch.
            Ok(Err(error)) if error.code() == Some(super::request::NO_CLUSTER_HEADER) => {
                sleep(RETRY).await;
                Ok(())
            }
            Ok(Err(error)) if error.code() != Some("compacted") => Err(error),
            Ok(_) | Err(_) => Ok(()),
        }
    }

    fn is_own(&self, kv: &KeyValue) -> bool {
        kv.create_revision == self.token && is_entry(&self.name, kv)
    }

    fn own_range(&self) -> Range {
        Range::Between {
            start: Some(self.key.clone()),
            end: Some([&self.key[..], b"\0"].concat()),
        }
    }

    fn deleted(&self) -> LockError {
        LockError::KeyDeleted(self.key.clone())
    }
}

/// Follows the leader of an election, across failovers and compactions.
#[derive(Debug)]
pub struct Observer {
    copy: LocalCopy,
    name: Vec<u8>,
    /// The token and value of the last reported leader, after the first report.
    seen: Option<Option<(u64, Vec<u8>)>>,
}

impl Observer {
    /// Returns the current leader first, then each change of the leader or its value. `None` means that there is no leader. Changes in
    /// quick succession can be merged. Cancel safe.
    ///
    /// # Errors
    /// See [`LocalCopy::changed`].
    pub async fn next(&mut self) -> Result<Option<KeyValue>, ClientError> {
        loop {
            let entries = self.copy.entries().into_iter().filter(|kv| is_entry(&self.name, kv));
            let leader = entries.min_by_key(|kv| kv.create_revision);
            let identity = Some(leader.as_ref().map(|kv| (kv.create_revision, kv.value.clone())));
            if identity != self.seen {
                self.seen = identity;
                return Ok(leader);
            }
            self.copy.changed().await?;
        }
    }
}

fn range_of(name: &[u8]) -> Range {
    Range::Prefix([name, b"/"].concat())
}

/// Other keys below the name are data, or belong to a nested name.
fn is_entry(name: &[u8], kv: &KeyValue) -> bool {
    lock_of_entry(&kv.key, kv.lease.unwrap_or(0), kv.version) == Some(name)
}

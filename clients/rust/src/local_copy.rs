//! A local copy of a key range that a task keeps current.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::request::require_cluster;
use super::watch::{Event, EventKind, Message, WatchOptions};
use super::{Client, ClientError, KeyValue, ListOptions, Page, Range};

/// Delay before a failed list or watch is retried.
const RETRY: Duration = Duration::from_millis(200);
/// Delay after a rejection that only an administrator can resolve, such as a missing permission.
const RETRY_REJECTED: Duration = Duration::from_secs(2);

/// The keys of a range in memory. The copy always equals the range at one revision. It stays current across failovers and compactions,
/// and keeps its last state during an outage, which [`is_current`](LocalCopy::is_current) reports.
///
/// ```no_run
/// # async fn example(client: metcd_client::Client) -> Result<(), metcd_client::ClientError> {
/// let mut config = client.local_copy(metcd_client::Range::prefix("config/")).await?;
/// loop {
///     let level = config.value("config/log-level");
///     config.changed().await?;
/// }
/// # }
/// ```
#[derive(Debug)]
pub struct LocalCopy {
    state: watch::Receiver<State>,
    interruption: watch::Receiver<Option<ClientError>>,
    updates: JoinHandle<()>,
}

#[derive(Debug)]
struct State {
    revision: u64,
    kvs: BTreeMap<Vec<u8>, KeyValue>,
    /// The cluster of the revision.
    cluster: Option<u64>,
    /// The rejection that prevents the updates.
    error: Option<ClientError>,
}

impl Client {
    /// Reads a range and keeps it current until the copy is dropped.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn local_copy(&self, range: Range) -> Result<LocalCopy, ClientError> {
        let (sender, state) = watch::channel(read(self, &range).await?);
        let (interrupted, interruption) = watch::channel(None);
        let updates = tokio::spawn(keep_current(self.clone(), range, sender, interrupted));
        Ok(LocalCopy {
            state,
            interruption,
            updates,
        })
    }
}

impl LocalCopy {
    /// Returns a key.
    #[must_use]
    pub fn get(&self, key: &[u8]) -> Option<KeyValue> {
        self.state.borrow().kvs.get(key).cloned()
    }

    /// Returns the value of a key that is given as text or bytes.
    #[must_use]
    pub fn value(&self, key: impl AsRef<[u8]>) -> Option<Vec<u8>> {
        self.get(key.as_ref()).map(|kv| kv.value)
    }

    /// Returns false while the copy is known to receive no changes: during an outage, and while the cluster rejects its requests.
    #[must_use]
    pub fn is_current(&self) -> bool {
        self.interruption.borrow().is_none() && !self.updates.is_finished()
    }

    /// Returns a channel that has the last error while the copy is not current.
    #[doc(hidden)]
    #[must_use]
    pub fn interruption(&self) -> watch::Receiver<Option<ClientError>> {
        self.interruption.clone()
    }

    /// Returns all keys at one revision, in byte order.
    #[must_use]
    pub fn entries(&self) -> Vec<KeyValue> {
        self.state.borrow().kvs.values().cloned().collect()
    }

    /// Returns the revision of the copy.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.state.borrow().revision
    }

    /// Returns the ID of the cluster that has this revision.
    #[doc(hidden)]
    #[must_use]
    pub fn cluster(&self) -> Option<u64> {
        self.state.borrow().cluster
    }

    /// Waits for a change of the keys or of the cluster since the previous call, or since the copy was created. Cancel safe.
    ///
    /// # Errors
    /// Fails if the cluster rejects the updates, for example after a loss of the permission. The copy then keeps its last state, and
    /// resumes when the cause has passed. The next call waits for that.
    pub async fn changed(&mut self) -> Result<(), ClientError> {
        let changed = self.state.changed().await;
        match &self.state.borrow().error {
            Some(error) => Err(error.clone()),
            None => changed.map_err(|_| ClientError::Invalid("the runtime of the local copy has shut down".to_owned())),
        }
    }
}

impl Drop for LocalCopy {
    fn drop(&mut self) {
        self.updates.abort();
    }
}

async fn read(client: &Client, range: &Range) -> Result<State, ClientError> {
    let mut options = ListOptions::default();
    let mut kvs = BTreeMap::new();
    let mut cluster = None;
    loop {
        let response = client.send(&client.list_call(range, &options)).await?;
        require_cluster(&mut cluster, &response.headers)?;
        let page: Page = response.json()?;
        kvs.extend(page.kvs.into_iter().map(|kv| (kv.key.clone(), kv)));
        if page.next.is_none() {
            let revision = page.revision;
            return Ok(State {
                revision,
                kvs,
                cluster,
                error: None,
            });
        }
        options.after = page.next;
    }
}

async fn keep_current(client: Client, range: Range, state: watch::Sender<State>, interruption: watch::Sender<Option<ClientError>>) {
    let mut must_read = false;
    loop {
        let update = async {
            if must_read {
                replace(&state, read(&client, &range).await?, &interruption);
                must_read = false;
            }
            follow(&client, &range, &state, &interruption).await
        };
        let Err(error) = update.await;
        interruption.send_replace(Some(error.clone()));
        let is_rejected = !needs_list(&error) && !client.can_recover(&error);
        must_read |= is_rejected || needs_list(&error);
        if is_rejected {
            state.send_if_modified(|state| state.error.replace(error).is_none());
        }
        sleep(if is_rejected { RETRY_REJECTED } else { RETRY }).await;
    }
}

/// The revision of a restored cluster can be lower. A list skips a revision that is too large for a watch.
fn needs_list(error: &ClientError) -> bool {
    matches!(error.code(), Some("compacted" | "future_revision" | "quota_exceeded"))
}

fn replace(state: &watch::Sender<State>, new: State, interruption: &watch::Sender<Option<ClientError>>) {
    state.send_if_modified(|state| {
        // Under the lock, so that another thread sees the new keys and `is_current` together.
        interruption.send_replace(None);
        let old = std::mem::replace(state, new);
        old.kvs != state.kvs || old.cluster != state.cluster || old.error.is_some()
    });
}

/// Changes the state without waking [`LocalCopy::changed`].
fn update_silently(state: &watch::Sender<State>, update: impl FnOnce(&mut State)) {
    state.send_if_modified(|state| {
        update(state);
        false
    });
}

/// Applies changes until the first interruption.
async fn follow(
    client: &Client,
    range: &Range,
    state: &watch::Sender<State>,
    interruption: &watch::Sender<Option<ClientError>>,
) -> Result<Infallible, ClientError> {
    let mut options = WatchOptions::range(range.clone());
    options.from_revision = Some(state.borrow().revision + 1);
    options.outage = Duration::ZERO;
    let cluster = state.borrow().cluster;
    let mut watch = client.watch_in(cluster, options).await?;
    loop {
        match watch.next().await? {
            Message::Open { .. } => drop(interruption.send_replace(None)),
            Message::Change { revision, events } => state.send_modify(|state| apply(state, revision, events)),
            Message::Progress { revision } => update_silently(state, |state| state.revision = revision),
            Message::Interrupted { .. } => {}
        }
    }
}

fn apply(state: &mut State, revision: u64, events: Vec<Event>) {
    state.revision = revision;
    for Event { kind, kv, .. } in events {
        match kind {
            EventKind::Put => state.kvs.insert(kv.key.clone(), kv),
            EventKind::Delete => state.kvs.remove(&kv.key),
        };
    }
}

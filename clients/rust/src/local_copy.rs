//! A local copy of a key range that a task keeps current.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::watch::{Event, EventKind, Message, WatchOptions};
use super::{Client, ClientError, KeyValue, ListOptions, Range};

/// Delay before a failed list or watch is retried.
const RETRY: Duration = Duration::from_millis(200);

/// The keys of a range in memory. The copy always equals the range at one revision. It stays current across failovers and compactions,
/// and keeps its last state during an outage.
///
/// ```no_run
/// # async fn example(client: metcd_client::Client) -> Result<(), metcd_client::ClientError> {
/// let mut config = client.local_copy(metcd_client::Range::Prefix(b"config/".to_vec())).await?;
/// loop {
///     let level = config.get(b"config/log-level");
///     config.changed().await?;
/// }
/// # }
/// ```
#[derive(Debug)]
pub struct LocalCopy {
    state: watch::Receiver<State>,
    updates: JoinHandle<()>,
}

#[derive(Debug)]
struct State {
    revision: u64,
    kvs: BTreeMap<Vec<u8>, KeyValue>,
    /// The error that ended the updates.
    error: Option<ClientError>,
}

impl Client {
    /// Reads a range and keeps it current until the copy is dropped.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn local_copy(&self, range: Range) -> Result<LocalCopy, ClientError> {
        let (sender, state) = watch::channel(read(self, &range).await?);
        let updates = tokio::spawn(keep_current(self.clone(), range, sender));
        Ok(LocalCopy { state, updates })
    }
}

impl LocalCopy {
    /// Returns a key.
    #[must_use]
    pub fn get(&self, key: &[u8]) -> Option<KeyValue> {
        self.state.borrow().kvs.get(key).cloned()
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

    /// Waits for a change since the previous call, or since the copy was created. Cancel safe.
    ///
    /// # Errors
    /// Fails if the updates have ended permanently, for example after a loss of the permission. The copy then keeps its last state.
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
    let (mut options, mut kvs) = (ListOptions::default(), BTreeMap::new());
    loop {
        let page = client.list(range, &options).await?;
        kvs.extend(page.kvs.into_iter().map(|kv| (kv.key.clone(), kv)));
        if page.next.is_none() {
            let revision = page.revision;
            return Ok(State {
                revision,
                kvs,
                error: None,
            });
        }
        options.after = page.next;
    }
}

async fn keep_current(client: Client, range: Range, state: watch::Sender<State>) {
    let mut must_read = false;
    loop {
        let step = match must_read {
            true => read(&client, &range).await.map(|new| replace(&state, new)),
            false => follow(&client, &range, &state).await,
        };
        match step {
            Ok(()) => must_read = false,
            // The revision of a restored cluster can be lower.
            Err(error) if matches!(error.code(), Some("compacted" | "future_revision")) => must_read = true,
            Err(error) if error.is_transient() => sleep(RETRY).await,
            Err(error) => return state.send_modify(|state| state.error = Some(error)),
        }
    }
}

fn replace(state: &watch::Sender<State>, new: State) {
    state.send_if_modified(|state| std::mem::replace(state, new).kvs != state.kvs);
}

/// Applies changes until the watch is idle. An isolated member is idle too, but it rejects the next watch, which then fails over.
async fn follow(client: &Client, range: &Range, state: &watch::Sender<State>) -> Result<(), ClientError> {
    let mut options = WatchOptions::range(range.clone());
    options.from_revision = Some(state.borrow().revision + 1);
    let mut watch = client.watch(options).await?;
    loop {
        match watch.next().await? {
            Message::Change { revision, events } => state.send_modify(|state| apply(state, revision, events)),
            Message::Progress { revision } => {
                state.send_if_modified(|state| {
                    state.revision = revision;
                    false
                });
                return Ok(());
            }
            Message::Open { .. } | Message::Interrupted { .. } => {}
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

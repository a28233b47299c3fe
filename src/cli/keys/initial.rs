//! `metcd watch --initial`: presents the current keys as events, at the start and after each gap in the history.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::time::Duration;

use metcd_client::watch::{Event, EventKind, Message, Watch, WatchOptions};
use metcd_client::{Client, ClientError, KeyValue, ListOptions, Range};
use tokio::time::sleep;

/// Delay before a failed list is retried.
const RETRY: Duration = Duration::from_millis(200);

/// The keys that a watch has reported.
pub(super) struct Initial {
    client: Client,
    range: Range,
    options: WatchOptions,
    /// The fingerprint of each existing key.
    known: BTreeMap<Vec<u8>, u64>,
    /// The differences that the last list has found.
    pending: VecDeque<Event>,
    /// The revision of the last list.
    revision: u64,
}

impl Initial {
    /// `options` must watch `range`.
    pub(super) fn new(client: &Client, range: Range, mut options: WatchOptions) -> Initial {
        // `known` needs the events of both types.
        options.only = None;
        Initial {
            client: client.clone(),
            range,
            options,
            known: BTreeMap::new(),
            pending: VecDeque::new(),
            revision: 0,
        }
    }

    /// Returns the revision of the last list.
    pub(super) fn revision(&self) -> u64 {
        self.revision
    }

    /// Lists the keys, and returns the watch of their later changes.
    pub(super) async fn start(&mut self) -> Result<Watch, ClientError> {
        let mut missing = self.known.clone();
        let mut events = Vec::new();
        let event = |kind, kv| Event { kind, kv, prev: None };
        let mut options = ListOptions::default();
        let revision = loop {
            let page = self.client.list(&self.range, &options).await?;
            for kv in page.kvs {
                if missing.remove(&kv.key) != Some(fingerprint(&kv)) {
                    events.push(event(EventKind::Put, kv));
                }
            }
            if page.next.is_none() {
                break page.revision;
            }
            options.after = page.next;
        };
        for key in missing.into_keys() {
            let kv = KeyValue {
                key,
                mod_revision: revision,
                ..KeyValue::default()
            };
            events.push(event(EventKind::Delete, kv));
        }
        events.sort_by_key(|event| event.kv.mod_revision);
        self.pending = events.into();
        self.revision = revision;
        self.options.from_revision = Some(revision + 1);
        self.client.watch(self.options.clone()).await
    }

    /// Returns the next difference or the next message. Replaces a watch whose events are no longer stored. Without `splits`, all
    /// differences of a list are one message.
    pub(super) async fn next(&mut self, watch: &mut Watch, splits: bool) -> Result<Message, ClientError> {
        let message = loop {
            if !splits && !self.pending.is_empty() {
                let (revision, events) = (self.revision, std::mem::take(&mut self.pending).into());
                break Message::Change { revision, events };
            }
            if let Some(event) = self.pending.pop_front() {
                break Message::Change {
                    revision: event.kv.mod_revision,
                    events: vec![event],
                };
            }
            match watch.next().await {
                Err(error) if is_gap(&error) => *watch = self.restart().await?,
                result => break result?,
            }
        };
        if let Message::Change { events, .. } = &message {
            for Event { kind, kv, .. } in events {
                match kind {
                    EventKind::Put => self.known.insert(kv.key.clone(), fingerprint(kv)),
                    EventKind::Delete => self.known.remove(&kv.key),
                };
            }
        }
        Ok(message)
    }

    async fn restart(&mut self) -> Result<Watch, ClientError> {
        loop {
            sleep(RETRY).await;
            match self.start().await {
                Err(error) if is_gap(&error) || self.client.can_recover(&error) => {}
                result => return result,
            }
        }
    }
}

/// The revision of another cluster can be lower. A list skips a revision that is too large for a watch.
fn is_gap(error: &ClientError) -> bool {
    matches!(error.code(), Some("compacted" | "future_revision" | "quota_exceeded"))
}

/// Includes the value, because another cluster can have another value at the same revision.
fn fingerprint(kv: &KeyValue) -> u64 {
    let mut hasher = DefaultHasher::new();
    (kv.mod_revision, &kv.value).hash(&mut hasher);
    hasher.finish()
}

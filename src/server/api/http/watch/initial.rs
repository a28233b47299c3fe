//! `initial=true`: `open`, `reset`, the existing keys as `change` messages, and `synced`.
//!
//! Only `synced` has the revision of the state. A client that reconnects before it resumes from no revision, and gets a new state.

use std::io;

use bytes::Bytes;
use tokio::time::Instant;

use super::{Feed, Format, PROGRESS_EVERY, write_event};
use crate::api::{Event, EventKind, InitialState, KeyValue};

/// The revision of the messages before `synced`. The first revision of a cluster is 1.
pub(super) const NO_STATE: u64 = 0;

impl Feed {
    /// Encodes the next keys of the state, and `synced` after the last ones.
    pub(super) async fn part_of(&mut self, mut state: Box<InitialState>) -> Result<Bytes, io::Error> {
        let (kvs, is_last) = match state.next().await {
            Ok(part) => part,
            Err(failed) => return self.end(failed.rejection),
        };
        let mut out = self.format.puts(kvs);
        if is_last {
            out.extend_from_slice(&self.format.mark("synced", self.watch.after()));
            self.progress_at = Instant::now() + PROGRESS_EVERY;
        } else {
            self.watch.initial_state = Some(state);
        }
        Ok(out.into())
    }
}

impl Format {
    /// Encodes `open` and `reset`.
    pub(super) fn begin_state(&self) -> Bytes {
        // An `EventSource` keeps its last ID until it gets another one. A different member could accept that ID, and send no state.
        let mark = |kind| match self.has_last_id || self.is_ndjson() {
            true => self.mark(kind, NO_STATE),
            false => format!("event: {kind}\ndata: {{\"revision\":{NO_STATE}}}\n\n").into(),
        };
        [mark("open"), mark("reset")].concat().into()
    }

    /// Encodes a `change` without an ID, or nothing if there are no keys.
    fn puts(&self, kvs: Vec<KeyValue>) -> Vec<u8> {
        if kvs.is_empty() {
            return Vec::new();
        }
        let mut out = Vec::with_capacity(kvs.iter().map(|kv| kv.key.len() + kv.value.len() + 160).sum());
        if self.is_ndjson() {
            self.begin_change(&mut out, NO_STATE);
        } else {
            out.extend_from_slice(format!("event: change\ndata: {{\"revision\":{NO_STATE},\"events\":[").as_bytes());
        }
        for kv in kvs {
            let (kind, prev) = (EventKind::Put, None);
            write_event(&mut out, &Event { kind, kv, prev }, !self.keys_only);
            out.push(b',');
        }
        out.pop();
        self.end_change(&mut out);
        out
    }
}

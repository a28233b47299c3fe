//! The wait for a change of one key. It uses a watch, because a long poll is silent for proxies and hides a hung member.

use std::time::Duration;

use tokio::time::timeout;

use super::kv::check;
use super::watch::WatchOptions;
use super::{Client, ClientError, KeyValue};

/// Result of [`Client::wait`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Waited {
    /// The key exists and has changed.
    Changed(KeyValue),
    /// The key does not exist.
    Absent,
    /// The wait time elapsed without a change.
    TimedOut,
}

impl Client {
    /// Waits up to `wait` until the key's revision differs from `seen`. Without `seen`, waits for the next change.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn wait(&self, key: &[u8], seen: Option<u64>, wait: Duration) -> Result<Waited, ClientError> {
        let revision_of = |kv: &Option<KeyValue>| kv.as_ref().map(|kv| kv.mod_revision);
        let changed = |kv: Option<KeyValue>| kv.map_or(Waited::Absent, Waited::Changed);
        if wait.is_zero() {
            let current = self.get(key).await?;
            if seen.is_some() && seen == revision_of(&current) {
                return Ok(Waited::TimedOut);
            }
            return Ok(changed(current));
        }
        let mut options = WatchOptions::key(check(key)?);
        options.outage = wait.saturating_add(self.timeout);
        // The watch starts before the read, so that no change falls between them.
        let mut watch = self.watch(options).await?;
        let before = self.get(key).await?;
        if seen.is_some() && seen != revision_of(&before) {
            return Ok(changed(before));
        }
        let event = timeout(wait, watch.wait_for_change()).await.ok().transpose()?;
        // The member of a silent watch may have failed, but a read fails over.
        let after = self.get(key).await?;
        if event.is_none() && revision_of(&after) == revision_of(&before) {
            return Ok(Waited::TimedOut);
        }
        Ok(changed(after))
    }
}

//! The first pass over a regular file, which finds errors before the first write.
//!
//! *Invariants*
//! - It needs no permission that the import lacks. A limit or a permission that cannot be read is left to the server.
//! - It rejects only writes that the server would reject.
//! - Its memory does not grow with the file.

use serde_json::json;

use super::batch::{Batch, KeyResult, Write};
use super::space::{Shortage, Space};
use super::undo::common_prefix;
use crate::cli::CliError;
use crate::cli::client::Session;
use crate::cli::io::output::argument;
use crate::client::ClientError;
use crate::v1::set_bytes;

/// Takes the place of the writer.
pub(super) struct Check {
    session: Session,
    /// Read for the first batch, so that an error in the first lines needs no server.
    space: Option<Space>,
    /// The last prefix whose keys are all writable.
    writable: Option<Vec<u8>>,
}

impl Check {
    pub(super) fn new(session: &Session) -> Check {
        Check {
            session: session.clone(),
            space: None,
            writable: None,
        }
    }

    /// Reports the expected results of a batch.
    pub(super) async fn add(&mut self, batch: &Batch<u64>, mut report: impl FnMut(&Write<u64>, KeyResult)) -> Result<(), CliError> {
        if self.space.is_none() {
            if self.can_write("prefix", b"").await? {
                self.writable = Some(Vec::new());
            }
            self.space = Some(Space::read_for_import(&self.session).await);
        }
        let mut writes = Vec::new();
        for write in batch.writes() {
            match write.check_key() {
                Ok(()) => writes.push(write),
                Err(why) => report(write, KeyResult::TooLarge(why)),
            }
        }
        self.require_permission(&writes).await?;
        writes.iter().for_each(|write| report(write, KeyResult::Written));
        if let Some(space) = &mut self.space {
            space.add_import(batch);
        }
        Ok(())
    }

    pub(super) async fn shortage(&self) -> Option<Shortage> {
        self.space.as_ref()?.shortage(&self.session).await
    }

    /// Asks for the common prefix of the keys, and if that is not writable, for each half of them.
    async fn require_permission(&mut self, writes: &[&Write<u64>]) -> Result<(), CliError> {
        let mut parts = vec![writes];
        while let Some(part) = parts.pop() {
            let Some(prefix) = part.iter().map(|write| &write.key[..]).reduce(common_prefix) else {
                continue;
            };
            if self.writable.as_ref().is_some_and(|writable| prefix.starts_with(writable)) {
                continue;
            }
            if let [write] = part {
                if self.can_write("key", &write.key).await? {
                    continue;
                }
                return Err(CliError::Failed(format!(
                    "line {}: permission denied: the import requires `write` on the key {} (permission_denied)",
                    write.origin,
                    argument(&write.key)
                )));
            }
            if self.can_write("prefix", prefix).await? {
                self.writable = Some(prefix.to_vec());
            } else {
                let (front, back) = part.split_at(part.len() / 2);
                parts.extend([back, front]);
            }
        }
        Ok(())
    }

    /// Returns false only if the server denies the permission. `kind` is `key` or `prefix`.
    async fn can_write(&self, kind: &str, name: &[u8]) -> Result<bool, ClientError> {
        let mut permission = json!({"access": "write"});
        set_bytes(&mut permission, kind, name);
        match self.session.client.check_permission(None, &permission).await {
            Ok(verdict) => Ok(verdict["allowed"] != false),
            // An older release or a proxy can reject the question, and accept the writes.
            Err(ClientError::Refused(_) | ClientError::Protocol(_)) => Ok(true),
            Err(error) => Err(error),
        }
    }
}

//! The lines of each dry run, and the comparison of `metcd import --dry-run`.

use std::collections::HashMap;

use futures_util::future::try_join_all;
use serde::Serialize;

use super::batch::{Batch, Change, KeyResult, Write};
use super::space::Space;
use crate::cli::client::Session;
use crate::cli::io::output::{Format, argument, warn};
use crate::cli::{CliError, print};

const CONCURRENT_READS: usize = 16;

/// The change of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::cli) enum Effect {
    Create,
    Overwrite,
    Delete,
    /// The key differs from its source, but is not written.
    Skip,
}

impl Effect {
    /// Prints one line. JSON and tables have only the summary.
    pub(in crate::cli) fn print(self, session: &Session, key: &[u8]) -> Result<(), CliError> {
        let verb = match self {
            Self::Create => "create",
            Self::Overwrite => "overwrite",
            Self::Delete => "delete",
            Self::Skip => "skip",
        };
        match session.format {
            Format::Plain => print(&format!("{verb} {}\n", argument(key))),
            Format::Json | Format::Table => Ok(()),
        }
    }
}

/// The state of an existing key.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Content {
    digest: blake3::Hash,
    has_lease: bool,
}

#[derive(Default, Serialize)]
pub(super) struct Counts {
    pub(super) created: u64,
    pub(super) overwritten: u64,
    pub(super) unchanged: u64,
    /// The overwritten keys that lose their lease.
    detached: u64,
}

/// Takes the place of the writer in a dry run of an import.
pub(super) struct Preview {
    session: Session,
    /// The earlier entries, because the input can repeat a key.
    planned: HashMap<blake3::Hash, Content>,
    pub(super) space: Space,
    pub(super) counts: Counts,
}

impl Preview {
    pub(super) async fn new(session: &Session) -> Preview {
        Preview {
            session: session.clone(),
            planned: HashMap::new(),
            space: Space::read(session).await,
            counts: Counts::default(),
        }
    }

    /// Prints the effects of a batch, and reports the expected results.
    pub(super) async fn add(&mut self, batch: &Batch<u64>, mut report: impl FnMut(&Write<u64>, KeyResult)) -> Result<(), CliError> {
        let mut writes = Vec::new();
        for write in batch.writes() {
            match write.check_key() {
                Ok(()) => writes.push(write),
                Err(why) => report(write, KeyResult::TooLarge(why)),
            }
        }
        for part in writes.chunks(CONCURRENT_READS) {
            let found = try_join_all(part.iter().map(|write| self.session.client.get(&write.key))).await?;
            for (write, current) in part.iter().zip(found) {
                let current = current.map(|kv| Content {
                    digest: blake3::hash(&kv.value),
                    has_lease: kv.lease.is_some(),
                });
                self.compare(write, current)?;
                report(write, KeyResult::Written);
            }
        }
        Ok(())
    }

    fn compare(&mut self, write: &Write<u64>, current: Option<Content>) -> Result<(), CliError> {
        let value = write.change.value().cloned().unwrap_or_default();
        // An import also writes unchanged values.
        self.space.add(&write.key, Some(&value));
        let new = Content {
            digest: blake3::hash(&value),
            has_lease: matches!(write.change, Change::Expiring { .. }),
        };
        let Some(old) = self.planned.insert(blake3::hash(&write.key), new).or(current) else {
            self.counts.created += 1;
            return Effect::Create.print(&self.session, &write.key);
        };
        // A TTL gives the key a new lease.
        if old == new && !new.has_lease {
            self.counts.unchanged += 1;
            return Ok(());
        }
        if old.has_lease && !new.has_lease {
            self.counts.detached += 1;
            warn(&format!("warning: {} would lose its lease, and never expire", argument(&write.key)));
        }
        self.counts.overwritten += 1;
        Effect::Overwrite.print(&self.session, &write.key)
    }
}

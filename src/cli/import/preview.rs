//! The comparison of `metcd import --dry-run` and `--skip-unchanged`.

use std::collections::HashMap;

use metcd_client::ClientError;
use serde::Serialize;

use crate::cli::CliError;
use crate::cli::changes::batch::{Batch, Change, KeyResult, Write};
use crate::cli::changes::compare::read_keys;
use crate::cli::changes::show::Effect;
use crate::cli::changes::space::Space;
use crate::cli::client::Session;

/// The state of an existing key.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Content {
    digest: blake3::Hash,
    has_lease: bool,
}

impl Content {
    fn after(write: &Write<u64>) -> Content {
        Content {
            digest: blake3::hash(write.change.value().map_or(&[][..], |value| value)),
            has_lease: matches!(write.change, Change::Expiring { .. }),
        }
    }

    /// Whether a write of this content leaves a key as it is. A TTL gives the key a new lease.
    fn keeps(self, old: Content) -> bool {
        self == old && !self.has_lease
    }
}

/// Returns the current state of the key of each write. A key above the size limit does not exist.
async fn read_current(session: &Session, writes: &[Write<u64>]) -> Result<Vec<Option<Content>>, ClientError> {
    let is_valid = |write: &&Write<u64>| write.check_key().is_ok();
    let keys = Vec::from_iter(writes.iter().filter(is_valid).map(|write| &write.key[..]));
    let mut found = read_keys(session, &keys, None).await?.into_iter();
    let content = |write| {
        let kv = if is_valid(&write) { found.next()?? } else { return None };
        Some(Content {
            digest: blake3::hash(&kv.value),
            has_lease: kv.lease.is_some(),
        })
    };
    Ok(writes.iter().map(content).collect())
}

/// Drops the writes that would leave their key as it is, and returns their number.
pub(super) async fn skip_unchanged(session: &Session, batch: &mut Batch<u64>) -> Result<u64, ClientError> {
    let count = batch.writes().len();
    let mut current = read_current(session, batch.writes()).await?.into_iter();
    batch.retain(|write| !current.next().flatten().is_some_and(|old| Content::after(write).keeps(old)));
    Ok((count - batch.writes().len()) as u64)
}

#[derive(Default, Serialize)]
pub(super) struct Counts {
    pub(super) created: u64,
    pub(super) overwritten: u64,
    pub(super) unchanged: u64,
}

/// Takes the place of the writer in a dry run of an import.
pub(super) struct Preview {
    session: Session,
    skips_unchanged: bool,
    /// The earlier entries, if the input can repeat a key.
    planned: Option<HashMap<blake3::Hash, Content>>,
    pub(super) space: Space,
    pub(super) counts: Counts,
}

impl Preview {
    pub(super) async fn new(session: &Session, skips_unchanged: bool, has_distinct_keys: bool) -> Preview {
        Preview {
            session: session.clone(),
            skips_unchanged,
            planned: (!has_distinct_keys).then(HashMap::new),
            space: Space::read(session).await,
            counts: Counts::default(),
        }
    }

    /// Prints the effects of a batch, and reports the expected results.
    pub(super) async fn add(&mut self, batch: &Batch<u64>, mut report: impl FnMut(&Write<u64>, KeyResult)) -> Result<(), CliError> {
        let found = read_current(&self.session, batch.writes()).await?;
        for (write, current) in batch.writes().iter().zip(found) {
            if let Err(why) = write.check_key() {
                report(write, KeyResult::TooLarge(why));
                continue;
            }
            self.compare(write, current)?;
            report(write, KeyResult::Written);
        }
        Ok(())
    }

    fn compare(&mut self, write: &Write<u64>, current: Option<Content>) -> Result<(), CliError> {
        let new = Content::after(write);
        let earlier = self
            .planned
            .as_mut()
            .and_then(|planned| planned.insert(blake3::hash(&write.key), new));
        let old = earlier.or(current);
        let is_unchanged = old.is_some_and(|old| new.keeps(old));
        if !(is_unchanged && self.skips_unchanged) {
            self.space.add(&write.key, write.change.value().map(|value| &value[..]));
        }
        if old.is_none() {
            self.counts.created += 1;
            return Effect::Create.print(&self.session, &write.key);
        }
        if is_unchanged {
            self.counts.unchanged += 1;
            return Ok(());
        }
        self.counts.overwritten += 1;
        Effect::Overwrite.print(&self.session, &write.key)
    }
}

//! `metcd revert`: undoes one revision.

use std::collections::BTreeMap;
use std::time::Instant;

use clap::Args;
use metcd_client::v1::EventKind;
use metcd_client::{ClientError, HistoryOptions, KeyValue, Range};

use super::history::one_change;
use crate::cli::CliError;
use crate::cli::backup::online::history::advise_other_sources;
use crate::cli::changes::batch::{Batch, BatchWriter, KeyResult, Write, has_revision};
use crate::cli::changes::compare::{Difference, read_keys, readable_ranges};
use crate::cli::changes::guard::{self, Attempt, keys_between};
use crate::cli::changes::show::{Effect, Keys, Report};
use crate::cli::changes::space::Space;
use crate::cli::changes::undo::Deadline;
use crate::cli::client::Session;
use crate::cli::io::output::warn;

const CONCURRENT: &str = "another client has changed a key during the revert";

/// `metcd revert`
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  metcd revert 57 --dry-run\n  metcd revert 57\n\nIf one of its keys has another value by now, \
    nothing is written, and the exit code is 3. So revert later changes first. A revert is one revision if it fits into a transaction. \
    A key that had a lease before the revision is not restored."
)]
pub(crate) struct RevertArgs {
    /// The revision, as shown by `metcd log`.
    #[arg(value_parser = clap::value_parser!(u64).range(1..u64::MAX))]
    revision: u64,
    /// Print the differences with their values, and write nothing.
    #[arg(long)]
    dry_run: bool,
    /// Also overwrite and delete keys that are attached to a live lease, such as held locks.
    #[arg(long)]
    include_leased: bool,
}

/// The keys of a revision. `old` is the version that it has written, and `new` the version before it.
type Inverse = BTreeMap<Vec<u8>, Difference>;

pub(crate) async fn run(session: &Session, args: &RevertArgs) -> Result<(), CliError> {
    let (session, revision) = (session.linearizable(), args.revision);
    let keys = read(&session, revision).await?;
    let versions = read_keys(&session, &Vec::from_iter(keys.keys().map(Vec::as_slice)), None).await?;
    let [mut lost, mut new_leased, mut kept, mut changed]: [Keys; 4] = Default::default();
    let (mut report, mut compared, mut planned) = (Report::default(), Vec::new(), Vec::new());
    let mut last_change = 0;
    for ((key, Difference { old: written, new }), now) in keys.into_iter().zip(versions) {
        let is_protected = !args.include_leased && has_lease(&written) && has_lease(&now);
        let mod_revision = now.as_ref().map_or(0, |now| now.mod_revision);
        match &new {
            // The owner of a lock or a registration can have exited, and nothing would delete the restored key.
            Some(new) if new.lease.is_some() => lost.add(&key),
            Some(_) if is_protected => kept.add(&key),
            None if is_protected => new_leased.add(&key),
            _ if is_equal(&written, &new) => report.unchanged += 1,
            // An interrupted revert can be repeated.
            _ if is_equal(&now, &new) => {
                report.unchanged += 1;
                compared.push((key, mod_revision));
            }
            _ if is_equal(&now, &written) => {
                planned.push(Difference { old: now, new });
                compared.push((key, mod_revision));
            }
            _ => {
                changed.add(&key);
                last_change = last_change.max(mod_revision);
            }
        }
    }
    if changed.count > 0 {
        // A deleted key has no revision.
        let example = if last_change > 0 {
            format!(", such as revision {last_change}")
        } else {
            String::new()
        };
        return Err(CliError::NotMet(format!(
            "{changed} have changed since revision {revision}, so nothing was written: `metcd{} log` shows their changes{example}. Revert those first",
            session.flags
        )));
    }
    report.skipped = lost.count + new_leased.count + kept.count;
    if !args.dry_run && !planned.is_empty() {
        report.revert_until = Deadline::read(&session, Instant::now()).await;
        let guard = Vec::from_iter(compared.iter().map(|(key, revision)| has_revision(key, *revision)));
        let writes = Vec::from_iter(planned.iter().map(Difference::write));
        match guard::apply(&session, guard, &writes).await? {
            Attempt::Applied { revision } => report.add_transaction(&session, revision, &writes),
            Attempt::Conflict => return Err(CliError::NotMet(format!("{CONCURRENT}, so nothing was written: repeat the revert"))),
            Attempt::TooLarge(excess) if excess.error.code() == Some("value_too_large") => return Err(excess.error.into()),
            Attempt::TooLarge(_) => write_batches(&session, writes, &mut report).await?,
        }
    }
    lost.report("not reverted", "had a lease, so their owners must write them again");
    new_leased.report("note", "are attached to a live lease and are kept: --include-leased deletes them");
    kept.report("not reverted", "are attached to a live lease: --include-leased overwrites them");
    report.show(&session, args.dry_run.then_some(&planned))?;
    match kept.count {
        0 => Ok(()),
        count => Err(CliError::Failed(format!(
            "{count} keys are not reverted: the message above names the keys and the remedy"
        ))),
    }
}

fn has_lease(version: &Option<KeyValue>) -> bool {
    version.as_ref().is_some_and(|kv| kv.lease.is_some())
}

fn is_equal(one: &Option<KeyValue>, other: &Option<KeyValue>) -> bool {
    one.as_ref().map(|kv| (&kv.value, kv.lease)) == other.as_ref().map(|kv| (&kv.value, kv.lease))
}

/// A small transaction can delete more than any transaction can write, and its printed undo must work.
async fn write_batches(session: &Session, writes: Vec<Write<Effect>>, report: &mut Report) -> Result<(), CliError> {
    let (mut last, mut space) = (Batch::default(), Space::read(session).await);
    let mut batches = Vec::from_iter(writes.into_iter().filter_map(|write| last.push(write)));
    batches.push(last);
    batches.iter().for_each(|batch| space.add_batch(batch));
    if let Some(shortage) = space.shortage(session).await {
        return Err(shortage.into());
    }
    // The common prefix of the keys can be `/`, so only the user can choose the scope of a restore.
    warn(&format!(
        "note: this revert exceeds one transaction, so clients see a mixture. To undo it, and later writes of other clients, run \
         `metcd{} restore --revision {} --delete-new --prefix PREFIX` for its prefixes",
        session.flags,
        session.revision().await?
    ));
    // The comparisons make a retry safe.
    let writer = BatchWriter::new(session.client.clone().without_idempotency_keys());
    for batch in &batches {
        let mut failure = None;
        let count = |write: &Write<Effect>, result| match result {
            KeyResult::Written => report.add_write(write),
            KeyResult::Conflict => failure = Some(CONCURRENT.to_owned()),
            KeyResult::TooLarge(why) => failure = Some(why),
        };
        let result = writer.write(batch, count).await;
        let rejected = result.err().map(|failure| CliError::from(failure.error));
        if let Some(error) = rejected.or(failure.map(CliError::Failed)) {
            return Err(error.between("", ": the revert is incomplete. Correct the cause, and repeat it"));
        }
    }
    report.revision = Some(session.revision().await?);
    Ok(())
}

/// Reads all keys of a revision.
async fn read(session: &Session, revision: u64) -> Result<Inverse, CliError> {
    let options = HistoryOptions {
        limit: Some(1),
        before: Some(revision + 1),
        keys_only: false,
        prev: true,
    };
    let (mut ranges, mut is_restricted) = (vec![Range::prefix("")], false);
    let (mut events, mut used) = (BTreeMap::new(), Vec::new());
    while let Some(range) = ranges.pop() {
        let changes = match session.client.history(&range, &options).await {
            Err(error) if error.code() == Some("permission_denied") && !is_restricted => {
                (ranges, is_restricted) = (readable_ranges(session).await?, true);
                continue;
            }
            Err(error) if matches!(error.code(), Some("revision_too_large" | "response_too_large" | "quota_exceeded")) => {
                // If the revision has not changed this range, the page starts with an earlier one.
                let without_values = HistoryOptions {
                    before: options.before,
                    ..one_change()
                };
                let page = session.client.history(&range, &without_values).await;
                if page.is_ok_and(|page| page.changes.iter().all(|change| change.revision != revision)) {
                    continue;
                }
                return Err(CliError::Failed(format!(
                    "revision {revision} is too large for a revert, so nothing was written: use `metcd{} restore --revision {} --delete-new \
                     --prefix PREFIX`, which also undoes all later changes of that prefix",
                    session.flags,
                    revision - 1
                )));
            }
            page => page.map_err(|error| not_covered(revision, error))?.changes,
        };
        let Some(change) = changes.into_iter().find(|change| change.revision == revision) else {
            continue;
        };
        let mut by_key = BTreeMap::<_, Vec<_>>::new();
        change
            .events
            .into_iter()
            .for_each(|event| by_key.entry(event.kv.key.clone()).or_default().push(event));
        if let Some((first, last)) = by_key.keys().next().zip(by_key.keys().next_back()) {
            used.push(keys_between(first, last));
        }
        // Permissions can overlap, and the history of a single key has only its last event of a revision.
        by_key.retain(|key, found| events.get(key).is_none_or(|known: &Vec<_>| known.len() < found.len()));
        events.extend(by_key);
    }
    // A compaction removes the previous versions from the events without an error, so this read follows them.
    let probe = used.first().cloned().or_else(|| (!is_restricted).then(|| Range::prefix([0])));
    if let Some(range) = probe.filter(|_| revision > 1) {
        session
            .client
            .count(&range, Some(revision - 1))
            .await
            .map_err(|error| not_covered(revision, error))?;
    }
    let Some(range) = used.first() else {
        return Err(CliError::Failed(format!(
            "the history has no readable change at revision {revision}: take a revision from `metcd{} log`",
            session.flags
        )));
    };
    if is_restricted {
        let total = session
            .client
            .total_events(range, revision)
            .await
            .map_err(|error| not_covered(revision, error))?;
        if total != Some(events.values().map(|events| events.len() as u64).sum()) {
            return Err(CliError::Failed(format!(
                "permission denied: revision {revision} has also changed keys that this user cannot read, or has changed a key \
                 several times, so nothing was written: revert it with a permission on the prefix of all its keys"
            )));
        }
    }
    let inverse = events.into_iter().filter_map(|(key, mut events)| {
        // Nested transactions can change a key several times.
        let new = events.first_mut()?.prev.take();
        let last = events.pop()?;
        let old = (last.kind == EventKind::Put).then_some(last.kv);
        Some((key, Difference { old, new }))
    });
    Ok(inverse.collect())
}

fn not_covered(revision: u64, error: ClientError) -> CliError {
    match error.problem().and_then(|problem| problem.compacted_revision) {
        Some(oldest) => advise_other_sources(format!(
            "cannot revert revision {revision}, because the history starts at revision {oldest} (compacted). The earlier values are only \
             in backups: sync an older commit, or"
        )),
        None => error.into(),
    }
}

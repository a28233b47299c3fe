//! `metcd revert`: undoes one revision.

use std::collections::{BTreeMap, BTreeSet};

use clap::Args;
use metcd_client::v1::EventKind;
use metcd_client::{ClientError, HistoryOptions, Range};

use super::history::one_change;
use crate::cli::CliError;
use crate::cli::changes::batch::has_revision;
use crate::cli::changes::compare::{Difference, readable_ranges};
use crate::cli::changes::guard::{self, Attempt, keys_between};
use crate::cli::changes::show::{Keys, Report};
use crate::cli::client::Session;
use crate::cli::export::{Unit, progress};

/// `metcd revert`
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  metcd revert 57 --dry-run\n  metcd revert 57\n\nIf one of its keys has changed since, nothing is \
    written, and the exit code is 3. A key that had a lease before the revision is not restored."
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
    let (mut keys, ranges) = read(&session, revision).await?;
    let (mut lost, mut new_leased, mut kept, mut report) = (Keys::default(), Keys::default(), Keys::default(), Report::default());
    keys.retain(|key, Difference { old, new }| {
        let is_protected = !args.include_leased && old.as_ref().is_some_and(|old| old.lease.is_some());
        match new {
            // The owner of a lock or a registration can have exited, and nothing would delete the restored key.
            Some(new) if new.lease.is_some() => lost.add(key),
            Some(_) if is_protected => kept.add(key),
            None if is_protected => new_leased.add(key),
            Some(_) | None => return true,
        }
        false
    });
    check_unchanged(&session, &ranges, &keys, revision).await?;
    let guard = Vec::from_iter(
        keys.iter()
            .map(|(key, change)| has_revision(key, change.old.as_ref().map_or(0, |_| revision))),
    );
    let is_needed = |change: &&Difference| !change.has_equal_values() || change.old.as_ref().is_some_and(|old| old.lease.is_some());
    let writes = Vec::from_iter(keys.values().filter(is_needed).map(Difference::write));
    (report.unchanged, report.skipped) = ((keys.len() - writes.len()) as u64, lost.count + new_leased.count + kept.count);
    if !args.dry_run && !writes.is_empty() {
        match guard::apply(&session, &guard, &writes).await? {
            Attempt::Applied { revision } => report.add_transaction(&session, revision, &writes),
            Attempt::Conflict => {
                check_unchanged(&session, &ranges, &keys, revision).await?;
                return Err(CliError::NotMet(format!(
                    "a key has changed since revision {revision}, so nothing was written"
                )));
            }
            Attempt::TooLarge(excess) => {
                let cause = excess.with_advice(&restore_advice(&session, revision));
                return Err(CliError::Failed(format!("the revert does not fit into one transaction: {cause}")));
            }
        }
    }
    lost.report("not reverted", "had a lease, so their owners must write them again");
    new_leased.report("note", "are attached to a live lease and are kept: --include-leased deletes them");
    kept.report("not reverted", "are attached to a live lease: --include-leased overwrites them");
    let planned = Vec::from_iter(keys.into_values().filter(|change| is_needed(&change)));
    report.show(&session, args.dry_run.then_some(&planned))?;
    match kept.count {
        0 => Ok(()),
        count => Err(CliError::Failed(format!(
            "{count} keys are not reverted: the message above names the keys and the remedy"
        ))),
    }
}

fn restore_advice(session: &Session, revision: u64) -> String {
    format!(
        "use `metcd{} restore --revision {} --delete-new --prefix PREFIX`, which also undoes all later changes of that prefix",
        session.flags,
        revision - 1
    )
}

/// Reads all keys of a revision. Also returns the readable ranges that contain them.
async fn read(session: &Session, revision: u64) -> Result<(Inverse, Vec<Range>), CliError> {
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
                    "revision {revision} is too large for a revert, so nothing was written: {}",
                    restore_advice(session, revision)
                )));
            }
            page => page?.changes,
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
    Ok((inverse.collect(), used))
}

fn not_covered(revision: u64, error: ClientError) -> CliError {
    if error.code() != Some("compacted") {
        return error.into();
    }
    CliError::Failed(format!(
        "cannot revert revision {revision}: the state before it is only in backups: {error}"
    ))
}

/// Fails if one of the keys has changed after the revision. Only the history shows a key that was created and deleted again.
async fn check_unchanged(session: &Session, ranges: &[Range], keys: &Inverse, revision: u64) -> Result<(), CliError> {
    let (bar, mut changed) = (progress("check", Unit::Keys, 0), BTreeSet::new());
    for range in ranges {
        let mut options = HistoryOptions {
            limit: Some(1000),
            before: None,
            keys_only: true,
            prev: false,
        };
        loop {
            let page = session.client.history(range, &options).await?;
            let later = page
                .changes
                .into_iter()
                .filter(|change| change.revision > revision)
                .flat_map(|change| change.events);
            changed.extend(bar.wrap_iter(later).map(|event| event.kv.key).filter(|key| keys.contains_key(key)));
            options.before = page.next;
            if page.next <= Some(revision + 1) {
                break;
            }
        }
    }
    let mut named = Keys::default();
    changed.iter().for_each(|key| named.add(key));
    match named.count {
        0 => Ok(()),
        _ => Err(CliError::NotMet(format!(
            "{named} have changed since revision {revision}, so nothing was written: `metcd{} log` shows their changes",
            session.flags
        ))),
    }
}

//! The steps that all sources share: the check of the space, the confirmation, and the writes.

use std::io::{self, IsTerminal as _};

use metcd_client::Range;

use super::cluster::Cluster;
use super::copy::KeyCopy;
use super::no_space::{self, NOTHING_WRITTEN};
use super::plan::{OldKeys, Plan};
use super::summary::Summary;
use crate::cli::CliError;
use crate::cli::changes::batch::{BatchWriter, KeyResult};
use crate::cli::changes::space::{Shortfall, Space};
use crate::cli::client::args::{prefix_flag, warn_of_wildcard};
use crate::cli::io::output::{argument, warn};
use crate::cli::keys::{consent, undo};

const NOT_ATOMIC: &str = "note: this restore is not atomic: clients see each of its transactions";

/// Restores the prefix, and prints the result. `current` is the result of [`Cluster::copy_current_keys`].
pub(in crate::cli::backup) fn run(cluster: &Cluster<'_>, mut old: OldKeys, mut current: KeyCopy) -> Result<(), CliError> {
    let session = &cluster.session;
    cluster.args.note_relative_time(old.revision);
    let again = cluster.args.repetition(old.revision);
    let expected = rehearse(cluster, &mut old, &mut current)?;
    if expected.has_changes() {
        warn(&format!("{NOT_ATOMIC}. After an interruption, {again}"));
    } else {
        warn_of_no_change(cluster, &expected);
    }
    if cluster.args.dry_run || !expected.has_changes() {
        expected.print_notes(session, old.is_from_history);
        return expected.show(session);
    }
    if needs_confirmation(cluster, &old, &current, &expected)? {
        let Summary {
            created,
            overwritten,
            deleted,
            ..
        } = expected;
        if !consent::ask(&format!(
            "This creates {created}, overwrites {overwritten} and deletes {deleted} keys. Continue? [y/N] "
        ))? {
            return Err(CliError::failed("nothing was written"));
        }
    }
    let mut plan = Plan::new(cluster, &mut old, &mut current, "restoring the keys")?;
    let result = write(cluster, &mut plan);
    let summary = plan.summary;
    // The notes and the hint also matter for the keys before an error.
    summary.print_notes(session, old.is_from_history);
    if summary.has_changes() {
        let deletion = if summary.created > 0 { " --delete-new" } else { "" };
        undo::print_for(
            cluster.prefix,
            "note: the following command also reverts later writes of other clients, and restores no lease, so try it with --dry-run",
        );
        undo::print_restore_hint(session, cluster.prefix, &format!("--revision {}{deletion}", cluster.start_revision));
    }
    if result.is_err() && cluster.interrupt.check().is_err() {
        warn(&format!("interrupted: {}. To complete the restore, {again}", summary.so_far()));
    }
    result?;
    summary.show(session)
}

/// Returns the expected result without a write. Fails if the writes do not fit.
fn rehearse(cluster: &Cluster<'_>, old: &mut OldKeys, current: &mut KeyCopy) -> Result<Summary, CliError> {
    let mut space = cluster.runtime.block_on(Space::read(&cluster.session));
    let mut plan = Plan::new(cluster, old, current, "comparing the keys")?;
    while let Some(batch) = plan.next_batch()? {
        space.add_batch(&batch);
        batch.writes().iter().for_each(|write| plan.summary.add(write, KeyResult::Written));
    }
    match cluster.runtime.block_on(space.shortage(&cluster.session)) {
        Some(shortage) => Err(no_space::for_prefix(cluster, plan.old, &shortage, NOTHING_WRITTEN)),
        None => Ok(plan.summary),
    }
}

/// A wrong prefix, revision or time zone would otherwise look like a successful restore.
fn warn_of_no_change(cluster: &Cluster<'_>, summary: &Summary) {
    let keys = prefix_flag(cluster.prefix);
    let revision = summary.restored_revision;
    if summary.skipped() > 0 {
        warn("warning: nothing is restored, because each key that differs is skipped");
    } else if summary.unchanged + summary.new + summary.skipped_leased == 0 {
        warn(&format!(
            "warning: {keys} selects no key, now or at revision {revision}, so nothing is restored. To undo a deletion, use the revision before it"
        ));
        warn_of_wildcard(cluster.prefix);
    } else {
        warn(&format!(
            "warning: no key of revision {revision} has changed since, so nothing is restored. To undo a change, use the revision before \
             it: see `metcd{} log {keys}`",
            cluster.session.flags
        ));
    }
}

/// As for `del`, only a terminal asks, and only before a loss that is probably a mistake.
fn needs_confirmation(cluster: &Cluster<'_>, old: &OldKeys, current: &KeyCopy, expected: &Summary) -> Result<bool, CliError> {
    if cluster.args.yes || !io::stdin().is_terminal() {
        return Ok(false);
    }
    if cluster.prefix.is_empty() {
        return Ok(true);
    }
    if expected.overwritten + expected.deleted == 0 {
        return Ok(false);
    }
    let is_foreign = old.coverage.last_revision.is_none();
    if is_foreign {
        return Ok(true);
    }
    if expected.deleted < current.count {
        return Ok(false);
    }
    let range = Range::prefix(cluster.prefix);
    cluster
        .runtime
        .block_on(consent::has_all_keys(&cluster.session, &range, current.count))
}

fn write(cluster: &Cluster<'_>, plan: &mut Plan<'_>) -> Result<(), CliError> {
    // The comparisons make a retry safe.
    let writer = BatchWriter::new(cluster.session.client.clone().without_idempotency_keys());
    while let Some(batch) = plan.next_batch()? {
        let writing = writer.write(&batch, |write, result| plan.summary.add(write, result));
        let Err(failure) = cluster.runtime.block_on(writing) else {
            continue;
        };
        let stopped = format!(
            "restore stopped at the key {}, with {}",
            argument(&failure.first.key),
            plan.summary.so_far()
        );
        if let Some(shortage) = Shortfall::of_error(&cluster.session, &failure.error) {
            return Err(no_space::for_prefix(cluster, plan.old, &shortage, &format!("The {stopped}")));
        }
        let error = CliError::from(failure.error);
        return Err(CliError::Failed(format!(
            "{error}: the {stopped}. Correct the cause, and {}",
            cluster.args.repetition(plan.old.revision)
        )));
    }
    Ok(())
}

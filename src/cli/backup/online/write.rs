//! The steps that all sources share: the check of the space, the confirmation, and the writes.

use std::io::{self, IsTerminal as _};
use std::time::Instant;

use metcd_client::ClientError;
use metcd_setup::config::{MAX_REQUEST_BYTES, MAX_TXN_OPS};

use super::cluster::Cluster;
use super::copy::KeyCopy;
use super::no_space::{self, NOTHING_WRITTEN};
use super::plan::{OldKeys, Plan};
use super::summary::Summary;
use crate::cli::CliError;
use crate::cli::changes::batch::{BatchWriter, KeyResult, Write};
use crate::cli::changes::consent;
use crate::cli::changes::space::{Shortfall, Space};
use crate::cli::changes::undo::{self, Deadline};
use crate::cli::client::args::{prefix_flag, warn_of_wildcard};
use crate::cli::io::output::{argument, warn};

/// The default of `limits.max_request_bytes`. Members do not publish their limits, so a dry run assumes the defaults.
const USUAL_REQUEST_BYTES: u64 = 8 << 20;
const NOT_ATOMIC: &str = "note: this restore is not atomic: clients see each of its transactions";

/// Restores the prefix, and prints the result. `current` is the result of [`Cluster::copy_current_keys`].
pub(in crate::cli::backup) fn run(cluster: &Cluster<'_>, mut old: OldKeys, mut current: KeyCopy) -> Result<(), CliError> {
    let session = &cluster.session;
    cluster.args.note_relative_time(old.revision);
    let again = cluster.args.repetition(old.revision);
    let (expected, bytes) = rehearse(cluster, &mut old, &mut current)?;
    let fits = |max_bytes| expected.written + expected.deleted <= MAX_TXN_OPS && bytes <= max_bytes;
    if !expected.has_changes() {
        explain_no_change(cluster, &expected)?;
    } else if cluster.args.dry_run && !fits(USUAL_REQUEST_BYTES) {
        warn(NOT_ATOMIC);
    }
    let can_fit = fits(MAX_REQUEST_BYTES);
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
    let deadline = cluster.runtime.block_on(Deadline::read(session, Instant::now()));
    let result = write(cluster, &mut plan, can_fit);
    let summary = plan.summary;
    // The notes and the hint also matter for the keys before an error.
    summary.print_notes(session, old.is_from_history);
    if summary.has_changes() {
        let deletion = if summary.created > 0 { " --delete-new" } else { "" };
        undo::print_for(
            cluster.prefix,
            "note: the following command also reverts later writes of other clients, and restores no lease, so try it with --dry-run",
        );
        let (start, flags, keys) = (cluster.start_revision, undo::flags(session), cluster.selection());
        let command = format!("metcd restore --revision {start}{deletion}{flags} {keys}");
        undo::print_for(cluster.prefix, &deadline.offer("this", &command));
    }
    if result.is_err() && cluster.interrupt.check().is_err() {
        warn(&format!("interrupted: {}. To complete the restore, {again}", summary.so_far()));
    }
    result?;
    summary.show(session)
}

/// Returns the expected result without a write, and the size of the writes. Fails if the writes do not fit.
fn rehearse(cluster: &Cluster<'_>, old: &mut OldKeys, current: &mut KeyCopy) -> Result<(Summary, u64), CliError> {
    let mut space = cluster.runtime.block_on(Space::read(&cluster.session));
    let (mut plan, mut bytes) = (Plan::new(cluster, old, current, "comparing the keys")?, 0);
    while let Some(batch) = plan.next_batch()? {
        space.add_batch(&batch);
        bytes += batch.writes().iter().map(Write::bytes).sum::<usize>() as u64;
        batch.writes().iter().for_each(|write| plan.summary.add(write, KeyResult::Written));
    }
    match cluster.runtime.block_on(space.shortage(&cluster.session)) {
        Some(shortage) => Err(no_space::for_prefix(cluster, plan.old, &shortage, NOTHING_WRITTEN)),
        None => Ok((plan.summary, bytes)),
    }
}

/// A wrong prefix, revision or time zone would otherwise look like a successful restore.
fn explain_no_change(cluster: &Cluster<'_>, summary: &Summary) -> Result<(), CliError> {
    let is_one_key = cluster.args.key.is_some();
    let keys = if is_one_key {
        cluster.selection()
    } else {
        prefix_flag(cluster.prefix)
    };
    let revision = summary.restored_revision;
    if is_one_key && summary.skipped_leased > 0 {
        return Err(CliError::Failed(format!(
            "{keys} is not restored, because it had a lease: its owner must write it again"
        )));
    } else if is_one_key && !cluster.args.delete_new && summary.unchanged + summary.skipped() == 0 {
        return Err(CliError::NotMet(format!(
            "{keys} did not exist at revision {revision}: for the keys below it, use --prefix"
        )));
    } else if summary.skipped() > 0 {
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
    Ok(())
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
    cluster
        .runtime
        .block_on(consent::has_all_keys(&cluster.session, &cluster.range, current.count))
}

/// `can_fit` is true if some settings accept all writes in one transaction, which also bounds their memory.
fn write(cluster: &Cluster<'_>, plan: &mut Plan<'_>, can_fit: bool) -> Result<(), CliError> {
    // The comparisons make a retry safe.
    let writer = BatchWriter::new(cluster.session.client.clone().without_idempotency_keys());
    let mut batches = Vec::new();
    while can_fit && let Some(batch) = plan.next_batch()? {
        batches.push(batch);
    }
    let writing = writer.write_atomically(&cluster.session, &mut batches, |write, result| plan.summary.add(write, result));
    cluster
        .runtime
        .block_on(writing)
        .map_err(|error| stopped(cluster, plan, "", error))?;
    if !can_fit || batches.iter().flat_map(|batch| batch.writes()).count() > 1 {
        warn(&format!(
            "{NOT_ATOMIC}. After an interruption, {}",
            cluster.args.repetition(plan.old.revision)
        ));
    }
    let mut batches = batches.into_iter().filter(|batch| !batch.writes().is_empty());
    while let Some(batch) = batches.next().map_or_else(|| plan.next_batch(), |batch| Ok(Some(batch)))? {
        cluster.interrupt.check()?;
        let writing = writer.write(&batch, |write, result| plan.summary.add(write, result));
        if let Err(failure) = cluster.runtime.block_on(writing) {
            return Err(stopped(
                cluster,
                plan,
                &format!(" at the key {}", argument(&failure.first.key)),
                failure.error,
            ));
        }
    }
    Ok(())
}

fn stopped(cluster: &Cluster<'_>, plan: &Plan<'_>, place: &str, error: ClientError) -> CliError {
    let stopped = format!("restore stopped{place}, with {}", plan.summary.so_far());
    if let Some(shortage) = Shortfall::of_error(&cluster.session, &error) {
        return no_space::for_prefix(cluster, plan.old, &shortage, &format!("The {stopped}"));
    }
    let (error, again) = (CliError::from(error), cluster.args.repetition(plan.old.revision));
    CliError::Failed(format!("{error}: the {stopped}. Correct the cause, and {again}"))
}

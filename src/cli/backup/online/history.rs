//! `metcd restore --prefix`: the online restore from the history of the cluster.

use bytes::Bytes;

use super::args::{OnlineArgs, time_ms};
use super::cluster::{Cluster, UnreadKeys};
use super::write::{self, Coverage, OldKeys};
use crate::backup::{Target, format_time};
use crate::cli::CliError;
use crate::cli::backup::interrupt::Interrupt;
use crate::cli::client::ClientArgs;
use crate::cli::io::output::warn;
use crate::client::{ClientError, HistoryOptions, Range};

const OTHER_SOURCES: &str = "use `metcd snapshot restore` or `metcd backup restore` with --into";

pub(in crate::cli) fn run(client: &ClientArgs, args: &OnlineArgs) -> Result<(), CliError> {
    Interrupt::guard(|interrupt| {
        let cluster = Cluster::connect(client, args, interrupt)?;
        let revision = match args.target() {
            Target::Revision(revision) => revision,
            Target::Time(time_ms) => revision_at(&cluster, time_ms)?,
            Target::Latest => cluster.start_revision,
        };
        // A wrong date or time zone would otherwise look like a successful restore.
        if revision == cluster.start_revision {
            let target = args.target();
            warn(&format!(
                "warning: {target} is the current state, so nothing is restored: `metcd log` shows the earlier revisions and their times"
            ));
        }
        // The next compaction can remove the old keys, so they are copied first.
        let read = |rest: &UnreadKeys| cluster.page_at(rest, revision).map_err(explain);
        let old = OldKeys {
            is_from_history: true,
            keys: cluster.copy("reading the history", Bytes::copy_from_slice, read)?,
            revision,
            coverage: Coverage {
                last_revision: Some(cluster.start_revision),
                is_moment_chosen: true,
            },
        };
        write::run(&cluster, old, cluster.copy_current_keys()?)
    })
}

fn explain(error: ClientError) -> CliError {
    if error.code() == Some("compacted") {
        return CliError::Failed(format!("{error}. Nothing was written. For an older state, {OTHER_SOURCES}"));
    }
    error.into()
}

/// A revision that has changed keys.
struct Change {
    revision: u64,
    time_ms: Option<u64>,
}

/// Returns the revision that was current at a time.
fn revision_at(cluster: &Cluster<'_>, limit_ms: u64) -> Result<u64, CliError> {
    // The changes of all keys also date a prefix whose last good change is compacted.
    let all = Range::prefix("");
    let range = match cluster.runtime.block_on(cluster.session.client.count(&all, None)) {
        Ok(_) => all,
        Err(error) if error.code() == Some("permission_denied") => Range::prefix(cluster.prefix),
        Err(error) => return Err(error.into()),
    };
    // Bisects: no change up to `early` is known to be late, and the first late change is at most `late`.
    let (mut early, mut late) = (0_u64, cluster.start_revision + 1);
    let mut is_dated = false;
    while early + 1 < late {
        cluster.interrupt.check()?;
        let middle = early.midpoint(late);
        match last_change(cluster, &range, middle)? {
            Some(change) if change.time_ms > Some(limit_ms) => late = change.revision,
            change => {
                early = middle;
                is_dated = change.is_some_and(|change| change.time_ms.is_some());
            }
        }
    }
    // Otherwise, a compacted change or one without a time can also be late.
    if !is_dated {
        return Err(CliError::Failed(format!(
            "the history has no readable change at or before {}. Specify --revision, such as {early} for the state before \
             the oldest change with a time, or {OTHER_SOURCES}",
            format_time(limit_ms)
        )));
    }
    Ok(early)
}

/// Returns the last retained change of a range up to a revision.
fn last_change(cluster: &Cluster<'_>, range: &Range, revision: u64) -> Result<Option<Change>, ClientError> {
    let mut before = Some(revision + 1);
    while before.is_some() {
        let options = HistoryOptions {
            limit: Some(1),
            before,
            keys_only: true,
            prev: false,
        };
        let page = cluster.runtime.block_on(cluster.session.client.history(range, &options))?;
        if let Some(change) = page.changes.first() {
            return Ok(Some(Change {
                revision: change.revision,
                time_ms: change.time.as_deref().and_then(|time| time_ms(time).ok()),
            }));
        }
        before = page.next;
    }
    Ok(None)
}

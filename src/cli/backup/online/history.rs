//! `metcd restore --prefix`: the online restore from the history of the cluster.

use bytes::Bytes;
use metcd_client::ClientError;
use metcd_server::backup::{Target, format_time};

use super::args::OnlineArgs;
use super::cluster::{Cluster, UnreadKeys};
use super::plan::{Coverage, OldKeys};
use super::write;
use crate::cli::CliError;
use crate::cli::backup::interrupt::Interrupt;
use crate::cli::changes::moment::revision_at;
use crate::cli::client::ClientArgs;
use crate::cli::error::Message;

/// Returns an error that continues a text with the restores from other sources.
pub(in crate::cli) fn advise_other_sources(cause: String) -> CliError {
    let restores = Message::of_commands([
        " use `metcd snapshot restore FILE --prefix PREFIX --into URL`,",
        "or `metcd backup restore BACKUP --prefix PREFIX --into URL`",
    ]);
    (Message::from(cause) + restores).into()
}

pub(in crate::cli) fn run(client: &ClientArgs, args: &OnlineArgs) -> Result<(), CliError> {
    Interrupt::guard(|interrupt| {
        let cluster = Cluster::connect(client, args, interrupt)?;
        let revision = match args.target() {
            Target::Revision(revision) => revision,
            Target::Time(time_ms) => revision_of_time(&cluster, time_ms)?,
            Target::Latest => cluster.start_revision,
        };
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

fn revision_of_time(cluster: &Cluster<'_>, time_ms: u64) -> Result<u64, CliError> {
    let check_interrupt = || Ok(cluster.interrupt.check()?);
    match cluster.runtime.block_on(revision_at(
        &cluster.session,
        cluster.prefix,
        cluster.start_revision,
        time_ms,
        &check_interrupt,
    ))? {
        (revision, true) => Ok(revision),
        (oldest, false) => Err(advise_other_sources(format!(
            "the history has no readable change at or before {}. Specify --revision, such as {oldest} for the closest state, or",
            format_time(time_ms)
        ))),
    }
}

/// Replaces the server's advice on watches.
pub(in crate::cli) fn explain(error: ClientError) -> CliError {
    match error.problem().and_then(|problem| problem.compacted_revision) {
        Some(oldest) => advise_other_sources(format!(
            "the history starts at revision {oldest} (compacted). Nothing was written. For an older state,"
        )),
        None => error.into(),
    }
}

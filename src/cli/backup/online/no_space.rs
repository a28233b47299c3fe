//! The remedy for a restore from the history that meets a limit of space.
//!
//! The server advises a writer to compact the history. That would delete the values that the restore needs.

use super::cluster::Cluster;
use crate::cli::client::advice::with_flags;
use crate::cli::client::args::prefix_flag;
use crate::cli::io::output::argument;
use crate::client::ClientError;

pub(in crate::cli) const KEEP_HISTORY: &str = "Do not compact the history, because the restore reads it. Add space or raise the limit \
     (`metcd quota set` for a prefix), and run the command again";

/// If the error advises a compaction, returns its cause without that advice.
pub(in crate::cli) fn reached_limit(error: &ClientError) -> Option<String> {
    let problem = error.problem()?;
    // All limits share one code, but the advice for `limits.min_free_disk` is harmless. Each release puts it after the last colon.
    let (limit, advice) = problem.detail.rsplit_once(": ")?;
    if problem.code != "quota_exceeded" || !advice.contains("compact") {
        return None;
    }
    Some(format!("{limit} ({})", problem.code))
}

pub(super) fn remedy_for_prefix(cluster: &Cluster<'_>, revision: u64) -> String {
    let flags = &cluster.session.flags;
    let current = cluster.start_revision;
    let file = format!("history-{current}.snap");
    let urls = argument(Vec::from_iter(cluster.session.client.endpoints()).join(",").as_bytes());
    let keys = format!("--revision {revision} {}", prefix_flag(cluster.prefix));
    let mut restore = format!("snapshot restore {file} --into {urls} {keys}");
    if cluster.args.delete_new {
        restore += " --delete-new";
    }
    if cluster.args.include_leased {
        restore += " --include-leased";
    }
    let commands = [
        // After the compaction, this command fails, so that a repetition does not replace the file.
        format!("restore {keys} --dry-run"),
        format!("snapshot save {file}"),
        // This command proves that the file has the revision, before the history loses it.
        format!("{restore} --dry-run"),
        format!("compact {current}"),
        restore,
    ];
    format!(
        "{}. Alternatively, an administrator runs these commands, and stops at an error: {}. After the compaction, the file is the only \
         copy, so repeat only the last command",
        with_flags(KEEP_HISTORY.to_owned(), flags),
        commands.map(|command| format!("`metcd{flags} {command}`")).join(", ")
    )
}

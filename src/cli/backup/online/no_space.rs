//! The errors of a restore that meets a limit of space.
//!
//! The server advises a writer to compact the history. That would delete the values that a restore from the history needs.

use super::cluster::Cluster;
use super::plan::OldKeys;
use crate::cli::CliError;
use crate::cli::client::args::prefix_flag;
use crate::cli::import::space::Shortage;
use crate::cli::io::output::argument;

pub(super) const NOTHING_WRITTEN: &str = "Nothing was written";
const KEEP_HISTORY: &str = "Do not compact the history, because the restore reads it";

pub(in crate::cli) fn for_key(Shortage { cause, remedy, .. }: &Shortage) -> CliError {
    CliError::Failed(format!(
        "{cause}. {NOTHING_WRITTEN}. {KEEP_HISTORY}. First {remedy}, then repeat the restore"
    ))
}

/// `so_far` is a sentence about the earlier writes.
pub(super) fn for_prefix(cluster: &Cluster<'_>, old: &OldKeys, shortage: &Shortage, so_far: &str) -> CliError {
    let mut sentences = vec![shortage.cause.clone(), so_far.to_owned()];
    if old.is_from_history {
        sentences.push(KEEP_HISTORY.to_owned());
    }
    sentences.push(format!("First {}, then repeat the restore", shortage.remedy));
    if shortage.can_compaction_help {
        sentences.push(match old.is_from_history {
            true => through_snapshot(cluster, old.revision),
            false => format!(
                "Alternatively, if no key needs its history, an administrator first runs `metcd{} compact {}`",
                cluster.session.flags, cluster.start_revision
            ),
        });
    }
    CliError::Failed(sentences.join(". "))
}

fn through_snapshot(cluster: &Cluster<'_>, revision: u64) -> String {
    let flags = &cluster.session.flags;
    let current = cluster.start_revision;
    let file = format!("history-{current}.snap");
    let keys = format!("--revision {revision} {}", prefix_flag(cluster.prefix));
    let mut restore = format!("snapshot restore {file} {keys}");
    if !cluster.is_local {
        let urls = Vec::from_iter(cluster.session.client.endpoints()).join(",");
        restore += &format!(" --into {}", argument(urls.as_bytes()));
    }
    if cluster.args.delete_new {
        restore += " --delete-new";
    }
    if cluster.args.include_leased {
        restore += " --include-leased";
    }
    let read_history = format!("ls {keys} --count");
    let commands = [
        // After the compaction, this command fails, so that a repetition does not replace the file.
        read_history.clone(),
        format!("snapshot save {file}"),
        // If the history still has the revision, then so does the file.
        read_history,
        format!("compact {current}"),
        restore,
    ];
    format!(
        "Alternatively, an administrator runs these commands, and stops at an error: {}. After the compaction, the file is the only \
         copy, so repeat only the last command",
        commands.map(|command| format!("`metcd{flags} {command}`")).join(", ")
    )
}

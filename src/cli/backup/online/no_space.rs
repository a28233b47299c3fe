//! The errors of a restore that meets a limit of space.
//!
//! The server advises a writer to compact the history. That would delete the values that a restore from the history needs.

use super::args::OnlineArgs;
use super::cluster::Cluster;
use super::plan::OldKeys;
use crate::cli::CliError;
use crate::cli::changes::space::Shortfall;
use crate::cli::client::Session;
use crate::cli::client::args::prefix_flag;
use crate::cli::error::Message;
use crate::cli::io::output::argument;

pub(super) const NOTHING_WRITTEN: &str = "Nothing was written";

/// A restart or an administrator can take longer than the history lasts.
fn keep_history(session: &Session, revision: u64) -> Message {
    let keep_copy = format!(
        "It also expires (history.retain), so before a delay, keep a copy with `metcd{} snapshot save revision-{revision}.snap`, or export \
         the keys with --revision {revision}",
        session.flags
    );
    Message::from("Do not compact the history, because the restore reads it").then(".", Message::of_commands([keep_copy]))
}

fn make_space(shortage: &Shortfall, so_far: &str, args: &OnlineArgs, revision: u64) -> Message {
    let cause = Message::from(&shortage.cause).then(".", so_far);
    cause.then(".", "To make space for the restore, ") + shortage.remedy.clone() + ", then " + args.repetition(revision)
}

pub(in crate::cli) fn for_key(session: &Session, args: &OnlineArgs, revision: u64, shortage: &Shortfall) -> CliError {
    let message = make_space(shortage, NOTHING_WRITTEN, args, revision);
    message.then(".", keep_history(session, revision)).into()
}

/// `so_far` is a sentence about the earlier writes.
pub(super) fn for_prefix(cluster: &Cluster<'_>, old: &OldKeys, shortage: &Shortfall, so_far: &str) -> CliError {
    let mut message = make_space(shortage, so_far, cluster.args, old.revision);
    if old.is_from_history {
        message = message.then(".", keep_history(&cluster.session, old.revision));
    }
    if shortage.can_compaction_help {
        let alternative = match old.is_from_history {
            true => through_snapshot(cluster, old.revision),
            false => Message::of_commands([format!(
                "Alternatively, if no key needs its history, an administrator first runs `metcd{} compact {}`",
                cluster.session.flags, cluster.start_revision
            )]),
        };
        message = message.then(".", alternative);
    }
    message.into()
}

fn through_snapshot(cluster: &Cluster<'_>, revision: u64) -> Message {
    let flags = &cluster.session.flags;
    let current = cluster.start_revision;
    let file = format!("history-{current}.snap");
    let keys = format!("--revision {revision} {}", prefix_flag(cluster.prefix));
    let mut restore = format!("snapshot restore {file} --revision {revision}");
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
    let steps = [
        // After the compaction, this command fails, so that a repetition does not replace the file.
        ("Check that the history has the keys", read_history.clone()),
        ("Save it", format!("snapshot save {file}")),
        // If the history still has the revision, then so does the file.
        ("Check it again", read_history),
        ("Only after the snapshot save, free its space", format!("compact {current}")),
        ("Restore the keys from the file", format!("{restore} {}", cluster.selection())),
    ];
    let steps = steps.map(|(purpose, command)| format!("{purpose}: `metcd{flags} {command}`."));
    Message::from("Alternatively, an administrator takes these steps, and stops at an error")
        .then(".", Message::of_commands(steps))
        .then("", "After the compaction, the file is the only copy, so repeat only the last step")
}

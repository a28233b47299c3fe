//! `metcd watch`.

mod batch;
mod each;
mod show;

use std::ffi::OsString;
use std::pin::pin;

use clap::Args;
use clap::builder::{PossibleValuesParser, TypedValueParser as _};
use futures_util::{FutureExt as _, Stream, stream};
use metcd_client::Range;
use metcd_client::watch::{Event, EventKind, Message, Watch, WatchOptions};

use super::initial::Initial;
use crate::cli::CliError;
use crate::cli::client::Session;
use crate::cli::client::args::{Keys, PrefixFlag, bytes, key, prefix, warn_of_wildcard};
use crate::cli::io::output;
use crate::cli::io::process::Running;

/// `metcd watch`
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  metcd watch greeting\n  metcd watch --prefix session/ --output json\n  metcd watch --prefix config/ --initial -- \
     ./reload.sh\n  metcd watch --prefix config/ --initial --batch -- ./reload.sh\n\nThe command runs once per event, sequentially, with METCD_EVENT (put or delete), METCD_KEY and METCD_REVISION \
     in its environment and the value on standard input. With --count, the exit code is 1 if an event had no successful run. If the watch is \
     interrupted, the command gets SIGTERM, then SIGKILL after 5 s.\n\n\
     With --batch, the command runs once for all revisions since its last run, with one event per line as JSON on standard input and the \
     last revision in METCD_REVISION. A revision and the keys of --initial are never split, also not by --count. After 64 MiB of events, \
     further revisions wait for the next run.\n\n\
     With --initial --batch, the first run has METCD_EVENT=state and one put for each existing key, even if there is none. Other runs have \
     METCD_EVENT=change. Deletions before the end of that first run follow in the second, which can have the same METCD_REVISION.\n\n\
     Only with --initial, a failed run is repeated, after a pause that grows from 0.5 s to 30 s. After three failures in a row, later events \
     no longer wait, and each replaces the failed event of its key. With --count, the event is skipped instead, and a failed batch ends the watch.\n\n\
     A watch resumes on any endpoint, after an outage of any length. It fails if it loses its permission, if the missed events were \
     compacted, or if one revision exceeds the memory of a member."
)]
pub(crate) struct WatchArgs {
    /// The key.
    key: Option<OsString>,
    #[command(flatten)]
    prefix: PrefixFlag,
    /// Start with the events of this revision.
    #[arg(long, value_name = "N")]
    from_revision: Option<u64>,
    /// Start with a put for each existing key. If later events are compacted, continue with the differences instead of failing.
    #[arg(long, conflicts_with = "from_revision")]
    initial: bool,
    /// Include the previous value.
    #[arg(long)]
    prev: bool,
    /// Show only events of this type: put or delete.
    #[arg(long, value_name = "KIND", value_parser = PossibleValuesParser::new([PUT, DELETE]).map(|name| kind(&name)), hide_possible_values = true)]
    only: Option<EventKind>,
    /// Exit after N events.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
    /// Run the command once for all revisions since its last run, with the events as JSON lines on standard input.
    #[arg(long, requires = "command")]
    batch: bool,
    /// Command to run for each event, or for each batch.
    #[arg(last = true, value_name = "CMD")]
    command: Vec<OsString>,
}

const PUT: &str = "put";
const DELETE: &str = "delete";

fn kind(name: &str) -> EventKind {
    match name {
        PUT => EventKind::Put,
        _ => EventKind::Delete,
    }
}

impl WatchArgs {
    /// Returns whether the watch starts child processes, which must not outlive it.
    pub(crate) fn runs_a_command(&self) -> bool {
        !self.command.is_empty()
    }

    /// Returns the outer error if a failed start ends the watch. Before the first successful run, the cause is probably a typo.
    fn check_start(&self, started: Result<Running, CliError>, done: u64) -> Result<Result<Running, CliError>, CliError> {
        if self.initial && done > 0 { Ok(started) } else { started.map(Ok) }
    }
}

/// Runs the watch. With a command, `stop` interrupts the watch and the child process. Otherwise `stop` is not polled, and signals keep
/// their default action.
pub(crate) async fn run(session: &Session, args: &WatchArgs, stop: impl Future<Output = u8>) -> Result<(), CliError> {
    let stop = pin!(stop.map(CliError::Interrupted));
    let keys = args.prefix.or_key(args.key.as_ref())?;
    let (Keys::One(typed) | Keys::Prefix(typed)) = keys;
    warn_of_wildcard(bytes(typed));
    let (mut options, range) = match keys {
        Keys::One(single) => {
            let single = key(single)?;
            let range = Range::Between {
                start: Some(single.to_vec()),
                end: Some([single, b"\0"].concat()),
            };
            (WatchOptions::key(single), range)
        }
        Keys::Prefix(beginning) => (WatchOptions::range(prefix(Some(beginning))), prefix(Some(beginning))),
    };
    options.from_revision = args.from_revision;
    options.prev = args.prev;
    options.only = args.only;
    let mut initial = args.initial.then(|| Initial::new(&session.client, range, options.clone()));
    let watch = match &mut initial {
        Some(initial) => initial.start().await?,
        None => session.client.watch(options).await?,
    };
    if let Keys::One(single) = keys
        && let Some(hint) = super::missing::watch_hint(session, bytes(single)).await
    {
        output::warn(&format!("warning: the key does not exist yet: {hint}"));
    }
    let changes = Changes {
        watch,
        initial,
        only: args.only,
        left: args.count.unwrap_or(u64::MAX),
        splits_revisions: !args.batch,
    };
    if args.batch {
        return batch::run(args, changes, stop).await;
    }
    if !args.runs_a_command() {
        return show::run(session.format, args.prev, changes).await;
    }
    each::run(args, changes, stop).await
}

fn verdict(failed: u64, runs: u64, unit: &str) -> Result<(), CliError> {
    match failed {
        0 => Ok(()),
        failed => Err(CliError::Failed(format!("the command failed for {failed} of {runs} {unit}"))),
    }
}

/// The selected events of a watch.
struct Changes {
    watch: Watch,
    initial: Option<Initial>,
    only: Option<EventKind>,
    /// The rest of `--count`.
    left: u64,
    /// Whether `--count` can end within a revision.
    splits_revisions: bool,
}

impl Changes {
    /// Returns a stream, which is cancel safe because it owns the pending read.
    fn into_stream(self) -> impl Stream<Item = Result<(u64, Vec<Event>), CliError>> {
        stream::try_unfold(self, |mut changes| async move {
            Ok(changes.next().await?.map(|change| (change, changes)))
        })
    }

    /// Returns the next revision and its events, or `None` after `--count` events.
    async fn next(&mut self) -> Result<Option<(u64, Vec<Event>)>, CliError> {
        while self.left > 0 {
            let message = match &mut self.initial {
                Some(initial) => initial.next(&mut self.watch, self.splits_revisions).await?,
                None => self.watch.next().await?,
            };
            let (revision, mut events) = match message {
                Message::Change { revision, events } => (revision, events),
                Message::Interrupted { why } => {
                    output::warn(&format!("the watch is interrupted, trying to resume: {why}"));
                    continue;
                }
                Message::Open { .. } | Message::Progress { .. } => continue,
            };
            events.retain(|event| self.only.is_none_or(|only| only == event.kind));
            if self.splits_revisions {
                events.truncate(usize::try_from(self.left).unwrap_or(usize::MAX));
            }
            if !events.is_empty() {
                self.left = self.left.saturating_sub(events.len() as u64);
                return Ok(Some((revision, events)));
            }
        }
        Ok(None)
    }
}

//! `metcd watch --batch`: runs the command once for all revisions since its last run.

use std::collections::HashSet;
use std::pin::pin;
use std::process::Stdio;
use std::time::Duration;

use futures_util::{Stream, StreamExt as _};
use metcd_client::watch::{Event, EventKind};
use tokio::time::{Instant, timeout};

use super::show::EventJson;
use super::{Changes, WatchArgs, verdict};
use crate::cli::CliError;
use crate::cli::deliver::retry::{Retry, succeeds, unless_stopped};
use crate::cli::io::process::spawn;

/// A run starts after this time without a change, so that revisions from the history form one batch.
const QUIET: Duration = Duration::from_millis(50);
/// Continuous changes delay a run by about this time.
const MAX_DELAY: Duration = Duration::from_millis(500);
/// A batch ends after the revision that reaches this size. Later revisions stay in the history of the cluster.
const MAX_BYTES: usize = 64 << 20;

/// An event as a line of JSON.
struct Line {
    key: Vec<u8>,
    kind: EventKind,
    json: Vec<u8>,
}

/// The events since the start of the last run.
#[derive(Default)]
struct Batch {
    lines: Vec<Line>,
    bytes: usize,
    revision: u64,
    /// The result of a watch that has ended. It is reported after the run.
    end: Option<Result<(), CliError>>,
}

impl Batch {
    fn is_open(&self) -> bool {
        self.end.is_none() && self.bytes < MAX_BYTES
    }

    /// Adds one revision. Cancel safe.
    async fn add(&mut self, changes: &mut (impl Stream<Item = Result<(u64, Vec<Event>), CliError>> + Unpin)) {
        match changes.next().await.transpose() {
            Ok(Some((revision, events))) => {
                self.revision = revision;
                for event in events {
                    // Encoding an event cannot fail.
                    let mut json = serde_json::to_vec(&EventJson::of(&event)).unwrap_or_default();
                    json.push(b'\n');
                    self.bytes += json.len();
                    let (key, kind) = (event.kv.key, event.kind);
                    self.lines.push(Line { key, kind, json });
                }
            }
            end => self.end = Some(end.map(drop)),
        }
    }
}

/// Keeps the last event of each key.
fn keep_newest(lines: &mut Vec<Line>) {
    let mut seen = HashSet::new();
    lines.reverse();
    lines.retain(|line| seen.insert(line.key.clone()));
    lines.reverse();
}

pub(super) async fn run(args: &WatchArgs, changes: Changes, mut stop: impl Future<Output = CliError> + Unpin) -> Result<(), CliError> {
    let mut batch = Batch {
        revision: changes.initial.as_ref().map_or(0, |initial| initial.revision()),
        ..Batch::default()
    };
    // Without its puts, a state would claim that no key exists.
    let mut is_state = args.initial && args.only != Some(EventKind::Delete);
    let mut changes = pin!(changes.into_stream());
    // `input` outlives a run that is repeated.
    let (mut input, mut retry, mut done, mut failed) = (Vec::new(), None::<Retry>, 0, 0);
    loop {
        let collect = async {
            match &retry {
                // A new event can be the correction of a rejected value, so it ends a long pause.
                Some(retry) if retry.is_persistent() && !batch.lines.is_empty() => {}
                Some(retry) => tokio::select! {
                    () = retry.due() => {}
                    () = batch.add(&mut changes), if retry.is_persistent() && batch.is_open() => {}
                },
                None if !is_state && batch.lines.is_empty() && batch.is_open() => batch.add(&mut changes).await,
                None => {}
            }
            let begun = Instant::now();
            // The time is checked last, because a state that lacks the listed keys would be wrong.
            while batch.is_open() && timeout(QUIET, batch.add(&mut changes)).await.is_ok() && begun.elapsed() < MAX_DELAY {}
        };
        unless_stopped(&mut stop, collect).await?;
        input.append(&mut batch.lines);
        batch.bytes = 0;
        if input.is_empty() && !is_state {
            return batch.end.unwrap_or(Ok(())).and(verdict(failed, done, "batches"));
        }
        // A rejected value must not fail each later run, and the input must not grow with each failure.
        if is_state || retry.as_ref().is_some_and(Retry::is_persistent) {
            keep_newest(&mut input);
        }
        let started = spawn(&args.command, |child| {
            child.env("METCD_EVENT", if is_state { "state" } else { "change" });
            child.env("METCD_REVISION", batch.revision.to_string()).stdin(Stdio::piped());
        });
        // A state has no deletions. They follow it, because a failed run can have stored their keys.
        let is_deferred = move |line: &Line| is_state && line.kind == EventKind::Delete;
        let lines = input.iter().filter(|line| !is_deferred(line));
        let started = started.map(|running| running.feed(Vec::from_iter(lines.map(|line| &line.json[..])).concat()));
        let mut ended = pin!(succeeds(args.check_start(started, done)?, batch.revision, &mut stop));
        // The watch continues during the run, so that a slow command does not fall behind a compaction.
        let is_success = loop {
            tokio::select! {
                is_success = &mut ended => break is_success?,
                () = batch.add(&mut changes), if batch.is_open() => {}
            }
        };
        if is_success || !args.initial {
            batch.lines.splice(..0, std::mem::take(&mut input).into_iter().filter(is_deferred));
            (retry, is_state) = (None, false);
            done += 1;
            failed += u64::from(!is_success);
            continue;
        }
        let retry = retry.get_or_insert_default();
        retry.fail();
        if retry.is_persistent() && (args.count.is_some() || batch.end.is_some()) {
            return batch.end.unwrap_or(Ok(())).and(verdict(1, done + 1, "batches"));
        }
    }
}

//! `metcd watch --batch`: runs the command once for all revisions since its last run.

use std::ffi::OsString;
use std::pin::{Pin, pin};
use std::process::Stdio;
use std::time::Duration;

use futures_util::{Stream, StreamExt as _, stream};
use metcd_client::watch::Event;
use tokio::time::{Instant, timeout};

use super::show::EventJson;
use super::{Changes, succeeds, unless_stopped, verdict};
use crate::cli::CliError;
use crate::cli::io::process::spawn;

/// A run starts after this time without a change, so that revisions from the history form one batch.
const QUIET: Duration = Duration::from_millis(50);
/// Continuous changes delay a run by about this time.
const MAX_DELAY: Duration = Duration::from_millis(500);
/// A batch ends after the revision that reaches this size. Later revisions stay in the history of the cluster.
const MAX_BYTES: usize = 64 << 20;

/// The input of the next run.
#[derive(Default)]
struct Batch {
    lines: Vec<u8>,
    revision: u64,
    /// The result of a watch that has ended. It is reported after the run.
    end: Option<Result<(), CliError>>,
}

impl Batch {
    fn is_open(&self) -> bool {
        self.end.is_none() && self.lines.len() < MAX_BYTES
    }

    /// Adds one revision. Cancel safe, because the stream owns the pending read.
    async fn add(&mut self, changes: &mut (impl Stream<Item = Result<(u64, Vec<Event>), CliError>> + Unpin)) {
        match changes.next().await.transpose() {
            Ok(Some((revision, events))) => {
                self.revision = revision;
                for event in events {
                    // Writing an event to a vector cannot fail.
                    let _ = serde_json::to_writer(&mut self.lines, &EventJson::of(&event));
                    self.lines.push(b'\n');
                }
            }
            end => self.end = Some(end.map(drop)),
        }
    }
}

pub(super) async fn run(command: &[OsString], changes: Changes, mut stop: Pin<&mut impl Future<Output = u8>>) -> Result<(), CliError> {
    let mut changes = pin!(stream::try_unfold(changes, |mut changes| async move {
        Ok(changes.next().await?.map(|change| (change, changes)))
    }));
    let (mut batch, mut runs, mut failed) = (Batch::default(), 0, 0);
    loop {
        let collect = async {
            if batch.lines.is_empty() && batch.is_open() {
                batch.add(&mut changes).await;
            }
            let begun = Instant::now();
            while batch.is_open() && begun.elapsed() < MAX_DELAY && timeout(QUIET, batch.add(&mut changes)).await.is_ok() {}
        };
        unless_stopped(stop.as_mut(), collect).await?;
        if batch.lines.is_empty() {
            return batch.end.unwrap_or(Ok(())).and(verdict(failed, runs, "batches"));
        }
        let running = spawn(command, |child| {
            child.env("METCD_REVISION", batch.revision.to_string()).stdin(Stdio::piped());
        });
        let running = running?.feed(std::mem::take(&mut batch.lines));
        let mut ended = pin!(succeeds(running, batch.revision, stop.as_mut()));
        // The watch continues during the run, so that a slow command does not fall behind a compaction.
        let is_success = loop {
            tokio::select! {
                is_success = &mut ended => break is_success?,
                () = batch.add(&mut changes), if batch.is_open() => {}
            }
        };
        runs += 1;
        failed += u64::from(!is_success);
    }
}

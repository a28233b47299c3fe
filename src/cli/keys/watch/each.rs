//! `metcd watch -- CMD`: runs the command once for each event.

use std::collections::VecDeque;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::pin::pin;
use std::process::Stdio;

use futures_util::{TryStreamExt as _, stream};
use metcd_client::watch::Event;

use super::{Changes, WatchArgs, verdict};
use crate::cli::CliError;
use crate::cli::deliver::retry::{Retry, succeeds, unless_stopped};
use crate::cli::io::process::{Running, spawn};

pub(super) async fn run(args: &WatchArgs, changes: Changes, mut stop: impl Future<Output = CliError> + Unpin) -> Result<(), CliError> {
    let single =
        |(revision, events): (u64, Vec<Event>)| stream::iter(events.into_iter().map(move |event| Ok::<_, CliError>((revision, event))));
    let mut events = pin!(changes.into_stream().map_ok(single).try_flatten());
    // The events that `--initial` repeats, at most one per key.
    let (mut waiting, mut retry) = (VecDeque::<(u64, Event)>::new(), Retry::default());
    let (mut done, mut failed) = (0, 0);
    loop {
        let next = async {
            tokio::select! {
                biased;
                () = retry.due() => Ok(waiting.pop_front()),
                // A short failure keeps the order of the events. A rejected value must not block its correction, or the other keys.
                next = events.try_next(), if waiting.is_empty() || retry.is_persistent() => next,
            }
        };
        let Some((revision, event)) = unless_stopped(&mut stop, next).await?? else {
            return verdict(failed, done, "changes");
        };
        waiting.retain(|(_, older)| older.kv.key != event.kv.key);
        let started = args.check_start(start(&args.command, revision, &event), done)?;
        let is_success = succeeds(started, revision, &mut stop).await?;
        if !is_success {
            retry.fail();
        }
        // A watch with `--count` must end, so it gives up a rejected event.
        if is_success || !args.initial || (args.count.is_some() && retry.is_persistent()) {
            done += 1;
            failed += u64::from(!is_success);
        } else {
            waiting.push_back((revision, event));
        }
        if waiting.is_empty() {
            retry = Retry::default();
        }
    }
}

fn start(command: &[OsString], revision: u64, event: &Event) -> Result<Running, CliError> {
    let running = spawn(command, |child| {
        child.env("METCD_EVENT", event.kind.name());
        child.env("METCD_REVISION", revision.to_string());
        // Environment variables cannot contain NUL, so such keys are percent-encoded.
        let key = match event.kv.key.contains(&0) {
            true => metcd_client::percent_encode(&event.kv.key).into_bytes(),
            false => event.kv.key.clone(),
        };
        child.env("METCD_KEY", OsString::from_vec(key));
        child.stdin(Stdio::piped());
    });
    Ok(running?.feed(event.kv.value.clone()))
}

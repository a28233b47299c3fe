//! `metcd mirror`: keeps a directory equal to a prefix, and runs a command after each change.
//!
//! The files and the command are independent, so a command that hangs does not keep the files old.

use std::convert::Infallible;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::process::Stdio;
use std::rc::Rc;
use std::time::Duration;

use clap::Args;
use metcd_client::{Client, ClientError, LocalCopy, Range};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::notice::Notice;
use super::retry::{Retry, succeeds, unless_stopped};
use super::volume::{Volume, is_full};
use crate::cli::CliError;
use crate::cli::changes::consent::confirm_prefix;
use crate::cli::client::Session;
use crate::cli::client::args::{bytes, check_prefix, warn_of_wildcard};
use crate::cli::io::output::warn;
use crate::cli::io::process::{interrupted, spawn};

/// Minimum time between two versions, which bounds the number of replaced versions on the disk.
const MIN_INTERVAL: Duration = Duration::from_millis(100);
/// A shorter interruption is a normal leader change.
const REPORT_AFTER: Duration = Duration::from_secs(2);
/// The time in which a token file can get a new token.
const TOKEN_GRACE: Duration = Duration::from_secs(10);
const OTHER_SOURCE: &str = "the files stay, because the prefix has no keys, and they come from another cluster or prefix: correct \
     --prefix, or restore the keys. To mirror an empty prefix, delete the directory, and start the mirror again";

/// The directory of the newest files, and their revision.
type Version = Option<(Rc<Path>, u64)>;

/// `metcd mirror`
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  metcd mirror --prefix nginx/ --directory /etc/nginx/live -- nginx -s reload\n  \
     metcd mirror --prefix app/ --directory /config --mode 644 --once\n\n\
     Each key becomes a file with its exact value, also a key with a lease. A key without a safe file name is skipped with a warning. \
     Of two keys such as a and a/b, the one that was created first has a file. \
     As in a mounted ConfigMap, each name in DIR is a link into DIR/..data, which is replaced atomically. To read several files of one \
     revision, resolve DIR/..data first: a replaced version stays for 2 s, or until the mirror exits.\n\n\
     The command runs after the first state and after each change. Changes during a run give one further run. METCD_MIRROR_DIR has the \
     files of METCD_REVISION until the run ends. A failed run is repeated after a pause that grows from 0.5 s to 30 s, or after the next \
     change. If the mirror exits, the command gets SIGTERM, then SIGKILL after 5 s.\n\n\
     During an outage, the files stay and the mirror waits, also at its start and with --once. It follows a restored or new \
     cluster, or another prefix, as soon as that has a key. Until then, the files stay, and --once exits with 3. After a loss of the permission, the files stay and the exit code is 1."
)]
pub(crate) struct MirrorArgs {
    /// Key prefix, which is no part of the file names.
    #[arg(long, value_name = "PREFIX")]
    prefix: OsString,
    /// A new or empty directory, or that of an earlier mirror.
    #[arg(long, value_name = "DIR")]
    directory: PathBuf,
    /// Exit after the first state and its command. If the command fails three times, the exit code is 1.
    #[arg(long)]
    once: bool,
    /// Permissions of the files, in octal. Users who can read the files can also enter the directories.
    #[arg(long, value_name = "MODE", default_value = "600", value_parser = mode)]
    mode: u32,
    /// Confirm an empty prefix, which selects all keys.
    #[arg(long)]
    yes: bool,
    /// Command to run after each change.
    #[arg(last = true, value_name = "CMD")]
    command: Vec<OsString>,
}

fn mode(text: &str) -> Result<u32, &'static str> {
    match u32::from_str_radix(text, 8) {
        Ok(mode @ 0o400..=0o777) => Ok(mode),
        _ => Err("expected octal permissions that let the owner read, such as 640"),
    }
}

pub(crate) async fn run(session: &Session, args: &MirrorArgs) -> Result<(), CliError> {
    let prefix = bytes(&args.prefix);
    check_prefix(prefix)?;
    confirm_prefix(prefix, args.yes, "writes all keys to files")?;
    warn_of_wildcard(prefix);
    let mut volume = Volume::open(&args.directory, prefix.len(), args.mode).map_err(|error| unwritable(args, &error))?;
    // A lagging member must not move the files back in time.
    let client = session.linearizable().client;
    let (sender, versions) = watch::channel(None);
    let result = {
        let stop = pin!(async {
            tokio::select! {
                biased;
                signal = interrupted() => CliError::Interrupted(signal),
                Err(error) = follow(&client, args, &mut volume, &sender) => error,
            }
        });
        reload(args, versions, stop).await
    };
    drop(sender);
    volume.close().await;
    result
}

fn unwritable(args: &MirrorArgs, error: &std::io::Error) -> CliError {
    CliError::Failed(format!("cannot mirror into {}: {error}", args.directory.display()))
}

/// Writes each state of the prefix, and sends its version.
async fn follow(
    client: &Client,
    args: &MirrorArgs,
    volume: &mut Volume,
    versions: &watch::Sender<Version>,
) -> Result<Infallible, CliError> {
    let mut copy = connect(client, Range::prefix(bytes(&args.prefix))).await?;
    let mut outages = pin!(log_outages(copy.interruption()));
    let (mut retry, mut notice) = (Retry::default(), Notice::default());
    loop {
        let begun = Instant::now();
        // The task of the copy shares this thread, so the revision belongs to the entries.
        let kvs = copy.entries();
        let source = xxh3_64_with_seed(bytes(&args.prefix), copy.cluster().unwrap_or_default());
        // The cause can be a loss of the cluster's data, or an unset variable in the prefix. A reload without the files would stop the program.
        if kvs.is_empty() && volume.has_files_of_other(source) {
            if args.once {
                return Err(CliError::NotMet(OTHER_SOURCE.to_owned()));
            }
            notice.report("source", OTHER_SOURCE);
            retry = Retry::default();
        } else {
            notice.resolve("the prefix has keys, the mirror has resumed");
            match volume.publish(kvs, source) {
                Ok(path) => {
                    retry = Retry::default();
                    if versions.borrow().as_ref().is_none_or(|(sent, _)| *sent != path) {
                        versions.send_replace(Some((path, copy.revision())));
                    }
                }
                Err(error) if is_full(&error) && !args.once => {
                    warn(&format!("{}; the update is repeated", unwritable(args, &error)));
                    retry.fail();
                }
                Err(error) => return Err(unwritable(args, &error)),
            }
        }
        if args.once {
            return std::future::pending().await;
        }
        // Writing blocks the thread, so the copy gets the same time to receive changes.
        sleep(begun.elapsed().max(MIN_INTERVAL)).await;
        tokio::select! {
            biased;
            error = &mut outages => return Err(error.into()),
            never = volume.remove_replaced() => match never {},
            changed = copy.changed() => changed?,
            () = retry.due() => {}
        }
    }
}

/// Reads the range as soon as the cluster is available.
async fn connect(client: &Client, range: Range) -> Result<LocalCopy, ClientError> {
    let mut notice = Notice::default();
    loop {
        match client.local_copy(range.clone()).await {
            // A compaction or a new cluster can abort a list of several pages.
            Err(error) if matches!(error.code(), Some("compacted" | "future_revision")) => {
                notice.retry("the read was aborted", error).await
            }
            Err(error) if client.can_recover(&error) && !is_unauthenticated(&error) => {
                notice.retry("the cluster is unavailable", error).await
            }
            result => return result.inspect(|_| notice.resolve("the cluster is available")),
        }
    }
}

/// Logs the start and the end of each outage. Returns if the token stays invalid, which the copy would retry without a limit.
async fn log_outages(mut interruption: watch::Receiver<Option<ClientError>>) -> ClientError {
    while interruption.wait_for(Option::is_some).await.is_ok() {
        if timeout(REPORT_AFTER, interruption.wait_for(Option::is_none)).await.is_ok() {
            continue;
        }
        if let Some(error) = &*interruption.borrow() {
            warn(&format!("the mirror is interrupted, the files can be stale: {error}"));
        }
        while timeout(TOKEN_GRACE, interruption.wait_for(Option::is_none)).await.is_err() {
            if let Some(error) = interruption.borrow().clone().filter(is_unauthenticated) {
                return error;
            }
        }
        warn("the mirror has resumed");
    }
    std::future::pending().await
}

fn is_unauthenticated(error: &ClientError) -> bool {
    error.code() == Some("unauthenticated")
}

/// Runs the command for the newest version, until a run has succeeded.
async fn reload(
    args: &MirrorArgs,
    mut versions: watch::Receiver<Version>,
    mut stop: impl Future<Output = CliError> + Unpin,
) -> Result<(), CliError> {
    let mut retry = Retry::default();
    loop {
        let next = async {
            tokio::select! {
                _ = versions.changed() => {}
                () = retry.due() => {}
            }
        };
        unless_stopped(&mut stop, next).await?;
        let version = versions.borrow_and_update().clone();
        if let (Some((path, revision)), false) = (version, args.command.is_empty()) {
            let started = spawn(&args.command, |child| {
                child.env("METCD_REVISION", revision.to_string());
                child.env("METCD_MIRROR_DIR", &*path).stdin(Stdio::null());
            });
            if !succeeds(started, revision, &mut stop).await? {
                retry.fail();
                if args.once && retry.is_persistent() {
                    return Err(CliError::failed("the files are written, but each run of the command has failed"));
                }
                continue;
            }
        }
        if retry.has_failed() {
            warn("the reload has succeeded");
        }
        if args.once {
            return Ok(());
        }
        retry = Retry::default();
    }
}

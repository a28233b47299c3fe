//! `metcd lock` and `metcd elect`: mutual exclusion in first-come, first-served order.
//!
//! Each candidate puts a leased key under a common prefix. The candidate with the oldest key is the holder. Every other candidate watches
//! its predecessor, so a release wakes only one candidate. The create revision of the key is the **fencing token**. It increases with each
//! holder, so a protected resource can reject a former holder.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;
use std::pin::pin;
use std::time::Duration;

use clap::Args;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::Session;
use super::args::{bytes, duration, duration_or_none, key};
use super::holder::{self, DETAIL_TIMEOUT};
use super::lease::renewal;
use super::output::{self, Format};
use super::process::{Ended, interrupted, spawn};
use crate::cli::CliError;
use crate::client::watch::{EventKind, Message, WatchOptions};
use crate::client::{Client, ClientError, Condition, KeyValue, Lease, ListOptions, PutOptions, Range};

/// The holder gives up after this fraction of the TTL without a renewal, before the lease can expire on the server.
const CAUTION: f64 = 0.9;
/// Delay before a failed keepalive is retried.
const RETRY: Duration = Duration::from_millis(200);

/// A candidate reports the holder after this time, so that brief contention prints nothing.
const REPORT_AFTER: Duration = Duration::from_secs(1);

const ENVIRONMENT: &str = "The environment of the command contains METCD_FENCING_TOKEN (increases with each holder), METCD_LOCK_KEY and METCD_LEASE_ID. If \
 the lease is lost, the command gets SIGTERM, then SIGKILL after 5 s, and metcd exits with code 1. SIGTERM, SIGINT, SIGQUIT and \
 SIGHUP are forwarded. If the command keeps running, it gets SIGTERM after 2.5 s and SIGKILL after 5 s in total. metcd exits with \
 the exit code of the command, or with 128 plus the number of the signal that killed it.";

/// `metcd lock`
#[derive(Debug, Args)]
#[command(after_help = format!("Examples:\n  metcd lock backup -- ./backup.sh\n  metcd lock backup --wait 10s -- ./backup.sh\n  metcd lock backup    # hold it until Ctrl-C\n\n{ENVIRONMENT}"))]
pub struct LockArgs {
    /// Lock name.
    name: OsString,
    #[command(flatten)]
    hold: HoldArgs,
}

/// `metcd elect`
#[derive(Debug, Args)]
#[command(after_help = format!("Examples:\n  metcd elect scheduler node-7 -- ./scheduler\n  metcd elect scheduler    # print the leader\n\n{ENVIRONMENT}"))]
pub struct ElectArgs {
    /// Election name.
    name: OsString,
    /// Value that identifies this candidate. If omitted, prints the value of the current leader.
    value: Option<OsString>,
    #[command(flatten)]
    hold: HoldArgs,
}

#[derive(Debug, Args)]
struct HoldArgs {
    /// TTL of the lease. If this process crashes, the lock or leadership is released after this time.
    #[arg(long, value_parser = duration, default_value = "10s", value_name = "TIME")]
    ttl: Duration,
    /// Exit with code 3 if the lock or leadership is not acquired in time. 0s tries once.
    #[arg(long, value_parser = duration_or_none, value_name = "TIME")]
    wait: Option<Duration>,
    /// Command to run while the lock or leadership is held.
    #[arg(last = true, value_name = "CMD")]
    command: Vec<OsString>,
}

/// An entry in the queue.
struct Claim {
    key: Vec<u8>,
    /// Create revision of the key.
    token: u64,
    lease: String,
}

pub(super) async fn lock(session: &Session, args: &LockArgs) -> Result<(), CliError> {
    compete(session, &queue(LOCKS, &args.name)?, None, &args.hold).await
}

pub(super) async fn elect(session: &Session, args: &ElectArgs) -> Result<(), CliError> {
    let queue = queue(ELECTIONS, &args.name)?;
    match &args.value {
        Some(value) => compete(session, &queue, Some(bytes(value)), &args.hold).await,
        None if args.hold.command.is_empty() => {
            let kvs = candidates(&session.client, &queue).await?.1;
            let leader = kvs.into_iter().min_by_key(|kv| kv.create_revision);
            let leader = leader.ok_or_else(|| CliError::NotMet("the election has no leader".to_owned()))?;
            match session.format {
                Format::Json => output::json(&leader),
                Format::Plain => output::value(&leader.value),
                Format::Table => super::kv::table(&[leader]),
            }
        }
        None => Err(CliError::usage("a candidate needs a value: metcd elect NAME VALUE -- CMD")),
    }
}

const LOCKS: &str = "lock";
const ELECTIONS: &str = "elect";

/// The prefix of all candidates' keys.
fn queue(kind: &str, name: &OsString) -> Result<Vec<u8>, CliError> {
    Ok([kind.as_bytes(), b"/", key(name)?, b"/"].concat())
}

/// Returns whether a leased key is an entry of a lock or election queue. Without its lease, the entry would block the queue permanently.
pub(super) fn is_queue_entry(key: &[u8]) -> bool {
    let mut parts = key.split(|byte| *byte == b'/');
    let is_queue = parts
        .next()
        .is_some_and(|kind| kind == LOCKS.as_bytes() || kind == ELECTIONS.as_bytes());
    let is_lease = |part: &[u8]| !part.is_empty() && part.iter().all(u8::is_ascii_digit);
    is_queue && parts.next().is_some() && parts.next_back().is_some_and(is_lease)
}

/// `value` is the value of an election candidate. The key of a lock identifies this process instead.
async fn compete(session: &Session, queue: &[u8], value: Option<&[u8]>, args: &HoldArgs) -> Result<(), CliError> {
    let client = &session.client;
    let lease = client.grant_lease(args.ttl).await?;
    let (lost_tx, mut lost) = oneshot::channel();
    let keepalive = tokio::spawn(keep(client.clone(), lease.clone(), lost_tx));
    let result = hold(session, queue, value, args, &lease, &mut lost).await;
    keepalive.abort();
    // The revocation can be interrupted, because the lease expires anyway.
    tokio::select! {
        _ = client.revoke_lease(&lease.id) => {}
        _ = interrupted() => {}
    }
    result
}

async fn hold(
    session: &Session,
    queue: &[u8],
    value: Option<&[u8]>,
    args: &HoldArgs,
    lease: &Lease,
    lost: &mut oneshot::Receiver<String>,
) -> Result<(), CliError> {
    // Use one listener for the entire function, so that no signal is lost.
    let mut stop = pin!(interrupted());
    let acquired = acquire(session, queue, value, lease, args.wait);
    let claim = tokio::select! {
        biased;
        number = &mut stop => return Err(CliError::Interrupted(number)),
        why = &mut *lost => return Err(lease_lost(why)),
        claim = acquired => claim?,
    };
    let taken_away = taken_away(&session.client, &claim);
    if args.command.is_empty() {
        announce(session.format, &claim)?;
        return tokio::select! {
            why = lost => Err(lease_lost(why)),
            () = taken_away => Err(deleted(&claim)),
            _ = &mut stop => Ok(()),
        };
    }
    let mut running = spawn(&args.command, |command| {
        command.env("METCD_FENCING_TOKEN", claim.token.to_string());
        command.env("METCD_LEASE_ID", &claim.lease);
        command.env("METCD_LOCK_KEY", OsStr::from_bytes(&claim.key));
    })?;
    let ended = tokio::select! {
        ended = running.wait() => return passed_on(ended?),
        why = &mut *lost => lease_lost(why),
        () = taken_away => deleted(&claim),
        number = &mut stop => return passed_on(running.stop_with(number.into()).await?),
    };
    running.stop().await?;
    Err(ended)
}

fn passed_on(ended: Ended) -> Result<(), CliError> {
    match ended.trouble() {
        None => Ok(()),
        Some(trouble) => Err(CliError::Command {
            code: ended.code(),
            trouble: format!("the command {trouble}"),
        }),
    }
}

fn lease_lost(why: Result<String, oneshot::error::RecvError>) -> CliError {
    let why = why.unwrap_or_else(|_| "the keepalive task stopped".to_owned());
    CliError::Failed(format!("the lease is lost ({why}): another client may be the holder now"))
}

fn deleted(claim: &Claim) -> CliError {
    let key = output::visible(&claim.key, false);
    CliError::Failed(format!(
        "the lease is lost, or the key {key} was deleted: another client may be the holder now"
    ))
}

fn announce(format: Format, claim: &Claim) -> Result<(), CliError> {
    let (key, Claim { token, lease, .. }) = (output::visible(&claim.key, false), claim);
    format.show(
        &serde_json::json!({"key": key, "fencing_token": token, "lease": lease}),
        &format!("acquired, fencing token {token}"),
        [("KEY", &key), ("FENCING TOKEN", token), ("LEASE", lease)],
    )
}

/// Joins the queue and waits for all predecessors. The first attempt always completes, even if `wait` is zero.
async fn acquire(session: &Session, queue: &[u8], value: Option<&[u8]>, lease: &Lease, wait: Option<Duration>) -> Result<Claim, CliError> {
    let deadline = wait.map(|wait| Instant::now() + wait);
    let client = &session.client;
    let key = [queue, lease.id.as_bytes()].concat();
    let put = async |condition| {
        let options = PutOptions {
            lease: lease.id.parse().ok(),
            condition,
            ..PutOptions::default()
        };
        client
            .put_with(&key, value.map_or_else(holder::this_process, <[u8]>::to_vec), &options)
            .await
    };
    let token = put(Condition::Absent).await?.revision;
    let claim = Claim {
        key: key.clone(),
        token,
        lease: lease.id.clone(),
    };
    let (_, ahead) = predecessors(client, queue, &claim).await?;
    let Some(first) = ahead.first() else { return Ok(claim) };

    let report = async || {
        // The holder may have changed during the wait.
        let current = predecessors(&client.clone().with_timeout(DETAIL_TIMEOUT), queue, &claim)
            .await
            .unwrap_or_default()
            .1;
        let subject = if value.is_some() { "leadership" } else { "lock" };
        format!(
            "the {subject} is {}",
            holder::describe(session, current.first().unwrap_or(first)).await
        )
    };
    let expired = async {
        if wait.is_none_or(|wait| wait > REPORT_AFTER) {
            sleep(REPORT_AFTER).await;
            output::warn(&format!("waiting: {}", report().await));
        }
        match deadline {
            Some(deadline) => sleep_until(deadline).await,
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        () = expired => return Err(CliError::NotMet(report().await)),
        turn = wait_for_turn(client, queue, &claim) => turn?,
    }
    // Record the time of the acquisition. A failure matters only if the key was deleted, which the second check detects.
    if value.is_none() && put(Condition::Revision(token)).await.is_err() {
        predecessors(client, queue, &claim).await?;
    }
    Ok(claim)
}

async fn wait_for_turn(client: &Client, queue: &[u8], claim: &Claim) -> Result<(), CliError> {
    loop {
        let (revision, ahead) = predecessors(client, queue, claim).await?;
        let Some(previous) = ahead.last() else { return Ok(()) };
        wait_for_end(client, &previous.key, revision).await?;
    }
}

/// Returns the current revision and the candidates ahead of `claim`, starting with the holder. Fails if the claim was deleted.
async fn predecessors(client: &Client, queue: &[u8], claim: &Claim) -> Result<(u64, Vec<KeyValue>), CliError> {
    let (revision, mut kvs) = candidates(client, queue).await?;
    if !kvs.iter().any(|kv| kv.key == claim.key) {
        return Err(CliError::failed("the key of this candidate was deleted while waiting"));
    }
    kvs.retain(|kv| kv.create_revision < claim.token);
    kvs.sort_by_key(|kv| kv.create_revision);
    Ok((revision, kvs))
}

async fn candidates(client: &Client, queue: &[u8]) -> Result<(u64, Vec<KeyValue>), CliError> {
    let range = Range::Prefix(queue.to_vec());
    let mut options = ListOptions::default();
    let mut all = Vec::new();
    loop {
        let page = client.list(&range, &options).await?;
        // Keys with a further slash belong to another lock.
        let is_own = |kv: &KeyValue| kv.key.get(queue.len()..).is_some_and(|lease| !lease.contains(&b'/'));
        all.extend(page.kvs.into_iter().filter(is_own));
        if page.next.is_none() {
            return Ok((page.revision, all));
        }
        options.after = page.next;
    }
}

/// Returns when a key that existed at `revision` has been deleted, or may have been.
async fn wait_for_end(client: &Client, key: &[u8], revision: u64) -> Result<(), ClientError> {
    let mut options = WatchOptions::key(key);
    options.from_revision = Some(revision + 1);
    options.only = Some(EventKind::Delete);
    options.outage = Duration::MAX;
    let message = async {
        let mut watch = client.watch(options).await?;
        loop {
            if let Message::Change { .. } = watch.next().await? {
                return Ok(());
            }
        }
    };
    match message.await {
        // The caller reads the queue again.
        Err(error) if ClientError::code(&error) == Some("compacted") => Ok(()),
        ended => ended,
    }
}

/// Returns when the key of the claim is deleted, which admits the next candidate. During an outage, the lease deadline applies instead.
async fn taken_away(client: &Client, claim: &Claim) {
    let mut seen = claim.token;
    loop {
        let looked = async {
            wait_for_end(client, &claim.key, seen).await?;
            client.list(&Range::Prefix(claim.key.clone()), &ListOptions::default()).await
        };
        match looked.await {
            Ok(page) if page.kvs.iter().any(|kv| kv.key == claim.key && kv.create_revision == claim.token) => seen = page.revision,
            Ok(_) => return,
            Err(_) => sleep(RETRY).await,
        }
    }
}

/// Renews the lease. Sends the reason to `lost` if the lease cannot be renewed in time.
async fn keep(client: Client, lease: Lease, lost: oneshot::Sender<String>) {
    let ttl = Duration::try_from_secs_f64(lease.ttl * CAUTION).unwrap_or(Duration::from_secs(1));
    let client = client.with_timeout((ttl / 3).max(Duration::from_millis(100)));
    let mut valid_until = Instant::now() + ttl;
    let why = loop {
        let sent = Instant::now();
        match timeout_at(valid_until, client.keep_lease_alive(&lease.id)).await {
            Ok(Ok(lease)) => {
                // Count from before the request, so that the local deadline precedes the server's.
                valid_until = sent + ttl;
                sleep(renewal(&lease)).await;
            }
            Ok(Err(error)) if error.is_not_met() => break error.to_string(),
            Ok(Err(error)) if Instant::now() + RETRY >= valid_until => break error.to_string(),
            Ok(Err(_)) => sleep(RETRY).await,
            Err(_elapsed) => break "the keepalive timed out".to_owned(),
        }
    };
    // The receiver is dropped when the command exits.
    let _ = lost.send(why);
}

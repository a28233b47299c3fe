//! `metcd lock` and `metcd elect`: run a command while a [`Lock`] is held.

use std::cell::Cell;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;
use std::pin::{Pin, pin};
use std::time::Duration;

use clap::Args;
use futures_util::FutureExt as _;
use metcd_client::{ClientError, KeyValue, Lock, LockError};
use rustix::process::Signal;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::holder::{self, DETAIL_TIMEOUT};
use crate::cli::CliError;
use crate::cli::client::Session;
use crate::cli::client::args::{bytes, duration, duration_or_none, key};
use crate::cli::io::family::GRACE;
use crate::cli::io::output::{self, Format};
use crate::cli::io::process::{Running, adopt_orphans, interrupted, spawn, termination};
use crate::cli::io::watchdog::Watchdog;

/// A candidate reports the holder after this time, so that brief contention prints nothing.
const REPORT_AFTER: Duration = Duration::from_secs(1);
/// Delay between the attempts of a candidate to return to the queue.
const REJOIN_PAUSE: Duration = Duration::from_millis(500);
/// Time for the release after a signal.
const EXIT_WITHIN: Duration = Duration::from_secs(2);

const ENVIRONMENT: &str = "The environment of the command contains METCD_FENCING_TOKEN (increases with each holder), METCD_LOCK_KEY and METCD_LEASE_ID. If \
 the lease is lost, the command gets SIGTERM, then SIGKILL within 5 s, before the lease can expire, and metcd exits with code 1. SIGTERM, SIGINT and \
 SIGQUIT are forwarded. If the command keeps running, it gets SIGTERM after half of --grace and SIGKILL at its end. SIGHUP is only \
 forwarded, so that the command can reload. If the terminal is closed, SIGTERM follows. metcd exits with \
 the exit code of the command, or with 128 plus the number of the signal that killed it.\n\n\
 A lease counts as lost if no renewal succeeds for 90 % of --ttl. The command is also stopped if metcd is killed or paused. If the lease \
 is revoked or its key is deleted, the successor starts at once, while the command has up to 5 s to stop. \
 A candidate that loses its place in an outage queues again.\n\n\
 When metcd stops the command, it also stops the descendants. It cannot stop processes of other users, or after its own SIGKILL, orphans \
 outside the process group of the command. If the command exits normally, its descendants keep running.";

/// `metcd lock`
#[derive(Debug, Args)]
#[command(after_help = format!("Examples:\n  metcd lock backup -- ./backup.sh\n  metcd lock backup --wait 10s -- ./backup.sh\n  metcd lock backup    # hold it until Ctrl-C\n\n{ENVIRONMENT}"))]
pub(crate) struct LockArgs {
    /// Lock name, as in /v1/locks/NAME and `etcdctl lock NAME`.
    name: OsString,
    /// Text that is put before NAME.
    #[arg(long, default_value = "", hide_default_value = true, value_name = "PREFIX")]
    prefix: OsString,
    #[command(flatten)]
    hold: HoldArgs,
}

/// `metcd elect`
#[derive(Debug, Args)]
#[command(after_help = format!("Examples:\n  metcd elect scheduler node-7 -- ./scheduler\n  metcd elect scheduler    # print the leader\n\n{ENVIRONMENT}"))]
pub(crate) struct ElectArgs {
    /// Election name, as in /v1/elections/NAME and `etcdctl elect NAME`.
    name: OsString,
    /// Value that identifies this candidate. If omitted, prints the value of the current leader.
    value: Option<OsString>,
    /// Text that is put before NAME.
    #[arg(long, default_value = "", hide_default_value = true, value_name = "PREFIX")]
    prefix: OsString,
    /// Print the leader, then each change. An empty line means that there is no leader.
    #[arg(long, conflicts_with_all = ["value", "wait", "command"])]
    observe: bool,
    #[command(flatten)]
    hold: HoldArgs,
}

#[derive(Debug, Args)]
struct HoldArgs {
    /// TTL of the lease. If this process crashes, the lock or leadership is released after this time. A command adds up to 5 s,
    /// in which it is stopped.
    #[arg(long, value_parser = duration, default_value = "10s", value_name = "TIME")]
    ttl: Duration,
    /// Exit with code 3 if the lock or leadership is not acquired in time. 0s tries once. --timeout does not limit this wait.
    #[arg(long, value_parser = duration_or_none, value_name = "TIME")]
    wait: Option<Duration>,
    /// Time that the command has to exit after a forwarded signal. The lock or leadership is held during this time.
    #[arg(long = "grace", value_parser = duration, default_value = "5s", value_name = "TIME")]
    shutdown_grace: Duration,
    /// Command to run while the lock or leadership is held.
    #[arg(last = true, value_name = "CMD")]
    command: Vec<OsString>,
}

impl HoldArgs {
    /// Returns the time for stopping the command after a loss. It extends the lease, so that the entire TTL remains for a failover.
    fn grace(&self) -> Duration {
        if self.command.is_empty() {
            return Duration::ZERO;
        }
        GRACE.min(self.ttl)
    }

    /// Returns the time from the last renewal to SIGKILL. The rest of the lease covers clock drift and the exit.
    fn kill_after(&self) -> Duration {
        let margin = (self.ttl / 10).max(self.grace() / 5);
        self.ttl + self.grace() - margin
    }
}

pub(crate) async fn lock(session: &Session, args: &LockArgs) -> Result<(), CliError> {
    compete(session, &[bytes(&args.prefix), key(&args.name)?].concat(), None, &args.hold).await
}

pub(crate) async fn elect(session: &Session, args: &ElectArgs) -> Result<(), CliError> {
    let name = [bytes(&args.prefix), key(&args.name)?].concat();
    match &args.value {
        Some(value) => compete(session, &name, Some(bytes(value)), &args.hold).await,
        None if !args.hold.command.is_empty() => Err(CliError::usage("a candidate needs a value: metcd elect NAME VALUE -- CMD")),
        None if args.observe => observe(session, &name).await,
        None => {
            let leader = session.client.contenders(&name).await?.into_iter().next();
            let leader = leader.ok_or_else(|| CliError::NotMet("the election has no leader".to_owned()))?;
            match session.format {
                Format::Json => output::json(&leader),
                Format::Plain => output::value(&leader.value),
                Format::Table => super::kv::table(&[leader]),
            }
        }
    }
}

/// Prints one line per leader: an empty line or `null` while there is none.
async fn observe(session: &Session, name: &[u8]) -> Result<(), CliError> {
    let mut observer = session.client.observe(name).await?;
    loop {
        let leader = observer.next().await?;
        match session.format {
            Format::Json => output::json(&leader)?,
            Format::Plain | Format::Table => {
                let value = leader.map(|leader| leader.value).unwrap_or_default();
                crate::cli::print(&format!("{}\n", output::visible(&value, false)))?;
            }
        }
    }
}

/// `value` is the value of an election candidate. The key of a lock identifies this process instead.
async fn compete(session: &Session, name: &[u8], value: Option<&[u8]>, args: &HoldArgs) -> Result<(), CliError> {
    let mut lock = Lock::prepare_with_grace(&session.client, name, args.ttl, args.grace()).await?;
    let has_signal = Cell::new(false);
    // One listener covers the wait and the command, so that no signal is lost.
    let stop = interrupted().inspect(|_| has_signal.set(true));
    let result = hold(session, &mut lock, name, value, args, stop).await;
    // The release can be interrupted, because the lease expires anyway.
    tokio::select! {
        _ = lock.release() => {}
        _ = interrupted() => {}
        () = sleep(EXIT_WITHIN), if has_signal.get() => {}
    }
    result
}

async fn hold(
    session: &Session,
    lock: &mut Lock,
    name: &[u8],
    value: Option<&[u8]>,
    args: &HoldArgs,
    stop: impl Future<Output = u8>,
) -> Result<(), CliError> {
    let mut stop = pin!(stop);
    tokio::select! {
        biased;
        number = &mut stop => return Err(CliError::Interrupted(number)),
        acquired = acquire(session, lock, name, value, args) => acquired?,
    }
    if args.command.is_empty() {
        announce(session.format, lock)?;
        return tokio::select! {
            error = lock.lost() => Err(failed(error)),
            _ = &mut stop => Ok(()),
        };
    }
    run_command(lock, args, stop).await
}

/// Runs the command, and ends it before the lease can expire.
async fn run_command(lock: &Lock, args: &HoldArgs, stop: Pin<&mut impl Future<Output = u8>>) -> Result<(), CliError> {
    let renewed = lock.renewed();
    let kill_at = || *renewed.borrow() + args.kill_after();
    let is_overdue = || Instant::now() >= kill_at();
    let mut renewals = lock.renewed();
    // After a slow grant or a pause, only a renewal shows that the lease still exists.
    if renewals.wait_for(|at| at.elapsed() < args.ttl).await.is_err() {
        return Err(failed(lock.lost().await));
    }
    adopt_orphans();
    let watchdog = Watchdog::start();
    let mut running = spawn(&args.command, |command| {
        command.env("METCD_FENCING_TOKEN", lock.fencing_token().to_string());
        command.env("METCD_LEASE_ID", lock.lease().to_string());
        command.env("METCD_LOCK_KEY", OsStr::from_bytes(lock.key()));
    })?;
    let family = running.family().clone();
    let report_renewals = async {
        if let Some(watchdog) = &watchdog {
            watchdog.arm(&family, kill_at());
            while renewals.changed().await.is_ok() {
                watchdog.arm(&family, kill_at());
            }
        }
        std::future::pending().await
    };
    let had_hangup = Cell::new(false);
    let termination = termination(stop, || {
        had_hangup.set(true);
        family.hang_up();
    });
    let supervise = async {
        let result = tokio::select! {
            biased;
            number = termination => return shut_down(&mut running, number, lock, args.shutdown_grace, is_overdue).await,
            ended = running.wait() => match ended? {
                // A command that completes may have started a service on purpose. After SIGHUP, it may have been interrupted instead.
                ended if !ended.is_by_signal() && !had_hangup.get() => return ended.passed_on(),
                _ if is_overdue() => Err(failed(LockError::LeaseLost("it was not renewed in time".to_owned()))),
                ended => ended.passed_on(),
            },
            error = lock.lost() => Err(failed(error)),
        };
        running.stop_with(Signal::TERM.as_raw(), GRACE, is_overdue).await?;
        result
    };
    tokio::select! {
        biased;
        never = report_renewals => never,
        result = supervise => result,
    }
}

/// Forwards a signal and waits for the exit of the command.
async fn shut_down(running: &mut Running, number: u8, lock: &Lock, grace: Duration, is_overdue: impl Fn() -> bool) -> Result<(), CliError> {
    let must_end = Cell::new(false);
    // A successor can start after a revocation, so a long `grace` must not delay the end of the command.
    let notice_loss = async {
        lock.lost().await;
        sleep(GRACE).await;
        must_end.set(true);
        std::future::pending().await
    };
    tokio::select! {
        ended = running.stop_with(number.into(), grace, || must_end.get() || is_overdue()) => ended?.passed_on(),
        never = notice_loss => never,
    }
}

fn failed(error: LockError) -> CliError {
    if let LockError::Request(error) = error {
        return error.into();
    }
    CliError::Failed(error.to_string())
}

fn announce(format: Format, lock: &Lock) -> Result<(), CliError> {
    let (key, token, lease) = (output::visible(lock.key(), false), lock.fencing_token(), lock.lease().to_string());
    format.show(
        &serde_json::json!({"key": key, "fencing_token": token, "lease": lease}),
        &format!("acquired, fencing token {token}"),
        [("KEY", &key), ("FENCING TOKEN", &token), ("LEASE", &lease)],
    )
}

/// Joins the queue and waits for all predecessors. The first attempt always completes, even if `wait` is zero.
async fn acquire(session: &Session, lock: &mut Lock, name: &[u8], value: Option<&[u8]>, args: &HoldArgs) -> Result<(), CliError> {
    let deadline = args.wait.map(|wait| Instant::now() + wait);
    join(lock, value).await?;
    loop {
        let result = wait_in_queue(session, lock, value, deadline).await;
        // A removal by an administrator is final. It is noticed at the next renewal, after a third of the TTL.
        let had_outage = lock.renewed().borrow().elapsed() > args.ttl / 2;
        let is_in_time = deadline.is_none_or(|deadline| Instant::now() < deadline);
        if !(matches!(result, Err(CliError::Failed(_) | CliError::Advised(_))) && had_outage && is_in_time) {
            return result;
        }
        output::warn("the place in the queue is lost in an outage, trying to queue again");
        tokio::select! {
            next = rejoin(session, name, value, args) => *lock = next?,
            () = until(deadline) => return result,
        }
    }
}

async fn join(lock: &mut Lock, value: Option<&[u8]>) -> Result<(), ClientError> {
    lock.join(value.map_or_else(holder::this_process, <[u8]>::to_vec).into()).await
}

/// Joins the queue with a new lease, as soon as the cluster is available.
async fn rejoin(session: &Session, name: &[u8], value: Option<&[u8]>, args: &HoldArgs) -> Result<Lock, ClientError> {
    loop {
        let attempt = async {
            let mut lock = Lock::prepare_with_grace(&session.client, name, args.ttl, args.grace()).await?;
            join(&mut lock, value).await.map(|()| lock)
        };
        match attempt.await {
            Err(error) if session.client.can_recover(&error) || error.code() == Some("lease_not_found") => sleep(REJOIN_PAUSE).await,
            result => return result,
        }
    }
}

async fn until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

async fn wait_in_queue(session: &Session, lock: &Lock, value: Option<&[u8]>, deadline: Option<Instant>) -> Result<(), CliError> {
    let Some(first) = &lock.other_holder().await.map_err(failed)? else {
        return Ok(());
    };
    let subject = if value.is_some() { "leadership" } else { "lock" };
    let expired = async {
        if deadline.is_none_or(|deadline| deadline > Instant::now() + REPORT_AFTER) {
            sleep(REPORT_AFTER).await;
            output::warn(&format!(
                "waiting: the {subject} is {}. --wait limits the time in the queue, and --timeout does not",
                describe_holder(session, lock, first).await
            ));
        }
        until(deadline).await;
    };
    tokio::select! {
        () = expired => return Err(CliError::NotMet(format!("the {subject} is {}", describe_holder(session, lock, first).await))),
        turn = lock.wait_for_turn() => turn.map_err(failed)?,
    }
    // Record the time of the acquisition. After a failure, the lock must still be held.
    if value.is_none() && lock.proclaim(&holder::this_process()).await.is_err() {
        lock.wait_for_turn().await.map_err(failed)?;
    }
    Ok(())
}

/// Describes the current holder, or `known` if the queue cannot be read in time.
async fn describe_holder(session: &Session, lock: &Lock, known: &KeyValue) -> String {
    let current = timeout(DETAIL_TIMEOUT, lock.other_holder()).await.ok().and_then(Result::ok);
    holder::describe(session, current.flatten().as_ref().unwrap_or(known)).await
}

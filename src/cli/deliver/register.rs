//! `metcd register`: keeps a key while a program runs and its check passes.

use std::cell::Cell;
use std::convert::Infallible;
use std::ffi::{OsStr, OsString};
use std::future::pending;
use std::pin::pin;
use std::time::Duration;

use clap::Args;
use futures_util::FutureExt as _;
use metcd_client::{Client, ClientError, Condition, KeyValue, PutOptions};
use rustix::process::Signal;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::notice::{Notice, RETRY};
use super::supervisor::{End, SIGNALS, Supervisor};
use crate::cli::CliError;
use crate::cli::client::Session;
use crate::cli::client::args::{bytes, duration, key};
use crate::cli::io::output::{argument, warn};
use crate::cli::io::process::{interrupted, spawn_aside};
use crate::cli::io::watchdog::Watchdog;

/// Longest pause between two checks.
const CHECK_PAUSE: Duration = Duration::from_secs(2);
/// Time for the deletion at the end. It covers an election.
const DELETE_WITHIN: Duration = Duration::from_secs(2);
/// Time after which the wait for a change of the key starts again.
const LONG_WAIT: Duration = Duration::from_hours(24);
const LEASE_NOT_FOUND: Option<&str> = Some("lease_not_found");
const PERMISSION_DENIED: Option<&str> = Some("permission_denied");

/// `metcd register`
#[derive(Debug, Args)]
#[command(after_help = format!(
    "Examples:\n  metcd register services/web/1 10.0.0.1:80 --check 'curl -fsS localhost/health' -- ./server\n  \
     metcd register services/db/1 10.0.0.2:5432    # keep it until Ctrl-C\n\n\
     The key returns after a failed check, a deletion, a lost lease or an outage, and none of these stops the program. A rejection, such as \
     a missing permission, is retried too, but ends the command if the key was never written.\n\n\
     A new instance takes over the key. The older one writes it again only if it is deleted or has no lease. Instances that share a key \
     need the permission readwrite.\n\n\
     At the end, the key is deleted before the program is stopped. During an outage, metcd waits at most 2 s for that. {SIGNALS}"
))]
pub(crate) struct RegisterArgs {
    /// The key.
    key: OsString,
    /// The value, such as the address of the program.
    value: OsString,
    /// Time after which the key expires if this process crashes. Also the time limit of a check.
    #[arg(long, value_parser = duration, default_value = "10s", value_name = "TIME")]
    ttl: Duration,
    /// Keep the key only while this command exits with 0. It runs again after 2 s, or after a third of a shorter --ttl. Its standard
    /// output is discarded, and its remaining processes are killed.
    #[arg(long, value_name = "SHELL-COMMAND")]
    check: Option<OsString>,
    /// Time from the first signal to SIGKILL.
    #[arg(long, value_parser = duration, default_value = "5s", value_name = "TIME")]
    grace: Duration,
    /// The program and its arguments.
    #[arg(last = true, value_name = "CMD")]
    command: Vec<OsString>,
}

pub(crate) async fn run(session: &Session, args: &RegisterArgs) -> Result<(), CliError> {
    // An unset variable must not give a check that always passes.
    if args.check.as_ref().is_some_and(|check| bytes(check).trim_ascii().is_empty()) {
        return Err(CliError::usage("--check is empty: specify a shell command, or omit the flag"));
    }
    let registration = Registration {
        client: session.linearizable().client,
        key: key(&args.key)?,
        name: argument(bytes(&args.key)),
        args,
        lease: Cell::new(None),
        was_written: Cell::new(false),
    };
    let supervisor = (!args.command.is_empty()).then(|| Supervisor::new(args.grace));
    // A process that starts after the program would be stopped with it.
    let check = args.check.as_deref().map(|script| (script, Watchdog::start()));
    let Some(supervisor) = supervisor else {
        let result = tokio::select! {
            biased;
            _ = interrupted() => Ok(()),
            error = registration.maintain(check) => Err(error),
        };
        registration.leave().await;
        return result;
    };
    let mut termination = pin!(supervisor.termination());
    if let Some(number) = termination.as_mut().now_or_never() {
        return Err(CliError::Interrupted(number));
    }
    let mut running = supervisor.start(&args.command, |_| {})?;
    let end = tokio::select! {
        biased;
        number = termination => End::Signal(number),
        ended = running.wait() => ended.map_or_else(End::Error, End::Exit),
        error = registration.maintain(check) => End::Error(error),
    };
    registration.leave().await;
    supervisor.finish(running, end).await
}

/// Runs the check once. Returns why it has failed.
async fn run_check(script: &OsStr, watchdog: Option<&Watchdog>, limit: Duration) -> Result<(), String> {
    let mut running = spawn_aside(script).map_err(|error| format!("failed ({error})"))?;
    watchdog.inspect(|watchdog| watchdog.guard(running.family()));
    let ended = timeout(limit, running.wait()).await;
    let ended = ended.map_err(|_| "has not finished within --ttl")?;
    running.family().signal(Signal::KILL);
    ended.map_err(|error| format!("failed ({error})"))?.trouble().map_or(Ok(()), Err)
}

/// The key is only ever deleted through its lease, so the key of another instance stays.
struct Registration<'a> {
    client: Client,
    key: &'a [u8],
    /// The key in messages.
    name: String,
    args: &'a RegisterArgs,
    /// Kept until the cluster reports its end. A `KeptLease` is revoked in an outage, which would delete a key that has survived it.
    lease: Cell<Option<u64>>,
    was_written: Cell<bool>,
}

impl Registration<'_> {
    /// Makes the key follow the check. Cancel safe: the lease of each write in flight is recorded.
    async fn maintain(&self, check: Option<(&OsStr, Option<Watchdog>)>) -> CliError {
        let (report, mut health) = watch::channel(check.is_none());
        let checks = async {
            let Some((script, watchdog)) = &check else { return pending().await };
            let mut notice = Notice::default();
            loop {
                let result = run_check(script, watchdog.as_ref(), self.args.ttl).await;
                report.send_replace(result.is_ok());
                match result {
                    Ok(()) => notice.resolve(&format!("the check passes, registering {}", self.name)),
                    Err(why) => notice.report(&why, &format!("the check {why}, so {} is not registered", self.name)),
                }
                sleep(CHECK_PAUSE.min(self.interval())).await;
            }
        };
        let follow_checks = async {
            loop {
                tokio::select! {
                    _ = health.wait_for(|is_healthy| *is_healthy) => {}
                    never = self.stay_withdrawn() => match never {},
                }
                tokio::select! {
                    _ = health.wait_for(|is_healthy| !is_healthy) => {}
                    error = self.hold() => return error.into(),
                }
            }
        };
        tokio::select! {
            never = checks => never,
            error = follow_checks => error,
        }
    }

    /// Returns the time between two renewals.
    fn interval(&self) -> Duration {
        (self.args.ttl / 3).max(Duration::from_millis(50))
    }

    /// Keeps the key. Returns only a rejection of the first write.
    async fn hold(&self) -> ClientError {
        let mut notice = Notice::default();
        loop {
            let begun = Instant::now();
            let attempt = async {
                if self.lease.get().is_none() {
                    let id = self.client.grant_lease(self.args.ttl).await?.id.parse();
                    self.lease.set(Some(
                        id.map_err(|_| ClientError::Protocol("the lease ID is not a number".to_owned()))?,
                    ));
                }
                let lease = self.lease.get().unwrap_or_default();
                tokio::select! {
                    error = self.renew(lease) => Err::<Infallible, _>(error),
                    error = self.keep_key(lease, &mut notice) => Err(error),
                }
            };
            let Err(error) = attempt.await;
            if error.code() == LEASE_NOT_FOUND {
                self.lease.set(None);
                notice.report("lease", &format!("the lease of {} is lost, registering again", self.name));
                sleep_until(begun + RETRY).await;
            } else if self.is_fatal(&error) {
                return error;
            } else {
                notice.retry(&format!("cannot register {}", self.name), error).await;
            }
        }
    }

    fn is_fatal(&self, error: &ClientError) -> bool {
        !self.was_written.get() && !self.client.can_recover(error)
    }

    /// Renews the lease until it is lost.
    async fn renew(&self, lease: u64) -> ClientError {
        let client = self.client.clone().with_timeout(self.interval().min(self.client.timeout()));
        let mut notice = Notice::default();
        loop {
            let sent = Instant::now();
            match client.keep_lease_alive(&lease.to_string()).await {
                Ok(_) => {
                    notice.resolve(&format!("the lease of {} is renewed", self.name));
                    sleep_until(sent + self.interval()).await;
                }
                Err(error) if error.code() == LEASE_NOT_FOUND => return error,
                Err(error) => {
                    let effect = format!("cannot renew the lease of {}", self.name);
                    let _ = timeout(self.interval() / 3, notice.retry(&effect, error)).await;
                }
            }
        }
    }

    /// Writes the key whenever that is necessary, until the lease is lost.
    async fn keep_key(&self, lease: u64, notice: &mut Notice) -> ClientError {
        loop {
            let begun = Instant::now();
            match self.write_and_wait(lease, notice).await {
                Err(error) if error.code() == LEASE_NOT_FOUND || self.is_fatal(&error) => return error,
                Err(error) => notice.retry(&format!("cannot register {}", self.name), error).await,
                // The pause limits the writes if another client changes the key each time.
                Ok(()) => sleep_until(begun + RETRY).await,
            }
        }
    }

    /// Writes the key if necessary, and waits for its next change.
    async fn write_and_wait(&self, lease: u64, notice: &mut Notice) -> Result<(), ClientError> {
        let is_own = |kv: &KeyValue| kv.lease == Some(lease);
        let revision = match self.client.get(self.key).await {
            Ok(Some(kv)) if is_own(&kv) && kv.value == bytes(&self.args.value) => self.note_write(notice, kv.mod_revision),
            // Otherwise, two instances would replace each other continuously.
            Ok(Some(kv)) if !is_own(&kv) && kv.lease.is_some() && self.was_written.get() => {
                notice.report("other", &format!("another instance has {}, waiting for its end", self.name));
                kv.mod_revision
            }
            Ok(kv) => {
                let unchanged = kv.map_or(Condition::Absent, |kv| Condition::Revision(kv.mod_revision));
                match self.write(lease, unchanged).await {
                    Err(error) if error.code() == Some("precondition_failed") => return Ok(()),
                    result => self.note_write(notice, result?),
                }
            }
            // A user who can only write sees no key, but can see that its lease has none.
            Err(error) if error.code() == PERMISSION_DENIED => {
                match self.client.lease(&lease.to_string()).await {
                    Ok(seen) if seen.keys.is_empty() && seen.keys_base64.is_empty() => {
                        self.note_write(notice, self.write(lease, Condition::Always).await?);
                    }
                    Err(error) if error.code() != PERMISSION_DENIED => return Err(error),
                    _ => self.was_written.set(true),
                }
                sleep(self.interval()).await;
                return Ok(());
            }
            Err(error) => return Err(error),
        };
        self.client.wait(self.key, Some(revision), LONG_WAIT).await.map(drop)
    }

    async fn write(&self, lease: u64, condition: Condition) -> Result<u64, ClientError> {
        let options = PutOptions {
            lease: Some(lease),
            condition,
            ..PutOptions::default()
        };
        Ok(self
            .client
            .put_with(self.key, bytes(&self.args.value).to_vec(), &options)
            .await?
            .revision)
    }

    fn note_write(&self, notice: &mut Notice, revision: u64) -> u64 {
        self.was_written.set(true);
        notice.resolve(&format!("{} is registered", self.name));
        revision
    }

    /// Revokes the lease. A lease without renewals would last for a whole TTL after an outage.
    async fn stay_withdrawn(&self) -> Infallible {
        let mut notice = Notice::default();
        while let Err(error) = self.withdraw(&self.client).await {
            notice.retry(&format!("cannot delete {}", self.name), error).await;
        }
        pending().await
    }

    async fn withdraw(&self, client: &Client) -> Result<(), ClientError> {
        let Some(lease) = self.lease.get() else { return Ok(()) };
        match client.revoke_lease(&lease.to_string()).await {
            Err(error) if error.code() != LEASE_NOT_FOUND => return Err(error),
            _ => self.lease.set(None),
        }
        Ok(())
    }

    async fn leave(&self) {
        if let Err(error) = self.withdraw(&self.client.clone().with_timeout(DELETE_WITHIN)).await {
            warn(&format!(
                "warning: cannot delete {}, which expires with its TTL: {}",
                self.name,
                CliError::from(error)
            ));
        }
    }
}

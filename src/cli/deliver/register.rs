//! `metcd register`: keeps a key while a program runs and its check passes.

use std::cell::Cell;
use std::convert::Infallible;
use std::ffi::{OsStr, OsString};
use std::future::pending;
use std::time::Duration;

use clap::Args;
use metcd_client::{Client, ClientError, Condition, KeyValue, PutOptions};
use rustix::process::Signal;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::notice::Notice;
use super::supervisor::{End, SIGNALS, Supervisor};
use crate::cli::CliError;
use crate::cli::client::Session;
use crate::cli::client::args::{bytes, duration, key};
use crate::cli::io::output::{argument, warn};
use crate::cli::io::process::{interrupted, spawn_aside};
use crate::cli::io::watchdog::Watchdog;

/// Longest pause between two checks.
const CHECK_PAUSE: Duration = Duration::from_secs(2);
/// Limits the writes if another client changes the key each time.
const WRITE_PAUSE: Duration = Duration::from_millis(250);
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
     a missing permission, is retried too, but ends the command if the key was never written. So does a readable key \
     without a lease.\n\n\
     A new instance takes over the key. The older one writes it again only if it is deleted or has no lease. Instances that share a key \
     need the permission readwrite.\n\n\
     At the end, the key is deleted before the program is stopped. During an outage, metcd waits at most 2 s for that. Ctrl-C at a \
     terminal, and systemd without KillMode=mixed, signal the program at once. {SIGNALS}"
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
        lost: Notify::new(),
    };
    let supervisor = (!args.command.is_empty()).then(|| Supervisor::new(args.grace));
    // A process that starts after the program would be stopped with it.
    let check = args.check.as_deref().map(|script| (script, Watchdog::start()));
    let Some(mut supervisor) = supervisor else {
        let result = tokio::select! {
            biased;
            _ = interrupted() => Ok(()),
            error = registration.maintain(check) => Err(error),
        };
        registration.leave().await;
        return result;
    };
    let mut running = supervisor.start(&args.command, |_| {})?;
    let end = tokio::select! {
        biased;
        end = supervisor.end(&mut running) => end,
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
    /// Reports a lost lease, which the watch on a hung member would show late.
    lost: Notify,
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
                    never = self.renew() => match never {},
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
            match self.write_and_wait(&mut notice).await {
                Ok(()) => {}
                Err(error) if error.code() == LEASE_NOT_FOUND => {
                    self.lease.set(None);
                    notice.report("lease", &format!("the lease of {} is lost, registering again", self.name));
                }
                Err(error) if !self.was_written.get() && !self.client.can_recover(&error) => return error,
                Err(error) => notice.retry(&format!("cannot register {}", self.name), error).await,
            }
            sleep_until(begun + WRITE_PAUSE).await;
        }
    }

    /// Renews the current lease.
    async fn renew(&self) -> Infallible {
        let client = self.client.clone().with_timeout(self.interval().min(self.client.timeout()));
        let mut notice = Notice::default();
        loop {
            let sent = Instant::now();
            if let Some(lease) = self.lease.get() {
                match client.keep_lease_alive(&lease.to_string()).await {
                    Ok(_) => notice.resolve(&format!("the lease of {} is renewed", self.name)),
                    Err(error) if error.code() == LEASE_NOT_FOUND => self.lost.notify_waiters(),
                    Err(error) => {
                        let effect = format!("cannot renew the lease of {}", self.name);
                        let _ = timeout(self.interval() / 3, notice.retry(&effect, error)).await;
                        continue;
                    }
                }
            }
            sleep_until(sent + self.interval()).await;
        }
    }

    /// Writes the key if necessary, and waits for its next change.
    async fn write_and_wait(&self, notice: &mut Notice) -> Result<(), ClientError> {
        let lease = match self.lease.get() {
            Some(lease) => lease,
            None => (self.client.grant_lease(self.args.ttl).await?.id.parse())
                .map_err(|_| ClientError::Protocol("the lease ID is not a number".to_owned()))?,
        };
        self.lease.set(Some(lease));
        let (is_own, value) = (|kv: &KeyValue| kv.lease == Some(lease), bytes(&self.args.value));
        let write = async |condition| {
            let options = PutOptions {
                lease: Some(lease),
                condition,
                ..PutOptions::default()
            };
            self.client.put_with(self.key, value.to_vec(), &options).await
        };
        // A user who can only write sees no revision.
        let revision = match self.client.get(self.key).await {
            Ok(Some(kv)) if is_own(&kv) && kv.value == value => Some(kv.mod_revision),
            // Otherwise, two instances would replace each other continuously.
            Ok(Some(kv)) if !is_own(&kv) && kv.lease.is_some() && self.was_written.get() => {
                notice.report("other", &format!("another instance has {}, waiting for its end", self.name));
                return self.wait(kv.mod_revision).await;
            }
            // The end of the registration would delete it.
            Ok(Some(kv)) if kv.lease.is_none() && !self.was_written.get() => {
                let name = &self.name;
                return Err(ClientError::Invalid(format!(
                    "{name} is a permanent key: register another key, or delete it first"
                )));
            }
            Ok(kv) => match write(kv.map_or(Condition::Absent, |kv| Condition::Revision(kv.mod_revision))).await {
                Err(error) if error.code() == Some("precondition_failed") => return Ok(()),
                result => Some(result?.revision),
            },
            // Such a user can see that the lease has no key.
            Err(error) if error.code() == PERMISSION_DENIED => match self.client.lease(&lease.to_string()).await {
                Ok(seen) if seen.keys.is_empty() && seen.keys_base64.is_empty() => write(Condition::Always).await.map(|_| None)?,
                Err(error) if error.code() != PERMISSION_DENIED => return Err(error),
                _ => None,
            },
            Err(error) => return Err(error),
        };
        self.was_written.set(true);
        notice.resolve(&format!("{} is registered", self.name));
        match revision {
            Some(revision) => self.wait(revision).await?,
            None => sleep(self.interval()).await,
        }
        Ok(())
    }

    async fn wait(&self, revision: u64) -> Result<(), ClientError> {
        tokio::select! {
            waited = self.client.wait(self.key, Some(revision), LONG_WAIT) => waited.map(drop),
            () = self.lost.notified() => Ok(()),
        }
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
            let (name, error) = (&self.name, CliError::from(error));
            warn(&format!("warning: cannot delete {name}, which expires with its TTL: {error}"));
        }
    }
}

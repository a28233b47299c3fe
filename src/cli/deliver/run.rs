//! `metcd run`: starts a program with the keys of prefixes in its environment.

use std::ffi::OsString;
use std::io::ErrorKind;
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::time::Duration;

use clap::Args;
use futures_util::future::{select_all, try_join_all};
use metcd_client::watch::{Message, Watch, WatchOptions};
use metcd_client::{Client, ClientError};
use rustix::fs::{Access, access};
use tokio::time::sleep;

use super::notice::Notice;
use super::supervisor::{SIGNALS, Supervisor};
use super::variables::{self, Variables};
use crate::cli::CliError;
use crate::cli::changes::consent::confirm_prefix;
use crate::cli::client::Session;
use crate::cli::client::args::{bytes, check_prefix, duration, prefix};
use crate::cli::io::output::warn;
use crate::cli::io::process::cannot_run;

/// Delay between a change and the next read. It limits the reads of a busy prefix.
const SETTLE: Duration = Duration::from_millis(200);

/// `metcd run`
#[derive(Debug, Args)]
#[command(after_help = format!(
    "Examples:\n  metcd run --prefix app/ --uppercase -- ./server\n  metcd run --prefix base/ --prefix prod/ --restart -- ./server\n\n\
     All keys are read at one revision. The name of a variable is the key after its prefix, with _ for each character that is no ASCII \
     letter or digit. The program does not start if a prefix has no keys (exit code 3), two keys of one prefix have the same name, or a \
     value has a NUL byte or exceeds the limits of the system.\n\n\
     The program inherits all other variables, including METCD_TOKEN. To remove one, run `env -u NAME CMD`. CMD is found in the PATH of \
     metcd. A user who can write a key can still control the program, for example with LD_PRELOAD.\n\n\
     Without --restart, the program replaces metcd. With it, an outage, a lost permission or an invalid state leaves the program running. {SIGNALS}"
))]
pub(crate) struct RunArgs {
    /// Pass all keys with this prefix, which ends with a separator. Repeatable: a later prefix overrides an earlier one.
    #[arg(long = "prefix", value_name = "PREFIX", required = true)]
    prefixes: Vec<OsString>,
    /// Convert the names to uppercase.
    #[arg(long)]
    uppercase: bool,
    /// Stop the program and start it again when its variables change.
    #[arg(long)]
    restart: bool,
    /// Time from the first signal to SIGKILL.
    #[arg(long, value_parser = duration, default_value = "5s", value_name = "TIME")]
    grace: Duration,
    /// Confirm an empty prefix, which selects all keys.
    #[arg(long)]
    yes: bool,
    /// The program and its arguments.
    #[arg(last = true, value_name = "CMD", required = true)]
    command: Vec<OsString>,
}

pub(crate) async fn run(session: &Session, args: &RunArgs) -> Result<(), CliError> {
    for prefix in args.prefixes.iter().map(bytes) {
        check_prefix(prefix)?;
        confirm_prefix(prefix, args.yes, "passes all keys to the program")?;
    }
    let mut variables = args.read(&session.client).await??;
    if !args.restart {
        let words = args.words(&variables)?;
        let mut command = Command::new(&words[0]);
        let error = command.arg0(&args.command[0]).args(&words[1..]).envs(variables).exec();
        return Err(cannot_run(&args.command[0], &error));
    }
    // A lagging member could return older variables.
    let client = session.linearizable().client;
    let mut supervisor = Supervisor::new(args.grace);
    loop {
        let mut running = supervisor.start(&args.words(&variables)?, |command| {
            command.arg0(&args.command[0]).envs(&variables);
        })?;
        variables = tokio::select! {
            biased;
            end = supervisor.end(&mut running) => return supervisor.finish(running, end).await,
            changed = next_variables(&client, args, &variables) => changed,
        };
        warn("the variables have changed, restarting the program");
        supervisor.stop(&mut running).await?;
    }
}

impl RunArgs {
    async fn read(&self, client: &Client) -> Result<Result<Variables, CliError>, ClientError> {
        let read = || variables::read(client, &self.prefixes, self.uppercase, &self.command);
        match read().await {
            // A compaction has fallen between two prefixes.
            Err(error) if error.code() == Some("compacted") => read().await,
            result => result,
        }
    }

    /// Returns the command. The standard library would search a new PATH, so that a key could select another program.
    fn words(&self, variables: &Variables) -> Result<Vec<OsString>, CliError> {
        let mut words = self.command.clone();
        if variables.contains_key("PATH") && !bytes(&words[0]).contains(&b'/') {
            let path = std::env::var_os("PATH").unwrap_or_else(|| "/bin:/usr/bin".into());
            // An empty entry is the working directory.
            let mut files = std::env::split_paths(&path).map(|directory| std::path::Path::new(".").join(directory).join(&words[0]));
            let file = files.find(|file| file.is_file() && access(file, Access::EXEC_OK).is_ok());
            words[0] = file.ok_or_else(|| cannot_run(&words[0], &ErrorKind::NotFound.into()))?.into();
        }
        Ok(words)
    }
}

/// Waits for a valid state that differs from `current`.
async fn next_variables(client: &Client, args: &RunArgs, current: &Variables) -> Variables {
    let mut notice = Notice::default();
    loop {
        // The watches start before the read, so that no change falls between them.
        let attempt = async {
            let watches = try_join_all(args.prefixes.iter().map(|typed| watch(client, typed))).await?;
            Ok((watches, args.read(client).await?))
        };
        match attempt.await {
            Ok((_, Ok(variables))) if variables != *current => return variables,
            Ok((watches, state)) => {
                match state.map_err(|error| error.to_string()) {
                    Ok(_) => notice.resolve("the variables of the program are current"),
                    Err(why) => notice.report(&why, &format!("the program keeps its variables: {why}")),
                }
                select_all(watches.into_iter().map(|watch| Box::pin(change(watch)))).await;
                sleep(SETTLE).await;
            }
            Err(error) => notice.retry("the program keeps its variables", error).await,
        }
    }
}

async fn watch(client: &Client, typed: &OsString) -> Result<Watch, ClientError> {
    let mut options = WatchOptions::range(prefix(Some(typed)));
    options.outage = Duration::ZERO;
    client.watch(options).await
}

/// Waits for a change, or for an interruption that can hide one.
async fn change(mut watch: Watch) {
    while let Ok(Message::Open { .. } | Message::Progress { .. }) = watch.next().await {}
}

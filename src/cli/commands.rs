//! The list of the client commands.

use clap::Subcommand;
use futures_util::future::LocalBoxFuture;

use super::admin::{auth, du, member, ops, password, quota, top};
use super::backup::snapshot::{self, SnapshotCommand};
use super::backup::{continuous, online};
use super::client::{ClientArgs, Session, advice, runtime};
use super::deliver::{mirror, register, run};
use super::io::process;
use super::keys::{history, kv, lease, list, lock, log, revert, txn, watch};
use super::{CliError, bench, export, import, shell, sync};

/// A client command.
#[derive(Debug, Subcommand)]
pub(crate) enum ClientCommand {
    /// Set a key.
    Put(kv::PutArgs),
    /// Print the value of a key.
    Get(kv::GetArgs),
    /// Delete a key, or all keys with a prefix.
    Del(kv::DelArgs),
    /// List keys.
    Ls(list::LsArgs),
    /// Print changes as they happen, or run a command for each change.
    Watch(watch::WatchArgs),
    /// Show the history of a key or prefix, newest first.
    Log(log::LogArgs),
    /// Compare the values of a key or prefix at two revisions or times.
    Diff(history::DiffArgs),
    /// Make a prefix equal to a directory or a file of settings, in one revision.
    Sync(sync::SyncArgs),
    /// Undo one revision, and keep all later changes.
    Revert(revert::RevertArgs),
    /// Restore a key, or all keys with a prefix, from the history.
    Restore(history::RestoreArgs),
    /// Keep a directory equal to a prefix, and run a command after each change.
    Mirror(mirror::MirrorArgs),
    /// Run an atomic transaction.
    Txn(txn::TxnArgs),
    /// Manage leases. Attached keys expire unless their lease is renewed.
    #[command(
        subcommand,
        after_help = "Examples:\n  metcd lease grant 30s\n  metcd lease list\n  metcd lease revoke 7"
    )]
    Lease(lease::LeaseCommand),
    /// Acquire a lock and run a command while holding it.
    Lock(lock::LockArgs),
    /// Campaign in an election and run a command as the leader.
    Elect(lock::ElectArgs),
    /// Start a program with one environment variable per key.
    Run(run::RunArgs),
    /// Keep a key while a program runs and its check passes.
    Register(register::RegisterArgs),
    /// List, add, remove and replace members.
    #[command(
        subcommand,
        after_help = "Examples:\n  metcd member list\n  metcd member add http://127.0.0.1:6380\n  metcd member remove 3"
    )]
    Member(member::MemberCommand),
    /// Show the leader or transfer leadership.
    #[command(subcommand, after_help = "Examples:\n  metcd leader show\n  metcd leader transfer 2")]
    Leader(member::LeaderCommand),
    /// Log in with a password and print a token for METCD_TOKEN.
    #[command(after_help = "Example:\n  export METCD_TOKEN=$(metcd login alice)")]
    Login {
        /// User name.
        user: String,
    },
    /// Revoke the token in METCD_TOKEN.
    #[command(after_help = "Example:\n  metcd logout; unset METCD_TOKEN")]
    Logout,
    /// Enable or disable authentication, and check permissions.
    #[command(subcommand, after_help = "Examples:\n  metcd auth enable\n  metcd auth status")]
    Auth(auth::AuthCommand),
    /// Manage users and their roles.
    #[command(subcommand, after_help = "Examples:\n  metcd user add alice --role app\n  metcd user list")]
    User(auth::UserCommand),
    /// Manage roles and their permissions.
    #[command(
        subcommand,
        after_help = "Examples:\n  metcd role add app\n  metcd role grant app readwrite --prefix app/\n  metcd role list"
    )]
    Role(auth::RoleCommand),
    /// Manage authentication tokens.
    #[command(
        subcommand,
        after_help = "Examples:\n  metcd token new alice --label laptop\n  metcd token list\n  metcd token remove 7"
    )]
    Token(auth::TokenCommand),
    /// Show the status of all members.
    #[command(
        after_help = "Examples:\n  metcd status\n  metcd status --output json\n\nAfter the table, stderr has the number of failures that \
                            the cluster tolerates, and the releases if they differ. If all voters are healthy, only a terminal gets \
                            that number. In JSON, `quorum.state` is available, no_leader, lost or unknown, and \
                            `quorum.tolerated_failures` has that number."
    )]
    Status,
    /// Check that a linearizable read succeeds.
    Health(ops::HealthArgs),
    /// Delete the history before a revision.
    Compact(ops::CompactArgs),
    /// Print the hash of the store, to compare members. Needs the role backup or root.
    Hash(ops::HashArgs),
    /// Show keys, live bytes and history bytes per prefix.
    Du(du::DuArgs),
    /// Show the busiest prefixes, keys, users and addresses.
    Top(top::TopArgs),
    /// Manage size limits of prefixes.
    #[command(
        subcommand,
        after_help = "Examples:\n  metcd quota set /registry/ 1GiB --per-child\n  metcd quota list"
    )]
    Quota(quota::QuotaCommand),
    /// Export keys as JSON lines or as files.
    Export(export::ExportArgs),
    /// Import keys from a file or from a running etcd.
    Import(import::ImportArgs),
    /// List, verify and restore the continuous backup.
    #[command(
        subcommand,
        after_help = "Examples:\n  metcd backup list s3://backups/metcd\n  metcd backup verify s3://backups/metcd\n  \
                      metcd backup restore s3://backups/metcd --at 2027-01-31T14:05:00Z --data-dir new\n\n\
                      The server writes this backup if backup.url is set. For a single file, use `metcd snapshot save`."
    )]
    Backup(Box<continuous::BackupCommand>),
    /// Save, verify and restore snapshot files.
    #[command(
        subcommand,
        after_help = "Examples:\n  metcd snapshot save backup.metcd\n  metcd snapshot status backup.metcd\n  metcd snapshot restore backup.metcd --data-dir new"
    )]
    Snapshot(snapshot::SnapshotCommand),
    /// Start an interactive shell, or run commands from standard input.
    #[command(after_help = "Examples:\n  metcd shell\n  printf 'set a hello-world\\nget a\\n' | metcd shell\n\n\
                      JSON needs no quotes, \"\\xff\" is a byte, and # starts a comment. With piped input, the exit code is that of the first \
                      failed line. The history is in $XDG_STATE_HOME/metcd/history, and omits lines that start with a space.")]
    Shell,
    /// Run a benchmark.
    #[command(subcommand)]
    Bench(Box<bench::BenchCommand>),
}

impl ClientCommand {
    /// Returns the flags of a restore, whose `--into` selects the cluster.
    fn online(&self) -> Option<&online::args::OnlineArgs> {
        #[expect(clippy::wildcard_enum_match_arm, reason = "only a restore has these flags")]
        match self {
            Self::Restore(restore) => Some(&restore.online),
            Self::Snapshot(SnapshotCommand::Restore(restore)) => Some(&restore.online),
            Self::Backup(command) => match &**command {
                continuous::BackupCommand::Restore(restore) => Some(&restore.online),
                continuous::BackupCommand::List(_) | continuous::BackupCommand::Verify(_) => None,
            },
            _ => None,
        }
    }

    /// Returns whether the command sends a password, which needs the same protection as a token.
    fn sends_password(&self) -> bool {
        let is_of_user = |command: &ClientCommand| matches!(command, ClientCommand::User(command) if command.sends_password());
        matches!(self, ClientCommand::Login { .. }) || is_of_user(self)
    }
}

/// Runs a client command.
///
/// # Errors
/// The command failed. The error determines the exit code.
pub(crate) fn run(args: &ClientArgs, command: &ClientCommand) -> Result<(), CliError> {
    let mut args = args.located()?;
    args.sends_password = command.sends_password();
    let args = &args;
    advice::use_flags(
        command
            .online()
            .map_or_else(|| args.again(), |online| online.redirected(args).again()),
    );
    if let ClientCommand::Bench(command) = command {
        return bench::run(args, command);
    }
    if let ClientCommand::Snapshot(SnapshotCommand::Status { file }) = command {
        return snapshot::status(file, args.format());
    }
    if let ClientCommand::Du(du) = command
        && let Some(file) = &du.snapshot
    {
        return du::run_offline(du, file, args.format());
    }
    if let ClientCommand::Snapshot(SnapshotCommand::Restore(restore)) = command {
        return match restore.online.has_keys() {
            true => online::snapshot::run(args, &restore.file, &restore.online),
            false => snapshot::restore(restore, args.format()),
        };
    }
    if let ClientCommand::Restore(restore) = command
        && (restore.online.key.is_none() || restore.online.delete_new)
    {
        return online::history::run(args, &restore.online);
    }
    if let ClientCommand::Backup(command) = command {
        return continuous::run(args, command);
    }
    if let ClientCommand::Shell = command {
        return shell::run(args);
    }
    let runtime = runtime()?;
    let session = command
        .online()
        .map_or_else(|| args.session(), |online| online.redirected(args).session())?;
    let result = runtime.block_on(dispatch(&session, command));
    // After an interrupt, exit without waiting for blocking I/O.
    runtime.shutdown_background();
    result.map_err(|error| args.explain_missing_token(error))
}

/// The boxes keep the optimizer from merging all commands into one function, which would compile slowly.
fn dispatch<'a>(session: &'a Session, command: &'a ClientCommand) -> LocalBoxFuture<'a, Result<(), CliError>> {
    match command {
        ClientCommand::Put(args) => Box::pin(kv::put(session, args)),
        ClientCommand::Get(args) => Box::pin(kv::get(session, args)),
        ClientCommand::Del(args) => Box::pin(kv::del(session, args)),
        ClientCommand::Ls(args) => Box::pin(list::ls(session, args)),
        ClientCommand::Watch(args) => Box::pin(watch::run(session, args, process::interrupted())),
        ClientCommand::Log(args) => Box::pin(log::run(session, args)),
        ClientCommand::Diff(args) => Box::pin(history::diff(session, args)),
        ClientCommand::Restore(args) => Box::pin(history::restore(session, args)),
        ClientCommand::Sync(args) => Box::pin(sync::run(session, args)),
        ClientCommand::Revert(args) => Box::pin(revert::run(session, args)),
        ClientCommand::Mirror(args) => Box::pin(mirror::run(session, args)),
        ClientCommand::Txn(args) => Box::pin(txn::run(session, args)),
        ClientCommand::Lease(command) => Box::pin(lease::run(session, command)),
        ClientCommand::Lock(args) => Box::pin(lock::lock(session, args)),
        ClientCommand::Elect(args) => Box::pin(lock::elect(session, args)),
        ClientCommand::Run(args) => Box::pin(run::run(session, args)),
        ClientCommand::Register(args) => Box::pin(register::run(session, args)),
        ClientCommand::Member(command) => Box::pin(member::run(session, command)),
        ClientCommand::Leader(command) => Box::pin(member::leader(session, command)),
        ClientCommand::Login { user } => Box::pin(password::login(session, user)),
        ClientCommand::Logout => Box::pin(password::logout(session)),
        ClientCommand::Auth(command) => Box::pin(auth::auth(session, command)),
        ClientCommand::User(command) => Box::pin(auth::user(session, command)),
        ClientCommand::Role(command) => Box::pin(auth::role(session, command)),
        ClientCommand::Token(command) => Box::pin(auth::token(session, command)),
        ClientCommand::Status => Box::pin(ops::status(session)),
        ClientCommand::Health(args) => Box::pin(ops::health(session, args)),
        ClientCommand::Compact(args) => Box::pin(ops::compact(session, args)),
        ClientCommand::Hash(args) => Box::pin(ops::hash(session, args)),
        ClientCommand::Du(args) => Box::pin(du::run(session, args)),
        ClientCommand::Top(args) => Box::pin(top::run(session, args)),
        ClientCommand::Quota(command) => Box::pin(quota::run(session, command)),
        ClientCommand::Export(args) => Box::pin(export::export(session, args)),
        ClientCommand::Import(args) => Box::pin(import::run(session, args)),
        ClientCommand::Snapshot(SnapshotCommand::Save(args)) => Box::pin(snapshot::save(session, args)),
        // Handled in `run`.
        ClientCommand::Backup(_) | ClientCommand::Bench(_) | ClientCommand::Shell | ClientCommand::Snapshot(_) => {
            Box::pin(async { Ok(()) })
        }
    }
}

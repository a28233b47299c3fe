//! `metcd backup list`, `verify` and `restore`: commands that read the continuous backup.

mod list;
mod restore;
mod verify;

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use metcd_server::backup::{self, BackupError, ClusterBackup, Destination, Found};
use metcd_setup::config::{BackupConfig, BackupUrl};
use tempfile::TempDir;

use super::interrupt::Interrupt;
use crate::cli::CliError;
use crate::cli::client::{ClientArgs, runtime};
use crate::cli::io::output::warn;

/// `metcd backup …`
#[derive(Debug, Subcommand)]
pub(crate) enum BackupCommand {
    /// Show the periods that can be restored, their full backups, and the gaps.
    List(list::ListArgs),
    /// Restore the newest backup into a temporary directory, and compare its hash with the cluster.
    Verify(verify::VerifyArgs),
    /// Restore any moment into a new cluster, a snapshot file, or the keys of a running cluster.
    Restore(Box<restore::RestoreArgs>),
}

/// The location and the key of a backup.
#[derive(Debug, Args)]
struct SourceArgs {
    /// s3://bucket/prefix, gs://bucket/prefix, az://container/prefix or a directory. If it has several clusters or histories,
    /// `metcd backup list` prints the URL of each [default: backup.url].
    url: Option<String>,
    /// File with the encryption key [default: backup.key_file].
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
}

impl SourceArgs {
    /// Returns the keys that a misspelled variable must not leave at another value.
    fn used_keys(&self) -> &'static [&'static str] {
        if self.url.is_some() { &[] } else { &["backup.url"] }
    }

    /// The argument takes precedence over the configuration.
    fn url(&self, config: &BackupConfig) -> Result<BackupUrl, CliError> {
        let given: Option<BackupUrl> = self.url.as_deref().map(str::parse).transpose().map_err(CliError::Usage)?;
        let url = given.or_else(|| config.url.as_ref().map(backup::url_of_setting));
        url.ok_or_else(|| CliError::usage("specify the URL of the backup, or a --config file with backup.url"))
    }

    /// Returns the histories at the URL, and names them if there are several.
    fn find(&self, config: &BackupConfig) -> Result<Found, CliError> {
        let url = self.url(config)?;
        let open = |url: &BackupUrl| {
            let destination = Destination::new(url, self.key_file.as_deref().or(config.key_file.as_deref()), 0)?;
            Ok(destination.waiting_for_outages(|text| warn(&format!("warning: {text}"))))
        };
        let found = backup::find(&url, open)?;
        match &found {
            Found::One(destination) if backup::exact_url(destination) != url.to_string() && *destination.url() != url => {
                warn(&format!(
                    "note: using {}, the only history at {url}",
                    backup::exact_url(destination)
                ));
            }
            Found::One(_) => {}
            Found::Several(backups) => {
                let count = backups.len();
                warn(&format!(
                    "note: {url} has the backups of {count} clusters or histories, the newest last:"
                ));
                backups.iter().for_each(|backup| warn(&format!("  {backup}")));
            }
        }
        Ok(found)
    }

    /// Opens one history. Only the cluster at the endpoints of `running` selects among several, because the newest can be a rehearsal.
    fn open(&self, config: &BackupConfig, running: Option<&ClientArgs>) -> Result<Destination, CliError> {
        choose(self.find(config)?, running)
    }

    /// Like [`open`](Self::open), but the only history below the URL must belong to the running cluster. It can be a rehearsal that
    /// has outlived the production backup.
    fn open_to_verify(&self, config: &BackupConfig, running: Option<&ClientArgs>) -> Result<Destination, CliError> {
        let url = self.url(config)?;
        let only = match self.find(config)? {
            Found::One(destination) if backup::is_below(&destination, &url) => ClusterBackup::new(*destination),
            found @ (Found::One(_) | Found::Several(_)) => return choose(found, running),
        };
        let problem = match running.map(running_cluster).transpose()? {
            Some(id) if hexadecimal(only.cluster_id).as_ref() == Some(&id) => {
                return choose(Found::One(Box::new(only.destination)), running);
            }
            Some(id) => format!("does not belong to the cluster {id} at the endpoints"),
            None => "can be a rehearsal".to_owned(),
        };
        Err(CliError::Failed(format!(
            "{url} has no backup at its top level, and the only history below it {problem}: to verify that history, repeat the command \
             with --offline and the URL {}",
            backup::exact_url(&only.destination)
        )))
    }

    /// Returns the settings of a configuration file and of the environment.
    fn settings(&self, file: Option<&Path>) -> Result<BackupConfig, CliError> {
        Ok(crate::cli::config::load(file, self.used_keys())?.backup)
    }
}

fn choose(found: Found, running: Option<&ClientArgs>) -> Result<Destination, CliError> {
    let destination = match (found, running) {
        (Found::One(destination), _) => *destination,
        (Found::Several(backups), Some(client)) => of_running_cluster(client, backups)?,
        (Found::Several(_), None) => return Err(ambiguous()),
    };
    backup::check_key(&destination)?;
    Ok(destination)
}

/// Returns the ID of the cluster at the endpoints.
fn running_cluster(client: &ClientArgs) -> Result<String, CliError> {
    let status = runtime()?.block_on(client.session()?.client.member_status())?;
    Ok(status.cluster_id)
}

fn ambiguous() -> CliError {
    CliError::failed("the URL does not identify one history: repeat the command with one of the URLs above")
}

/// Selects the only history of the cluster at the endpoints. Several histories of one cluster repeat revisions, times and hashes.
fn of_running_cluster(client: &ClientArgs, mut backups: Vec<ClusterBackup>) -> Result<Destination, CliError> {
    let running = running_cluster(client)?;
    backups.retain(|backup| hexadecimal(backup.cluster_id).is_some_and(|id| id == running));
    let Some(chosen) = backups.pop() else {
        return Err(CliError::Failed(format!(
            "none of these backups belongs to the cluster {running} at the endpoints: check the endpoints, or repeat the command with one \
             of the URLs above"
        )));
    };
    if !backups.is_empty() {
        return Err(ambiguous());
    }
    warn(&format!("note: using {chosen}"));
    Ok(chosen.destination)
}

fn hexadecimal(cluster_id: Option<u64>) -> Option<String> {
    cluster_id.map(|id| format!("{id:016x}"))
}

pub(crate) fn run(client: &ClientArgs, command: &BackupCommand) -> Result<(), CliError> {
    match command {
        BackupCommand::List(args) => list::run(client, args),
        BackupCommand::Verify(args) => Interrupt::guard(|interrupt| verify::run(client, args, interrupt)),
        BackupCommand::Restore(args) => Interrupt::guard(|interrupt| restore::run(client, args, interrupt)),
    }
}

/// Creates a private directory in `$TMPDIR` that is deleted on drop.
fn temporary_directory() -> Result<TempDir, CliError> {
    let permissions = std::os::unix::fs::PermissionsExt::from_mode(0o700);
    tempfile::Builder::new()
        .prefix("metcd-backup-")
        .permissions(permissions)
        .tempdir()
        .map_err(|error| {
            CliError::Failed(format!(
                "cannot create a temporary directory: {error}: set TMPDIR to a directory with space for the store"
            ))
        })
}

/// Adds the location and the remedy to an error of the temporary files in `directory`.
fn in_temporary_files(directory: &Path, error: BackupError) -> CliError {
    let BackupError::Local(cause) = &error else { return error.into() };
    let remedy = match directory.parent() == Some(&std::env::temp_dir()) {
        true => "set TMPDIR to a directory with more space",
        false => "free disk space",
    };
    let directory = directory.parent().unwrap_or(directory).display();
    CliError::Failed(format!(
        "cannot rebuild the store in {directory}: {cause}. It needs about four times the size of the store: if that disk is full, {remedy}"
    ))
}

impl From<BackupError> for CliError {
    fn from(error: BackupError) -> CliError {
        CliError::Failed(error.to_string())
    }
}

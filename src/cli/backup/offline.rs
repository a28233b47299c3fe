//! `metcd snapshot status|restore` and `metcd recover`: offline commands that work on files.

use std::path::{Path, PathBuf};

use clap::Args;
use metcd_server::recovery::{self, RecoveryError, Restored};
use metcd_setup::config::{self, Flag, FlagValue, Sources};
use metcd_setup::datadir::DataDir;
use metcd_storage::snapshot::etcd::{EtcdFileError, is_etcd_file};
use metcd_storage::snapshot::{SnapshotError, verify_file};

use super::online::args::{OnlineArgs, excludes_directory, requires_keys};
use crate::cli::error::Message;
use crate::cli::io::foreign::{self, Foreign};
use crate::cli::io::output::warn;
use crate::cli::serve::ConfigArgs;
use crate::cli::{CliError, print};

pub(crate) use super::spool::SnapshotInput;

/// `metcd snapshot restore`
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  metcd snapshot restore backup.snap --data-dir metcd-data\n  \
                        metcd snapshot restore /var/lib/etcd --data-dir metcd-data\n  \
                        # Old values of a prefix or of one key, written to the running cluster\n  \
                        metcd snapshot restore backup.snap --prefix app/ --into 10.0.0.1:3379\n  \
                        metcd snapshot restore backup.snap app/db --into 10.0.0.1:3379\n  \
                        # Member 1 of three; repeat for each member\n  \
                        metcd snapshot restore backup.snap --config config/node1.toml\n  \
                        metcd snapshot restore backup.snap --id 1 --data-dir d1 --listen-peer 127.0.0.1:3380 \\\n      \
                        --member 1=http://127.0.0.1:3380 --member 2=http://127.0.0.1:4380 \\\n      \
                        --member 3=http://127.0.0.1:5380\n\n\
                        Without a key or --prefix, run the command for each member with the same file and member list, then start the members. The result is a new \
    cluster: the revision jumps beyond all earlier revisions, and watches and paginated reads of the old cluster fail with 410. A file of \
    etcd keeps its revisions and its history.")]
#[command(
    mut_arg("dry_run", requires_keys),
    mut_arg("prefix", excludes_directory),
    mut_arg("key", excludes_directory)
)]
#[command(mut_arg("revision", requires_keys), mut_arg("at", requires_keys))]
#[allow(clippy::duplicated_attributes, reason = "each `mut_arg` changes another argument")]
pub(crate) struct RestoreArgs {
    /// A snapshot of metcd or etcd, the data directory of a stopped etcd, or - for standard input.
    pub(in crate::cli) file: PathBuf,
    #[command(flatten)]
    pub(in crate::cli) online: OnlineArgs,
    /// Omit all tokens, which may have been revoked since the backup. Create a new one with `metcd --local token new root`.
    #[arg(long)]
    drop_tokens: bool,
    #[command(flatten)]
    config: ConfigArgs,
}

/// `metcd recover`
#[derive(Debug, Args)]
#[command(
    after_help = "Example:\n  metcd recover --data-dir metcd-data --force-new-cluster\n\nUse this command only after permanent quorum loss. Keep \
 all other members stopped, then add them with --join and empty data directories. Writes that did not reach this member are lost."
)]
pub(crate) struct RecoverArgs {
    /// Data directory of the surviving member, which must be stopped.
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// Make this member the only member of a new cluster (required).
    #[arg(long)]
    force_new_cluster: bool,
    /// Peer URL of the member in the new cluster. Default: its previous peer URL.
    #[arg(long, value_name = "URL")]
    peer_url: Option<String>,
}

/// The result of [`restore`].
pub(super) struct NewDirectory {
    pub(super) dir: PathBuf,
    pub(super) restored: Restored,
    pub(super) description: String,
}

/// Creates a data directory from a snapshot.
pub(super) fn restore(args: &RestoreArgs) -> Result<NewDirectory, CliError> {
    let input = SnapshotInput::open(&args.file)?;
    let is_from_etcd = is_etcd_file(&input.path);
    if !is_from_etcd {
        // An invalid snapshot is reported before any configuration error.
        verify_file(&input.path).map_err(|error| unusable(&input, &error))?;
    }
    let config = args.config.load_for_restore()?;
    let restored = match is_from_etcd {
        true => recovery::restore_from_etcd(&input.path, &config),
        false => recovery::restore(&input.path, &config, args.drop_tokens),
    };
    let restored = restored.map_err(|error| {
        if let RecoveryError::EtcdFile { source, .. } = &error {
            return unusable_etcd_file(&input, source);
        }
        CliError::failed(error)
    })?;
    report_effects(&restored, &config, !args.drop_tokens && !is_from_etcd);
    let mut description = described(&restored);
    // A file of etcd keeps its revision.
    if is_from_etcd && !restored.is_single {
        description += &format!(", at revision {}", restored.revision);
    }
    Ok(NewDirectory {
        dir: config.node.data_dir,
        restored,
        description,
    })
}

/// Prints the warnings and notes of a restore. `has_old_tokens` is set if the tokens of the backup were restored.
pub(crate) fn report_effects(restored: &Restored, config: &config::Config, has_old_tokens: bool) {
    restored.warnings.iter().for_each(|warning| warn(&format!("warning: {warning}")));
    if restored.is_auth_enabled && has_old_tokens {
        warn(
            "warning: the backup contains credentials: passwords and tokens that were revoked after the backup are valid again. \
             Use --drop-tokens to omit all tokens",
        );
    }
    if !restored.is_auth_enabled && config.auth.root_token_file.is_some() {
        warn(
            "note: authentication is disabled in this backup. The cluster enables it before serving, with the user root and the token in auth.root_token_file",
        );
    }
    if config.cluster.members.len() == 1 && restored.id != 1 {
        warn("note: the restored cluster has one member. For several members, restore each of them with the complete --member list");
    }
}

/// Describes an unusable snapshot file and the remedy.
pub(crate) fn unusable(input: &SnapshotInput, error: &SnapshotError) -> CliError {
    if let SnapshotError::Corrupt(_) = error
        && let Some(Foreign { what, way }) = foreign::recognise_file(&input.path)
    {
        return (Message::from(format!("{} is {what}, not a metcd snapshot: ", input.name)) + Message::of_commands(way.iter().copied()))
            .into();
    }
    let advice = match error {
        SnapshotError::Corrupt(_) => "use another backup (create one with metcd snapshot save)",
        SnapshotError::TooNew { .. } => "use the build that wrote it, or a newer one",
        SnapshotError::Io { .. } => "specify a file that metcd snapshot save wrote",
        SnapshotError::State(_) | SnapshotError::Store(_) => return CliError::failed(error),
    };
    CliError::Failed(format!("{}: {error}: {advice}", input.name))
}

/// Describes an unusable file of etcd and the remedy.
pub(crate) fn unusable_etcd_file(input: &SnapshotInput, error: &EtcdFileError) -> CliError {
    CliError::Failed(format!("{}: {error}", input.name))
}

/// Turns the surviving member into a new single-member cluster.
pub(crate) fn recover(args: &RecoverArgs) -> Result<(), CliError> {
    let data_dir = config::find_home(&args.data_dir).map_err(CliError::Usage)?;
    if !args.force_new_cluster {
        return Err(CliError::usage(
            "recovery abandons the old cluster and all writes that did not reach this member. If the quorum is permanently lost, \
             repeat the command with --force-new-cluster; otherwise restart the other members",
        ));
    }
    let config = config_of(&config::own_directory(&data_dir, false))?;
    let peer_url = args.peer_url.as_deref().map(config::parse_peer_url).transpose();
    let peer_url = peer_url.map_err(|why| CliError::Usage(format!("--peer-url: {why}")))?;
    let restored = recovery::force_new_cluster(&config, peer_url.as_deref()).map_err(CliError::failed)?;
    restored.warnings.iter().for_each(|warning| warn(&format!("warning: {warning}")));
    let kept = restored.kept.clone().unwrap_or_default();
    print(&format!(
        "{} is the only member, {}, of {}; the previous data is kept in {}; add members with --join\n",
        data_dir.display(),
        restored.id,
        described(&restored),
        kept.display(),
    ))?;
    warn(
        "warning: writes that did not reach this member are lost. The other members of the old cluster must stay stopped. To \
         reuse them, move their data directories away and start them with --join; their old IDs are allowed",
    );
    Ok(())
}

/// Describes the new cluster.
pub(crate) fn described(restored: &Restored) -> String {
    let (id, revision) = (restored.cluster_id, restored.revision);
    match restored.is_single {
        true => format!("the new cluster {id:016x}, at revision {revision}"),
        // The members choose the ID and the revision at their start.
        false => format!("the new cluster with the fingerprint {id:016x}"),
    }
}

/// Derives the member ID and the storage engines from the data directory.
pub(crate) fn config_of(data_dir: &Path) -> Result<config::Config, CliError> {
    let identity = DataDir::open_offline(data_dir).map_err(CliError::failed)?.identity().clone();
    let id = identity
        .node_id
        .ok_or_else(|| CliError::Failed(format!("{} does not belong to a member yet", data_dir.display())))?;
    let flag = |path: &str, text: String| Flag {
        path: path.to_owned(),
        value: FlagValue::Text(text),
        origin: format!("{} of the data directory", path),
    };
    let mut flags = vec![
        flag("node.data_dir", data_dir.display().to_string()),
        flag("store.backend", identity.store_backend),
        flag("wal.engine", identity.wal_engine),
    ];
    if !identity.cluster_name.is_empty() {
        flags.push(flag("cluster.name", identity.cluster_name));
    }
    let sources = Sources {
        flags,
        ..Sources::default()
    };
    let mut config = config::load(&sources).map_err(CliError::failed)?.config;
    // The IDs from etcd are above the limit of the key.
    config.node.id = Some(id);
    config.cluster.members.iter_mut().for_each(|member| member.id = id);
    Ok(config)
}

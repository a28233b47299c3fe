//! `metcd etcd revert`: returns a data directory to etcd.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::Parser;
use metcd_server::recovery::{self, RevertOptions};
use metcd_setup::config::own_directory;
use metcd_setup::datadir::{DataDir, etcd, relocate};

use crate::cli::backup::offline::config_of;
use crate::cli::io::output::warn;
use crate::cli::{CliError, print};

/// Convert the data directory of a stopped member for etcd 3.4 to 3.7.
#[derive(Debug, Parser)]
#[command(
    name = "metcd etcd revert",
    no_binary_name = true,
    after_help = "Example:\n  metcd etcd revert --data-dir /var/lib/etcd\n\nStop all members, run the command for each of them, and start etcd \
                  with the unchanged flags. etcd serves when all voting members have started, and lists placeholder members until \
                  then. The members can have stopped at different revisions. The command warns if uncommitted writes can fail etcd's \
                  initial corruption check, or if the database fills 90 % of etcd's quota.\n\n\
                  A later start of metcd continues with its own files if etcd has not written. Otherwise it moves them to \
                  member/snap/db/before-recovery-1, and converts the directory again."
)]
struct Revert {
    /// Data directory of the member.
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// The --wal-dir of etcd, if it has one.
    #[arg(long, value_name = "DIR")]
    wal_dir: Option<PathBuf>,
    /// Omit a member that does not return, by its name or hexadecimal ID. Repeat for each such member, and use the same list on all others.
    #[arg(long, value_name = "MEMBER")]
    without: Vec<String>,
    /// Scheme of the peer URLs. Default: as at the last start with etcd's command line.
    #[arg(long, value_name = "SCHEME", value_parser = ["http", "https"])]
    peer_scheme: Option<String>,
}

/// Runs the command with the arguments after `revert`.
pub(super) fn run(args: &[OsString]) -> Result<(), CliError> {
    let args = match Revert::try_parse_from(args) {
        Ok(args) => args,
        Err(help) if !help.use_stderr() => return print(&help.to_string()),
        Err(error) => {
            let text = error.to_string();
            let cause = text.trim_start_matches("error: ").split("\n\n").next().unwrap_or_default();
            let cause = cause.split_whitespace().collect::<Vec<_>>().join(" ");
            return Err(CliError::Usage(format!("{cause}: see `metcd etcd revert --help`")));
        }
    };
    let path = metcd_setup::config::find_home(&args.data_dir).map_err(CliError::Usage)?;
    let options = RevertOptions {
        wal_dir: args.wal_dir,
        has_peer_tls: args.peer_scheme.map(|scheme| scheme == "https"),
        without: args.without,
    };
    let warnings = relocate::prepare(&path).map_err(CliError::failed)?;
    warnings.iter().for_each(|warning| warn(&format!("warning: {warning}")));
    let own = own_directory(&path, true);
    let reverted = if DataDir::is_bound(&own) {
        let reverted = recovery::revert(&config_of(&own)?, &options);
        if reverted.is_err() {
            // A repeated revert that fails leaves a marker, which must not stay in the place of the database.
            let _ = relocate::prepare(&path);
        }
        reverted.map_err(CliError::failed)?
    } else if etcd::is_owned_by_etcd(&own) {
        None
    } else {
        return Err(CliError::Failed(format!(
            "{} contains no member of metcd or etcd: specify the --data-dir of a member",
            path.display()
        )));
    };
    let Some(cluster) = reverted else {
        return print(&format!(
            "{} has its original files of etcd, because metcd has stored no write there. If a majority of the voters has its \
             original files, start etcd only on those members, and add the other members again with empty directories. Otherwise omit \
             this member with --without on the members that print a cluster ID\n",
            path.display()
        ));
    };
    cluster.warnings.iter().for_each(|warning| warn(&format!("warning: {warning}")));
    print(&format!(
        "{} is a directory of etcd at revision {}, with the cluster ID {:x}. etcd serves when these members have started with that ID: {}\n",
        path.display(),
        cluster.revision,
        cluster.cluster_id,
        cluster.voters.join(", ")
    ))
}

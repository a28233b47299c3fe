//! The flags that `metcd restore`, `metcd snapshot restore` and `metcd backup restore` share.

use std::ffi::OsString;

use clap::{Arg, Args};
use metcd_server::backup::{Target, format_time};

use crate::cli::CliError;
use crate::cli::changes::moment::Moment;
use crate::cli::client::ClientArgs;
use crate::cli::client::args::{bytes, check_prefix, key};
use crate::cli::io::output::warn;

#[derive(Debug, Args)]
pub(in crate::cli) struct OnlineArgs {
    /// Restore the state at this revision.
    #[arg(long, value_name = "N")]
    revision: Option<u64>,
    /// Restore the state at this time, such as 2027-01-31T14:05:00Z, or this long ago, such as 10m.
    #[arg(long, value_name = "TIME", value_parser = Moment::parse, conflicts_with = "revision")]
    at: Option<Moment>,
    /// Write the keys to the running cluster with these client URLs. On a member, --local can select the cluster instead.
    #[arg(long, value_name = "URL", requires = "keys")]
    pub(super) into: Option<String>,
    /// A single key to restore in a running cluster, instead of --prefix.
    #[arg(group = "keys")]
    pub(in crate::cli) key: Option<OsString>,
    /// The keys to restore in a running cluster, such as app/. Must not end in a letter or a digit. '' selects every key.
    #[arg(long, value_name = "PREFIX", group = "keys")]
    prefix: Option<OsString>,
    /// Accept a prefix such as app, which also selects app2/ and app_password.
    #[arg(long, requires = "prefix", conflicts_with = "key")]
    include_neighbors: bool,
    /// Also delete the selected keys that did not exist at the restored moment.
    #[arg(long)]
    pub(in crate::cli) delete_new: bool,
    /// In a running cluster, also overwrite and delete keys that are attached to a live lease, such as held locks.
    #[arg(long)]
    pub(in crate::cli) include_leased: bool,
    /// Print the keys that would be created, overwritten, deleted or skipped, and write nothing.
    #[arg(long)]
    pub(in crate::cli) dry_run: bool,
    /// Confirm that all keys are replaced, or keys are replaced from another cluster. Without a terminal, --prefix '' needs this flag.
    #[arg(long, short)]
    pub(super) yes: bool,
}

impl OnlineArgs {
    /// Returns the options for the cluster that receives the keys.
    pub(in crate::cli) fn redirected(&self, client: &ClientArgs) -> ClientArgs {
        match &self.into {
            Some(endpoints) => client.with_endpoints(endpoints),
            None => client.clone(),
        }
    }

    /// Returns whether the flags select an online restore.
    pub(in crate::cli) fn has_keys(&self) -> bool {
        self.key.is_some() || self.prefix.is_some()
    }

    /// Returns the prefix, or the single key.
    pub(in crate::cli) fn selected(&self) -> Result<&[u8], CliError> {
        let Some(prefix) = self.prefix.as_ref().map(bytes) else {
            let missing = || CliError::usage("specify a key, --prefix PREFIX, or --prefix '' for every key: see --help");
            return key(self.key.as_ref().ok_or_else(missing)?);
        };
        if !self.include_neighbors {
            let remedy = "For one key, omit --prefix. To restore the neighbors too, add --include-neighbors";
            check_prefix(prefix).map_err(|error| error.with_remedy(remedy))?;
        }
        Ok(prefix)
    }

    pub(in crate::cli) fn target(&self) -> Target {
        let revision = self.revision.map(Target::Revision);
        self.at.map(|at| Target::Time(at.time_ms)).or(revision).unwrap_or(Target::Latest)
    }

    pub(in crate::cli) fn has_relative_time(&self) -> bool {
        self.at.is_some_and(|at| at.is_relative)
    }

    /// Returns the instruction for another attempt that selects the same state.
    pub(super) fn repetition(&self, revision: u64) -> String {
        match self.has_relative_time() {
            true => format!("run it again with --revision {revision} instead of --at"),
            false => "run it again".to_owned(),
        }
    }

    /// The same command can later select a moment after the accident.
    pub(in crate::cli) fn note_relative_time(&self, revision: u64) {
        if let Some(at) = self.at
            && at.is_relative
        {
            let time = format_time(at.time_ms);
            warn(&format!(
                "note: --at is {time} now. To select the same state again, use --revision {revision} instead"
            ));
        }
    }
}

pub(in crate::cli) fn requires_keys(flag: Arg) -> Arg {
    flag.requires("keys")
}

/// For the key and `--prefix` of a command that otherwise creates a data directory.
pub(in crate::cli) fn excludes_directory(flag: Arg) -> Arg {
    flag.conflicts_with_all(["drop_tokens", "data_dir"])
}

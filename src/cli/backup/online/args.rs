//! The flags that `metcd restore`, `metcd snapshot restore` and `metcd backup restore` share.

use std::ffi::OsString;

use clap::{Arg, Args};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use crate::backup::Target;

#[derive(Debug, Args)]
pub(in crate::cli) struct OnlineArgs {
    /// Restore the state at this revision.
    #[arg(long, value_name = "N")]
    pub(in crate::cli) revision: Option<u64>,
    /// Restore the state at this time, such as 2027-01-31T14:05:00Z.
    #[arg(long, value_name = "TIME", value_parser = time_ms, conflicts_with = "revision")]
    at: Option<u64>,
    /// Write the keys of --prefix to the running cluster with these client URLs.
    #[arg(long, value_name = "URL", requires = "prefix")]
    pub(super) into: Option<String>,
    /// The keys to restore in a running cluster. '' selects every key.
    #[arg(long, value_name = "PREFIX")]
    pub(super) prefix: Option<OsString>,
    /// With --prefix, also delete the keys that did not exist at the restored moment.
    #[arg(long)]
    pub(super) delete_new: bool,
    /// With --prefix, also overwrite and delete keys that are attached to a live lease, such as held locks.
    #[arg(long)]
    pub(super) include_leased: bool,
    /// With --prefix, print the changes without writing them.
    #[arg(long, requires = "prefix")]
    pub(super) dry_run: bool,
}

impl OnlineArgs {
    /// Returns whether the flags select an online restore.
    pub(in crate::cli) fn has_prefix(&self) -> bool {
        self.prefix.is_some()
    }

    pub(in crate::cli) fn target(&self) -> Target {
        let revision = self.revision.map(Target::Revision);
        self.at.map(Target::Time).or(revision).unwrap_or(Target::Latest)
    }
}

/// For a command that otherwise creates a data directory. It must not change a cluster that the user has not named.
pub(in crate::cli) fn requires_into(flag: Arg) -> Arg {
    flag.requires("into")
}

/// For `--into` of such a command.
pub(in crate::cli) fn excludes_directory(flag: Arg) -> Arg {
    flag.conflicts_with_all(["drop_tokens", "data_dir"])
}

/// Parses RFC 3339. The time zone is required, because a guess could restore the wrong hour.
pub(super) fn time_ms(text: &str) -> Result<u64, String> {
    let time = OffsetDateTime::parse(text.trim(), &Rfc3339).ok();
    let time_ms = time.and_then(|time| u64::try_from(time.unix_timestamp_nanos() / 1_000_000).ok());
    time_ms.ok_or_else(|| {
        "write the date, the time with seconds and the time zone, like 2027-01-31T14:05:00Z or 2027-01-31T15:05:00+01:00".to_owned()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_needs_its_zone() {
        for text in ["2027-01-15T08:00:00Z", "2027-01-15 09:00:00+01:00", " 2027-01-15T08:00:00.0009Z\n"] {
            assert_eq!(time_ms(text), Ok(1_800_000_000_000), "{text}");
        }
        for text in ["2027-01-15T08:00:00", "2027-01-15", "1969-01-01T00:00:00Z", "yesterday"] {
            assert!(time_ms(text).unwrap_err().contains("time zone"), "{text}");
        }
    }
}

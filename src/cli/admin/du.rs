//! `metcd du`: usage per prefix, of a cluster or a snapshot file.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use clap::Args;
use metcd_client::Range;
use metcd_client::v1::usage::{Amount, Usage, UsageQuery};
use metcd_core::state::usage::{self, UsageTally};
use metcd_server::api::{usage_query, usage_response};
use metcd_storage::snapshot::etcd::{EtcdFile, Import, is_etcd_file};
use metcd_storage::snapshot::{SnapshotError, open_reader};

use crate::cli::CliError;
use crate::cli::backup::offline::{SnapshotInput, unusable, unusable_etcd_file};
use crate::cli::client::Session;
use crate::cli::client::args::{PrefixFlag, bytes, warn_of_unmatched_wildcard};
use crate::cli::io::output::{self, Format, Table, size, visible};

/// The selection of keys in `du` and `top`.
#[derive(Debug, Args)]
pub(crate) struct Grouping {
    /// Key prefix [default: all keys].
    #[arg(value_name = "PREFIX")]
    begins: Option<OsString>,
    #[command(flatten)]
    prefix: PrefixFlag,
    /// Text that ends a level.
    #[arg(long, value_name = "TEXT", default_value = "/")]
    delimiter: OsString,
}

impl Grouping {
    pub(crate) fn query(&self, depth: u64, limit: u64) -> Result<UsageQuery, CliError> {
        let prefix = match self.prefix.or_all(self.begins.as_ref())? {
            Range::Prefix(prefix) => prefix,
            Range::Between { .. } => Vec::new(),
        };
        if self.delimiter.is_empty() {
            return Err(CliError::usage("--delimiter must not be empty"));
        }
        Ok(UsageQuery {
            prefix,
            delimiter: bytes(&self.delimiter).to_vec(),
            depth: depth as usize,
            limit: limit as usize,
        })
    }
}

/// `metcd du`
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  metcd du\n  metcd du /registry/ --depth 2\n  metcd du /registry/ --snapshot etcd.db\n\n\
                        Each version counts as its key, its value and 64 bytes, as for limits.max_store_bytes."
)]
pub(crate) struct DuArgs {
    #[command(flatten)]
    grouping: Grouping,
    /// Number of levels below the prefix.
    #[arg(long, short, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u64).range(..=UsageQuery::MAX_DEPTH))]
    depth: u64,
    /// Maximum number of rows. The largest are shown.
    #[arg(long, value_name = "N", default_value_t = 50, value_parser = clap::value_parser!(u64).range(1..=UsageQuery::MAX_LIMIT))]
    limit: u64,
    /// Read a snapshot of metcd or etcd, or the data directory of a stopped etcd, instead of the cluster.
    #[arg(long, value_name = "FILE")]
    pub(in crate::cli) snapshot: Option<PathBuf>,
}

pub(crate) async fn run(session: &Session, args: &DuArgs) -> Result<(), CliError> {
    if let Some(file) = &args.snapshot {
        return run_offline(args, file, session.format);
    }
    let query = args.grouping.query(args.depth, args.limit)?;
    let usage = session.usage(&query).await?;
    if usage.total.bytes() == 0 && Path::new(OsStr::from_bytes(&query.prefix)).is_file() {
        output::warn("warning: no key has this prefix. To read the file with this name, use --snapshot FILE");
    }
    show(query, &usage, session.format)
}

/// `metcd du --snapshot FILE`, which needs no endpoint or credentials.
pub(crate) fn run_offline(args: &DuArgs, file: &Path, format: Format) -> Result<(), CliError> {
    let query = args.grouping.query(args.depth, args.limit)?;
    let usage = of_file(file, query.clone())?;
    show(query, &usage, format)
}

fn show(query: UsageQuery, usage: &Usage, format: Format) -> Result<(), CliError> {
    warn_of_unmatched_wildcard(&Range::Prefix(query.prefix), usage.total.bytes());
    if format == Format::Json {
        return output::json(usage);
    }
    let mut table = Table::new(&["SIZE", "SHARE", "LIVE", "HISTORY", "KEYS", "NAME"]);
    let mut row = |amount: &Amount, name: String| {
        let share = amount.bytes() as f64 * 100.0 / usage.total.bytes().max(1) as f64;
        let (live, history) = (size(amount.live_bytes), size(amount.history_bytes));
        table.row([
            size(amount.bytes()),
            format!("{share:.1} %"),
            live,
            history,
            amount.keys.to_string(),
            name,
        ]);
    };
    for entry in &usage.entries {
        row(&entry.amount, visible(&entry.name.bytes(), false));
    }
    row(&usage.total, "(total)".to_owned());
    table.print()?;
    if usage.omitted > 0 {
        let remedy = match usage.entries.len() as u64 >= UsageQuery::MAX_LIMIT {
            true => "Use a longer prefix",
            false => "Raise --limit",
        };
        output::warn(&format!("smaller entries omitted: {}. {remedy} to see more", usage.omitted));
    }
    Ok(())
}

fn of_file(file: &Path, query: UsageQuery) -> Result<Usage, CliError> {
    let query = usage_query(query);
    let input = SnapshotInput::open(file)?;
    if !is_etcd_file(&input.path) {
        return of_snapshot(&input.path, query).map_err(|error| unusable(&input, &error));
    }
    let import = EtcdFile::open(&input.path).and_then(|file| Import::read(file, &std::env::temp_dir()));
    let usage = import.and_then(|import| import.usage(query, &std::env::temp_dir()));
    usage.map(usage_response).map_err(|error| unusable_etcd_file(&input, &error))
}

fn of_snapshot(path: &Path, query: usage::UsageQuery) -> Result<Usage, SnapshotError> {
    let mut reader = open_reader(path)?;
    let mut tally = UsageTally::new(query, reader.meta().revision, reader.meta().compacted_revision);
    while let Some(records) = reader.next_records()? {
        for record in records {
            tally.note(record.table, &record.key, &record.value)?;
        }
    }
    Ok(usage_response(tally.finish()))
}

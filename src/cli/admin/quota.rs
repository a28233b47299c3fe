//! `metcd quota …`.

use std::ffi::OsString;

use clap::{Args, Subcommand};
use metcd_client::v1::set_bytes;
use metcd_client::v1::usage::Name;
use metcd_core::units::parse_size;
use serde::Serialize;
use serde_json::{Value, json};

use crate::cli::CliError;
use crate::cli::changes::consent;
use crate::cli::client::Session;
use crate::cli::client::args::{bytes, warn_of_wildcard};
use crate::cli::io::output::{self, Format, Table, size, visible};

/// `metcd quota …`
#[derive(Debug, Subcommand)]
pub(crate) enum QuotaCommand {
    /// Limit the size of the keys and the history of a prefix.
    #[command(
        after_help = "Examples:\n  metcd quota set /registry/ 1GiB --per-child\n  metcd quota set /registry/events/ 2GiB\n\n\
                            The quota of a child replaces the quota per child of its parent. Otherwise all quotas that match a key apply. \
                            The keys directly under a prefix with --per-child share one limit. A transaction must fit with each of its \
                            branches. A cluster has at most 1,000 quotas."
    )]
    Set {
        #[command(flatten)]
        name: QuotaName,
        /// The limit, such as 500MiB.
        #[arg(value_parser = limit)]
        size: u64,
        /// Confirm a quota for all keys. Without a terminal, the prefix '' needs this flag.
        #[arg(long, short)]
        yes: bool,
    },
    /// List the quotas with their usage.
    #[command(after_help = "Example:\n  metcd quota list")]
    List,
    /// Remove a quota.
    #[command(after_help = "Example:\n  metcd quota remove /registry/ --per-child")]
    Remove {
        #[command(flatten)]
        name: QuotaName,
        /// Confirm the removal of the quota for all keys. Without a terminal, the prefix '' needs this flag.
        #[arg(long, short)]
        yes: bool,
    },
}

/// Identifies a quota.
#[derive(Debug, Args)]
pub(crate) struct QuotaName {
    /// Key prefix. '' selects every key.
    prefix: OsString,
    /// The limit applies to each child of the prefix, up to the next /.
    #[arg(long)]
    per_child: bool,
}

fn limit(text: &str) -> Result<u64, String> {
    match parse_size(text)? {
        0 => Err("must be greater than zero; `metcd quota remove` removes a quota".to_owned()),
        bytes => Ok(bytes),
    }
}

fn scope(per_child: bool) -> &'static str {
    if per_child { "per child" } else { "total" }
}

pub(crate) async fn run(session: &Session, command: &QuotaCommand) -> Result<(), CliError> {
    match command {
        QuotaCommand::Set { name, size, yes } => {
            consent::confirm_prefix(bytes(&name.prefix), *yes, "applies the quota to all keys")?;
            session.client.set_quota(bytes(&name.prefix), name.per_child, *size).await?;
            warn_of_wildcard(bytes(&name.prefix));
            show(session, name, Some(*size))
        }
        QuotaCommand::List => list(session).await,
        QuotaCommand::Remove { name, yes } => {
            consent::confirm_prefix(bytes(&name.prefix), *yes, "removes the quota for all keys")?;
            session.client.remove_quota(bytes(&name.prefix), name.per_child).await?;
            show(session, name, None)
        }
    }
}

/// The JSON output for a changed quota.
#[derive(Serialize)]
struct Changed {
    /// `prefix` or `prefix_base64`.
    #[serde(flatten)]
    prefix: Value,
    per_child: bool,
    max_bytes: Option<u64>,
}

fn show(session: &Session, name: &QuotaName, max_bytes: Option<u64>) -> Result<(), CliError> {
    let (mut prefix, per_child) = (json!({}), name.per_child);
    set_bytes(&mut prefix, "prefix", bytes(&name.prefix));
    let json = Changed {
        prefix,
        per_child,
        max_bytes,
    };
    let (prefix, scope) = (session.key_as_typed(bytes(&name.prefix)), scope(name.per_child));
    let limit = max_bytes.map_or_else(|| "removed".to_owned(), size);
    let line = format!("quota of {prefix} ({scope}): {limit}");
    session.show(&json, &line, [("PREFIX", &prefix), ("SCOPE", &scope), ("LIMIT", &limit)])
}

async fn list(session: &Session) -> Result<(), CliError> {
    let quotas = session.client.quotas().await?;
    if session.format == Format::Json {
        return output::json(&quotas);
    }
    let shown = |name: &Name| match &name.bytes()[..] {
        b"" => "''".to_owned(),
        name => visible(name, false),
    };
    let mut table = Table::new(&["PREFIX", "SCOPE", "LIMIT", "USED", "SHARE", "LARGEST CHILD"]);
    for quota in &quotas.quotas {
        table.row([
            shown(&quota.name),
            scope(quota.per_child).to_owned(),
            size(quota.max_bytes),
            size(quota.bytes),
            format!("{:.1} %", quota.bytes as f64 * 100.0 / quota.max_bytes.max(1) as f64),
            quota.largest_child.as_ref().map_or_else(|| "-".to_owned(), shown),
        ]);
    }
    table.print()
}

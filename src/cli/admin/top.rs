//! `metcd top`: the load of all members.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use clap::{Args, ValueEnum};
use futures_util::future::join_all;
use metcd_client::ClientError;
use metcd_client::v1::usage::{Load, Name, Top, TopEntry, UsageQuery};
use serde::Serialize;

use super::du::Grouping;
use super::ops;
use crate::cli::client::Session;
use crate::cli::client::args::duration;
use crate::cli::io::output::{self, Format, Table, size, visible};
use crate::cli::{CliError, print};

/// Minimum number of entries per member. An entry that is busy in the sum can be far down in the list of each member.
const PER_MEMBER: u64 = 200;

/// `metcd top`
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  metcd top\n  metcd top /registry/ --depth 1 --sort reads --duration 10s\n\n\
                        The numbers are estimates from a sample. Users and addresses need the role monitor or root. Other users \
                        see only the keys that they can read.\n\n\
                        Failed writes count too, but watch events and lease renewals do not. A transaction counts the writes of both \
                        branches, or otherwise its gets. A range counts once, at its start."
)]
pub(crate) struct TopArgs {
    #[command(flatten)]
    grouping: Grouping,
    /// Number of levels of the listed prefixes.
    #[arg(long, short, value_name = "N", default_value_t = 2, value_parser = clap::value_parser!(u64).range(..=UsageQuery::MAX_DEPTH))]
    depth: u64,
    /// Maximum number of rows per table.
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=UsageQuery::MAX_LIMIT))]
    limit: u64,
    /// Time of the measurement.
    #[arg(long, value_name = "TIME", default_value = "3s", value_parser = duration)]
    duration: Duration,
    /// Column that selects and orders the rows.
    #[arg(long, value_enum, value_name = "COLUMN", default_value_t = Column::Writes)]
    sort: Column,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Column {
    /// Puts, deletes and other commands.
    Writes,
    /// Size of the written values.
    Bytes,
    /// Gets and range reads.
    Reads,
}

/// The JSON output.
#[derive(Serialize)]
struct Report<'a> {
    #[serde(flatten)]
    top: &'a Top,
    members: usize,
    /// The members that have not responded.
    missing: Vec<&'a String>,
    more: bool,
}

pub(crate) async fn run(session: &Session, args: &TopArgs) -> Result<(), CliError> {
    let query = args
        .grouping
        .query(args.depth, (args.limit + 1).clamp(PER_MEMBER, UsageQuery::MAX_LIMIT))?;
    let members = ops::data_members(session).await?;
    let measure = async |(url, reached): &(String, Result<(), ClientError>)| {
        reached.clone()?;
        session.client.with_discovered_endpoint(url)?.top(&query, args.duration).await
    };
    let results = join_all(members.iter().map(measure)).await;
    if results.iter().all(Result::is_err) {
        let error = results.into_iter().find_map(Result::err);
        return Err(error.map_or_else(|| CliError::failed("no data member responds: set --endpoints"), CliError::from));
    }
    let (mut tops, mut missing) = (Vec::new(), Vec::new());
    for ((url, _), result) in members.iter().zip(results) {
        match result {
            Ok(top) => tops.push(top),
            Err(error) => {
                let reason = match error.code() {
                    Some("unauthenticated") => "add it to --endpoints, because the token is sent only there".to_owned(),
                    _ => error.to_string(),
                };
                output::warn(&format!("warning: the load of {url} is missing: {reason}"));
                missing.push(url);
            }
        }
    }
    let mut top = merged(&tops, args);
    let mut is_shortened = false;
    for entries in [&mut top.keys, &mut top.prefixes, &mut top.users, &mut top.addresses] {
        is_shortened |= entries.len() as u64 > args.limit;
        entries.truncate(args.limit as usize);
    }
    if session.format == Format::Json {
        return output::json(&Report {
            top: &top,
            members: tops.len(),
            missing,
            more: is_shortened,
        });
    }
    print_tables(&top, tops.len())?;
    if is_shortened {
        let remedy = match args.limit < UsageQuery::MAX_LIMIT {
            true => "raise --limit",
            false => "use a longer prefix",
        };
        output::warn(&format!("note: entries with less load are omitted: {remedy} to see them"));
    }
    Ok(())
}

fn add(sum: &mut Load, load: &Load) {
    sum.writes += load.writes;
    sum.written_bytes += load.written_bytes;
    sum.reads += load.reads;
}

fn merged(tops: &[Top], args: &TopArgs) -> Top {
    let merge = |list: fn(&Top) -> &Vec<TopEntry>| {
        let mut sums = BTreeMap::<Name, Load>::new();
        for entry in tops.iter().flat_map(list) {
            add(sums.entry(entry.name.clone()).or_default(), &entry.load);
        }
        let mut entries: Vec<_> = sums.into_iter().map(|(name, load)| TopEntry { name, load }).collect();
        entries.sort_by_key(|TopEntry { load, .. }| match args.sort {
            Column::Writes => Reverse((load.writes, load.reads)),
            Column::Bytes => Reverse((load.written_bytes, load.writes)),
            Column::Reads => Reverse((load.reads, load.writes)),
        });
        entries
    };
    let mut total = Load::default();
    tops.iter().for_each(|top| add(&mut total, &top.total));
    Top {
        seconds: args.duration.as_secs_f64(),
        total,
        keys: merge(|top| &top.keys),
        prefixes: merge(|top| &top.prefixes),
        users: merge(|top| &top.users),
        addresses: merge(|top| &top.addresses),
    }
}

fn print_tables(top: &Top, members: usize) -> Result<(), CliError> {
    let rates = |load: &Load| {
        let rate = |count: u64| count as f64 / top.seconds;
        let written = size(rate(load.written_bytes) as u64);
        [format!("{:.1}", rate(load.writes)), written, format!("{:.1}", rate(load.reads))]
    };
    let ([writes, written, reads], seconds) = (rates(&top.total), top.seconds);
    let members = if members == 1 {
        "1 member".to_owned()
    } else {
        format!("{members} members")
    };
    print(&format!(
        "{members}, {seconds} s: {writes} writes/s, {written}/s written, {reads} reads/s\n"
    ))?;
    let lists = [
        ("PREFIX", &top.prefixes),
        ("KEY", &top.keys),
        ("USER", &top.users),
        ("ADDRESS", &top.addresses),
    ];
    for (heading, entries) in lists.into_iter().filter(|(_, entries)| !entries.is_empty()) {
        let mut table = Table::new(&["WRITES/S", "WRITTEN/S", "READS/S", heading]);
        for entry in entries {
            let name = Some(visible(&entry.name.bytes(), false)).filter(|name| !name.is_empty());
            table.row(rates(&entry.load).into_iter().chain([name.unwrap_or_else(|| "''".to_owned())]));
        }
        print("\n")?;
        table.print()?;
    }
    Ok(())
}

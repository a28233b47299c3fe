//! `metcd backup list`

use std::path::PathBuf;

use clap::Args;
use metcd_server::backup::{Catalog, FullName, Point, Target, Window, format_time};
use serde_json::{Value, json};

use super::{SourceArgs, newest};
use crate::cli::client::ClientArgs;
use crate::cli::io::output::{self, Format, Table};
use crate::cli::{CliError, print};

/// `metcd backup list`
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  metcd backup list s3://backups/metcd --key-file backup.key\n  \
                        metcd backup list --config /etc/metcd/metcd.toml\n\n\
                        Of several clusters, the command names all and shows the newest. \
                        The exit code is 1 if an object is unusable, or if the end of the backup cannot be restored.")]
pub(crate) struct ListArgs {
    #[command(flatten)]
    source: SourceArgs,
    /// Read the URL and the key from the configuration file of a member.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
}

pub(super) fn run(client: &ClientArgs, args: &ListArgs) -> Result<(), CliError> {
    let destination = args.source.open_with_file(args.config.as_deref(), &|backups| Ok(newest(backups)))?;
    let mut catalog = Catalog::load(&destination)?;
    catalog.inspect_parts(&destination)?;
    let (windows, corrupted) = (catalog.windows(), catalog.corrupted());
    // Changes without a preceding full backup show that the cluster continued after the last window.
    let head = catalog
        .head()
        .filter(|head| windows.last().is_some_and(|last| last.end.index < head.index));
    let starts = windows.iter().skip(1).map(start).chain(head);
    let gaps: Vec<(Point, Point)> = windows.iter().map(|window| window.end).zip(starts).collect();
    match client.format() {
        Format::Json => output::json(&json!({
            "windows": windows.iter().map(|window| window_json(&catalog, window)).collect::<Vec<_>>(),
            "gaps": gaps.iter().map(|(after, until)| json!({"after": point_json(*after), "until": point_json(*until)})).collect::<Vec<_>>(),
            "corrupted": corrupted,
        }))?,
        Format::Plain => print(&plain(&catalog, &windows, &gaps))?,
        Format::Table => table(&catalog, &windows).print()?,
    }
    match (corrupted.is_empty(), windows.is_empty()) {
        (true, false) => Ok(catalog.ensure_covers(Target::Latest)?),
        (true, true) => Err(CliError::Failed(format!(
            "{} contains no full backup: check the URL and `metcd status`",
            destination.url()
        ))),
        (false, _) => {
            corrupted.iter().for_each(|problem| output::warn(&format!("metcd: {problem}")));
            Err(CliError::Reported(1))
        }
    }
}

fn start(window: &Window) -> Point {
    window.fulls.first().map_or(window.end, |full| full.point)
}

fn verification(catalog: &Catalog, full: &FullName) -> &'static str {
    match catalog.check_of(full) {
        Some(check) if check.has_passed => "passed",
        Some(_) => "failed",
        None => "pending",
    }
}

fn point_json(point: Point) -> Value {
    json!({"revision": point.revision, "time": format_time(point.time_ms)})
}

fn window_json(catalog: &Catalog, window: &Window) -> Value {
    let full = |full: &FullName| {
        let (revision, time) = (full.point.revision, format_time(full.point.time_ms));
        json!({"revision": revision, "time": time, "bytes": catalog.bytes_of(full), "verification": verification(catalog, full)})
    };
    let fulls: Vec<Value> = window.fulls.iter().map(full).collect();
    json!({"from": point_json(start(window)), "to": point_json(window.end), "bytes": window.bytes, "full_backups": fulls})
}

fn plain(catalog: &Catalog, windows: &[Window], gaps: &[(Point, Point)]) -> String {
    let mut text = String::new();
    for (number, window) in windows.iter().enumerate() {
        text += &format!(
            "restorable from {} to {}, {}\n",
            start(window),
            window.end,
            output::size(window.bytes)
        );
        for full in &window.fulls {
            let size = output::size(catalog.bytes_of(full));
            text += &format!(
                "  full backup at {}, {size}, verification {}\n",
                full.point,
                verification(catalog, full)
            );
        }
        if let Some((after, until)) = gaps.get(number) {
            text += &format!("gap after {after} until {until}\n");
        }
    }
    text
}

/// One row per full backup, with the last moment that can be restored from it.
fn table(catalog: &Catalog, windows: &[Window]) -> Table {
    let mut table = Table::new(&["TIME", "REVISION", "SIZE", "VERIFICATION", "CHANGES UNTIL", "LAST REVISION"]);
    for window in windows {
        for full in &window.fulls {
            table.row([
                format_time(full.point.time_ms),
                full.point.revision.to_string(),
                output::size(catalog.bytes_of(full)),
                verification(catalog, full).to_owned(),
                format_time(window.end.time_ms),
                window.end.revision.to_string(),
            ]);
        }
    }
    table
}

//! `metcd backup list`

use std::path::PathBuf;

use clap::Args;
use metcd_server::backup::{self, Catalog, ClusterBackup, Destination, Found, FullName, Point, Target, Window, format_time};
use serde_json::{Value, json};

use super::{SourceArgs, hexadecimal};
use crate::cli::client::ClientArgs;
use crate::cli::io::output::{self, Format, Table};
use crate::cli::{CliError, print};

/// `metcd backup list`
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  metcd backup list s3://backups/metcd --key-file backup.key\n  \
                        metcd backup list --config /etc/metcd/metcd.toml\n\n\
                        The command shows each cluster and history below the URL. \
                        The exit code is 1 if an object is unusable, or if the end of a history cannot be restored.")]
pub(crate) struct ListArgs {
    #[command(flatten)]
    source: SourceArgs,
    /// Read the URL and the key from the configuration file of a member.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
}

pub(super) fn run(client: &ClientArgs, args: &ListArgs) -> Result<(), CliError> {
    match args.source.find(&args.source.settings(args.config.as_deref())?)? {
        Found::One(destination) => {
            let history = History::load(&destination)?;
            history.show(client.format())?;
            history.check()
        }
        Found::Several(backups) => show_each(&backups, client.format()),
    }
}

/// Shows all histories, and fails afterwards if one of them has a problem.
fn show_each(backups: &[ClusterBackup], format: Format) -> Result<(), CliError> {
    let (mut entries, mut result) = (Vec::new(), Ok(()));
    for ClusterBackup {
        destination, cluster_id, ..
    } in backups
    {
        let (url, history) = (backup::exact_url(destination), History::load(destination));
        match (format, &history) {
            (Format::Json, Ok(history)) => entries.push(history.json()),
            (Format::Json, Err(error)) => {
                entries.push(json!({"url": url, "cluster_id": hexadecimal(*cluster_id), "error": error.to_string()}))
            }
            (Format::Plain | Format::Table, _) => {
                print(&format!("{url}\n"))?;
                history.iter().try_for_each(|history| history.show(format))?;
            }
        }
        if let Err(error) = history.and_then(|history| history.check()) {
            let problem = if matches!(error, CliError::Reported(_)) {
                "an object is unusable".to_owned()
            } else {
                error.to_string()
            };
            output::warn(&format!("in {url}: {problem}"));
            result = Err(CliError::Reported(1));
        }
    }
    if format == Format::Json {
        output::json(&json!({"histories": entries}))?;
    }
    result
}

/// The listing of one history.
struct History<'a> {
    destination: &'a Destination,
    catalog: Catalog,
    windows: Vec<Window>,
    gaps: Vec<(Point, Point)>,
}

impl History<'_> {
    fn load(destination: &Destination) -> Result<History<'_>, CliError> {
        let mut catalog = Catalog::load(destination)?;
        catalog.inspect_parts(destination)?;
        let windows = catalog.windows();
        // Changes without a preceding full backup show that the cluster continued after the last window.
        let head = catalog
            .head()
            .filter(|head| windows.last().is_some_and(|last| last.end.index < head.index));
        let starts = windows.iter().skip(1).map(start).chain(head);
        let gaps = windows.iter().map(|window| window.end).zip(starts).collect();
        Ok(History {
            destination,
            catalog,
            windows,
            gaps,
        })
    }

    fn json(&self) -> Value {
        let gap = |(after, until): &(Point, Point)| json!({"after": point_json(*after), "until": point_json(*until)});
        json!({
            "url": backup::exact_url(self.destination),
            "cluster_id": hexadecimal(self.catalog.cluster_id),
            "windows": self.windows.iter().map(|window| window_json(&self.catalog, window)).collect::<Vec<_>>(),
            "gaps": self.gaps.iter().map(gap).collect::<Vec<_>>(),
            "corrupted": self.catalog.corrupted(),
        })
    }

    fn show(&self, format: Format) -> Result<(), CliError> {
        match format {
            Format::Json => output::json(&self.json()),
            Format::Plain => print(&plain(&self.catalog, &self.windows, &self.gaps)),
            Format::Table => table(&self.catalog, &self.windows).print(),
        }
    }

    /// Fails if an object is unusable, or if the end cannot be restored.
    fn check(&self) -> Result<(), CliError> {
        let corrupted = self.catalog.corrupted();
        match (corrupted.is_empty(), self.windows.is_empty()) {
            (true, false) => Ok(self.catalog.ensure_covers(Target::Latest)?),
            (true, true) => Err(CliError::Failed(format!(
                "{} contains no full backup: check the URL and `metcd status`",
                self.destination.url()
            ))),
            (false, _) => {
                corrupted.iter().for_each(|problem| output::warn(problem));
                Err(CliError::Reported(1))
            }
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

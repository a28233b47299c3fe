//! `metcd backup verify`

use std::path::PathBuf;

use clap::Args;
use metcd_server::backup::{self, Catalog, Destination, Point, Target, format_time};
use serde_json::json;

use super::{Interrupt, SourceArgs, hexadecimal, in_temporary_files, temporary_directory};
use crate::cli::CliError;
use crate::cli::client::{ClientArgs, runtime};
use crate::cli::io::output::{Format, warn};

/// `metcd backup verify`
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  metcd backup verify s3://backups/metcd --endpoints 10.0.0.1:3379\n  \
                        metcd backup verify /mnt/backup --key-file backup.key --offline\n\n\
                        The restore uses $TMPDIR. The comparison needs the role backup or root. The result is stored in the backup, \
                        and all members report it within a minute.")]
pub(crate) struct VerifyArgs {
    #[command(flatten)]
    source: SourceArgs,
    /// Read the URL and the key from the configuration file of a member.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Do not contact the cluster. Compare only with the hashes that the cluster stored in the backup.
    #[arg(long)]
    offline: bool,
}

pub(super) fn run(client: &ClientArgs, args: &VerifyArgs, interrupt: &Interrupt) -> Result<(), CliError> {
    let running = if args.offline { None } else { Some(client) };
    let destination = args
        .source
        .open_to_verify(&args.source.settings(args.config.as_deref())?, running)?;
    let catalog = Catalog::load(&destination)?;
    // The revision can be compacted during the long restore.
    let end = catalog.end_of_newest_full().filter(|_| !args.offline);
    let live = end.map(|end| live_hash(client, end.revision)).transpose()?;
    let scratch = temporary_directory()?;
    let verification = backup::verify(&destination, &catalog, usize::MAX, &scratch.path().join("store"), &mut || {
        interrupt.check()
    });
    let verification = verification.map_err(|error| in_temporary_files(scratch.path(), error))?;
    // This result is not stored, because the endpoints may belong to another cluster.
    if let (Ok((point, hash)), Some(live)) = (&verification.result, &live)
        && *live != format!("{hash:032x}")
    {
        return Err(CliError::Failed(format!(
            "the backup has the hash {hash:032x} at {point}, but the cluster has {live}: check that the endpoints and the URL belong to the same cluster"
        )));
    }
    if let Err(error) = verification.record(&destination) {
        warn(&format!("warning: the members cannot report this result: {error}"));
    }
    let (point, hash) = verification.result.map_err(|error| {
        CliError::Failed(format!(
            "verification failed: {error}: a running cluster writes a new full backup within a minute"
        ))
    })?;
    // The restore stops at a gap, which must not pass as the end of the backup.
    catalog.ensure_covers(Target::Latest)?;
    show(client.format(), (&destination, &catalog), point, hash, live.is_some())
}

/// Returns the hash of the cluster.
fn live_hash(client: &ClientArgs, revision: u64) -> Result<String, CliError> {
    let session = client.session()?;
    let problem = match runtime()?.block_on(session.client.hash(Some(revision))) {
        Ok(response) => return Ok(response.hash),
        Err(error) if error.code() == Some("compacted") => {
            "the revision is compacted. Repeat the command, and run `metcd status` if the backup does not advance".to_owned()
        }
        Err(error) => CliError::from(error).to_string(),
    };
    Err(CliError::Failed(format!(
        "cannot read the hash of the cluster at revision {revision}, the end of the backup (--offline skips this step): {problem}"
    )))
}

fn show(format: Format, (destination, catalog): (&Destination, &Catalog), point: Point, hash: u128, is_live: bool) -> Result<(), CliError> {
    let (time, hash) = (format_time(point.time_ms), format!("{hash:032x}"));
    let compared = if is_live { "running cluster" } else { "recorded hash" };
    let json = json!({
        "url": backup::exact_url(destination), "cluster_id": hexadecimal(catalog.cluster_id),
        "revision": point.revision, "time": time, "hash": hash, "compared_with": compared,
    });
    let text = format!("verified {point}: the hash {hash} matches the {compared}");
    format.show(
        &json,
        &text,
        [
            ("REVISION", &point.revision),
            ("TIME", &time),
            ("HASH", &hash),
            ("COMPARED WITH", &compared),
        ],
    )
}

//! `metcd backup verify`

use std::path::PathBuf;

use clap::Args;
use serde_json::json;

use super::{Interrupt, SourceArgs, temporary_directory};
use crate::backup::{self, Catalog, Point, Target, format_time};
use crate::cli::CliError;
use crate::cli::client::output::{Format, warn};
use crate::cli::client::{ClientArgs, runtime};

/// `metcd backup verify`
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  metcd backup verify s3://backups/metcd --endpoints 10.0.0.1:3379\n  \
                        metcd backup verify /mnt/backup --key-file backup.key --offline\n\n\
                        The restore uses $TMPDIR. The comparison needs the role backup or root. The result is stored in the backup, \
                        and all members report it within a minute.")]
pub struct VerifyArgs {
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
    let destination = args.source.open_with_file(args.config.as_deref())?;
    let catalog = Catalog::load(&destination)?;
    if !args.offline {
        // An unreachable cluster is reported before the long restore.
        live_hash(client, None)?;
    }
    let scratch = temporary_directory()?;
    let verification = backup::verify(&destination, &catalog, usize::MAX, &scratch.path().join("store"), &mut || {
        interrupt.check()
    })?;
    let live = match &verification.result {
        Ok((point, _)) if !args.offline => live_hash(client, Some(point.revision))?,
        Ok(_) | Err(_) => None,
    };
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
    show(client.format(), point, hash, live.is_some())
}

/// Returns the hash of the cluster, or `None` if the revision is compacted.
fn live_hash(client: &ClientArgs, revision: Option<u64>) -> Result<Option<String>, CliError> {
    let session = client.session()?;
    match runtime()?.block_on(session.client.hash(revision)) {
        Ok(response) => Ok(response["hash"].as_str().map(str::to_owned)),
        Err(error) if error.code() == Some("compacted") => Ok(None),
        Err(error) => {
            let error = CliError::from(error);
            Err(CliError::Failed(format!(
                "cannot read the hash of the cluster (--offline skips this step): {error}"
            )))
        }
    }
}

fn show(format: Format, point: Point, hash: u128, is_live: bool) -> Result<(), CliError> {
    let (time, hash) = (format_time(point.time_ms), format!("{hash:032x}"));
    let compared = if is_live { "running cluster" } else { "recorded hash" };
    let json = json!({"revision": point.revision, "time": time, "hash": hash, "compared_with": compared});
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

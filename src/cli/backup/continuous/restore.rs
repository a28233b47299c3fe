//! `metcd backup restore`

use std::io::Write as _;
use std::path::{Path, PathBuf};

use clap::Args;
use metcd_core::state::StateReader;
use metcd_core::state::command::KeySpan;
use metcd_core::state::reader::RangeQuery;
use metcd_server::backup::{self, BackupError, Catalog, Destination, Rebuilt, Target, format_time};
use metcd_server::recovery;
use metcd_setup::config::Config;
use metcd_storage::progress::Progress;
use metcd_storage::snapshot::{self, SnapshotWriter};
use serde_json::json;

use super::{Interrupt, SourceArgs, in_temporary_files, temporary_directory};
use crate::cli::CliError;
use crate::cli::backup::offline::{described, report_effects};
use crate::cli::backup::online::args::{OnlineArgs, excludes_directory, requires_keys};
use crate::cli::backup::online::cluster::Cluster;
use crate::cli::backup::online::copy::{CopyWriter, KeyCopy};
use crate::cli::backup::online::plan::{Coverage, OldKeys};
use crate::cli::backup::online::write;
use crate::cli::client::{ClientArgs, runtime};
use crate::cli::io::atomic_file::AtomicFile;
use crate::cli::io::output::{Format, warn};
use crate::cli::serve::ConfigArgs;

const WRITING: &str = "writing the restored state";
const PAGE_KEYS: usize = 1000;
const PAGE_BYTES: usize = 4 << 20;

/// `metcd backup restore`
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  # One member of a new cluster; repeat for each member with the same moment\n  \
                        metcd backup restore s3://backups/metcd --at 2027-01-31T14:05:00Z --config config/node1.toml\n  \
                        # A snapshot file for `metcd snapshot restore`\n  \
                        metcd backup restore /mnt/backup --revision 4711 --file backup.snap\n  \
                        # Old values of one prefix, written to the running cluster\n  \
                        metcd backup restore /mnt/backup --revision 4711 --prefix app/ --into 10.0.0.1:3379\n  \
                        # One key, which follows the URL\n  \
                        metcd backup restore /mnt/backup app/db --revision 4711 --into 10.0.0.1:3379\n\n\
                        Without --at and --revision, the command restores the end of the backup. --file, a key and --prefix use $TMPDIR.",
    mut_arg("dry_run", requires_keys),
    mut_arg("prefix", excludes_directory),
    mut_arg("key", excludes_directory)
)]
#[allow(clippy::duplicated_attributes, reason = "each `mut_arg` changes another argument")]
pub(crate) struct RestoreArgs {
    #[command(flatten)]
    source: SourceArgs,
    #[command(flatten)]
    pub(in crate::cli) online: OnlineArgs,
    /// Write a snapshot file instead of a data directory.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["key", "prefix", "drop_tokens", "data_dir"])]
    file: Option<PathBuf>,
    /// Omit all tokens, which may have been revoked since the restored moment.
    #[arg(long)]
    drop_tokens: bool,
    #[command(flatten)]
    config: ConfigArgs,
}

/// A backup that covers the requested moment according to its listing.
struct Source<'a> {
    destination: Destination,
    catalog: Catalog,
    target: Target,
    interrupt: &'a Interrupt,
}

impl Source<'_> {
    fn rebuild(&mut self, scratch: &Path) -> Result<Rebuilt, CliError> {
        let (store, pace) = (scratch.join("store"), &mut || self.interrupt.check());
        let rebuilt = backup::rebuild(&self.destination, &mut self.catalog, self.target, &store, pace);
        let rebuilt = rebuilt.map_err(|error| in_temporary_files(scratch, error))?;
        if let Some(full) = self.catalog.failed_full_in_use(self.target) {
            let point = full.point;
            warn(&format!(
                "warning: the only usable full backup, at {point}, has failed a verification. The objects of this restore passed all checks"
            ));
        }
        for problem in self.catalog.corrupted() {
            warn(&format!("warning: {problem}. The restore did not need this object"));
        }
        if let (Target::Time(time_ms), Some(head)) = (self.target, self.catalog.head())
            && head.time_ms < time_ms
        {
            warn(&format!(
                "warning: the backup ends at {head}, before the requested time. Any later changes are missing"
            ));
        }
        Ok(rebuilt)
    }
}

pub(super) fn run(client: &ClientArgs, args: &RestoreArgs, interrupt: &Interrupt) -> Result<(), CliError> {
    if args.online.has_relative_time() && args.file.is_none() && !args.online.has_keys() {
        return Err(CliError::usage(
            "each member must restore the same moment: use --at with a date, a time and a time zone, or --revision",
        ));
    }
    let config = args.config.load_for(args.source.used_keys())?.config;
    let running = if args.online.has_keys() {
        Some(args.online.redirected(client))
    } else {
        None
    };
    let destination = args.source.open(&config.backup, running.as_ref())?;
    let target = args.online.target();
    let catalog = Catalog::load(&destination)?;
    catalog.ensure_covers(target)?;
    let mut source = Source {
        destination,
        catalog,
        target,
        interrupt,
    };
    match &args.file {
        Some(file) => to_file(&mut source, file, client.format()),
        None if args.online.has_keys() => to_cluster(&mut source, &Cluster::connect(client, &args.online, interrupt)?),
        None => to_data_directory(&mut source, &args.config.load_for_restore()?, args.drop_tokens, client.format()),
    }
}

fn to_cluster(source: &mut Source<'_>, cluster: &Cluster<'_>) -> Result<(), CliError> {
    let current = cluster.copy_current_keys()?;
    write::run(cluster, old_keys(source, cluster)?, current)
}

/// Rebuilds the state, and keeps only the selected keys.
fn old_keys(source: &mut Source<'_>, cluster: &Cluster<'_>) -> Result<OldKeys, CliError> {
    let scratch = temporary_directory()?;
    let rebuilt = source.rebuild(scratch.path())?;
    let reader = rebuilt.state.reader();
    let end = source.catalog.head().unwrap_or(rebuilt.point);
    Ok(OldKeys {
        is_from_history: false,
        keys: copy_keys(&reader, cluster.span.clone(), source.interrupt)?,
        revision: rebuilt.point.revision,
        coverage: Coverage {
            last_revision: cluster.check_origin(Some(reader.cluster_id()))?.then_some(end.revision),
            is_moment_chosen: match source.target {
                Target::Revision(_) => true,
                Target::Time(time_ms) => time_ms <= end.time_ms,
                Target::Latest => false,
            },
        },
    })
}

fn copy_keys(reader: &StateReader, span: KeySpan, interrupt: &Interrupt) -> Result<KeyCopy, CliError> {
    let mut keys = CopyWriter::new();
    let mut progress = Progress::new("reading the restored keys", 0);
    let mut query = RangeQuery {
        limit: PAGE_KEYS,
        max_bytes: PAGE_BYTES,
        ..RangeQuery::of(span)
    };
    loop {
        interrupt.check()?;
        progress.reach(0);
        let page = reader.range(&query);
        let page = page.map_err(|error| CliError::Failed(format!("cannot read the restored state: {error}")))?;
        page.kvs.iter().try_for_each(|kv| keys.push(kv))?;
        if !page.more {
            return keys.finish();
        }
        query.after = page.kvs.last().map(|kv| kv.key.to_vec());
    }
}

fn to_file(source: &mut Source<'_>, file: &Path, format: Format) -> Result<(), CliError> {
    let (output, scratch) = (AtomicFile::create(file, "specify a regular file")?, temporary_directory()?);
    let rebuilt = source.rebuild(scratch.path())?;
    let mut writer = SnapshotWriter::new(rebuilt.state.snapshot_view());
    let (mut progress, mut written) = (Progress::new(WRITING, writer.estimated_bytes()), 0);
    while let Some(chunk) = writer.next_chunk().map_err(BackupError::from)? {
        written += chunk.len() as u64;
        progress.reach(written);
        source.interrupt.check()?;
        output.file().write_all(&chunk).map_err(|error| output.unwritable(&error))?;
    }
    runtime()?.block_on(output.keep())?;
    let (file, point) = (file.display().to_string(), rebuilt.point);
    let (time, hash) = (format_time(point.time_ms), format!("{:032x}", rebuilt.hash));
    format.show(
        &json!({"file": file, "restored_revision": point.revision, "time": time, "hash": hash}),
        &format!("{file} contains {point}, hash {hash}"),
        [("FILE", &file), ("REVISION", &point.revision), ("TIME", &time), ("HASH", &hash)],
    )
}

fn to_data_directory(source: &mut Source<'_>, config: &Config, drops_tokens: bool, format: Format) -> Result<(), CliError> {
    recovery::prepare_restore(config).map_err(BackupError::from)?;
    // `/tmp` can be in memory, so temporary files use the disk of the data directory.
    let scratch = backup::scratch_directory(&config.node.data_dir).map_err(BackupError::from)?;
    let file = scratch.join("restored.snap");
    let restored = source.rebuild(&scratch).and_then(|Rebuilt { state, point, hash }| {
        let view = state.snapshot_view();
        let mut progress = Progress::new(WRITING, view.estimated_bytes().unwrap_or(0));
        snapshot::write_file_paced(view, &file, &mut |bytes| progress.reach(bytes)).map_err(BackupError::from)?;
        drop(state);
        source.interrupt.check()?;
        Ok((
            recovery::restore(&file, config, drops_tokens).map_err(BackupError::from)?,
            point,
            hash,
        ))
    });
    // If this fails, the next restore or start removes the directory.
    let _ = std::fs::remove_dir_all(&scratch);
    let (restored, point, hash) = restored?;
    report_effects(&restored, config, !drops_tokens);
    let (dir, cluster) = (config.node.data_dir.display().to_string(), format!("{:016x}", restored.cluster_id));
    let (time, hash) = (format_time(point.time_ms), format!("{hash:032x}"));
    let (id, revision) = (restored.id, point.revision);
    let json = json!({
        "data_dir": dir, "id": id, "cluster_id": cluster, "revision": restored.revision,
        "restored_revision": revision, "time": time, "hash": hash,
    });
    let absolute = std::path::absolute(&config.node.data_dir).map_err(CliError::failed)?;
    let text = format!(
        "restored {point}, hash {hash}\n{} is member {id} of {}",
        absolute.display(),
        described(&restored)
    );
    format.show(
        &json,
        &text,
        [
            ("DATA DIRECTORY", &dir),
            ("ID", &id),
            ("CLUSTER", &cluster),
            ("RESTORED REVISION", &revision),
            ("TIME", &time),
        ],
    )
}

//! `metcd snapshot save`, `status` and `restore`.

use std::io::{self, Write};
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use indicatif::ProgressBar;
use metcd_client::ByteStream;
use metcd_storage::disk::{GradualWriter, ensure_space, parent_of};
use metcd_storage::progress::Progress;
use metcd_storage::snapshot::etcd::{EtcdFile, Import, is_etcd_file};
use metcd_storage::snapshot::{SnapshotMeta, tally_file, verify_checksums};

use super::offline::{self, SnapshotInput};
use crate::cli::CliError;
use crate::cli::client::Session;
use crate::cli::io::atomic_file::AtomicFile;
use crate::cli::io::output::{self, Format};
use crate::cli::io::process::unless_interrupted;
use crate::cli::io::progress::{Unit, progress};

/// `metcd snapshot …`
#[derive(Debug, Subcommand)]
pub(crate) enum SnapshotCommand {
    /// Save a consistent backup of the store.
    Save(SaveArgs),
    /// Verify a backup and show its metadata.
    #[command(after_help = "Example:\n  metcd snapshot status backup.snap")]
    Status {
        /// A snapshot of metcd or etcd, or the data directory of a stopped etcd.
        file: PathBuf,
    },
    /// Restore a backup into the data directory of a member of a new cluster, or its keys into a running cluster.
    Restore(Box<offline::RestoreArgs>),
}

/// `metcd snapshot save`
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  metcd snapshot save backup-$(date +%F).snap")]
pub(crate) struct SaveArgs {
    /// Output file, written atomically.
    file: PathBuf,
}

pub(crate) async fn save(session: &Session, args: &SaveArgs) -> Result<(), CliError> {
    if args.file.as_os_str() == "-" {
        return Err(CliError::usage(
            "a backup needs a file, because it is verified after the download: specify a file (./- for the name -), or pipe `curl \
             -f http://…/v1/snapshot` and verify the result with `metcd snapshot status`",
        ));
    }
    let meta = unless_interrupted(write(session, &args.file)).await?;
    let (file, revision, size) = (args.file.display().to_string(), meta.revision, output::size(meta.bytes));
    let json = serde_json::json!({"file": file, "revision": revision, "bytes": meta.bytes});
    let text = format!("saved revision {revision}, {size}");
    session.show(&json, &text, [("FILE", &file), ("REVISION", &revision), ("SIZE", &size)])
}

async fn write(session: &Session, file: &Path) -> Result<SnapshotMeta, CliError> {
    let output = AtomicFile::create(file, "specify a regular file")?;
    let mut stream = session.client.snapshot().await?;
    // The estimate of an older release or of sled is the size before compression, so it cannot justify an error.
    if let Err(error) = ensure_space(parent_of(output.partial()), stream.estimated_bytes().unwrap_or(0)) {
        output::warn(&format!("warning: the snapshot may not fit: {error}"));
    }
    copy(&mut stream, &mut GradualWriter::new(output.file()))
        .await?
        .map_err(|error| output.unwritable(&error))?;
    // Verify the checksums before the file gets its final name. Use another thread, so that a signal can interrupt the verification.
    let partial = output.partial().to_owned();
    let verified = tokio::task::spawn_blocking(move || verify_checksums(&partial)).await;
    let verified = verified.map_err(|error| CliError::Failed(format!("the backup could not be verified: {error}")))?;
    let meta = verified.map_err(|error| CliError::Failed(format!("the downloaded backup is corrupted: {error}")))?;
    output.keep().await?;
    Ok(meta)
}

async fn copy(stream: &mut ByteStream, output: &mut impl Write) -> Result<io::Result<()>, CliError> {
    let bar = match stream.expected_bytes() {
        Some(bytes) => progress("save", Unit::Bytes, bytes),
        None => progress("save", Unit::EstimatedBytes, stream.estimated_bytes().unwrap_or(0)),
    };
    let mut lines = bar
        .is_hidden()
        .then(|| Progress::new("saving the snapshot", bar.length().unwrap_or(0)));
    while let Some(chunk) = stream.next().await? {
        if let Err(error) = output.write_all(&chunk) {
            return Ok(Err(error));
        }
        advance(&bar, chunk.len() as u64);
        lines.iter_mut().for_each(|lines| lines.reach(bar.position()));
    }
    bar.finish_and_clear();
    Ok(Ok(()))
}

/// Advances the progress bar, and raises its total if the estimate was too low.
fn advance(bar: &ProgressBar, bytes: u64) {
    let arrived = bar.position() + bytes;
    if bar.length().is_some_and(|length| length < arrived) {
        bar.set_length(arrived);
    }
    bar.set_position(arrived);
}

/// Verifies a backup and prints its metadata.
pub(crate) fn status(file: &Path, format: Format) -> Result<(), CliError> {
    let input = SnapshotInput::open(file)?;
    if is_etcd_file(&input.path) {
        return status_of_etcd_file(&input, format);
    }
    let (meta, content) = tally_file(&input.path).map_err(|error| offline::unusable(&input, &error))?;
    let (keys, hash) = (content.keys(), format!("{:032x}", content.hash()));
    let digest: String = meta.digest.iter().map(|byte| format!("{byte:02x}")).collect();
    let cluster = format!("{:016x}", meta.cluster_id);
    let (index, voters) = (meta.applied.index, &meta.applied.conf_state.voters);
    let (revision, compacted, records, bytes) = (meta.revision, meta.compacted_revision, meta.records, meta.bytes);
    let json = serde_json::json!({
        "cluster_id": cluster,
        "revision": revision,
        "compacted_revision": compacted,
        "keys": keys,
        "hash": hash,
        "applied_index": index,
        "voters": voters,
        "records": records,
        "bytes": bytes,
        "blake3": digest,
    });
    let text = format!(
        "OK\ncluster   {cluster}\nrevision  {revision}, history from {compacted}\nkeys      {keys}, hash {hash}\n\
         index     {index}, members {voters:?}\nrecords   {records} in {bytes} bytes\nblake3    {digest}"
    );
    let members = voters.iter().map(u64::to_string).collect::<Vec<_>>().join(",");
    format.show(
        &json,
        &text,
        [
            ("CLUSTER", &cluster),
            ("REVISION", &revision),
            ("COMPACTED", &compacted),
            ("KEYS", &keys),
            ("HASH", &hash),
            ("INDEX", &index),
            ("MEMBERS", &members),
            ("RECORDS", &records),
            ("BYTES", &bytes),
            ("BLAKE3", &digest),
        ],
    )
}

/// Verifies a file of etcd as a restore does, and prints its content.
fn status_of_etcd_file(input: &SnapshotInput, format: Format) -> Result<(), CliError> {
    let import = EtcdFile::open(&input.path).and_then(|file| Import::read(file, &std::env::temp_dir()));
    let summary = import.map_err(|error| offline::unusable_etcd_file(input, &error))?.summary;
    summary
        .warnings
        .iter()
        .for_each(|warning| output::warn(&format!("warning: {warning}")));
    let kind = if summary.has_checksum { "etcd snapshot" } else { "etcd database" };
    let (revision, compacted, keys, bytes) = (summary.revision, summary.compacted_revision, summary.keys, summary.bytes);
    let (leases, users, roles, hash) = (summary.leases, summary.users, summary.roles, format!("{:032x}", summary.hash));
    let auth = if summary.is_auth_enabled { "enabled" } else { "disabled" };
    let json = serde_json::json!({
        "format": kind,
        "revision": revision,
        "compacted_revision": compacted,
        "keys": keys,
        "hash": hash,
        "leases": leases,
        "users": users,
        "roles": roles,
        "auth_enabled": summary.is_auth_enabled,
        "bytes": bytes,
    });
    let text = format!(
        "OK\nformat    {kind}, {bytes} bytes\nrevision  {revision}, history from {compacted}\nkeys      {keys}, hash {hash}\n\
         leases    {leases}\nusers     {users}, roles {roles}, authentication {auth}"
    );
    format.show(
        &json,
        &text,
        [
            ("FORMAT", &kind),
            ("REVISION", &revision),
            ("COMPACTED", &compacted),
            ("KEYS", &keys),
            ("HASH", &hash),
            ("LEASES", &leases),
            ("USERS", &users),
            ("ROLES", &roles),
            ("AUTH", &auth),
            ("BYTES", &bytes),
        ],
    )
}

/// Restores a backup and prints the identity of the new member.
pub(crate) fn restore(args: &offline::RestoreArgs, format: Format) -> Result<(), CliError> {
    let offline::NewDirectory {
        dir,
        restored,
        description,
    } = offline::restore(args)?;
    let cluster = format!("{:016x}", restored.cluster_id);
    let absolute = std::path::absolute(&dir).map_err(CliError::failed)?;
    let (dir, id, revision) = (dir.display().to_string(), restored.id, restored.revision);
    format.show(
        &serde_json::json!({"data_dir": dir, "id": id, "cluster_id": cluster, "revision": revision}),
        &format!("{} is member {id} of {description}", absolute.display()),
        [
            ("DATA DIRECTORY", &dir),
            ("ID", &id),
            ("CLUSTER", &cluster),
            ("REVISION", &revision),
        ],
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_never_exceeds_an_underestimated_total() {
        let bar = progress("save", Unit::EstimatedBytes, 100);
        let mut seen = Vec::new();
        for bytes in [60, 30, 30, 5] {
            advance(&bar, bytes);
            seen.push((bar.position(), bar.length()));
        }
        assert_eq!(seen, [(60, Some(100)), (90, Some(100)), (120, Some(120)), (125, Some(125))]);
        let unknown = progress("save", Unit::EstimatedBytes, 0);
        advance(&unknown, 60);
        assert_eq!((unknown.position(), unknown.length()), (60, None));
    }
}

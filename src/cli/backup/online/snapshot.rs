//! `metcd snapshot restore --into`: the online restore from a file of metcd or etcd.
//!
//! A snapshot has the versions of its keys in revision order, so one pass selects them without a store.

use std::path::Path;

use metcd_core::state::Record;
use metcd_core::state::command::MemberRecord;
use metcd_server::backup::Target;
use metcd_storage::snapshot::etcd::{EtcdFile, Import, is_etcd_file};
use metcd_storage::snapshot::{CHUNK_BYTES, RecordSource as _, SnapshotError, open_reader};

use super::args::OnlineArgs;
use super::cluster::Cluster;
use super::copy::CopyWriter;
use super::plan::{Coverage, OldKeys};
use super::write;
use crate::cli::CliError;
use crate::cli::backup::interrupt::Interrupt;
use crate::cli::backup::offline::{unusable, unusable_etcd_file};
use crate::cli::backup::spool::SnapshotInput;
use crate::cli::client::ClientArgs;
use crate::cli::io::output::warn;

type NextRecords = dyn FnMut() -> Result<Option<Vec<Record>>, SnapshotError>;

/// An open file. It is verified when `next_records` has returned `None`.
struct Content {
    /// `None` for a file of etcd.
    cluster_id: Option<u64>,
    revision: u64,
    compacted_revision: u64,
    next_records: Box<NextRecords>,
}

pub(in crate::cli) fn run(client: &ClientArgs, file: &Path, args: &OnlineArgs) -> Result<(), CliError> {
    let input = SnapshotInput::open(file)?;
    Interrupt::guard(|interrupt| {
        let cluster = Cluster::connect(client, args, interrupt)?;
        let current = cluster.copy_current_keys()?;
        let content = if is_etcd_file(&input.path) {
            open_etcd_file(&input)?
        } else {
            open(&input)?
        };
        write::run(&cluster, old_keys(&cluster, &input, content)?, current)
    })
}

fn open(input: &SnapshotInput) -> Result<Content, CliError> {
    let mut reader = open_reader(&input.path).map_err(|error| unusable(input, &error))?;
    Ok(Content {
        cluster_id: Some(reader.meta().cluster_id),
        revision: reader.meta().revision,
        compacted_revision: reader.meta().compacted_revision,
        next_records: Box::new(move || reader.next_records()),
    })
}

fn open_etcd_file(input: &SnapshotInput) -> Result<Content, CliError> {
    let import = EtcdFile::open(&input.path).and_then(|file| Import::read(file, &std::env::temp_dir()));
    let import = import.map_err(|error| unusable_etcd_file(input, &error))?;
    let summary = import.summary.clone();
    summary.warnings.iter().for_each(|warning| warn(&format!("warning: {warning}")));
    // Only the records of the keys are used, so the member is arbitrary.
    let member = MemberRecord {
        id: 1,
        ..MemberRecord::default()
    };
    let (_, mut records) = import.into_cluster(1, &[member]).map_err(CliError::failed)?;
    Ok(Content {
        cluster_id: None,
        revision: summary.revision,
        compacted_revision: summary.compacted_revision,
        next_records: Box::new(move || records.next_records(CHUNK_BYTES)),
    })
}

/// Reads the whole file, and copies the keys of the requested moment.
fn old_keys(cluster: &Cluster<'_>, input: &SnapshotInput, mut content: Content) -> Result<OldKeys, CliError> {
    let target = cluster.args.target();
    let retained = content.compacted_revision.max(1)..=content.revision;
    let not_covered = || {
        let (name, first, last) = (&input.name, retained.start(), retained.end());
        CliError::Failed(format!(
            "{target} cannot be restored from {name}: specify a --revision from {first} to {last}, or use another snapshot"
        ))
    };
    if matches!(target, Target::Revision(revision) if !retained.contains(&revision)) {
        return Err(not_covered());
    }
    let mut keys = CopyWriter::new();
    // The revision of the last change before the moment, if that change has a time.
    let mut dated_revision = None;
    let mut is_late = false;
    while let Some(records) = (content.next_records)().map_err(|error| unusable(input, &error))? {
        cluster.interrupt.check()?;
        for record in records {
            // With `--delete-new`, its empty state would delete all keys.
            if record.is_of_witness() {
                let name = &input.name;
                return Err(CliError::Failed(format!(
                    "{name} belongs to a witness and contains no keys: use a file from `metcd snapshot save`"
                )));
            }
            let Some((kv, time_ms)) = record.into_change().map_err(CliError::failed)? else {
                continue;
            };
            is_late |= match target {
                Target::Latest => false,
                Target::Revision(revision) => kv.mod_revision > revision,
                Target::Time(limit_ms) => time_ms > Some(limit_ms),
            };
            if is_late {
                continue;
            }
            dated_revision = time_ms.and(Some(kv.mod_revision));
            if cluster.span.contains(&kv.key) {
                keys.push(&kv)?;
            }
        }
    }
    let revision = match (target, dated_revision) {
        (Target::Latest, _) => content.revision,
        (Target::Revision(revision), _) => revision,
        (Target::Time(_), Some(revision)) if retained.contains(&revision) => revision,
        // A compacted change, or one without a time, can be after the moment.
        (Target::Time(_), Some(_) | None) => return Err(not_covered()),
    };
    // The choice of a file is the choice of its moment, unless the user has asked for a time that the file may not reach.
    let is_moment_chosen = is_late || !matches!(target, Target::Time(_));
    if !is_moment_chosen {
        warn(&format!(
            "warning: the snapshot ends at revision {revision}, before the requested time. Any later changes are missing"
        ));
    }
    let is_own = cluster.check_origin(content.cluster_id)?;
    Ok(OldKeys {
        is_from_history: false,
        keys: keys.finish()?,
        revision,
        coverage: Coverage {
            last_revision: is_own.then_some(content.revision),
            is_moment_chosen,
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use metcd_core::kv_store::MemoryStore;
    use metcd_core::state::{SnapshotView, State};
    use std::sync::Arc;

    #[test]
    fn only_the_snapshot_of_a_witness_has_its_mark() {
        let state = State::open(Arc::new(MemoryStore::new())).unwrap();
        let has_mark = |mut view: SnapshotView| view.next_records(CHUNK_BYTES).unwrap().unwrap().iter().any(Record::is_of_witness);
        assert!(has_mark(state.reader().witness_view().unwrap()));
        assert!(!has_mark(state.snapshot_view()));
    }
}

//! The checkpoint thread. It runs slow disk jobs sequentially, without blocking the log or the state machine.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::Receiver;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use metcd_core::replica::{self, Checkpoint, CheckpointJob, Fatal};
use metcd_core::state::SnapshotView;
use metcd_storage::snapshot::{self, files as snapshot_files};

use super::{Event, NodeShared};

/// The longest pause between two chunks of a snapshot.
const MAX_PAUSE: Duration = Duration::from_millis(20);

/// Work items, executed in order.
pub(super) enum CheckpointWork {
    Job(CheckpointJob<PathBuf>),
    /// Stops the thread.
    Close,
}

pub(super) fn spawn(work: Receiver<CheckpointWork>, shared: Arc<NodeShared>, dir: PathBuf) -> std::io::Result<JoinHandle<()>> {
    std::thread::Builder::new().name("checkpoints".into()).spawn(move || {
        while let Ok(CheckpointWork::Job(job)) = work.recv() {
            match job {
                CheckpointJob::Make(view) => make(*view, &shared, &dir),
                CheckpointJob::RemoveOlder(index) => log_failure(&dir, snapshot_files::remove_older(&dir, index)),
                CheckpointJob::Remove(file) => log_failure(&file, metcd_storage::disk::remove_gradually(&file)),
            }
        }
    })
}

fn make(view: SnapshotView, shared: &NodeShared, dir: &Path) {
    let index = view.applied.index;
    let begun = Instant::now();
    let result = if shared.store.survives_crashes() {
        match shared.store.sync() {
            // A failed store sync is fatal, like a failed log sync (rule 5). Without space, the store later writes a new file from memory.
            Err(error) if !metcd_storage::store::is_disk_full(&error) => return shared.fail(Fatal::new(error)),
            synced => synced.map(|()| 0).map_err(|error| error.to_string()),
        }
    } else {
        let file = snapshot_files::path_of(dir, index);
        let written = snapshot::write_file_paced(view, &file, &mut pacer(shared));
        written.map(|meta| meta.bytes).map_err(|error| error.to_string())
    };
    let made = match result {
        Ok(bytes) => {
            shared.metrics.snapshots_written.observe(begun.elapsed());
            // Also needed after a store sync: an installed snapshot is now durable in the store, so its file is obsolete.
            log_failure(dir, snapshot_files::remove_older(dir, index));
            Some(Checkpoint { index, bytes })
        }
        // The checkpoint can be retried because the log is retained.
        Err(error) => {
            tracing::warn!(%error, "could not write a snapshot, log compaction is postponed");
            None
        }
    };
    shared.send(Event::Replica(replica::Event::Durable(made)));
}

/// Logs a failed removal. The file only wastes space, and removal is retried at the next snapshot or start.
fn log_failure(path: &Path, result: std::io::Result<()>) {
    if let Err(error) = result {
        tracing::warn!(path = %path.display(), %error, "could not remove an obsolete snapshot");
    }
}

/// Returns a function that pauses a snapshot for two thirds of the time while clients write.
///
/// There are no pauses if the log grows faster than the snapshot, because only a complete snapshot allows a log compaction.
/// Neither are there pauses that would fill the memory with compacted history.
fn pacer(shared: &NodeShared) -> impl FnMut(u64) {
    let log_bytes = || shared.metrics.wal.entry_bytes.load(Ordering::Relaxed);
    let (log_at_start, mut resumed) = (log_bytes(), Instant::now());
    let (store_bytes, compacted_bytes) = (shared.store.bytes(), shared.reader.compacted_bytes());
    let must_hurry = move || {
        let (memory, growth) = (*shared.resources.memory.read(), || shared.store.bytes().saturating_sub(store_bytes));
        memory.snapshot_retains_too_much(growth, shared.reader.compacted_bytes().saturating_sub(compacted_bytes))
    };
    move |snapshot_bytes| {
        let appended = log_bytes() - log_at_start;
        if (1..snapshot_bytes).contains(&appended) && shared.life.is_running() && !must_hurry() {
            #[expect(clippy::disallowed_methods, reason = "the checkpoint thread runs no asynchronous tasks")]
            std::thread::sleep((2 * resumed.elapsed()).min(MAX_PAUSE));
        }
        resumed = Instant::now();
    }
}

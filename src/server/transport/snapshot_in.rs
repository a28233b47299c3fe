//! Receiving snapshots, one at a time. Each is streamed to a new file, synced, verified and passed to the replica.

use std::{
    future::Future,
    io::{self, ErrorKind},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use axum::body::HttpBody;
use axum::http::HeaderMap;
use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt as _;
use metcd_storage::disk::{Headroom, Unflushed, ensure_space, parent_of};
use metcd_storage::progress::Progress;
use parking_lot::Mutex;
use raft::eraftpb::Message;
use tokio::{fs::File, io::AsyncWriteExt as _, sync::Semaphore, time::timeout};

use super::{
    PeerService, checksum, validate,
    wire::{self, WireError},
};

/// Maximum size of the Raft message that precedes the data. It holds only metadata, a few bytes per member.
const MAX_HEAD_BYTES: usize = 64 << 10;

/// Time for which snapshots are rejected after the disk was full. The leader retries immediately and would fill the disk each time.
const FULL_DISK_BACKOFF: Duration = Duration::from_secs(10);

static NEXT_FILE: AtomicU64 = AtomicU64::new(0);

/// Failure to receive a snapshot.
#[derive(Debug, thiserror::Error)]
pub(super) enum ReceiveError {
    #[error("another snapshot is being received")]
    Occupied,
    #[error("the member's queue of peer messages is full")]
    Busy,
    #[error("malformed: {0}")]
    Malformed(#[from] WireError),
    #[error("invalid: {0}")]
    Invalid(String),
    #[error("the transfer was aborted: {0}")]
    Broken(String),
    #[error("no progress for {0:?}")]
    Stalled(Duration),
    #[error("snapshot verification failed: {0}")]
    Corrupt(String),
    #[error("cannot store the snapshot: {0}")]
    Io(#[from] io::Error),
}

/// Receives one snapshot at a time.
pub(super) struct Receiver {
    place: Arc<Semaphore>,
    /// Time at which a snapshot last failed for lack of disk space.
    full: Mutex<Option<Instant>>,
}

impl Receiver {
    pub(super) fn new() -> Receiver {
        Receiver {
            place: Arc::new(Semaphore::new(1)),
            full: Mutex::default(),
        }
    }

    /// Receives a snapshot that `from` sends to `to`. The file is removed on failure or cancellation.
    pub(super) async fn receive<B>(
        &self,
        service: &Arc<dyn PeerService>,
        (from, to): (u64, u64),
        headers: &HeaderMap,
        body: B,
        idle_timeout: Duration,
    ) -> Result<(), ReceiveError>
    where
        B: HttpBody<Data = Bytes> + Unpin,
        B::Error: std::fmt::Display,
    {
        let place = self.place.clone().try_acquire_owned().map_err(|_| ReceiveError::Occupied)?;
        let mut chunks = Chunks { body, idle_timeout };
        let (message, rest) = read_head(headers, &mut chunks).await?;
        validate::check_snapshot(&message, from, to).map_err(ReceiveError::Invalid)?;
        let directory = service.snapshot_dir();
        let mut incoming = Incoming::new(&directory, from, message.get_snapshot().get_metadata().index);
        if self.full.lock().is_some_and(|at| at.elapsed() < FULL_DISK_BACKOFF) {
            let what = format!("the disk was full less than {FULL_DISK_BACKOFF:?} ago");
            return Err(io::Error::new(ErrorKind::StorageFull, what).into());
        }
        let estimated_bytes = wire::number(headers, wire::SNAPSHOT_BYTES).unwrap_or(0);
        let written = write_durably(incoming.path(), estimated_bytes, rest, &mut chunks).await;
        if let Err(ReceiveError::Io(error)) = &written
            && metcd_storage::disk::is_full(error)
        {
            *self.full.lock() = Some(Instant::now());
            tracing::warn!(%error, "no disk space for the snapshot of the leader: free disk space");
        }
        written?;
        let service = service.clone();
        // The closure owns the permit and the file, so it completes even if the sender disconnects and this future is dropped.
        let accept = move || {
            let _place = place;
            service.verify_snapshot(&message, incoming.path()).map_err(ReceiveError::Corrupt)?;
            // The directory entry must be durable before the replica uses the file.
            std::fs::File::open(&directory)?.sync_all()?;
            service
                .snapshot_received(from, message, incoming.path().to_owned())
                .map_err(|_| ReceiveError::Busy)?;
            incoming.keep();
            Ok(())
        };
        tokio::task::spawn_blocking(accept)
            .await
            .map_err(|err| ReceiveError::Io(io::Error::other(err)))?
    }
}

/// Reads the body in chunks, with an idle timeout.
struct Chunks<B> {
    body: B,
    idle_timeout: Duration,
}

impl<B> Chunks<B>
where
    B: HttpBody<Data = Bytes> + Unpin,
    B::Error: std::fmt::Display,
{
    async fn next(&mut self) -> Result<Option<Bytes>, ReceiveError> {
        loop {
            let frame = within(self.idle_timeout, self.body.frame()).await?;
            let Some(frame) = frame else { return Ok(None) };
            if let Ok(data) = frame.map_err(|err| ReceiveError::Broken(err.to_string()))?.into_data() {
                return Ok(Some(data));
            }
        }
    }
}

async fn within<T>(limit: Duration, future: impl Future<Output = T>) -> Result<T, ReceiveError> {
    timeout(limit, future).await.map_err(|_| ReceiveError::Stalled(limit))
}

/// Reads the leading Raft message and returns it with the snapshot data that followed in the same chunk.
async fn read_head<B>(headers: &HeaderMap, chunks: &mut Chunks<B>) -> Result<(Message, Bytes), ReceiveError>
where
    B: HttpBody<Data = Bytes> + Unpin,
    B::Error: std::fmt::Display,
{
    let mut begin = BytesMut::new();
    while let Some(chunk) = chunks.next().await? {
        begin.extend_from_slice(&chunk);
        let so_far = begin.freeze();
        if let Some((message, end)) = wire::decode_first(&so_far, MAX_HEAD_BYTES)? {
            checksum::verify_body(headers, &so_far[..end]).map_err(|error| ReceiveError::Corrupt(error.to_string()))?;
            return Ok((message, so_far.slice(end..)));
        }
        // Reuse the buffer: copying it for each chunk would take quadratic time.
        begin = so_far.into();
    }
    Err(ReceiveError::Malformed(WireError("the body ends within the message".into())))
}

async fn write_durably<B>(path: &Path, estimated_bytes: u64, first: Bytes, chunks: &mut Chunks<B>) -> Result<(), ReceiveError>
where
    B: HttpBody<Data = Bytes> + Unpin,
    B::Error: std::fmt::Display,
{
    ensure_space(parent_of(path), estimated_bytes)?;
    let (mut progress, mut received) = (Progress::new("receiving a snapshot", estimated_bytes), 0);
    let mut file = File::create(path).await?;
    let mut unflushed = Unflushed::default();
    let mut headroom = Headroom::new(path);
    headroom.check(first.len())?;
    file.write_all(&first).await?;
    while let Some(chunk) = chunks.next().await? {
        headroom.check(chunk.len())?;
        file.write_all(&chunk).await?;
        received += chunk.len() as u64;
        progress.reach(received);
        if unflushed.add(chunk.len()) {
            file.flush().await?;
            file.sync_data().await?;
        }
    }
    file.flush().await?;
    file.sync_all().await?;
    Ok(())
}

/// A file that is removed on drop unless `keep` is set.
struct Incoming {
    path: PathBuf,
    keep: bool,
}

impl Incoming {
    /// Chooses a name that is unique in this process. A leftover file of an earlier process is overwritten.
    fn new(directory: &Path, from: u64, snapshot_index: u64) -> Incoming {
        let name = format!("incoming-{from}-{snapshot_index}-{}.tmp", NEXT_FILE.fetch_add(1, Relaxed));
        Incoming {
            path: directory.join(name),
            keep: false,
        }
    }

    fn path(&self) -> &Path {
        &self.path
    }

    fn keep(&mut self) {
        self.keep = true;
    }
}

impl Drop for Incoming {
    fn drop(&mut self) {
        if !self.keep
            && let Err(err) = std::fs::remove_file(&self.path)
            && err.kind() != ErrorKind::NotFound
        {
            tracing::warn!(
                path = %self.path.display(), error = %err,
                "cannot remove an incomplete snapshot"
            );
        }
    }
}

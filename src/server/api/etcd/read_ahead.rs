//! Reads the requests of a stream while its handler waits for the leader or for the client.
//!
//! `h2` charges 256 bytes for each small unread frame and closes the connection when half its window is used. A keep-alive has about
//! 15 bytes, so it is moved into a compact buffer. If that is full, reading stops and flow control applies.

use std::collections::VecDeque;
use std::sync::Arc;

use axum::body::Body;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

const CHUNK_BYTES: usize = 16 << 10;
/// 2 MiB per stream.
const MAX_STREAM_CHUNKS: usize = 128;
/// 64 MiB per member, in addition to one chunk per stream.
const MAX_MEMBER_CHUNKS: usize = 4096;

/// The read-ahead memory of a member.
pub(super) struct ReadAhead(Arc<Semaphore>);

impl Default for ReadAhead {
    fn default() -> ReadAhead {
        ReadAhead(Arc::new(Semaphore::new(MAX_MEMBER_CHUNKS)))
    }
}

impl ReadAhead {
    /// Reads `body` in a task, which ends when the returned body is dropped.
    pub(super) fn wrap(&self, body: Body) -> Body {
        let (sender, mut receiver) = mpsc::channel(1);
        tokio::spawn(forward(body, sender, self.0.clone()));
        Body::from_stream(stream::poll_fn(move |cx| receiver.poll_recv(cx)))
    }
}

async fn forward(body: Body, sender: mpsc::Sender<Result<Bytes, axum::Error>>, budget: Arc<Semaphore>) {
    let mut body = body.into_data_stream();
    let mut full: VecDeque<(Box<[u8]>, OwnedSemaphorePermit)> = VecDeque::new();
    let (mut last, mut is_open) = (Vec::new(), true);
    loop {
        if last.len() >= CHUNK_BYTES
            && full.len() < MAX_STREAM_CHUNKS
            && let Ok(permit) = budget.clone().try_acquire_many_owned((last.len() / CHUNK_BYTES) as u32)
        {
            full.push_back((std::mem::take(&mut last).into(), permit));
        }
        let has_data = !full.is_empty() || !last.is_empty();
        if !is_open && !has_data {
            return;
        }
        tokio::select! {
            biased;
            data = body.next(), if is_open && last.len() < CHUNK_BYTES => match data {
                Some(Ok(data)) => last.extend_from_slice(&data),
                Some(Err(error)) => return drop(sender.send(Err(error)).await),
                None => is_open = false,
            },
            Ok(slot) = sender.reserve(), if has_data => slot.send(Ok(match full.pop_front() {
                Some((chunk, _permit)) => chunk.into(),
                None => std::mem::take(&mut last).into(),
            })),
            () = sender.closed() => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    use super::*;

    #[tokio::test]
    async fn reads_up_to_each_limit_and_preserves_the_order() {
        for (budget, expected_chunks) in [(MAX_MEMBER_CHUNKS, MAX_STREAM_CHUNKS), (3, 3), (0, 0)] {
            let (read_ahead, read) = (ReadAhead(Arc::new(Semaphore::new(budget))), Arc::new(AtomicUsize::new(0)));
            let (counter, frames) = (read.clone(), (0..3000).map(|number| vec![number as u8; 1024]));
            let source = stream::iter(frames.clone()).map(move |frame| {
                counter.fetch_add(frame.len(), Relaxed);
                Ok::<_, axum::Error>(frame)
            });
            let body = read_ahead.wrap(Body::from_stream(source));
            for _ in 0..100 {
                tokio::task::yield_now().await;
            }
            // One more chunk is in the channel, and one is being filled.
            assert_eq!(read.load(Relaxed), (expected_chunks + 2) * CHUNK_BYTES);
            assert!(axum::body::to_bytes(body, usize::MAX).await.unwrap() == frames.collect::<Vec<_>>().concat());
            assert_eq!(read_ahead.0.available_permits(), budget);
        }
    }
}

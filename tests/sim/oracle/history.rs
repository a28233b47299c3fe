//! Collects the revision history from the simulated members.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use metcd_core::state::StateReader;
use metcd_core::state::reader::ReadError;
use metcd_core::state::watch::{Changes, EventKind, Watcher};

use crate::watching::everything;
pub use metcd_harness::oracles::history::{History, KeyChange};

/// Watches all changes of one process's state.
pub struct Auditor {
    watcher: Watcher,
    after: u64,
}

impl Auditor {
    /// Starts watching at the current revision.
    pub fn open(reader: &StateReader) -> Option<Auditor> {
        let after = reader.revision();
        let watcher = reader.watch(everything(), after).ok()?;
        Some(Auditor { watcher, after })
    }

    /// Records a member's changes since the last call. Reopens the watch if a snapshot replaced the state.
    pub fn follow(history: &mut History, auditor: &mut Option<Auditor>, reader: &StateReader) -> Result<(), String> {
        let Some(Auditor { watcher, after }) = auditor else {
            *auditor = Auditor::open(reader);
            return Ok(());
        };
        loop {
            match poll_watch(watcher) {
                Poll::Pending => return Ok(()),
                Poll::Ready(Ok(changes)) => {
                    for change in changes.iter() {
                        if change.revision <= *after {
                            return Err(format!("revision {} is delivered again after {after}", change.revision));
                        }
                        *after = change.revision;
                        history.take(change.revision, change.events.iter().map(key_change).collect())?;
                    }
                }
                Poll::Ready(Err(ReadError::Compacted { .. })) => {
                    *auditor = Auditor::open(reader);
                    return Ok(());
                }
                Poll::Ready(Err(error)) => return Err(format!("the history cannot be watched: {error}")),
            }
        }
    }
}

/// Converts a watch event to a key change.
pub fn key_change(event: &metcd_core::state::watch::Event) -> KeyChange {
    let key = String::from_utf8_lossy(&event.kv.key).into_owned();
    let value = (event.kind == EventKind::Put).then(|| String::from_utf8_lossy(&event.kv.value).into_owned());
    (key, value)
}

struct Flag(AtomicBool);

impl Wake for Flag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Polls a watch without blocking.
pub fn poll_watch(watcher: &mut Watcher) -> Poll<Result<Changes, ReadError>> {
    let flag = Arc::new(Flag(AtomicBool::new(false)));
    let waker = Waker::from(flag.clone());
    let mut next = pin!(watcher.next());
    loop {
        match next.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(found) => return Poll::Ready(found),
            Poll::Pending if flag.0.swap(false, Ordering::Relaxed) => {}
            Poll::Pending => return Poll::Pending,
        }
    }
}

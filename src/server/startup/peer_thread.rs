//! The single-threaded runtime for the replica, the peer streams and the peer listener.
//!
//! A put passes between these tasks six times before it commits. On separate threads, each wake-up would cost more than the work itself.
//! Clients, the log and the state machine use other threads. Tasks on this thread must not block.

use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

/// The thread and its tasks run until [`stop`](Self::stop) or until this value is dropped.
pub(crate) struct PeerThread {
    handle: Handle,
    stop: oneshot::Sender<()>,
    thread: std::thread::JoinHandle<()>,
}

impl PeerThread {
    pub(crate) fn start() -> std::io::Result<PeerThread> {
        let runtime = Builder::new_current_thread().enable_all().thread_name("metcd-peer-io").build()?;
        let handle = runtime.handle().clone();
        let (stop, stopped) = oneshot::channel();
        let thread = std::thread::Builder::new().name("peers".into()).spawn(move || {
            // A dropped sender also stops the thread.
            let _ = runtime.block_on(stopped);
            // Do not wait for blocking tasks, such as snapshot reads.
            runtime.shutdown_background();
        })?;
        Ok(PeerThread { handle, stop, thread })
    }

    /// Returns the handle for spawning tasks.
    pub(crate) fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Cancels the tasks and joins the thread.
    pub(crate) async fn stop(self) {
        let _ = self.stop.send(());
        let thread = self.thread;
        if !matches!(tokio::task::spawn_blocking(move || thread.join()).await, Ok(Ok(()))) {
            tracing::error!("the peer thread exited abnormally");
        }
    }
}

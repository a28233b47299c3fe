//! The client listener. It accepts requests during startup and reports a failed start: see [`front::Starting`].

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::{Descriptors, ServerError, bind, certificate, serve_limits};
use crate::config::Config;
use crate::front;
use crate::runtime::{NodeShared, Phase};
use crate::serve::{self, ServeLimits, ServeStats};

/// Time for sending the last responses after a failed start.
const LAST_ANSWERS_WITHIN: Duration = Duration::from_secs(1);

/// Serves clients while the member starts.
pub(super) struct Clients {
    api: front::Starting,
    member: Arc<AtomicU64>,
    stats: Arc<ServeStats>,
    running: oneshot::Sender<Arc<NodeShared>>,
    server: JoinHandle<()>,
}

impl Clients {
    /// Binds the listener. `id` is `None` if the member ID is not assigned yet.
    pub async fn listen(config: &Config, id: Option<u64>) -> Result<Clients, ServerError> {
        let listener = bind("clients", "--listen-client", config.listen.client).await?;
        let member = Arc::new(AtomicU64::new(id.unwrap_or(0)));
        let api = front::Starting::new(config, member.clone());
        let stats = Arc::new(ServeStats::default());
        let (running, is_running) = oneshot::channel();
        let server = tokio::spawn(serve::serve_with(
            listener,
            certificate::acceptor(&config.tls_client, &stats)?,
            api.clone(),
            ServeLimits {
                open_files: Descriptors::of(config).clients,
                idle_timeout: config.limits.idle_timeout,
                ..serve_limits(config, member.clone())
            },
            stats.clone(),
            async {
                // The channel is closed if the start fails.
                if let Ok(shared) = is_running.await {
                    stopping(shared).await;
                }
            },
        ));
        Ok(Clients {
            api,
            member,
            stats,
            running,
            server,
        })
    }

    /// Sets the member ID once it is assigned.
    pub fn set_member(&self, id: u64) {
        self.member.store(id, Ordering::Relaxed);
    }

    pub fn stats(&self) -> Arc<ServeStats> {
        self.stats.clone()
    }

    /// Routes requests to the member. The returned task ends when the last connection closes during shutdown.
    pub fn started(self, api: front::Service, shared: Arc<NodeShared>) -> JoinHandle<()> {
        tokio::spawn(expose_addresses(self.stats.clone(), shared.clone()));
        self.api.started(api);
        // Fails only if the listener has stopped.
        let _ = self.running.send(shared);
        self.server
    }

    /// Fails the waiting requests after a failed start.
    pub async fn give_up(self) {
        self.api.give_up();
        drop(self.running);
        // Remaining connections are closed at exit.
        let _ = timeout(LAST_ANSWERS_WITHIN, self.server).await;
    }
}

/// Records client addresses once authentication is enabled.
async fn expose_addresses(stats: Arc<ServeStats>, shared: Arc<NodeShared>) {
    tokio::select! {
        () = shared.reader.wait_auth_enabled() => {
            stats.expose_addresses();
            stats.set_authentication(true);
        }
        () = stopping(shared.clone()) => {}
    }
}

/// Resolves when shutdown begins.
async fn stopping(shared: Arc<NodeShared>) {
    // A closed channel also means shutdown.
    let _ = shared.phases().wait_for(|phase| *phase != Phase::Running).await;
}

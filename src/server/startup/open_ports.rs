//! Warnings about listeners that authentication does not protect.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use metcd_setup::config::advice::AUTH_ENABLE;

use crate::raft_loop::NodeShared;

const INTERVAL: Duration = Duration::from_millis(500);

/// Logs the warnings once authentication is enabled.
pub(crate) async fn warn_of(warnings: Vec<String>, shared: Arc<NodeShared>) {
    shared.reader.wait_auth_enabled().await;
    for warning in warnings {
        tracing::warn!("{warning}");
    }
}

/// Warns about an open client listener without authentication: at startup, and after each `auth disable`.
pub(crate) async fn warn_without_authentication(
    address: Option<SocketAddr>,
    shared: Arc<NodeShared>,
    awaits_auth: Option<Arc<AtomicBool>>,
) {
    let Some(address) = address else { return };
    let mut was_open = false;
    while shared.life.is_running() {
        let is_awaiting = awaits_auth.as_ref().is_some_and(|flag| flag.load(Ordering::Relaxed));
        if !is_awaiting && shared.serving().is_ok() {
            let is_open = !shared.reader.is_auth_enabled();
            if is_open && !was_open {
                tracing::warn!(
                    "authentication is disabled: any client that reaches listen.client = \"{address}\" can read and change all keys without credentials. Run {AUTH_ENABLE}"
                );
            }
            was_open = is_open;
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

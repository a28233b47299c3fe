//! Peer TLS, enabled by `tls.peer.secret_file`.

use std::sync::Arc;
use std::time::Duration;

use super::ServerError;
use super::reload::Schedule;
use crate::config::{Config, PlainHttp};
use crate::serve::Acceptor;
use crate::tls::{Gauge, PeerKeyError, PeerKeys, Security};

/// Minimum interval between incoming handshakes, which share a thread with Raft.
const PAUSE: Duration = Duration::from_millis(10);

fn refused(error: PeerKeyError) -> ServerError {
    ServerError::Config(format!("tls.peer.secret_file: {error}"))
}

/// Returns the TLS settings for connections to peers.
pub(super) fn security(config: &Config) -> Result<Security, ServerError> {
    let Some(file) = &config.tls_peer.secret_file else {
        return Ok(Security::None);
    };
    let keys = PeerKeys::open(file).map_err(refused)?;
    Ok(Security::ByKeys {
        config: keys.client_config().map_err(refused)?,
        keys,
        plain: (config.tls_peer.plain == PlainHttp::Accept).then(Gauge::default),
    })
}

/// Creates the acceptor and starts watching the secret file. `client_url` is reported to clients that use the wrong port.
pub(super) fn acceptor(security: &Security, client_url: &str) -> Result<Option<Arc<Acceptor>>, ServerError> {
    let Security::ByKeys { keys, plain, .. } = security else {
        return Ok(None);
    };
    let config = keys.server_config().map_err(refused)?;
    let acceptor = Arc::new(Acceptor::new(config, plain.is_some()).for_members(PAUSE, client_url.to_owned()));
    tokio::spawn(keep_current(keys.clone(), acceptor.clone()));
    Ok(Some(acceptor))
}

/// Reloads changed secrets and closes existing connections, so that a removed secret loses access.
async fn keep_current(keys: Arc<PeerKeys>, acceptor: Arc<Acceptor>) {
    let mut said = String::new();
    let mut schedule = Schedule::new();
    loop {
        schedule.due().await;
        match keys.refresh() {
            Ok(false) => said.clear(),
            Ok(true) => {
                acceptor.end_connections();
                tracing::info!("reloaded the peer TLS secrets");
            }
            Err(error) => {
                let error = error.to_string();
                if error != said {
                    tracing::error!(error, "cannot reload the peer TLS secrets; keeping the previous secrets");
                    said = error;
                }
            }
        }
    }
}

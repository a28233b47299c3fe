//! Peer TLS, enabled by `tls.peer.secret_file` or `tls.peer.cert`.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use super::ServerError;
use super::certificate::ExpiryWarning;
use super::reload::Schedule;
use crate::config::{Config, PeerCredential, PlainHttp};
use crate::serve::Acceptor;
use crate::tls::{CertFiles, Gauge, PeerFiles, PeerKeyError, PeerKeys, Policy, Security};

/// Minimum interval between incoming handshakes, which share a thread with Raft.
const PAUSE: Duration = Duration::from_millis(10);

fn refused(error: PeerKeyError) -> ServerError {
    let key = match error {
        PeerKeyError::Certificate(_) => "tls.peer",
        PeerKeyError::Read { .. } | PeerKeyError::Secret { .. } | PeerKeyError::Key(_) => "tls.peer.secret_file",
    };
    ServerError::Config(format!("{key}: {error}"))
}

/// Returns the TLS settings for connections to peers.
pub(super) fn security(config: &Config) -> Result<Security, ServerError> {
    let tls = &config.tls_peer;
    if !tls.is_enabled() {
        return Ok(Security::None);
    }
    let certificate = tls.cert.clone().zip(tls.key.clone()).map(|(cert, key)| CertFiles {
        cert,
        key,
        ca: tls.ca.clone(),
        crl: tls.crl.clone(),
        policy: Policy {
            allowed_names: tls.allowed_names.clone(),
            ..Policy::default()
        },
    });
    let files = PeerFiles {
        secret: tls.secret_file.clone(),
        certificate,
        prefers_certificate: tls.present == PeerCredential::Cert,
    };
    let keys = PeerKeys::load(files).map_err(refused)?;
    Ok(Security::ByKeys {
        config: keys.client_config().map_err(refused)?,
        keys,
        plain: (config.tls_peer.plain == PlainHttp::Accept).then(Gauge::default),
    })
}

/// Creates the acceptor and starts watching the files.
pub(super) fn acceptor(security: &Security, config: &Config) -> Result<Option<Arc<Acceptor>>, ServerError> {
    let Security::ByKeys { keys, plain, .. } = security else {
        return Ok(None);
    };
    let acceptor = Acceptor::new(keys.server_config().map_err(refused)?, plain.is_some());
    let acceptor = Arc::new(acceptor.for_members(PAUSE, config.advertise.client_url.clone()));
    let cert = config.tls_peer.cert.clone();
    if cert.is_some() {
        acceptor.verify_with(keys.clone());
    }
    tokio::spawn(keep_current(keys.clone(), cert, acceptor.clone()));
    Ok(Some(acceptor))
}

/// Reloads changed files and closes existing connections, so that a removed secret or a revoked certificate loses access.
async fn keep_current(keys: Arc<PeerKeys>, cert: Option<PathBuf>, acceptor: Arc<Acceptor>) {
    let (mut logged, mut warning) = (String::new(), ExpiryWarning::default());
    let mut schedule = Schedule::new();
    loop {
        if let Some((file, expires)) = cert.as_ref().zip(keys.expires()) {
            warning.check("tls.peer.cert", file, expires);
        }
        schedule.due().await;
        match keys.refresh() {
            Ok(false) => logged.clear(),
            Ok(true) => {
                acceptor.end_connections();
                tracing::info!("reloaded the peer TLS secrets and certificates");
            }
            Err(error) => {
                let error = error.to_string();
                if error != logged {
                    tracing::error!(
                        error,
                        "cannot reload the peer TLS secrets and certificates; keeping the previous files"
                    );
                    logged = error;
                }
            }
        }
    }
}

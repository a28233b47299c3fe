//! Peer TLS, enabled by `tls.peer.secret_file` or `tls.peer.cert`.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use metcd_setup::config::{Config, PeerCredential, PeersWithoutCa, PlainHttp};
use metcd_setup::tls::{CertFiles, Gauge, PeerFiles, PeerKeyError, PeerKeys, Policy, Security, Verification};

use super::ServerError;
use super::certificate::ExpiryWarning;
use super::reload::Schedule;
use crate::listener::Acceptor;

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
    let as_etcd = config.as_etcd.as_ref();
    let without_ca = as_etcd
        .filter(|_| tls.cert.is_some() && tls.ca.is_none())
        .map(|etcd| etcd.peers_without_ca);
    let certificate = tls.cert.clone().zip(tls.key.clone()).map(|(cert, key)| CertFiles {
        cert,
        key,
        ca: tls.ca.clone(),
        crl: tls.crl.clone(),
        policy: Policy {
            allowed_names: tls.allowed_names.clone(),
            uses_system_cas: without_ca.is_some_and(|mode| mode != PeersWithoutCa::Unverified),
            follows_etcd: as_etcd.is_some(),
            ..Policy::default()
        },
    });
    let client = as_etcd.and_then(|etcd| etcd.peer_client.clone()).map(|(cert, key)| CertFiles {
        cert,
        key,
        policy: Policy {
            follows_etcd: true,
            ..Policy::default()
        },
        ..CertFiles::default()
    });
    let files = PeerFiles {
        client,
        verification: match without_ca {
            None | Some(PeersWithoutCa::Mutual) => Verification::Mutual,
            Some(PeersWithoutCa::ServerOnly) => Verification::ServerOnly,
            Some(PeersWithoutCa::Unverified) => Verification::None,
        },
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
    let as_etcd = config.as_etcd.clone().unwrap_or_default();
    let acceptor = acceptor.with_separate_peer_certificates(as_etcd.peer_client.is_some());
    let acceptor = Arc::new(acceptor.for_members(PAUSE, config.advertise.client_url.clone()));
    let cert = config.tls_peer.cert.clone();
    // Without this verifier, only the handshake checks a certificate, and the transport does not see its names.
    if cert.is_some() && !as_etcd.skips_peer_names {
        acceptor.verify_with(keys.clone());
    }
    super::spawn(keep_current(keys.clone(), cert, acceptor.clone()));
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

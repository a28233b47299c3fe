//! Loads and reloads the certificate of the client listener, and warns before it expires.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::ServerError;
use super::reload::Schedule;
use crate::config::{PlainHttp, TlsClientConfig};
use crate::serve::{Acceptor, ServeStats};
use crate::tls::{CertFiles, Contents, Usable};

/// Interval between expiry warnings.
const DAY: Duration = Duration::from_secs(86_400);
/// Days before expiry at which the warnings start.
const WARN_DAYS: i64 = 30;

/// Reads the certificate if TLS is configured.
pub(super) fn read(config: &TlsClientConfig) -> Result<Option<(CertFiles, Contents, Usable)>, ServerError> {
    let (Some(cert), Some(key)) = (config.cert.clone(), config.key.clone()) else {
        return Ok(None);
    };
    let files = CertFiles { cert, key };
    let failed = |error| ServerError::Config(format!("tls.client: {error}"));
    let contents = files.read().map_err(failed)?;
    let usable = files.load(&contents).map_err(failed)?;
    Ok(Some((files, contents, usable)))
}

/// Creates the TLS acceptor, if configured, and starts watching its files.
pub(super) fn acceptor(config: &TlsClientConfig, stats: &Arc<ServeStats>) -> Result<Option<Arc<Acceptor>>, ServerError> {
    let Some((files, contents, usable)) = read(config)? else {
        return Ok(None);
    };
    stats.set_certificate_end(usable.ends);
    if files.is_key_public() {
        tracing::warn!(key = %files.key.display(), "tls.client.key is readable by all users of this machine: run chmod o= on it");
    }
    let acceptor = Arc::new(Acceptor::new(usable.config, config.plain == PlainHttp::Accept));
    tokio::spawn(keep_current(files, Some(contents), acceptor.clone(), stats.clone()));
    Ok(Some(acceptor))
}

/// Replaces the certificate and the key together if they match. Otherwise the previous pair stays in use.
async fn keep_current(files: CertFiles, mut seen: Option<Contents>, acceptor: Arc<Acceptor>, stats: Arc<ServeStats>) {
    let mut warned_at: Option<Instant> = None;
    let mut schedule = Schedule::new();
    loop {
        let days_left = stats.view().certificate_seconds.unwrap_or(i64::MAX) / 86_400;
        if days_left < WARN_DAYS && warned_at.is_none_or(|at| at.elapsed() >= DAY) {
            warned_at = Some(Instant::now());
            tracing::warn!(days_left, cert = %files.cert.display(), "tls.client.cert expires soon or has expired");
        }
        schedule.due().await;
        let found = files.read();
        if found.as_ref().ok() == seen.as_ref() {
            continue;
        }
        seen = found.as_ref().ok().cloned();
        match found.and_then(|contents| files.load(&contents)) {
            Ok(usable) => {
                acceptor.replace(usable.config);
                stats.set_certificate_end(usable.ends);
                warned_at = None;
                tracing::info!("reloaded the certificate for clients");
            }
            Err(error) => {
                stats.note_certificate_error();
                tracing::error!(%error, "cannot reload the certificate for clients; keeping the previous certificate");
            }
        }
    }
}

//! Loads and reloads the TLS files of the client listener, and warns before a certificate expires.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use metcd_setup::config::{Config, PlainHttp, TlsVersion};
use metcd_setup::tls::time::seconds_until;
use metcd_setup::tls::{CertFiles, Contents, Policy, Usable};
use tokio::time::Instant;

use super::ServerError;
use super::reload::Schedule;
use crate::listener::{Acceptor, ServeStats};

/// Interval between expiry warnings.
pub(super) const DAY: Duration = Duration::from_secs(86_400);
/// Days before expiry at which the warnings start.
const WARN_DAYS: i64 = 30;

/// Reads the files if TLS is configured.
pub(super) fn read(config: &Config) -> Result<Option<(CertFiles, Contents, Usable)>, ServerError> {
    let (as_etcd, config) = (config.as_etcd.as_ref(), &config.tls_client);
    let (Some(cert), Some(key)) = (config.cert.clone(), config.key.clone()) else {
        return Ok(None);
    };
    let files = CertFiles {
        cert,
        key,
        ca: config.ca.clone(),
        crl: config.crl.clone(),
        policy: Policy {
            require_cert: config.require_cert,
            allowed_names: config.allowed_names.clone(),
            require_tls13: config.min_version == TlsVersion::V13,
            require_tls12: as_etcd.is_some_and(|etcd| etcd.clients_need_tls12),
            cipher_suites: config.cipher_suites.clone(),
            uses_system_cas: as_etcd.is_some_and(|etcd| etcd.clients_use_system_cas),
            follows_etcd: as_etcd.is_some(),
        },
    };
    let failed = |error| ServerError::Config(format!("tls.client: {error}"));
    let contents = files.read().map_err(failed)?;
    let usable = files.load(&contents).map_err(failed)?;
    Ok(Some((files, contents, usable)))
}

/// Creates the TLS acceptor, if configured, and starts watching its files.
pub(super) fn acceptor(config: &Config, stats: &Arc<ServeStats>) -> Result<Option<Arc<Acceptor>>, ServerError> {
    let Some((files, contents, usable)) = read(config)? else {
        return Ok(None);
    };
    if files.is_key_public() {
        tracing::warn!(key = %files.key.display(), "tls.client.key is readable by all users of this machine: run chmod o= on it");
    }
    let acceptor = Acceptor::new(usable.config.clone(), config.tls_client.plain == PlainHttp::Accept);
    let acceptor = Arc::new(acceptor.authenticating_users(config.tls_client.cert_auth));
    let expires = install(usable, &acceptor, stats);
    super::spawn(keep_current(files, (Some(contents), expires), acceptor.clone(), stats.clone()));
    Ok(Some(acceptor))
}

/// Returns the expiry time of the installed certificate.
fn install(usable: Usable, acceptor: &Acceptor, stats: &ServeStats) -> i64 {
    acceptor.replace(usable.config);
    if let Some(verifier) = usable.verifier {
        acceptor.verify_with(verifier);
    }
    stats.set_certificate_end(usable.ends);
    usable.ends
}

/// Replaces all files together if they are valid. Otherwise the previous files stay in use.
async fn keep_current(files: CertFiles, (mut seen, mut expires): (Option<Contents>, i64), acceptor: Arc<Acceptor>, stats: Arc<ServeStats>) {
    let mut warning = ExpiryWarning::default();
    let mut schedule = Schedule::new();
    loop {
        warning.check("tls.client.cert", &files.cert, expires);
        schedule.due().await;
        let found = files.read();
        if found.as_ref().ok() == seen.as_ref() {
            continue;
        }
        seen = found.as_ref().ok().cloned();
        match found.and_then(|contents| files.load(&contents)) {
            Ok(usable) => {
                expires = install(usable, &acceptor, &stats);
                tracing::info!("reloaded the certificate for clients");
            }
            Err(error) => {
                stats.note_certificate_error();
                tracing::error!(%error, "cannot reload the certificate for clients; keeping the previous certificate");
            }
        }
    }
}

/// Warns once a day about a certificate that expires soon.
#[derive(Default)]
pub(super) struct ExpiryWarning(Option<(i64, Instant)>);

impl ExpiryWarning {
    /// `expires` is a Unix timestamp. A replaced certificate gets its own first warning.
    pub(super) fn check(&mut self, key: &str, file: &Path, expires: i64) {
        let days_left = seconds_until(expires) / 86_400;
        if days_left < WARN_DAYS && self.0.is_none_or(|(warned_of, at)| warned_of != expires || at.elapsed() >= DAY) {
            self.0 = Some((expires, Instant::now()));
            tracing::warn!(days_left, cert = %file.display(), "{key} expires soon or has expired");
        }
    }
}

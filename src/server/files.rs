//! Validates the files that a configuration refers to.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use super::certificate::DAY;
use super::reload::Schedule;
use super::{ServerError, backup_destination, certificate, first_admin, join, peer_tls};
use crate::config::Config;
use crate::tls::{
    Description, describe_ca_pem, describe_pem, describe_server_pem, expired_lists, unsupported_in_ca_file, unsupported_in_chain,
};

/// Returns an error for each unusable file.
pub fn problems(config: &Config) -> Vec<ServerError> {
    let unless_generated = |cert: &Option<PathBuf>, result| match &config.as_etcd {
        Some(etcd) if etcd.will_generate(cert.as_deref()) => Ok(()),
        Some(_) | None => result,
    };
    let checks = [
        unless_generated(&config.tls_client.cert, certificate::read(config).map(drop)),
        unless_generated(&config.tls_peer.cert, peer_tls::security(config).map(drop)),
        first_admin::read_root_token(&config.auth).map(drop).map_err(ServerError::Refused),
        backup_destination(config).map(drop),
        // These files may be deleted after the member has joined.
        if config.is_to_join() && !config.cluster.join.is_empty() {
            join::client(config).map(drop)
        } else {
            Ok(())
        },
    ];
    checks.into_iter().filter_map(Result::err).collect()
}

/// Returns problems that do not prevent startup, but make TLS connections fail now or soon.
pub fn certificate_warnings(config: &Config) -> Vec<String> {
    let url: http::Uri = config.advertise.client_url.parse().unwrap_or_default();
    let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
    let mut warnings = flaws("tls.client.cert", &config.tls_client.cert, |pem| describe_server_pem(pem, host));
    warnings.extend(flaws("tls.peer.cert", &config.tls_peer.cert, describe_pem));
    warnings.extend(flaws("cluster.join_ca", &config.cluster.join_ca, describe_ca_pem));
    warnings.extend(trust_warnings(config));
    warnings.extend(unsupported_peer_chains(config));
    // The CA of the clients has usually issued the certificate of the server too.
    if let (Some(cert), Some(ca)) = (&config.tls_client.cert, &config.tls_client.ca) {
        warnings.extend(unsupported_chain("tls.client.cert", cert, ca));
    }
    warnings
}

/// Returns the reasons for which clients or peers that work with etcd can be rejected. They do not prevent startup.
pub(crate) fn unsupported_certificates(config: &Config) -> Vec<String> {
    // The certificates of the clients are unknown, so each feature of their CA counts.
    let of_client_cas = flaws("tls.client.ca", &config.tls_client.ca, unsupported_in_ca_file)
        .into_iter()
        .map(|flaw| format!("{flaw}. If no client has a certificate from this CA, remove it from that file instead"));
    of_client_cas.chain(unsupported_peer_chains(config)).collect()
}

fn unsupported_peer_chains(config: &Config) -> impl Iterator<Item = String> {
    let separate = config.as_etcd.as_ref().and_then(|etcd| etcd.peer_client.as_ref());
    let chains = [
        ("tls.peer.cert", config.tls_peer.cert.as_ref()),
        ("--peer-client-cert-file", separate.map(|(cert, _key)| cert)),
    ];
    chains
        .into_iter()
        .filter_map(|(key, cert)| unsupported_chain(key, cert?, config.tls_peer.ca.as_ref()?))
}

fn unsupported_chain(key: &str, cert: &Path, ca: &Path) -> Option<String> {
    // `problems` reports unreadable files.
    let cause = unsupported_in_chain(&std::fs::read(cert).ok()?, &std::fs::read(ca).ok()?)?;
    Some(format!(
        "{key}: members and the command line reject {}, because {cause}",
        cert.display()
    ))
}

/// Returns the problems of the CA files and the revocation lists.
fn trust_warnings(config: &Config) -> Vec<String> {
    let (client, peer) = (&config.tls_client, &config.tls_peer);
    let mut warnings = Vec::new();
    for (section, ca, crl) in [("tls.client", &client.ca, &client.crl), ("tls.peer", &peer.ca, &peer.crl)] {
        warnings.extend(flaws(&format!("{section}.ca"), ca, describe_ca_pem));
        let Some(file) = crl else { continue };
        let expired = expired_lists(&std::fs::read(file).unwrap_or_default());
        warnings.extend(expired.iter().map(|issuer| {
            let file = file.display();
            format!("{section}.crl: the list of {issuer} in {file} has expired and can lack newer revocations: replace it")
        }));
    }
    warnings
}

fn flaws(key: &str, file: &Option<PathBuf>, describe: impl Fn(&[u8]) -> Vec<Description>) -> Vec<String> {
    let Some(file) = file else { return Vec::new() };
    // `problems` reports unreadable files.
    let certificates = describe(&std::fs::read(file).unwrap_or_default());
    let each = certificates
        .iter()
        .flat_map(|one| one.flaws.iter().map(|flaw| (&one.subject, flaw)));
    each.map(|(subject, flaw)| format!("{key}: replace the certificate {subject} in {}: {flaw}", file.display()))
        .collect()
}

/// Logs each problem of the CA files and the revocation lists when it appears, and again every day.
pub(super) async fn watch_trust(config: Arc<Config>) {
    let (mut schedule, mut logged, mut since) = (Schedule::new(), Vec::new(), Instant::now());
    loop {
        let warnings = trust_warnings(&config);
        if warnings != logged || since.elapsed() >= DAY {
            warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
            (logged, since) = (warnings, Instant::now());
        }
        schedule.due().await;
    }
}

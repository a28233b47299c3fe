//! Validates the files that a configuration refers to.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use metcd_setup::config::{Config, PeersWithoutCa};
use metcd_setup::tls::{
    Description, RevocationGaps, Usage, describe_ca_pem, describe_pem, describe_server_pem, expired_lists, rejection_of_chain,
    revoked_in_ca_file, unsupported_in_ca_file, without_usage_in_ca_file,
};

use super::certificate::DAY;
use super::reload::Schedule;
use super::{ServerError, backup_destination, certificate, first_admin, join, peer_tls};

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
    for (key, ca, usage) in [
        ("tls.client.ca", &config.tls_client.ca, Usage::Client),
        ("cluster.join_ca", &config.cluster.join_ca, Usage::Server),
    ] {
        warnings.extend(flaws(key, ca, |pem| without_usage_in_ca_file(pem, usage)));
    }
    warnings.extend(rejected_peer_chains(config));
    // The CA files of the other side are unknown. One of the member's own files usually has the same CA.
    let authorities = [&config.tls_client.ca, &config.cluster.join_ca, &config.tls_peer.ca];
    for (key, cert, usage) in [
        ("tls.client.cert", &config.tls_client.cert, Usage::Server),
        ("cluster.join_cert", &config.cluster.join_cert, Usage::Client),
    ] {
        let mut candidates = authorities.into_iter().flatten().map(Some).chain([None]);
        warnings.extend(candidates.find_map(|ca| rejected_chain(key, cert.as_ref(), ca, usage)));
    }
    warnings
}

/// Returns the reasons for which clients or peers that work with etcd can be rejected. They do not prevent startup.
pub fn unsupported_certificates(config: &Config) -> Vec<String> {
    // The certificates of the clients are unknown, so each feature of their CA counts.
    let of_client_cas = flaws("tls.client.ca", &config.tls_client.ca, unsupported_in_ca_file)
        .into_iter()
        .map(|flaw| format!("{flaw}. If no client has a certificate from this CA, remove it from that file instead"));
    of_client_cas.chain(rejected_peer_chains(config)).collect()
}

fn rejected_peer_chains(config: &Config) -> Vec<String> {
    let peer = &config.tls_peer;
    let check = |key, cert, usage| rejected_chain(key, cert, peer.ca.as_ref(), usage);
    let as_server = check("tls.peer.cert", peer.cert.as_ref(), Usage::Server);
    let etcd = config.as_etcd.as_ref();
    let without_ca = etcd.filter(|_| peer.ca.is_none()).map(|etcd| etcd.peers_without_ca);
    let as_client = match without_ca {
        Some(PeersWithoutCa::Unverified) => return Vec::new(),
        Some(PeersWithoutCa::ServerOnly) => None,
        Some(PeersWithoutCa::Mutual) | None => match etcd.and_then(|etcd| etcd.peer_client.as_ref()) {
            Some((cert, _key)) => check("--peer-client-cert-file", Some(cert), Usage::Client),
            None => check("tls.peer.cert", peer.cert.as_ref(), Usage::Client),
        },
    };
    let mut rejections = Vec::from_iter(as_server.into_iter().chain(as_client));
    rejections.dedup();
    rejections
}

fn rejected_chain(key: &str, cert: Option<&PathBuf>, ca: Option<&PathBuf>, usage: Usage) -> Option<String> {
    let cert = cert?;
    // `problems` reports unreadable files.
    let ca = ca.map(std::fs::read).transpose().ok()?;
    let cause = rejection_of_chain(&std::fs::read(cert).ok()?, ca.as_deref(), usage)?;
    Some(format!(
        "{key}: members and the command line reject {}, because {cause}",
        cert.display()
    ))
}

/// Returns a text for each certificate of a CA file that admits nobody because of a revocation.
pub fn revoked_authorities(config: &Config) -> Vec<String> {
    let (client, peer) = (&config.tls_client, &config.tls_peer);
    let read = |file| std::fs::read(file).unwrap_or_default();
    let mut texts = Vec::new();
    for (section, ca, crl) in [("tls.client", &client.ca, &client.crl), ("tls.peer", &peer.ca, &peer.crl)] {
        let (Some(ca), Some(file)) = (ca, crl) else { continue };
        let subjects = revoked_in_ca_file(&read(ca), &read(file));
        let (ca, file) = (ca.display(), file.display());
        texts.extend(subjects.iter().map(|subject| {
            format!(
                "{section}.ca: the certificate {subject} in {ca}, or its issuer, is revoked in {file}, so it admits no client or peer: \
                 if the revocation is a mistake, issue the revoked certificate again and add it to {ca}"
            )
        }));
    }
    texts
}

/// Returns the problems of the CA files and the revocation lists.
fn trust_warnings(config: &Config) -> Vec<String> {
    let (client, peer) = (&config.tls_client, &config.tls_peer);
    let mut warnings = revoked_authorities(config);
    for (section, ca, crl) in [("tls.client", &client.ca, &client.crl), ("tls.peer", &peer.ca, &peer.crl)] {
        warnings.extend(flaws(&format!("{section}.ca"), ca, describe_ca_pem));
        let Some(file) = crl else { continue };
        let lists = std::fs::read(file).unwrap_or_default();
        if let Some(ca) = ca {
            let gaps = RevocationGaps::of(&std::fs::read(ca).unwrap_or_default(), &lists);
            let ca = ca.display();
            warnings.extend(gaps.ambiguous.iter().map(|subject| {
                format!(
                    "{section}.ca: the certificate {subject} in {ca} still admits clients and peers that omit it, because only another CA \
                     with the name of its issuer has revoked its serial number: to revoke it, add it to the list of its issuer's key. \
                     To keep it, replace it in {ca} with a certificate that has the same key and another serial number"
                )
            }));
            warnings.extend(gaps.unchecked_issuers.iter().map(|issuer| {
                format!(
                    "{section}.ca: {ca} has an intermediate without its issuer {issuer}, so a revocation of that issuer has no effect: \
                     if it is below a root in {ca}, add it to that file"
                )
            }));
        }
        let expired = expired_lists(&lists);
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
        let config = config.clone();
        // A list with 20,000 revocations takes about 0.3 s.
        let Ok(warnings) = tokio::task::spawn_blocking(move || trust_warnings(&config)).await else {
            return;
        };
        if warnings != logged || since.elapsed() >= DAY {
            warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
            (logged, since) = (warnings, Instant::now());
        }
        schedule.due().await;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Reading a pipe without a writer stands for the parsing of a large list.
    #[test]
    fn a_slow_check_of_a_revocation_list_delays_no_other_task() {
        let directory = tempfile::tempdir().unwrap();
        let pipe = directory.path().join("crl.pem");
        assert!(std::process::Command::new("mkfifo").arg(&pipe).status().unwrap().success());
        let mut config = Config::default();
        config.tls_client.crl = Some(pipe.clone());
        let (done, finished) = std::sync::mpsc::sync_channel(1);
        std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
            runtime.spawn(watch_trust(Arc::new(config)));
            // The second task ends the read.
            let written = runtime.spawn(async move { std::fs::write(pipe, "") });
            done.send(runtime.block_on(written).unwrap()).unwrap();
        });
        finished.recv_timeout(Duration::from_secs(20)).unwrap().unwrap();
    }
}

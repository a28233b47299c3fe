//! Accepts the certificates that etcd accepts and WebPKI rejects: version 1, `CA:TRUE`, the usage `anyExtendedKeyUsage`, critical
//! certificate policies, and a wildcard for a single label such as `*.etcd`.
//!
//! *Invariant*: a chain with an extension that is not evaluated here, such as name constraints, is rejected.

use std::net::IpAddr;

use tokio_rustls::rustls::client::verify_server_name;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::{CertificateError, Error};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::oid_registry::OID_X509_EXT_NAME_CONSTRAINTS;
use x509_parser::time::ASN1Time;
use x509_parser::x509::X509Version;

use super::anchors::{Usage, can_sign, has_usage, parse};
use super::provider;
use super::signatures::{element, is_signed};
use super::unsupported::{explain, is_evaluated};

/// Bounds the signature checks for one handshake.
const MAX_INTERMEDIATES: usize = 6;

/// The certificates that the other side has presented, and those that are trusted.
pub struct Chain<'a> {
    pub leaf: &'a CertificateDer<'a>,
    pub intermediates: &'a [CertificateDer<'a>],
    pub anchors: &'a [CertificateDer<'a>],
}

impl Chain<'_> {
    /// Decides on a chain that WebPKI has rejected with `error`. If the cause is an unsupported feature, the returned error names it.
    pub fn reconsider(&self, error: Error, usage: Usage, now: UnixTime) -> Result<(), Error> {
        if is_trusted(self.leaf, self.intermediates, self.anchors, usage, now) {
            return Ok(());
        }
        let intermediates = &self.intermediates[..self.intermediates.len().min(MAX_INTERMEDIATES)];
        Err(explain(error, self.leaf, intermediates, self.anchors))
    }
}

/// Checks that the certificate is valid for the name of a server.
pub fn verify_name(certificate: &CertificateDer<'_>, name: &ServerName<'_>) -> Result<(), Error> {
    if has_host(certificate, &name.to_str()) {
        return Ok(());
    }
    // The error of WebPKI lists the names of the certificate.
    let parsed = ParsedCertificate::try_from(certificate).map_err(|_| CertificateError::NotValidForName)?;
    verify_server_name(&parsed, name)
}

/// Whether a CA among the anchors has issued `leaf`, directly or through some of the intermediates.
fn is_trusted(
    leaf: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    anchors: &[CertificateDer<'_>],
    usage: Usage,
    now: UnixTime,
) -> bool {
    let Some(now) = i64::try_from(now.as_secs()).ok().and_then(|now| ASN1Time::from_timestamp(now).ok()) else {
        return false;
    };
    let is_usable = |certificate: &X509Certificate<'_>| is_usable(certificate, usage, now);
    let mut subject = leaf;
    // `below` counts the intermediates between the leaf and the next issuer.
    for below in 0..=MAX_INTERMEDIATES {
        let Some(parsed) = parse(subject).ok().filter(is_usable) else {
            return false;
        };
        let has_issued = |issuer: &X509Certificate<'_>| is_usable(issuer) && has_issued(issuer, subject, &parsed, below);
        if anchors.iter().any(|anchor| parse(anchor).is_ok_and(|anchor| has_issued(&anchor))) {
            return true;
        }
        // Only an anchor can be a CA of version 1.
        let mut candidates = intermediates.iter().take(MAX_INTERMEDIATES).filter(|one| *one != subject);
        match candidates.find(|one| parse(one).is_ok_and(|one| one.version() == X509Version::V3 && has_issued(&one))) {
            Some(issuer) => subject = issuer,
            None => return false,
        }
    }
    false
}

fn is_usable(certificate: &X509Certificate<'_>, usage: Usage, now: ASN1Time) -> bool {
    let mut extensions = certificate.extensions().iter();
    let is_understood =
        extensions.all(|extension| is_evaluated(extension) || !extension.critical && extension.oid != OID_X509_EXT_NAME_CONSTRAINTS);
    is_understood && has_usage(certificate, usage) && certificate.validity().is_valid_at(now)
}

fn has_issued(issuer: &X509Certificate<'_>, encoded: &[u8], subject: &X509Certificate<'_>, below: usize) -> bool {
    if issuer.subject().as_raw() != subject.issuer().as_raw() || !can_sign(issuer) {
        return false;
    }
    let limit = (issuer.basic_constraints().ok().flatten()).and_then(|constraints| constraints.value.path_len_constraint);
    let signature_type = element(encoded, 1);
    let algorithms = provider().signature_verification_algorithms.all.iter().copied();
    let algorithms = algorithms.filter(|algorithm| signature_type == Some(algorithm.signature_alg_id().as_ref()));
    limit.is_none_or(|limit| below <= limit as usize)
        && is_signed(
            algorithms,
            issuer.public_key(),
            subject.tbs_certificate.as_ref(),
            &subject.signature_value.data,
        )
}

/// Whether an alternative name matches the host name or IP address.
pub fn has_host(certificate: &CertificateDer<'_>, host: &str) -> bool {
    let Ok(parsed) = parse(certificate) else { return false };
    let Ok(Some(names)) = parsed.subject_alternative_name() else {
        return false;
    };
    let address = host.trim_matches(['[', ']']).parse::<IpAddr>().ok();
    let host = host.trim_end_matches('.');
    let domain = host.split_once('.').map(|(_, domain)| domain);
    names.value.general_names.iter().any(|name| match (name, address) {
        (GeneralName::IPAddress(bytes), Some(IpAddr::V4(address))) => **bytes == address.octets(),
        (GeneralName::IPAddress(bytes), Some(IpAddr::V6(address))) => **bytes == address.octets(),
        (GeneralName::DNSName(name), None) => match name.strip_prefix("*.") {
            Some(expected) => domain.is_some_and(|domain| domain.eq_ignore_ascii_case(expected)),
            None => name.eq_ignore_ascii_case(host),
        },
        _ => false,
    })
}

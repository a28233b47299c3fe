//! The second verifier. It accepts the certificates that etcd accepts and WebPKI rejects: version 1, `CA:TRUE`, the usage
//! `anyExtendedKeyUsage`, critical certificate policies, and a wildcard for a single label such as `*.etcd`.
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

use super::anchors::{Usage, has_usage, parse};
use super::signatures::{element, is_signed};
use super::unsupported::{Unsupported, explain, is_evaluated};
use super::{provider, restriction};

/// Bounds the signature checks for one handshake.
const MAX_INTERMEDIATES: usize = 6;

/// The certificates that the other side has presented, and those that are trusted.
pub struct Chain<'a> {
    pub leaf: &'a CertificateDer<'a>,
    pub intermediates: &'a [CertificateDer<'a>],
    pub anchors: &'a [CertificateDer<'a>],
}

impl Chain<'_> {
    /// Decides on a chain that WebPKI has rejected with `error`. If the cause is an unsupported feature or a restriction of an issuer, the
    /// returned error names it.
    pub fn reconsider(&self, error: Error, usage: Usage, now: UnixTime) -> Result<(), Error> {
        let Err(violation) = self.find_path(usage, now) else {
            return Ok(());
        };
        if Unsupported::of(&error).is_some() {
            return Err(error);
        }
        let intermediates = &self.intermediates[..self.intermediates.len().min(MAX_INTERMEDIATES)];
        let error = explain(error, self.leaf, intermediates, self.anchors);
        // The restrictions of an unknown CA are irrelevant.
        if error == CertificateError::UnknownIssuer.into() {
            return Err(error);
        }
        Err(violation.unwrap_or(error))
    }

    /// Searches for a CA among the anchors that has issued the leaf, directly or through some of the intermediates. The error has the
    /// restriction that has ended the search, if any.
    fn find_path(&self, usage: Usage, now: UnixTime) -> Result<(), Option<Error>> {
        let Some(now) = i64::try_from(now.as_secs()).ok().and_then(|now| ASN1Time::from_timestamp(now).ok()) else {
            return Err(None);
        };
        if !parse(self.leaf).is_ok_and(|leaf| is_usable(&leaf, now) && has_usage(&leaf, usage)) {
            return Err(None);
        }
        let mut subject = self.leaf;
        // `below` counts the intermediates between the leaf and the next issuer.
        for below in 0..=MAX_INTERMEDIATES {
            let parsed = parse(subject).map_err(|_| None)?;
            let mut violation = None;
            let mut is_issuer = |issuer: &X509Certificate<'_>| {
                if !has_signed(issuer, subject, &parsed) {
                    return false;
                }
                if let Err(error) = restriction::check(issuer, below, usage) {
                    violation = Some(error);
                    return false;
                }
                is_usable(issuer, now)
            };
            if self
                .anchors
                .iter()
                .any(|anchor| parse(anchor).is_ok_and(|anchor| is_issuer(&anchor)))
            {
                return Ok(());
            }
            // Only an anchor can be a CA of version 1.
            let mut candidates = self.intermediates.iter().take(MAX_INTERMEDIATES).filter(|one| *one != subject);
            match candidates.find(|one| parse(one).is_ok_and(|one| one.version() == X509Version::V3 && is_issuer(&one))) {
                Some(issuer) => subject = issuer,
                None => return Err(violation),
            }
        }
        Err(None)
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

fn is_usable(certificate: &X509Certificate<'_>, now: ASN1Time) -> bool {
    let mut extensions = certificate.extensions().iter();
    let is_understood =
        extensions.all(|extension| is_evaluated(extension) || !extension.critical && extension.oid != OID_X509_EXT_NAME_CONSTRAINTS);
    is_understood && certificate.validity().is_valid_at(now)
}

fn has_signed(issuer: &X509Certificate<'_>, encoded: &[u8], subject: &X509Certificate<'_>) -> bool {
    if issuer.subject().as_raw() != subject.issuer().as_raw() {
        return false;
    }
    let signature_type = element(encoded, 1);
    let algorithms = provider().signature_verification_algorithms.all.iter().copied();
    let algorithms = algorithms.filter(|algorithm| signature_type == Some(algorithm.signature_alg_id().as_ref()));
    is_signed(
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

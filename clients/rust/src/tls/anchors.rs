//! The certificates of a CA file, for all verifiers.
//!
//! *Invariant*: only a CA can vouch for another certificate. Every certificate in the file is trusted as itself. WebPKI alone would let any
//! trust anchor sign, and would reject a CA certificate that a server or client presents as its own.

use tokio_rustls::rustls::pki_types::{CertificateDer, UnixTime};
use tokio_rustls::rustls::{CertificateError, DistinguishedName, Error, RootCertStore};
use x509_parser::certificate::X509Certificate;
use x509_parser::parse_x509_certificate;
use x509_parser::time::ASN1Time;
use x509_parser::x509::X509Version;

use super::chain::Chain;
use super::web_pki;

/// The side that presents a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Usage {
    Server,
    Client,
}

#[derive(Debug, Clone)]
pub struct Anchors {
    /// The certificates that can sign. It can be empty.
    pub issuers: RootCertStore,
    pub all: Vec<CertificateDer<'static>>,
}

impl Anchors {
    pub fn new(all: Vec<CertificateDer<'static>>) -> Result<Anchors, Error> {
        let mut issuers = RootCertStore::empty();
        for certificate in &all {
            if can_sign(&parse(certificate)?) {
                issuers.add(certificate.clone())?;
            }
        }
        Ok(Anchors { issuers, all })
    }

    /// Returns the system's CAs, without those that cannot be parsed. There can be none.
    pub fn system() -> Vec<CertificateDer<'static>> {
        let mut all = rustls_native_certs::load_native_certs().certs;
        all.retain(|certificate| Anchors::new(vec![certificate.clone()]).is_ok());
        all
    }

    /// Verifies the chain of a client or a server, except for its host name.
    pub fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        usage: Usage,
        now: UnixTime,
    ) -> Result<(), Error> {
        let by_issuer = || web_pki::verify(self, leaf, intermediates, usage, now);
        let Err(error) = self.verify_listed(leaf, usage, now).unwrap_or_else(by_issuer) else {
            return Ok(());
        };
        let chain = Chain {
            leaf,
            intermediates,
            anchors: &self.all,
        };
        chain.reconsider(error, usage, now)
    }

    /// Checks the dates and the usage of a certificate that is in the file. Returns `None` for any other certificate.
    pub fn verify_listed(&self, leaf: &CertificateDer<'_>, usage: Usage, now: UnixTime) -> Option<Result<(), Error>> {
        let check = || {
            let parsed = parse(leaf)?;
            let now = i64::try_from(now.as_secs()).ok().and_then(|now| ASN1Time::from_timestamp(now).ok());
            if !now.is_some_and(|now| parsed.validity().is_valid_at(now)) {
                return Err(CertificateError::Expired.into());
            }
            let is_allowed = has_usage(&parsed, usage);
            is_allowed.then_some(()).ok_or_else(|| CertificateError::InvalidPurpose.into())
        };
        self.all.iter().any(|listed| listed == leaf).then(check)
    }

    /// Returns the issuers of the acceptable certificates. Go's clients present no certificate of another issuer.
    pub fn hints(&self) -> Vec<DistinguishedName> {
        let parsed = self.all.iter().filter_map(|certificate| parse(certificate).ok());
        let name = |one: X509Certificate<'_>| if can_sign(&one) { one.subject() } else { one.issuer() }.as_raw().to_vec().into();
        parsed.map(name).collect()
    }
}

/// RFC 5280, 4.2.1.3 and 4.2.1.9. A certificate of version 1 has no extensions, so only a self-signed one counts as a CA.
pub fn can_sign(certificate: &X509Certificate<'_>) -> bool {
    let has_usage = (certificate.key_usage()).is_ok_and(|usage| usage.is_none_or(|usage| usage.value.key_cert_sign()));
    let is_old_root = certificate.version() == X509Version::V1 && certificate.subject() == certificate.issuer();
    is_old_root || (certificate.is_ca() && has_usage)
}

/// A certificate without the extension has all usages.
pub fn has_usage(certificate: &X509Certificate<'_>, usage: Usage) -> bool {
    certificate.extended_key_usage().is_ok_and(|usages| {
        usages.is_none_or(|usages| match usage {
            Usage::Server => usages.value.any || usages.value.server_auth,
            Usage::Client => usages.value.any || usages.value.client_auth,
        })
    })
}

pub fn parse<'a>(certificate: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, CertificateError> {
    let (_, parsed) = parse_x509_certificate(certificate).map_err(|_| CertificateError::BadEncoding)?;
    Ok(parsed)
}

//! Certificate revocation lists.
//!
//! A list belongs to the CA whose key has signed it, because tools spell the issuer differently than the CA does. An expired list stays in
//! force, so that it neither locks out all clients nor admits the revoked ones.

use std::collections::HashSet;

use tokio_rustls::rustls::pki_types::{CertificateDer, CertificateRevocationListDer};
use x509_parser::certificate::X509Certificate;
use x509_parser::num_bigint::BigUint;
use x509_parser::parse_x509_crl;
use x509_parser::revocation_list::CertificateRevocationList;

use super::anchors::parse;
use super::time::seconds_until;
use super::{pem, provider};

/// The reason why a file with revocation lists is unusable. The message follows the name of the file.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RevocationError {
    /// A list is malformed, or the file contains none.
    #[error("is not a certificate revocation list in PEM or DER form")]
    Malformed,
    /// No CA has signed the list with this issuer.
    #[error("has a list of {0:?}, which no certificate in the CA file has signed: add that CA to the file, or remove the list")]
    UnknownIssuer(String),
}

/// Revoked certificates, by the encoded subject of their CA and their serial number.
#[derive(Debug, Default)]
pub(super) struct Revoked(HashSet<(Vec<u8>, BigUint)>);

impl Revoked {
    /// Parses one list in DER, or several in PEM.
    pub(super) fn parse(file: &[u8], authorities: &[CertificateDer<'_>]) -> Result<Revoked, RevocationError> {
        let authorities: Vec<_> = authorities.iter().filter_map(|authority| parse(authority).ok()).collect();
        let mut revoked = HashSet::new();
        for list in lists(file).ok_or(RevocationError::Malformed)? {
            let (_, list) = parse_x509_crl(&list).map_err(|_| RevocationError::Malformed)?;
            let signers: Vec<_> = authorities.iter().filter(|authority| has_signed(authority, &list)).collect();
            if signers.is_empty() {
                return Err(RevocationError::UnknownIssuer(list.issuer().to_string()));
            }
            for signer in signers {
                let serials = list.iter_revoked_certificates().map(|one| one.serial().clone());
                revoked.extend(serials.map(|serial| (signer.subject().as_raw().to_vec(), serial)));
            }
        }
        Ok(Revoked(revoked))
    }

    pub(super) fn contains(&self, certificate: &X509Certificate<'_>) -> bool {
        !self.0.is_empty() && (self.0).contains(&(certificate.issuer().as_raw().to_vec(), certificate.serial.clone()))
    }

    /// Returns the certificates of a CA file that are revoked, or that only such certificates have issued. A chain can end at any
    /// certificate of the file, so the other side could otherwise omit the revoked one.
    pub(super) fn distrusted(&self, authorities: &[CertificateDer<'static>]) -> Vec<CertificateDer<'static>> {
        if self.0.is_empty() {
            return Vec::new();
        }
        let mut trusted = Vec::from_iter(authorities.iter().filter_map(|der| Some((der, parse(der).ok()?))));
        let mut distrusted: Vec<(&CertificateDer<'static>, X509Certificate<'_>)> = Vec::new();
        loop {
            let is_distrusted = |one: &X509Certificate<'_>| {
                // A root has no issuer that could revoke it, and can share its serial number with a revoked certificate.
                if self.contains(one) {
                    return !has_issued(one, one);
                }
                // A CA can have a second certificate for the same key.
                distrusted.iter().any(|(_, issuer)| has_issued(issuer, one)) && !trusted.iter().any(|(_, issuer)| has_issued(issuer, one))
            };
            match trusted.iter().position(|(_, one)| is_distrusted(one)) {
                Some(position) => distrusted.push(trusted.remove(position)),
                None => return distrusted.into_iter().map(|(der, _)| der.clone()).collect(),
            }
        }
    }
}

/// Returns the subjects of the certificates in a CA file that the lists make unusable.
pub(crate) fn revoked_in_ca_file(ca: &[u8], lists: &[u8]) -> Vec<String> {
    let authorities = pem::leading_certificates(ca);
    let distrusted = Revoked::parse(lists, &authorities).unwrap_or_default().distrusted(&authorities);
    distrusted
        .iter()
        .filter_map(|one| Some(parse(one).ok()?.subject().to_string()))
        .collect()
}

/// Returns the issuers that a CA file lacks, if a root in it has revoked a certificate. Each of them can be that certificate.
pub(crate) fn unchecked_issuers(ca: &[u8], lists: &[u8]) -> Vec<String> {
    let authorities = pem::leading_certificates(ca);
    let revoked = Revoked::parse(lists, &authorities).unwrap_or_default();
    let all = Vec::from_iter(authorities.iter().filter_map(|one| parse(one).ok()));
    let has_revoked = |ca: &X509Certificate<'_>| revoked.0.iter().any(|(issuer, _)| issuer == ca.subject().as_raw());
    if !all.iter().any(|ca| ca.subject() == ca.issuer() && has_revoked(ca)) {
        return Vec::new();
    }
    let lacks_issuer = |one: &&X509Certificate<'_>| one.is_ca() && !all.iter().any(|issuer| issuer.subject() == one.issuer());
    all.iter().filter(lacks_issuer).map(|one| one.issuer().to_string()).collect()
}

/// Returns the issuers of the lists whose next update is overdue.
pub fn expired_lists(file: &[u8]) -> Vec<String> {
    let expired = |list: &CertificateRevocationListDer<'_>| {
        let (_, list) = parse_x509_crl(list).ok()?;
        (seconds_until(list.next_update()?.timestamp()) < 0).then(|| list.issuer().to_string())
    };
    lists(file).iter().flatten().filter_map(expired).collect()
}

fn lists(file: &[u8]) -> Option<Vec<CertificateRevocationListDer<'static>>> {
    let lists = pem::revocation_lists(file).ok()?;
    Some(if lists.is_empty() { vec![file.to_vec().into()] } else { lists })
}

/// The parser adds RSA with SHA-1 to the algorithms of TLS.
fn has_signed(authority: &X509Certificate<'_>, list: &CertificateRevocationList<'_>) -> bool {
    list.verify_signature(authority.public_key()).is_ok()
        || is_signature_of(authority, list.tbs_cert_list.as_ref(), &list.signature_value.data)
}

fn has_issued(issuer: &X509Certificate<'_>, certificate: &X509Certificate<'_>) -> bool {
    issuer.subject().as_raw() == certificate.issuer().as_raw()
        && (certificate.verify_signature(Some(issuer.public_key())).is_ok()
            || is_signature_of(issuer, certificate.tbs_certificate.as_ref(), &certificate.signature_value.data))
}

fn is_signature_of(signer: &X509Certificate<'_>, message: &[u8], signature: &[u8]) -> bool {
    let key = &signer.public_key().subject_public_key.data;
    let mut algorithms = provider().signature_verification_algorithms.all.iter();
    algorithms.any(|algorithm| algorithm.verify_signature(key, message, signature).is_ok())
}

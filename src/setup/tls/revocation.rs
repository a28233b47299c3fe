//! Certificate revocation lists.
//!
//! A list belongs to the CA whose key has signed it, because tools spell the issuer differently than the CA does. An expired list stays in
//! force, so that it neither locks out all clients nor admits the revoked ones.

use std::collections::{HashMap, HashSet};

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

/// The serial numbers of the revoked certificates.
#[derive(Debug, Default)]
pub(super) struct Revoked {
    /// By the encoded subject of their CA.
    by_subject: HashSet<(Vec<u8>, BigUint)>,
    /// By the public key of each CA with a list. Two CAs can have the same subject, and each counts its serial numbers from 1.
    by_key: HashMap<Vec<u8>, HashSet<BigUint>>,
}

impl Revoked {
    /// Parses one list in DER, or several in PEM.
    pub(super) fn parse(file: &[u8], authorities: &[CertificateDer<'_>]) -> Result<Revoked, RevocationError> {
        let authorities: Vec<_> = authorities.iter().filter_map(|authority| parse(authority).ok()).collect();
        let mut revoked = Revoked::default();
        for list in lists(file).ok_or(RevocationError::Malformed)? {
            let (_, list) = parse_x509_crl(&list).map_err(|_| RevocationError::Malformed)?;
            let signers: Vec<_> = authorities.iter().filter(|authority| has_signed(authority, &list)).collect();
            if signers.is_empty() {
                return Err(RevocationError::UnknownIssuer(list.issuer().to_string()));
            }
            for signer in signers {
                let of_key = revoked.by_key.entry(signer.public_key().raw.to_vec()).or_default();
                for serial in list.iter_revoked_certificates().map(|one| one.serial()) {
                    revoked.by_subject.insert((signer.subject().as_raw().to_vec(), serial.clone()));
                    of_key.insert(serial.clone());
                }
            }
        }
        Ok(revoked)
    }

    pub(super) fn contains(&self, certificate: &X509Certificate<'_>) -> bool {
        !self.by_subject.is_empty() && (self.by_subject).contains(&(certificate.issuer().as_raw().to_vec(), certificate.serial.clone()))
    }

    /// Whether only another CA with the name of its issuer has revoked a certificate's serial number, while the issuer has a list too.
    /// Without that second list, the other CA counts as the issuer with a new key.
    fn is_ambiguous(&self, certificate: &X509Certificate<'_>, authorities: &[X509Certificate<'_>]) -> bool {
        let is_spared_by = |ca: &X509Certificate<'_>| {
            let serials = self.by_key.get(ca.public_key().raw);
            serials.is_some_and(|serials| !serials.contains(&certificate.serial)) && has_issued(ca, certificate)
        };
        self.contains(certificate) && authorities.iter().any(is_spared_by)
    }

    /// Returns the certificates of a CA file that are revoked, or that only such certificates have issued. A chain can end at any
    /// certificate of the file, so the other side could otherwise omit the revoked one.
    pub(super) fn distrusted(&self, authorities: &[CertificateDer<'static>]) -> Vec<CertificateDer<'static>> {
        if self.by_subject.is_empty() {
            return Vec::new();
        }
        let all = parse_all(authorities);
        let mut trusted = Vec::from_iter(authorities.iter().filter_map(|der| Some((der, parse(der).ok()?))));
        let mut distrusted: Vec<(&CertificateDer<'static>, X509Certificate<'_>)> = Vec::new();
        loop {
            let is_distrusted = |one: &X509Certificate<'_>| {
                // A root has no issuer that could revoke it, and can share its serial number with a revoked certificate.
                if self.contains(one) && !self.is_ambiguous(one, &all) {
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

fn parse_all<'a>(certificates: &'a [CertificateDer<'static>]) -> Vec<X509Certificate<'a>> {
    certificates.iter().filter_map(|one| parse(one).ok()).collect()
}

/// Returns the subjects of the certificates in a CA file that the lists make unusable, unless a valid one has the same subject and key.
pub fn revoked_in_ca_file(ca: &[u8], lists: &[u8]) -> Vec<String> {
    let mut authorities = pem::leading_certificates(ca);
    let distrusted = Revoked::parse(lists, &authorities).unwrap_or_default().distrusted(&authorities);
    authorities.retain(|one| !distrusted.contains(one));
    let trusted = parse_all(&authorities);
    let is_replaced = |old: &X509Certificate<'_>| {
        let is_twin = |new: &&X509Certificate<'_>| new.subject() == old.subject() && new.public_key().raw == old.public_key().raw;
        let mut twins = trusted.iter().filter(is_twin);
        twins.any(|new| new.validity().is_valid() && new.is_ca() == old.is_ca())
    };
    let unusable = parse_all(&distrusted).into_iter().filter(|one| !is_replaced(one));
    unusable.map(|one| one.subject().to_string()).collect()
}

/// The certificates of a CA file for which a revocation can be without effect.
pub struct RevocationGaps {
    /// The subjects of the trusted certificates whose serial number another CA with the name of their issuer has revoked.
    pub ambiguous: Vec<String>,
    /// The issuers that the file lacks, if a root in it has revoked a certificate. Each of them can be that certificate.
    pub unchecked_issuers: Vec<String>,
}

impl RevocationGaps {
    pub fn of(ca: &[u8], lists: &[u8]) -> RevocationGaps {
        let authorities = pem::leading_certificates(ca);
        let revoked = Revoked::parse(lists, &authorities).unwrap_or_default();
        RevocationGaps {
            ambiguous: ambiguous(&authorities, &revoked),
            unchecked_issuers: unchecked_issuers(&authorities, &revoked),
        }
    }
}

fn ambiguous(authorities: &[CertificateDer<'static>], revoked: &Revoked) -> Vec<String> {
    let distrusted = revoked.distrusted(authorities);
    let all = parse_all(authorities);
    let trusted = authorities.iter().filter(|one| !distrusted.contains(one));
    let named = trusted
        .filter_map(|one| parse(one).ok())
        .filter(|one| revoked.is_ambiguous(one, &all));
    named
        .filter(|one| !has_issued(one, one))
        .map(|one| one.subject().to_string())
        .collect()
}

fn unchecked_issuers(authorities: &[CertificateDer<'static>], revoked: &Revoked) -> Vec<String> {
    let all = parse_all(authorities);
    let has_revoked = |ca: &X509Certificate<'_>| revoked.by_subject.iter().any(|(issuer, _)| issuer == ca.subject().as_raw());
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

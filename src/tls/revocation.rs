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
    let (key, signature) = (&authority.public_key().subject_public_key.data, &list.signature_value.data);
    let mut algorithms = provider().signature_verification_algorithms.all.iter();
    list.verify_signature(authority.public_key()).is_ok()
        || algorithms.any(|algorithm| algorithm.verify_signature(key, list.tbs_cert_list.as_ref(), signature).is_ok())
}

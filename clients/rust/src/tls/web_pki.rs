//! The first verifier: WebPKI, with the [restrictions](super::restriction) that it omits.
//!
//! WebPKI keeps only the subject, the key and the name constraints of a trusted CA, and ignores all key usages. The verifiers of rustls
//! do not expose the path that it has found, so this module calls it directly.

use std::cell::Cell;
use std::sync::Arc;

use tokio_rustls::rustls::pki_types::{CertificateDer, UnixTime};
use tokio_rustls::rustls::{CertificateError, Error, ExtendedKeyPurpose, OtherError};
use webpki::{EndEntityCert, KeyUsage, VerifiedPath, anchor_from_trusted_cert};

use super::anchors::{Anchors, Usage, parse};
use super::{provider, restriction};

/// Searches for a valid path from `leaf` to a CA.
pub(super) fn verify(
    anchors: &Anchors,
    leaf: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    usage: Usage,
    now: UnixTime,
) -> Result<(), Error> {
    let leaf = EndEntityCert::try_from(leaf).map_err(convert)?;
    let purpose = match usage {
        Usage::Server => KeyUsage::server_auth(),
        Usage::Client => KeyUsage::client_auth(),
    };
    let violation = Cell::new(None);
    // After this error, WebPKI tries the remaining paths.
    let check = |path: &VerifiedPath<'_>| {
        check_issuers(path, anchors, usage).map_err(|error| {
            violation.set(Some(error));
            webpki::Error::UnknownIssuer
        })
    };
    let algorithms = provider().signature_verification_algorithms.all;
    match leaf.verify_for_usage(algorithms, &anchors.issuers.roots, intermediates, now, purpose, None, Some(&check)) {
        Ok(_) => Ok(()),
        Err(error) => Err(violation.take().unwrap_or_else(|| convert(error))),
    }
}

fn check_issuers(path: &VerifiedPath<'_>, anchors: &Anchors, usage: Usage) -> Result<(), Error> {
    let mut below = 0;
    for intermediate in path.intermediate_certificates() {
        restriction::check(&parse(&intermediate.der())?, below, usage)?;
        below += 1;
    }
    // The file can have several certificates of one CA. One of those with the name constraints of this path must permit it.
    let mut verdict = Err(CertificateError::UnknownIssuer.into());
    for certificate in &anchors.all {
        if anchor_from_trusted_cert(certificate).is_ok_and(|anchor| anchor == *path.anchor()) {
            verdict = verdict.or_else(|_| restriction::check(&parse(certificate)?, below, usage));
        }
    }
    verdict
}

/// Returns the error of rustls, which selects the TLS alert.
#[expect(clippy::wildcard_enum_match_arm, reason = "rustls has no variants for the remaining errors")]
fn convert(error: webpki::Error) -> Error {
    use webpki::Error as Cause;
    let error = match error {
        Cause::UnknownIssuer => CertificateError::UnknownIssuer,
        Cause::BadDer | Cause::BadDerTime | Cause::TrailingData(_) => CertificateError::BadEncoding,
        Cause::CertExpired { time, not_after } => CertificateError::ExpiredContext { time, not_after },
        Cause::CertNotValidYet { time, not_before } => CertificateError::NotValidYetContext { time, not_before },
        Cause::InvalidCertValidity => CertificateError::Expired,
        Cause::InvalidSignatureForPublicKey => CertificateError::BadSignature,
        Cause::UnsupportedSignatureAlgorithmContext(context) => CertificateError::UnsupportedSignatureAlgorithmContext {
            signature_algorithm_id: context.signature_algorithm_id,
            supported_algorithms: context.supported_algorithms,
        },
        Cause::UnsupportedSignatureAlgorithmForPublicKeyContext(context) => {
            CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext {
                signature_algorithm_id: context.signature_algorithm_id,
                public_key_algorithm_id: context.public_key_algorithm_id,
            }
        }
        Cause::RequiredEkuNotFoundContext(context) => CertificateError::InvalidPurposeContext {
            required: purpose_of(context.required.oid_values().collect()),
            presented: context.present.into_iter().map(purpose_of).collect(),
        },
        other => CertificateError::Other(OtherError(Arc::new(other))),
    };
    error.into()
}

fn purpose_of(oid: Vec<usize>) -> ExtendedKeyPurpose {
    match &oid[..] {
        KeyUsage::SERVER_AUTH_REPR => ExtendedKeyPurpose::ServerAuth,
        KeyUsage::CLIENT_AUTH_REPR => ExtendedKeyPurpose::ClientAuth,
        _ => ExtendedKeyPurpose::Other(oid),
    }
}

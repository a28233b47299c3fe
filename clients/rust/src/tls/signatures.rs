//! Verification of signatures, shared by all certificate verifiers that authenticate the other side.

use tokio_rustls::rustls::client::danger::HandshakeSignatureValid;
use tokio_rustls::rustls::pki_types::{CertificateDer, SignatureVerificationAlgorithm};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::{CertificateError, DigitallySignedStruct, Error, crypto};
use x509_parser::asn1_rs::{Any, FromDer as _};
use x509_parser::x509::SubjectPublicKeyInfo;

use super::anchors::parse;
use super::provider;

/// Implements the signature methods of `ServerCertVerifier` or `ClientCertVerifier` with the algorithms of the provider.
#[doc(hidden)]
#[macro_export]
macro_rules! verify_signatures {
    (allow_tls12: $allow_tls12:literal) => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, tokio_rustls::rustls::Error> {
            if !$allow_tls12 {
                return Err(tokio_rustls::rustls::Error::General(
                    "peer connections require TLS 1.3".to_owned(),
                ));
            }
            $crate::tls::signatures::verify_tls12(message, certificate, signature)
                .map_err(|error| $crate::tls::unsupported::explain_signature(error, certificate))
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, tokio_rustls::rustls::Error> {
            $crate::tls::signatures::verify_tls13(message, certificate, signature)
                .map_err(|error| $crate::tls::unsupported::explain_signature(error, certificate))
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            provider().signature_verification_algorithms.supported_schemes()
        }
    };
}

type Verdict = Result<HandshakeSignatureValid, Error>;

/// Also works for the certificates that etcd accepts and WebPKI cannot parse.
pub fn verify_tls12(message: &[u8], certificate: &CertificateDer<'_>, signed: &DigitallySignedStruct) -> Verdict {
    let algorithms = provider().signature_verification_algorithms;
    if ParsedCertificate::try_from(certificate).is_ok() {
        return crypto::verify_tls12_signature(message, certificate, signed, &algorithms);
    }
    let of_scheme = algorithms.mapping.iter().filter(|(scheme, _)| *scheme == signed.scheme);
    let candidates = of_scheme.flat_map(|(_, algorithms)| algorithms.iter().copied());
    match is_signed(candidates, parse(certificate)?.public_key(), message, signed.signature()) {
        true => Ok(HandshakeSignatureValid::assertion()),
        false => Err(CertificateError::BadSignature.into()),
    }
}

/// Like [`verify_tls12`], for TLS 1.3.
pub fn verify_tls13(message: &[u8], certificate: &CertificateDer<'_>, signed: &DigitallySignedStruct) -> Verdict {
    let algorithms = provider().signature_verification_algorithms;
    if ParsedCertificate::try_from(certificate).is_ok() {
        return crypto::verify_tls13_signature(message, certificate, signed, &algorithms);
    }
    crypto::verify_tls13_signature_with_raw_key(message, &parse(certificate)?.public_key().raw.into(), signed, &algorithms)
}

/// Whether one of the algorithms fits the key and accepts the signature.
pub fn is_signed(
    mut algorithms: impl Iterator<Item = &'static dyn SignatureVerificationAlgorithm>,
    key: &SubjectPublicKeyInfo<'_>,
    message: &[u8],
    signature: &[u8],
) -> bool {
    let key_type = element(key.raw, 0);
    algorithms.any(|algorithm| {
        key_type == Some(algorithm.public_key_alg_id().as_ref())
            && algorithm.verify_signature(&key.subject_public_key.data, message, signature).is_ok()
    })
}

/// Returns the content of an element of a DER sequence.
pub fn element(sequence: &[u8], position: usize) -> Option<&[u8]> {
    let mut rest = Any::from_der(sequence).ok()?.1.data;
    for _ in 0..position {
        rest = Any::from_der(rest).ok()?.0;
    }
    Some(Any::from_der(rest).ok()?.1.data)
}

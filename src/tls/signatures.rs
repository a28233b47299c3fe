//! Verification of handshake signatures, shared by all certificate verifiers that authenticate the other side.

/// Implements the signature methods of `ServerCertVerifier` or `ClientCertVerifier` with the algorithms of the provider.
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
            let algorithms = provider().signature_verification_algorithms;
            tokio_rustls::rustls::crypto::verify_tls12_signature(message, certificate, signature, &algorithms)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, tokio_rustls::rustls::Error> {
            let algorithms = provider().signature_verification_algorithms;
            tokio_rustls::rustls::crypto::verify_tls13_signature(message, certificate, signature, &algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            provider().signature_verification_algorithms.supported_schemes()
        }
    };
}

//! Connects RustCrypto's ECDSA to rustls for the cases that ring lacks and etcd accepts: the curve P-521, and signatures with SHA-512.

use std::sync::Arc;

use p521::ecdsa::signature::Signer as _;
use p521::ecdsa::signature::hazmat::PrehashVerifier as _;
use ring::digest::{self, SHA256, SHA384, SHA512};
use tokio_rustls::rustls::crypto::{CryptoProvider, KeyProvider, WebPkiSupportedAlgorithms};
use tokio_rustls::rustls::pki_types::alg_id::{ECDSA_P256, ECDSA_P384, ECDSA_P521, ECDSA_SHA256, ECDSA_SHA384, ECDSA_SHA512};
use tokio_rustls::rustls::pki_types::{
    AlgorithmIdentifier, InvalidSignature, PrivateKeyDer, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer,
};
use tokio_rustls::rustls::sign::{Signer, SigningKey, public_key_to_spki};
use tokio_rustls::rustls::{Error, SignatureAlgorithm, SignatureScheme};

type Algorithm = &'static dyn SignatureVerificationAlgorithm;

/// Adds the algorithms and the key type to ring's provider.
pub(super) fn extend(ring: CryptoProvider) -> CryptoProvider {
    let known = ring.signature_verification_algorithms;
    let all = [known.all, &[&P521_SHA512, &P384_SHA512, &P256_SHA512, &P521_SHA384, &P521_SHA256]].concat();
    // TLS 1.3 uses only the first algorithm of a scheme. In TLS 1.2, the scheme determines only the hash.
    let with_p521 = |&(scheme, algorithms): &(SignatureScheme, &'static [Algorithm])| {
        let more = [
            (SignatureScheme::ECDSA_NISTP256_SHA256, &P521_SHA256),
            (SignatureScheme::ECDSA_NISTP384_SHA384, &P521_SHA384),
        ];
        let more = more
            .into_iter()
            .filter(|(other, _)| *other == scheme)
            .map(|(_, algorithm)| algorithm as Algorithm);
        (scheme, &*Vec::leak(algorithms.iter().copied().chain(more).collect()))
    };
    let sha512 = &*Vec::leak(vec![&P521_SHA512 as Algorithm, &P384_SHA512, &P256_SHA512]);
    let mapping = known
        .mapping
        .iter()
        .map(with_p521)
        .chain([(SignatureScheme::ECDSA_NISTP521_SHA512, sha512)]);
    CryptoProvider {
        // The process creates one provider.
        signature_verification_algorithms: WebPkiSupportedAlgorithms {
            all: all.leak(),
            mapping: Vec::leak(mapping.collect()),
        },
        key_provider: Box::leak(Box::new(Keys(ring.key_provider))),
        ..ring
    }
}

#[derive(Debug)]
struct Ecdsa {
    curve: AlgorithmIdentifier,
    signature: AlgorithmIdentifier,
    hash: &'static digest::Algorithm,
}

const fn ecdsa(curve: AlgorithmIdentifier, signature: AlgorithmIdentifier, hash: &'static digest::Algorithm) -> Ecdsa {
    Ecdsa { curve, signature, hash }
}

static P256_SHA512: Ecdsa = ecdsa(ECDSA_P256, ECDSA_SHA512, &SHA512);
static P384_SHA512: Ecdsa = ecdsa(ECDSA_P384, ECDSA_SHA512, &SHA512);
static P521_SHA256: Ecdsa = ecdsa(ECDSA_P521, ECDSA_SHA256, &SHA256);
static P521_SHA384: Ecdsa = ecdsa(ECDSA_P521, ECDSA_SHA384, &SHA384);
static P521_SHA512: Ecdsa = ecdsa(ECDSA_P521, ECDSA_SHA512, &SHA512);

impl SignatureVerificationAlgorithm for Ecdsa {
    fn verify_signature(&self, key: &[u8], message: &[u8], signature: &[u8]) -> Result<(), InvalidSignature> {
        let hash = digest::digest(self.hash, message);
        macro_rules! verify {
            ($curve:ident) => {
                $curve::ecdsa::VerifyingKey::from_sec1_bytes(key)
                    .and_then(|key| key.verify_prehash(hash.as_ref(), &$curve::ecdsa::Signature::from_der(signature)?))
            };
        }
        let verified = match self.curve {
            curve if curve == ECDSA_P256 => verify!(p256),
            curve if curve == ECDSA_P384 => verify!(p384),
            _ => verify!(p521),
        };
        verified.map_err(|_| InvalidSignature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.curve
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.signature
    }
}

#[derive(Debug)]
struct Keys(&'static dyn KeyProvider);

impl KeyProvider for Keys {
    fn load_private_key(&self, key: PrivateKeyDer<'static>) -> Result<Arc<dyn SigningKey>, Error> {
        // A key in the format SEC1 can omit its curve, so the other curves are tried first.
        self.0.load_private_key(key.clone_key()).or_else(|error| {
            let key = p521::SecretKey::from_der(key.secret_der()).map_err(|_| error)?;
            Ok(Arc::new(P521Key(key.into())))
        })
    }
}

#[derive(Debug, Clone)]
struct P521Key(p521::ecdsa::SigningKey);

impl SigningKey for P521Key {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        offered.contains(&self.scheme()).then(|| Box::new(self.clone()) as Box<dyn Signer>)
    }

    fn public_key(&self) -> Option<SubjectPublicKeyInfoDer<'_>> {
        Some(public_key_to_spki(&ECDSA_P521, self.0.verifying_key().to_sec1_point(false)))
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        SignatureAlgorithm::ECDSA
    }
}

impl Signer for P521Key {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        let signature: p521::ecdsa::Signature = self.0.try_sign(message).map_err(|error| Error::General(error.to_string()))?;
        Ok(signature.to_der().as_bytes().to_vec())
    }

    fn scheme(&self) -> SignatureScheme {
        SignatureScheme::ECDSA_NISTP521_SHA512
    }
}

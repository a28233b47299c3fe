//! Loads the private key of a certificate, for servers and clients.

use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::sign::CertifiedKey;
use tokio_rustls::rustls::{Error, OtherError};
use x509_parser::certificate::X509Certificate;
use x509_parser::public_key::PublicKey;

use super::anchors::parse;
use super::provider;
use super::signatures::element;
use super::unsupported::Feature;

/// Combines a chain with the key of its first certificate.
pub fn certified(chain: Vec<CertificateDer<'static>>, key: &PrivateKeyDer<'_>) -> Result<CertifiedKey, Error> {
    let leaf = parse(chain.first().ok_or(Error::NoCertificatesPresented)?)?;
    let load = |key| provider().key_provider.load_private_key(key);
    let loaded = load(key.clone_key()).or_else(|error| load(with_public_part(key, &leaf).ok_or(error)?));
    let key = loaded.map_err(|_| not_loaded(&leaf))?;
    let is_equal = key.public_key().is_some_and(|public| *public == *leaf.public_key().raw);
    let own = CertifiedKey::new(chain, key);
    // `keys_match` also rejects the certificates that WebPKI cannot parse.
    if !is_equal {
        own.keys_match()?;
    }
    Ok(own)
}

fn not_loaded(certificate: &X509Certificate<'_>) -> Error {
    let message = match Feature::of_own_key(certificate) {
        Some(feature) => format!("the certificate has {feature}"),
        None => "the private key is corrupted, belongs to another certificate, or is an RSA key with more than two primes: use the key \
                 of this certificate, or issue it again with a key from `openssl genpkey -algorithm RSA`"
            .to_owned(),
    };
    Error::Other(OtherError(Box::<dyn std::error::Error + Send + Sync>::from(message).into()))
}

/// Completes an EC key with the public key of its certificate (RFC 5915). Java omits this optional part. ring needs it, and checks that
/// both parts belong together.
fn with_public_part(key: &PrivateKeyDer<'_>, certificate: &X509Certificate<'_>) -> Option<PrivateKeyDer<'static>> {
    const INTEGER: u8 = 0x02;
    const BIT_STRING: u8 = 0x03;
    const OCTET_STRING: u8 = 0x04;
    const SEQUENCE: u8 = 0x30;
    const PUBLIC_KEY: u8 = 0xa1;
    let Ok(PublicKey::EC(point)) = certificate.public_key().parsed() else {
        return None;
    };
    let mut sec1 = key.secret_der();
    if matches!(key, PrivateKeyDer::Pkcs8(_)) {
        sec1 = element(sec1, 2)?;
    }
    // Some tools encode the scalar as a number, with fewer or more leading zeros. It must have the size of one coordinate.
    let digits = Vec::from_iter(element(sec1, 1)?.iter().copied().skip_while(|byte| *byte == 0));
    let padding = vec![0; (point.data().len() / 2).checked_sub(digits.len())?];
    let fields = [
        encode(INTEGER, &[1])?,
        encode(OCTET_STRING, &[padding, digits].concat())?,
        encode(PUBLIC_KEY, &encode(BIT_STRING, &[&[0], point.data()].concat())?)?,
    ];
    Some(PrivateKeyDer::Sec1(encode(SEQUENCE, &fields.concat())?.into()))
}

/// Encodes a DER element of at most 255 bytes.
fn encode(tag: u8, content: &[u8]) -> Option<Vec<u8>> {
    let length = u8::try_from(content.len()).ok()?;
    let header: &[u8] = if length < 0x80 { &[tag, length] } else { &[tag, 0x81, length] };
    Some([header, content].concat())
}

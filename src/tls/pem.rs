//! Reads PEM files, including files with a byte-order mark or in UTF-16.

use tokio_rustls::rustls::pki_types::pem::{Error, PemObject as _};
use tokio_rustls::rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};

use crate::text::{BOM, to_utf8};

/// Markers of an encrypted key in the PKCS #8 format and in the traditional OpenSSL format.
const ENCRYPTED: [&str; 2] = ["-----BEGIN ENCRYPTED PRIVATE KEY-----", "Proc-Type: 4,ENCRYPTED"];

/// The reason why a key file is unusable. The message follows the name of the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    /// The key needs a passphrase.
    #[error("is encrypted with a passphrase, which is not supported: decrypt it with `openssl pkey -in FILE -out NEW_FILE`")]
    Encrypted,
    /// The file contains no valid key.
    #[error("holds no private key in PEM form")]
    Missing,
}

/// Removes every byte-order mark, because a chain is often concatenated from several files. Also removes the indentation of pasted text.
fn normalize(pem: &[u8]) -> String {
    let text = String::from_utf8_lossy(&to_utf8(pem).unwrap_or_default()).replace(BOM, "");
    text.lines().flat_map(|line| [line.trim(), "\n"]).collect()
}

/// Returns the certificates in file order.
pub(super) fn certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, Error> {
    CertificateDer::pem_slice_iter(normalize(pem).as_bytes()).collect()
}

/// Returns the certificate revocation lists in file order.
pub(super) fn revocation_lists(pem: &[u8]) -> Result<Vec<CertificateRevocationListDer<'static>>, Error> {
    CertificateRevocationListDer::pem_slice_iter(normalize(pem).as_bytes()).collect()
}

/// Returns the certificates that precede the first malformed section.
pub(super) fn leading_certificates(pem: &[u8]) -> Vec<CertificateDer<'static>> {
    CertificateDer::pem_slice_iter(normalize(pem).as_bytes())
        .map_while(Result::ok)
        .collect()
}

/// Returns the first private key.
///
/// # Errors
/// See [`KeyError`].
pub fn private_key(pem: &[u8]) -> Result<PrivateKeyDer<'static>, KeyError> {
    let text = normalize(pem);
    PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|_| match ENCRYPTED.iter().any(|marker| text.contains(marker)) {
        true => KeyError::Encrypted,
        false => KeyError::Missing,
    })
}

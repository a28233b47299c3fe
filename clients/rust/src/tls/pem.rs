//! Reads PEM files, including files with a byte-order mark or in UTF-16.

use tokio_rustls::rustls::pki_types::pem::{Error, PemObject as _};
use tokio_rustls::rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};

use crate::text::BOM;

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
    /// The file has another encoding. The text names it, and the command that converts it.
    #[error("{0}")]
    Encoding(&'static str),
}

/// Describes a file that has certificates or a key in another encoding than PEM. The text follows the name of the file.
pub fn other_encoding(file: &[u8]) -> Option<&'static str> {
    const PKCS7_OID: &[u8] = b"\x2a\x86\x48\x86\xf7\x0d\x01\x07";
    let is_der = file.first() == Some(&0x30) && std::str::from_utf8(file).is_err();
    // The sequence of PKCS #12 starts with the version 3, and that of PKCS #7 with its content type.
    let starts_with = |bytes: &[u8]| is_der && file.windows(bytes.len()).take(8).any(|window| window == bytes);
    if starts_with(b"\x02\x01\x03\x30") {
        Some("is in the format PKCS #12: convert it to PEM with `openssl pkcs12 -nodes -in FILE -out NEW_FILE`")
    } else if starts_with(PKCS7_OID) || normalize(file).contains("-----BEGIN PKCS7-----") {
        Some("is in the format PKCS #7: convert it to PEM with `openssl pkcs7 -print_certs -in FILE`, and `-inform der` for a binary file")
    } else if x509_parser::parse_x509_certificate(file).is_ok() {
        Some("is a certificate in the format DER: convert it to PEM with `openssl x509 -inform der -in FILE -out NEW_FILE`")
    } else if is_der {
        Some("is in the format DER: convert a key to PEM with `openssl pkey -inform der -in FILE -out NEW_FILE`")
    } else if file.windows(4).any(|window| window == b"-\0B\0") {
        Some("is UTF-16 without a byte-order mark: save it as UTF-8")
    } else {
        None
    }
}

/// Removes every byte-order mark, because a chain is often concatenated from several files. Also removes the indentation of pasted text.
fn normalize(pem: &[u8]) -> String {
    // The sections are ASCII, and the comments between them can have any encoding.
    let text = encoding_rs::UTF_8.decode(pem).0.replace(BOM, "");
    text.lines().flat_map(|line| [line.trim(), "\n"]).collect()
}

/// Returns the certificates in file order.
pub fn certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, Error> {
    CertificateDer::pem_slice_iter(normalize(pem).as_bytes()).collect()
}

/// Returns the certificate revocation lists in file order.
pub fn revocation_lists(pem: &[u8]) -> Result<Vec<CertificateRevocationListDer<'static>>, Error> {
    CertificateRevocationListDer::pem_slice_iter(normalize(pem).as_bytes()).collect()
}

/// Returns the certificates that precede the first malformed section.
pub fn leading_certificates(pem: &[u8]) -> Vec<CertificateDer<'static>> {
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
        false => other_encoding(pem).map_or(KeyError::Missing, KeyError::Encoding),
    })
}

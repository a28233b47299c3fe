//! Loads the certificate, key, CA and revocation list of a listener, at startup and on reload.

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::rustls::version::{TLS12, TLS13};
use tokio_rustls::rustls::{self, CertificateError, ServerConfig};
use x509_parser::parse_x509_certificate;
use x509_parser::x509::X509Version;

use super::anchors::Anchors;
use super::policy::Policy;
use super::revocation::Revoked;
use super::{CaVerifier, KeyError, RevocationError, keys, pem};

const VERSION_1: &str = "has a certificate of X.509 version 1, which is not supported: issue it again with an extension, for example with \
                         `openssl x509 -req -extfile FILE` and a subjectAltName in FILE";

/// The TLS files of a listener.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CertFiles {
    /// Certificate chain (PEM), leaf first.
    pub cert: PathBuf,
    /// Private key (PEM).
    pub key: PathBuf,
    /// CA certificates (PEM) for the certificates of the other side.
    pub ca: Option<PathBuf>,
    /// Certificate revocation lists (PEM or DER).
    pub crl: Option<PathBuf>,
    /// Requirements for the other side.
    pub policy: Policy,
}

/// Error loading a certificate and key.
#[derive(Debug, thiserror::Error)]
pub enum CertError {
    /// A file is missing or unreadable.
    #[error("cannot read {}: {error}", path.display())]
    Read {
        path: PathBuf,
        /// The I/O error.
        error: std::io::Error,
    },
    /// A file lacks the expected PEM section.
    #[error("{} holds no certificate in PEM form", .0.display())]
    Empty(PathBuf),
    /// A certificate file has another encoding, or an unsupported version.
    #[error("{} {problem}", .0.display(), problem = .1)]
    Format(PathBuf, &'static str),
    /// The revocation list cannot be used.
    #[error("{} {problem}", .0.display(), problem = .1)]
    RevocationList(PathBuf, RevocationError),
    /// A peer certificate lacks a key usage.
    #[error("{} cannot identify a member: a peer certificate needs the extended key usages serverAuth and clientAuth", .0.display())]
    Usage(PathBuf),
    /// The key is missing or encrypted.
    #[error("{} {error}", path.display())]
    Key {
        /// The key file.
        path: PathBuf,
        error: KeyError,
    },
    /// The certificate and key do not match or have an unsupported type.
    #[error("{} and {} cannot be used together: {error}", cert.display(), key.display())]
    Unusable {
        /// The file with the chain.
        cert: PathBuf,
        /// The file with the key.
        key: PathBuf,
        error: rustls::Error,
    },
}

/// The contents of the files.
#[derive(Clone, PartialEq, Eq)]
pub struct Contents {
    cert: Vec<u8>,
    key: Vec<u8>,
    ca: Option<Vec<u8>>,
    crl: Option<Vec<u8>>,
}

/// A loaded server certificate.
pub struct Usable {
    /// TLS configuration. It has its own ticket keys, so that sessions cannot be resumed after a reload.
    pub config: Arc<ServerConfig>,
    /// Expiry time as a Unix timestamp.
    pub ends: i64,
    /// Verifies client certificates, if a CA is configured.
    pub verifier: Option<Arc<CaVerifier>>,
}

impl CertFiles {
    /// Whether the key file is world-readable.
    #[must_use]
    pub fn is_key_public(&self) -> bool {
        let mode = std::fs::metadata(&self.key).map_or(0, |metadata| metadata.permissions().mode());
        mode & 0o004 != 0
    }

    /// Reads the files.
    ///
    /// # Errors
    /// Fails if a file cannot be read.
    pub fn read(&self) -> Result<Contents, CertError> {
        let read = |path: &Path| {
            std::fs::read(path).map_err(|error| CertError::Read {
                path: path.to_owned(),
                error,
            })
        };
        Ok(Contents {
            cert: read(&self.cert)?,
            key: read(&self.key)?,
            ca: self.ca.as_deref().map(read).transpose()?,
            crl: self.crl.as_deref().map(read).transpose()?,
        })
    }

    /// Builds the server configuration: TLS 1.3 and 1.2, HTTP/2 and HTTP/1.1 by ALPN, no early data.
    ///
    /// # Errors
    /// Fails if a file is invalid, or if the certificate and the key do not match.
    pub fn load(&self, contents: &Contents) -> Result<Usable, CertError> {
        let (own, ends) = self.own(contents)?;
        let verifier = self.verifier(contents)?.map(Arc::new);
        let versions: &[_] = match (self.policy.require_tls13, self.policy.require_tls12) {
            (true, _) => &[&TLS13],
            (false, true) => &[&TLS12],
            (false, false) => &[&TLS13, &TLS12],
        };
        let builder = ServerConfig::builder_with_provider(self.policy.provider());
        let builder = builder.with_protocol_versions(versions).map_err(|error| self.unusable(error))?;
        let builder = match verifier.clone() {
            Some(verifier) => builder.with_client_cert_verifier(verifier),
            None => builder.with_no_client_auth(),
        };
        let mut config = builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(own)));
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        config.ticketer = ring::Ticketer::new().map_err(|error| self.unusable(error))?;
        let config = Arc::new(config);
        Ok(Usable { config, ends, verifier })
    }

    /// Returns the certificate with its key, and its expiry time as a Unix timestamp.
    pub(super) fn own(&self, contents: &Contents) -> Result<(CertifiedKey, i64), CertError> {
        let missing = || no_certificate(&self.cert, &contents.cert);
        let chain = pem::certificates(&contents.cert).map_err(|_| missing())?;
        let leaf = chain.first().ok_or_else(missing)?;
        let ends = match parse_x509_certificate(leaf) {
            Ok((_, certificate)) if certificate.version() != X509Version::V3 && !self.policy.follows_etcd => {
                return Err(CertError::Format(self.cert.clone(), VERSION_1));
            }
            Ok((_, certificate)) => certificate.validity().not_after.timestamp(),
            Err(_) => return Err(self.unusable(CertificateError::BadEncoding.into())),
        };
        let key = pem::private_key(&contents.key).map_err(|error| CertError::Key {
            path: self.key.clone(),
            error,
        })?;
        let own = keys::certified(chain, &key).map_err(|error| self.unusable(error))?;
        Ok((own, ends))
    }

    /// Returns the verifier for the other side, if a CA is configured.
    pub(super) fn verifier(&self, contents: &Contents) -> Result<Option<CaVerifier>, CertError> {
        let file = self.ca.as_ref().zip(contents.ca.as_ref());
        let unusable = || {
            file.map_or_else(
                || CertError::Empty("the system's trust store".into()),
                |(path, ca)| no_certificate(path, ca),
            )
        };
        let authorities = match file {
            Some((_, ca)) => pem::certificates(ca).ok().filter(|found| !found.is_empty()).ok_or_else(unusable)?,
            None if self.policy.uses_system_cas => Anchors::system(),
            None => return Ok(None),
        };
        let revoked = match (&self.crl, &contents.crl) {
            (Some(path), Some(crl)) => Revoked::parse(crl, &authorities).map_err(|error| CertError::RevocationList(path.clone(), error))?,
            _ => Revoked::default(),
        };
        CaVerifier::new(authorities, revoked, &self.policy).map(Some).ok_or_else(unusable)
    }

    fn unusable(&self, error: rustls::Error) -> CertError {
        CertError::Unusable {
            cert: self.cert.clone(),
            key: self.key.clone(),
            error,
        }
    }
}

fn no_certificate(path: &Path, content: &[u8]) -> CertError {
    match pem::other_encoding(content) {
        Some(problem) => CertError::Format(path.to_owned(), problem),
        None => CertError::Empty(path.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::super::issue::Authority;
    use super::*;

    #[test]
    fn certificate_and_key_must_be_valid_and_match() {
        let directory = tempfile::tempdir().unwrap();
        let files = CertFiles {
            cert: directory.path().join("cert.pem"),
            key: directory.path().join("key.pem"),
            ..CertFiles::default()
        };
        let (authority, _) = Authority::create().unwrap();
        let [one, other] = [1, 2].map(|_| authority.sign_server(&["localhost".to_owned()], 7).unwrap());
        let load = |cert: &str, key: &str| {
            std::fs::write(&files.cert, cert).unwrap();
            std::fs::write(&files.key, key).unwrap();
            let loaded = files.read().and_then(|contents| files.load(&contents));
            loaded.map(|usable| usable.ends).map_err(|error| error.to_string())
        };
        assert!(load(&one.cert, &one.key).is_ok());
        for (cert, key, expected) in [
            (&*one.cert, &*other.key, "cannot be used together"),
            (&one.cert[..200], &one.key, "cert.pem holds no certificate"),
            (&one.cert, "", "key.pem holds no private key"),
            ("", &one.key, "cert.pem holds no certificate"),
        ] {
            let error = load(cert, key).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
        std::fs::remove_file(&files.key).unwrap();
        assert!(files.read().is_err_and(|error| error.to_string().contains("key.pem")));
    }
}

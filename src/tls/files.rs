//! Loads the certificate and key of the client listener, at startup and on reload.

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::version::{TLS12, TLS13};
use tokio_rustls::rustls::{self, CertificateError, ServerConfig};
use x509_parser::parse_x509_certificate;

use super::{KeyError, pem, provider};

/// Paths of a certificate and its key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertFiles {
    /// Certificate chain (PEM), leaf first.
    pub cert: PathBuf,
    /// Private key (PEM).
    pub key: PathBuf,
}

/// Error loading a certificate and key.
#[derive(Debug, thiserror::Error)]
pub enum CertError {
    /// A file is missing or unreadable.
    #[error("cannot read {}: {error}", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The I/O error.
        error: std::io::Error,
    },
    /// A file lacks the expected PEM section.
    #[error("{} holds no {what} in PEM form", path.display())]
    Empty {
        /// The file.
        path: PathBuf,
        /// The expected content.
        what: &'static str,
    },
    /// The key is missing or encrypted.
    #[error("{} {error}", path.display())]
    Key {
        /// The key file.
        path: PathBuf,
        /// The cause.
        error: KeyError,
    },
    /// The certificate and key do not match or have an unsupported type.
    #[error("{} and {} cannot be used together: {error}", cert.display(), key.display())]
    Unusable {
        /// The file with the chain.
        cert: PathBuf,
        /// The file with the key.
        key: PathBuf,
        /// The reason.
        error: rustls::Error,
    },
}

/// The contents of both files.
#[derive(Clone, PartialEq, Eq)]
pub struct Contents {
    cert: Vec<u8>,
    key: Vec<u8>,
}

/// A loaded server certificate.
pub struct Usable {
    /// TLS configuration. It has its own ticket keys, so that sessions cannot be resumed after a reload.
    pub config: Arc<ServerConfig>,
    /// Expiry time as a Unix timestamp.
    pub ends: i64,
}

impl CertFiles {
    /// Whether the key file is world-readable.
    #[must_use]
    pub fn is_key_public(&self) -> bool {
        let mode = std::fs::metadata(&self.key).map_or(0, |metadata| metadata.permissions().mode());
        mode & 0o004 != 0
    }

    /// Reads both files.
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
        })
    }

    /// Builds the server configuration: TLS 1.3 and 1.2, HTTP/2 and HTTP/1.1 by ALPN, no early data.
    ///
    /// # Errors
    /// Fails if the certificate or key is invalid, or if they do not match.
    pub fn load(&self, contents: &Contents) -> Result<Usable, CertError> {
        let empty = |path: &Path, what| CertError::Empty {
            path: path.to_owned(),
            what,
        };
        let unusable = |error| CertError::Unusable {
            cert: self.cert.clone(),
            key: self.key.clone(),
            error,
        };
        let chain = pem::certificates(&contents.cert).map_err(|_| empty(&self.cert, "certificate"))?;
        let own = chain.first().ok_or_else(|| empty(&self.cert, "certificate"))?;
        let ends = match parse_x509_certificate(own) {
            Ok((_, certificate)) => certificate.validity().not_after.timestamp(),
            Err(_) => return Err(unusable(CertificateError::BadEncoding.into())),
        };
        let key = pem::private_key(&contents.key).map_err(|error| CertError::Key {
            path: self.key.clone(),
            error,
        })?;
        let builder = ServerConfig::builder_with_provider(provider());
        let builder = builder.with_protocol_versions(&[&TLS13, &TLS12]).map_err(unusable)?;
        let mut config = builder.with_no_client_auth().with_single_cert(chain, key).map_err(unusable)?;
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        config.ticketer = ring::Ticketer::new().map_err(unusable)?;
        let config = Arc::new(config);
        Ok(Usable { config, ends })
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

//! Mutual authentication of peers, with a shared secret, with certificates of a CA, or with both during a migration.
//!
//! With the secret, a peer signs the handshake with an Ed25519 key that is derived from it. The certificate only carries the public key, so
//! there is no CA, and names and validity dates are ignored.
//!
//! With a CA, the certificate must be valid for the host of the peer's URL. The handshake checks this for outgoing connections, and the
//! transport checks it for each incoming request.
//!
//! etcd's flags can select less [`Verification`], and a separate certificate for outgoing connections.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use parking_lot::{Mutex, RwLock};
use rcgen::{CertificateParams, DnType, KeyPair, PKCS_ED25519};
use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::client::{ResolvesClientCert, Resumption};
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::server::{ClientHello, NoServerSessionStorage, ResolvesServerCert};
use tokio_rustls::rustls::sign::CertifiedKey;
use tokio_rustls::rustls::version::TLS13;
use tokio_rustls::rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, Error, ServerConfig, SignatureScheme,
};
use x509_parser::parse_x509_certificate;

use super::anchors::{Usage, has_usage, parse};
use super::secret::{PeerSecret, SecretError};
use super::trust::{PEER_NAME, is_of_member};
use super::{CaVerifier, CertError, CertFiles, Contents, provider, verify_signatures};

/// Key derivation context. Changing it breaks compatibility with other releases.
const PURPOSE: &str = "metcd: Ed25519 key of members for TLS, version 1";
/// PKCS#8 prefix that precedes the 32 bytes of an Ed25519 key.
const PKCS8_HEAD: [u8; 16] = [
    0x30, 0x2e, 0x02, 0x01, 0x00, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x04, 0x22, 0x04, 0x20,
];

/// Error loading the peer keys.
#[derive(Debug, thiserror::Error)]
pub enum PeerKeyError {
    /// The file cannot be read.
    #[error("cannot read {}: {error}", path.display())]
    Read {
        path: PathBuf,
        /// The I/O error.
        error: std::io::Error,
    },
    /// The file has invalid contents.
    #[error("{}: {error}", path.display())]
    Secret { path: PathBuf, error: SecretError },
    /// Key derivation failed.
    #[error("cannot derive a key from the secret: {0}")]
    Key(String),
    /// A certificate file is unusable.
    #[error(transparent)]
    Certificate(#[from] CertError),
}

/// The files that authenticate peers. At least one of `secret` and `certificate` is set.
#[derive(Debug, Clone, Default)]
pub struct PeerFiles {
    /// The secret file. Its first secret is presented, and all are accepted.
    pub secret: Option<PathBuf>,
    /// The certificate of this member and the CA of its peers.
    pub certificate: Option<CertFiles>,
    /// If both are set, this member presents the certificate instead of the secret.
    pub prefers_certificate: bool,
    /// Replaces `certificate` in outgoing connections. Peers then need only the usage clientAuth to connect.
    pub client: Option<CertFiles>,
    /// The sides of a connection that are verified.
    pub verification: Verification,
}

/// The sides of a peer connection that must prove their identity.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Verification {
    /// Both sides.
    #[default]
    Mutual,
    /// Only the accepting side.
    ServerOnly,
    /// Neither side.
    None,
}

/// The contents of the secret file and of the certificate files.
type FileContents = (Option<String>, Option<Contents>, Option<Contents>);

/// The credentials of this member and the means to verify its peers. They can be reloaded while in use.
pub struct PeerKeys {
    files: PeerFiles,
    contents: Mutex<FileContents>,
    keys: RwLock<Arc<Keys>>,
    /// Incremented whenever a file changes.
    version: AtomicU64,
}

/// Omits the secrets, because the `Debug` output of a TLS configuration includes this type.
impl fmt::Debug for PeerKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PeerKeys").field("files", &self.files).finish_non_exhaustive()
    }
}

struct Keys {
    own: Arc<CertifiedKey>,
    /// Replaces `own` in outgoing connections.
    client: Option<Arc<CertifiedKey>>,
    /// Public keys of the secrets.
    accepted: Vec<Vec<u8>>,
    ca: Option<CaVerifier>,
    /// Expiry time of the certificate file as a Unix timestamp.
    expires: Option<i64>,
}

impl PeerKeys {
    /// Derives the keys from a secret file.
    ///
    /// # Errors
    /// Fails if the file is unreadable or invalid.
    pub fn open(secret: &Path) -> Result<Arc<PeerKeys>, PeerKeyError> {
        PeerKeys::load(PeerFiles {
            secret: Some(secret.to_owned()),
            ..PeerFiles::default()
        })
    }

    /// Loads the files.
    ///
    /// # Errors
    /// Fails if a file is unreadable or invalid.
    pub fn load(files: PeerFiles) -> Result<Arc<PeerKeys>, PeerKeyError> {
        let contents = files.read()?;
        Ok(Arc::new(PeerKeys {
            keys: RwLock::new(Arc::new(files.keys(&contents)?)),
            files,
            contents: Mutex::new(contents),
            version: AtomicU64::new(0),
        }))
    }

    /// Reloads the files and returns whether one of them changed.
    ///
    /// # Errors
    /// See [`load`](Self::load). The previous keys remain in use.
    pub fn refresh(&self) -> Result<bool, PeerKeyError> {
        let contents = self.files.read()?;
        if *self.contents.lock() == contents {
            return Ok(false);
        }
        let keys = self.files.keys(&contents)?;
        *self.keys.write() = Arc::new(keys);
        *self.contents.lock() = contents;
        self.version.fetch_add(1, Relaxed);
        Ok(true)
    }

    /// Returns the version of the files. Connections established with an older version must be reopened.
    pub fn version(&self) -> u64 {
        self.version.load(Relaxed)
    }

    /// Returns the expiry time of this member's certificate as a Unix timestamp, or `None` without certificate files.
    pub fn expires(&self) -> Option<i64> {
        self.keys.read().expires
    }

    /// Returns the TLS configuration for outgoing peer connections.
    ///
    /// # Errors
    /// Fails if the crypto provider lacks TLS 1.3.
    pub fn client_config(self: &Arc<Self>) -> Result<Arc<ClientConfig>, PeerKeyError> {
        let builder = ClientConfig::builder_with_provider(provider()).with_protocol_versions(&[&TLS13]);
        let builder = builder.map_err(|error| PeerKeyError::Key(error.to_string()))?;
        let builder = builder.dangerous().with_custom_certificate_verifier(self.clone());
        let mut config = builder.with_client_cert_resolver(self.clone());
        config.resumption = Resumption::disabled();
        config.enable_sni = false;
        Ok(Arc::new(config))
    }

    /// Returns the TLS configuration for incoming peer connections.
    ///
    /// # Errors
    /// Fails if the crypto provider lacks TLS 1.3.
    pub fn server_config(self: &Arc<Self>) -> Result<Arc<ServerConfig>, PeerKeyError> {
        let builder = ServerConfig::builder_with_provider(provider()).with_protocol_versions(&[&TLS13]);
        let builder = builder.map_err(|error| PeerKeyError::Key(error.to_string()))?;
        let mut config = builder.with_client_cert_verifier(self.clone()).with_cert_resolver(self.clone());
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(Arc::new(config))
    }

    fn own(&self) -> Arc<CertifiedKey> {
        self.keys.read().own.clone()
    }

    /// Accepts a certificate that is derived from a secret. Any other certificate must pass `by_ca`.
    fn check(&self, certificate: &CertificateDer<'_>, by_ca: impl FnOnce(&CaVerifier) -> Result<(), Error>) -> Result<(), Error> {
        let (_, parsed) = parse_x509_certificate(certificate).map_err(|_| CertificateError::BadEncoding)?;
        let shown = &parsed.public_key().subject_public_key.data;
        let keys = self.keys.read().clone();
        if keys.accepted.iter().any(|accepted| accepted.as_slice() == shown.as_ref()) {
            return Ok(());
        }
        match &keys.ca {
            // The name is reserved for the secret, because it exempts a peer from the host check.
            Some(ca) if !is_of_member(certificate) => by_ca(ca),
            Some(_) | None => Err(CertificateError::ApplicationVerificationFailure.into()),
        }
    }
}

impl PeerFiles {
    fn read(&self) -> Result<FileContents, PeerKeyError> {
        let secret = self.secret.as_deref().map(read).transpose()?;
        let [certificate, client] = [&self.certificate, &self.client].map(|files| files.as_ref().map(CertFiles::read).transpose());
        Ok((secret, certificate?, client?))
    }

    fn keys(&self, (secret, certificate, client): &FileContents) -> Result<Keys, PeerKeyError> {
        let pairs = match self.secret.as_ref().zip(secret.as_ref()) {
            Some((path, text)) => key_pairs(path, text)?,
            None => Vec::new(),
        };
        let (mut own, mut ca, mut expires) = (pairs.first().map(wrapped).transpose()?, None, None);
        if let Some((files, contents)) = self.certificate.as_ref().zip(certificate.as_ref()) {
            let (certified, end) = files.own(contents)?;
            if !files.policy.follows_etcd && !certified.cert.first().is_some_and(has_both_usages) {
                return Err(CertError::Usage(files.cert.clone()).into());
            }
            if self.prefers_certificate || own.is_none() {
                own = Some(certified);
            }
            (ca, expires) = (files.verifier(contents)?, Some(end));
        }
        let client = self.client.as_ref().zip(client.as_ref());
        let client = client.map(|(files, contents)| files.own(contents)).transpose()?;
        Ok(Keys {
            client: client.map(|(certified, _)| Arc::new(certified)),
            own: Arc::new(own.ok_or_else(|| PeerKeyError::Key("the file contains no secret".to_owned()))?),
            accepted: pairs.iter().map(|pair| pair.public_key_raw().to_vec()).collect(),
            ca,
            expires,
        })
    }
}

fn has_both_usages(certificate: &CertificateDer<'_>) -> bool {
    parse(certificate).is_ok_and(|parsed| has_usage(&parsed, Usage::Server) && has_usage(&parsed, Usage::Client))
}

fn read(path: &Path) -> Result<String, PeerKeyError> {
    metcd_client::text::read_file(path).map_err(|error| PeerKeyError::Read {
        path: path.to_owned(),
        error,
    })
}

fn key_pairs(path: &Path, text: &str) -> Result<Vec<KeyPair>, PeerKeyError> {
    let secrets = PeerSecret::read_all(text).map_err(|error| PeerKeyError::Secret {
        path: path.to_owned(),
        error,
    })?;
    secrets.iter().map(key_of).collect()
}

fn key_of(secret: &PeerSecret) -> Result<KeyPair, PeerKeyError> {
    let pkcs8 = [PKCS8_HEAD.as_slice(), &secret.derive(PURPOSE)].concat();
    let pair = KeyPair::from_pkcs8_der_and_sign_algo(&PrivatePkcs8KeyDer::from(pkcs8), &PKCS_ED25519);
    pair.map_err(|error| PeerKeyError::Key(error.to_string()))
}

/// Wraps the key in a self-signed certificate.
fn wrapped(pair: &KeyPair) -> Result<CertifiedKey, PeerKeyError> {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, PEER_NAME);
    let certificate = params.self_signed(pair).map_err(|error| PeerKeyError::Key(error.to_string()))?;
    let key = PrivatePkcs8KeyDer::from(pair.serialize_der());
    let key = provider().key_provider.load_private_key(key.into());
    let key = key.map_err(|error| PeerKeyError::Key(error.to_string()))?;
    Ok(CertifiedKey::new(vec![certificate.der().clone()], key))
}

impl ResolvesServerCert for PeerKeys {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.own())
    }
}

impl ResolvesClientCert for PeerKeys {
    fn resolve(&self, _hints: &[&[u8]], _schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        let client = self.keys.read().client.clone();
        client.or_else(|| Some(self.own()))
    }

    fn has_certs(&self) -> bool {
        true
    }
}

impl ServerCertVerifier for PeerKeys {
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.files.verification == Verification::None {
            return Ok(ServerCertVerified::assertion());
        }
        self.check(own, |ca| ca.verify_server(own, others, name, now))
            .map(|()| ServerCertVerified::assertion())
    }

    verify_signatures!(allow_tls12: false);
}

impl ClientCertVerifier for PeerKeys {
    fn offer_client_auth(&self) -> bool {
        self.files.verification == Verification::Mutual
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        own: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        // A client certificate of a shared CA can have the host name of a member, but lacks serverAuth.
        let by_ca = |ca: &CaVerifier| match self.files.client.is_some() || has_both_usages(own) {
            true => ca.verify_client_cert(own, others, now).map(drop),
            false => Err(CertificateError::InvalidPurpose.into()),
        };
        self.check(own, by_ca).map(|()| ClientCertVerified::assertion())
    }

    verify_signatures!(allow_tls12: false);
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};
    use tokio_rustls::{TlsAcceptor, TlsConnector};

    use super::*;

    /// Connects two peers and returns the greeting that the client receives.
    async fn hello(from: &Arc<PeerKeys>, to: &Arc<PeerKeys>) -> std::io::Result<Vec<u8>> {
        let (one, other) = duplex(1 << 16);
        let accept = async {
            let mut stream = TlsAcceptor::from(to.server_config().unwrap()).accept(other).await?;
            stream.write_all(b"hello").await?;
            stream.shutdown().await
        };
        let dial = async {
            let name = ServerName::try_from("anybody").unwrap();
            let mut stream = TlsConnector::from(from.client_config().unwrap()).connect(name, one).await?;
            let mut heard = Vec::new();
            stream.read_to_end(&mut heard).await.map(|_| heard)
        };
        let (accepted, heard) = tokio::join!(accept, dial);
        accepted.and(heard)
    }

    #[test]
    fn client_certificate_of_the_ca_is_not_a_peer() {
        let directory = tempfile::tempdir().unwrap();
        let (authority, ca) = crate::tls::Authority::create().unwrap();
        let own = authority.sign_peer(&["a".to_owned()], 1).unwrap();
        let write = |name: &str, text: &str| {
            std::fs::write(directory.path().join(name), text).unwrap();
            directory.path().join(name)
        };
        let certificate = Some(CertFiles {
            cert: write("cert", &own.cert),
            key: write("key", &own.key),
            ca: Some(write("ca", &ca.cert)),
            ..CertFiles::default()
        });
        let keys = PeerKeys::load(PeerFiles {
            certificate,
            ..PeerFiles::default()
        })
        .unwrap();
        let accepts = |cert: &str| {
            let chain = crate::tls::pem::leading_certificates(cert.as_bytes());
            keys.verify_client_cert(&chain[0], &[], UnixTime::now()).is_ok()
        };
        assert!(accepts(&own.cert) && !accepts(&authority.sign_client("a", 1).unwrap().cert));
    }

    #[tokio::test]
    async fn peers_authenticate_each_other_during_secret_rotation() {
        let directory = tempfile::tempdir().unwrap();
        let secrets = [1, 2].map(|_| PeerSecret::random().reveal());
        let member = |name: &str, text: &str| {
            let path = directory.path().join(name);
            std::fs::write(&path, text).unwrap();
            PeerKeys::open(&path).unwrap()
        };
        let (one, other) = (member("one", &secrets[0]), member("other", &secrets[0]));
        assert_eq!(hello(&one, &other).await.unwrap(), b"hello");
        let shown = format!("{:?}", one.client_config().unwrap());
        assert!(shown.contains("PeerKeys") && !shown.contains(secrets[0].trim()), "{shown}");
        // A different secret is rejected in both directions.
        let stranger = member("stranger", &secrets[1]);
        assert!(hello(&stranger, &one).await.is_err() && hello(&one, &stranger).await.is_err());

        // Rolling rotation: add the new secret, move it to the first line, then remove the old secret.
        let [old, new] = &secrets;
        for (version, round) in [format!("{old}\n{new}"), format!("{new}\n{old}"), new.clone()]
            .into_iter()
            .enumerate()
        {
            for (name, keys) in [("one", &one), ("other", &other)] {
                std::fs::write(directory.path().join(name), &round).unwrap();
                assert!(keys.refresh().unwrap() && !keys.refresh().unwrap());
                assert_eq!(keys.version(), version as u64 + 1);
                assert_eq!(hello(&one, &other).await.unwrap(), b"hello", "{name} in round {version}");
                assert_eq!(hello(&other, &one).await.unwrap(), b"hello", "{name} in round {version}");
            }
        }
        assert_eq!(hello(&stranger, &one).await.unwrap(), b"hello", "the new secret is accepted");

        std::fs::write(directory.path().join("one"), "hunter2").unwrap();
        assert!(one.refresh().is_err_and(|error| error.to_string().contains("line 1")));
        assert_eq!(hello(&one, &other).await.unwrap(), b"hello", "the previous keys remain in use");
    }
}

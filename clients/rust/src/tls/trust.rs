//! Server certificate verification and its error messages.

use std::fmt;
use std::io;
use std::sync::{Arc, LazyLock, OnceLock};

use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::rustls::{
    self, AlertDescription, CertificateError, ClientConfig, DigitallySignedStruct, InvalidMessage, OtherError, RootCertStore,
    SignatureScheme,
};

use super::anchors::{self, Usage};
use super::chain::verify_name;
use super::unsupported::Unsupported;
use super::{keys, pem, provider};
use crate::{remedy, verify_signatures};

/// Common name of the certificates that are derived from a secret. Clients use it to detect that they connected to a peer port.
pub const PEER_NAME: &str = "a member of a metcd cluster";

/// Trust anchors for server certificates. Cheap to clone.
#[derive(Clone)]
pub struct Trust(Arc<Inner>);

struct Inner {
    anchors: Anchors,
    /// The client certificate and its key.
    identity: Option<Arc<CertifiedKey>>,
    /// Built on first use, so that plaintext clients do not load certificates.
    config: OnceLock<Result<Arc<ClientConfig>, TrustError>>,
}

#[derive(Debug, Clone)]
enum Anchors {
    /// The system trust store.
    System,
    /// These CA certificates or self-signed certificates.
    Named(Vec<CertificateDer<'static>>),
    /// Pins the first certificate, ignoring names and validity dates.
    Exactly(Vec<CertificateDer<'static>>),
}

impl fmt::Debug for Trust {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match &self.0.anchors {
            Anchors::System => "System",
            Anchors::Named(_) => "Named",
            Anchors::Exactly(_) => "Exactly",
        };
        write!(f, "Trust::{kind}")
    }
}

/// Error loading trust anchors or verifying a server.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TrustError {
    /// The input contains no certificate or is malformed.
    #[error("no certificate in PEM format was found")]
    NoCertificate,
    /// A configured certificate is unusable.
    #[error("a certificate cannot be used: {0}")]
    Unusable(String),
    /// No CA is configured and the system trust store is empty.
    #[error("{}", self.advising(remedy::current()))]
    NoSystem,
    /// The server responded in plaintext.
    #[error("the server uses plaintext HTTP: use http:// for this port")]
    Plain,
    /// The issuer of the certificate is not trusted.
    #[error("{}", self.advising(remedy::current()))]
    UnknownIssuer,
    /// The client connected to a peer port.
    #[error("this is a peer port: connect to the client port (3379 by default)")]
    ForMembers,
    /// The server requires a client certificate.
    #[error("{}", self.advising(remedy::current()))]
    CertificateRequired,
    /// The server sent this alert for the client certificate.
    #[error("the server rejected the client certificate: {0}")]
    CertificateRejected(&'static str),
    /// Another check failed, such as the validity period, host name or key usage.
    #[error("the server certificate was rejected: {0}")]
    Refused(String),
}

impl TrustError {
    fn advising(&self, remedy::Remedies { ca, certificate, .. }: &remedy::Remedies) -> String {
        match self {
            Self::NoSystem => format!("the system trust store is empty (see SSL_CERT_FILE): specify the server's CA {ca}"),
            Self::UnknownIssuer => format!("the server certificate is signed by an unknown CA: specify the CA {ca}"),
            Self::CertificateRequired => format!("the server requires a client certificate: specify it {certificate}"),
            Self::NoCertificate | Self::Unusable(_) | Self::Plain | Self::ForMembers | Self::CertificateRejected(_) | Self::Refused(_) => {
                self.to_string()
            }
        }
    }
}

impl Trust {
    /// Uses the system trust store. `SSL_CERT_FILE` and `SSL_CERT_DIR` override its location.
    #[must_use]
    pub fn system() -> Trust {
        Trust::new(Anchors::System)
    }

    /// Trusts only the certificates in `pem`. A self-signed certificate is its own CA.
    ///
    /// # Errors
    /// Fails if `pem` contains no certificate or an unusable certificate.
    pub fn only(pem: &[u8]) -> Result<Trust, TrustError> {
        Trust::checked(Anchors::Named(certificates(pem)?))
    }

    /// Pins the first certificate in `pem`, for any host name.
    ///
    /// # Errors
    /// Fails if `pem` contains no certificate.
    pub fn exactly(pem: &[u8]) -> Result<Trust, TrustError> {
        Trust::checked(Anchors::Exactly(certificates(pem)?))
    }

    fn new(anchors: Anchors) -> Trust {
        let (identity, config) = (None, OnceLock::new());
        Trust(Arc::new(Inner { anchors, identity, config }))
    }

    fn checked(anchors: Anchors) -> Result<Trust, TrustError> {
        let trust = Trust::new(anchors);
        trust.config()?;
        Ok(trust)
    }

    /// Returns a copy that negotiates HTTP/2, with an optional client certificate and key (PEM).
    ///
    /// # Errors
    /// Fails if the certificate or key is unusable.
    #[doc(hidden)]
    pub fn for_http2(&self, identity: Option<(&[u8], &[u8])>) -> Result<Trust, TrustError> {
        let trust = match identity {
            Some((certificate, key)) => self.with_identity(certificate, key)?,
            None => self.clone(),
        };
        let mut config = (*trust.config()?).clone();
        config.alpn_protocols = vec![b"h2".to_vec()];
        let trust = trust.presenting(trust.0.identity.clone());
        let _ = trust.0.config.set(Ok(Arc::new(config)));
        Ok(trust)
    }

    /// Returns a copy that presents a client certificate. Both arguments are PEM.
    ///
    /// # Errors
    /// Fails if the certificate or key is unusable.
    pub fn with_identity(&self, certificate: &[u8], key: &[u8]) -> Result<Trust, TrustError> {
        let unusable = |error: &dyn fmt::Display| TrustError::Unusable(error.to_string());
        let key = pem::private_key(key).map_err(|error| unusable(&format!("its key file {error}")))?;
        let own = keys::certified(certificates(certificate)?, &key).map_err(|error| unusable(&error))?;
        Ok(self.presenting(Some(Arc::new(own))))
    }

    /// Returns a copy that presents the client certificate of `other`, unless it has its own.
    #[must_use]
    #[doc(hidden)]
    pub fn or_identity_of(self, other: &Trust) -> Trust {
        match (&self.0.identity, &other.0.identity) {
            (None, Some(identity)) => self.presenting(Some(identity.clone())),
            _ => self,
        }
    }

    fn presenting(&self, identity: Option<Arc<CertifiedKey>>) -> Trust {
        let (anchors, config) = (self.0.anchors.clone(), OnceLock::new());
        Trust(Arc::new(Inner { anchors, identity, config }))
    }

    #[doc(hidden)]
    pub fn config(&self) -> Result<Arc<ClientConfig>, TrustError> {
        self.0
            .config
            .get_or_init(|| client_config(&self.0.anchors, self.0.identity.clone()))
            .clone()
    }
}

fn certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, TrustError> {
    let found = pem::certificates(pem).ok().filter(|found| !found.is_empty());
    found.ok_or_else(|| match pem::other_encoding(pem) {
        Some(problem) => TrustError::Unusable(format!("its file {problem}")),
        None => TrustError::NoCertificate,
    })
}

fn client_config(anchors: &Anchors, identity: Option<Arc<CertifiedKey>>) -> Result<Arc<ClientConfig>, TrustError> {
    let unusable = |error: &dyn fmt::Display| TrustError::Unusable(error.to_string());
    let verifier = match anchors {
        Anchors::System => {
            let all = rustls_native_certs::load_native_certs().certs;
            let mut issuers = RootCertStore::empty();
            // Skip legacy system certificates that cannot be parsed. Only the issuer of a server is checked for its restrictions.
            issuers.add_parsable_certificates(all.iter().cloned());
            if issuers.is_empty() {
                return Err(TrustError::NoSystem);
            }
            Verifier::Authorities(anchors::Anchors { issuers, all })
        }
        Anchors::Named(all) => Verifier::Authorities(anchors::Anchors::new(all.clone()).map_err(|error| unusable(&error))?),
        Anchors::Exactly(chain) => Verifier::Pinned(chain.first().cloned()),
    };
    let builder = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
    let builder = builder.map_err(|error| unusable(&error))?.dangerous();
    let mut config = builder.with_custom_certificate_verifier(Arc::new(verifier)).with_no_client_auth();
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    if let Some(identity) = identity {
        config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(identity));
    }
    Ok(Arc::new(config))
}

/// Verifies the certificate of a server, for clients and peers alike.
pub fn verify_server(
    anchors: &anchors::Anchors,
    leaf: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    name: &ServerName<'_>,
    now: UnixTime,
) -> Result<(), rustls::Error> {
    anchors.verify(leaf, intermediates, Usage::Server, now)?;
    verify_name(leaf, name)
}

#[derive(Debug)]
enum Verifier {
    Authorities(anchors::Anchors),
    /// Accepts at most this certificate, and ignores its names and dates.
    Pinned(Option<CertificateDer<'static>>),
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let verdict = match self {
            Verifier::Authorities(anchors) => verify_server(anchors, own, others, name, now),
            Verifier::Pinned(pinned) if pinned.as_ref() == Some(own) => Ok(()),
            Verifier::Pinned(_) => Err(CertificateError::ApplicationVerificationFailure.into()),
        };
        match verdict {
            // This is a peer port, so suggesting another CA would mislead.
            Err(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer)) if is_of_member(own) => {
                Err(CertificateError::Other(OtherError(Arc::new(TrustError::ForMembers))).into())
            }
            verdict => verdict.map(|()| ServerCertVerified::assertion()),
        }
    }

    verify_signatures!(allow_tls12: true);
}

/// Whether the certificate has the common name of the certificates that are derived from a secret. The name authenticates no peer.
pub fn is_of_member(certificate: &CertificateDer<'_>) -> bool {
    anchors::parse(certificate).is_ok_and(|parsed| {
        let mut names = parsed.subject().iter_common_name();
        names.any(|name| name.as_str() == Ok(PEER_NAME))
    })
}

/// Searches an error and its sources for a TLS verification error.
pub fn verdict_of(mut error: Option<&(dyn std::error::Error + 'static)>) -> Option<TrustError> {
    while let Some(one) = error {
        let mut inner = one.downcast_ref::<io::Error>();
        while let Some(io) = inner {
            if let Some(verdict) = verdict(io) {
                return Some(verdict);
            }
            inner = io.get_ref().and_then(|inner| inner.downcast_ref());
        }
        error = one.source();
    }
    None
}

/// Starts the text of [`handshake_failure`]. A message with this text must not suggest that the server is down.
pub const TLS_FAILED: &str = "TLS handshake failed: ";

/// Describes a connection error if the server responded, and one side rejected the handshake.
pub fn handshake_failure(error: &(dyn std::error::Error + 'static), remedies: &remedy::Remedies) -> Option<String> {
    let of_tls = |error: &(dyn std::error::Error + 'static)| {
        let inner = error.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
        let own = error.downcast_ref::<TrustError>().map(|own| own.advising(remedies));
        own.or_else(|| inner?.is::<rustls::Error>().then(|| error.to_string()))
    };
    let reason = verdict_of(Some(error)).map(|verdict| verdict.advising(remedies));
    let reason = reason.or_else(|| std::iter::successors(Some(error), |error| (*error).source()).find_map(of_tls))?;
    Some(format!("{TLS_FAILED}{reason}"))
}

/// Returns a configuration that trusts no server, for clients that never use TLS.
pub fn no_server_config() -> ClientConfig {
    static CONFIG: LazyLock<ClientConfig> = LazyLock::new(|| {
        let verifier = Verifier::Pinned(None);
        let builder = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
        #[expect(clippy::expect_used, reason = "ring has the protocol versions")]
        let builder = builder.expect("protocol versions").dangerous();
        builder.with_custom_certificate_verifier(Arc::new(verifier)).with_no_client_auth()
    });
    CONFIG.clone()
}

/// Extracts the verification error from a failed handshake. Returns `None` for other connection errors.
pub fn verdict(error: &io::Error) -> Option<TrustError> {
    let error = error.get_ref()?.downcast_ref::<rustls::Error>()?;
    if matches!(error, rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType)) {
        return Some(TrustError::Plain);
    }
    if let rustls::Error::AlertReceived(alert) = error {
        return rejection_of_client(*alert);
    }
    if let Some(cause) = Unsupported::of(error) {
        return Some(TrustError::Refused(cause.to_string()));
    }
    let rustls::Error::InvalidCertificate(reason) = error else {
        return None;
    };
    if let CertificateError::Other(OtherError(other)) = reason
        && let Some(own) = other.downcast_ref::<TrustError>()
    {
        return Some(own.clone());
    }
    Some(if *reason == CertificateError::UnknownIssuer {
        TrustError::UnknownIssuer
    } else if *reason == CertificateError::ApplicationVerificationFailure {
        TrustError::Refused("it does not match the expected certificate".to_owned())
    } else {
        TrustError::Refused(reason.to_string())
    })
}

/// Interprets the alerts that only a failed handshake causes. With TLS 1.3 they arrive after the request was sent, but the server has not
/// read it.
fn rejection_of_client(alert: AlertDescription) -> Option<TrustError> {
    const REASONS: [(AlertDescription, &str); 6] = [
        (AlertDescription::UnknownCA, "it is not signed by the CA that the server trusts"),
        (AlertDescription::CertificateExpired, "it has expired or is not valid yet"),
        (AlertDescription::CertificateRevoked, "it was revoked"),
        (
            AlertDescription::UnsupportedCertificate,
            "it lacks the extended key usage clientAuth",
        ),
        (AlertDescription::BadCertificate, "the log of the server has the reason"),
        (AlertDescription::CertificateUnknown, "the log of the server has the reason"),
    ];
    if alert == AlertDescription::CertificateRequired {
        return Some(TrustError::CertificateRequired);
    }
    let (_, reason) = REASONS.iter().find(|(known, _)| *known == alert)?;
    Some(TrustError::CertificateRejected(reason))
}
